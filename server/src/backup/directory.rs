//! A directory as a target: a local disk or a shared mount.
//!
//! If the mount disappears, backups must not fill the disk that holds the mount point. So Mechi never creates the
//! directory itself, a member records which mount the directory was on, and writes always leave some space free.

use super::limits::{DISK_RESERVE_BYTES_MAX, NAMES_MAX, OBJECT_BYTES_MAX};
use super::target::{Listing, ObjectInfo, Objects};
use crate::storage::disk::RealDisk;
use crate::storage::space::disk_bytes;
use anyhow::{Context, Result, ensure};
use mechi_core::disk::{self, Disk, File as _};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The objects below a directory.
pub(super) struct Directory {
    disk: RealDisk,
    /// The file that remembers the directory and its mount point.
    mount_note: Option<PathBuf>,
}

impl Directory {
    pub(super) fn new(root: PathBuf, mount_note: Option<PathBuf>) -> Self {
        Self { disk: RealDisk::new(root), mount_note }
    }

    /// Fails if the directory or its mount is absent.
    fn check_present(&self) -> Result<()> {
        let root = self.disk.root();
        let real_root =
            fs::canonicalize(root).with_context(|| format!("{} must be an existing directory", root.display()))?;
        let Some(note) = &self.mount_note else { return Ok(()) };

        let mount = mount_point(&real_root);
        let noted_mount = read_mount_note(note, root)?;
        if noted_mount.as_deref() == Some(mount) {
            return Ok(());
        }

        // When a mount is gone, its path belongs to the file system of a folder above it.
        if let Some(noted_mount) = noted_mount {
            ensure!(
                !noted_mount.starts_with(mount),
                "{} was on the mount {}, which is absent: mount it, or delete {} to use the disk below",
                root.display(),
                noted_mount.display(),
                note.display()
            );
        }

        // Ignore a failure, so that backups continue while the member's own disk is full. The next call tries again.
        let _ = write_mount_note(note, root, mount);
        Ok(())
    }

    /// Writes the file `temporary`, and renames it to `path`. The object is durable afterwards.
    fn write_atomically(&self, path: &str, temporary: &str, bytes: &[u8]) -> io::Result<()> {
        let folder = disk::parent(path);
        if !self.disk.resolve(folder).exists() {
            disk::ensure_dir(&self.disk, disk::parent(folder))?;
            disk::ensure_dir(&self.disk, folder)?;
        }

        let file = self.disk.create(temporary)?;
        file.write_in_steps(bytes, 0, mechi_bulk::PIECE_BYTES, |error| error)?;
        file.sync()?;

        self.disk.rename(temporary, path)?;
        self.disk.sync_dir(folder)
    }
}

impl Objects for Directory {
    fn put(&self, path: &str, bytes: Vec<u8>) -> Result<()> {
        self.check_present()?;
        check_room(self.disk.root(), bytes.len() as u64)?;

        // Two members may write the same object at once, so the current time makes the temporary name unique.
        let temporary = format!("{path}.{:x}.part", jiff::Timestamp::now().as_nanosecond());
        if let Err(error) = self.write_atomically(path, &temporary, &bytes) {
            let _ = self.disk.unlink(&temporary);
            return Err(error.into());
        }
        Ok(())
    }

    fn get(&self, path: &str) -> Result<Option<Vec<u8>>> {
        self.disk.uncache(path);
        let Some(file) = none_if_missing(File::open(self.disk.resolve(path)))? else {
            // Without the mount, every object would seem to be missing.
            self.check_present()?;
            return Ok(None);
        };

        let mut bytes = Vec::new();
        file.take(OBJECT_BYTES_MAX as u64).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    fn list(&self, folder: &str) -> Result<Listing> {
        self.check_present()?;
        let folder = self.disk.resolve(folder);
        let entries = none_if_missing(fs::read_dir(&folder)).with_context(|| format!("read {}", folder.display()))?;

        let mut listing = Listing::default();
        for (count, entry) in entries.into_iter().flatten().enumerate() {
            ensure!(count < NAMES_MAX, "{} has more than {NAMES_MAX} names", folder.display());
            mechi_bulk::give_way();

            let entry = entry?;
            let Some(metadata) = none_if_missing(fs::metadata(entry.path()))? else { continue };
            let Ok(name) = entry.file_name().into_string() else { continue };
            if metadata.is_dir() {
                listing.folders.push(name);
            } else if metadata.is_file() {
                listing.objects.push(ObjectInfo { name, bytes: metadata.len() });
            }
        }
        listing.folders.sort();

        // The mount may have gone meanwhile.
        self.check_present()?;
        Ok(listing)
    }

    fn remove(&self, paths: &[String]) -> Result<()> {
        for path in paths {
            disk::remove(&self.disk, path)?;
        }

        if let Some(folder) = paths.first().map(|path| disk::parent(path)) {
            none_if_missing(self.disk.sync_dir(folder))?;
            // This fails unless the folder is empty.
            let _ = self.disk.remove_dir(folder);
        }
        Ok(())
    }
}

/// Fails if writing `bytes` would leave less than the reserved free space on the file system of `folder`.
pub(super) fn check_room(folder: &Path, bytes: u64) -> Result<()> {
    let (total, free) = disk_bytes(folder).with_context(|| format!("query the free space of {}", folder.display()))?;
    // Some network file systems report no size.
    if total == 0 {
        return Ok(());
    }

    let reserve = (total / 10).min(DISK_RESERVE_BYTES_MAX);
    let needed = bytes.saturating_add(reserve);
    ensure!(
        free >= needed,
        "the disk of {} has {} MiB free, {} MiB are needed",
        folder.display(),
        free >> 20,
        needed.div_ceil(1 << 20)
    );
    Ok(())
}

/// Returns the topmost ancestor of `path` that is on the same device. `path` must be canonical.
fn mount_point(path: &Path) -> &Path {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    path.ancestors().take_while(|ancestor| device(ancestor) == device(path)).last().unwrap_or(path)
}

/// Reads the mount point that `note` has recorded for `root`; `None` if the note is missing, or is about another
/// directory.
fn read_mount_note(note: &Path, root: &Path) -> Result<Option<PathBuf>> {
    let content = none_if_missing(fs::read(note)).with_context(|| format!("read {}", note.display()))?;
    let content = content.unwrap_or_default();

    let mount = content.strip_prefix(root.as_os_str().as_bytes()).and_then(|rest| rest.strip_prefix(b"\n"));
    Ok(mount.map(|mount| PathBuf::from(OsStr::from_bytes(mount))))
}

/// Writes the note: the directory in its first line, and then the mount point.
fn write_mount_note(note: &Path, root: &Path, mount: &Path) -> io::Result<()> {
    fs::write(note, [root.as_os_str().as_bytes(), b"\n", mount.as_os_str().as_bytes()].concat())?;
    File::open(note)?.sync_all()
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
