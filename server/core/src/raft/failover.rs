//! Lets the voters campaign one at a time when the leader's connections break, long before the election timeout.
//!
//! If all voters campaigned at once, each would vote for itself and none would win. So a hash of term and member gives
//! each remaining voter a *rank*, and the voters campaign in order of rank, [`FAILOVER_RANK_MS`] apart. A voter skips
//! its turn if there is a leader by then. A round without a winner is followed by a new round with new ranks. A member
//! that avoids leadership lets the others have two rounds before each of its turns.

use crate::checksum::digest::mix;
use crate::limits::{FAILOVER_RANK_MS, FAILOVER_ROUNDS_MAX};
use crate::types::{MemberId, MonoMillis, Term};

/// This member's part in a failover, from the loss of a leader until there is a new one.
#[derive(Default)]
pub(super) struct Failover {
    avoids_leadership: bool,
    /// `None` unless a failover is under way.
    turn: Option<Turn>,
}

/// This member's next turn to campaign.
struct Turn {
    member: MemberId,
    avoids_leadership: bool,
    /// All voters except the lost leader.
    candidates: Vec<MemberId>,
    term: Term,
    round: u32,
    /// When the turn comes.
    at: MonoMillis,
}

impl Turn {
    /// The number of turns that come before this one in its round.
    fn rank(&self) -> u64 {
        if self.avoids_leadership {
            return 2 * self.candidates.len() as u64;
        }

        let round_seed = mix(self.term ^ (u64::from(self.round) << 48));
        let sort_key = |member: MemberId| (mix(round_seed ^ member.0), member);
        let own_key = sort_key(self.member);
        self.candidates.iter().filter(|&&candidate| sort_key(candidate) < own_key).count() as u64
    }

    /// The turn in the next round, which begins once all candidates have had time for their turns. Returns `None` after
    /// the last round.
    fn next_round(mut self, term: Term, now: MonoMillis) -> Option<Self> {
        self.round += 1;
        if self.round >= FAILOVER_ROUNDS_MAX {
            return None;
        }

        self.term = term;
        let turns_before = self.candidates.len() as u64 + self.rank();
        self.at = MonoMillis(now.0 + turns_before * FAILOVER_RANK_MS);
        Some(self)
    }
}

impl Failover {
    /// Starts without a failover under way.
    pub(super) fn new(avoids_leadership: bool) -> Self {
        Self { avoids_leadership, turn: None }
    }

    /// Begins a failover for `member`, which has just lost its leader of `term`.
    pub(super) fn begin(
        &mut self,
        member: MemberId,
        lost_leader: MemberId,
        term: Term,
        voters: &[MemberId],
        now: MonoMillis,
    ) {
        let candidates = voters.iter().copied().filter(|&voter| voter != lost_leader).collect();
        let mut turn = Turn { member, avoids_leadership: self.avoids_leadership, candidates, term, round: 0, at: now };
        turn.at = MonoMillis(now.0 + turn.rank() * FAILOVER_RANK_MS);
        self.turn = Some(turn);
    }

    /// Ends the failover, because there is a leader.
    pub(super) fn end(&mut self) {
        self.turn = None;
    }

    /// Whether it is this member's turn to campaign.
    ///
    /// A new `term` shows that another member is campaigning. To let that campaign finish, this member's turn moves to
    /// the next round.
    pub(super) fn is_due(&mut self, term: Term, now: MonoMillis) -> bool {
        if let Some(overtaken) = self.turn.take_if(|turn| turn.term != term) {
            self.turn = overtaken.next_round(term, now);
            return false;
        }

        self.turn.as_ref().is_some_and(|turn| turn.at <= now)
    }

    /// Whether this member waits for its turn.
    pub(super) fn is_active(&self) -> bool {
        self.turn.is_some()
    }

    /// Notes that this member campaigns now, and plans its next turn in case it does not win.
    pub(super) fn took_turn(&mut self, now: MonoMillis) {
        if let Some(turn) = self.turn.take() {
            let term = turn.term;
            self.turn = turn.next_round(term, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(term: Term, count: u64) -> Vec<u64> {
        let voters: Vec<MemberId> = (1..=count).map(MemberId).collect();
        let turn = |member: &MemberId| {
            let mut failover = Failover::default();
            failover.begin(*member, MemberId(1), term, &voters, MonoMillis(1_000));
            failover.turn.map(|turn| turn.at.0 - 1_000)
        };
        voters[1..].iter().filter_map(turn).collect()
    }

    #[test]
    fn the_term_shuffles_the_order_of_the_members() {
        let mut orders = std::collections::BTreeSet::new();
        for term in 1..=50 {
            let order = turns(term, 5);
            let mut sorted = order.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, [0, FAILOVER_RANK_MS, 2 * FAILOVER_RANK_MS, 3 * FAILOVER_RANK_MS]);
            orders.insert(order);
        }
        assert!(orders.len() > 10, "{orders:?}");
    }

    #[test]
    fn a_leader_ends_the_failover_and_a_new_term_delays_the_turn() {
        let voters = [MemberId(1), MemberId(2)];
        let mut failover = Failover::default();
        failover.begin(MemberId(2), MemberId(1), 7, &voters, MonoMillis(0));
        assert!(failover.is_due(7, MonoMillis(0)));
        assert!(!failover.is_due(8, MonoMillis(0)));
        assert!(failover.is_due(8, MonoMillis(FAILOVER_RANK_MS)));
        failover.end();
        assert!(!failover.is_due(8, MonoMillis(FAILOVER_RANK_MS)));
        assert!(!failover.is_due(8, MonoMillis(u64::MAX)));
    }

    #[test]
    fn the_number_of_rounds_is_bounded() {
        let voters = [MemberId(1), MemberId(2)];
        let mut failover = Failover::default();
        failover.begin(MemberId(2), MemberId(1), 7, &voters, MonoMillis(0));
        let mut rounds = 0;
        for now in 0..60_000 {
            if failover.is_due(7, MonoMillis(now)) {
                failover.took_turn(MonoMillis(now));
                rounds += 1;
            }
        }
        assert_eq!(rounds, FAILOVER_ROUNDS_MAX);
    }
}
