//! Builds the whole index from records in revision order: after a restart, or from a snapshot.

use super::Mvcc;
use super::compact::Sweeper;
use super::key_index::{KeyEntry, Version};
use super::tree::Tree;
use crate::outcome::Fatal;
use crate::store::entry::{Head, Summary};
use crate::types::{LeaseId, Revision};
use bytes::Bytes;

/// A live key and its lease.
pub type Attachment = (Bytes, LeaseId);

/// One record. `lease` is kept until all records are read, since only the newest version of a key counts.
struct Row {
    version: Version,
    lease: i64,
}

/// Gathers the records of a state in revision order.
pub struct Restore {
    revision: i64,
    compact_revision: i64,
    rows: Vec<Row>,
}

/// The result of a [`Restore`].
pub struct Restored {
    /// The keys. The revision log begins at the compact revision, and every change counts as flushed.
    pub mvcc: Mvcc,
    /// The live keys with a lease, ascending.
    pub attachments: Vec<Attachment>,
    /// The records that the last compaction made garbage, which are not in the index.
    pub compacted: Vec<Summary>,
}

impl Mvcc {
    /// Restores a state from all its records; errors: see [`Restore::push`].
    pub fn restore(
        revision: i64,
        compact_revision: i64,
        records: impl IntoIterator<Item: Into<Head>>,
    ) -> Result<Restored, Fatal> {
        let mut restore = Restore::new(revision, compact_revision)?;
        records.into_iter().try_for_each(|record| restore.push(record.into()))?;
        restore.finish()
    }
}

impl Restore {
    /// Begins the state at `revision`; errors: see [`Restore::push`].
    pub fn new(revision: i64, compact_revision: i64) -> Result<Self, Fatal> {
        if !(1..i64::MAX).contains(&revision) || compact_revision > revision {
            return Err(lost(format!("revision {revision} with compact revision {compact_revision}")));
        }
        Ok(Self { revision, compact_revision, rows: Vec::new() })
    }

    /// Takes the next record.
    ///
    /// - Errors: [`Fatal::EngineLost`] if no state can have had these records.
    pub fn push(&mut self, head: Head) -> Result<(), Fatal> {
        let (at, last) =
            (head.summary.revision, self.rows.last().map(|row| row.version.revision()).unwrap_or_default());
        if at <= last || at.main > self.revision {
            return Err(lost(format!("revision {at} after {last}, the newest being {}", self.revision)));
        }
        self.rows.push(read_row(head)?);
        Ok(())
    }

    /// Builds the index; errors: see [`Restore::push`].
    pub fn finish(self) -> Result<Restored, Fatal> {
        let Self { revision, compact_revision, rows } = self;
        let mut mvcc = Mvcc::new();
        mvcc.revision = revision;
        mvcc.compact_revision = compact_revision;
        mvcc.sweeper = Sweeper::new(compact_revision);
        mvcc.flushed = mvcc.revision;
        mvcc.cache.history_from = Revision::new(revision + 1, 0);
        mvcc.cache.cached_from = mvcc.cache.history_from;
        // Positions are sorted instead of rows, which are larger and stay in the order of the revision log.
        let mut by_key: Vec<(&[u8], usize)> = rows.iter().map(|row| row.version.head.key()).zip(0..).collect();
        by_key.sort();
        let (mut garbage, mut attachments) = (vec![None; rows.len()], Vec::new());
        let (mut compacted, mut failed) = (Vec::new(), None);
        let entries = by_key.chunk_by(|a, b| a.0 == b.0).filter_map(|positions| {
            let entry = mvcc.restore_key(&rows, positions, &mut garbage, &mut attachments, &mut compacted);
            entry.unwrap_or_else(|error| {
                failed.get_or_insert(error);
                None
            })
        });
        mvcc.keys = Tree::from_sorted(entries);
        drop(by_key);
        for (row, garbage) in rows.into_iter().zip(garbage) {
            if let Some(garbage) = garbage {
                mvcc.log.push(row.version.change(), garbage.into());
            }
        }
        failed.map_or(Ok(Restored { mvcc, attachments, compacted }), Err)
    }
}

impl Mvcc {
    /// Makes the entry of the rows at `positions`, unless all are compacted. For each row that belongs into the revision log, sets
    /// the `garbage` of a compaction to it.
    fn restore_key(
        &mut self,
        rows: &[Row],
        positions: &[(&[u8], usize)],
        garbage: &mut [Option<u32>],
        attachments: &mut Vec<Attachment>,
        compacted: &mut Vec<Summary>,
    ) -> Result<Option<KeyEntry>, Fatal> {
        let compact = self.compact_revision;
        let (mut entry, mut lease) = (None::<KeyEntry>, 0);
        for (n, &(_, at)) in positions.iter().enumerate() {
            let version = &rows[at].version;
            if version.is_garbage(positions.get(n + 1).map(|&(_, next)| &rows[next].version), compact) {
                compacted.push(version.summary());
                continue;
            }
            let previous = entry.as_ref().map(|entry| &entry.latest);
            check_generation(previous, version, compact)?;
            self.live_bytes += version.size();
            self.tally.add(version.summary());
            self.record_bytes += version.record_bytes();
            self.older_versions += u64::from(previous.is_some());
            if version.main >= compact {
                let superseded = previous.filter(|previous| !previous.tombstone).map_or(0, Version::size);
                let own = if version.tombstone { version.size() } else { 0 };
                garbage[at] = Some(u32::try_from(superseded + own).expect("a record is far below 2 GiB"));
            }
            lease = rows[at].lease;
            match &mut entry {
                Some(entry) => entry.push(version.clone()),
                None => entry = Some(KeyEntry::new(version.clone())),
            }
        }
        if let Some(latest) = entry.as_ref().map(|entry| &entry.latest).filter(|latest| !latest.tombstone) {
            self.content_sum = self.content_sum.wrapping_add(latest.content());
            self.cache.cold_keys += u64::from(!latest.resident);
            if lease != 0 {
                attachments.push((Bytes::copy_from_slice(latest.head.key()), LeaseId(lease)));
            }
        }
        Ok(entry)
    }
}

fn read_row(Head { summary, record: head, lease, stamp }: Head) -> Result<Row, Fatal> {
    let Summary { revision: at, tombstone, crc, wire_len } = summary;
    let fields = head.fields().ok_or_else(|| lost(format!("record {at} is not a KeyValue")))?;
    // A stub is shorter than its record, since it lacks at least the revision.
    let resident = head.wire().len() == wire_len as usize;
    let fits = match tombstone {
        true => resident && (fields.create_revision, fields.mod_revision, fields.version, lease) == (0, 0, 0, 0),
        // An etcd restore with a raised revision leaves one put with an empty record.
        false if wire_len == 0 => resident,
        false => {
            (!resident || fields.mod_revision == at.main)
                && (1..=at.main).contains(&fields.create_revision)
                && fields.version >= 1
        }
    };
    if !fits {
        return Err(lost(format!("record {at} has the wrong revisions or version, tombstone: {tombstone}")));
    }
    let Revision { main, sub } = at;
    Ok(Row { version: Version { head, main, sub, crc, wire_len, stamp, resident, tombstone, is_queued: false }, lease })
}

/// Checks that a put continues the generation before it or begins a new one. Only versions at or below the compact
/// revision may lack their predecessors.
fn check_generation(previous: Option<&Version>, version: &Version, compact: i64) -> Result<(), Fatal> {
    let (created, puts) = version.generation();
    let first = (created, puts) == (version.main, 1);
    let fits = match previous {
        _ if version.wire_len == 0 => true,
        Some(previous) if version.tombstone => !previous.tombstone,
        Some(previous) if !previous.tombstone => previous.generation() == (created, puts - 1),
        Some(_) => first,
        None if version.main > compact => first && !version.tombstone,
        None => true,
    };
    if fits {
        return Ok(());
    }
    let what = format!("record {} does not follow {:?}", version.revision(), previous.map(Version::revision));
    Err(lost(what))
}

fn lost(detail: String) -> Fatal {
    Fatal::EngineLost(format!("restore the keys: {detail}"))
}
