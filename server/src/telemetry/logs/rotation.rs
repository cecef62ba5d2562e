//! A log file that is rotated when it reaches its maximum size. It behaves like lumberjack, the library that etcd uses.
//!
//! The crate `file-rotate` is not used: it panics when a file cannot be renamed, compresses in the thread that writes,
//! and bounds old files by age or by number, not by both.

use super::old_files::OldFiles;
use super::output::open_for_append;
use crate::config::LogRotation;
use anyhow::{Context as _, Result};
use mechi_logging::Stream;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

/// The default size at which a file is rotated, in MiB.
const DEFAULT_SIZE_MB: u64 = 100;

/// An open log file and its rotation state.
pub(super) struct Rotated {
    path: PathBuf,
    stream: Stream,
    /// Bytes in the file.
    bytes: u64,
    /// The size in bytes at which the file is rotated.
    full_bytes: u64,
    old_files: Arc<OldFiles>,
    /// Wakes the thread that deletes and compresses old files.
    tidy: SyncSender<()>,
}

impl Rotated {
    /// Opens the file, and starts a thread that deletes and compresses old ones.
    ///
    /// # Errors
    ///
    /// The file cannot be opened, or the thread cannot be started.
    pub(super) fn open(path: &Path, rotation: LogRotation) -> Result<Self> {
        let file = open_for_append(path)?;
        let bytes = file.metadata().with_context(|| format!("stat {}", path.display()))?.len();
        let size_mb = if rotation.max_size == 0 { DEFAULT_SIZE_MB } else { rotation.max_size };
        let full_bytes = size_mb.saturating_mul(1 << 20);

        let old_files = Arc::new(OldFiles::new(path, rotation));
        let tidy = spawn_tidier(old_files.clone())?;

        let rotated = Self { path: path.to_owned(), stream: Stream::new(file), bytes, full_bytes, old_files, tidy };
        rotated.ask_to_tidy();
        Ok(rotated)
    }

    /// Writes a line, into a new file if the old one has no room for it.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let bytes = line.len() as u64;
        if self.bytes > 0 && self.bytes.saturating_add(bytes) > self.full_bytes {
            if let Err(error) = self.rotate() {
                tracing::warn!(error = format!("{error:#}"), "the full log file is not rotated and keeps growing");
            }
            // Reset the count even after a failure, so that the rotation is retried after another `full_bytes`, and not
            // for every line.
            self.bytes = 0;
            self.ask_to_tidy();
        }

        self.bytes += bytes;
        self.stream.write(line)
    }

    /// Opens the file again, which another program may have renamed.
    pub(super) fn reopen(&mut self) -> Result<()> {
        let file = open_for_append(&self.path)?;
        self.bytes = file.metadata()?.len();
        self.stream = Stream::new(file);
        Ok(())
    }

    /// Renames the full file and makes a new one with the same permissions.
    fn rotate(&mut self) -> Result<()> {
        let old = self.old_files.next_name();
        match std::fs::rename(&self.path, &old) {
            // Another program has renamed or deleted it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed.with_context(|| format!("rename to {}", old.display()))?,
        }

        let file = open_for_append(&self.path)?;
        file.set_permissions(self.stream.file().metadata()?.permissions())?;
        self.stream = Stream::new(file);
        Ok(())
    }

    fn ask_to_tidy(&self) {
        // If a request is already queued, it covers this one.
        let _ = self.tidy.try_send(());
    }
}

/// Starts the thread that deletes and compresses old files. It makes one pass for each message on the returned channel,
/// and ends when the sender is dropped.
fn spawn_tidier(old_files: Arc<OldFiles>) -> io::Result<SyncSender<()>> {
    let (tx, rx) = sync_channel(1);
    let tidy_on_request = move || {
        while rx.recv().is_ok() {
            if let Err(error) = old_files.tidy() {
                tracing::warn!(error = format!("{error:#}"), "an old log file is left as it is");
            }
        }
    };

    std::thread::Builder::new().name("log-files".to_owned()).spawn(tidy_on_request)?;
    Ok(tx)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }

    #[test]
    fn a_full_file_is_renamed_and_no_line_is_split_or_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.log");
        fs::write(&path, "from the last start\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let mut log = Rotated::open(&path, LogRotation { max_size: 1, ..LogRotation::default() }).unwrap();
        let line = [vec![b'x'; 300 << 10], vec![b'\n']].concat();
        (0..7).for_each(|_| log.write(&line).unwrap());
        let files = files(dir.path());
        let sizes: Vec<_> = files.iter().map(|file| fs::metadata(file).unwrap().len()).collect();
        let line = line.len() as u64;
        assert_eq!(sizes, [20 + 3 * line, 3 * line, line], "{files:?}");
        assert_eq!(files[2], path);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn a_file_that_cannot_be_renamed_grows_on_and_loses_no_line() {
        let dir = tempfile::tempdir().unwrap();
        // With the time the name would be longer than a file system allows.
        let path = dir.path().join("x".repeat(250));
        let mut log = Rotated::open(&path, LogRotation { max_size: 1, ..LogRotation::default() }).unwrap();
        let line = [vec![b'x'; 600 << 10], vec![b'\n']].concat();
        (0..3).for_each(|_| log.write(&line).unwrap());
        assert_eq!(files(dir.path()), std::slice::from_ref(&path));
        assert_eq!(fs::metadata(&path).unwrap().len(), 3 * line.len() as u64);
    }

    #[test]
    fn a_file_that_another_program_has_renamed_is_made_anew_when_it_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let (path, moved) = (dir.path().join("log"), dir.path().join("moved"));
        let mut log = Rotated::open(&path, LogRotation { max_size: 1, ..LogRotation::default() }).unwrap();
        fs::rename(&path, &moved).unwrap();
        let line = [vec![b'x'; 600 << 10], vec![b'\n']].concat();
        (0..2).for_each(|_| log.write(&line).unwrap());
        let bytes = |path| fs::metadata(path).unwrap().len();
        assert_eq!((bytes(&moved), bytes(&path)), (line.len() as u64, line.len() as u64));
    }
}
