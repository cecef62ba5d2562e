//! Lists all versions that one state retains, slice by slice, while the state moves on.

use super::Mvcc;
use super::tree::Entry as _;
use crate::limits::SLICE_KEYS_MAX;
use crate::outcome::Error;
use crate::record::Record;
use crate::store::entry::Summary;
use crate::types::Revision;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The versions of the state at which it began. Until their values are read, [`Mvcc::sweep`] must be called with a
/// floor of at most that state's compact revision.
pub struct Retained {
    revision: i64,
    compact_revision: i64,
    /// The first key of the next slice.
    next: Option<Bytes>,
    versions: Vec<Summary>,
    unflushed: BTreeMap<Revision, Record>,
}

impl Retained {
    /// Begins at the present state.
    pub fn new(mvcc: &Mvcc) -> Self {
        Self {
            revision: mvcc.revision,
            compact_revision: mvcc.compact_revision,
            next: Some(Bytes::new()),
            versions: Vec::with_capacity(usize::try_from(mvcc.tally.records).unwrap_or(0)),
            unflushed: BTreeMap::new(),
        }
    }

    /// Visits up to [`SLICE_KEYS_MAX`] keys; returns whether there are more.
    ///
    /// - Errors: [`Error::Compacted`] if the sweep has passed the floor.
    pub fn step(&mut self, mvcc: &Mvcc) -> Result<bool, Error> {
        let Some(from) = self.next.take() else { return Ok(false) };
        if mvcc.sweep_target() > self.compact_revision {
            return Err(Error::Compacted);
        }
        for (visited, entry) in mvcc.keys.iter_from(&from).enumerate() {
            if visited == SLICE_KEYS_MAX {
                self.next = Some(Bytes::copy_from_slice(entry.key()));
                break;
            }
            let mut versions = entry.versions().take_while(|version| version.main <= self.revision).peekable();
            while let Some(version) = versions.next() {
                if version.is_garbage(versions.peek().copied(), self.compact_revision) {
                    continue;
                }
                self.versions.push(version.summary());
                if version.main > mvcc.flushed {
                    self.unflushed.insert(version.revision(), version.head.clone());
                }
            }
        }
        Ok(self.next.is_some())
    }

    /// Returns the versions in revision order, and the records among them that the database may lack; needs no lock.
    ///
    /// - Panics: steps are missing.
    pub fn finish(mut self) -> (Vec<Summary>, BTreeMap<Revision, Record>) {
        assert!(self.next.is_none(), "the list ends after its last step");
        self.versions.sort_unstable_by_key(|version| version.revision);
        (self.versions, self.unflushed)
    }
}
