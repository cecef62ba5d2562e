//! Reads the files of the kept snapshots back from the disk, and plans the [repair](super::repairs) of damaged ones.
//!
//! A failed check does not always prove damage: the process may lack a file descriptor, or the snapshot may have been
//! removed on purpose. Such a file needs no repair, but it does not count as intact either.

use super::repairs::ANY_INDEX;
use super::{Host, Keeper};
use crate::disk::{Disk, join};
use crate::snapshot::chunk::Chunk;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::{self, Damage};
use std::io::ErrorKind;

impl<D: Disk> Keeper<D> {
    /// Checks the manifest or the chunk with this name.
    pub fn check_file(&mut self, host: &impl Host, name: &str) {
        let mut chunks = self.snapshots.iter().flat_map(|manifest| &manifest.chunks);
        match chunks.find(|chunk| chunk.name() == name).copied() {
            Some(chunk) => self.check_chunk(host, &chunk),
            None => self.check_manifest(host, name),
        };
    }

    /// Checks the newest manifest. It must be intact, because a request for a new snapshot reuses the newest one if no
    /// entry has been applied since.
    pub fn check_newest_manifest(&mut self, host: &impl Host) {
        if let Some(name) = self.snapshots.last().map(Manifest::name) {
            self.check_manifest(host, &name);
        }
    }

    /// Checks a manifest, and plans its repair if it is damaged. Returns whether it is known to be intact.
    pub fn check_manifest(&mut self, host: &impl Host, name: &str) -> bool {
        let path = join(&self.files.snapshots, name);
        self.files.disk.uncache(&path);
        let Err(error) = snapshot::read_manifest(&self.files.disk, &path) else { return true };

        self.handle_failed_check(host, Damage { path, error }, |manifest| manifest.name() == name);
        false
    }

    /// Checks a chunk, and plans its repair if it is damaged. Returns whether it is known to be intact.
    pub fn check_chunk(&mut self, host: &impl Host, chunk: &Chunk) -> bool {
        let Err(error) = snapshot::scrub_chunk(&self.files.disk, &self.files.snapshots, chunk) else { return true };

        let path = join(&self.files.snapshots, &chunk.name());
        self.handle_failed_check(host, Damage { path, error }, |manifest| manifest.chunks.contains(chunk));
        false
    }

    /// Checks all files of the newest snapshot. Returns whether it is known to be intact.
    pub(super) fn check_newest_snapshot(&mut self, host: &impl Host) -> bool {
        let Some(newest) = self.snapshots.last().cloned() else { return false };
        self.check_manifest(host, &newest.name()) && newest.chunks.iter().all(|chunk| self.check_chunk(host, chunk))
    }

    /// Handles a failed check. Plans a repair if the error proves damage and the file belongs to a kept snapshot, as
    /// determined by `has_file`.
    fn handle_failed_check(&mut self, host: &impl Host, damage: Damage, has_file: impl Fn(&Manifest) -> bool) {
        if host.may_have_deleted_snapshots() {
            self.forget_deleted_snapshots();
        }
        if host.proves_damage(&damage.error) && self.snapshots.iter().any(has_file) {
            self.plan_snapshot_repair(host, damage, ANY_INDEX);
        }
    }

    /// Forgets the older snapshots that another thread has deleted on a full disk. That thread deletes manifests before
    /// chunks, so checking the manifests is enough.
    fn forget_deleted_snapshots(&mut self) {
        let Some(newest) = self.snapshots.pop() else { return };

        let files = &self.files;
        let is_deleted = |manifest: &Manifest| {
            let opened = files.disk.open(&join(&files.snapshots, &manifest.name()));
            opened.is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        self.snapshots.retain(|older| !is_deleted(older));
        self.snapshots.push(newest);
    }
}
