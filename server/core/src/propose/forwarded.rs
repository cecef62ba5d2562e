//! The batches that other members have forwarded to this leader, until they are committed.
//!
//! The member that made a batch (its *author*) keeps resending the batch until it is committed. So the leader can
//! safely drop any batch, and should drop duplicates of a batch that it already has.

use crate::command::{self, BatchId};
use crate::limits::FORWARDED_BYTES_MAX;
use crate::types::Term;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The forwarded batches of one term.
#[derive(Default)]
pub(super) struct Forwarded {
    /// The term in which this member leads. Without one, it takes no batches.
    leading_term: Option<Term>,
    /// The batches that are not appended yet, oldest first.
    waiting: Vec<ForwardedBatch>,
    /// The bytes of the waiting batches.
    bytes: usize,
    /// The number of their commands.
    command_count: usize,
    /// The batches that wait, or were appended in this term and are not committed.
    known: BTreeSet<BatchId>,
}

/// The batch of another member.
pub(super) struct ForwardedBatch {
    pub(super) id: BatchId,
    pub(super) data: Bytes,
    /// At least 1, even for an empty batch.
    command_count: usize,
}

impl Forwarded {
    /// Forgets all batches if this member leads in another term than before, or no longer leads.
    pub(super) fn set_leading_term(&mut self, leading_term: Option<Term>) {
        if self.leading_term != leading_term {
            *self = Self { leading_term, ..Self::default() };
        }
    }

    /// Whether [`Forwarded::offer`] would keep a batch of this many `bytes`. An empty queue takes a batch of any size.
    pub(super) fn accepts(&self, id: &BatchId, bytes: usize) -> bool {
        let fits = self.waiting.is_empty() || self.bytes + bytes <= FORWARDED_BYTES_MAX;
        self.leading_term.is_some() && fits && !self.known.contains(id)
    }

    /// Queues a batch, or drops it.
    pub(super) fn offer(&mut self, id: BatchId, data: Bytes, command_count: usize) {
        if !self.accepts(&id, data.len()) {
            return;
        }

        let batch = ForwardedBatch { id, data, command_count: command_count.max(1) };
        self.known.insert(id);
        self.bytes += batch.data.len();
        self.command_count += batch.command_count;
        self.waiting.push(batch);
    }

    /// Whether batches wait to be appended.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The number of commands in the waiting batches.
    pub(super) fn command_count(&self) -> usize {
        self.command_count
    }

    /// The bytes of the waiting batches.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes out the oldest batches, up to and including the one that reaches `wanted_bytes`. Their ids stay in
    /// `known`, so duplicates are still dropped.
    pub(super) fn take(&mut self, wanted_bytes: usize) -> Vec<ForwardedBatch> {
        let mut taken_count = 0;
        let mut taken_bytes = 0;
        for batch in &self.waiting {
            if taken_bytes >= wanted_bytes {
                break;
            }
            taken_count += 1;
            taken_bytes += batch.data.len();
            self.command_count -= batch.command_count;
        }

        self.bytes -= taken_bytes;
        debug_assert_eq!(taken_count == self.waiting.len(), self.command_count == 0, "each waiting batch is counted");
        self.waiting.drain(..taken_count).collect()
    }

    /// Drops the waiting batches that need more disk space. Their authors send them again until the batches time out.
    pub(super) fn drop_growth(&mut self) {
        for batch in self.waiting.extract_if(.., |batch| command::has_growth(&batch.data)) {
            self.known.remove(&batch.id);
            self.bytes -= batch.data.len();
            self.command_count -= batch.command_count;
        }
    }

    /// Forgets a batch that is committed or could not be appended, so that a copy of it would be accepted.
    pub(super) fn forget(&mut self, id: &BatchId) {
        self.known.remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> BatchId {
        BatchId { member: 2, boot: 1, number }
    }

    #[test]
    fn a_repeated_batch_is_appended_once_per_term() {
        let mut forwarded = Forwarded::default();
        forwarded.offer(id(1), Bytes::new(), 1);
        assert!(!forwarded.is_waiting(), "only a leader takes batches in");
        forwarded.set_leading_term(Some(3));
        forwarded.offer(id(1), Bytes::new(), 1);
        forwarded.offer(id(1), Bytes::new(), 1);
        assert_eq!(forwarded.take(usize::MAX).len(), 1);
        forwarded.offer(id(1), Bytes::new(), 1);
        assert!(!forwarded.is_waiting());
        forwarded.set_leading_term(Some(3));
        forwarded.forget(&id(1));
        forwarded.offer(id(1), Bytes::new(), 1);
        assert!(forwarded.is_waiting(), "after its commit, apply drops repeated batches");
        forwarded.set_leading_term(None);
        assert!(!forwarded.is_waiting());
    }

    #[test]
    fn batches_above_the_bound_are_dropped() {
        let mut forwarded = Forwarded::default();
        forwarded.set_leading_term(Some(3));
        forwarded.offer(id(1), vec![0; FORWARDED_BYTES_MAX].into(), 1);
        forwarded.offer(id(2), vec![0].into(), 1);
        assert_eq!(forwarded.take(usize::MAX).len(), 1);
        forwarded.offer(id(2), vec![0].into(), 1);
        assert_eq!(forwarded.take(usize::MAX).len(), 1, "a dropped batch is not known");
    }
}
