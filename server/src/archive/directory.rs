//! A directory as a target: a local disk or a shared mount.
//!
//! An absent mount must not fill the disk below it. So the directory itself is never created, a member remembers on
//! which mount it was, and writes leave a part of every file system free.

use super::limits::{DISK_RESERVE_BYTES_MAX, NAMES_MAX, OBJECT_BYTES_MAX};
use super::target::{Listing, Objects};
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
    fn check(&self) -> Result<()> {
        let (root, shown) = (self.disk.root(), self.disk.root().display());
        let real = fs::canonicalize(root).with_context(|| format!("{shown} must be an existing directory"))?;
        let Some(note) = &self.mount_note else { return Ok(()) };
        let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
        let mount = real.ancestors().take_while(|above| device(above) == device(&real)).last().unwrap_or(&real);
        let line = [root.as_os_str().as_bytes(), b"\n"].concat();
        let noted = found(fs::read(note)).with_context(|| format!("read {}", note.display()))?.unwrap_or_default();
        let before = noted.strip_prefix(&line[..]).map(|before| Path::new(OsStr::from_bytes(before)));
        if let Some(before) = before {
            ensure!(
                before == mount || !before.starts_with(mount),
                "{shown} was on the mount {}, which is absent: mount it, or delete {} to use the disk below",
                before.display(),
                note.display()
            );
        }
        if before != Some(mount) {
            // Backups go on while the member's own disk is full; the next call tries again.
            let _ = fs::write(note, [&line[..], mount.as_os_str().as_bytes()].concat())
                .and_then(|()| File::open(note)?.sync_all());
        }
        Ok(())
    }

    fn write(&self, path: &str, temporary: &str, bytes: &[u8]) -> io::Result<()> {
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
        self.check()?;
        check_room(self.disk.root(), bytes.len() as u64)?;
        // Two members may write the same object.
        let temporary = format!("{path}.{:x}.part", jiff::Timestamp::now().as_nanosecond());
        let written = self.write(path, &temporary, &bytes);
        Ok(written.inspect_err(|_| drop(self.disk.unlink(&temporary)))?)
    }

    fn get(&self, path: &str) -> Result<Option<Vec<u8>>> {
        self.disk.uncache(path);
        let Some(file) = found(File::open(self.disk.resolve(path)))? else { return self.check().map(|()| None) };
        let mut bytes = Vec::new();
        file.take(OBJECT_BYTES_MAX as u64).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    fn list(&self, folder: &str) -> Result<Listing> {
        self.check()?;
        let (mut listing, folder) = (Listing::default(), self.disk.resolve(folder));
        let entries = found(fs::read_dir(&folder)).with_context(|| format!("read {}", folder.display()))?;
        for (count, entry) in entries.into_iter().flatten().enumerate() {
            ensure!(count < NAMES_MAX, "{} has more than {NAMES_MAX} names", folder.display());
            mechi_bulk::give_way();
            let entry = entry?;
            match (entry.file_name().into_string(), found(fs::metadata(entry.path()))?) {
                (Ok(name), Some(kind)) if kind.is_dir() => listing.folders.push(name),
                (Ok(name), Some(kind)) if kind.is_file() => listing.objects.push((name, kind.len())),
                _ => {}
            }
        }
        listing.folders.sort();
        // The mount may have gone meanwhile.
        self.check().map(|()| listing)
    }

    fn remove(&self, paths: &[String]) -> Result<()> {
        paths.iter().try_for_each(|path| disk::remove(&self.disk, path))?;
        if let Some(folder) = paths.first().map(|path| disk::parent(path)) {
            found(self.disk.sync_dir(folder))?;
            // It fails unless the folder is empty.
            let _ = self.disk.remove_dir(folder);
        }
        Ok(())
    }
}

/// Fails unless the file system of `folder` keeps its reserve after `bytes` more.
pub(super) fn check_room(folder: &Path, bytes: u64) -> Result<()> {
    let (total, free) = disk_bytes(folder).with_context(|| format!("query the free space of {}", folder.display()))?;
    let needed = bytes.saturating_add((total / 10).min(DISK_RESERVE_BYTES_MAX));
    let (shown, free_mib, needed_mib) = (folder.display(), free >> 20, needed.div_ceil(1 << 20));
    // Some network file systems report no size.
    ensure!(total == 0 || free >= needed, "the disk of {shown} has {free_mib} MiB free, {needed_mib} MiB are needed");
    Ok(())
}

fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
