//! Facts that a member remembers across restarts. Each fact is stored as a marker file, whose content does not matter.

use crate::storage::disk::RealDisk;
use anyhow::{Context, Result};
use mechi_core::disk::{self, Disk};
use std::path::Path;

/// A fact about a data directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Note {
    /// `--force-new-cluster` has taken effect, and the flag was set at every start since then.
    Forced,
    /// A peer has told this member that it was removed. The member may never receive the log entry with its removal.
    Removed,
    /// The member has stored the flags of its first start, and no majority has confirmed yet that it is new.
    Unconfirmed,
}

impl Note {
    fn path(self) -> &'static str {
        match self {
            Self::Forced => "member/forced",
            Self::Removed => "member/removed",
            Self::Unconfirmed => "member/unconfirmed",
        }
    }

    /// Whether the directory has the note.
    pub(crate) fn is_in(self, data_dir: &Path) -> Result<bool> {
        let path = data_dir.join(self.path());
        path.try_exists().with_context(|| format!("stat {}", path.display()))
    }

    /// Writes the note durably. `line` explains the file to an operator who finds it.
    pub(crate) fn write(self, data_dir: &Path, line: &str) -> Result<()> {
        disk::write_atomic(&RealDisk::new(data_dir), self.path(), format!("{line}\n").as_bytes())
            .with_context(|| format!("write {} in {}", self.path(), data_dir.display()))
    }

    /// Removes the note if it is there; durable when it returns.
    pub(crate) fn remove(self, data_dir: &Path) -> Result<()> {
        if !self.is_in(data_dir)? {
            return Ok(());
        }
        std::fs::remove_file(data_dir.join(self.path()))
            .and_then(|()| RealDisk::new(data_dir).sync_dir("member"))
            .with_context(|| format!("remove {} in {}", self.path(), data_dir.display()))
    }
}
