//! What a member does when its state differs from the majority's: it keeps its store for inspection, and restores
//! the state from its own snapshot and WAL.
//!
//! This repairs corruption of the store or of memory. If the state diverges again, the fault must lie in the snapshot,
//! the WAL or the program, and the member stops.

use crate::limits::DIVERGED_AGAIN_TIME;
use crate::storage::recovery::folder;
use anyhow::{Result, bail};
use mechi_core::types::Index;
use std::path::Path;

/// Remembers whether this process has diverged before.
#[derive(Debug, Default)]
pub struct Divergences {
    diverged_at: Option<Index>,
}

impl Divergences {
    /// Keeps the store for inspection after a divergence at `index`; the next start restores the state without it.
    ///
    /// The member must be stopped.
    ///
    /// # Errors
    ///
    /// The member has diverged before, in this process or within [`DIVERGED_AGAIN_TIME`]. The message says what to do.
    pub fn set_aside(&mut self, data_dir: &Path, index: Index) -> Result<()> {
        let member_dir = data_dir.join("member");
        let has_diverged_recently =
            folder::diverged(&member_dir)?.into_iter().any(|(_, age)| age < DIVERGED_AGAIN_TIME);
        if self.diverged_at.is_some() || has_diverged_recently {
            bail!(
                "this member's state differs from the majority's again, at index {index}, after it was rebuilt from \
                 its own snapshot and WAL: they cannot be trusted. Keep {} for the developers, then remove the \
                 directory's contents and add the member to the cluster as a new one",
                data_dir.display()
            );
        }

        self.diverged_at = Some(index);
        let kept = folder::keep_diverged(&member_dir, index)?;
        tracing::error!(
            index,
            kept = kept.map(|path| path.display().to_string()),
            "this member's state differs from the majority's; it is rebuilt from its own snapshot and WAL"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_store_is_kept_once_and_the_second_divergence_ends_the_member() {
        let dir = tempfile::tempdir().unwrap();
        let member = dir.path().join("member");
        fs::create_dir_all(member.join("store-v3")).unwrap();
        fs::create_dir_all(member.join("evidence-7")).unwrap();
        let old = fs::File::open(member.join("evidence-7")).unwrap();
        old.set_modified(std::time::UNIX_EPOCH).unwrap();
        let mut divergences = Divergences::default();
        divergences.set_aside(dir.path(), 1024).unwrap();
        assert!(!member.join("store-v3").exists() && !member.join("evidence-7").exists());
        assert!(member.join("evidence-1024").is_dir());
        fs::create_dir_all(member.join("store-v3")).unwrap();
        let again = divergences.set_aside(dir.path(), 2048).unwrap_err().to_string();
        assert!(again.contains("differs from the majority's again, at index 2048"), "{again}");
        let after_a_restart = Divergences::default().set_aside(dir.path(), 2048).unwrap_err().to_string();
        assert!(after_a_restart.contains("again"), "{after_a_restart}");
        assert!(member.join("store-v3").exists(), "a refused divergence changes nothing");
    }
}
