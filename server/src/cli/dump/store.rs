//! Prints the database: its checkpoint, its generations, and whether their records match its sums.
//!
//! sled cannot open without writing, so a copy is opened.

use super::arguments::Arguments;
use super::fact::Out;
use super::keys::Keys;
use super::snapshots;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder::{self, STORE_DIR};
use crate::storage::store::SledStore;
use anyhow::{Context, Result, bail};
use mechi_core::disk::Disk;
use mechi_core::disk::own_files::Folder;
use mechi_core::outcome::Fatal;
use mechi_core::store::checkpoint::{Checkpoint, Scan};
use mechi_core::store::entry::Entry;
use mechi_core::store::generation::visit_unsealed;
use mechi_core::store::tally::Tally;
use serde_json::json;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The number of names that are tried for the temporary folder.
const TEMPORARY_NAME_ATTEMPTS: usize = 1000;

/// Prints each database in the folder `member`.
pub(super) fn dump_all(member: &Path, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let paths = folder::stores(member).unwrap_or_default();
    if paths.is_empty() {
        out.head("store", &[("found", "none".into())])?;
    }

    for path in &paths {
        dump(path, arguments, out)?;
    }
    Ok(())
}

/// Prints the database in `path`.
fn dump(path: &Path, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let boot = if is_of_this_boot(path) { "this boot of the machine" } else { "an earlier boot of the machine" };
    out.head(
        "store",
        &[("folder", name.clone().into()), ("made in", boot.into()), ("bytes", json!(folder::bytes(path)))],
    )?;

    if !path.ends_with(STORE_DIR) {
        out.part("format", &[("found", "that of another version: the next start rebuilds it".into())])?;
        return Ok(());
    }
    if !path.is_dir() {
        out.damage(&name, None, "it is not a directory")?;
        return Ok(());
    }

    // Name a snapshot folder that does not exist ("none"), so that the store cannot hide damage by falling back on the
    // snapshots.
    let copy = TemporaryFolder::create()?;
    copy_own_files(path, &copy.path, Folder::Database, out)
        .with_context(|| format!("copy {} to read it", path.display()))?;
    let store = SledStore::new(RealDisk::new(&copy.path), ".", "none");
    let printed = print_contents(&store, arguments, out);
    // An error does not matter, since the copy is removed anyway.
    let _ = store.close();

    match printed {
        // Report an error of the database as damage, under the original's path rather than the copy's, and continue.
        Err(error) if error.is::<Fatal>() => {
            let about_original = error.to_string().replace(&*copy.path.to_string_lossy(), &path.to_string_lossy());
            out.damage(&name, None, &about_original)?;
            Ok(())
        }
        printed => printed,
    }
}

/// Whether a folder has been modified since the machine booted; true if that is not known.
fn is_of_this_boot(path: &Path) -> bool {
    let Ok(modified) = fs::metadata(path).and_then(|metadata| metadata.modified()) else { return true };
    let Ok(age) = modified.elapsed() else { return true };
    crate::platform::uptime_seconds().is_none_or(|uptime| age.as_secs() <= uptime)
}

/// Prints the checkpoint and all generations, compares their records with its tally, and lists the keys if wanted.
fn print_contents(store: &SledStore, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let mut keys = Keys::default();
    let mut visit = |entry: &Entry| {
        if arguments.keys {
            keys.add(entry);
        }
    };

    // Start with all generations, and remove those in the checkpoint, which are sealed.
    let mut unsealed = store.list()?;
    let mut wanted = Tally::default();
    let mut found = Tally::default();
    let mut revision = 0;
    match Checkpoint::load(store)? {
        None => out.part("applied record", &[("found", "none: there is no checkpoint yet".into())])?,
        Some(mut checkpoint) => {
            unsealed.retain(|id| checkpoint.generations.iter().all(|generation| generation.id() != *id));
            wanted = checkpoint.tally;
            revision = checkpoint.meta.revision;
            found = print_sealed(store, &mut checkpoint, &mut visit, out)?;
        }
    }

    // The other generations hold what was flushed after the checkpoint.
    let mut unsealed_records: u64 = 0;
    for id in unsealed {
        let first_new_revision = revision + 1;
        let mut records: u64 = 0;
        // A kill may have left a generation that sled cannot open; the next start removes it anyway.
        let _ = visit_unsealed(store, id, &mut |entry| {
            // Skip older records: they are duplicates that an unfinished merge has written.
            if entry.revision.main >= first_new_revision {
                records += 1;
                revision = entry.revision.main;
                visit(&entry);
            }
        });

        unsealed_records += records;
        out.part("generation", &[("number", json!(id)), ("sealed", json!(false)), ("records", json!(records))])?;
    }

    out.part(
        "found",
        &[
            ("records", json!(found.records)),
            ("sum", if found == wanted { "right" } else { "WRONG" }.into()),
            ("of a flush that did not end", json!(unsealed_records)),
            ("newest revision", json!(revision)),
        ],
    )?;
    if found != wanted {
        out.damage("store", None, &format!("{wanted:?} wanted, {found:?} found"))?;
    }

    if arguments.keys {
        keys.print("the store", arguments, out)?;
    }
    Ok(())
}

/// Prints a checkpoint and its generations, and visits their live records. Returns the tally of those.
fn print_sealed(
    store: &SledStore,
    checkpoint: &mut Checkpoint,
    visit: &mut dyn FnMut(&Entry),
    out: &mut Out,
) -> Result<Tally> {
    snapshots::print_state(&checkpoint.meta, out)?;
    snapshots::print_tally(&checkpoint.tally, out)?;

    // The keys are not needed, but reading them checks them against the checkpoint's tally.
    checkpoint.read_keys(store, &mut |_| Ok(()))?;
    for generation in &checkpoint.generations {
        out.part(
            "generation",
            &[
                ("number", json!(generation.id())),
                ("sealed", json!(true)),
                ("records", json!(generation.live_records())),
                ("compacted", json!(generation.records() - generation.live_records())),
                ("first", generation.first().to_string().into()),
                ("last", generation.last().to_string().into()),
                ("bytes", json!(generation.stored_bytes())),
            ],
        )?;
    }

    let mut scan = Scan::default();
    let mut tally = Tally::default();
    while let Some(entries) = scan.next_slice(&checkpoint.generations, store)? {
        for entry in &entries {
            tally.add(entry.summary());
            visit(entry);
        }
    }
    Ok(tally)
}

/// A temporary folder for a copy; removed when dropped.
struct TemporaryFolder {
    path: PathBuf,
}

impl TemporaryFolder {
    /// Creates one that only this user can enter.
    fn create() -> Result<Self> {
        for number in 0..TEMPORARY_NAME_ATTEMPTS {
            let path = std::env::temp_dir().join(format!("mechi-dump-{}-{number}", std::process::id()));
            match DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(Self { path }),
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error).with_context(|| format!("create {}", path.display())),
            }
        }
        bail!("the temporary folder is full of dumps")
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        // A failed removal cannot be handled here.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Copies Mechi's own files of a `folder`, and reports the sectors that cannot be read.
fn copy_own_files(from: &Path, to: &Path, folder: Folder, out: &mut Out) -> Result<()> {
    let source = RealDisk::new(from);
    for name in source.list("")?.iter().filter(|name| folder.owns(name)) {
        let path = source.resolve(name);
        if let Some(subfolder) = folder.subfolder(name).filter(|_| path.is_dir()) {
            fs::create_dir(to.join(name))?;
            copy_own_files(&path, &to.join(name), subfolder, out)?;
            continue;
        }

        if !path.is_file() {
            continue;
        }
        for hole in source.copy_readable(name, &to.join(name))?.ranges() {
            let what = format!("{} bytes cannot be read", hole.end - hole.start);
            out.damage(&path.display().to_string(), Some(hole.start), &what)?;
        }
    }
    Ok(())
}
