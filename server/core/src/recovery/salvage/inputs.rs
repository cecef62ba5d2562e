//! The inputs and the working space of a *salvage*, which recovers a state from a member's damaged files.

use crate::disk::File;
use std::collections::BTreeMap;
use std::io;

/// A database that may be damaged anywhere. Its methods leave out what cannot be read.
pub trait Remains {
    /// The bytes of the checkpoint.
    fn checkpoint(&self) -> Option<Vec<u8>>;

    /// The numbers of the generations.
    fn generations(&self) -> Vec<u64>;

    /// Opens the storage engine's file for a generation. It contains the blocks in any order, mixed with engine data.
    fn open(&self, generation: u64) -> io::Result<impl File>;

    /// The right content of the damaged parts of that file, by their offsets, as far as its parity can restore them.
    fn patches(&self, generation: u64) -> BTreeMap<u64, Vec<u8>>;

    /// Reads the blocks of a generation from where the engine has put them, and concatenates them.
    fn blocks(&self, generation: u64) -> Vec<u8>;
}

/// The files of the damaged member, and what is known about it.
pub struct Damaged<'a, D> {
    /// The member's disk.
    pub disk: &'a D,
    /// The WAL's folder on that disk.
    pub wal: &'a str,
    /// The folder on that disk in which an older version or a takeover has left snapshots.
    pub snapshots: &'a str,
    /// Whether the WAL's folder must contain the file `vouched`, because that file was once made durable. Early
    /// versions of Mechi did not write it.
    pub has_had_vouched: bool,
    /// The member's id; 0 if that is not known.
    pub member_id: u64,
    /// The cluster's id; 0 if that is not known.
    pub cluster_id: u64,
    /// The cluster's initial voters, if they are known.
    pub voters: &'a [u64],
}

/// Where a salvage writes.
pub struct Scratch<'a, S> {
    /// An empty database.
    pub store: &'a S,
    /// Bytes of values that a replay may keep in memory.
    pub resident_bytes: u64,
}
