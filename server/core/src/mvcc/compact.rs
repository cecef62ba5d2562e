//! Compaction: readers see it at once; a sweep removes the old versions from memory afterwards, in slices.

use super::Mvcc;
use super::hash::HashJob;
use super::key_index::{Version, revision_bytes};
use crate::outcome::Error;
use crate::record::Record;
use crate::store::entry::Summary;
use crate::types::Revision;

/// The result of one call of [`Mvcc::sweep`].
#[derive(Default)]
pub struct Sweep {
    /// Whether nothing is left to do up to the compact revision.
    pub done: bool,
    /// Versions that left the index, for [`crate::store::catalog::Catalog::remove`].
    pub removed: Vec<Summary>,
    /// The compaction's hash, which must be computed before the sweep continues: step the job to its end, finish it,
    /// and pass the result to [`Mvcc::remember_hash`]. Without the hash the sweep continues when the job is dropped.
    pub hash: Option<HashJob>,
}

/// The progress of the sweep.
pub(super) struct Sweeper {
    /// All garbage of compactions up to this revision is removed.
    pub(super) swept: i64,
    /// The current sweep: its target, and the next change.
    progress: Option<(i64, Revision)>,
}

impl Sweeper {
    pub(super) fn new(swept: i64) -> Self {
        Self { swept, progress: None }
    }
}

impl Mvcc {
    /// Compacts for new reads, in O(log n); [`Mvcc::sweep`] removes the old versions.
    ///
    /// - Errors: [`Error::Compacted`] at or below the compact revision, [`Error::FutureRevision`] above the newest.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        self.want_hash(revision);
        self.compact_revision = revision;
        let garbage = self.log.garbage_at(revision, |change| revision_bytes(change.head.wire().len(), true));
        let more = garbage - self.freed_bytes;
        self.freed_bytes = garbage;
        self.live_bytes -= more;
        self.unreclaimed_bytes += more;
        Ok(())
    }

    /// Removes compacted versions, but none that a reader at `floor` or above needs.
    ///
    /// `floor` is the revision of the oldest open view, `i64::MAX` without one. Prunes up to `budget_keys` keys and
    /// removes about as many versions at most; the next call continues from there.
    pub fn sweep(&mut self, floor: i64, budget_keys: usize) -> Sweep {
        let mut sweep = Sweep::default();
        let mut limit = self.compact_revision.min(floor);
        if let Some(before) = self.hash_floor(&mut sweep.hash) {
            limit = limit.min(before);
        }
        let mut budget = budget_keys;
        let progress = self.sweeper.progress.take().filter(|(target, _)| *target <= limit);
        if progress.is_some() || limit > self.sweeper.swept {
            let start = Revision::new(self.sweeper.swept, 0);
            let (target, from) = progress.unwrap_or((limit, start));
            match self.sweep_changes(target, from, &mut budget, &mut sweep.removed) {
                Some(next) => self.sweeper.progress = Some((target, next)),
                None => self.sweeper.swept = target,
            }
        }
        let trimmed = self.trim(budget.max(1));
        sweep.done = trimmed && self.sweeper.swept == self.compact_revision;
        sweep
    }

    /// Prunes the keys of the changes in `from..=target`: only keys that were overwritten or deleted there have
    /// garbage. Returns the next change.
    fn sweep_changes(
        &mut self,
        target: i64,
        from: Revision,
        budget: &mut usize,
        removed: &mut Vec<Summary>,
    ) -> Option<Revision> {
        let end = Revision::new(target + 1, 0);
        let (makers, next) = self.log.makers(from, end, *budget);
        for (revision, head) in makers {
            if *budget == 0 {
                return Some(revision);
            }
            let left = *budget;
            let pruned = self.prune(head.key(), target, left);
            // A key with more garbage than the budget comes again.
            if pruned.len() >= left {
                *budget = 0;
                removed.extend(pruned);
                return Some(revision);
            }
            *budget -= pruned.len().max(1);
            removed.extend(pruned);
        }
        next
    }

    /// The first revision from which [`Mvcc::changes`] is complete and every version can be read. It may be compacted:
    /// the sweep has not removed it yet.
    pub fn history_from(&self) -> i64 {
        self.sweep_target()
    }

    /// The highest revision up to which versions may have been removed.
    pub(super) fn sweep_target(&self) -> i64 {
        self.sweeper.progress.map_or(self.sweeper.swept, |(target, _)| target.max(self.sweeper.swept))
    }

    fn prune(&mut self, key: &[u8], target: i64, max: usize) -> Vec<Summary> {
        let mut pruned = Vec::new();
        let dead = self.keys.update(key, |entry| {
            entry.prune(target, max, &mut pruned);
            entry.is_dead(target)
        });
        self.older_versions -= pruned.len() as u64;
        if dead == Some(true)
            && let Some(entry) = self.keys.remove(key)
        {
            pruned.push(entry.latest);
        }
        for version in &pruned {
            self.unreclaimed_bytes -= version.size();
            self.record_bytes -= version.record_bytes();
            self.tally.remove(version.summary());
            // The flush skips a change without its record.
            if version.main > self.flushed {
                self.log.replace(version.revision(), &Record::key_only(key), false);
                self.unflushed.remove(version.main, version.size());
            }
        }
        pruned.iter().map(Version::summary).collect()
    }

    /// Drops up to `max` changes of the log that are swept and flushed; returns whether none is left.
    pub(super) fn trim(&mut self, max: usize) -> bool {
        self.log.trim(self.sweeper.swept.min(self.flushed.saturating_add(1)), max)
    }
}
