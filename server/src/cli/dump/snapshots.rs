//! Prints the snapshots that an older version or a takeover has left: manifests, chunks, and whether each is intact.

use super::arguments::Arguments;
use super::disk::ReadOnly;
use super::fact::Out;
use super::keys::Keys;
use anyhow::Result;
use mechi_core::disk::{self, Disk, join};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, chunk};
use mechi_core::store::tally::Tally;
use mechi_proto::mechipb::StateMeta;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::ErrorKind;

const FOLDER: &str = "snap";

/// Prints all snapshots, oldest first, and the keys of `newest` if they are asked for.
///
/// `newest` is the newest intact snapshot.
pub(super) fn dump(disk: &ReadOnly, arguments: &Arguments, newest: Option<&Manifest>, out: &mut Out) -> Result<()> {
    let names = match disk.list(FOLDER) {
        Ok(names) => names,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => return Ok(out.damage(FOLDER, None, &error.to_string())?),
    };
    let named_chunks = print_manifests(disk, &names, out)?;

    // A chunk that no manifest names is from an unfinished or partly removed snapshot, or its manifest is damaged.
    for name in names.iter().filter(|name| disk::own_files::is_chunk(name) && !named_chunks.contains(*name)) {
        let path = join(FOLDER, name);
        out.head("chunk", &[("file", path.clone().into()), ("note", "no manifest names it".into())])?;
        if let Err(error) = snapshot::check_file(disk, &path) {
            report_damage(&path, &error, out)?;
        }
    }

    if let Some(newest) = newest
        && arguments.keys
    {
        read_keys(disk, newest)?.print(&newest.name(), arguments, out)?;
    }
    Ok(())
}

/// Prints the snapshots whose manifests are among `names`, and returns the names of their chunks.
fn print_manifests(disk: &ReadOnly, names: &[String], out: &mut Out) -> Result<BTreeSet<String>> {
    let manifests: Vec<_> = names.iter().filter(|name| disk::own_files::is_manifest(name)).collect();
    if manifests.is_empty() {
        out.head("snapshot", &[("found", "none".into())])?;
    }

    let mut chunk_names = BTreeSet::new();
    for name in manifests {
        let path = join(FOLDER, name);
        match snapshot::read_manifest(disk, &path) {
            Ok(manifest) => {
                print_snapshot(disk, &path, &manifest, out)?;
                chunk_names.extend(manifest.chunks.iter().map(chunk::Chunk::name));
            }
            Err(error) => report_damage(&path, &error, out)?,
        }
    }
    Ok(chunk_names)
}

fn read_keys(disk: &ReadOnly, manifest: &Manifest) -> Result<Keys> {
    let mut keys = Keys::default();
    for chunk in &manifest.chunks {
        for entry in &snapshot::read_chunk(disk, FOLDER, chunk)? {
            keys.add(entry);
        }
    }
    Ok(keys)
}

/// Prints a manifest, and checks and prints each of its chunks.
fn print_snapshot(disk: &ReadOnly, path: &str, manifest: &Manifest, out: &mut Out) -> Result<()> {
    out.head(
        "snapshot",
        &[
            ("file", path.into()),
            ("made by", format!("{:x}", manifest.author).into()),
            ("chunks", json!(manifest.chunks.len())),
            ("bytes", json!(manifest.bytes())),
        ],
    )?;
    print_state(&manifest.meta, out)?;
    print_tally(&manifest.tally, out)?;

    for chunk in &manifest.chunks {
        let path = join(FOLDER, &chunk.name());
        let read = disk::read(disk, &path).map_err(disk::fatal(format!("read {path}")));
        // Decode the chunk too: a valid checksum over invalid records is a bug that the dump should show.
        let found = read.and_then(|bytes| chunk::decode(chunk, &bytes, &path));

        out.part(
            "chunk",
            &[
                ("file", path.clone().into()),
                ("from", chunk.first.to_string().into()),
                ("to", chunk.last.to_string().into()),
                ("records", json!(chunk.tally.records)),
                ("bytes", json!(chunk.file_bytes)),
                ("sum", if found.is_ok() { "right" } else { "WRONG" }.into()),
            ],
        )?;
        if let Err(error) = found {
            report_damage(&path, &error, out)?;
        }
    }
    Ok(())
}

/// Prints a summary of the state other than keys and values.
pub(super) fn print_state(meta: &StateMeta, out: &mut Out) -> Result<()> {
    let members: Vec<_> = meta
        .members
        .iter()
        .map(|member| format!("{:x} {}", member.id, mechi_text::quote::escaped(member.name.as_bytes())))
        .collect();
    let voters: Vec<_> =
        meta.conf_state.iter().flat_map(|state| state.voters.iter().map(|id| format!("{id:x}"))).collect();

    out.part(
        "state",
        &[
            ("applied", format!("{} in term {}", meta.applied_index, meta.applied_term).into()),
            ("revision", json!(meta.revision)),
            ("compacted at", json!(meta.compact_revision)),
            ("cluster", format!("{:x}", meta.cluster_id).into()),
            ("members", members.join(", ").into()),
            ("voters", voters.join(", ").into()),
            ("leases", json!(meta.leases.len())),
            ("alarms", json!(meta.alarms.len())),
            ("users", json!(meta.auth.as_ref().map_or(0, |auth| auth.users.len()))),
            ("roles", json!(meta.auth.as_ref().map_or(0, |auth| auth.roles.len()))),
        ],
    )?;
    Ok(())
}

/// Prints how many records there are.
pub(super) fn print_tally(tally: &Tally, out: &mut Out) -> Result<()> {
    let sum = format!("{:016x}", tally.sum);
    out.part("records", &[("count", json!(tally.records)), ("bytes", json!(tally.bytes)), ("sum", sum.into())])?;
    Ok(())
}

/// Reports an error as damage, with its offset if it has one.
fn report_damage(path: &str, error: &Fatal, out: &mut Out) -> Result<()> {
    match error {
        Fatal::Corrupt { file, offset, detail, .. } => out.damage(file, Some(*offset), detail)?,
        other => out.damage(path, None, &other.to_string())?,
    }
    Ok(())
}
