//! Prints the database: its checkpoint, its generations, and whether their records match its sums.

use super::arguments::Arguments;
use super::fact::Out;
use super::keys::Keys;
use super::snapshots;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{STORE_DIR, STORE_DIR_V3};
use crate::storage::recovery::folder;
use crate::storage::store::{Checked, SledStore};
use anyhow::Result;
use mechi_core::outcome::Fatal;
use mechi_core::store::checkpoint::{Checkpoint, Scan};
use mechi_core::store::entry::Entry;
use mechi_core::store::generation::visit_unsealed;
use mechi_core::store::tally::Tally;
use serde_json::json;
use std::fs;
use std::path::Path;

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

    if !path.ends_with(STORE_DIR) && !path.ends_with(STORE_DIR_V3) {
        out.part("format", &[("found", "that of another version: the next start rebuilds it".into())])?;
        return Ok(());
    }
    if !path.is_dir() {
        out.damage(&name, None, "it is not a directory")?;
        return Ok(());
    }

    let store = SledStore::new(RealDisk::new(path.parent().unwrap_or(path)), &name);
    store.set_may_write(false);
    match print_contents(&store, arguments, out) {
        // Report an error of the database as damage, and continue.
        Err(error) if error.is::<Fatal>() => Ok(out.damage(&name, None, &error.to_string())?),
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
        // A kill may have left a generation without a log; the next start removes it anyway.
        let _ = visit_unsealed(store, id, &mut |entry| {
            // Skip older records: they are duplicates that an unfinished merge has written.
            if entry.revision.main >= first_new_revision {
                records += 1;
                revision = revision.max(entry.revision.main);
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

    if let Some(file) = store.damaged_checkpoint() {
        out.damage(&file, None, "it is lost or damaged; the checkpoint's other file is intact")?;
    }
    for generation in &checkpoint.generations {
        let mut parts = (0..).map(|number| store.check_sealed(generation.id(), number));
        if let Some(Err(error)) = parts.find(|checked| !matches!(checked, Ok(Checked::Intact(_)))) {
            out.damage(store.dir(), None, &error.to_string())?;
        }
    }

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
