//! Takes a database's folder out of use, and removes it later.
//!
//! Deleting the folder at once would be unsafe: a crash could leave half a database, and its replacement may not be
//! complete yet. So the folder is first renamed, which is atomic. If other programs have put files into the folder,
//! these are then moved back to their original paths.

use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::layout::MEMBER_DIR;
use anyhow::{Context, Result};
use mechi_core::disk::Disk;
use mechi_core::disk::own_files::{self, Folder};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The name prefix of a database folder that is no longer in use.
const ASIDE_PREFIX: &str = "aside-";

/// Lists the folders of databases, of any release.
pub fn stores(member: &Path) -> Result<Vec<PathBuf>> {
    entries(member, own_files::is_database)
}

/// Lists the folders that were set aside.
pub fn aside(member: &Path) -> Result<Vec<PathBuf>> {
    entries(member, own_files::is_aside)
}

/// Sets every database of a stopped member aside, except that in `kept`. Only a start or a repair may do this, once it
/// has a whole replacement. A folder that has none of Mechi's files stays.
pub(in crate::storage::recovery) fn set_stores_aside(disk: &RealDisk, kept: Option<&Path>) -> Result<()> {
    let is_unused = |store: &Path| {
        let names = RealDisk::new(store).list("");
        names.is_ok_and(|names| !names.iter().any(|name| Folder::Database.owns(name)))
    };

    let stores = stores(&disk.resolve(MEMBER_DIR))?;
    let mut others = stores.iter().filter(|store| Some(store.as_path()) != kept && !is_unused(store));
    others.try_for_each(|store| set_aside(disk, store))
}

/// Renames a store's folder so that it is never opened again; durable when it returns.
fn set_aside(disk: &RealDisk, folder: &Path) -> Result<()> {
    let renamed = rename_aside(disk, folder)?;
    return_foreign(Folder::Database, &renamed, folder);
    Ok(())
}

/// Renames the database `from` to `to`, durably. What is at `to` is set aside, and other programs' files keep their
/// paths.
pub(in crate::storage::recovery) fn move_into_place(disk: &RealDisk, from: &Path, to: &Path) -> Result<()> {
    let displaced = if super::is_there(to)? { Some(rename_aside(disk, to)?) } else { None };
    fs::rename(from, to).with_context(|| format!("move {} to {}", from.display(), to.display()))?;
    disk.sync_dir(MEMBER_DIR).context("sync member")?;

    return_foreign(Folder::Database, to, from);
    if let Some(displaced) = displaced {
        return_foreign(Folder::Database, &displaced, to);
    }
    Ok(())
}

/// Gives a database a name under which it will be deleted, and returns that path.
fn rename_aside(disk: &RealDisk, folder: &Path) -> Result<PathBuf> {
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
    Ok(to)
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

/// Removes the stores that were set aside; returns the bytes that were freed.
pub fn remove_aside(member: &Path) -> u64 {
    own_files::remove_all(&RealDisk::new(member), Folder::Member, "", own_files::is_aside).bytes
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
        assert_eq!(disk.list("member").unwrap(), ["store-v5"]);
        assert_eq!(disk.list(STORE_DIR).unwrap(), ["00000001", "notes"]);
        assert_eq!(disk.list("member/store-v5/00000001").unwrap(), ["db.copy"]);
    }
}
