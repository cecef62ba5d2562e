//! Restores the state from a snapshot before the open needs it: at a start on all cores, while the WAL is still being read;
//! during a fetch, while later chunks are still arriving. It only reads, and leaves every error to the open.

use super::{SNAP_DIR, Settings, folder};
use crate::limits::{INDEX_RECORD_BYTES, PRELOAD_THREAD_BYTES};
use crate::storage::disk::RealDisk;
use crate::storage::store::budget::MemoryBudget;
use mechi_core::apply::state::State;
use mechi_core::outcome::Fatal;
use mechi_core::restore;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, read_chunk};
use mechi_core::store::block::Entry;
use std::sync::mpsc::sync_channel;
use std::{fmt, thread};

/// Records that are restored before other threads may run.
const TURN_RECORDS: usize = 32;

/// A snapshot and its state.
pub struct Preloaded {
    manifest: Manifest,
    state: State,
}

impl Preloaded {
    /// Restores the state from the records of each chunk, in the manifest's order; `None` if one is damaged or missing.
    pub fn from_chunks(
        manifest: &Manifest,
        mut chunks: impl Iterator<Item = Result<Vec<Entry>, Fatal>>,
    ) -> Option<Self> {
        let mut rest = Vec::new().into_iter();
        let state = restore::from_chunks(manifest, || {
            mechi_bulk::give_way();
            if rest.as_slice().is_empty() {
                let Some(entries) = chunks.next().transpose()? else { return Ok(None) };
                rest = entries.into_iter();
            }
            Ok(Some(rest.by_ref().take(TURN_RECORDS).collect()))
        });
        Some(Self { state: state.ok()?, manifest: manifest.clone() })
    }

    /// The snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The state, if it is that of this snapshot.
    pub fn state_of(self, manifest: &Manifest) -> Option<State> {
        (self.manifest == *manifest).then_some(self.state)
    }
}

impl fmt::Debug for Preloaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the state of {}", self.manifest.name())
    }
}

/// Whether the snapshot's state fits into the budget without a database, beside `used` bytes.
pub fn fits(manifest: &Manifest, budget: MemoryBudget, used: u64) -> bool {
    let bytes = manifest.tally.records.saturating_mul(INDEX_RECORD_BYTES).saturating_add(manifest.tally.bytes);
    bytes.saturating_add(used) <= budget.near()
}

/// Loads the newest snapshot if the open will most likely begin with it.
pub(super) fn newest(settings: &Settings, disk: &RealDisk) -> Option<Preloaded> {
    let manifest = snapshot::list(disk, SNAP_DIR).ok()?.0.pop()?;
    let budget = MemoryBudget { limit: settings.resident_bytes };
    if !fits(&manifest, budget, 0) || !folder::stores(&disk.resolve("member")).ok()?.is_empty() {
        return None;
    }
    let affordable = usize::try_from(settings.resident_bytes / PRELOAD_THREAD_BYTES).ok()?;
    let threads = thread::available_parallelism().ok()?.get().min(affordable).min(manifest.chunks.len()).max(1);
    thread::scope(|scope| {
        let start = |first| {
            let (decoded, receiver) = sync_channel(1);
            let mut chunks = manifest.chunks.iter().skip(first).step_by(threads);
            scope.spawn(move || chunks.all(|chunk| decoded.send(read_chunk(disk, SNAP_DIR, chunk)).is_ok()));
            receiver
        };
        let receivers: Vec<_> = (0..threads).map(start).collect();
        Preloaded::from_chunks(&manifest, receivers.iter().cycle().map_while(|receiver| receiver.recv().ok()))
    })
}
