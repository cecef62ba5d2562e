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
use mechi_core::disk::own::Folder;
use mechi_core::store::checkpoint::{Checkpoint, Scan};
use mechi_core::store::entry::Entry;
use mechi_core::store::generation::visit_unsealed;
use mechi_core::store::tally::Tally;
use serde_json::json;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Prints the database in `path`.
pub(super) fn dump(path: &Path, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let age = fs::metadata(path).and_then(|found| found.modified()).ok().and_then(|changed| changed.elapsed().ok());
    let is_recent = age.zip(crate::platform::uptime_seconds()).is_none_or(|(age, uptime)| age.as_secs() <= uptime);
    let boot = if is_recent { "this boot of the machine" } else { "an earlier boot of the machine" };
    out.head(
        "store",
        &[("folder", name.clone().into()), ("made in", boot.into()), ("bytes", json!(folder::bytes(path)))],
    )?;
    if !path.ends_with(STORE_DIR) {
        return Ok(out.part("format", &[("found", "that of another version: the next start rebuilds it".into())])?);
    }
    if !path.is_dir() {
        return Ok(out.damage(&name, None, "it is not a directory")?);
    }
    let copy = Copy::make()?;
    copy_own(path, &copy.0, Folder::Database, out).with_context(|| format!("copy {} to read it", path.display()))?;
    // The copy has no snapshots, so that damage shows.
    let store = SledStore::new(RealDisk::new(&copy.0), ".", "none");
    let read = contents(&store, arguments, out);
    // Ignore errors: the copy is removed anyway.
    let _ = store.close();
    match read {
        // The database is rebuilt from the WAL and the snapshots: nothing is lost with it.
        Err(error) if error.is::<mechi_core::outcome::Fatal>() => {
            let of_original = error.to_string().replace(&*copy.0.to_string_lossy(), &path.to_string_lossy());
            Ok(out.damage(&name, None, &of_original)?)
        }
        read => read,
    }
}

fn contents(store: &SledStore, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let mut keys = Keys::default();
    let mut visit = |entry: &Entry| {
        if arguments.keys {
            keys.add(entry)
        }
    };
    let (mut unsealed, mut tally, mut wanted, mut revision) = (store.list()?, Tally::default(), Tally::default(), 0);
    match Checkpoint::load(store)? {
        None => out.part("applied record", &[("found", "none: there is no checkpoint yet".into())])?,
        Some(mut checkpoint) => {
            unsealed.retain(|id| checkpoint.generations.iter().all(|generation| generation.id() != *id));
            (wanted, revision) = (checkpoint.tally, checkpoint.meta.revision);
            tally = sealed(store, &mut checkpoint, &mut visit, out)?;
        }
    }
    let mut beyond = 0u64;
    for id in unsealed {
        let (before, first) = (beyond, revision + 1);
        // A kill may have left a generation that sled cannot open; the next start removes it anyway.
        let _ = visit_unsealed(store, id, &mut |entry| {
            // Older records are copies of an unfinished merge.
            if entry.revision.main >= first {
                (beyond, revision) = (beyond + 1, entry.revision.main);
                visit(&entry);
            }
        });
        let facts = [("number", json!(id)), ("sealed", json!(false)), ("records", json!(beyond - before))];
        out.part("generation", &facts)?;
    }
    out.part(
        "found",
        &[
            ("records", json!(tally.records)),
            ("sum", if tally == wanted { "right" } else { "WRONG" }.into()),
            ("of a flush that did not end", json!(beyond)),
            ("newest revision", json!(revision)),
        ],
    )?;
    if tally != wanted {
        out.damage("store", None, &format!("{wanted:?} wanted, {tally:?} found"))?;
    }
    if arguments.keys {
        out.head("keys", &[("of", "the store".into()), ("count", json!(keys.len()))])?;
        keys.print(arguments, out)?;
    }
    Ok(())
}

/// Prints a checkpoint and its generations, and visits their live records; returns the tally of those.
fn sealed(
    store: &SledStore,
    checkpoint: &mut Checkpoint,
    visit: &mut dyn FnMut(&Entry),
    out: &mut Out,
) -> Result<Tally> {
    snapshots::state(&checkpoint.meta, out)?;
    snapshots::tally(&checkpoint.tally, out)?;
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
    let (mut scan, mut tally) = (Scan::default(), Tally::default());
    while let Some(entries) = scan.next_slice(&checkpoint.generations, store)? {
        for entry in &entries {
            tally.add(entry.summary());
            visit(entry);
        }
    }
    Ok(tally)
}

/// A temporary folder for a copy; removed when dropped.
struct Copy(PathBuf);

impl Copy {
    fn make() -> Result<Self> {
        let free = (0..).map(|n| std::env::temp_dir().join(format!("mechi-dump-{}-{n}", std::process::id())));
        for to in free.take(1000) {
            match DirBuilder::new().mode(0o700).create(&to) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error).with_context(|| format!("create {}", to.display())),
                Ok(()) => return Ok(Self(to)),
            }
        }
        bail!("the temporary folder is full of dumps")
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        // A failed removal cannot be handled here.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Copies Mechi's own files of a `folder`, and reports the sectors that cannot be read.
fn copy_own(from: &Path, to: &Path, folder: Folder, out: &mut Out) -> Result<()> {
    let source = RealDisk::new(from);
    for name in source.list("")?.iter().filter(|name| folder.owns(name)) {
        let path = source.resolve(name);
        if let Some(subfolder) = folder.subfolder(name).filter(|_| path.is_dir()) {
            fs::create_dir(to.join(name))?;
            copy_own(&path, &to.join(name), subfolder, out)?;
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
