//! Finds the *anchor*: the last WAL entry whose changes to keys are already in the database.
//!
//! The database may contain records that were flushed after its last checkpoint. A record stores its revision, but not
//! the index of the entry that wrote it. A replay must resume right after the entry that wrote the newest record, or it
//! would repeat or skip changes. To find that entry, we match the newest records against the puts in the WAL.

use super::intact_copies::{Copies, record_with_value};
use super::log::Log;
use crate::command;
use crate::disk::Disk;
use crate::limits::SALVAGE_ANCHORS_MAX;
use crate::outcome::Fatal;
use crate::store::entry::Head;
use crate::types::entry::Entry;
use crate::types::{Index, Revision};
use mechi_proto::etcdserverpb::{PutRequest, TxnRequest, request_op};
use mechi_proto::mechipb::command::Request;
use std::collections::BTreeMap;

/// The records to look for, grouped by key. Each key's records are in revision order.
type Candidates<'a> = BTreeMap<&'a [u8], Vec<&'a Head>>;

/// A record, and the entry that wrote it.
struct Match {
    revision: Revision,
    index: Index,
}

/// Where the replay must resume.
pub(super) struct Anchor {
    pub(super) index: Index,
    /// Whether the WAL has lost no entry up to the one that wrote the newest put.
    pub(super) is_reached_by_wal: bool,
}

/// Finds the anchor. `records` must be sorted, and must come from entries with an index above `after`.
pub(super) fn find(
    records: &[Revision],
    copies: &Copies,
    log: &Log<'_, impl Disk>,
    after: Index,
) -> Result<Anchor, Fatal> {
    let heads = records.iter().rev().filter_map(|revision| copies.head(*revision));
    let newest_puts: Vec<&Head> = heads.filter(|head| !head.summary.tombstone).take(SALVAGE_ANCHORS_MAX).collect();

    let mut candidates = Candidates::new();
    for &head in newest_puts.iter().rev() {
        candidates.entry(head.record.key()).or_default().push(head);
    }

    let mut newest_match = Match { revision: Revision::default(), index: after };
    log.visit(after, log.last, |entries| {
        for entry in entries {
            newest_match.advance(entry, &candidates);
        }
        Ok(())
    })?;

    // If no intact entry matches the newest record, a lost entry must have written it. Assume that this entry was in
    // the first gap after the last match.
    let is_newest_matched = newest_puts.first().is_some_and(|head| head.summary.revision == newest_match.revision);
    let index = match log.lost_after(newest_match.index).first() {
        Some(lost) if !is_newest_matched => *lost.end(),
        _ => newest_match.index,
    };
    let has_earlier_loss = log.lost_after(after).first().is_some_and(|lost| *lost.start() <= index);
    Ok(Anchor { index, is_reached_by_wal: is_newest_matched && !has_earlier_loss })
}

impl Match {
    /// Moves the match to `entry` if that entry wrote a newer record than the current match. A duplicate of an earlier
    /// batch matches no newer record, and so is ignored.
    fn advance(&mut self, entry: &Entry, candidates: &Candidates<'_>) {
        let Ok(batch) = command::decode(&entry.data) else { return };

        let puts = batch.commands.iter().flat_map(|command| match &command.request {
            Some(Request::Put(put)) => vec![put],
            Some(Request::Txn(txn)) => puts_in(txn),
            _ => Vec::new(),
        });

        for put in puts {
            let Some(heads) = candidates.get(&put.key[..]) else { continue };
            for head in heads {
                let revision = head.summary.revision;
                if revision > self.revision && is_made_by(head, &put.value, batch.wall_ms) {
                    *self = Self { revision, index: entry.index };
                    break;
                }
            }
        }
    }
}

/// The puts in both branches of a transaction, at any depth.
fn puts_in(txn: &TxnRequest) -> Vec<&PutRequest> {
    let operations = txn.success.iter().chain(&txn.failure);
    let puts = operations.flat_map(|operation| match &operation.request {
        Some(request_op::Request::RequestPut(put)) => vec![put],
        Some(request_op::Request::RequestTxn(nested)) => puts_in(nested),
        _ => Vec::new(),
    });
    puts.collect()
}

/// Whether a put of `value` at the time `wall_ms` yields the record whose checksum and stamp are in `head`.
fn is_made_by(head: &Head, value: &[u8], wall_ms: i64) -> bool {
    let has_same_time = head.stamp.wall_ms().is_none_or(|stamped_ms| stamped_ms == wall_ms);
    has_same_time && record_with_value(head, value).is_some()
}
