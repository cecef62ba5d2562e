//! Snapshots: the durable copy of the state that allows the WAL to be trimmed.
//!
//! A snapshot is a [`manifest`] that lists immutable, compressed [`chunk`]s in revision order. [`build`] makes one from
//! a checkpoint of the database, while writes go on. Most old records do not change between two snapshots, so a
//! snapshot shares those chunks with its predecessor. This file reads, checks and removes the snapshots in a folder.
//!
//! Invariant: a manifest exists only while all its chunks do. The manifest is written last, and removed first.

pub mod chunk;
pub mod manifest;
pub mod build;
pub(crate) mod carve;

use crate::disk::own_files::{self, Folder};
use crate::disk::{self, Disk, File, join};
use crate::outcome::Fatal;
use crate::store::entry::Entry;
use crate::types::{Index, Revision, Term};
use chunk::Chunk;
use manifest::Manifest;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use thiserror::Error as ThisError;

/// The reason why no snapshot was made.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The disk is full. Nothing is lost, and the log is unchanged.
    #[error("{0}")]
    Full(std::io::Error),
    /// This member can no longer be trusted.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

impl From<std::io::Error> for Error {
    fn from(source: std::io::Error) -> Self {
        if disk::is_full(&source) {
            Self::Full(source)
        } else {
            Self::Fatal(Fatal::Io { context: "write a snapshot".into(), source })
        }
    }
}

/// A file that has failed a check.
#[derive(Debug)]
pub struct Damage {
    /// The file's path.
    pub path: String,
    /// What is wrong with it.
    pub error: Fatal,
}

/// Reads all manifests in `dir`, oldest first. Also returns an error for each damaged one.
///
/// # Errors
///
/// [`Fatal::Io`] if the directory cannot be listed.
pub fn list<D: Disk>(disk: &D, dir: &str) -> Result<(Vec<Manifest>, Vec<Fatal>), Fatal> {
    let names = disk.list(dir).map_err(disk::fatal(format!("list {dir}")))?;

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

/// Checks every manifest in `dir` and each of their chunks, and returns all damage.
///
/// `recorded` is the snapshot that the WAL has recorded last. Its manifest must be there, unless a newer one is.
///
/// # Errors
///
/// [`Fatal::Io`] if the directory exists and cannot be listed.
pub fn all_damage<D: Disk>(disk: &D, dir: &str, recorded: Option<(Index, Term)>) -> Result<Vec<Damage>, Fatal> {
    let mut names = match disk.list(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(disk::fatal(format!("list {dir}")))?,
    };
    names.retain(|name| own_files::is_manifest(name));

    // Add the missing manifest to the list, so that the loop below fails to read it and reports it as damage.
    if let Some(missing) = missing_manifest(&names, recorded) {
        names.push(missing);
    }

    let mut damaged = Vec::new();
    let mut checked_chunks = BTreeSet::new();
    for name in &names {
        let path = join(dir, name);
        let manifest = match read_manifest(disk, &path) {
            Ok(manifest) => manifest,
            Err(error) => {
                damaged.push(Damage { path, error });
                continue;
            }
        };

        for chunk in &manifest.chunks {
            // Snapshots share chunks, and each is checked once.
            let is_new = checked_chunks.insert(chunk.name());
            let path = join(dir, &chunk.name());
            if is_new && let Err(error) = chunk::check_file(chunk, disk, &path) {
                damaged.push(Damage { path, error });
            }
        }
    }
    Ok(damaged)
}

/// The name of the `recorded` snapshot's manifest, if neither it nor a newer one is among the file `names`.
pub fn missing_manifest(names: &[String], recorded: Option<(Index, Term)>) -> Option<String> {
    let (index, term) = recorded?;
    let wanted = manifest::name(index, term);

    // The names of manifests sort by age.
    let is_covered = names.iter().any(|name| own_files::is_manifest(name) && *name >= wanted);
    if is_covered { None } else { Some(wanted) }
}

/// Checks a chunk's file on the disk itself, by dropping it from the page cache first.
///
/// # Errors
///
/// [`Fatal::Corrupt`] or [`Fatal::Io`].
pub fn scrub_chunk<D: Disk>(disk: &D, dir: &str, chunk: &Chunk) -> Result<(), Fatal> {
    let path = join(dir, &chunk.name());
    disk.uncache(&path);
    chunk::check_file(chunk, disk, &path)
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
    newest_verified_above(disk, dir, 0)
}

/// Like [`newest_verified`], but reads the chunks only of snapshots above `index`. For older snapshots, it just checks
/// the lengths of their files.
pub(crate) fn newest_verified_above<D: Disk>(
    disk: &D,
    dir: &str,
    index: Index,
) -> Result<(Option<Manifest>, Vec<Fatal>), Fatal> {
    let (manifests, mut damaged) = list(disk, dir)?;
    for manifest in manifests.into_iter().rev() {
        let verdict = if manifest.index() > index {
            verify(disk, dir, &manifest)
        } else {
            chunk::check_lengths(&manifest.chunks, disk, dir)
        };
        match verdict {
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

/// Reads a snapshot's records, chunk by chunk in revision order.
#[derive(Debug)]
pub struct Reader<'a, D> {
    disk: &'a D,
    dir: &'a str,
    manifest: &'a Manifest,
    next: usize,
}

impl<'a, D: Disk> Reader<'a, D> {
    /// Reads the snapshot that `manifest` describes.
    pub fn new(disk: &'a D, dir: &'a str, manifest: &'a Manifest) -> Self {
        Self { disk, dir, manifest, next: 0 }
    }

    /// Returns the next chunk's records; `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if [`read_chunk`] fails.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<Entry>>, Fatal> {
        let Some(chunk) = self.manifest.chunks.get(self.next) else { return Ok(None) };
        self.next += 1;
        read_chunk(self.disk, self.dir, chunk).map(Some)
    }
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

/// Reads the records in `revisions` from the newest snapshot in which that range is intact. Returns an empty list if
/// there is no such snapshot.
pub fn salvage<D: Disk>(disk: &D, dir: &str, revisions: RangeInclusive<Revision>) -> Vec<Entry> {
    let (manifests, _) = list(disk, dir).unwrap_or_default();
    manifests.iter().rev().find_map(|manifest| read_range(disk, dir, manifest, &revisions).ok()).unwrap_or_default()
}

/// Reads the records among `revisions` from one snapshot.
fn read_range<D: Disk>(
    disk: &D,
    dir: &str,
    manifest: &Manifest,
    revisions: &RangeInclusive<Revision>,
) -> Result<Vec<Entry>, Fatal> {
    let mut entries = Vec::new();
    for chunk in &manifest.chunks {
        let overlaps = chunk.first <= *revisions.end() && *revisions.start() <= chunk.last;
        if overlaps {
            let all = read_chunk(disk, dir, chunk)?;
            entries.extend(all.into_iter().filter(|entry| revisions.contains(&entry.revision)));
        }
    }
    Ok(entries)
}

/// Removes the files of snapshots in `dir` that no manifest in `keep` needs, temporary ones included. The removal is
/// durable. Returns the freed bytes.
///
/// # Errors
///
/// A failed sync. It is no error if a file cannot be removed.
pub fn collect_garbage<D: Disk>(disk: &D, dir: &str, keep: &[&Manifest]) -> Result<u64, Fatal> {
    collect_unpinned_garbage(disk, dir, keep, &|_| false)
}

/// Like [`collect_garbage`], but keeps the `pinned` files, which are being transferred to or from another member.
///
/// `pinned` is called right before each removal, since a file may be pinned at any time.
pub fn collect_unpinned_garbage<D: Disk>(
    disk: &D,
    dir: &str,
    keep: &[&Manifest],
    pinned: &dyn Fn(&str) -> bool,
) -> Result<u64, Fatal> {
    let sync_dir = || disk.sync_dir(dir).map_err(disk::fatal(format!("sync {dir}")));

    let mut kept: BTreeSet<String> = keep.iter().flat_map(|manifest| manifest.file_names()).collect();
    let mut garbage = disk.list(dir).inspect_err(|error| disk.report_failed_cleanup(error)).unwrap_or_default();
    garbage.retain(|name| Folder::Snapshots.owns(name) && !kept.contains(name));
    let (manifests, others): (Vec<_>, Vec<_>) = garbage.into_iter().partition(|name| own_files::is_manifest(name));

    // A manifest must not exist without its chunks. So remove the manifests first, and make that durable. If a manifest
    // cannot be removed, keep its chunks too.
    let mut freed_bytes = 0;
    for name in &manifests {
        if pinned(name) {
            continue;
        }
        let removal = own_files::remove(disk, Folder::Snapshots, dir, name);
        freed_bytes += removal.bytes;
        if removal.has_failed
            && let Ok(remaining) = read_manifest(disk, &join(dir, name))
        {
            kept.extend(remaining.chunks.iter().map(Chunk::name));
        }
    }
    if !manifests.is_empty() {
        sync_dir()?;
    }

    for name in &others {
        if !kept.contains(name) && !pinned(name) {
            freed_bytes += own_files::remove(disk, Folder::Snapshots, dir, name).bytes;
        }
    }
    if !others.is_empty() {
        sync_dir()?;
    }
    Ok(freed_bytes)
}
