//! The data directory and the store's folders in it: creating, protecting and renaming them.

use super::{WAL_DIR, identity, wal_pair};
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::disk::Disk;
use mechi_core::disk::own_files::{self, Folder};
use mechi_etcd::{directory, wal};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, SystemTime};

/// The folder of this version's database in the data directory.
pub const STORE_DIR: &str = "member/store-v3";

/// Prefix of a store's folder that is not used any more.
const ASIDE: &str = "aside-";

/// Prefix of a store's folder that is kept because its content differed from the majority's; the index follows.
const DIVERGED: &str = "evidence-";

/// The folder in which an import builds a member. It is gone once the member is complete.
pub const UNFINISHED: &str = "unfinished-import";

/// The permissions of group and others.
const OTHERS: u32 = 0o077;

/// Makes sure that a folder is there, with its parents.
///
/// - Shape: `what` names it in errors, as `data directory`.
/// - Errors: a sentence with the folder's path and the cause.
pub fn ensure(disk: &RealDisk, folder: &Path, what: &str) -> Result<()> {
    let shown = folder.display();
    match fs::metadata(folder) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => bail!("{what} {shown} is not a directory"),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).with_context(|| format!("stat {what} {shown}")),
        Err(_) if fs::symlink_metadata(folder).is_ok() => {
            bail!("{what} {shown} is a link to a folder that is not there")
        }
        Err(_) => make(disk, folder).with_context(|| format!("create {what} {shown}")),
    }
}

/// Creates a folder and its missing parents, and makes each of them durable.
fn make(disk: &RealDisk, folder: &Path) -> io::Result<()> {
    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.exists() {
        make(disk, parent)?;
    }
    match DirBuilder::new().mode(0o700).create(folder) {
        // Another member that starts at the same time may have made the parent.
        Err(error) if error.kind() != ErrorKind::AlreadyExists || !folder.is_dir() => return Err(error),
        _ => {}
    }
    match disk.sync_path(parent) {
        // This user may write in the parent but not read it, so the parent cannot be synced.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Refuses a directory with etcd's data, and one whose import was interrupted; writes nothing.
///
/// An etcd that was started on a member's own directory leaves files there. If they hold no write, this only warns.
pub fn refuse_foreign(disk: &RealDisk) -> Result<()> {
    let data_dir = disk.root().display();
    let look = || format!("look for etcd's files in data directory {data_dir}");
    let has_database = is_there(&disk.resolve(directory::DATABASE)).with_context(look)?;
    let (usual, named) = (disk.root().join(directory::WAL), disk.resolve(WAL_DIR));
    let is_in_usual = has_etcd_wal(&usual).with_context(look)?;
    let is_in_named = named != usual && has_etcd_wal(&named).with_context(look)?;
    if !has_database && !is_in_usual && !is_in_named {
        if is_there(&disk.resolve(UNFINISHED))? && !is_there(&disk.resolve(identity::PATH))? {
            bail!("an import into data directory {data_dir} was interrupted: run it again");
        }
        return Ok(());
    }
    let folder = if is_in_named { named.display() } else { usual.display() };
    if is_own(disk).with_context(look)? {
        ensure!(
            !is_in_named,
            "{folder} holds etcd's own WAL, which is never touched: start without --wal-dir, or with the one that data \
             directory {data_dir} was made with"
        );
        return tolerate_leftovers(disk, is_in_usual.then_some(usual.as_path()));
    }
    ensure!(
        has_database,
        "{folder} holds etcd's own WAL, which is never touched, and data directory {data_dir} has no database for it. To use \
         etcd's data, see `mechi import --help`; for a member that has none yet, give an empty --data-dir and --wal-dir"
    );
    bail!(
        "data directory {data_dir} holds etcd's own database (member/snap/db). To take its cluster over, start \
         mechi with etcd's flags on each member in turn: `mechictl migrate check` prints the steps"
    )
}

/// Whether a member of this program has its data in a directory, whatever else is there.
pub fn is_own(disk: &RealDisk) -> Result<bool> {
    Ok(is_there(&disk.resolve(identity::PATH))?
        || is_there(&disk.resolve(WAL_DIR))? && wal_pair::has_log(disk, WAL_DIR)?)
}

/// Warns of etcd's files in a member's directory. Refuses them if clients may have written to that etcd, since the member
/// lacks those writes.
fn tolerate_leftovers(disk: &RealDisk, etcd_wal: Option<&Path>) -> Result<()> {
    static WARNED: Once = Once::new();
    let (data_dir, database) = (disk.root().display(), disk.resolve(directory::DATABASE));
    let mut files = database.display().to_string();
    files.extend(etcd_wal.map(|folder| format!(" and {}/*-*.wal", folder.display())));
    let found = match directory::has_writes(&database, etcd_wal) {
        Ok(false) => {
            WARNED.call_once(|| {
                tracing::warn!(
                    files,
                    "etcd was started on this member's data directory and left files without data, which can be deleted: make \
                     sure that it is not started here again"
                );
            });
            return Ok(());
        }
        Ok(true) => "it took writes that this member does not have".to_owned(),
        Err(why) => format!("it is not known whether it took writes ({why})"),
    };
    bail!(
        "data directory {data_dir} is a member's of mechi, but etcd was started on it, and {found}. Stop that etcd, move \
         {files} out of the directory, and start again: the member then serves its own data, without what etcd took"
    )
}

/// Whether a folder holds a WAL of etcd; a missing folder does not.
pub fn has_etcd_wal(folder: &Path) -> Result<bool> {
    match wal::is_in(folder) {
        Err(mechi_etcd::Error::Io(error)) if is_absence(&error) => Ok(false),
        found => found.with_context(|| format!("list {}", folder.display())),
    }
}

/// Whether a path exists. Unlike `Path::exists`, it does not take every error for absence.
pub fn is_there(path: &Path) -> Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if is_absence(&error) => Ok(false),
        found => found.map(|_| true).with_context(|| format!("stat {}", path.display())),
    }
}

fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Takes the permissions of all other users off a member's folder: volumes come with any mode and owner, and some systems give
/// the files to a group at every mount.
///
/// On a file system without permissions this fails; the member starts all the same, with a warning.
pub fn protect(member: &Path) {
    let others = |found: &fs::Metadata| found.mode() & OTHERS;
    let protected = fs::metadata(member).and_then(|found| {
        if others(&found) == 0 {
            return Ok(0);
        }
        fs::set_permissions(member, fs::Permissions::from_mode(found.mode() & !OTHERS & 0o7777))?;
        Ok(others(&fs::metadata(member)?))
    });
    let folder = member.display();
    match protected {
        Ok(0) => {}
        Ok(_) => tracing::warn!(%folder, "other users may read the data: this file system keeps no permissions"),
        Err(error) => {
            tracing::warn!(%folder, %error, "other users may read the data: the permissions cannot be changed")
        }
    }
}

/// The id of this boot of the machine.
///
/// If the system has none, the id is a new one for each call.
pub fn machine_boot() -> String {
    crate::platform::boot_id().filter(|id| !id.is_empty()).unwrap_or_else(unique_name)
}

/// A name that no other call returns: a random id from Linux, or one made of process id and time.
pub fn unique_name() -> String {
    match fs::read_to_string("/proc/sys/kernel/random/uuid") {
        Ok(id) if !id.trim().is_empty() => id.trim().to_string(),
        _ => {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
            format!("unknown-{}-{}", std::process::id(), now.as_nanos())
        }
    }
}

/// Lists the folders of databases, of any release.
pub fn stores(member: &Path) -> Result<Vec<PathBuf>> {
    entries(member, own_files::is_database)
}

/// Lists the folders that [`set_aside`] renamed.
pub fn aside(member: &Path) -> Result<Vec<PathBuf>> {
    entries(member, own_files::is_aside)
}

/// Renames a store's folder so that it is never opened again; durable when it returns.
pub fn set_aside(disk: &RealDisk, folder: &Path) -> Result<()> {
    let member = disk.resolve("member");
    let taken = aside(&member)?;
    let free = (0..).map(|n| member.join(format!("{ASIDE}{n}"))).find(|path| !taken.contains(path));
    let to = free.expect("some number is free");
    failpoint!("rebuild_before_swap");
    fs::rename(folder, &to).with_context(|| format!("set {} aside", folder.display()))?;
    failpoint!("rebuild_after_swap");
    disk.sync_dir("member").context("sync member")?;
    return_foreign(Folder::Database, &to, folder);
    Ok(())
}

/// Puts all that is not Mechi's back to its `former` place, after a `folder` was `renamed` to get rid of it at once.
/// A failure is only logged: the files are then still in the renamed folder.
pub fn return_foreign(folder: Folder, renamed: &Path, former: &Path) {
    // A link or a file may have had the folder's name.
    if !fs::symlink_metadata(renamed).is_ok_and(|found| found.is_dir()) {
        return;
    }

    for entry in fs::read_dir(renamed).into_iter().flatten().flatten() {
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
        let changed = fs::metadata(&path).and_then(|found| found.modified());
        let changed = changed.with_context(|| format!("stat {}", path.display()))?;
        found.push((path, changed.elapsed().unwrap_or_default()));
    }
    Ok(found)
}

/// Keeps the store of a member that differed from the majority at `index`, for inspection, and removes an older one of
/// these. Durable when it returns; `None` if there is no store.
pub fn keep_diverged(member: &Path, index: u64) -> Result<Option<PathBuf>> {
    remove_diverged(member);
    let Some(store) = stores(member)?.pop() else { return Ok(None) };
    let to = member.join(format!("{DIVERGED}{index}"));
    fs::rename(&store, &to).with_context(|| format!("set {} aside", store.display()))?;
    return_foreign(Folder::Database, &to, &store);
    // A rename does not change the folder's time, from which its age is counted.
    File::open(&to)
        .and_then(|folder| folder.set_modified(SystemTime::now()))
        .with_context(|| format!("date {}", to.display()))?;
    sync_dir(member)?;
    Ok(Some(to))
}

/// Removes the store that [`keep_diverged`] kept; returns the bytes that were freed.
pub fn remove_diverged(member: &Path) -> u64 {
    own_files::remove_all(&RealDisk::new(member), Folder::Member, "", own_files::is_diverged).bytes
}

/// Bytes of all files below a folder; unreadable ones count 0.
pub fn bytes(folder: &Path) -> u64 {
    let Ok(found) = fs::read_dir(folder) else { return 0 };
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    };
    found.flatten().map(size).sum()
}

fn sync_dir(dir: &Path) -> Result<()> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("sync {}", dir.display()))
}

/// The paths in `dir` whose name `is_chosen`, ascending.
fn entries(dir: &Path, is_chosen: fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let names = RealDisk::new(dir).list("").with_context(|| format!("list {}", dir.display()))?;
    Ok(names.iter().filter(|name| is_chosen(name)).map(|name| dir.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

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
