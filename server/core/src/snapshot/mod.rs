//! Snapshots: the format in which a state is exchanged, with peers, backups and older versions.
//!
//! A snapshot is a [`manifest`] that lists compressed [`chunk`]s in revision order. A running member keeps none: it
//! [`stream`]s one from a pinned checkpoint. Snapshots lie in a folder only during a takeover, and in the data
//! directory of an older version. [`build`] writes such a folder, and this file reads it.
//!
//! Invariant: in a folder, a manifest exists only while all its chunks do. It is written last, and removed first.

pub mod chunk;
pub mod manifest;
pub mod build;
pub mod stream;

use crate::disk::own_files::{self, Folder};
use crate::disk::{self, Disk, File, join};
use crate::outcome::Fatal;
use crate::store::entry::Entry;
use chunk::Chunk;
use manifest::Manifest;
use std::io::ErrorKind;

/// Reads all manifests in `dir`, oldest first. Also returns an error for each damaged one. A missing
/// folder has none.
///
/// # Errors
///
/// [`Fatal::Io`] if the directory cannot be listed.
pub fn list<D: Disk>(disk: &D, dir: &str) -> Result<(Vec<Manifest>, Vec<Fatal>), Fatal> {
    let names = match disk.list(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(disk::fatal(format!("list {dir}")))?,
    };

    let mut manifests = Vec::new();
    let mut damaged = Vec::new();
    for name in names.iter().filter(|name| own_files::is_manifest(name)) {
        match read_manifest(disk, &join(dir, name)) {
            Ok(manifest) => manifests.push(manifest),
            Err(error) => damaged.push(error),
        }
    }

    manifests.sort_by_key(|manifest| (manifest.index(), manifest.term()));
    Ok((manifests, damaged))
}

/// Reads one manifest.
///
/// # Errors
///
/// [`Fatal::Io`], or any error of [`Manifest::decode`].
pub fn read_manifest<D: Disk>(disk: &D, path: &str) -> Result<Manifest, Fatal> {
    let bytes = disk::read(disk, path).map_err(disk::fatal(format!("read {path}")))?;
    Manifest::decode(&bytes, path)
}

/// Checks a chunk or a manifest by its own CRC.
///
/// # Errors
///
/// [`Fatal::Io`], [`Fatal::Corrupt`], or any error of [`Manifest::decode`].
pub fn check_file<D: Disk>(disk: &D, path: &str) -> Result<(), Fatal> {
    if path.ends_with(chunk::SUFFIX) { chunk::check_named(disk, path) } else { read_manifest(disk, path).map(drop) }
}

/// Finds the newest snapshot without a damaged chunk. Also returns an error for each damaged manifest, and for each
/// newer snapshot that was skipped because of a damaged chunk.
pub fn newest_verified<D: Disk>(disk: &D, dir: &str) -> Result<(Option<Manifest>, Vec<Fatal>), Fatal> {
    let (manifests, mut damaged) = list(disk, dir)?;
    for manifest in manifests.into_iter().rev() {
        match verify(disk, dir, &manifest) {
            Ok(()) => return Ok((Some(manifest), damaged)),
            Err(error) => damaged.push(error),
        }
    }
    Ok((None, damaged))
}

/// Reads every chunk of a snapshot and checks its CRC.
///
/// # Errors
///
/// [`Fatal::Corrupt`] or [`Fatal::Io`] for the first damaged chunk.
pub fn verify<D: Disk>(disk: &D, dir: &str, manifest: &Manifest) -> Result<(), Fatal> {
    for chunk in &manifest.chunks {
        chunk::check_file(chunk, disk, &join(dir, &chunk.name()))?;
    }
    Ok(())
}

/// Makes an existing snapshot durable: its files and their names.
///
/// A process that was killed between a rename and the sync of the directory leaves a snapshot that may be only in the
/// page cache: it can be read, and is lost with the next power cut.
///
/// # Errors
///
/// [`Fatal::Io`]. The snapshot may then be lost.
pub fn make_durable<D: Disk>(disk: &D, dir: &str, manifest: &Manifest) -> Result<(), Fatal> {
    for name in manifest.file_names() {
        let path = join(dir, &name);
        let synced = disk.open(&path).and_then(|file| file.sync());
        synced.map_err(disk::fatal(format!("sync {path}")))?;
    }
    disk.sync_dir(dir).map_err(disk::fatal(format!("sync {dir}")))
}

/// Reads the records of one chunk.
///
/// # Errors
///
/// [`Fatal::Corrupt`] or [`Fatal::Io`].
pub fn read_chunk<D: Disk>(disk: &D, dir: &str, chunk: &Chunk) -> Result<Vec<Entry>, Fatal> {
    let path = join(dir, &chunk.name());
    let bytes = disk::read(disk, &path).map_err(disk::fatal(format!("read {path}")))?;
    chunk::decode_with(chunk, &bytes, &path, || disk.give_way())
}

/// Removes all snapshots in `dir`. A file that cannot be removed stays, and so do the chunks if that is a manifest.
///
/// # Errors
///
/// A failed sync.
pub fn remove_all<D: Disk>(disk: &D, dir: &str) -> Result<(), Fatal> {
    let manifests = own_files::remove_all(disk, Folder::Snapshots, dir, own_files::is_manifest);
    if manifests.bytes > 0 {
        disk.sync_dir(dir).map_err(disk::fatal(format!("sync {dir}")))?;
    }
    if !manifests.has_failed {
        own_files::remove_all(disk, Folder::Snapshots, dir, |_| true);
    }
    Ok(())
}
