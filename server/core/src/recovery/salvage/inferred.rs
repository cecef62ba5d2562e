//! Infers lost records from the requests in the WAL, when the state on which to replay these requests is lost too.
//!
//! A logged request does not say whether it succeeded, or which revision it got. But a successful write takes exactly
//! one revision. So we look up the two requests that wrote the records just before and after a gap. If the number of
//! writes between these two requests equals the number of missing revisions, all of these writes succeeded, in that
//! order.
//!
//! No checksum confirms an inferred record. The caller must report it as unconfirmed, unless the tally of a checkpoint
//! or manifest proves it right.

use super::intact_copies::{Copies, record_with_value};
use super::log::Log;
use crate::command;
use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::store::entry::{Entry, Head};
use crate::types::entry::EntryKind;
use crate::types::record::{Fields, Record};
use crate::types::stamp::Stamp;
use crate::types::{Index, Revision};
use bytes::Bytes;
use mechi_proto::etcdserverpb::{self as pb, request_op};
use mechi_proto::mechipb::{StateMeta, command::Request};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Adds to `copies` the records that can be inferred for the ascending `gaps` of the state `meta`. Returns their main
/// revisions.
pub(super) fn fill(
    gaps: &[RangeInclusive<i64>],
    meta: &StateMeta,
    copies: &mut Copies,
    log: &Log<'_, impl Disk>,
) -> Result<Vec<i64>, Fatal> {
    if gaps.is_empty() {
        return Ok(Vec::new());
    }
    let mut writes = read_writes(log, meta.applied_index)?;
    drop_noop_deletes(&mut writes, copies);
    let history = History::new(&writes, meta.revision);

    // The writes are matched from the gap's end, since the WAL may begin within the gap.
    let mut by_revision = BTreeMap::new();
    for gap in gaps {
        if let Some(matched) = history.writes_in(gap, copies) {
            by_revision.extend(gap.clone().rev().zip(matched.iter().rev()));
        }
    }

    for entry in make_records(&by_revision, copies) {
        copies.add_if_unknown(entry);
    }
    Ok(by_revision.into_keys().collect())
}

/// A request that makes one revision if it succeeds.
struct Write {
    wall_ms: i64,
    /// The changes that the request makes. Empty if they are not known, as when they depend on the state.
    changes: Vec<Change>,
    /// Whether the request is a put outside of a transaction, and so has no condition.
    is_plain_put: bool,
}

/// The change of one key.
struct Change {
    key: Bytes,
    /// `None` if the key is deleted.
    put: Option<Put>,
}

struct Put {
    value: Bytes,
    lease: i64,
}

impl Write {
    /// A placeholder for the writes in lost entries. A gap whose writes include it is never filled.
    fn unknown() -> Self {
        Self { wall_ms: 0, changes: Vec::new(), is_plain_put: false }
    }

    /// Returns `None` if the request cannot change a key.
    fn of_request(wall_ms: i64, request: Request) -> Option<Self> {
        let is_plain_put = matches!(request, Request::Put(_));
        let known_changes = match request {
            Request::Put(put) => Change::of_put(put).map(|change| vec![change]),
            Request::DeleteRange(delete) => Change::of_delete(delete).map(|change| vec![change]),
            // A transaction's changes are known only if its failure branch cannot write. If it then took a revision,
            // the success branch must have run.
            Request::Txn(txn) if txn.failure.iter().any(may_write) => None,
            Request::Txn(txn) if txn.success.iter().any(may_write) => Change::of_branch(txn.success),
            Request::LeaseRevoke(_) | Request::LeaseExpire(_) => None,
            _ => return None,
        };
        Some(Self { wall_ms, changes: known_changes.unwrap_or_default(), is_plain_put })
    }

    /// Whether this write's first change yields the record whose key, checksum and stamp are in `head`.
    fn produces(&self, head: &Head) -> bool {
        let Some(change) = self.changes.first() else { return false };
        let has_other_time = head.stamp.wall_ms().is_some_and(|wall_ms| wall_ms != self.wall_ms);
        if has_other_time || change.key[..] != *head.record.key() {
            return false;
        }

        match &change.put {
            Some(put) => record_with_value(head, &put.value).is_some(),
            None => head.summary.tombstone,
        }
    }
}

/// Each of these constructors returns `None` if the changes depend on the state.
impl Change {
    fn of_put(request: pb::PutRequest) -> Option<Self> {
        if request.ignore_value || request.ignore_lease {
            return None;
        }
        Some(Self { key: request.key, put: Some(Put { value: request.value, lease: request.lease }) })
    }

    fn of_delete(request: pb::DeleteRangeRequest) -> Option<Self> {
        let is_single_key = request.range_end.is_empty();
        is_single_key.then_some(Self { key: request.key, put: None })
    }

    fn of_branch(operations: Vec<pb::RequestOp>) -> Option<Vec<Self>> {
        let mut changes = Vec::new();
        for operation in operations {
            match operation.request {
                None | Some(request_op::Request::RequestRange(_)) => {}
                Some(request_op::Request::RequestPut(put)) => changes.push(Self::of_put(put)?),
                Some(request_op::Request::RequestDeleteRange(delete)) => changes.push(Self::of_delete(delete)?),
                Some(_) => return None,
            }
        }

        // A delete changes nothing if its key is missing. If the transaction has other changes, it takes a revision
        // either way, so we cannot tell whether the delete took effect.
        let has_delete = changes.iter().any(|change| change.put.is_none());
        if has_delete && changes.len() > 1 {
            return None;
        }
        Some(changes)
    }
}

fn may_write(operation: &pb::RequestOp) -> bool {
    !matches!(operation.request, None | Some(request_op::Request::RequestRange(_)))
}

/// Reads the writes in the WAL up to the entry at `last`, in order.
fn read_writes(log: &Log<'_, impl Disk>, last: Index) -> Result<Vec<Write>, Fatal> {
    let mut writes = Vec::new();
    let mut seen_batches = BTreeSet::new();
    let mut last_read: Option<Index> = None;

    log.visit(0, last, |entries| {
        let follows_gap = last_read.is_some_and(|index| index + 1 < entries[0].index);
        if follows_gap {
            writes.push(Write::unknown());
        }
        last_read = entries.last().map(|entry| entry.index);

        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal && !entry.data.is_empty()) {
            // A batch may be in the log twice, but is applied only once.
            let batch = command::decode(&entry.data)?;
            let is_new = seen_batches.insert((batch.member, batch.boot, batch.number));
            if is_new {
                let requests = batch.commands.into_iter().filter_map(|command| command.request);
                writes.extend(requests.filter_map(|request| Write::of_request(batch.wall_ms, request)));
            }
        }
        Ok(())
    })?;

    if last_read != Some(last) {
        writes.push(Write::unknown());
    }
    Ok(writes)
}

/// Drops the deletes of keys that appear in no known put or record. Deleting a missing key takes no revision.
fn drop_noop_deletes(writes: &mut Vec<Write>, copies: &Copies) {
    let mut written_keys: BTreeSet<Vec<u8>> = copies.heads().map(|head| head.record.key().to_vec()).collect();
    for change in writes.iter().flat_map(|write| &write.changes) {
        if change.put.is_some() {
            written_keys.insert(change.key.to_vec());
        }
    }

    writes.retain(|write| match write.changes.as_slice() {
        [Change { key, put: None }] => written_keys.contains(&key[..]),
        _ => true,
    });
}

/// The writes that led to a state, in order.
struct History<'a> {
    writes: &'a [Write],
    /// The indexes into `writes`, grouped by the first key that each write changes.
    positions_by_key: BTreeMap<&'a [u8], Vec<usize>>,
    /// The state's revision.
    last_revision: i64,
}

impl<'a> History<'a> {
    fn new(writes: &'a [Write], last_revision: i64) -> Self {
        let mut positions_by_key = BTreeMap::<&[u8], Vec<usize>>::new();
        for (position, write) in writes.iter().enumerate() {
            if let Some(change) = write.changes.first() {
                positions_by_key.entry(&change.key[..]).or_default().push(position);
            }
        }
        Self { writes, positions_by_key, last_revision }
    }

    /// The writes that produced the revisions in `gap`, if they can be identified with certainty. If the WAL begins
    /// within the gap, the result covers only the gap's last revisions.
    fn writes_in(&self, gap: &RangeInclusive<i64>, copies: &Copies) -> Option<&'a [Write]> {
        let writes = self.writes;
        let first_record_of = |main: i64| copies.head(Revision::new(main, 0));

        // Find the first write after the gap, and count back one write for each missing revision.
        let end = if *gap.end() == self.last_revision {
            writes.len()
        } else {
            self.find_unique_write(first_record_of(gap.end() + 1)?)?
        };
        let start = end.saturating_sub(gap.clone().count());
        let matched = &writes[start..end];

        // If all matched writes succeeded, `writes[start - 1]` must have produced the revision just before the gap. If
        // the WAL does not reach back that far, we cannot check this, so accept only unconditional puts.
        let have_all_succeeded = if start > 0 {
            writes[start - 1].produces(first_record_of(gap.start() - 1)?)
        } else {
            matched.iter().all(|write| write.is_plain_put)
        };
        let are_changes_known = matched.iter().all(|write| !write.changes.is_empty());
        (have_all_succeeded && are_changes_known).then_some(matched)
    }

    /// The index of the write that produced the record with this `head`, if exactly one write matches.
    fn find_unique_write(&self, head: &Head) -> Option<usize> {
        let positions = self.positions_by_key.get(head.record.key())?;
        let matches: Vec<usize> =
            positions.iter().copied().filter(|position| self.writes[*position].produces(head)).collect();
        match matches[..] {
            [only] => Some(only),
            _ => None,
        }
    }
}

/// The fields of a record that follow from the key's earlier records. Both are 0 for a deleted key.
#[derive(Clone, Copy)]
struct Lifetime {
    create_revision: i64,
    version: i64,
}

/// Builds the records that the `writes` have produced. The map is keyed by main revision.
fn make_records(writes: &BTreeMap<i64, &Write>, copies: &Copies) -> Vec<Entry> {
    let mut known_heads = copies.heads().peekable();
    let mut lifetimes = BTreeMap::<&[u8], Lifetime>::new();
    let mut entries = Vec::new();

    for (&main, write) in writes {
        while let Some(head) = known_heads.next_if(|head| head.summary.revision.main < main) {
            let Fields { create_revision, version, .. } = head.record.fields().unwrap_or_default();
            lifetimes.insert(head.record.key(), Lifetime { create_revision, version });
        }

        for (change, sub) in write.changes.iter().zip(0..) {
            let key = &change.key[..];
            let fields = record_fields(change, main, lifetimes.get(key).copied());
            lifetimes.insert(key, Lifetime { create_revision: fields.create_revision, version: fields.version });

            entries.push(Entry {
                revision: Revision::new(main, sub),
                tombstone: change.put.is_none(),
                record: Record::encode(&fields),
                stamp: Stamp::new(write.wall_ms, 0),
            });
        }
    }
    entries
}

/// The record that `change` makes at the revision `main`, after the key's `previous` record.
fn record_fields(change: &Change, main: i64, previous: Option<Lifetime>) -> Fields<'_> {
    let key = &change.key[..];
    let Some(put) = &change.put else { return Fields { key, ..Fields::default() } };

    let Lifetime { create_revision, version } = match previous {
        Some(previous) if previous.version > 0 => Lifetime { version: previous.version + 1, ..previous },
        _ => Lifetime { create_revision: main, version: 1 },
    };
    Fields { key, create_revision, mod_revision: main, version, value: &put.value[..], lease: put.lease }
}
