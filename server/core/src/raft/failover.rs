//! Campaigns after the leader's connections broke: one member at a time, long before the election timeout.
//!
//! If all voters campaigned at once, each would vote for itself and none would win. So a hash of term and member gives
//! each remaining voter a rank, and it waits that many times [`FAILOVER_RANK_MS`]; if there is a leader by then, it
//! stays a follower. A round without a winner is followed by another one with other ranks. A member that avoids
//! leadership lets the others have two rounds before each of its turns.

use crate::digest::mix;
use crate::limits::{FAILOVER_RANK_MS, FAILOVER_ROUNDS_MAX};
use crate::types::{MemberId, MonoMillis, Term};

/// The failover after a lost leader, until there is another one.
#[derive(Default)]
pub(super) struct Failover {
    avoids_leadership: bool,
    turn: Option<Turn>,
}

struct Turn {
    member: MemberId,
    avoids_leadership: bool,
    /// The voters but the lost leader.
    rivals: Vec<MemberId>,
    term: Term,
    round: u32,
    at: MonoMillis,
}

impl Turn {
    fn rank(&self) -> u64 {
        if self.avoids_leadership {
            return 2 * self.rivals.len() as u64;
        }

        let key = |member: MemberId| (mix(mix(self.term ^ u64::from(self.round) << 48) ^ member.0), member);
        let own = key(self.member);
        self.rivals.iter().filter(|rival| key(**rival) < own).count() as u64
    }

    /// Begins another round, once all voters have had their turn.
    fn again(mut self, term: Term, now: MonoMillis) -> Option<Self> {
        self.round += 1;
        if self.round >= FAILOVER_ROUNDS_MAX {
            return None;
        }
        self.term = term;
        self.at = MonoMillis(now.0 + (self.rivals.len() as u64 + self.rank()) * FAILOVER_RANK_MS);
        Some(self)
    }
}

impl Failover {
    /// Starts without a failover under way.
    pub(super) fn new(avoids_leadership: bool) -> Self {
        Self { avoids_leadership, turn: None }
    }

    /// The leader of `term` was lost just now.
    pub(super) fn begin(&mut self, member: MemberId, lost: MemberId, term: Term, voters: &[MemberId], now: MonoMillis) {
        let rivals = voters.iter().copied().filter(|voter| *voter != lost).collect();
        let mut turn = Turn { member, avoids_leadership: self.avoids_leadership, rivals, term, round: 0, at: now };
        turn.at = MonoMillis(now.0 + turn.rank() * FAILOVER_RANK_MS);
        self.turn = Some(turn);
    }

    /// Whether it is this member's turn to campaign. A leader ends the failover. A newer term shows that another member
    /// campaigns, which gets the time of another round.
    pub(super) fn is_due(&mut self, led: bool, term: Term, now: MonoMillis) -> bool {
        if led {
            self.turn = None;
        }
        let Some(turn) = self.turn.take_if(|turn| turn.term != term) else {
            return self.turn.as_ref().is_some_and(|turn| turn.at <= now);
        };
        self.turn = turn.again(term, now);
        false
    }

    /// Whether this member waits for its turn.
    pub(super) fn is_active(&self) -> bool {
        self.turn.is_some()
    }

    /// This member campaigns now.
    pub(super) fn took_turn(&mut self, now: MonoMillis) {
        self.turn = self.turn.take().and_then(|turn| {
            let term = turn.term;
            turn.again(term, now)
        });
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
        assert!(failover.is_due(false, 7, MonoMillis(0)));
        assert!(!failover.is_due(false, 8, MonoMillis(0)));
        assert!(failover.is_due(false, 8, MonoMillis(FAILOVER_RANK_MS)));
        assert!(!failover.is_due(true, 8, MonoMillis(FAILOVER_RANK_MS)));
        assert!(!failover.is_due(false, 8, MonoMillis(u64::MAX)));
    }

    #[test]
    fn the_number_of_rounds_is_bounded() {
        let voters = [MemberId(1), MemberId(2)];
        let mut failover = Failover::default();
        failover.begin(MemberId(2), MemberId(1), 7, &voters, MonoMillis(0));
        let mut rounds = 0;
        for now in 0..60_000 {
            if failover.is_due(false, 7, MonoMillis(now)) {
                failover.took_turn(MonoMillis(now));
                rounds += 1;
            }
        }
        assert_eq!(rounds, FAILOVER_ROUNDS_MAX);
    }
}
