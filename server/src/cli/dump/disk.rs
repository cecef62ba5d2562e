//! A read-only disk, so that a dump or an export cannot write by mistake.

use mechi_core::disk::{self, Disk};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The WAL's folder below the member's.
pub(super) const WAL_FOLDER: &str = "wal";

/// The files below a member's folder.
#[derive(Clone, Debug)]
pub(in crate::cli) struct ReadOnly {
    root: PathBuf,
    /// Where the WAL is, if not in [`WAL_FOLDER`] below the root.
    wal_dir: Option<PathBuf>,
}

/// An open file.
#[derive(Debug)]
pub(in crate::cli) struct ReadOnlyFile {
    file: File,
}

impl ReadOnly {
    pub(in crate::cli) fn new(root: &Path, wal_dir: Option<&Path>) -> Self {
        Self { root: root.to_owned(), wal_dir: wal_dir.map(Path::to_owned) }
    }

    /// The path as the operating system knows it.
    pub(in crate::cli) fn resolve(&self, path: &str) -> PathBuf {
        match (&self.wal_dir, Path::new(path).strip_prefix(WAL_FOLDER)) {
            (Some(wal_dir), Ok(below)) if below.as_os_str().is_empty() => wal_dir.clone(),
            (Some(wal_dir), Ok(below)) => wal_dir.join(below),
            _ => self.root.join(path),
        }
    }
}

fn refuse<T>(what: &str, path: &str) -> io::Result<T> {
    Err(io::Error::new(ErrorKind::ReadOnlyFilesystem, format!("{what} {path}: this command only reads")))
}

impl Disk for ReadOnly {
    type File = ReadOnlyFile;
    type Lock = ();

    fn open(&self, path: &str) -> io::Result<ReadOnlyFile> {
        let file = File::open(self.resolve(path)).map_err(|error| disk::context(error, "open", path))?;
        Ok(ReadOnlyFile { file })
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.resolve(path)).map_err(|error| disk::context(error, "list", path))? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create(&self, path: &str) -> io::Result<ReadOnlyFile> {
        refuse("create", path)
    }

    fn rename(&self, from: &str, _: &str) -> io::Result<()> {
        refuse("rename", from)
    }

    fn unlink(&self, path: &str) -> io::Result<()> {
        refuse("remove", path)
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        refuse("create", path)
    }

    fn remove_dir(&self, path: &str) -> io::Result<()> {
        refuse("remove", path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        refuse("sync", path)
    }

    fn lock(&self, path: &str) -> io::Result<()> {
        refuse("lock", path)
    }
}

impl disk::File for ReadOnlyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match self.file.read_at(&mut buffer[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        refuse("write", "a file")
    }

    fn sync(&self) -> io::Result<()> {
        refuse("sync", "a file")
    }

    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|metadata| metadata.len())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        refuse("grow", "a file")
    }
}
