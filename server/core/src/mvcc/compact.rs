//! Compaction, and the sweep that removes the compacted versions from memory.
//!
//! One compaction can turn millions of versions into garbage, and apply must not pause for them. So [`Mvcc::compact`]
//! only moves the compact revision, which readers see at once. The keeper then calls [`Mvcc::sweep`] repeatedly, with a
//! small budget each time.
//!
//! Only a key that was overwritten or deleted has garbage. The sweep finds these keys in the revision log, and never
//! walks the index. It works in passes: each pass picks a target revision, and prunes the keys that changed between the
//! previous pass's target and its own.
//!
//! # Invariants
//!
//! - No target is above the compact revision, or above the revision of an open view.
//! - The garbage of a compaction is not removed while its `HashKV` hash is being computed, since the hash covers it.

use super::Mvcc;
use super::hash::HashJob;
use super::key_index::{Version, revision_bytes};
use crate::outcome::Error;
use crate::store::entry::Summary;
use crate::types::Revision;
use crate::types::record::Record;

/// The result of one call of [`Mvcc::sweep`].
#[derive(Default)]
pub struct Sweep {
    /// Whether all garbage up to the compact revision is removed.
    pub done: bool,
    /// The versions that left the index, for [`crate::store::catalog::Catalog::remove`].
    pub removed: Vec<Summary>,
    /// The job that computes a compaction's hash; the sweep waits for it. The caller runs the job to completion, and
    /// passes the result to [`Mvcc::remember_hash`]. If the caller drops the job, the sweep continues and that
    /// compaction has no hash.
    pub hash: Option<HashJob>,
}

/// The progress of the sweep.
pub(super) struct Sweeper {
    /// All garbage of the compactions up to this revision is removed.
    swept: i64,
    /// The pass that has run out of budget, and continues with the next call.
    pass: Option<Pass>,
}

/// One walk through the revision log.
#[derive(Clone, Copy)]
struct Pass {
    /// The pass removes the garbage of a compaction to this revision.
    target: i64,
    /// The next change whose key is pruned.
    next: Revision,
}

impl Sweeper {
    pub(super) fn new(swept: i64) -> Self {
        Self { swept, pass: None }
    }

    /// Takes the unfinished pass, or begins one up to `target_max`. Returns `None` if there is nothing to sweep.
    fn take_pass(&mut self, target_max: i64) -> Option<Pass> {
        match self.pass.take() {
            Some(pass) if pass.target <= target_max => Some(pass),
            _ if target_max > self.swept => Some(Pass { target: target_max, next: Revision::new(self.swept, 0) }),
            _ => None,
        }
    }
}

impl Mvcc {
    /// Moves the compact revision, in O(log n). [`Mvcc::sweep`] removes the old versions later.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if `revision` is at or below the compact revision.
    /// - [`Error::FutureRevision`] if it is above the newest revision.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }

        self.request_hash(revision);
        self.compact_revision = revision;

        // The quota counts live bytes, so they must fall now, by the same amount on every member.
        let garbage = self.log.garbage_at(revision, |tombstone| {
            let is_tombstone = true;
            revision_bytes(tombstone.head.wire().len(), is_tombstone)
        });
        let freed_bytes = garbage - self.compacted_garbage;
        self.compacted_garbage = garbage;
        self.live_bytes -= freed_bytes;
        self.unreclaimed_bytes += freed_bytes;
        Ok(())
    }

    /// Removes compacted versions, but none that a reader at revision `floor` or above needs.
    ///
    /// `floor` is the revision of the oldest open view, or `i64::MAX` without one. One call prunes up to `budget_keys`
    /// keys, and removes at most about as many versions. The next call continues from there.
    pub fn sweep(&mut self, floor: i64, budget_keys: usize) -> Sweep {
        let mut sweep = Sweep { hash: self.start_compaction_hash(), ..Sweep::default() };
        let target_max = self.compact_revision.min(floor).min(self.hashes.floor());

        let mut budget = budget_keys;
        if let Some(pass) = self.sweeper.take_pass(target_max) {
            match self.run_pass(pass, &mut budget, &mut sweep.removed) {
                Some(next) => self.sweeper.pass = Some(Pass { next, ..pass }),
                None => self.sweeper.swept = pass.target,
            }
        }
        debug_assert!(self.history_from() <= self.compact_revision, "the sweep removes only compacted versions");

        let is_trimmed = self.trim_log(budget.max(1));
        sweep.done = is_trimmed && self.sweeper.swept == self.compact_revision;
        sweep
    }

    /// The first revision from which [`Mvcc::changes`] is complete and every version can be read. It is below the
    /// compact revision while the sweep lags.
    pub fn history_from(&self) -> i64 {
        match self.sweeper.pass {
            Some(pass) => pass.target.max(self.sweeper.swept),
            None => self.sweeper.swept,
        }
    }

    /// Continues a pass until `budget` is used up. Returns the next change, or `None` if the pass is complete.
    fn run_pass(&mut self, pass: Pass, budget: &mut usize, removed: &mut Vec<Summary>) -> Option<Revision> {
        let end = Revision::new(pass.target + 1, 0);
        let overwrites = self.log.overwrites(pass.next, end, *budget);

        for (revision, head) in overwrites.changes {
            if *budget == 0 {
                return Some(revision);
            }

            let pruned = self.prune_key(head.key(), pass.target, *budget);
            removed.extend(pruned.iter().map(Version::summary));
            if pruned.len() >= *budget {
                // The key may have more garbage, so the next call begins with it again.
                *budget = 0;
                return Some(revision);
            }
            *budget -= pruned.len().max(1);
        }
        overwrites.next
    }

    /// Removes up to `versions_max` older versions of `key` that are garbage at revision `target`, and the key itself
    /// if only a compacted tombstone is left. Returns the removed versions.
    fn prune_key(&mut self, key: &[u8], target: i64, versions_max: usize) -> Vec<Version> {
        let mut pruned = Vec::new();
        let is_dead = self.keys.update(key, |entry| {
            entry.prune(target, versions_max, &mut pruned);
            entry.is_dead(target)
        });
        self.older_versions -= pruned.len() as u64;

        if is_dead == Some(true)
            && let Some(entry) = self.keys.remove(key)
        {
            pruned.push(entry.latest);
        }

        for version in &pruned {
            self.unreclaimed_bytes -= version.size();
            self.record_bytes -= version.record_bytes();
            self.tally.remove(version.summary());

            // A version that is removed before its flush must never reach the database. Drop its record from the log,
            // which makes the flush skip it.
            if version.main > self.flushed {
                let resident = false;
                self.log.replace(version.revision(), &Record::key_only(key), resident);
                self.unflushed.remove(version.main, version.size());
            }
        }
        pruned
    }

    /// Drops up to `changes_max` changes that are both swept and flushed from the revision log. Returns whether no such
    /// change is left.
    pub(super) fn trim_log(&mut self, changes_max: usize) -> bool {
        let first_needed = self.sweeper.swept.min(self.flushed.saturating_add(1));
        self.log.trim(first_needed, changes_max)
    }
}
