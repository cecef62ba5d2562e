//! Finds the *anchor*: the last WAL entry whose changes to keys are already in the database.
//!
//! The database may contain records that were flushed after its last checkpoint. A record stores its revision, but not
//! the index of the entry that wrote it. A replay must resume right after the entry that wrote the newest record, or it
//! would repeat or skip changes. To find that entry, we match the newest records against the puts in the WAL.

use super::intact_copies::Copies;
use super::log::Log;
use super::requests::visit_puts;
use crate::disk::Disk;
use crate::limits::SALVAGE_ANCHORS_MAX;
use crate::outcome::Fatal;
use crate::store::entry::Head;
use crate::types::{Index, Revision};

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

    // A duplicate of an earlier batch matches no newer record, and so is ignored.
    let mut newest_match = Match { revision: Revision::default(), index: after };
    visit_puts(log, after, newest_puts.iter().rev().copied(), |index, made| {
        let mut revisions = made.map(|(head, _)| head.summary.revision);
        if let Some(revision) = revisions.find(|revision| *revision > newest_match.revision) {
            newest_match = Match { revision, index };
        }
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
