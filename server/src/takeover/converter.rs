//! Converts etcd's data into a *state*, the snapshot from which a Mechi member can start. It builds on the
//! *preparation*: the records that were converted in advance.
//!
//! Every conversion takes one path: it checks that the preparation *fits*, which means that its records are the
//! beginning of the wanted state, and then writes only the later records. A preparation that is damaged, does not fit
//! or takes too much space is *set aside*: it is deleted, and a new one is made if the conversion needs it.
//!
//! Every call blocks. Some calls are allowed only before the *fence*, the step that locks etcd out of the directory,
//! because from then on the other members rely on this member's states.

use super::budget::Budget;
use super::directory::{Directory, EVIDENCE, STATES, state_file};
use super::prepared::{self, Prepared, STORE, Sink, Verify, Wanted};
use crate::etcd_files::incremental::Since;
use crate::etcd_files::stopped_member::Stopped;
use crate::storage::recovery::folder::STORE_DIR;
use anyhow::{Context, Result, anyhow, bail, ensure};
use mechi_core::disk::join;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::snapshot::{self, manifest::Manifest};
use mechi_core::store::entry::{Entry, Head};
use mechi_core::store::tally::Tally;
use mechi_core::types::Revision;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The preparation of a data directory, if it has a usable one; cheap to clone.
#[derive(Clone)]
pub(super) struct Converter {
    directory: Directory,
    prepared: Arc<Mutex<Option<Prepared>>>,
    is_cancelled: Arc<AtomicBool>,
}

/// The space that a conversion may use, and where it reports its progress.
#[derive(Clone, Copy)]
pub(super) struct Work<'a> {
    pub(super) budget: &'a Budget,
    /// Called with the number of records converted so far, and the total.
    pub(super) progress: &'a dyn Fn(u64, u64),
}

/// The part of a state that the preparation already has.
pub(super) struct Prefix {
    /// The revision of the preparation's last record.
    pub(super) last: Revision,
    /// The result of [`Prepared::fit`].
    pub(super) tombstones: Vec<Entry>,
}

impl Converter {
    pub(super) fn new(directory: &Directory) -> Self {
        Self { directory: directory.clone(), prepared: Arc::default(), is_cancelled: Arc::default() }
    }

    /// Opens the preparation on the disk.
    pub(super) fn open(&self, verify: Verify) -> Result<()> {
        self.directory.evict_foreign_states()?;
        match Prepared::open(&self.directory.disk, verify) {
            Ok(prepared) => *self.prepared.lock() = prepared,
            Err(why) => self.set_aside(None, &why)?,
        }
        Ok(())
    }

    /// Reconstructs the stopped etcd's data from the preparation and the changes since it was made.
    pub(super) fn read(&self, since: Since) -> Result<Stopped> {
        let prepared = self.prepared.lock();
        since.apply_to(prepared.as_ref().context("the preparation is gone")?.heads(), self.directory.disk.root())
    }

    /// Removes the preparation and all states. Call it only before the fence.
    pub(super) fn discard(&self) -> Result<()> {
        // An error of the close does not matter: the files are deleted next.
        drop(self.prepared.lock().take().map(Prepared::close));
        own_files::remove_all(&self.directory.disk, Folder::Takeover, STATES, |name| name != EVIDENCE);
        Prepared::discard(&self.directory.disk)
    }

    /// Runs a conversion. If it fails, removes the preparation and all states, since incomplete files would only waste
    /// space. If it was cancelled, keeps them, since the earlier preparation is still usable.
    pub(super) fn undo_on_error(&self, conversion: impl FnOnce() -> Result<()>) -> Result<()> {
        let Err(why) = conversion() else { return Ok(()) };
        if !self.is_cancelled.load(Relaxed) {
            self.discard().with_context(|| format!("clean up after a failure ({why:#})"))?;
        }
        Err(why)
    }

    /// Records the preparation's anchor. The caller must know that its records up to revision `through` equal etcd's.
    pub(super) fn set_anchor(&self, stopped: &Stopped, through: i64) -> Result<()> {
        let Some(entry) = stopped.anchor(through) else { return Ok(()) };
        prepared::set_anchor(&self.directory.disk, stopped.member, entry)
    }

    /// Makes a running conversion fail before it writes its next records.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }

    /// Brings the preparation up to revision `through` of a member's files. Call it only before the fence.
    pub(super) fn prepare(&self, stopped: &Stopped, through: i64, work: Work<'_>) -> Result<()> {
        let mut slot = self.prepared.lock();
        let tombstones = self.fit_within_budget(&mut slot, stopped, work.budget)?.unwrap_or_default();

        // The slot stays empty after an error, because the preparation may then be half extended.
        let mut prepared = match slot.take() {
            Some(prepared) => prepared,
            None => Prepared::begin(&self.directory.disk)?,
        };
        prepared.remove_other_files()?;
        prepared.extend(wanted(stopped), tombstones, through, self.source(stopped, work))?;
        *slot = Some(prepared);
        Ok(())
    }

    /// Writes a member's own state. Call it only before the fence.
    pub(super) fn convert(&self, stopped: &Stopped, state: u64, work: Work<'_>) -> Result<()> {
        // If no preparation fits, the first round makes one, and the second uses it.
        for _ in 0..2 {
            let mut slot = self.prepared.lock();
            let tombstones = self.fit_within_budget(&mut slot, stopped, work.budget)?;
            if let Some((tombstones, prepared)) = tombstones.zip(slot.as_ref()) {
                let revision = prepared.last().main;
                tracing::info!(revision, "converts only the changes after the preparation");
                return prepared.convert(state, wanted(stopped), tombstones, self.source(stopped, work));
            }
            drop(slot);

            // A preparation has only committed records, because the chosen log may lack the others.
            self.prepare(stopped, stopped.committed_revision(), work)?;
        }
        bail!("a new preparation does not fit the files that it was made from")
    }

    /// The part of another member's state that the preparation has; `None` if there is no preparation that fits.
    pub(super) fn prefix_of(&self, wanted: Wanted<'_>) -> Result<Option<Prefix>> {
        let mut slot = self.prepared.lock();
        let Some(tombstones) = self.fit(&mut slot, wanted)? else { return Ok(None) };
        Ok(slot.as_ref().map(|prepared| Prefix { last: prepared.last(), tombstones }))
    }

    /// Writes another member's state, from the preparation and the later chunks of `theirs`, which are on this disk.
    pub(super) fn adopt(
        &self,
        state: u64,
        wanted: Wanted<'_>,
        tombstones: Vec<Entry>,
        theirs: &Manifest,
    ) -> Result<()> {
        let source = |after: Revision, sink: Sink<'_>| -> Result<()> {
            for chunk in theirs.chunks.iter().filter(|chunk| chunk.last > after) {
                sink(snapshot::read_chunk(&self.directory.disk, STATES, chunk)?)?;
            }
            Ok(())
        };

        let slot = self.prepared.lock();
        slot.as_ref().context("the preparation is gone")?.convert(state, wanted, tombstones, source)
    }

    /// Updates the preparation's database to the chosen `state`, and moves it into place as the member's database. If
    /// that is not possible, the member builds its database when it opens.
    pub(super) fn install(&self, state: Option<u64>) -> Result<()> {
        let disk = &self.directory.disk;
        match self.finish(state) {
            Ok(true) => std::fs::rename(disk.resolve(&join(STATES, STORE)), disk.resolve(STORE_DIR))?,
            Ok(false) => {}
            Err(why) => self.set_aside(None, &why)?,
        }
        Prepared::discard(disk)
    }

    /// Closes the preparation, and returns whether its database now has `state`.
    fn finish(&self, state: Option<u64>) -> Result<bool> {
        let Some(prepared) = self.prepared.lock().take() else { return Ok(false) };
        let Some(state) = state else {
            prepared.close()?;
            return Ok(false);
        };

        let manifest = snapshot::read_manifest(&self.directory.disk, &join(STATES, &state_file(state)))?;
        prepared.finish(&manifest)
    }

    /// Closes the preparation; returns its records without their values.
    pub(super) fn close(&self) -> Result<Vec<Head>> {
        self.prepared.lock().take().context("the preparation cannot be read")?.close()
    }

    /// Returns the result of [`Prepared::fit`]; `None` if there is no preparation, or if it does not fit and is set
    /// aside.
    fn fit(&self, slot: &mut Option<Prepared>, wanted: Wanted<'_>) -> Result<Option<Vec<Entry>>> {
        let Some(prepared) = slot.as_ref() else { return Ok(None) };
        match prepared.fit(wanted) {
            Ok(tombstones) => Ok(Some(tombstones)),
            Err(why) => {
                self.set_aside(slot.take(), &why)?;
                Ok(None)
            }
        }
    }

    /// Like [`Self::fit`] for a member's own state; the preparation is also set aside if extending it would exceed the
    /// budget.
    fn fit_within_budget(
        &self,
        slot: &mut Option<Prepared>,
        stopped: &Stopped,
        budget: &Budget,
    ) -> Result<Option<Vec<Entry>>> {
        if let Some(last) = slot.as_ref().map(Prepared::last) {
            let lacking = wanted(stopped).after(last);
            if !budget.allows_extension(prepared::tally(lacking))? {
                self.set_aside(slot.take(), &anyhow!("with the later records, it would exceed its disk space"))?;
            }
        }
        self.fit(slot, wanted(stopped))
    }

    /// Deletes a preparation that is of no use.
    fn set_aside(&self, prepared: Option<Prepared>, why: &anyhow::Error) -> Result<()> {
        tracing::warn!(why = format!("{why:#}"), "the preparation is set aside, and all data is converted");
        // An error of the close does not matter: the files are deleted next.
        drop(prepared.map(Prepared::close));
        Prepared::discard(&self.directory.disk)
    }

    /// Returns a function that passes the member's records after a given revision to a sink. The function fails if the
    /// disk budget runs out or the conversion is cancelled.
    fn source(&self, stopped: &Stopped, work: Work<'_>) -> impl FnOnce(Revision, Sink<'_>) -> Result<()> {
        move |after, sink: Sink<'_>| {
            let all = wanted(stopped).after(after).len();
            let mut done = 0;
            stopped.changes_after(after, |entries| {
                ensure!(!self.is_cancelled.load(Relaxed), "it was stopped");
                let bytes = entries.iter().map(|entry| entry.record.wire().len() as u64).sum();
                work.budget.check_write(Tally { records: entries.len() as u64, bytes, sum: 0 })?;

                done += entries.len();
                (work.progress)(done.min(all) as u64, all as u64);
                sink(entries)
            })
        }
    }
}

fn wanted(stopped: &Stopped) -> Wanted<'_> {
    Wanted { meta: &stopped.meta, retained: &stopped.retained }
}
