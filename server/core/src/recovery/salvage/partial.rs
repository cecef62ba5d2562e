//! Saves what is left when records or entries are gone for good, and lists the losses.
//!
//! The state is made of three parts: the checkpoint, which is its *base*, the database's newer
//! records, and the intact WAL entries after these records. A state is proven complete only if its base matches the
//! stored checksums, and every later entry was replayed. Anything obtained in another way is listed as a [`Loss`], even
//! if it looks complete.

use super::draft::Draft;
use super::inputs::{Damaged, Remains, Scratch};
use super::intact_copies::Copies;
use super::log::{BitFlips, Log};
use super::loss::Loss;
use super::requests::visit_puts;
use super::selection::Selection;
use super::wal_evidence::Evidence;
use crate::apply::state::State;
use crate::disk::Disk;
use crate::limits::SLICE_KEYS_MAX;
use crate::outcome::Fatal;
use crate::recovery::replay::replay;
use crate::recovery::restore::{self, Filling};
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::checkpoint::Checkpoint;
use crate::types::{Index, MemberId, Revision};
use crate::wal::inspect;
use mechi_proto::mechipb::StateMeta;

/// One salvage of one member.
pub struct Salvage<'a, D, R, S> {
    member: Damaged<'a, D>,
    database: &'a R,
    evidence: &'a Evidence,
    scratch: Scratch<'a, S>,
    copies: Copies,
    /// The state of the checkpoint with its records, if there is an intact checkpoint.
    base: Option<(StateMeta, Selection)>,
}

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

impl<'a, D: Disk, R: Remains, S: Store> Salvage<'a, D, R, S> {
    /// Reads the whole database, unless it is another cluster's.
    pub fn new(member: Damaged<'a, D>, database: &'a R, evidence: &'a Evidence, scratch: Scratch<'a, S>) -> Self {
        let checkpoint = database.checkpoint().and_then(Checkpoint::from_bytes);
        let is_foreign = checkpoint.as_ref().is_some_and(|checkpoint| evidence.is_foreign(&checkpoint.meta, &member));

        let copies = if is_foreign { Copies::default() } else { Copies::find(database) };
        let base = checkpoint.filter(|_| !is_foreign).map(|checkpoint| {
            let selection = Selection::of(&checkpoint, &copies);
            (checkpoint.meta, selection)
        });
        Self { member, database, evidence, scratch, copies, base }
    }

    /// The state of the checkpoint, if all its records are intact.
    ///
    /// # Errors
    ///
    /// Any error of the scratch store.
    pub fn checkpoint(&self) -> Result<Option<(State, Catalog)>, Fatal> {
        self.whole_base().map(|(meta, selection)| self.load(meta.clone(), &selection.revisions)).transpose()
    }

    /// Whether [`Salvage::checkpoint`] has a state.
    pub fn has_whole_checkpoint(&self) -> bool {
        self.whole_base().is_some()
    }

    fn whole_base(&self) -> Option<&(StateMeta, Selection)> {
        self.base.as_ref().filter(|(_, selection)| selection.is_whole(&self.copies))
    }

    /// Computes a state from all that is intact. It applies the WAL up to the commit index or, with
    /// `takes_uncommitted`, to the end.
    ///
    /// # Errors
    ///
    /// Any error of the scratch store.
    pub fn partial(mut self, takes_uncommitted: bool) -> Result<Partial, Fatal> {
        let log = Log::scan(self.member.disk, self.member.wal, BitFlips::Correct);
        let losses = log.corrected.iter().map(|id| Loss::Correction(inspect::name(*id))).collect();

        self.take_lost_values_from(&log)?;

        // Make a valid state from the checkpoint and the records beyond it.
        let (meta, selection) = self.base.take().unwrap_or_else(|| (State::empty().to_meta(), Selection::default()));
        let mut draft = Draft::new(meta, selection, losses);
        draft.drop_compacted(&self.copies);
        draft.add_newer_records(&self.copies, &log)?;
        draft.make_valid(&self.copies)?;

        // Apply the entries that are left after it.
        let (state, catalog) = self.load(draft.meta, &draft.selection.revisions)?;
        let mut partial = Partial { state, catalog, losses: draft.losses };
        let last = if takes_uncommitted { log.last } else { log.commit.min(log.last) };
        self.replay_across_losses(&log, &mut partial, last)?;

        // The entry that has set the cluster's id may be lost.
        if partial.state.cluster_id == 0 {
            partial.state.cluster_id = self.member.cluster_id;
        }
        if log.is_end_lost || self.evidence.may_lack_end(&partial.state, log.last) {
            partial.losses.push(Loss::End(partial.state.applied_index.max(log.last)));
        }
        Ok(partial)
    }

    /// Takes the values that the database has lost from the requests that have written them.
    fn take_lost_values_from(&mut self, log: &Log<'_, D>) -> Result<(), Fatal> {
        let lost = self.copies.heads().filter(|head| !self.copies.has_value(head.summary.revision));
        let mut found = Vec::new();
        visit_puts(log, 0, lost, |_, made| found.extend(made.map(|(head, record)| (head.summary.revision, record))))?;

        for (revision, record) in found {
            self.copies.add_value(revision, record);
        }
        Ok(())
    }

    /// Replaces the content of the scratch store with the state `meta` and the records at `revisions`, which ascend.
    fn load(&self, meta: StateMeta, revisions: &[Revision]) -> Result<(State, Catalog), Fatal> {
        let store = self.scratch.store;
        store.retain(&[])?;

        let mut filling = Filling::new(Sizes::default());
        let mut reader = self.copies.reader();
        for slice in revisions.chunks(SLICE_KEYS_MAX) {
            let entries = slice.iter().map(|revision| reader.read(self.database, *revision));
            filling.add(store, &entries.collect::<Result<Vec<_>, _>>()?)?;
        }
        filling.commit(store, meta, None)?;

        let (mut state, catalog) = restore::reload(store, Sizes::default())?;
        state.init_voters(self.member.voters.iter().copied().map(MemberId));
        Ok((state, catalog))
    }

    /// Applies all intact entries up to `last`. Adds losses for the missing entries, and for the entries that were
    /// applied to an incomplete state.
    fn replay_across_losses(&self, log: &Log<'_, D>, partial: &mut Partial, last: Index) -> Result<(), Fatal> {
        let Scratch { store, resident_bytes } = self.scratch;

        let mut doubtful: Option<DoubtfulEntries> = None;
        log.visit(partial.state.applied_index, last, |entries| {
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
