//! Restores the state from the newest snapshot on all cores, while the log is still being read.

use super::{SNAP_DIR, Settings, folder};
use crate::limits::{INDEX_RECORD_BYTES, PRELOAD_THREAD_BYTES};
use crate::storage::disk::RealDisk;
use crate::storage::store::budget::MemoryBudget;
use mechi_core::apply::state::State;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, read_chunk};
use mechi_core::store::restore;
use std::sync::mpsc::sync_channel;
use std::thread;

/// Records that are restored before other threads may run.
const TURN_RECORDS: usize = 32;

/// A snapshot and its state.
pub(super) struct Preloaded {
    pub(super) manifest: Manifest,
    pub(super) state: State,
}

/// Loads the newest snapshot if the open will most likely begin with it. It only reads, and leaves every error to the open.
pub(super) fn preload(settings: &Settings, disk: &RealDisk) -> Option<Preloaded> {
    let manifest = snapshot::list(disk, SNAP_DIR).ok()?.0.pop()?;
    let bytes = manifest.tally.records.saturating_mul(INDEX_RECORD_BYTES).saturating_add(manifest.tally.bytes);
    let fits = bytes <= MemoryBudget { limit: settings.resident_bytes }.near();
    if !fits || !folder::stores(&disk.resolve("member")).ok()?.is_empty() {
        return None;
    }
    let affordable = usize::try_from(settings.resident_bytes / PRELOAD_THREAD_BYTES).ok()?;
    let threads = thread::available_parallelism().ok()?.get().min(affordable).min(manifest.chunks.len()).max(1);
    let state = thread::scope(|scope| {
        let start = |first| {
            let (decoded, receiver) = sync_channel(1);
            let mut chunks = manifest.chunks.iter().skip(first).step_by(threads);
            scope.spawn(move || chunks.all(|chunk| decoded.send(read_chunk(disk, SNAP_DIR, chunk)).is_ok()));
            receiver
        };
        let receivers: Vec<_> = (0..threads).map(start).collect();
        let mut in_order = receivers.iter().cycle().map_while(|receiver| receiver.recv().ok());
        let mut rest = Vec::new().into_iter();
        restore::from_chunks(&manifest, || {
            mechi_bulk::give_way();
            if rest.as_slice().is_empty() {
                let Some(entries) = in_order.next().transpose()? else { return Ok(None) };
                rest = entries.into_iter();
            }
            Ok(Some(rest.by_ref().take(TURN_RECORDS).collect()))
        })
    });
    Some(Preloaded { state: state.ok()?, manifest })
}
