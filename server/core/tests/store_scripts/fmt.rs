//! Shows keys and blocks of a store, and the parts of a snapshot, as text.

use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::Store;
use mechi_core::store::applied::Applied;
use mechi_core::store::block::{self, Block, Entry};
use mechi_core::store::keys::{self, Key};
use std::fmt::Write;

/// Formats a key; an unknown one in hexadecimal.
pub(crate) fn key(key: &[u8]) -> String {
    match keys::parse(key) {
        Some(Key::Records(revision)) => format!("records {revision}"),
        Some(Key::Part(revision, number)) => format!("record {revision} part {number}"),
        Some(Key::Applied) => "applied".to_string(),
        Some(Key::State(index, number)) => format!("state {index} part {number}"),
        None => format!("foreign {}", hex(key)),
    }
}

/// Formats a record: its revision, its key, and the value or its length.
pub(crate) fn entry(entry: &Entry) -> String {
    let Some(fields) = entry.record.fields() else { return format!("{} no record", entry.revision) };
    let name = text(fields.key);
    if entry.tombstone {
        return format!("{} delete {name}", entry.revision);
    }
    let value = match fields.value.len() {
        0..=32 => text(fields.value),
        bytes => format!("({bytes} bytes)"),
    };
    let lease = if fields.lease == 0 { String::new() } else { format!(" lease {:x}", fields.lease) };
    format!("{} put {name}={value} version {}{lease}", entry.revision, fields.version)
}

/// Formats a pair of the store: one line, and an indented one for each record of a block.
pub(crate) fn pair(at: &[u8], value: &[u8]) -> String {
    let mut out = key(at);
    let rest = match keys::parse(at) {
        Some(Key::Records(_) | Key::Part(..)) => match block::decode(at, value) {
            Ok(Block::Run(run)) => {
                let mut lines = format!(": {} bytes, {} records", value.len(), run.count);
                for found in run.entries() {
                    let line = found.map_or_else(|error| error.to_string(), |found| entry(&found));
                    let _ = write!(lines, "\n  {line}");
                }
                Ok(lines)
            }
            Ok(Block::Part(part)) => Ok(format!(": {} bytes of {}", part.payload.len(), part.total)),
            Err(error) => Err(error),
        },
        Some(Key::Applied) => Applied::decode(value).map(|applied| {
            format!(
                ": index {} term {} revision {} compacted {}, {} records of {} bytes",
                applied.index,
                applied.term,
                applied.revision,
                applied.compact_revision,
                applied.tally.records,
                applied.tally.bytes
            )
        }),
        Some(Key::State(..)) | None => Ok(format!(": {} bytes", value.len())),
    };
    out.push_str(&rest.unwrap_or_else(|error| format!(": {error}")));
    out
}

/// Formats all pairs of a store.
pub(crate) fn store(store: &impl Store) -> Result<String, Fatal> {
    let mut out = String::new();
    store.scan(&[], &[0xff], &mut |key, value| {
        let _ = writeln!(out, "{}", pair(key, value));
        true
    })?;
    Ok(out)
}

/// Formats a snapshot: one line, and an indented one for each chunk, marked `shared` if `previous` has it, too.
pub(crate) fn manifest(manifest: &Manifest, previous: Option<&Manifest>) -> String {
    let Manifest { meta, tally, author, chunks } = manifest;
    let mut out = format!(
        "snapshot at index {} term {} by {author}: revision {} compacted {}, {} records of {} bytes\n",
        meta.applied_index, meta.applied_term, meta.revision, meta.compact_revision, tally.records, tally.bytes
    );
    for chunk in chunks {
        let shared = previous.is_some_and(|previous| previous.chunks.contains(chunk));
        let shared = if shared { ", shared" } else { "" };
        let _ = writeln!(out, "  chunk {}..={}: {} records{shared}", chunk.first, chunk.last, chunk.tally.records);
    }
    out
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
