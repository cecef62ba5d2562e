//! Confirms linearizable reads in rounds: one ReadIndex request serves all reads that wait.
//!
//! The answer to a round is a *read point*: the leader's commit index at a time when a quorum still followed it. A read
//! that arrives during a round waits for the next one, because the read point of this round may be older than the read.
//!
//! raft-rs silently drops a ReadIndex request without a leader, or before the leader has committed in its term. So a
//! round begins only when the leader can answer, as far as this member knows. If term or leader change, or no answer
//! comes in time, the round's reads join the next round. That is always safe, since a later read point covers them too.
//!
//! Invariant: every round has a unique *context*, the id that raft returns with its answer. raft-rs ignores a repeated
//! context, and a late answer must not confirm the reads of a later round.

use super::Node;
use crate::effect::{Answer, Effect};
use crate::input::Token;
use crate::limits::{PENDING_READS_MAX, READ_ROUND_RETRY_MS};
use crate::outcome::Error;
use crate::types::{MemberId, MonoMillis, Term};
use raft::{INVALID_ID, ReadState};
use std::collections::VecDeque;

impl Node {
    /// Queues a read for the next round, or refuses it if too many wait.
    pub(crate) fn read(&mut self, token: Token) {
        if let Err(why) = self.reads.offer(token, self.now) {
            self.queued_effects.push(Effect::Answered { token, answer: Err(why) });
        }
    }

    /// Whether a round of reads is under way.
    pub(crate) fn has_read_round(&self) -> bool {
        self.reads.round.is_some()
    }

    /// Passes the queued effects on, refuses overdue reads, and begins a round if one can begin.
    pub(crate) fn settle_reads(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.queued_effects);
        if self.is_outdated {
            return;
        }

        let term = self.raw.raft.term;
        let leader = self.raw.raft.leader_id;
        self.reads.give_up_stale_round(self.now, term, leader);
        for token in self.reads.take_overdue(self.now) {
            let why = if leader == INVALID_ID { Error::NoLeader } else { Error::Timeout };
            effects.push(Effect::Answered { token, answer: Err(why) });
        }

        if self.can_begin_read_round() {
            let context = self.reads.begin(self.now, term, leader);
            self.raw.read_index(context);
        }
    }

    /// Whether reads wait for a round, and the leader would answer one as far as this member knows.
    pub(super) fn can_begin_read_round(&self) -> bool {
        if !self.reads.wants_round() || self.leads_without_vote() {
            return false;
        }

        // Waiting for the term's first commit does not delay a follower's reads: their read point would be at or after
        // that entry anyway.
        self.raw.raft.leader_id != INVALID_ID && self.raw.raft.commit_to_current_term()
    }

    /// Answers the reads of the rounds that raft has confirmed.
    pub(super) fn answer_reads(&mut self, confirmed: &[ReadState], effects: &mut Vec<Effect>) {
        for round in confirmed {
            for token in self.reads.finish_round(&round.request_ctx) {
                effects.push(Effect::Answered { token, answer: Ok(Answer::ReadAt(round.index)) });
            }
        }
    }
}

/// Identifies a round among all members and boots: the member, its boot and the attempt, with 8 bytes each.
type Context = [u8; 24];

/// The reads of this member that have no read point yet.
pub(super) struct Reads {
    member: MemberId,
    boot: u64,
    timeout_ms: u64,
    /// The number of rounds that have begun.
    attempts: u64,
    /// How long a round waits for its answer. The time doubles after each unanswered round. Otherwise, on a slow link,
    /// every answer would come too late.
    round_timeout_ms: u64,
    /// The reads for the next round, in the order of their arrival.
    waiting: VecDeque<Read>,
    round: Option<Round>,
}

struct Read {
    token: Token,
    arrived_at: MonoMillis,
}

struct Round {
    context: Context,
    reads: Vec<Read>,
    began_at: MonoMillis,
    term: Term,
    leader: u64,
}

impl Reads {
    /// Starts without reads. A read is refused after `timeout_ms`.
    pub(super) fn new(member: MemberId, boot: u64, timeout_ms: u64) -> Self {
        Self {
            member,
            boot,
            timeout_ms,
            attempts: 0,
            round_timeout_ms: READ_ROUND_RETRY_MS,
            waiting: VecDeque::new(),
            round: None,
        }
    }

    /// Queues a read for the next round.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyRequests`] if [`PENDING_READS_MAX`] reads have no read point yet.
    fn offer(&mut self, token: Token, now: MonoMillis) -> Result<(), Error> {
        let in_round = self.round.as_ref().map_or(0, |round| round.reads.len());
        if self.waiting.len() + in_round >= PENDING_READS_MAX {
            return Err(Error::TooManyRequests);
        }

        self.waiting.push_back(Read { token, arrived_at: now });
        Ok(())
    }

    /// Whether reads wait and no round is under way.
    fn wants_round(&self) -> bool {
        self.round.is_none() && !self.waiting.is_empty()
    }

    /// Begins a round with all waiting reads, and returns its context.
    fn begin(&mut self, now: MonoMillis, term: Term, leader: u64) -> Vec<u8> {
        assert!(self.round.is_none(), "one round at a time");

        self.attempts += 1;
        let parts = [self.member.0, self.boot, self.attempts];
        let mut context = Context::default();
        for (slot, part) in context.as_chunks_mut().0.iter_mut().zip(parts) {
            *slot = part.to_be_bytes();
        }

        let reads = self.waiting.drain(..).collect();
        self.round = Some(Round { context, reads, began_at: now, term, leader });
        context.to_vec()
    }

    /// Ends the round with this `context`, and returns its reads. Returns none if that round was given up.
    fn finish_round(&mut self, context: &[u8]) -> Vec<Token> {
        let Some(round) = self.round.take_if(|round| round.context == context) else { return Vec::new() };

        self.round_timeout_ms = READ_ROUND_RETRY_MS;
        round.reads.into_iter().map(|read| read.token).collect()
    }

    /// Gives the round up if term or leader have changed, or if it has timed out. Its reads then wait for the next
    /// round, ahead of all others.
    fn give_up_stale_round(&mut self, now: MonoMillis, term: Term, leader: u64) {
        let Some(round) = &mut self.round else { return };

        if (round.term, round.leader) != (term, leader) {
            self.round_timeout_ms = READ_ROUND_RETRY_MS;
        } else if now.0 >= round.began_at.0 + self.round_timeout_ms {
            self.round_timeout_ms = (self.round_timeout_ms * 2).min(self.timeout_ms);
        } else {
            return;
        }

        for read in round.reads.drain(..).rev() {
            self.waiting.push_front(read);
        }
        self.round = None;
    }

    /// Takes out the waiting reads that have timed out.
    fn take_overdue(&mut self, now: MonoMillis) -> Vec<Token> {
        let count = self.waiting.partition_point(|read| now.0 >= read.arrived_at.0 + self.timeout_ms);
        self.waiting.drain(..count).map(|read| read.token).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads() -> Reads {
        Reads::new(MemberId(1), 2, 5_000)
    }

    fn offer(reads: &mut Reads, id: u64, now: u64) {
        reads.offer(Token(id), MonoMillis(now)).unwrap();
    }

    #[test]
    fn a_late_read_waits_for_the_next_round() {
        let mut reads = reads();
        offer(&mut reads, 1, 0);
        let first = reads.begin(MonoMillis(0), 1, 1);
        offer(&mut reads, 2, 0);
        assert!(!reads.wants_round());
        assert_eq!(reads.finish_round(&first), [Token(1)]);
        assert!(reads.wants_round());
        let second = reads.begin(MonoMillis(0), 1, 1);
        assert_ne!(first, second);
        assert_eq!(reads.finish_round(&first), []);
        assert_eq!(reads.finish_round(&second), [Token(2)]);
    }

    #[test]
    fn a_leader_change_asks_again_under_a_fresh_context_and_keeps_the_order() {
        let mut reads = reads();
        offer(&mut reads, 1, 0);
        offer(&mut reads, 2, 0);
        let first = reads.begin(MonoMillis(0), 1, 1);
        offer(&mut reads, 3, 0);
        reads.give_up_stale_round(MonoMillis(1), 1, 1);
        assert!(!reads.wants_round());
        reads.give_up_stale_round(MonoMillis(1), 2, 3);
        let second = reads.begin(MonoMillis(1), 2, 3);
        assert_eq!(reads.finish_round(&first), []);
        assert_eq!(reads.finish_round(&second), [Token(1), Token(2), Token(3)]);
    }

    /// A read that arrived after an attempt must not get the read point of that attempt, however late the answer comes:
    /// the client may have seen newer writes (etcd 20418, 21375).
    #[test]
    fn reg_20418_pause_read_index() {
        let mut reads = reads();
        offer(&mut reads, 1, 0);
        let before = reads.begin(MonoMillis(0), 1, 1);
        // The process was paused: the answer waits in its socket, and time has passed.
        offer(&mut reads, 2, READ_ROUND_RETRY_MS);
        reads.give_up_stale_round(MonoMillis(READ_ROUND_RETRY_MS), 1, 1);
        let after = reads.begin(MonoMillis(READ_ROUND_RETRY_MS), 1, 1);
        assert_ne!(before, after, "each attempt has its own context");
        assert_eq!(reads.finish_round(&before), []);
        // The same after a change of leader.
        offer(&mut reads, 3, READ_ROUND_RETRY_MS);
        reads.give_up_stale_round(MonoMillis(READ_ROUND_RETRY_MS), 2, 3);
        let elsewhere = reads.begin(MonoMillis(READ_ROUND_RETRY_MS), 2, 3);
        assert!(elsewhere != before && elsewhere != after);
        assert_eq!((reads.finish_round(&before), reads.finish_round(&after)), (vec![], vec![]));
        assert_eq!(reads.finish_round(&elsewhere), [Token(1), Token(2), Token(3)]);
        // Another boot and another member use other contexts.
        let mut others = [Reads::new(MemberId(1), 3, 5_000), Reads::new(MemberId(2), 2, 5_000)];
        for other in &mut others {
            offer(other, 1, 0);
            let context = other.begin(MonoMillis(0), 1, 1);
            assert!(context != before && context != after && context != elsewhere);
        }
    }

    #[test]
    fn an_unanswered_round_is_given_up_and_overdue_reads_are_refused() {
        let mut reads = reads();
        offer(&mut reads, 1, 0);
        reads.begin(MonoMillis(0), 1, 1);
        reads.give_up_stale_round(MonoMillis(READ_ROUND_RETRY_MS - 1), 1, 1);
        assert!(!reads.wants_round());
        reads.give_up_stale_round(MonoMillis(READ_ROUND_RETRY_MS), 1, 1);
        assert!(reads.wants_round());
        assert_eq!(reads.take_overdue(MonoMillis(4_999)), []);
        assert_eq!(reads.take_overdue(MonoMillis(5_000)), [Token(1)]);
    }

    #[test]
    fn a_round_waits_longer_after_each_late_answer() {
        let mut reads = reads();
        offer(&mut reads, 1, 0);
        let (slow_ms, mut now, mut rounds) = (READ_ROUND_RETRY_MS * 3, 0, 0);
        loop {
            let context = reads.begin(MonoMillis(now), 1, 1);
            rounds += 1;
            reads.give_up_stale_round(MonoMillis(now + slow_ms), 1, 1);
            if !reads.wants_round() {
                assert_eq!(reads.finish_round(&context), [Token(1)]);
                break;
            }
            now += slow_ms;
        }
        assert_eq!(rounds, 3);
        offer(&mut reads, 2, now);
        reads.begin(MonoMillis(now), 1, 1);
        reads.give_up_stale_round(MonoMillis(now + READ_ROUND_RETRY_MS), 1, 1);
        assert!(reads.wants_round(), "an answer restores the first timeout");
    }

    #[test]
    fn reads_above_the_bound_are_refused() {
        let mut reads = reads();
        for id in 0..PENDING_READS_MAX as u64 {
            offer(&mut reads, id, 0);
        }
        assert_eq!(reads.offer(Token(0), MonoMillis(0)), Err(Error::TooManyRequests));
    }
}
