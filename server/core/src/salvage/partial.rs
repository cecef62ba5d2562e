//! Saves what is left when records or entries are gone for good, and lists those.
//!
//! The state is made of three parts: the newest base, the records that the database has beyond it, and the intact
//! entries after those. Only a base can be proven whole, and only a replay of all entries continues that proof. So
//! every other part is listed, even if it looks complete.

use super::base::{self, Files, Selection};
use super::copies::{Copies, complete};
use super::log::{Log, puts};
use super::{Remains, Salvage, inferred};
use crate::apply::state::State;
use crate::apply::{AnswerTo, Outcomes, apply};
use crate::command;
use crate::disk::Disk;
use crate::entry::{Entry, EntryKind};
use crate::limits::{SALVAGE_ANCHORS_MAX, SALVAGED_LEASE_TTL};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::recovery::replay;
use crate::store::catalog::Catalog;
use crate::store::entry::{Entry as Stored, Head};
use crate::store::{AllInMemory, Store};
use crate::types::{Index, Revision};
use crate::wal::inspect;
use mechi_proto::mechipb::{Lease, StateMeta, command::Request};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Something that a partial state lacks, or may have wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The value that this main revision wrote to this key.
    Value(i64, Vec<u8>),
    /// Changes among these main revisions, with their keys.
    Revisions(RangeInclusive<i64>),
    /// The proof that this key was not deleted before the last compaction.
    Deletion(Vec<u8>),
    /// The proof that the changes after this revision are complete: they come from records that no tally covers.
    Proof(i64),
    /// These entries, whose changes to keys the database may have had: what they did to leases, users and members.
    Metadata(RangeInclusive<Index>),
    /// These entries with all their changes, which followed this revision.
    Entries(RangeInclusive<Index>, i64),
    /// Whatever the WAL had after this entry.
    End(Index),
    /// The grant of this lease, which keys have. It was granted again.
    Lease(i64),
    /// The older versions of all keys up to this revision, which could not be kept with gaps.
    History(i64),
    /// The certainty that these entries had their original outcomes and revisions: they were applied to incomplete
    /// data, after this revision.
    Outcomes(RangeInclusive<Index>, i64),
    /// A checksum for the records of these main revisions, which come from a damaged chunk or from their requests.
    Confirmation(RangeInclusive<i64>),
    /// The certainty that the damage in this segment of the WAL was one flipped bit, as which it was corrected.
    Correction(String),
}

/// The result of [`Salvage::partial`]; its values are in the scratch store.
pub struct Partial {
    /// The state.
    pub state: State,
    /// The catalog of the scratch store.
    pub catalog: Catalog,
    /// What it lacks.
    pub losses: Vec<Loss>,
}

impl<D: Disk, R: Remains, O: Disk, S: Store> Salvage<'_, D, R, O, S> {
    /// Computes a state from all intact copies, with the WAL's entries up to its commit index or, with
    /// `takes_uncommitted`, to its end.
    ///
    /// - Errors: those of the scratch disk and store.
    pub fn partial(&mut self, takes_uncommitted: bool) -> Result<Partial, Fatal> {
        let (mut losses, beginnings) = self.correct_bits();
        let newest = self.newest()?;
        self.replay_to_first_hole(newest.as_ref())?;
        losses.extend(self.fill_gaps(beginnings)?);
        let (copies, log) = self.found();
        let (mut meta, mut selection) = self.newest_base();
        losses.extend(selection.doubts.iter().cloned().map(Loss::Revisions));
        drop_garbage(&meta, &mut selection, copies, &mut losses);

        let after = Revision::new(meta.revision, u32::MAX);
        let later: Vec<Revision> = copies.between(after, Revision::new(i64::MAX, 0)).collect();
        if let Some(last) = later.last() {
            losses.push(Loss::Proof(meta.revision));
            let anchor = last_entry_of(&later, copies, log, meta.applied_index)?;
            let holes = log.holes(meta.applied_index).into_iter();
            losses.extend(holes.filter(|hole| *hole.end() <= anchor).map(Loss::Metadata));
            meta = without_keys_up_to(meta, log, anchor)?;
            meta.revision = meta.revision.max(last.main);

            let gaps = base::gaps(Revision::new(after.main, 0), &later, Revision::new(last.main + 1, 0));
            losses.extend(gaps.iter().cloned().map(Loss::Revisions));
            selection.doubts.extend(gaps);
            selection.revisions.extend(later);
        }
        let retained = retain_intact(&mut meta, selection, copies, &mut losses)?;
        let (mut state, mut catalog) = self.load(Some(&self.write(meta, self.member.member_id, &retained)?))?;

        let (from, last) = (state.applied_index, if takes_uncommitted { log.last } else { log.commit.min(log.last) });
        let mut doubtful: Option<(RangeInclusive<Index>, i64)> = None;
        log.visit(from, last, |entries| {
            let (first, end) = (entries[0].index, entries[entries.len() - 1].index);
            if first > state.applied_index + 1 {
                losses.push(Loss::Entries(state.applied_index + 1..=first - 1, state.mvcc.revision()));
                state.applied_index = first - 1;
            }
            if losses.iter().any(|loss| !matches!(loss, Loss::Correction(_))) {
                let (known, revision) = doubtful.take().unwrap_or((first..=end, state.mvcc.revision()));
                doubtful = Some((*known.start()..=end, revision));
            }
            replay(&mut state, self.scratch.store, &mut catalog, entries, last, self.scratch.resident_bytes).map(drop)
        })?;
        let rest = state.applied_index + 1..=last;
        losses.extend((!rest.is_empty()).then(|| Loss::Entries(rest, state.mvcc.revision())));
        losses.extend(doubtful.map(|(entries, revision)| Loss::Outcomes(entries, revision)));
        if log.is_end_lost || self.evidence.may_lack_end(&state, log.last) {
            losses.push(Loss::End(state.applied_index.max(log.last)));
        }
        Ok(Partial { state, catalog, losses })
    }

    /// Reads the damaged files again, and corrects single flipped bits. Also returns the records before the damage in
    /// the other chunks.
    fn correct_bits(&mut self) -> (Vec<Loss>, Vec<Stored>) {
        self.read_files();
        let (member, (copies, log)) = (&self.member, self.found.as_mut().expect("the files are read"));
        *log = Log::scan(member.disk, member.wal, true);
        let losses = log.corrected.iter().map(|id| Loss::Correction(inspect::name(*id))).collect();
        (losses, copies.correct_chunks(member.disk, member.snapshots))
    }

    /// Fills the gaps of the newest base from the `beginnings` of damaged chunks, and then from the WAL's requests.
    fn fill_gaps(&mut self, mut beginnings: Vec<Stored>) -> Result<Vec<Loss>, Fatal> {
        let gaps = self.newest_base().1.gaps;
        beginnings.retain(|entry| {
            let main = entry.revision.main;
            gaps.get(gaps.partition_point(|gap| *gap.end() < main)).is_some_and(|gap| gap.contains(&main))
        });
        let mut added: Vec<i64> = beginnings.iter().map(|entry| entry.revision.main).collect();
        let (copies, _) = self.found.as_mut().expect("the files are read");
        beginnings.into_iter().for_each(|entry| copies.add_unknown(entry));
        let (meta, Selection { gaps, .. }) = self.newest_base();
        let (copies, log) = self.found.as_mut().expect("the files are read");
        added.extend(inferred::fill(&gaps, &meta, copies, log)?);
        let is_confirmed = |base: &base::Base| base.meta == meta && base.complete(copies).is_some();
        if added.is_empty() || self.bases.iter().any(is_confirmed) {
            return Ok(Vec::new());
        }
        added.sort_unstable();
        let runs = added.chunk_by(|one, next| next - one <= 1);
        Ok(runs.map(|run| Loss::Confirmation(run[0]..=run[run.len() - 1])).collect())
    }

    /// The newest base, with its records. A checkpoint whose last records are gone does not count: entries of the WAL
    /// may still have them.
    fn newest_base(&self) -> (StateMeta, Selection) {
        let usable = |base: &base::Base| {
            let selection = base.select(self.found().0);
            let lacks_end = selection.gaps.last().is_some_and(|gap| *gap.end() >= base.meta.revision);
            (!lacks_end || matches!(base.files, Files::Chunks(_))).then(|| (base.meta.clone(), selection))
        };
        self.bases.iter().rev().find_map(usable).unwrap_or_else(|| (State::empty().to_meta(), Selection::default()))
    }
}

/// The entry after `index` up to which the WAL has made the `records`.
fn last_entry_of(
    records: &[Revision],
    copies: &Copies,
    log: &Log<'_, impl Disk>,
    index: Index,
) -> Result<Index, Fatal> {
    let heads = records.iter().rev().filter_map(|revision| copies.head(*revision));
    let newest: Vec<&Head> = heads.filter(|head| !head.summary.tombstone).take(SALVAGE_ANCHORS_MAX).collect();
    let mut by_key = BTreeMap::<&[u8], Vec<&Head>>::new();
    newest.iter().for_each(|head| by_key.entry(head.record.key()).or_default().push(head));
    // The newest record that an intact entry has made, and the first such entry: a batch may be in the WAL twice.
    let mut anchor = (Revision::default(), index);
    log.visit(index, log.last, |entries| {
        for entry in entries {
            let Ok(batch) = command::decode(&entry.data) else { continue };
            for (key, value) in puts(&entry.data) {
                let is_made = |head: &&&Head| {
                    head.stamp.wall_ms().is_none_or(|time| time == batch.wall_ms) && complete(head, value).is_some()
                };
                let made =
                    by_key.get(key).into_iter().flatten().rev().filter(is_made).map(|head| head.summary.revision);
                anchor = made.map(|revision| (revision, entry.index)).find(|made| made.0 > anchor.0).unwrap_or(anchor);
            }
        }
        Ok(())
    })?;
    // Newer records come from the next entries that are lost.
    let is_last = newest.first().is_some_and(|head| head.summary.revision == anchor.0);
    Ok(log.holes(anchor.1).first().filter(|_| !is_last).map_or(anchor.1, |hole| *hole.end()))
}

/// Applies to `meta` what the intact entries up to `last` do besides changing keys.
fn without_keys_up_to(meta: StateMeta, log: &Log<'_, impl Disk>, last: Index) -> Result<StateMeta, Fatal> {
    let StateMeta { applied_index, revision, compact_revision, .. } = meta;
    let empty = Mvcc::restore(revision, compact_revision, None::<Head>)?.mvcc;
    let mut state = State::from_meta(StateMeta { content_sum: empty.content_sum(), ..meta }, empty)?;
    log.visit(applied_index, last, |entries| {
        for entry in entries {
            let mut entry: Entry = entry.clone();
            if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
                let mut batch = command::decode(&entry.data)?;
                batch.commands.retain(|command| {
                    use Request::{Compaction, DeleteRange, Put, Txn};
                    !matches!(command.request, Some(Put(_) | DeleteRange(_) | Txn(_) | Compaction(_)))
                });
                entry.data = command::encode(&batch);
            }
            state.applied_index = entry.index - 1;
            apply(&mut state, &entry, AnswerTo { member: 0, boot: 0 }, &AllInMemory, &mut Outcomes::default())?;
        }
        Ok(())
    })?;
    Ok(StateMeta { applied_index: last, ..state.to_meta() })
}

/// Drops the doubtful records that the compaction had made garbage, as far as a successor shows that. Without one, the
/// compaction may have removed the key's deletion, so such a key is noted in `losses`.
fn drop_garbage(meta: &StateMeta, selection: &mut Selection, copies: &Copies, losses: &mut Vec<Loss>) {
    let Selection { revisions, doubts, .. } = selection;
    if doubts.is_empty() {
        return;
    }

    let mut newest_compacted = BTreeMap::new();
    let mut written_later = BTreeSet::new();
    for Head { summary, record, .. } in copies.heads() {
        if summary.revision.main <= meta.compact_revision {
            newest_compacted.insert(record.key(), summary.revision);
        } else {
            written_later.insert(record.key());
        }
    }

    revisions.retain(|revision| {
        let main = revision.main;
        let doubt = doubts.get(doubts.partition_point(|doubt| *doubt.end() < main));
        if main > meta.compact_revision || !doubt.is_some_and(|doubt| doubt.contains(&main)) {
            return true;
        }

        let Head { summary, record, .. } = copies.head(*revision).expect("a selected record has a head");
        let is_newest = newest_compacted.get(record.key()) == Some(revision);
        if is_newest && !summary.tombstone && !written_later.contains(record.key()) {
            losses.push(Loss::Deletion(record.key().to_vec()));
        }
        is_newest
    });
}

/// Returns the records that can be kept, and notes all others in `losses`. After any loss, it makes `meta` fit them.
fn retain_intact(
    meta: &mut StateMeta,
    Selection { revisions, doubts, .. }: Selection,
    copies: &Copies,
    losses: &mut Vec<Loss>,
) -> Result<Vec<Revision>, Fatal> {
    let head = |revision: &Revision| copies.head(*revision).expect("a selected record has a head");
    let (intact, lost): (Vec<Revision>, Vec<Revision>) = revisions.into_iter().partition(|at| copies.has_value(*at));
    losses.extend(lost.iter().map(|at| Loss::Value(at.main, head(at).record.key().to_vec())));
    if losses.is_empty() {
        return Ok(intact);
    }

    let newest: BTreeMap<&[u8], &Head> = intact.iter().map(head).map(|head| (head.record.key(), head)).collect();
    let live = || newest.values().filter(|head| !head.summary.tombstone);
    let with_history = base::index(meta, intact.clone(), copies).ok().filter(|_| doubts.is_empty() && lost.is_empty());
    let (restored, retained) = match with_history {
        Some(indexed) => indexed,
        None => {
            meta.compact_revision = meta.revision;
            losses.push(Loss::History(meta.revision));
            let live = BTreeSet::from_iter(live().map(|head| head.summary.revision));
            base::index(meta, live.into_iter().collect(), copies)?
        }
    };
    // This is a new state, which only the list of losses relates to the recorded one.
    meta.content_sum = restored.mvcc.content_sum();

    let granted: BTreeSet<i64> = meta.leases.iter().map(|lease| lease.id).chain([0]).collect();
    for id in &BTreeSet::from_iter(live().map(|head| head.lease)) - &granted {
        meta.leases.push(Lease { id, ttl: SALVAGED_LEASE_TTL, ..Lease::default() });
        losses.push(Loss::Lease(id));
    }
    Ok(retained)
}
