//! Exports all retained versions in the order of their revisions, slice by slice: for a snapshot from memory, and for
//! the first use of the store.
//!
//! The index is ordered by key, and the log lacks changes before the last compaction. So each pass goes over the whole
//! index and picks the oldest revisions that were not exported yet, as many as its bound allows.

use super::Mvcc;
use super::tree::Entry as _;
use crate::limits::{EXPORT_PASSES, EXPORT_ROWS_MIN, FLUSH_SLICE_CHANGES, SLICE_KEYS_MAX, STORE_BATCH_BYTES};
use crate::outcome::Fatal;
use crate::record::Record;
use crate::stamp::Stamp;
use crate::store::block::Entry;
use crate::types::Revision;
use bytes::Bytes;
use std::collections::BTreeMap;

/// An export of the versions up to the newest revision at its start. Writes may continue meanwhile. All values must be
/// in memory.
#[derive(Debug)]
pub struct Export {
    through: i64,
    /// Skip the garbage of a compaction to this revision.
    compacted: Option<i64>,
    /// Versions that one pass gathers at most.
    rows_max: usize,
    /// The first revision of the current pass, and its next key.
    from: Revision,
    key: Bytes,
    /// The oldest versions of the current pass. A map, since sorting them all at once would hold the lock for too long.
    found: BTreeMap<Revision, Row>,
    /// The pass found more versions than it may gather.
    is_cut: bool,
    /// The pass has ended, and its versions are being returned.
    is_gathered: bool,
}

#[derive(Debug)]
struct Row {
    stamp: Stamp,
    crc: u32,
    tombstone: bool,
    record: Record,
}

impl Export {
    /// Starts an export of all versions up to the revision `through`, the newest one or a little older. No sweep may
    /// run before its end.
    pub fn of_all(mvcc: &Mvcc, through: i64) -> Self {
        Self::new(mvcc, through, None)
    }

    /// Starts an export of the retained versions, without the garbage of compactions, swept or not.
    ///
    /// A sweep may remove that garbage meanwhile, but no later one: see [`Export::floor`]. With the garbage in the
    /// export, a sweep between two passes could remove a tombstone whose predecessor was exported already, and the
    /// snapshot would contain a deleted key.
    pub fn of_retained(mvcc: &Mvcc) -> Self {
        Self::new(mvcc, mvcc.revision, Some(mvcc.compact_revision))
    }

    fn new(mvcc: &Mvcc, through: i64, compacted: Option<i64>) -> Self {
        let versions = mvcc.keys.len() + mvcc.older_versions as usize;
        Self {
            through,
            compacted,
            rows_max: (versions / EXPORT_PASSES).max(EXPORT_ROWS_MIN),
            from: Revision::default(),
            key: Bytes::new(),
            found: BTreeMap::new(),
            is_cut: false,
            is_gathered: false,
        }
    }

    /// Sets how many versions a pass gathers, at least one; for tests with few keys.
    #[must_use]
    pub fn in_passes_of(self, versions: usize) -> Self {
        Self { rows_max: versions.max(1), ..self }
    }

    /// The floor for sweeps during the export.
    pub fn floor(&self) -> i64 {
        self.compacted.unwrap_or(-1)
    }

    /// Returns the next versions in the order of their revisions, in a slice of bounded length; an empty slice while a
    /// pass gathers them, `None` at the end.
    ///
    /// - Errors: [`Fatal::Bug`] if a value is not in memory; [`Fatal::Corrupt`] if its checksum is wrong.
    pub fn slice(&mut self, mvcc: &Mvcc) -> Result<Option<Vec<Entry>>, Fatal> {
        if !self.is_gathered {
            self.gather(mvcc)?;
            return Ok(Some(Vec::new()));
        }
        if self.found.is_empty() {
            // A pass that gathered all it found was the last one.
            self.is_gathered = !std::mem::take(&mut self.is_cut);
            return Ok((!self.is_gathered).then(Vec::new));
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while bytes < STORE_BATCH_BYTES && entries.len() < FLUSH_SLICE_CHANGES {
            let Some((revision, Row { stamp, crc, tombstone, record })) = self.found.pop_first() else { break };
            if crc32c::crc32c(record.wire()) != crc {
                let detail = format!("the record of revision {revision} has another CRC than when it was written");
                return Err(Fatal::Corrupt { what: "value", file: "memory".into(), offset: 0, detail });
            }
            bytes += record.wire().len();
            entries.push(Entry { revision, tombstone, record, stamp });
        }
        Ok(Some(entries))
    }

    /// One slice of a pass over the index.
    fn gather(&mut self, mvcc: &Mvcc) -> Result<(), Fatal> {
        for (visited, entry) in mvcc.keys.iter_from(&self.key).enumerate() {
            if visited == SLICE_KEYS_MAX {
                self.key = Bytes::copy_from_slice(entry.key());
                return Ok(());
            }
            let mut versions = entry.versions().peekable();
            while let Some(version) = versions.next() {
                let revision = version.revision();
                let next = versions.peek().copied();
                let is_garbage = self.compacted.is_some_and(|compacted| version.is_garbage(next, compacted));
                if revision < self.from || revision.main > self.through || is_garbage {
                    continue;
                }
                if self.found.len() == self.rows_max {
                    self.is_cut = true;
                    if self.found.last_key_value().is_some_and(|(newest, _)| *newest < revision) {
                        continue;
                    }
                    self.found.pop_last();
                }
                if !version.resident && !version.tombstone {
                    return Err(Fatal::Bug(format!("the value of revision {revision} is not in memory")));
                }
                let (crc, tombstone, record) = (version.crc, version.tombstone, version.head.clone());
                self.found.insert(revision, Row { stamp: version.stamp, crc, tombstone, record });
            }
        }
        self.key = Bytes::new();
        if let Some((&Revision { main, sub }, _)) = self.found.last_key_value() {
            self.from = Revision::new(main, sub + 1);
        }
        self.is_gathered = true;
        Ok(())
    }
}
