//! Lists, empties, saves and restores the data directory of a stopped member.

use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::Cluster;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A copy of a stopped member's data directory.
pub(super) struct Backup<'a> {
    cluster: &'a Cluster,
    member: usize,
    folder: PathBuf,
}

impl<'a> Backup<'a> {
    /// Copies the member's files. The copy replaces the member's previous backup.
    pub(super) fn take(cluster: &'a Cluster, member: usize) -> Result<Self> {
        let folder = cluster.home().join(format!("{}.backup", cluster.name(member)));
        if folder.exists() {
            fs::remove_dir_all(&folder)?;
        }

        fs::create_dir(&folder)?;
        copy_content(&cluster.data_dir(member), &folder)?;
        Ok(Self { cluster, member, folder })
    }

    pub(super) fn restore(&self) -> Result<()> {
        ensure!(!self.cluster.is_running(self.member), "only a stopped member's files can be restored");

        let data_dir = self.cluster.data_dir(self.member);
        remove_content(&data_dir)?;
        copy_content(&self.folder, &data_dir)
    }
}

/// Copies the content of a folder. Sparse files stay sparse, so they still fit on a small disk.
fn copy_content(from: &Path, to: &Path) -> Result<()> {
    let output = tokio::task::block_in_place(|| {
        Command::new("cp").args(["-a", "--sparse=always"]).arg(from.join(".")).arg(to).output()
    })?;
    ensure!(output.status.success(), "cp: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Removes the content of a folder. The folder itself stays, since it may be a mount point.
pub(super) fn remove_content(folder: &Path) -> Result<()> {
    for path in list(folder)? {
        if path.is_dir() {
            fs::remove_dir_all(&path)?;
        } else {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// The files and folders in a folder.
pub(super) fn list(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Every file below a folder, in order.
pub(super) fn files_below(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in list(folder)? {
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
