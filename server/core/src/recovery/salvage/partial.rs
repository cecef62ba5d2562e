//! Saves what is left when records or entries are gone for good, and lists the losses.
//!
//! The state is made of three parts: the newest *base* (an intact checkpoint or manifest), the database's newer
//! records, and the intact WAL entries after these records. A state is proven complete only if its base matches the
//! stored checksums, and every later entry was replayed. Anything obtained in another way is listed as a [`Loss`], even
//! if it looks complete.

use super::base_state::{Files, Selection, ranges_contain};
use super::draft::Draft;
use super::inputs::{Damaged, Remains, Scratch};
use super::log::{BitFlips, Log};
use super::loss::Loss;
use super::{Findings, Salvage, inferred};
use crate::apply::state::State;
use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::recovery::replay::replay;
use crate::store::Store;
use crate::store::catalog::Catalog;
use crate::store::entry::Entry;
use crate::types::Index;
use crate::wal::inspect;
use mechi_proto::mechipb::StateMeta;

/// The result of [`Salvage::partial`]. Its values are in the scratch store.
pub struct Partial {
    /// The state.
    pub state: State,
    /// The catalog of the scratch store.
    pub catalog: Catalog,
    /// What the state lacks, or may have wrong.
    pub losses: Vec<Loss>,
}

/// Entries that were applied to incomplete data.
struct DoubtfulEntries {
    first: Index,
    last: Index,
    /// The state's revision before the first of them.
    revision: i64,
}

impl<D: Disk, R: Remains, O: Disk, S: Store> Salvage<'_, D, R, O, S> {
    /// Computes a state from all intact copies. It applies the WAL up to the commit index or, with `takes_uncommitted`,
    /// to the end.
    ///
    /// # Errors
    ///
    /// Any error of the scratch disk or the scratch store.
    pub fn partial(&mut self, takes_uncommitted: bool) -> Result<Partial, Fatal> {
        // Gather as many records as possible. Unlike `complete`, this also accepts records that no checksum confirms.
        self.search_files();
        let mut losses = self.correct_wal();
        let unconfirmed = self.correct_chunks();
        let whole = self.newest()?;
        self.replay_to_first_loss(whole.as_ref())?;
        losses.extend(self.fill_gaps(unconfirmed)?);

        // Make a valid snapshot from the newest base and the records beyond it.
        let Findings { copies, log } = self.findings();
        let (meta, selection) = self.newest_base();
        let mut draft = Draft::new(meta, selection, losses);
        draft.drop_compacted(copies);
        draft.add_newer_records(copies, log)?;
        draft.make_valid(copies)?;
        let manifest = self.write_snapshot(draft.meta, self.member.member_id, &draft.selection.revisions)?;

        // Apply the entries that are left after that snapshot.
        let (state, catalog) = self.load(Some(&manifest))?;
        let mut partial = Partial { state, catalog, losses: draft.losses };
        let last = if takes_uncommitted { log.last } else { log.commit.min(log.last) };
        self.replay_across_losses(&mut partial, last)?;

        // The entry that has set the cluster's id may be lost.
        if partial.state.cluster_id == 0 {
            partial.state.cluster_id = self.member.cluster_id;
        }

        if log.is_end_lost || self.evidence.may_lack_end(&partial.state, log.last) {
            partial.losses.push(Loss::End(partial.state.applied_index.max(log.last)));
        }
        Ok(partial)
    }

    /// Reads the WAL again, and corrects single flipped bits. Returns a loss for each corrected segment.
    fn correct_wal(&mut self) -> Vec<Loss> {
        let log = Log::scan(self.member.disk, self.member.wal, BitFlips::Correct);
        let losses = log.corrected.iter().map(|id| Loss::Correction(inspect::name(*id))).collect();
        self.findings_mut().log = log;
        losses
    }

    /// Corrects single flipped bits in the member's chunks. If a chunk cannot be corrected, the records that precede
    /// its damage are returned.
    fn correct_chunks(&mut self) -> Vec<Entry> {
        let Damaged { disk, snapshots, .. } = self.member;
        self.findings_mut().copies.correct_chunks(disk, snapshots)
    }

    /// Fills the gaps of the newest base: first with `unconfirmed` records of damaged chunks, and then with records
    /// that are inferred from the WAL. Returns a loss for each run of filled revisions, unless the base's checksums now
    /// match and so confirm them.
    fn fill_gaps(&mut self, unconfirmed: Vec<Entry>) -> Result<Vec<Loss>, Fatal> {
        let mut filled = Vec::new();

        let (_, selection) = self.newest_base();
        for entry in unconfirmed {
            let main = entry.revision.main;
            if ranges_contain(&selection.gaps, main) {
                self.findings_mut().copies.add_if_unknown(entry);
                filled.push(main);
            }
        }

        let (meta, selection) = self.newest_base();
        let Findings { copies, log } = self.findings_mut();
        filled.extend(inferred::fill(&selection.gaps, &meta, copies, log)?);

        if filled.is_empty() || self.is_whole(&meta) {
            return Ok(Vec::new());
        }
        filled.sort_unstable();
        let runs = filled.chunk_by(|one, next| next - one <= 1);
        Ok(runs.map(|run| Loss::Confirmation(run[0]..=run[run.len() - 1])).collect())
    }

    /// Whether the tally of a base with the state `meta` confirms all its records.
    fn is_whole(&self, meta: &StateMeta) -> bool {
        let copies = &self.findings().copies;
        self.bases.iter().any(|base| base.meta == *meta && base.whole_revisions(copies).is_some())
    }

    /// The state and the records of the newest base, or the empty state.
    fn newest_base(&self) -> (StateMeta, Selection) {
        for base in self.bases.iter().rev() {
            let selection = base.select(&self.findings().copies);

            // Skip a checkpoint whose last records are lost. Replaying the WAL from an older base may recreate them.
            let is_checkpoint = matches!(base.files, Files::Generations(_));
            let lacks_end = selection.gaps.last().is_some_and(|gap| *gap.end() >= base.meta.revision);
            if is_checkpoint && lacks_end {
                continue;
            }
            return (base.meta.clone(), selection);
        }
        (State::empty().to_meta(), Selection::default())
    }

    /// Applies all intact entries up to `last`. Adds losses for the missing entries, and for the entries that were
    /// applied to an incomplete state.
    fn replay_across_losses(&self, partial: &mut Partial, last: Index) -> Result<(), Fatal> {
        let Scratch { store, resident_bytes, .. } = self.scratch;

        let mut doubtful: Option<DoubtfulEntries> = None;
        self.findings().log.visit(partial.state.applied_index, last, |entries| {
            let run_first = entries[0].index;
            let run_last = entries[entries.len() - 1].index;
            if partial.note_lost_entries(run_first - 1) {
                partial.state.applied_index = run_first - 1;
            }

            if let Some(doubtful) = &mut doubtful {
                doubtful.last = run_last;
            } else if partial.is_incomplete() {
                let revision = partial.state.mvcc.revision();
                doubtful = Some(DoubtfulEntries { first: run_first, last: run_last, revision });
            }

            replay(&mut partial.state, store, &mut partial.catalog, entries, last, resident_bytes)?;
            Ok(())
        })?;

        partial.note_lost_entries(last);
        if let Some(doubtful) = doubtful {
            partial.losses.push(Loss::Outcomes(doubtful.first..=doubtful.last, doubtful.revision));
        }
        Ok(())
    }
}

impl Partial {
    /// Records all unapplied entries up to `last` as lost. Returns whether there are any.
    fn note_lost_entries(&mut self, last: Index) -> bool {
        let first = self.state.applied_index + 1;
        if first > last {
            return false;
        }
        self.losses.push(Loss::Entries(first..=last, self.state.mvcc.revision()));
        true
    }

    /// Whether the state may lack data. A corrected bit alone does not count.
    fn is_incomplete(&self) -> bool {
        self.losses.iter().any(|loss| !matches!(loss, Loss::Correction(_)))
    }
}
