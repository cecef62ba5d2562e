//! Copies a snapshot from another member, one file in each step.
//!
//! Each chunk is verified and made durable. The manifest comes last, so a crash never leaves a manifest without its
//! chunks.

use super::event::Event;
use crate::config::options::STORE_SPARE_BYTES;
use crate::hardware::SNAP_DIR;
use crate::hardware::machine::Machine;
use crate::process::Process;
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::disk::{self, Disk};
use crate::tested_core::keeper::FetchSpace;
use crate::tested_core::snapshot::chunk::Chunk;
use crate::tested_core::snapshot::manifest::Manifest;
use crate::tested_core::snapshot::{self, chunk};
use crate::tested_core::types::Index;
use std::io;

#[derive(Clone, Debug)]
pub(super) struct Fetch {
    pub(super) source: Source,
    /// The index of the snapshot.
    pub(super) index: Index,
    /// `None` before the first step.
    pub(super) manifest: Option<Manifest>,
    /// Whether the receiver must keep room for a later snapshot.
    pub(super) keeps_reserves: bool,
    pub(super) fetched_chunks: usize,
}

/// The process that serves a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) member: u64,
    pub(super) life: u64,
}

impl Source {
    /// The event that tells the source whether `receiver` has received the snapshot.
    pub(super) fn result_event(self, receiver: u64, ok: bool) -> Event {
        Event::Taken { member: self.member, life: self.life, to: receiver, ok }
    }
}

/// The state of a fetch or of a repair after a step. The discriminant is part of the hash of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Ongoing = 0,
    Complete = 1,
    Failed = 2,
}

impl Fetch {
    pub(super) fn new(source: Source, index: Index) -> Self {
        Self { source, index, manifest: None, keeps_reserves: false, fetched_chunks: 0 }
    }

    /// Makes room for the next step. Returns whether there is enough for the rest of the snapshot, its database, and
    /// the WAL segment of the next start.
    pub(super) fn make_room(&self, source: &Process, receiver: &Machine) -> bool {
        let Machine { disk, space, .. } = receiver;
        let Some(manifest) = self.manifest.as_ref().or(source.snapshot_at(self.index)) else { return true };
        let Some(free_bytes) = space.free_bytes(disk) else { return true };

        let is_missing = |chunk: &&Chunk| disk.open(&disk::join(SNAP_DIR, &chunk.name())).is_err();
        let missing: Vec<Chunk> = manifest.chunks[self.fetched_chunks..].iter().filter(is_missing).copied().collect();
        let reserve_bytes = STORE_SPARE_BYTES + source.options.first_segment_reserve();
        let is_first_step = self.manifest.is_none();
        let measure = if self.keeps_reserves && is_first_step { FetchSpace::keeping_reserves } else { FetchSpace::new };
        let need = measure(manifest.bytes(), &missing, space.database_bytes(), reserve_bytes);

        let Some(release_bytes) = need.ballast_to_release(free_bytes, space.ballast_bytes()) else { return false };
        space.resize_ballast(disk, space.ballast_bytes() - release_bytes)
    }

    /// Copies the next file to `target`. The fetch fails if the source has no intact copy.
    ///
    /// # Errors
    ///
    /// Fails if a write to `target` has failed.
    pub(super) fn copy_next_file(&mut self, source: &Process, target: &SimDisk) -> io::Result<Progress> {
        if self.manifest.is_none() {
            self.manifest = source.snapshot_at(self.index).cloned();
        }
        let Some(manifest) = &self.manifest else { return Ok(Progress::Failed) };
        let Some(chunk) = manifest.chunks.get(self.fetched_chunks) else { return write_manifest(manifest, target) };

        let path = disk::join(SNAP_DIR, &chunk.name());
        let read_intact =
            |from: &SimDisk| disk::read(from, &path).ok().filter(|bytes| chunk::check(chunk, bytes, &path).is_ok());

        // Snapshots share chunks, so the target may already have this one.
        if read_intact(target).is_none() {
            let Some(bytes) = read_intact(&source.disk) else { return Ok(Progress::Failed) };
            disk::write_atomic(target, &path, &bytes)?;
        }

        self.fetched_chunks += 1;
        Ok(Progress::Ongoing)
    }
}

fn write_manifest(manifest: &Manifest, target: &SimDisk) -> io::Result<Progress> {
    // Verify all chunks again. During the fetch, the receiver's keeper may have deleted one of its own snapshots,
    // including a chunk that this snapshot shares.
    if snapshot::verify(target, SNAP_DIR, manifest).is_err() {
        return Ok(Progress::Failed);
    }

    disk::write_atomic(target, &disk::join(SNAP_DIR, &manifest.name()), &manifest.encode())?;
    Ok(Progress::Complete)
}
