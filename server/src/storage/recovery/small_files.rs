//! The small files beside the WAL and the database.
//!
//! Only a start reads these files, so damage would go unnoticed until the member fails to start. A running member
//! therefore keeps their content in memory, and the scrubber compares the files with that copy and rewrites them if
//! they differ.

use super::identity::{self, Identity};
use super::{Settings, founders, wal_pair, wal_tag};
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, WAL_DIR};
use mechi_core::apply::state::State;
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::outcome::Fatal;
use std::io::{self, ErrorKind};

/// The file with the peer URLs of the last start. Every version that writes this file writes the founders' file first.
/// So if only this file exists, the founders' file was lost.
pub const ADVERTISED: &str = "member/advertised";

/// A small file and its expected content.
#[derive(Clone, Debug)]
pub struct SmallFile {
    /// Its path in the data directory.
    pub path: String,
    content: Vec<u8>,
}

impl SmallFile {
    /// A file that must hold `bytes`.
    pub fn new(path: String, bytes: Vec<u8>) -> Self {
        Self { path, content: bytes }
    }

    /// Remembers a file as it is; `None` if it cannot be read.
    pub fn remember(disk: &RealDisk, path: &str) -> Option<Self> {
        Some(Self::new(path.to_owned(), disk::read(disk, path).ok()?))
    }

    /// Compares the file on the disk with its expected content.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if it differs, and [`Fatal::Io`] if it cannot be read.
    pub fn check(&self, disk: &RealDisk) -> Result<(), Fatal> {
        let wanted = &self.content;

        disk.uncache(&self.path);
        // Reading one more byte detects a file that has grown.
        let mut found = vec![0; wanted.len() + 1];
        let read = disk.open(&self.path).and_then(|file| file.read_at(&mut found, 0));
        let read_bytes = read.map_err(disk::fatal(format!("read {}", self.path)))?;
        found.truncate(read_bytes);
        if found == *wanted {
            return Ok(());
        }

        let offset = wanted.iter().zip(&found).take_while(|(wanted, found)| wanted == found).count() as u64;
        let detail = "it differs from what was written".to_owned();
        Err(Fatal::Corrupt { what: "content", file: self.path.clone(), offset, detail })
    }

    /// Writes the file again; durable when it returns.
    pub fn rewrite(&self, disk: &RealDisk) -> io::Result<()> {
        disk::write_atomic(disk, &self.path, &self.content)
    }
}

/// The small files of a directory that was just opened, except [`ADVERTISED`], which the start writes later.
pub(super) fn files(disk: &RealDisk, settings: &Settings, identity: &Identity, state: &State) -> Vec<SmallFile> {
    let mut files = vec![SmallFile::new(identity::PATH.to_owned(), identity.encode())];

    for (dir, name) in [(MEMBER_DIR, wal_pair::FILE), (MEMBER_DIR, wal_tag::FILE), (WAL_DIR, wal_pair::FILE)] {
        if let Some(file) = SmallFile::remember(disk, &join(dir, name)) {
            files.push(file);
        }
    }

    if let Some(file) = founders_file(disk, settings, identity.cluster_id, state) {
        files.push(file);
    }
    files
}

/// The founders' file as it is stored, or a replacement if it is missing or damaged.
fn founders_file(disk: &RealDisk, settings: &Settings, cluster_id: u64, state: &State) -> Option<SmallFile> {
    let is_from_older_version = match founders::load(disk, cluster_id) {
        Ok(Some(_)) => return SmallFile::remember(disk, founders::PATH),
        Ok(None) => disk.open(ADVERTISED).is_err_and(|error| error.kind() == ErrorKind::NotFound),
        Err(_) => false,
    };

    let members = if settings.founders.is_empty() {
        state.members.values().cloned().collect()
    } else {
        settings.founders.clone()
    };
    if members.is_empty() {
        return None;
    }
    let file = SmallFile::new(founders::PATH.to_owned(), founders::encode(cluster_id, &members));

    // An older version created this directory, and did not write the file. Write it now, or the scrubber would report
    // it as missing.
    if is_from_older_version && file.rewrite(disk).is_err() {
        return None;
    }
    Some(file)
}
