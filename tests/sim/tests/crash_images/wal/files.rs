//! The files of a WAL under test: its segments, and snapshots that hold only their index, their term and a CRC.

use mechi_sim::tested_core::disk::sim::SimDisk;
use mechi_sim::tested_core::disk::{self, Disk, File};
use mechi_sim::tested_core::outcome::Fatal;
use mechi_sim::tested_core::types::{Index, Term};
use mechi_sim::tested_core::wal::{Recovered, Wal, WalOptions};

/// Two or three segments fit into memory; earlier ones are read again from the disk.
pub(super) const OPTIONS: WalOptions =
    WalOptions { segment_bytes: 4096, reserve_segments: 1, memory_bytes: 4096, new_tag: None };

/// Opens the WAL, and returns only its content.
pub(crate) fn recover(disk: &SimDisk) -> Result<Recovered, Fatal> {
    open(disk).map(|(_, recovered)| recovered)
}

/// Opens the WAL after the newest intact snapshot, and reads all its entries.
pub(super) fn open(disk: &SimDisk) -> Result<(Wal<SimDisk>, Recovered), Fatal> {
    let snapshot = newest_snapshot(disk);
    if let Some((index, _)) = snapshot {
        sync_snapshot(disk, index).map_err(disk::fatal("sync snapshot"))?;
    }

    let (wal, mut recovered) = Wal::open(disk.clone(), "wal", OPTIONS, snapshot)?;

    let mut earlier_entries = Vec::new();
    while !recovered.unread.is_empty() {
        earlier_entries.extend(recovered.unread.read_next_segment(disk)?);
    }
    recovered.entries.splice(..0, earlier_entries);
    Ok((wal, recovered))
}

/// Makes a snapshot durable, which after a kill may exist only in the page cache.
fn sync_snapshot(disk: &SimDisk, index: Index) -> std::io::Result<()> {
    disk.open(&snapshot_path(index))?.sync()?;
    disk.sync_dir("snap")
}

pub(super) fn snapshot_path(index: Index) -> String {
    format!("snap/{index:016x}")
}

/// The index of the newest intact snapshot; 0 if there is none.
pub(super) fn snapshot_index(disk: &SimDisk) -> Index {
    newest_snapshot(disk).map_or(0, |(index, _)| index)
}

pub(super) fn encode_snapshot(index: Index, term: Term) -> Vec<u8> {
    let mut bytes = [index.to_le_bytes(), term.to_le_bytes()].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// The newest intact snapshot file.
fn newest_snapshot(disk: &SimDisk) -> Option<(Index, Term)> {
    let names = disk.list("snap").ok()?;
    names.iter().rev().filter(|name| !name.ends_with(".tmp")).find_map(|name| {
        let bytes = disk::read(disk, &format!("snap/{name}")).ok()?;
        let index = Index::from_le_bytes(bytes.get(..8)?.try_into().ok()?);
        let term = Term::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
        (bytes == encode_snapshot(index, term)).then_some((index, term))
    })
}
