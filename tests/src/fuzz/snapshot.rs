//! Snapshots: arbitrary files are refused or restored, and a restored state is the same after it is written and read
//! again.

use super::parts::{REPAIRED, split};
use mechi_core::apply::state::State;
use mechi_core::disk::sim::SimDisk;
use mechi_core::disk::{Disk, File, join};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore;
use mechi_core::snapshot;
use mechi_core::snapshot::build::Builder;
use mechi_core::snapshot::chunk::{self, Chunk};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::entry::Entry;
use mechi_core::store::in_memory::MemStore;
use mechi_core::store::tally::Tally;
use mechi_core::types::Revision;
use mechi_core::types::record::Record;

/// The largest number of chunks in one input.
const CHUNKS_MAX: usize = 6;

/// The flag of an input whose parts are records to build chunks of, and not chunk files.
pub(super) const BUILT: u8 = 2;

/// Bytes before a record: revision (2 and 1), whether it is a tombstone (1), and its length (2).
const RECORD_HEAD_BYTES: usize = 6;

pub(super) const DIR: &str = "snap";

/// Reads a snapshot: the input's first part is its manifest, the others are its chunks.
///
/// - Panics: a reader panics, or the state changes when it is written and read again.
pub fn snapshot(input: &[u8]) {
    restores(input);
}

pub(super) fn restores(input: &[u8]) -> bool {
    let input = split(input, CHUNKS_MAX + 1);
    let Some((first, parts)) = input.parts.split_first() else { return false };
    let mut bytes = first.to_vec();
    if input.flags & REPAIRED != 0 && bytes.len() > 4 {
        let at = bytes.len() - 4;
        let sum = crc32c::crc32c(&bytes[..at]);
        bytes[at..].copy_from_slice(&sum.to_le_bytes());
    }
    let Ok(mut manifest) = Manifest::decode(&bytes, "manifest") else { return false };
    let again = Manifest::decode(&manifest.encode(), "manifest").expect("what was read can be written");
    assert_eq!(again, manifest);
    let mut files: Vec<Vec<u8>> = parts.iter().map(|part| part.to_vec()).collect();
    if input.flags & BUILT != 0 {
        build(&mut manifest, &mut files);
    } else if input.flags & REPAIRED != 0 {
        manifest.chunks.iter_mut().zip(&mut files).for_each(|(chunk, file)| repair(chunk, file));
    }
    let disk = SimDisk::new();
    disk.create_dir(DIR).expect("an empty disk takes a folder");
    for (chunk, file) in manifest.chunks.iter().zip(&files) {
        put(&disk, &chunk.name(), file);
    }
    put(&disk, &manifest.name(), &manifest.encode());
    let verified = snapshot::newest_verified(&disk, DIR).expect("the folder is there").0;
    let store = MemStore::default();
    let (state, catalog) = match restore::rebuild(&store, &disk, DIR, &manifest, Sizes::default()) {
        Ok(restored) => restored,
        Err(Fatal::Corrupt { .. } | Fatal::EngineLost(_) | Fatal::Bug(_)) => return false,
        // The manifest names a chunk that the input lacks.
        Err(Fatal::Io { .. }) if files.len() < manifest.chunks.len() => return false,
        Err(other) => panic!("a snapshot is damaged or it is not, but {other}"),
    };
    assert_eq!(verified.as_ref(), Some(&manifest), "what is restored was verified");
    come_back(&disk, &store, &state, catalog);
    true
}

/// Writes the state as a new snapshot and reads that.
fn come_back(disk: &SimDisk, store: &MemStore, state: &State, mut catalog: Catalog) {
    // The state may be one that no member can have; it must be restored all the same.
    let checkpoint = catalog.checkpoint(store, state.to_meta(), state.mvcc.tally()).expect("the store works");
    let mut builder = Builder::new(disk.clone(), DIR);
    checkpoint.read_values(store, |entries| builder.add(entries)).expect("what was restored can be read");
    let made = builder.finish(9, checkpoint.meta).expect("what was written is read back");
    let again = restore::rebuild(&MemStore::default(), disk, DIR, &made, Sizes::default());
    let (again, _) = again.expect("a snapshot that was made can be read");
    assert_eq!(again.mvcc.recompute_content_sum(), state.mvcc.recompute_content_sum());
    assert_eq!((again.mvcc.revision(), again.mvcc.live_keys()), (state.mvcc.revision(), state.mvcc.live_keys()));
    assert_eq!(again.to_meta(), state.to_meta());
}

/// Writes a file unless there is one of that name already.
fn put(disk: &SimDisk, name: &str, bytes: &[u8]) {
    if let Ok(file) = disk.create(&join(DIR, name)) {
        file.write_at(bytes, 0).expect("the disk has room");
    }
}

/// Corrects a chunk's checksum and length.
fn repair(chunk: &mut Chunk, file: &mut [u8]) {
    if file.len() < 8 {
        return;
    }
    chunk.crc = crc32c::crc32c(&file[8..]);
    chunk.file_bytes = file.len() as u32;
    file[4..8].copy_from_slice(&chunk.crc.to_le_bytes());
}

/// Builds chunks from the listed records, and their manifest.
fn build(manifest: &mut Manifest, files: &mut Vec<Vec<u8>>) {
    let (mut chunks, mut made, mut tally) = (Vec::new(), Vec::new(), Tally::default());
    for part in files.iter() {
        let entries = records(part);
        if entries.is_empty() {
            continue;
        }
        let (chunk, file) = chunk::encode(&entries);
        tally.merge(&chunk.tally);
        chunks.push(chunk);
        made.push(file);
    }
    (manifest.chunks, manifest.tally) = (chunks, tally);
    let rows = files.iter().flat_map(|part| records(part));
    if let Ok(restored) = Mvcc::restore(manifest.meta.revision, manifest.meta.compact_revision, rows) {
        manifest.meta.content_sum = restored.mvcc.content_sum();
    }
    *files = made;
}

fn records(mut part: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some((head, rest)) = part.split_first_chunk::<RECORD_HEAD_BYTES>() {
        let main = i64::from(u16::from_le_bytes([head[0], head[1]]));
        let length = usize::from(u16::from_le_bytes([head[4], head[5]]));
        let (wire, rest) = rest.split_at(length.min(rest.len()));
        let revision = Revision::new(main, u32::from(head[2]));
        entries.push(Entry::new(revision, head[3] & 1 == 1, Record::from_wire(wire)));
        part = rest;
    }
    entries
}

/// Lists records in the form that [`BUILT`] expects.
pub(super) fn list(entries: &[Entry]) -> Vec<u8> {
    let mut part = Vec::new();
    for entry in entries {
        let wire = entry.record.wire();
        part.extend_from_slice(&(entry.revision.main as u16).to_le_bytes());
        part.extend_from_slice(&[entry.revision.sub as u8, u8::from(entry.tombstone)]);
        part.extend_from_slice(&(wire.len() as u16).to_le_bytes());
        part.extend_from_slice(wire);
    }
    part
}
