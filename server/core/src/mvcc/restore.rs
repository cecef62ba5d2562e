//! Builds an [`Mvcc`] from stored records, after a restart or from a snapshot.
//!
//! The records arrive in revision order. Replaying them as writes would cost a search of the index for each one. A
//! [`Restore`] instead collects them all, sorts their positions by key, and builds the index bottom-up. The records
//! themselves stay in revision order, and become the revision log.
//!
//! The records come from a disk or a peer, so they are validated. Their revisions must ascend, each must agree with its
//! summary, and the versions of each key must be a possible sequence of puts and deletes. The records may still include
//! garbage from the last compaction, which is left out of the index.

use super::Mvcc;
use super::compact::Sweeper;
use super::counted_tree::Tree;
use super::key_index::{Generation, KeyEntry, Version};
use crate::outcome::Fatal;
use crate::store::entry::{Head, Summary};
use crate::types::record::Fields;
use crate::types::{LeaseId, Revision};
use bytes::Bytes;

/// A live key and its lease.
pub type Attachment = (Bytes, LeaseId);

/// Collects the records of a state in revision order.
pub struct Restore {
    revision: i64,
    compact_revision: i64,
    rows: Vec<Row>,
}

/// One collected record.
struct Row {
    version: Version,
    /// Only the lease of a key's newest version matters, but we know which one that is only after the last record.
    lease: i64,
}

/// The result of a [`Restore`].
pub struct Restored {
    /// The keys. The revision log begins at the compact revision, and every change counts as flushed.
    pub mvcc: Mvcc,
    /// The live keys with a lease, ascending.
    pub attachments: Vec<Attachment>,
    /// The records that the last compaction made garbage. They are not in the index.
    pub compacted: Vec<Summary>,
}

impl Mvcc {
    /// Restores a state from all its records at once.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if the revisions and records are inconsistent.
    pub fn restore(
        revision: i64,
        compact_revision: i64,
        records: impl IntoIterator<Item: Into<Head>>,
    ) -> Result<Restored, Fatal> {
        let mut restore = Restore::new(revision, compact_revision)?;
        for record in records {
            restore.push(record.into())?;
        }
        restore.finish()
    }
}

impl Restore {
    /// Begins to restore the state at `revision`.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if `revision` is out of range, or is below `compact_revision`.
    pub fn new(revision: i64, compact_revision: i64) -> Result<Self, Fatal> {
        if !(1..i64::MAX).contains(&revision) || compact_revision > revision {
            return Err(invalid(format!("revision {revision} with compact revision {compact_revision}")));
        }
        Ok(Self { revision, compact_revision, rows: Vec::new() })
    }

    /// Allocates room for this many `records` at once, which is faster than growing.
    pub fn reserve(&mut self, records: usize) {
        self.rows.reserve_exact(records);
    }

    /// Takes the next record.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if the record is out of order, or contradicts its summary.
    pub fn push(&mut self, head: Head) -> Result<(), Fatal> {
        let revision = head.summary.revision;
        let previous = self.rows.last().map(|row| row.version.revision()).unwrap_or_default();
        if revision <= previous || revision.main > self.revision {
            return Err(invalid(format!("revision {revision} after {previous}, the newest being {}", self.revision)));
        }

        self.rows.push(Row::parse(head)?);
        Ok(())
    }

    /// Builds the index and the revision log.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if the versions of a key are not a possible sequence of puts and deletes.
    pub fn finish(self) -> Result<Restored, Fatal> {
        let Self { revision, compact_revision, rows } = self;

        // The database contains all these records, and the garbage among them never enters the index. So nothing up to
        // `revision` is left to flush, to sweep or to evict.
        let mut mvcc = Mvcc::new();
        mvcc.revision = revision;
        mvcc.compact_revision = compact_revision;
        mvcc.sweeper = Sweeper::new(compact_revision);
        mvcc.flushed = mvcc.revision;
        mvcc.cache.history_from = Revision::new(revision + 1, 0);
        mvcc.cache.cached_from = mvcc.cache.history_from;

        let mut builder = IndexBuilder {
            rows: &rows,
            log_garbage: vec![None; rows.len()],
            restored: Restored { mvcc, attachments: Vec::new(), compacted: Vec::new() },
        };
        builder.build()?;
        let IndexBuilder { log_garbage, mut restored, .. } = builder;

        for (row, garbage) in rows.into_iter().zip(log_garbage) {
            if let Some(garbage) = garbage {
                restored.mvcc.log.push(row.version.change(), garbage.into());
            }
        }
        Ok(restored)
    }
}

/// Builds the index key by key, and computes the running totals on the way.
struct IndexBuilder<'a> {
    rows: &'a [Row],
    /// For each row, the bytes that it adds to the revision log's total of garbage. `None` if the row is left out of
    /// the log because it is compacted.
    log_garbage: Vec<Option<u32>>,
    restored: Restored,
}

/// A row's key and its position among the rows. Sorting these is cheaper than sorting the larger rows themselves.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyedRow<'a> {
    key: &'a [u8],
    position: usize,
}

impl IndexBuilder<'_> {
    fn build(&mut self) -> Result<(), Fatal> {
        let rows = self.rows.iter().enumerate();
        let mut by_key: Vec<_> =
            rows.map(|(position, row)| KeyedRow { key: row.version.head.key(), position }).collect();
        by_key.sort();

        // The tree takes the entries as they are made, so that they are never all in memory twice.
        let mut first_error = None;
        let entries = by_key.chunk_by(|a, b| a.key == b.key).filter_map(|key_rows| match self.build_entry(key_rows) {
            Ok(entry) => entry,
            Err(error) => {
                first_error.get_or_insert(error);
                None
            }
        });
        self.restored.mvcc.keys = Tree::from_sorted(entries);

        first_error.map_or(Ok(()), Err)
    }

    /// Makes the entry of one key from its rows, which ascend by revision. Returns `None` if all of them are garbage.
    fn build_entry(&mut self, key_rows: &[KeyedRow<'_>]) -> Result<Option<KeyEntry>, Fatal> {
        let rows = self.rows;
        let compact_revision = self.restored.mvcc.compact_revision;

        let mut entry: Option<KeyEntry> = None;
        let mut lease = 0;
        let mut positions = key_rows.iter().map(|row| row.position).peekable();
        while let Some(position) = positions.next() {
            let version = &rows[position].version;
            let successor = positions.peek().map(|&next| &rows[next].version);
            if version.is_garbage(successor, compact_revision) {
                self.restored.compacted.push(version.summary());
                continue;
            }

            let previous = entry.as_ref().map(|entry| &entry.latest);
            check_generation(previous, version, compact_revision)?;
            self.count_version(position, previous);

            lease = rows[position].lease;
            match &mut entry {
                Some(entry) => entry.push(version.clone()),
                None => entry = Some(KeyEntry::new(version.clone())),
            }
        }

        if let Some(entry) = &entry
            && !entry.latest.tombstone
        {
            self.count_live_key(&entry.latest, lease);
        }
        Ok(entry)
    }

    /// Adds the retained row at `position` to the totals. `previous` is the preceding retained version of the same key.
    fn count_version(&mut self, position: usize, previous: Option<&Version>) {
        let version = &self.rows[position].version;
        let mvcc = &mut self.restored.mvcc;
        mvcc.live_bytes += version.size();
        mvcc.tally.add(version.summary());
        mvcc.record_bytes += version.record_bytes();
        if previous.is_some() {
            mvcc.older_versions += 1;
        }

        if version.main >= mvcc.compact_revision {
            let replaced_bytes = previous.filter(|previous| !previous.tombstone).map_or(0, Version::size);
            let tombstone_bytes = if version.tombstone { version.size() } else { 0 };
            let garbage = u32::try_from(replaced_bytes + tombstone_bytes).expect("a record is far below 2 GiB");
            self.log_garbage[position] = Some(garbage);
        }
    }

    /// Adds a key that exists at the newest revision to the totals, and attaches it to its lease.
    fn count_live_key(&mut self, latest: &Version, lease: i64) {
        let mvcc = &mut self.restored.mvcc;
        mvcc.content_sum = mvcc.content_sum.wrapping_add(latest.content());
        if !latest.resident {
            mvcc.cache.cold_keys += 1;
        }

        if lease != 0 {
            self.restored.attachments.push((Bytes::copy_from_slice(latest.head.key()), LeaseId(lease)));
        }
    }
}

impl Row {
    /// Checks a record or stub against its summary.
    fn parse(head: Head) -> Result<Self, Fatal> {
        let Head { summary, record, lease, stamp } = head;
        let Summary { revision, tombstone, crc, wire_len } = summary;
        let Some(Fields { create_revision, mod_revision, version, .. }) = record.fields() else {
            return Err(invalid(format!("record {revision} is not a KeyValue")));
        };

        // A stub is shorter than its record, since it lacks at least the mod revision.
        let resident = record.wire().len() == wire_len as usize;
        let is_consistent = if tombstone {
            resident && [create_revision, mod_revision, version, lease] == [0; 4]
        } else if wire_len == 0 {
            // An etcd restore with a raised revision leaves one put with an empty record.
            resident
        } else {
            let has_own_revision = !resident || mod_revision == revision.main;
            has_own_revision && (1..=revision.main).contains(&create_revision) && version >= 1
        };
        if !is_consistent {
            return Err(invalid(format!(
                "record {revision} has the wrong revisions or version, tombstone: {tombstone}"
            )));
        }

        let Revision { main, sub } = revision;
        let version = Version { head: record, main, sub, crc, wire_len, stamp, resident, tombstone, is_queued: false };
        Ok(Self { version, lease })
    }
}

/// Checks that `version` can follow `previous`, which is the preceding retained version of the same key.
fn check_generation(previous: Option<&Version>, version: &Version, compact_revision: i64) -> Result<(), Fatal> {
    // The empty record that an etcd restore leaves has no create revision or version to check.
    if version.wire_len == 0 {
        return Ok(());
    }

    let generation = version.generation();
    let creates_key = generation == Generation::first(version.main);

    let can_follow = match previous {
        Some(previous) if version.tombstone => !previous.tombstone,
        Some(previous) if previous.tombstone => creates_key,
        Some(previous) => previous.generation() == Generation { version: generation.version - 1, ..generation },
        None if version.main > compact_revision => creates_key && !version.tombstone,
        // A compaction has removed the versions before this one.
        None => true,
    };
    if !can_follow {
        let previous = previous.map(Version::revision);
        return Err(invalid(format!("record {} does not follow {previous:?}", version.revision())));
    }
    Ok(())
}

/// The error for inconsistent records.
fn invalid(detail: String) -> Fatal {
    Fatal::EngineLost(format!("restore the keys: {detail}"))
}
