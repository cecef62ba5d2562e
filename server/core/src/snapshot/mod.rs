//! Snapshot files: the durable base below the log.
//!
//! A snapshot is a [`manifest`] with immutable, compressed [`chunk`]s in revision order. [`build`] makes one from a
//! checkpoint of the database, while writes go on. Unchanged chunks are shared with the predecessor after a check. Every
//! file is written under a temporary name, synced, renamed and read back; the manifest comes last.

pub mod build;
pub mod chunk;
pub mod manifest;

use crate::disk::own::{self, Folder};
use crate::disk::{self, Disk, File, join};
use crate::outcome::Fatal;
use crate::store::entry::Entry;
use crate::types::{Index, Revision, Term};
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
        match disk::is_full(&source) {
            true => Self::Full(source),
            false => Self::Fatal(Fatal::Io { context: "write a snapshot".into(), source }),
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

/// Reads all manifests of `dir`, oldest first. Also returns an error for each that is damaged.
///
/// - Errors: [`Fatal::Io`] if the directory cannot be listed.
pub fn list<D: Disk>(disk: &D, dir: &str) -> Result<(Vec<Manifest>, Vec<Fatal>), Fatal> {
    let (mut manifests, mut damaged) = (Vec::new(), Vec::new());
    let names = disk.list(dir).map_err(disk::fatal(format!("list {dir}")))?;
    for name in names.iter().filter(|name| own::is_manifest(name)) {
        let path = join(dir, name);
        match read_manifest(disk, &path) {
            Ok(manifest) => manifests.push(manifest),
            Err(error) => damaged.push(error),
        }
    }
    manifests.sort_by_key(|manifest| (manifest.index(), manifest.term()));
    Ok((manifests, damaged))
}

/// Reads one manifest; errors: [`Fatal::Io`], and those of [`Manifest::decode`].
pub fn read_manifest<D: Disk>(disk: &D, path: &str) -> Result<Manifest, Fatal> {
    Manifest::decode(&disk::read(disk, path).map_err(disk::fatal(format!("read {path}")))?, path)
}

/// Checks every manifest of `dir` and each of their chunks, and returns all damage. `recorded` is the snapshot that the log has
/// recorded last, whose manifest must be there unless a newer one is.
///
/// - Errors: [`Fatal::Io`] if the directory exists and cannot be listed.
pub fn all_damage<D: Disk>(disk: &D, dir: &str, recorded: Option<(Index, Term)>) -> Result<Vec<Damage>, Fatal> {
    let mut names = match disk.list(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(disk::fatal(format!("list {dir}")))?,
    };
    names.retain(|name| own::is_manifest(name));
    names.extend(missing_manifest(&names, recorded));
    let (mut damaged, mut checked) = (Vec::new(), BTreeSet::new());
    for path in names.iter().map(|name| join(dir, name)) {
        let chunks = read_manifest(disk, &path).map(|manifest| manifest.chunks).unwrap_or_else(|error| {
            damaged.push(Damage { path, error });
            Vec::new()
        });
        for chunk in chunks.iter().filter(|chunk| checked.insert(chunk.name())) {
            let path = join(dir, &chunk.name());
            damaged.extend(chunk::check_file(chunk, disk, &path).err().map(|error| Damage { path, error }));
        }
    }
    Ok(damaged)
}

/// The name of the `recorded` snapshot's manifest, if neither it nor a newer one is among the file `names`.
pub fn missing_manifest(names: &[String], recorded: Option<(Index, Term)>) -> Option<String> {
    let wanted = recorded.map(|(index, term)| manifest::name(index, term))?;
    names.iter().all(|name| !own::is_manifest(name) || *name < wanted).then_some(wanted)
}

/// Checks a chunk's file as the disk has it, not as the page cache does; errors: see [`verify`].
pub fn scrub_chunk<D: Disk>(disk: &D, dir: &str, chunk: &chunk::Chunk) -> Result<(), Fatal> {
    let path = join(dir, &chunk.name());
    disk.uncache(&path);
    chunk::check_file(chunk, disk, &path)
}

/// Checks a chunk or a manifest by its own CRC; errors: see [`verify`].
pub fn check_file<D: Disk>(disk: &D, path: &str) -> Result<(), Fatal> {
    if path.ends_with(chunk::SUFFIX) { chunk::check_named(disk, path) } else { read_manifest(disk, path).map(drop) }
}

/// Finds the newest snapshot without a damaged chunk. Also returns an error for each damaged file.
pub fn newest_verified<D: Disk>(disk: &D, dir: &str) -> Result<(Option<Manifest>, Vec<Fatal>), Fatal> {
    newest_verified_above(disk, dir, 0)
}

/// Like [`newest_verified`], but of a snapshot at or below `index` it checks only that the files exist.
pub(crate) fn newest_verified_above<D: Disk>(
    disk: &D,
    dir: &str,
    index: Index,
) -> Result<(Option<Manifest>, Vec<Fatal>), Fatal> {
    let (manifests, mut damaged) = list(disk, dir)?;
    for manifest in manifests.into_iter().rev() {
        let check = if manifest.index() > index { verify } else { verify_lengths };
        match check(disk, dir, &manifest) {
            Ok(()) => return Ok((Some(manifest), damaged)),
            Err(error) => damaged.push(error),
        }
    }
    Ok((None, damaged))
}

/// Reads every chunk of a snapshot and checks its CRC.
///
/// - Errors: [`Fatal::Corrupt`] or [`Fatal::Io`] for the first damaged chunk.
pub fn verify<D: Disk>(disk: &D, dir: &str, manifest: &Manifest) -> Result<(), Fatal> {
    manifest.chunks.iter().try_for_each(|chunk| chunk::check_file(chunk, disk, &join(dir, &chunk.name())))
}

/// Like [`verify`], but checks only that each file exists with its length.
fn verify_lengths<D: Disk>(disk: &D, dir: &str, manifest: &Manifest) -> Result<(), Fatal> {
    manifest.chunks.iter().try_for_each(|chunk| chunk::check_presence(chunk, disk, &join(dir, &chunk.name())))
}

/// Makes an existing snapshot durable: its files and their names.
///
/// A process that was killed between a rename and the sync of the directory leaves a snapshot that may be only in the
/// page cache: it can be read, and is lost with the next power cut.
///
/// - Errors: [`Fatal::Io`]; the snapshot may then be lost.
pub fn make_durable<D: Disk>(disk: &D, dir: &str, manifest: &Manifest) -> Result<(), Fatal> {
    let names = manifest.chunks.iter().map(chunk::Chunk::name).chain([manifest.name()]);
    for path in names.map(|name| join(dir, &name)) {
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

    /// Returns the next chunk's records, `None` at the end; errors: see [`verify`].
    pub fn next_chunk(&mut self) -> Result<Option<Vec<Entry>>, Fatal> {
        let Some(chunk) = self.manifest.chunks.get(self.next) else { return Ok(None) };
        self.next += 1;
        read_chunk(self.disk, self.dir, chunk).map(Some)
    }
}

/// Reads the records of one chunk; errors: see [`verify`].
pub fn read_chunk<D: Disk>(disk: &D, dir: &str, chunk: &chunk::Chunk) -> Result<Vec<Entry>, Fatal> {
    let path = join(dir, &chunk.name());
    let bytes = disk::read(disk, &path).map_err(disk::fatal(format!("read {path}")))?;
    chunk::decode_with(chunk, &bytes, &path, || disk.give_way())
}

/// Reads the records among `revisions` from the newest snapshot that has them intact; none if there is no such snapshot.
pub fn salvage<D: Disk>(disk: &D, dir: &str, revisions: RangeInclusive<Revision>) -> Vec<Entry> {
    let read = |manifest: &Manifest| {
        let chunks = manifest.chunks.iter();
        let chunks = chunks.filter(|chunk| chunk.first <= *revisions.end() && *revisions.start() <= chunk.last);
        chunks.map(|chunk| read_chunk(disk, dir, chunk)).collect::<Result<Vec<_>, _>>().ok()
    };
    let manifests = list(disk, dir).map(|(manifests, _)| manifests).unwrap_or_default();
    let entries = manifests.iter().rev().find_map(read).into_iter().flatten().flatten();
    entries.filter(|entry| revisions.contains(&entry.revision)).collect()
}

/// Removes the files of snapshots in `dir` that no manifest in `keep` needs, temporary ones included.
///
/// - Returns: the freed bytes. The removal is durable.
/// - Errors: a failed sync. A file that cannot be removed stays.
pub fn collect_garbage<D: Disk>(disk: &D, dir: &str, keep: &[&Manifest]) -> Result<u64, Fatal> {
    collect_garbage_but(disk, dir, keep, &|_| false)
}

/// Like [`collect_garbage`], but keeps `pinned` files: another member fetches them, or this one does. `pinned` is
/// called right before each removal, since a file may be pinned at any time.
pub fn collect_garbage_but<D: Disk>(
    disk: &D,
    dir: &str,
    keep: &[&Manifest],
    pinned: &dyn Fn(&str) -> bool,
) -> Result<u64, Fatal> {
    let mut kept: BTreeSet<String> = keep.iter().map(|manifest| manifest.name()).collect();
    kept.extend(keep.iter().flat_map(|manifest| manifest.chunks.iter().map(chunk::Chunk::name)));

    let mut names = disk.list(dir).inspect_err(|error| disk.report_failed_cleanup(error)).unwrap_or_default();
    names.retain(|name| Folder::Snapshots.owns(name) && !kept.contains(name));
    let (manifests, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| own::is_manifest(name));

    // Manifests first, and durably: a manifest must not exist without its chunks.
    let mut freed = 0;
    for names in [manifests, others] {
        for name in &names {
            if kept.contains(name) || pinned(name) {
                continue;
            }
            let removal = own::remove(disk, Folder::Snapshots, dir, name);
            freed += removal.bytes;
            if removal.has_failed
                && own::is_manifest(name)
                && let Ok(left) = read_manifest(disk, &join(dir, name))
            {
                kept.extend(left.chunks.iter().map(chunk::Chunk::name));
            }
        }
        if !names.is_empty() {
            disk.sync_dir(dir).map_err(disk::fatal(format!("sync {dir}")))?;
        }
    }
    Ok(freed)
}
