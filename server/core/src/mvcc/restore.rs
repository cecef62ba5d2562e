//! Builds the whole index from records in revision order: after a restart, or from a snapshot.

use super::Mvcc;
use super::compact::Sweeper;
use super::key_index::{KeyEntry, Version};
use super::tree::Tree;
use crate::outcome::Fatal;
use crate::store::block::Entry;
use crate::types::{LeaseId, Revision};
use bytes::Bytes;

/// A live key and its lease.
pub type Attachment = (Bytes, LeaseId);

/// One record. `lease` is kept until all records are read, since only the newest version of a key counts.
struct Row {
    version: Version,
    lease: i64,
}

impl Mvcc {
    /// Builds the state from all retained records, each with whether it stays in memory; if not, only its key does.
    ///
    /// Drops the garbage of the compaction to `compact_revision`. The revision log begins there, and no change counts
    /// as flushed ([`Mvcc::set_flushed`]).
    ///
    /// - Shape: revisions strictly ascending, at most `revision`.
    /// - Errors: [`Fatal::EngineLost`] if no store can have contained these records.
    pub fn restore(
        revision: i64,
        compact_revision: i64,
        records: impl IntoIterator<Item = (Entry, bool)>,
    ) -> Result<Self, Fatal> {
        Self::restore_with_leases(revision, compact_revision, records).map(|(mvcc, _)| mvcc)
    }

    /// Like [`Mvcc::restore`], but also returns the live keys with a lease, ascending.
    pub fn restore_with_leases(
        revision: i64,
        compact_revision: i64,
        records: impl IntoIterator<Item = (Entry, bool)>,
    ) -> Result<(Self, Vec<Attachment>), Fatal> {
        if revision < 1 || compact_revision > revision {
            return Err(lost(format!("revision {revision} with compact revision {compact_revision}")));
        }
        let mut rows: Vec<Row> = Vec::new();
        let mut last = Revision::default();
        for (entry, resident) in records {
            let at = entry.revision;
            if at <= last || at.main > revision {
                return Err(lost(format!("revision {at} after {last}, the newest being {revision}")));
            }
            last = at;
            rows.push(read_row(entry, resident)?);
        }
        let mut mvcc = Self::new();
        mvcc.revision = revision;
        mvcc.compact_revision = compact_revision;
        mvcc.sweeper = Sweeper::new(compact_revision);
        // Positions are sorted instead of rows, which are larger and stay in the order of the revision log.
        let mut by_key: Vec<(&[u8], usize)> = rows.iter().map(|row| row.version.head.key()).zip(0..).collect();
        by_key.sort();
        let (mut garbage, mut attachments) = (vec![None; rows.len()], Vec::new());
        let mut failed = None;
        let entries = by_key.chunk_by(|a, b| a.0 == b.0).filter_map(|positions| {
            let entry = mvcc.restore_key(&rows, positions, &mut garbage, &mut attachments);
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
        failed.map_or(Ok((mvcc, attachments)), Err)
    }

    /// Makes the entry of the rows at `positions`, unless all are compacted. For each row that belongs into the revision log, sets
    /// the `garbage` of a compaction to it.
    fn restore_key(
        &mut self,
        rows: &[Row],
        positions: &[(&[u8], usize)],
        garbage: &mut [Option<u32>],
        attachments: &mut Vec<Attachment>,
    ) -> Result<Option<KeyEntry>, Fatal> {
        let compact = self.compact_revision;
        let (mut entry, mut lease) = (None::<KeyEntry>, 0);
        for (n, &(_, at)) in positions.iter().enumerate() {
            let version = &rows[at].version;
            if version.is_garbage(positions.get(n + 1).map(|&(_, next)| &rows[next].version), compact) {
                continue;
            }
            let previous = entry.as_ref().map(|entry| &entry.latest);
            check_generation(previous, version, compact)?;
            self.live_bytes += version.size();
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
            if lease != 0 {
                attachments.push((Bytes::copy_from_slice(latest.head.key()), LeaseId(lease)));
            }
        }
        Ok(entry)
    }
}

fn read_row(entry: Entry, resident: bool) -> Result<Row, Fatal> {
    let Entry { revision: at, tombstone, record, stamp } = entry;
    let fields = record.fields().ok_or_else(|| lost(format!("record {at} is not a KeyValue")))?;
    let wire_len = u32::try_from(record.wire().len()).map_err(|_| lost(format!("record {at} is too large")))?;
    // An etcd restore with a raised revision leaves one put with an empty record.
    let is_empty = record.wire().is_empty();
    let fits = match tombstone {
        true => (fields.create_revision, fields.mod_revision, fields.version, fields.lease) == (0, 0, 0, 0),
        false => is_empty || fields.mod_revision == at.main && (1..=at.main).contains(&fields.create_revision),
    };
    if !fits || !tombstone && !is_empty && fields.version < 1 {
        return Err(lost(format!("record {at} holds {fields:?}, tombstone: {tombstone}")));
    }
    let lease = fields.lease;
    let crc = crc32c::crc32c(record.wire());
    let resident = resident || tombstone;
    let head = if resident { record } else { record.stub() };
    let Revision { main, sub } = at;
    let version = Version { head, main, sub, crc, wire_len, stamp, resident, tombstone };
    Ok(Row { version, lease })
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
