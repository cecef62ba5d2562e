//! Makes the states of a takeover from the preparation, and sets aside one that does not fit. Every call blocks.

use super::budget::Budget;
use super::directory::{Directory, EVIDENCE, STATES, state_file};
use super::prepared::{self, Prepared, STORE, Sink, Verify, Wanted};
use crate::backup::since::Since;
use crate::backup::stopped::Stopped;
use crate::storage::recovery::folder::STORE_DIR;
use anyhow::{Context, Result, anyhow, ensure};
use mechi_core::disk::join;
use mechi_core::disk::own::{self, Folder};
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

/// The space that a conversion may use, and who hears how many of all its records are done.
#[derive(Clone, Copy)]
pub(super) struct Work<'a> {
    pub(super) budget: &'a Budget,
    pub(super) progress: &'a dyn Fn(u64, u64),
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

    /// Reads a member from the preparation and from what has changed `since`.
    pub(super) fn read(&self, since: Since) -> Result<Stopped> {
        let prepared = self.prepared.lock();
        since.onto(prepared.as_ref().context("the preparation is gone")?.heads(), self.directory.disk.root())
    }

    /// Removes the preparation and all states. Only before the fence.
    pub(super) fn discard(&self) -> Result<()> {
        // An error of the close does not matter: the files are deleted next.
        drop(self.prepared.lock().take().map(Prepared::close));
        own::remove_all(&self.directory.disk, Folder::Takeover, STATES, |name| name != EVIDENCE);
        Prepared::discard(&self.directory.disk)
    }

    /// Runs a conversion, and removes the preparation and all states if it fails: half of them would only take space.
    /// A cancelled one leaves the earlier preparation usable.
    pub(super) fn undo_on_error(&self, conversion: impl FnOnce() -> Result<()>) -> Result<()> {
        let Err(why) = conversion() else { return Ok(()) };
        if !self.is_cancelled.load(Relaxed) {
            self.discard().with_context(|| format!("clean up after a failure ({why:#})"))?;
        }
        Err(why)
    }

    /// Anchors a preparation whose records up to revision `through` are known to be those of etcd's database.
    pub(super) fn anchor(&self, stopped: &Stopped, through: i64) -> Result<()> {
        let Some(entry) = stopped.anchor(through) else { return Ok(()) };
        prepared::set_anchor(&self.directory.disk, stopped.member, entry)
    }

    /// Ends the work at its next records.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }

    /// Brings the preparation up to revision `through` of a member's files. Only before the fence.
    pub(super) fn prepare(&self, stopped: &Stopped, through: i64, work: Work<'_>) -> Result<()> {
        let mut prepared = self.prepared.lock();
        let tombstones = self.fit_within(&mut prepared, stopped, work.budget)?.unwrap_or_default();
        let mut own = prepared.take().map_or_else(|| Prepared::begin(&self.directory.disk), Ok)?;
        own.remove_other_files()?;
        own.extend(wanted(stopped), tombstones, through, self.source(stopped, work))?;
        *prepared = Some(own);
        Ok(())
    }

    /// Writes a member's own state. Only before the fence.
    pub(super) fn convert(&self, stopped: &Stopped, state: u64, work: Work<'_>) -> Result<()> {
        for _ in 0..2 {
            let mut prepared = self.prepared.lock();
            let tombstones = self.fit_within(&mut prepared, stopped, work.budget)?;
            if let Some((tombstones, own)) = tombstones.zip(prepared.as_ref()) {
                tracing::info!(revision = { own.last().main }, "converts only the changes after the preparation");
                return own.convert((state, wanted(stopped)), tombstones, self.source(stopped, work));
            }
            drop(prepared);
            // The chosen log may lack the uncommitted entries.
            self.prepare(stopped, stopped.committed.0, work)?;
        }
        anyhow::bail!("a new preparation does not fit the files that it was made from")
    }

    /// If the preparation begins another member's state: its last revision, and the tombstones for [`Self::adopt`].
    pub(super) fn begins(&self, wanted: Wanted<'_>) -> Result<Option<(Revision, Vec<Entry>)>> {
        let mut prepared = self.prepared.lock();
        let tombstones = self.fit(&mut prepared, wanted)?;
        Ok(prepared.as_ref().map(Prepared::last).zip(tombstones))
    }

    /// Writes another member's state, from the preparation and the later chunks of `theirs`, which are on this disk.
    pub(super) fn adopt(&self, state: (u64, Wanted<'_>), tombstones: Vec<Entry>, theirs: &Manifest) -> Result<()> {
        let source = |after: Revision, sink: Sink<'_>| {
            let mut later = theirs.chunks.iter().filter(|chunk| chunk.last > after);
            later.try_for_each(|chunk| sink(snapshot::read_chunk(&self.directory.disk, STATES, chunk)?))
        };
        self.prepared.lock().as_ref().context("the preparation is gone")?.convert(state, tombstones, source)
    }

    /// Makes the preparation's database the member's, at the chosen `state`. Without that, the member builds one.
    pub(super) fn install(&self, state: Option<u64>) -> Result<()> {
        let (disk, prepared) = (&self.directory.disk, self.prepared.lock().take());
        let finish = |prepared: Prepared| match state {
            Some(state) => prepared.finish(&snapshot::read_manifest(disk, &join(STATES, &state_file(state)))?),
            None => prepared.close().map(|_| false),
        };
        match prepared.map_or(Ok(false), finish) {
            Ok(true) => std::fs::rename(disk.resolve(&join(STATES, STORE)), disk.resolve(STORE_DIR))?,
            Ok(false) => {}
            Err(why) => self.set_aside(None, &why)?,
        }
        Prepared::discard(disk)
    }

    /// Closes the preparation; returns the heads of its records.
    pub(super) fn close(&self) -> Result<Vec<Head>> {
        self.prepared.lock().take().context("the preparation cannot be read")?.close()
    }

    /// The tombstones with which the preparation begins a state; `None` if there is none, or none any more.
    fn fit(&self, prepared: &mut Option<Prepared>, wanted: Wanted<'_>) -> Result<Option<Vec<Entry>>> {
        match prepared.as_ref().map(|prepared| prepared.fit(wanted)).transpose() {
            Err(why) => self.set_aside(prepared.take(), &why).map(|()| None),
            fits => fits,
        }
    }

    /// Like [`Self::fit`] for a member's own state; it also sets a preparation aside that would exceed the budget.
    fn fit_within(
        &self,
        prepared: &mut Option<Prepared>,
        stopped: &Stopped,
        budget: &Budget,
    ) -> Result<Option<Vec<Entry>>> {
        if let Some(last) = prepared.as_ref().map(Prepared::last) {
            let lacking = &stopped.retained[stopped.retained.partition_point(|record| record.revision <= last)..];
            if !budget.allows_extension(prepared::tally(lacking))? {
                self.set_aside(prepared.take(), &anyhow!("with the later records, it would exceed its disk space"))?;
            }
        }
        self.fit(prepared, wanted(stopped))
    }

    fn set_aside(&self, prepared: Option<Prepared>, why: &anyhow::Error) -> Result<()> {
        tracing::warn!(why = format!("{why:#}"), "the preparation is set aside, and all data is converted");
        // An error of the close does not matter: the files are deleted next.
        drop(prepared.map(Prepared::close));
        Prepared::discard(&self.directory.disk)
    }

    fn source(&self, stopped: &Stopped, work: Work<'_>) -> impl FnOnce(Revision, Sink<'_>) -> Result<()> {
        move |after, sink: Sink<'_>| {
            let (all, mut done) = (stopped.retained.iter().rev().take_while(|it| it.revision > after).count(), 0);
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
