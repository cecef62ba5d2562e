//! Reads a stopped member of etcd without reading most of its database. It starts from a *preparation*, the records
//! that a takeover has converted in advance, and reads only what has changed since.
//!
//! The preparation matched the member's records when the WAL ended at the [`Anchor`]. If the WAL still contains that
//! entry, only later entries have changed the database. They have added newer records, which are read from the
//! database. They may also have compacted records away. The remaining records show which ones are gone, with one
//! exception: if a key was deleted and the deletion was compacted, no record shows it. But then a later entry must have
//! named the key or its lease. So only such *touched* keys have to be looked up in the database.
//!
//! An untouched key with a single record is *settled*. No later entry depends on it and no compaction changes it, so it
//! is left out of the key index. It contributes only to the checksums and to the list of records.
//!
//! Any error means that this shortcut cannot be used. The caller then reads all files.

use super::anchor::Anchor;
use super::database::Content;
use super::limits::{SAMPLES_MAX, TOUCHED_BYTES_MAX};
use super::requests::Step;
use super::stopped_member::{self, Stopped};
use super::wal_tail::Tail;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use mechi_core::store::entry::{Head, Summary};
use mechi_core::types::{Bound, Index, KeyRange};
use mechi_etcd::database::Seen;
use mechi_etcd::wal::Ending;
use mechi_proto::etcdserverpb::request_op::Request as Op;
use mechi_proto::etcdserverpb::{PutRequest, TxnRequest};
use mechi_proto::mechipb::command::Request;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

/// The changes in a member's files since an anchor.
pub struct Since {
    content: Content,
    /// The applied index of etcd's installed database, `member/snap/db`. The WAL must reach it.
    installed: Index,
    tail: Tail,
    touched: Touched,
    /// The revision of the preparation's last record.
    revision: i64,
    /// The database's records after that.
    later: Vec<Head>,
}

impl Since {
    /// Reads the WAL from the segment that contains the anchor. From the database, it reads everything except the key
    /// records that the preparation already covers.
    pub fn read(anchor: &Anchor, data_dir: &Path, wal_dir: &Path) -> Result<Self> {
        let (database, installed) = stopped_member::open(data_dir)?;
        let content = Content::without_keys(database, &mut Seen::default())?;
        let is_later = content.stored.revision >= anchor.revision
            && content.state.mvcc.compact_revision() >= anchor.compact_revision;
        ensure!(is_later, "etcd's database is older than the preparation");

        let mut touched = Touched::default();
        let mut observed = Ok(());
        let mut observe = |index: Index, step: Option<&Step>| {
            if index > anchor.entry.index && observed.is_ok() {
                observed = touched.add(step, anchor.member).with_context(|| format!("entry {index}"));
            }
        };
        let tail = Tail::read_from(Some(anchor), data_dir, wal_dir, &content, Ending::AnyRecord, &mut observe)?;
        ensure!(
            anchor.is_in(tail.members.cluster_id, tail.member, &tail.marks),
            "etcd's WAL does not have the preparation's entry {}",
            anchor.entry.index
        );
        observed?;

        let mut later = Vec::new();
        content.stored.visit_from(anchor.revision + 1, |entry| {
            later.push(Head::from(entry).without_value());
            Ok(())
        })?;
        Ok(Self { content, installed, tail, touched, revision: anchor.revision, later })
    }

    /// Combines these changes with the `prepared` records, which must be ascending, into the member's full state.
    pub fn apply_to(self, prepared: &[Head], data_dir: &Path) -> Result<Stopped> {
        let Self { mut content, installed, tail, touched, revision, later } = self;
        let last = prepared.last().map_or(0, |head| head.summary.revision.main);
        ensure!(last == revision, "the preparation ends at revision {last}, and its anchor at {revision}");

        let later_records = later.len();
        let compact_revision = content.state.mvcc.compact_revision();
        let (indexed, settled) = split(prepared, later, &touched, compact_revision, |at| content.stored.find(at))?;
        tracing::info!(
            prepared_records = prepared.len(),
            later_records,
            indexed_records = indexed.len(),
            wal_requests = tail.marks.len(),
            "reads only what has changed since the preparation"
        );

        content.load_keys(indexed)?;
        Stopped::new(content, settled, tail, installed, data_dir)
    }
}

/// Divides the database's records into those that the index needs and the settled ones; both are ascending. `find`
/// looks a record up in the database.
fn split(
    prepared: &[Head],
    later: Vec<Head>,
    touched: &Touched,
    compact_revision: i64,
    find: impl Fn(Summary) -> Result<Option<Summary>>,
) -> Result<(Vec<Head>, Vec<Summary>)> {
    let is_stored = |record: Summary| -> Result<bool> {
        let at = record.revision;
        match find(record)? {
            Some(found) if found == record => Ok(true),
            None if at.main <= compact_revision => Ok(false),
            _ => bail!("etcd's revision {at} is not the preparation's"),
        }
    };

    // Spot-check that this is still the database that was prepared: `is_stored` fails on a mismatch.
    let sample_distance = prepared.len().div_ceil(SAMPLES_MAX).max(1);
    for sample in prepared.iter().rev().step_by(sample_distance) {
        is_stored(sample.summary)?;
    }

    let repeated = repeated_key_sums(prepared, &later);
    let mut indexed = Vec::new();
    let mut settled = Vec::with_capacity(prepared.len());
    for head in prepared {
        let may_have_other_records = repeated.binary_search(&key_sum(head)).is_ok();
        if may_have_other_records || head.summary.tombstone || touched.has(head) {
            indexed.push(head);
        } else {
            settled.push(head.summary);
        }
    }

    // Of a key's versions up to the compaction, only the newest can be left. The index drops the others by itself.
    let is_up_to_compaction = |head: &Head| head.summary.revision.main <= compact_revision;
    let old_versions = indexed.iter().copied().chain(&later).filter(|head| is_up_to_compaction(head));
    let newest: HashMap<&[u8], &Head> = old_versions.map(|head| (head.record.key(), head)).collect();

    // That version is gone too if the key was deleted before the compaction. Only the database can tell.
    let last_prepared = prepared.last().map_or(0, |head| head.summary.revision.main);
    let mut vanished = HashSet::new();
    for (key, head) in newest {
        let revision = head.summary.revision.main;
        let may_have_vanished = if head.summary.tombstone {
            // Tombstones at exactly the compaction revision are kept by some releases of etcd and removed by others.
            revision == compact_revision
        } else {
            compact_revision > last_prepared && touched.has(head)
        };
        let needs_lookup = may_have_vanished && revision <= last_prepared;
        if needs_lookup && !is_stored(head.summary)? {
            vanished.insert(key);
        }
    }

    indexed.retain(|head| !(is_up_to_compaction(head) && vanished.contains(head.record.key())));
    let mut indexed: Vec<Head> = indexed.into_iter().cloned().collect();
    indexed.extend(later);
    Ok((indexed, settled))
}

/// The checksums that the keys of several records have, ascending.
///
/// Writes are paused meanwhile, and sorting checksums is much faster than a hash set of all keys. If two keys have the
/// same checksum, both go into the index without need, which is harmless.
fn repeated_key_sums(prepared: &[Head], later: &[Head]) -> Vec<u32> {
    let mut sums: Vec<u32> = prepared.iter().chain(later).map(key_sum).collect();
    sums.sort_unstable();

    let runs = sums.chunk_by(|one, next| one == next);
    runs.filter(|run| run.len() > 1).map(|run| run[0]).collect()
}

fn key_sum(head: &Head) -> u32 {
    crc32c::crc32c(head.record.key())
}

/// The keys that some entries may have written, deleted or compared. Refused requests count too.
#[derive(Default)]
struct Touched {
    keys: HashSet<Vec<u8>>,
    /// Disjoint ranges, from the first key to the exclusive end. `None` is an open end.
    ranges: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The leases whose keys are touched: a revoke deletes these keys, and a put with the lease checks the user's
    /// permission for them.
    leases: HashSet<i64>,
    /// The memory of the keys, ranges and leases.
    bytes: usize,
}

impl Touched {
    /// Adds an entry of this `member`'s WAL.
    fn add(&mut self, step: Option<&Step>, member: u64) -> Result<()> {
        match step.context("it cannot be decoded")? {
            Step::ConfChange(_) => bail!("it changes the members"),
            Step::V2Write => bail!("it writes a key of the v2 API"),
            // etcd publishes its name at each start, so this entry shows a restart. Its database may have been replaced
            // while it was stopped.
            Step::Publish(published) if published.id == member => bail!("etcd has restarted"),
            Step::Publish(_) | Step::Version(_) | Step::Nothing => {}
            Step::Request(command) => match &command.request {
                Some(Request::Put(put)) => self.add_put(put),
                Some(Request::DeleteRange(delete)) => self.add_range(&delete.key, &delete.range_end),
                Some(Request::Txn(txn)) => self.add_txn(txn),
                Some(Request::LeaseRevoke(revoke)) => self.add_lease(revoke.id),
                _ => {}
            },
        }

        ensure!(self.bytes <= TOUCHED_BYTES_MAX, "more than {TOUCHED_BYTES_MAX} bytes of keys have changed");
        Ok(())
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.add_range(&compare.key, &compare.range_end);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestPut(put)) => self.add_put(put),
                Some(Op::RequestDeleteRange(delete)) => self.add_range(&delete.key, &delete.range_end),
                Some(Op::RequestTxn(nested)) => self.add_txn(nested),
                Some(Op::RequestRange(_)) | None => {}
            }
        }
    }

    fn add_put(&mut self, put: &PutRequest) {
        self.add_key(&put.key);
        self.add_lease(put.lease);
    }

    fn add_key(&mut self, key: &[u8]) {
        if !self.keys.contains(key) {
            self.bytes += key.len() + size_of::<Vec<u8>>();
            self.keys.insert(key.to_vec());
        }
    }

    fn add_lease(&mut self, id: i64) {
        if id != 0 && self.leases.insert(id) {
            self.bytes += size_of::<i64>();
        }
    }

    fn add_range(&mut self, key: &Bytes, range_end: &Bytes) {
        let mut end = match KeyRange::new(key, range_end).to {
            Bound::Single => return self.add_key(key),
            Bound::Before(end) if end <= *key => return,
            Bound::Before(end) => Some(end.to_vec()),
            Bound::Open => None,
        };
        self.bytes += key.len() + range_end.len();

        // The new range absorbs all that it overlaps.
        let first = self.start_of_range_containing(key).unwrap_or(&key[..]).to_vec();
        let later = self.ranges.range(first.clone()..).map(|(other, _)| other);
        let overlapped: Vec<_> = later.take_while(|other| is_before(other, end.as_deref())).cloned().collect();
        for other in overlapped {
            let other_end = self.ranges.remove(&other).flatten();
            // If either end is open, so is the merged one.
            end = end.zip(other_end).map(|(one, other)| one.max(other));
        }
        self.ranges.insert(first, end);
    }

    /// The first key of the range that contains `key`.
    fn start_of_range_containing(&self, key: &[u8]) -> Option<&[u8]> {
        let up_to_key = (std::ops::Bound::Unbounded, std::ops::Bound::Included(key));
        let (first, end) = self.ranges.range::<[u8], _>(up_to_key).next_back()?;
        is_before(key, end.as_deref()).then_some(&first[..])
    }

    /// Whether an entry has named the key of a record, or its lease.
    fn has(&self, head: &Head) -> bool {
        let key = head.record.key();
        self.keys.contains(key) || self.leases.contains(&head.lease) || self.start_of_range_containing(key).is_some()
    }
}

/// Whether `key` comes before the `end` of a range. `None` is an open end.
fn is_before(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

#[cfg(test)]
mod tests;
