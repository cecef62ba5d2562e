//! Writes and locks files, and finds programs.

use anyhow::{Context as _, Result};
use rustix::fs::{FlockOperation, flock};
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Atomically replaces a file. The new file is readable only by its owner.
pub fn replace(path: &Path, text: &str) -> Result<()> {
    let write = || {
        let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        anyhow::Ok(())
    };
    write().with_context(|| format!("write {}", path.display()))
}

/// Locks a file until the result is dropped. Returns `None` if another process holds the lock.
pub fn try_lock(path: &Path) -> Result<Option<File>> {
    let opened = OpenOptions::new().create(true).append(true).mode(0o600).open(path);
    let file = opened.with_context(|| format!("open {}", path.display()))?;

    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("lock {}", path.display())),
    }
}

/// Returns the folders to search for programs: the folder of the running executable, then the folders in PATH.
pub fn program_folders() -> Vec<PathBuf> {
    let mut folders = Vec::new();
    if let Ok(own_path) = std::env::current_exe() {
        folders.push(own_path.with_file_name(""));
    }
    folders.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    folders
}

/// Finds a program next to the running executable, or in PATH.
pub fn find_program(name: &str) -> Option<PathBuf> {
    program_folders().iter().map(|folder| folder.join(name)).find(|path| path.is_file())?.canonicalize().ok()
}
