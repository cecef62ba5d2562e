//! The transfer of a snapshot to a lagging member: it fetches file by file, verifies each and makes it durable, the
//! manifest last.
//!
//! The member is then stopped and opened again as usual, and finds a snapshot that is newer than its log.

use super::machine::{Machine, SNAP_DIR, StoreLoss};
use super::network::Link;
use super::options::STORE_SPARE_BYTES;
use super::process::{Process, say_io};
use super::volume::Volume;
use super::world::{End, Event, World};
use crate::tested_core::disk;
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::keeper::bytes_to_install;
use crate::tested_core::snapshot::manifest::Manifest;
use crate::tested_core::snapshot::{self, chunk};
use crate::tested_core::types::{Index, Term};
use std::io;

/// A transfer.
#[derive(Clone, Debug)]
pub(super) struct Fetch {
    /// The sender.
    pub(super) from: u64,
    /// The number of the sender's process.
    pub(super) life: u64,
    index: Index,
    /// The snapshot, once the transfer has begun.
    pub(super) manifest: Option<Manifest>,
    /// The fetched files.
    done: usize,
}

impl Fetch {
    /// The transfer of the snapshot at `index` from the process `life` of member `from`.
    pub(super) fn new(from: u64, life: u64, index: Index) -> Self {
        Self { from, life, index, manifest: None, done: 0 }
    }

    /// Makes room for the rest of the snapshot and for its database; returns whether there is enough.
    fn make_room(&self, source: &Process, own: &SimDisk, volume: &Volume) -> bool {
        let Some(manifest) = self.manifest.as_ref().or(source.snapshot_at(self.index)) else { return true };
        let missing = manifest.chunks[self.done..].iter().map(|chunk| u64::from(chunk.file_bytes)).sum();
        volume.make_way(own, bytes_to_install(manifest.bytes(), missing, volume.database()) + STORE_SPARE_BYTES)
    }

    /// Fetches the next file; returns whether it was the last one, or `None` if it is not available.
    ///
    /// - Errors: those of the receiver's disk.
    pub(super) fn next(&mut self, source: &Process, own: &SimDisk) -> io::Result<Option<bool>> {
        if self.manifest.is_none() {
            self.manifest = source.snapshot_at(self.index).cloned();
        }
        let Some(manifest) = &self.manifest else { return Ok(None) };
        let Some(chunk) = manifest.chunks.get(self.done) else {
            // The keeper may have given up a snapshot of its own that had one of the chunks.
            if snapshot::verify(own, SNAP_DIR, manifest).is_err() {
                return Ok(None);
            }
            let path = disk::join(SNAP_DIR, &manifest.name());
            return disk::write_atomic(own, &path, &manifest.encode()).map(|()| Some(true));
        };
        let path = disk::join(SNAP_DIR, &chunk.name());
        let whole = |bytes: &[u8]| chunk::check(chunk, bytes, &path).is_ok();
        // Snapshots share chunks: an existing intact one is not fetched again.
        if !disk::read(own, &path).is_ok_and(|bytes| whole(&bytes)) {
            let bytes = disk::read(source.disk(), &path).ok().filter(|bytes| whole(bytes));
            let Some(bytes) = bytes else { return Ok(None) };
            disk::write_atomic(own, &path, &bytes)?;
        }
        self.done += 1;
        Ok(Some(false))
    }
}

impl World {
    /// The leader offers a snapshot over the network.
    pub(super) fn offer(&mut self, from: u64, to: u64, index: Index, term: Term) {
        let life = self.nodes[&from].life;
        self.log.event(self.now, &[40, from, to, index], || {
            format!("  {from} offers snapshot {index} of term {term} to {to}")
        });
        let delay = self.network.delay();
        let cut = self.network.is_cut(Link { from, to }) || self.network.is_cut(Link { from: to, to: from });
        let node = self.nodes.get_mut(&to).expect("a member");
        let taken = node.process.as_mut().filter(|_| !cut && node.fetch.is_none() && node.stopped.is_none());
        let Some(process) = taken else {
            self.after(delay, Event::Taken { member: from, life, to, ok: false });
            return;
        };
        process.fetching = true;
        node.fetch = Some(Fetch::new(from, life, index));
        let event = Event::Fetch { member: to, life: node.life };
        self.after(delay, event);
    }

    /// Fetches the next file.
    pub(super) fn fetch(&mut self, member: u64, life: u64) -> Result<(), String> {
        if !self.is_alive(member, life) {
            return Ok(());
        }
        let Some(mut fetch) = self.node(member).fetch.take() else { return Ok(()) };
        let (from, index) = (fetch.from, fetch.index);
        let link = Link { from, to: member };
        let source = self.nodes[&from].process.as_ref().filter(|_| {
            self.nodes[&from].life == fetch.life
                && self.nodes[&from].stopped.is_none()
                && !self.network.is_cut(link)
                && !self.network.is_cut(Link { from: member, to: from })
        });
        let Machine { disk: own, volume, .. } = &self.nodes[&member].machine;
        let source = source.filter(|source| fetch.make_room(source, own, volume));
        let done = source.map_or(Ok(None), |source| fetch.next(source, own));
        let done = match done {
            // Without disk space the transfer is canceled, and its files are removed as garbage.
            Err(error) if disk::is_full(&error) => Ok(None),
            done => done.map_err(say_io("fetch a snapshot")),
        };
        // Tells the sender about the end of the transfer.
        self.node(member).fetch = Some(fetch.clone());
        let Some(done) = self.survives(member, done)? else { return Ok(()) };
        self.node(member).fetch = None;
        self.log.event(self.now, &[41, member, index, done.map_or(2, u64::from)], || {
            format!("  {member} fetches snapshot {index}: {done:?}")
        });
        let delay = self.network.delay() + self.options.fsync.max;
        match done {
            Some(false) => {
                self.node(member).fetch = Some(fetch);
                self.after(delay, Event::Fetch { member, life });
            }
            done => {
                self.after(delay, Event::Taken { member: from, life: fetch.life, to: member, ok: done.is_some() });
                if let Some(process) = &mut self.node(member).process {
                    process.fetching = false;
                }
                if done.is_some() {
                    self.installs += 1;
                    self.reopen(member)?;
                }
            }
        }
        Ok(())
    }

    /// Stops a process and opens it again, as after a transfer.
    pub(super) fn reopen(&mut self, member: u64) -> Result<(), String> {
        let how = if self.now.is_multiple_of(3) { End::Kill(StoreLoss::Unsealed) } else { End::Close };
        self.stop(member, how)?;
        let life = self.nodes[&member].life;
        let delay = self.options.fsync.max;
        self.after(delay, Event::Start { member, life });
        Ok(())
    }
}
