//! Finds the *anchor*: the entry of the WAL up to which the database's records have all changes to keys.
//!
//! The database may have records that were flushed after its last checkpoint. A record names its revision, but not the
//! entry that made it. A replay must go on right after that entry, or it would apply changes twice or skip them. So the
//! newest records are looked for among the puts in the WAL.

use super::intact_copies::{Copies, record_with_value};
use super::log::Log;
use super::wire_search;
use crate::command;
use crate::disk::Disk;
use crate::limits::SALVAGE_ANCHORS_MAX;
use crate::outcome::Fatal;
use crate::store::entry::Head;
use crate::types::entry::Entry;
use crate::types::{Index, Revision};
use std::collections::BTreeMap;

/// The records to look for, by their keys. Those of each key ascend.
type Candidates<'a> = BTreeMap<&'a [u8], Vec<&'a Head>>;

/// A record, and the entry that has made it.
struct Match {
    revision: Revision,
    index: Index,
}

/// Finds the anchor for the ascending `records`, which the entries behind `after` have made.
pub(super) fn find(
    records: &[Revision],
    copies: &Copies,
    log: &Log<'_, impl Disk>,
    after: Index,
) -> Result<Index, Fatal> {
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

    // If no intact entry has made the newest record, the next lost entries have.
    let is_newest_matched = newest_puts.first().is_some_and(|head| head.summary.revision == newest_match.revision);
    match log.lost_after(newest_match.index).first() {
        Some(lost) if !is_newest_matched => Ok(*lost.end()),
        _ => Ok(newest_match.index),
    }
}

impl Match {
    /// Moves on to `entry` if it has made a newer record. An entry that repeats an earlier batch has not.
    fn advance(&mut self, entry: &Entry, candidates: &Candidates<'_>) {
        let Ok(batch) = command::decode(&entry.data) else { return };

        for put in wire_search::puts(&entry.data) {
            let Some(heads) = candidates.get(put.key) else { continue };
            for head in heads {
                let revision = head.summary.revision;
                if revision > self.revision && is_made_by(head, put.value, batch.wall_ms) {
                    *self = Self { revision, index: entry.index };
                    break;
                }
            }
        }
    }
}

/// Whether a put of `value` at the time `wall_ms` gives the record with this `head`.
fn is_made_by(head: &Head, value: &[u8], wall_ms: i64) -> bool {
    let has_same_time = head.stamp.wall_ms().is_none_or(|stamped_ms| stamped_ms == wall_ms);
    has_same_time && record_with_value(head, value).is_some()
}
