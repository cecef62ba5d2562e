//! Takes a database's folder out of use, and removes it later.
//!
//! Deleting the folder at once would be unsafe: a crash could leave half a database, and a salvage may still need its
//! records. So the folder is first renamed, which is atomic. If other programs have put files into the folder, these
//! are then moved back to their original paths.

use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::layout::MEMBER_DIR;
use anyhow::{Context, Result};
use mechi_core::disk::Disk;
use mechi_core::disk::own_files::{self, Folder};
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The name prefix of a database folder that is no longer in use.
const ASIDE_PREFIX: &str = "aside-";

/// The name prefix of a database folder that is kept for inspection, because its content differed from that of the
/// majority. The rest of the name is the log index at which it differed.
const DIVERGED_PREFIX: &str = "evidence-";

/// Lists the folders of databases, of any release.
pub fn stores(member: &Path) -> Result<Vec<PathBuf>> {
    entries(member, own_files::is_database)
}

/// Lists the folders that [`set_aside`] renamed.
pub fn aside(member: &Path) -> Result<Vec<PathBuf>> {
    entries(member, own_files::is_aside)
}

/// Sets every database of a stopped member aside, so that the next start rebuilds it from snapshot and WAL.
pub fn set_stores_aside(data_dir: &Path) -> Result<()> {
    let disk = RealDisk::new(data_dir);
    for store in stores(&disk.resolve(MEMBER_DIR))? {
        set_aside(&disk, &store)?;
    }
    Ok(())
}

/// Renames a store's folder so that it is never opened again; durable when it returns.
pub fn set_aside(disk: &RealDisk, folder: &Path) -> Result<()> {
    let name = folder.file_name().and_then(|name| name.to_str());
    assert!(name.is_some_and(own_files::is_database), "only a database is set aside, since it will be deleted");

    let member = disk.resolve(MEMBER_DIR);
    let taken = aside(&member)?;
    let mut candidates = (0..).map(|number| member.join(format!("{ASIDE_PREFIX}{number}")));
    let to = candidates.find(|path| !taken.contains(path)).expect("some number is free");

    failpoint!("rebuild_before_swap");
    fs::rename(folder, &to).with_context(|| format!("set {} aside", folder.display()))?;
    failpoint!("rebuild_after_swap");
    disk.sync_dir(MEMBER_DIR).context("sync member")?;

    return_foreign(Folder::Database, &to, folder);
    Ok(())
}

/// Moves other programs' files from a `renamed` folder back to its `former` path. `folder` is the kind of folder, which
/// determines the names that belong to Mechi.
///
/// A failure is only logged: the files are then still in the renamed folder.
pub fn return_foreign(folder: Folder, renamed: &Path, former: &Path) {
    // The renamed path may be a link or a plain file instead of a folder. There is nothing to move back then.
    if !fs::symlink_metadata(renamed).is_ok_and(|found| found.is_dir()) {
        return;
    }
    let Ok(entries) = fs::read_dir(renamed) else { return };

    for entry in entries.flatten() {
        let name = entry.file_name();
        let text = name.to_string_lossy();
        let to = former.join(&name);

        if let Some(subfolder) = folder.subfolder(&text) {
            return_foreign(subfolder, &entry.path(), &to);
        } else if !folder.owns(&text) && fs::symlink_metadata(&to).is_err() {
            let made = DirBuilder::new().mode(0o700).recursive(true).create(former);
            if let Err(error) = made.and_then(|()| fs::rename(entry.path(), &to)) {
                tracing::warn!(file = %entry.path().display(), %error, "a file of another program was moved here");
            }
        }
    }
}

/// Removes the stores that [`set_aside`] renamed; returns the bytes that were freed.
pub fn remove_aside(member: &Path) -> u64 {
    own_files::remove_all(&RealDisk::new(member), Folder::Member, "", own_files::is_aside).bytes
}

/// Lists the stores that [`keep_diverged`] kept, with their age.
pub fn diverged(member: &Path) -> Result<Vec<(PathBuf, Duration)>> {
    let mut found = Vec::new();
    for path in entries(member, own_files::is_diverged)? {
        let changed = fs::metadata(&path).and_then(|metadata| metadata.modified());
        let changed = changed.with_context(|| format!("stat {}", path.display()))?;
        found.push((path, changed.elapsed().unwrap_or_default()));
    }
    Ok(found)
}

/// Sets the database aside for inspection, after its state differed from the majority's at `index`. Deletes any
/// database that was kept for an earlier divergence.
///
/// Returns its new path once that is durable; `None` if there is no store.
pub fn keep_diverged(member: &Path, index: u64) -> Result<Option<PathBuf>> {
    remove_diverged(member);
    let Some(store) = stores(member)?.pop() else { return Ok(None) };

    let to = member.join(format!("{DIVERGED_PREFIX}{index}"));
    fs::rename(&store, &to).with_context(|| format!("set {} aside", store.display()))?;
    return_foreign(Folder::Database, &to, &store);

    // The age of a kept database is measured from its folder's modification time, which a rename does not update.
    let dated = File::open(&to).and_then(|folder| folder.set_modified(SystemTime::now()));
    dated.with_context(|| format!("date {}", to.display()))?;

    sync_dir(member)?;
    Ok(Some(to))
}

/// Removes the store that [`keep_diverged`] kept; returns the bytes that were freed.
pub fn remove_diverged(member: &Path) -> u64 {
    own_files::remove_all(&RealDisk::new(member), Folder::Member, "", own_files::is_diverged).bytes
}

fn sync_dir(dir: &Path) -> Result<()> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("sync {}", dir.display()))
}

/// Lists the paths in `dir` whose names satisfy `is_chosen`, sorted by name.
fn entries(dir: &Path, is_chosen: fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let names = RealDisk::new(dir).list("").with_context(|| format!("list {}", dir.display()))?;
    Ok(names.iter().filter(|name| is_chosen(name)).map(|name| dir.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::layout::STORE_DIR;

    #[test]
    fn a_store_that_is_set_aside_and_removed_leaves_the_files_of_others_in_their_places() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path());
        let store = disk.resolve(STORE_DIR);
        fs::create_dir_all(store.join("00000001")).unwrap();
        for name in ["checkpoint", "00000001/db", "notes", "00000001/db.copy"] {
            fs::write(store.join(name), [0; 50]).unwrap();
        }

        set_aside(&disk, &store).unwrap();
        assert_eq!(remove_aside(&disk.resolve("member")), 100);
        assert_eq!(disk.list("member").unwrap(), ["store-v3"]);
        assert_eq!(disk.list(STORE_DIR).unwrap(), ["00000001", "notes"]);
        assert_eq!(disk.list("member/store-v3/00000001").unwrap(), ["db.copy"]);
    }
}
