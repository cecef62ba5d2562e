//! This member's open batches: those that it has made, and that are neither committed nor given up.
//!
//! Each batch remembers its last attempt to reach the log. It is *due* for another attempt when term or leader have
//! changed, or when [`FORWARD_RESEND_MS`] have passed. A batch that this member has appended itself is not due again in
//! that term, since a leader never drops its own entries.

use crate::limits::{DEDUPE_WINDOW_MAX, FORWARD_BYTES_MAX, FORWARD_RESEND_MS, OPEN_BATCHES_MAX};
use crate::types::{MemberId, MonoMillis, Term};
use bytes::Bytes;
use std::collections::BTreeMap;

// Apply remembers a bounded window of each member's batch numbers, and drops a batch that is older than the window.
// That must not happen to an open batch.
const _: () = assert!(OPEN_BATCHES_MAX <= DEDUPE_WINDOW_MAX / 2);

/// The open batches.
#[derive(Default)]
pub(super) struct OpenBatches {
    by_number: BTreeMap<u64, OpenBatch>,
    /// The number of the newest batch, open or not.
    last_number: u64,
    /// The number of commands in all open batches.
    command_count: usize,
}

/// A batch of this member, ready to be appended.
pub(super) struct OwnBatch {
    pub(super) number: u64,
    pub(super) data: Bytes,
}

struct OpenBatch {
    data: Bytes,
    command_ids: Vec<u64>,
    /// When its oldest command arrived.
    oldest_arrival: MonoMillis,
    /// For a batch of a leader's own commands, the only term in which it may be appended.
    only_in_term: Option<Term>,
    last_attempt: Option<Attempt>,
}

/// An attempt to get a batch into the log of `leader`, which may be this member.
#[derive(Clone, Copy)]
struct Attempt {
    term: Term,
    leader: MemberId,
    /// When to try the same leader again; `None` if this member has appended the batch.
    retry_at: Option<MonoMillis>,
}

impl Attempt {
    /// An attempt at `now` that is not known to have succeeded.
    fn unconfirmed(term: Term, leader: MemberId, now: MonoMillis) -> Self {
        Self { term, leader, retry_at: Some(MonoMillis(now.0 + FORWARD_RESEND_MS)) }
    }
}

impl OpenBatch {
    /// Whether the batch should go to the `leader` of `term` now.
    fn is_due(&self, term: Term, leader: MemberId, now: MonoMillis) -> bool {
        let Some(attempt) = self.last_attempt else { return true };
        let is_new_leader = (attempt.term, attempt.leader) != (term, leader);
        is_new_leader || attempt.retry_at.is_some_and(|retry_at| now >= retry_at)
    }

    /// Whether the batch may be sent while `older_bytes` of earlier batches are in flight. The oldest batch may always
    /// be sent.
    fn fits_after(&self, older_bytes: usize) -> bool {
        older_bytes == 0 || older_bytes + self.data.len() <= FORWARD_BYTES_MAX
    }
}

impl OpenBatches {
    /// The number of commands in all open batches.
    pub(super) fn command_count(&self) -> usize {
        self.command_count
    }

    /// The number of the next batch. Numbers count up from 1.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// Whether another batch may be opened. The numbers of all open batches must lie within [`OPEN_BATCHES_MAX`] of
    /// each other.
    pub(super) fn has_numbers_left(&self) -> bool {
        let Some((oldest, _)) = self.by_number.first_key_value() else { return true };
        self.next_number() - oldest < OPEN_BATCHES_MAX as u64
    }

    /// Whether the open batches are below the bound on the bytes that may be on their way to the leader.
    pub(super) fn has_bytes_left(&self) -> bool {
        let open_bytes: usize = self.by_number.values().map(|batch| batch.data.len()).sum();
        open_bytes < FORWARD_BYTES_MAX
    }

    /// Opens a batch under the next number.
    pub(super) fn push(
        &mut self,
        data: Bytes,
        command_ids: Vec<u64>,
        oldest_arrival: MonoMillis,
        only_in_term: Option<Term>,
    ) {
        self.last_number += 1;
        self.command_count += command_ids.len();

        let batch = OpenBatch { data, command_ids, oldest_arrival, only_in_term, last_attempt: None };
        self.by_number.insert(self.last_number, batch);
    }

    /// Removes a batch that is committed or given up, and returns the ids of its commands.
    pub(super) fn remove(&mut self, number: u64) -> Vec<u64> {
        let Some(batch) = self.by_number.remove(&number) else { return Vec::new() };
        self.command_count -= batch.command_ids.len();
        batch.command_ids
    }

    /// Removes the batches that are valid only in a term that this member no longer leads. Returns their commands' ids.
    pub(super) fn remove_of_other_terms(&mut self, leading_term: Option<Term>) -> Vec<u64> {
        self.remove_where(|batch| batch.only_in_term.is_some() && batch.only_in_term != leading_term)
    }

    /// Removes the batches with a command that has waited for `timeout_ms`. Returns their commands' ids.
    pub(super) fn remove_overdue(&mut self, now: MonoMillis, timeout_ms: u64) -> Vec<u64> {
        self.remove_where(|batch| now.0 >= batch.oldest_arrival.0 + timeout_ms)
    }

    fn remove_where(&mut self, should_remove: impl Fn(&OpenBatch) -> bool) -> Vec<u64> {
        let mut removed_ids = Vec::new();
        self.by_number.retain(|_, batch| {
            let is_removed = should_remove(batch);
            if is_removed {
                removed_ids.append(&mut batch.command_ids);
            }
            !is_removed
        });

        self.command_count -= removed_ids.len();
        removed_ids
    }

    /// Whether [`OpenBatches::send_due`] would return a batch.
    pub(super) fn has_due_to_send(&self, term: Term, leader: MemberId, now: MonoMillis) -> bool {
        let mut older_bytes = 0;
        for batch in self.by_number.values() {
            if batch.is_due(term, leader, now) {
                return batch.fits_after(older_bytes);
            }
            older_bytes += batch.data.len();
        }
        false
    }

    /// Marks the due batches as sent to `leader`, up to the bound on bytes in flight, and returns them oldest first.
    pub(super) fn send_due(&mut self, term: Term, leader: MemberId, now: MonoMillis) -> Vec<Bytes> {
        let mut older_bytes = 0;
        let mut sent = Vec::new();
        for batch in self.by_number.values_mut() {
            if !batch.fits_after(older_bytes) {
                break;
            }
            older_bytes += batch.data.len();

            if batch.is_due(term, leader, now) {
                batch.last_attempt = Some(Attempt::unconfirmed(term, leader, now));
                sent.push(batch.data.clone());
            }
        }
        sent
    }

    /// Whether [`OpenBatches::due_to_append`] would return a batch.
    pub(super) fn has_due_to_append(&self, term: Term, own: MemberId, now: MonoMillis) -> bool {
        self.by_number.values().any(|batch| batch.is_due(term, own, now))
    }

    /// The batches that this member, `own`, should append as the leader of `term`, oldest first.
    pub(super) fn due_to_append(&self, term: Term, own: MemberId, now: MonoMillis) -> Vec<OwnBatch> {
        let due = self.by_number.iter().filter(|(_, batch)| batch.is_due(term, own, now));
        due.map(|(&number, batch)| OwnBatch { number, data: batch.data.clone() }).collect()
    }

    /// Notes that this member, `own`, has appended a batch as the leader of `term`.
    pub(super) fn mark_appended(&mut self, number: u64, term: Term, own: MemberId) {
        if let Some(batch) = self.by_number.get_mut(&number) {
            batch.last_attempt = Some(Attempt { term, leader: own, retry_at: None });
        }
    }

    /// Notes that this member, `own`, could not append a batch as the leader of `term`. It tries again later.
    pub(super) fn postpone(&mut self, number: u64, term: Term, own: MemberId, now: MonoMillis) {
        if let Some(batch) = self.by_number.get_mut(&number) {
            batch.last_attempt = Some(Attempt::unconfirmed(term, own, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: MemberId = MemberId(3);

    fn open(count: u64, bytes: usize) -> OpenBatches {
        let mut open = OpenBatches::default();
        for number in 1..=count {
            open.push(vec![0; bytes].into(), vec![number * 10], MonoMillis(number), None);
        }
        open
    }

    #[test]
    fn a_batch_is_sent_once_to_each_leader_and_again_after_a_while() {
        let mut open = open(2, 1);
        assert_eq!(open.send_due(1, LEADER, MonoMillis(5)).len(), 2);
        assert!(!open.has_due_to_send(1, LEADER, MonoMillis(6)));
        assert_eq!(open.send_due(2, LEADER, MonoMillis(6)).len(), 2, "a new term");
        assert_eq!(open.send_due(2, MemberId(4), MonoMillis(7)).len(), 2, "a new leader");
        assert!(!open.has_due_to_send(2, MemberId(4), MonoMillis(7 + FORWARD_RESEND_MS - 1)));
        assert_eq!(open.remove(1), [10]);
        assert_eq!(open.send_due(2, MemberId(4), MonoMillis(7 + FORWARD_RESEND_MS)).len(), 1);
    }

    #[test]
    fn a_leader_appends_its_batch_once_per_term() {
        let mut open = open(1, 1);
        let own = MemberId(1);
        assert_eq!(open.due_to_append(4, own, MonoMillis(0)).len(), 1);
        open.mark_appended(1, 4, own);
        assert!(open.due_to_append(4, own, MonoMillis(u64::MAX)).is_empty());
        assert_eq!(open.due_to_append(6, own, MonoMillis(0)).len(), 1, "another leader may have cut it off in between");
        open.postpone(1, 6, own, MonoMillis(0));
        assert!(open.due_to_append(6, own, MonoMillis(1)).is_empty(), "a full log is tried again later");
        assert_eq!(open.due_to_append(6, own, MonoMillis(FORWARD_RESEND_MS)).len(), 1);
    }

    #[test]
    fn sent_bytes_are_bounded_but_one_batch_is_always_sent() {
        let mut open = open(3, FORWARD_BYTES_MAX / 2 + 1);
        assert_eq!(open.send_due(1, LEADER, MonoMillis(5)).len(), 1);
        assert!(!open.has_due_to_send(1, LEADER, MonoMillis(5)));
        open.remove(1);
        assert!(open.has_due_to_send(1, LEADER, MonoMillis(5)));
        assert_eq!(open.send_due(1, LEADER, MonoMillis(5)).len(), 1);
    }

    #[test]
    fn open_numbers_lie_within_half_a_window() {
        let mut open = open(OPEN_BATCHES_MAX as u64, 0);
        assert!(!open.has_numbers_left());
        open.remove(2);
        assert!(!open.has_numbers_left(), "the oldest is still open");
        open.remove(1);
        assert!(open.has_numbers_left());
        assert_eq!(open.next_number(), OPEN_BATCHES_MAX as u64 + 1);
    }

    #[test]
    fn overdue_batches_and_those_of_a_lost_term_are_given_up() {
        let mut open = open(2, 1);
        open.push(Bytes::new(), vec![30], MonoMillis(3), Some(7));
        assert_eq!(open.remove_of_other_terms(Some(7)), [0u64; 0]);
        assert_eq!(open.remove_of_other_terms(Some(8)), [30]);
        assert_eq!(open.remove_overdue(MonoMillis(100), 100), [0u64; 0]);
        assert_eq!(open.remove_overdue(MonoMillis(101), 100), [10]);
        assert_eq!(open.command_count(), 1);
    }
}
