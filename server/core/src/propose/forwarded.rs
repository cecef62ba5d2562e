//! Batches that other members forwarded to this leader.

use crate::command::BatchId;
use crate::limits::FORWARDED_BYTES_MAX;
use crate::types::Term;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The forwarded batches.
#[derive(Default)]
pub(super) struct Forwarded {
    /// The term in which this member leads.
    term: Option<Term>,
    waiting: Vec<(BatchId, Bytes)>,
    bytes: usize,
    commands: usize,
    /// Batches that wait, or were appended in this term and are not committed. A repeated one must not enter the log
    /// again.
    known: BTreeSet<BatchId>,
}

impl Forwarded {
    /// Forgets all batches if this member leads in another term, or no longer.
    pub(super) fn lead(&mut self, term: Option<Term>) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
    }

    /// Whether [`Forwarded::offer`] would take a batch of so many bytes. It drops known batches, and those above the
    /// bound, which their authors send again.
    pub(super) fn wants(&self, id: &BatchId, bytes: usize) -> bool {
        let full = !self.waiting.is_empty() && self.bytes + bytes > FORWARDED_BYTES_MAX;
        self.term.is_some() && !full && !self.known.contains(id)
    }

    /// Takes in a batch, or drops it.
    pub(super) fn offer(&mut self, id: BatchId, batch: Bytes, commands: usize) {
        if self.wants(&id, batch.len()) {
            self.known.insert(id);
            self.bytes += batch.len();
            self.commands += commands.max(1);
            self.waiting.push((id, batch));
        }
    }

    /// Whether batches wait to be appended.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Commands that wait.
    pub(super) fn commands(&self) -> usize {
        self.commands
    }

    /// Bytes that wait.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes out the waiting batches.
    pub(super) fn take(&mut self) -> Vec<(BatchId, Bytes)> {
        (self.bytes, self.commands) = (0, 0);
        std::mem::take(&mut self.waiting)
    }

    /// Forgets a batch that is committed, or was not appended.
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
        forwarded.lead(Some(3));
        forwarded.offer(id(1), Bytes::new(), 1);
        forwarded.offer(id(1), Bytes::new(), 1);
        assert_eq!(forwarded.take().len(), 1);
        forwarded.offer(id(1), Bytes::new(), 1);
        assert!(!forwarded.is_waiting());
        forwarded.lead(Some(3));
        forwarded.forget(&id(1));
        forwarded.offer(id(1), Bytes::new(), 1);
        assert!(forwarded.is_waiting(), "after its commit, apply drops repeated batches");
        forwarded.lead(None);
        assert!(!forwarded.is_waiting());
    }

    #[test]
    fn batches_above_the_bound_are_dropped() {
        let mut forwarded = Forwarded::default();
        forwarded.lead(Some(3));
        forwarded.offer(id(1), vec![0; FORWARDED_BYTES_MAX].into(), 1);
        forwarded.offer(id(2), vec![0].into(), 1);
        assert_eq!(forwarded.take().len(), 1);
        forwarded.offer(id(2), vec![0].into(), 1);
        assert_eq!(forwarded.take().len(), 1, "a dropped batch is not known");
    }
}
