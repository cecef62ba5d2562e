//! Makes a valid state from a set of records that may be incomplete.
//!
//! A state must pass the checks of a restore: the versions of each key must be consecutive, and the checksums must
//! match. An incomplete set of records fails them. So a [`Draft`] starts from a *base*, the state of the checkpoint,
//! drops the records that cannot be kept, and recomputes the checksums.
//!
//! Invariant: every step that may make the state differ from the original adds a [`Loss`]. The recomputed checksums
//! could not reveal the difference.

use super::anchor::{self, Anchor};
use super::intact_copies::Copies;
use super::log::Log;
use super::loss::Loss;
use super::selection::{Indexed, Selection, build_index, find_gaps, ranges_contain};
use crate::apply::state::State;
use crate::apply::{AnswerTo, Outcomes, apply};
use crate::command;
use crate::disk::Disk;
use crate::limits::SALVAGED_LEASE_TTL;
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::store::AllInMemory;
use crate::store::entry::Head;
use crate::types::entry::{Entry, EntryKind};
use crate::types::{Index, Revision};
use mechi_proto::mechipb::{Lease, StateMeta, command::Request};
use std::collections::{BTreeMap, BTreeSet};

/// A state that is being put together. Its records are given by their revisions.
pub(super) struct Draft {
    pub(super) meta: StateMeta,
    pub(super) selection: Selection,
    pub(super) losses: Vec<Loss>,
}

impl Draft {
    /// Starts from a base with its records, and the `losses` so far.
    pub(super) fn new(meta: StateMeta, selection: Selection, mut losses: Vec<Loss>) -> Self {
        losses.extend(selection.doubts.iter().cloned().map(Loss::Revisions));
        Self { meta, selection, losses }
    }

    /// Drops the compacted records within `selection.doubts`, the revision ranges where we cannot tell which records
    /// belong to the base.
    ///
    /// Among a key's records up to the compact revision, only the newest can have survived. If no later record of the
    /// key is known, the key may even have been deleted: the compaction would have removed the tombstone, too.
    pub(super) fn drop_compacted(&mut self, copies: &Copies) {
        let compact_revision = self.meta.compact_revision;
        let Selection { revisions, doubts, .. } = &mut self.selection;
        if doubts.is_empty() {
            return;
        }

        let mut newest_compacted = BTreeMap::new();
        let mut written_later = BTreeSet::new();
        for Head { summary, record, .. } in copies.heads() {
            if summary.revision.main <= compact_revision {
                newest_compacted.insert(record.key(), summary.revision);
            } else {
                written_later.insert(record.key());
            }
        }

        for revision in std::mem::take(revisions) {
            let may_be_compacted = revision.main <= compact_revision && ranges_contain(doubts, revision.main);
            if !may_be_compacted {
                revisions.push(revision);
                continue;
            }

            let head = selected_head(copies, revision);
            let key = head.record.key();
            if newest_compacted.get(key) == Some(&revision) {
                revisions.push(revision);
                if !head.summary.tombstone && !written_later.contains(key) {
                    self.losses.push(Loss::Deletion(key.to_vec()));
                }
            }
        }
    }

    /// Adds the known records that are newer than the base, and advances the state to the *anchor*: the WAL entry that
    /// wrote the last of them. It adds none if a replay can make them again, since only that proves them complete.
    pub(super) fn add_newer_records(&mut self, copies: &Copies, log: &Log<'_, impl Disk>) -> Result<(), Fatal> {
        let base_revision = self.meta.revision;
        let newer = copies.revisions_between(Revision::new(base_revision, u32::MAX), Revision::new(i64::MAX, 0));
        let Some(last_revision) = newer.last().map(|last| last.main) else { return Ok(()) };
        let Anchor { index: anchor, is_reached_by_wal } = anchor::find(&newer, copies, log, self.meta.applied_index)?;
        if is_reached_by_wal && self.selection.is_whole(copies) {
            return Ok(());
        }
        self.losses.push(Loss::UnverifiedAfter(base_revision));

        // The records contain only the changes to keys. All other changes up to the anchor must be replayed.
        for lost in log.lost_after(self.meta.applied_index) {
            if *lost.end() <= anchor {
                self.losses.push(Loss::Metadata(lost));
            }
        }
        self.meta = replay_without_keys(std::mem::take(&mut self.meta), log, anchor)?;
        self.meta.revision = self.meta.revision.max(last_revision);

        let gaps = find_gaps(Revision::new(base_revision, 0), &newer, Revision::new(last_revision + 1, 0));
        self.losses.extend(gaps.iter().cloned().map(Loss::Revisions));
        self.selection.doubts.extend(gaps);
        self.selection.revisions.extend(newer);
        Ok(())
    }

    /// Drops the records that cannot be kept. If anything was lost, it adjusts `meta` to the remaining records.
    pub(super) fn make_valid(&mut self, copies: &Copies) -> Result<(), Fatal> {
        let has_all_values = self.drop_lost_values(copies);
        if self.losses.is_empty() {
            return Ok(());
        }

        let live = live_heads(&self.selection.revisions, copies);
        let has_all_records = has_all_values && self.selection.doubts.is_empty();
        let with_history = build_index(&self.meta, self.selection.revisions.clone(), copies);
        let indexed = match with_history {
            Ok(indexed) if has_all_records => indexed,
            _ => self.drop_history(&live, copies)?,
        };
        self.selection.revisions = indexed.retained;
        self.meta.content_sum = indexed.restored.mvcc.content_sum();

        self.grant_missing_leases(&live);
        Ok(())
    }

    /// Drops the records without a value. Returns whether all records had one.
    fn drop_lost_values(&mut self, copies: &Copies) -> bool {
        let mut has_all_values = true;
        for revision in std::mem::take(&mut self.selection.revisions) {
            if copies.has_value(revision) {
                self.selection.revisions.push(revision);
            } else {
                let key = selected_head(copies, revision).record.key();
                self.losses.push(Loss::Value(revision.main, key.to_vec()));
                has_all_values = false;
            }
        }
        has_all_values
    }

    /// Compacts the state up to its newest revision, so that it needs only the `live` records.
    fn drop_history(&mut self, live: &[&Head], copies: &Copies) -> Result<Indexed, Fatal> {
        self.meta.compact_revision = self.meta.revision;
        self.losses.push(Loss::History(self.meta.revision));

        let mut revisions: Vec<Revision> = live.iter().map(|head| head.summary.revision).collect();
        revisions.sort_unstable();
        build_index(&self.meta, revisions, copies)
    }

    /// Grants each lease that a `live` record refers to, but that is missing from the state.
    fn grant_missing_leases(&mut self, live: &[&Head]) {
        let granted: BTreeSet<i64> = self.meta.leases.iter().map(|lease| lease.id).collect();
        let used: BTreeSet<i64> = live.iter().map(|head| head.lease).filter(|id| *id != 0).collect();

        for &id in used.difference(&granted) {
            self.meta.leases.push(Lease { id, ttl: SALVAGED_LEASE_TTL, ..Lease::default() });
            self.losses.push(Loss::Lease(id));
        }
    }
}

fn selected_head(copies: &Copies, revision: Revision) -> &Head {
    copies.head(revision).expect("a selected record has a head")
}

/// The newest record of each key among the ascending `revisions`, unless that is a tombstone.
fn live_heads<'a>(revisions: &[Revision], copies: &'a Copies) -> Vec<&'a Head> {
    let mut newest_by_key = BTreeMap::new();
    for revision in revisions {
        let head = selected_head(copies, *revision);
        newest_by_key.insert(head.record.key(), head);
    }
    newest_by_key.into_values().filter(|head| !head.summary.tombstone).collect()
}

/// Replays the intact entries up to `last` on `meta`, leaving out the commands that change keys.
fn replay_without_keys(meta: StateMeta, log: &Log<'_, impl Disk>, last: Index) -> Result<StateMeta, Fatal> {
    // No client waits for the responses, so address them to member 0, which does not exist.
    const NO_MEMBER: AnswerTo = AnswerTo { member: 0, boot: 0 };

    let after = meta.applied_index;
    let no_keys = Mvcc::restore(meta.revision, meta.compact_revision, None::<Head>)?.mvcc;
    let mut state = State::from_meta(StateMeta { content_sum: no_keys.content_sum(), ..meta }, no_keys)?;

    log.visit(after, last, |entries| {
        for entry in entries {
            // `apply` refuses a gap, so advance the applied index past any lost entries.
            state.applied_index = entry.index - 1;
            apply(&mut state, &without_key_commands(entry)?, NO_MEMBER, &AllInMemory, &mut Outcomes::default())?;
        }
        Ok(())
    })?;
    Ok(StateMeta { applied_index: last, ..state.to_meta() })
}

/// A copy of `entry` without its puts, deletes, transactions and compactions.
fn without_key_commands(entry: &Entry) -> Result<Entry, Fatal> {
    use Request::{Compaction, DeleteRange, Put, Txn};

    let mut entry = entry.clone();
    if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
        let mut batch = command::decode(&entry.data)?;
        batch
            .commands
            .retain(|command| !matches!(command.request, Some(Put(_) | DeleteRange(_) | Txn(_) | Compaction(_))));
        entry.data = command::encode(&batch);
    }
    Ok(entry)
}
