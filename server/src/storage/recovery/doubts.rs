//! What a running member has learned about its database, for its next start.
//!
//! Each doubt is a file in the database's folder, so it lasts exactly as long as that database.

use crate::storage::disk::RealDisk;
use crate::storage::layout::STORE_DIR;
use mechi_core::disk::{self, Disk, join};
use std::io;

/// A reason not to trust the database.
#[derive(Clone, Copy, Debug)]
pub enum Doubt {
    /// A read or a write has failed. The next start reads every record, where it usually reads only the keys.
    Suspect,
    /// The state differs from the majority's. The database counts as damaged, although it passes every check.
    Diverged,
}

impl Doubt {
    fn path(self, dir: &str) -> String {
        let name = match self {
            Self::Suspect => "suspect",
            Self::Diverged => "diverged",
        };
        join(dir, name)
    }

    /// Notes the doubt about the member's database, durably. The file is empty, so that a full disk can take it.
    pub fn raise(self, disk: &RealDisk) -> io::Result<()> {
        disk::ensure_dir(disk, STORE_DIR)?;
        disk::write_atomic(disk, &self.path(STORE_DIR), &[])
    }

    /// Whether the doubt stands against the database in `dir`.
    pub(super) fn stands(self, disk: &RealDisk, dir: &str) -> bool {
        disk.resolve(&self.path(dir)).exists()
    }

    /// Ends the doubt about the member's database.
    pub(super) fn clear(self, disk: &RealDisk) -> io::Result<()> {
        if !self.stands(disk, STORE_DIR) {
            return Ok(());
        }
        disk.unlink(&self.path(STORE_DIR))
    }
}
