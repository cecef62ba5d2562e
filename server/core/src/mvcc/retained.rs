//! Lists all versions that the state retains at one revision.
//!
//! The list is as long as the history, and apply must not wait for it. So [`Retained`] visits the index in slices, and
//! the state may change between slices. Later writes do not affect the list, since it ignores versions above its
//! revision. Nor do later compactions, as long as the caller keeps the sweep from removing the listed versions.

use super::Mvcc;
use super::key_index::KeyEntry;
use super::tree_leaf::Entry as _;
use crate::limits::SLICE_KEYS_MAX;
use crate::outcome::Error;
use crate::store::entry::Summary;
use crate::types::Revision;
use crate::types::record::Record;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The versions that the state retained when the listing began.
///
/// The caller must keep these versions from being swept until it has read their values. To do so, it limits the floor
/// of [`Mvcc::sweep`] to the compact revision at which the listing began.
pub struct Retained {
    revision: i64,
    compact_revision: i64,
    /// The first key of the next slice; `None` after the last slice.
    next_key: Option<Bytes>,
    versions: Vec<Summary>,
    /// The records of those versions that were not flushed when they were listed.
    unflushed: BTreeMap<Revision, Record>,
}

impl Retained {
    /// Begins to list the present state.
    pub fn new(mvcc: &Mvcc) -> Self {
        Self {
            revision: mvcc.revision,
            compact_revision: mvcc.compact_revision,
            next_key: Some(Bytes::new()),
            versions: Vec::with_capacity(usize::try_from(mvcc.tally.records).unwrap_or(0)),
            unflushed: BTreeMap::new(),
        }
    }

    /// Visits up to [`SLICE_KEYS_MAX`] keys, and returns whether there are more.
    ///
    /// # Errors
    ///
    /// [`Error::Compacted`] if the sweep has gone beyond the compact revision at which the listing began.
    pub fn step(&mut self, mvcc: &Mvcc) -> Result<bool, Error> {
        let Some(first_key) = self.next_key.take() else { return Ok(false) };
        if mvcc.history_from() > self.compact_revision {
            return Err(Error::Compacted);
        }

        for (visited, entry) in mvcc.keys.iter_from(&first_key).enumerate() {
            if visited == SLICE_KEYS_MAX {
                self.next_key = Some(Bytes::copy_from_slice(entry.key()));
                break;
            }
            self.collect_versions(entry, mvcc.flushed);
        }
        Ok(self.next_key.is_some())
    }

    fn collect_versions(&mut self, entry: &KeyEntry, flushed: i64) {
        let mut versions = entry.versions().take_while(|version| version.main <= self.revision).peekable();
        while let Some(version) = versions.next() {
            let successor = versions.peek().copied();
            if version.is_garbage(successor, self.compact_revision) {
                continue;
            }

            self.versions.push(version.summary());
            if version.main > flushed {
                self.unflushed.insert(version.revision(), version.head.clone());
            }
        }
    }

    /// Returns the versions in revision order, and the records among them that the database may lack. This needs no
    /// lock on the state.
    ///
    /// # Panics
    ///
    /// If [`Retained::step`] has not visited all keys.
    pub fn finish(mut self) -> (Vec<Summary>, BTreeMap<Revision, Record>) {
        assert!(self.next_key.is_none(), "the list ends after its last step");
        self.versions.sort_unstable_by_key(|version| version.revision);
        (self.versions, self.unflushed)
    }
}
