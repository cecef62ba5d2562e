//! The small files beside log and snapshots. A running member remembers their bytes, so that it can check and rewrite them.

use super::identity::{self, Identity};
use super::{Settings, WAL_DIR, founders, wal_pair, wal_tag};
use crate::storage::disk::RealDisk;
use mechi_core::apply::state::State;
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::outcome::Fatal;
use std::io::{self, ErrorKind};

/// The file with the peer URLs of the last start. Every version that writes it has written the founders before.
pub const ADVERTISED: &str = "member/advertised";

/// A small file and what it must hold.
#[derive(Clone, Debug)]
pub struct SmallFile {
    /// Its path in the data directory.
    pub path: String,
    /// The contents that are right; a repair writes the first.
    contents: Vec<Vec<u8>>,
}

impl SmallFile {
    /// A file that must hold `bytes`.
    pub fn new(path: String, bytes: Vec<u8>) -> Self {
        Self { path, contents: vec![bytes] }
    }

    /// Remembers a file as it is; `None` if it cannot be read.
    pub fn remember(disk: &RealDisk, path: &str) -> Option<Self> {
        Some(Self::new(path.to_owned(), disk::read(disk, path).ok()?))
    }

    /// Compares the file on the disk with what it must hold.
    ///
    /// - Errors: [`Fatal::Corrupt`] if it differs; [`Fatal::Io`].
    pub fn check(&self, disk: &RealDisk) -> Result<(), Fatal> {
        disk.uncache(&self.path);
        let wanted = &self.contents[0];
        // One more byte shows a file that has grown, however much.
        let mut found = vec![0; wanted.len() + 1];
        let read = disk.open(&self.path).and_then(|file| file.read_at(&mut found, 0));
        found.truncate(read.map_err(disk::fatal(format!("read {}", self.path)))?);
        if self.contents.contains(&found) {
            return Ok(());
        }
        let offset = wanted.iter().zip(&found).take_while(|(wanted, found)| wanted == found).count() as u64;
        let detail = "it differs from what was written".to_owned();
        Err(Fatal::Corrupt { what: "content", file: self.path.clone(), offset, detail })
    }

    /// Writes the file again; durable when it returns.
    pub fn rewrite(&self, disk: &RealDisk) -> io::Result<()> {
        disk::write_atomic(disk, &self.path, &self.contents[0])
    }
}

/// The small files of a directory that was just opened, but [`ADVERTISED`], which the start writes later.
pub(super) fn files(disk: &RealDisk, settings: &Settings, identity: &Identity, state: &State) -> Vec<SmallFile> {
    let mut files = vec![SmallFile { path: identity::PATH.to_owned(), contents: identity.encodings() }];
    for dir in ["member", WAL_DIR] {
        files.extend(
            [wal_pair::FILE, wal_tag::FILE].iter().filter_map(|name| SmallFile::remember(disk, &join(dir, name))),
        );
    }
    let stored = founders::load(disk, identity.cluster_id);
    if matches!(stored, Ok(Some(_))) {
        files.extend(SmallFile::remember(disk, founders::PATH));
        return files;
    }
    let members = match settings.founders.is_empty() {
        true => state.members.values().cloned().collect(),
        false => settings.founders.clone(),
    };
    let file =
        SmallFile { path: founders::PATH.to_owned(), contents: vec![founders::encode(identity.cluster_id, &members)] };
    // A version without this file began the directory. That is no damage; the file is made, so that its loss can be noticed.
    let is_older =
        matches!(stored, Ok(None)) && disk.open(ADVERTISED).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    if !members.is_empty() && (!is_older || file.rewrite(disk).is_ok()) {
        files.push(file);
    }
    files
}
