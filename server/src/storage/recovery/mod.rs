//! Opens a data directory after a clean stop, a crash or a power cut, and restores the member's state from it.
//!
//! `<data-dir>/member/` holds `identity`, `founders`, `wal/`, `ballast` and `store-v5/`. The WAL may have a folder of
//! its own instead. The state is the database's checkpoint and the WAL after it.
//!
//! `start.rs` contains the steps in order. A start first reads and compares all files (`examine.rs`), and only then
//! writes. If it finds damage that parity does not heal, it fails with [`Damaged`], and has changed nothing. The caller
//! may then install a peer's snapshot ([`replace`]).

mod locks;
mod unique_id;
mod refusal;
pub mod identity;
pub mod founders;
pub mod wal_tag;
pub mod wal_pair;
pub mod small_files;
mod unsynced;
pub mod folder;
pub mod remains;

pub mod doubts;

pub mod replace;
pub mod free_space;
mod owner;
mod database;
mod overlay;
mod examine;
mod start;

pub mod downgrade;

pub use super::layout::{RECEIVED_DIR, SNAP_DIR, WAL_DIR};
pub use database::remove_received;
pub(crate) use locks::LOCK;
pub use locks::Locks;
pub use owner::{is_blank, owner};
pub use refusal::Damaged;
pub use start::{open, read_log};

use crate::storage::disk::RealDisk;
use crate::storage::store::Database;
use identity::Identity;
use mechi_core::apply::state::State;
use mechi_core::disk::Damage;
use mechi_core::types::entry::LogTail;
use mechi_core::types::{Index, Term};
use mechi_core::wal::{Wal, WalOptions};
use mechi_proto::etcdserverpb as pb;
use small_files::SmallFile;
use std::path::PathBuf;
use std::sync::Arc;

/// What to open, and how.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The data directory; it is created if it is missing.
    pub data_dir: PathBuf,
    /// The WAL's folder, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Whether syncs wait for the disk; if not, a power cut may lose data.
    pub syncs: bool,
    /// Which cluster and member this is: from the data directory, or from the flags if that is empty.
    pub identity: Identity,
    /// The cluster's first members, written down at the first start.
    pub founders: Vec<pb::Member>,
    /// The WAL's layout.
    pub wal: WalOptions,
    /// Bytes of values that may stay in memory.
    pub resident_bytes: u64,
    /// Memory that the process may use, as the machine or the cgroup allows.
    pub memory_bytes: u64,
    /// The id of this boot of the machine: [`folder::machine_boot`], except in tests.
    pub machine_boot: String,
}

/// An opened data directory.
pub struct Opened {
    /// The data directory.
    pub disk: RealDisk,
    /// The locks, which keep other processes out until they are dropped.
    pub locks: Locks,
    /// Whether the directory was empty.
    pub is_first_start: bool,
    /// The number of this start. It is durable, and no earlier start has used it.
    pub boot: u64,
    /// The state, applied up to the commit index.
    pub state: State,
    /// The database; it may lack the newest changes of [`Opened::state`].
    pub database: Arc<Database>,
    /// The WAL.
    pub wal: Wal<RealDisk>,
    /// Index and term of the last entry applied.
    pub applied: (Index, Term),
    /// The end of the log, which raft starts from: all entries that may not be committed yet, and some earlier ones.
    /// Its commit index equals the applied index.
    pub tail: LogTail,
    /// The findings of the start, for the scrubber.
    pub audit: Audit,
}

/// What a start passes on to the scrubber: the damage that it has found, and the expected content of the small files.
#[derive(Debug, Default)]
pub struct Audit {
    /// Files that the start has written again.
    pub repaired: Vec<Damage>,
    /// The small files that the scrubber checks from now on.
    pub small_files: Vec<SmallFile>,
}

#[cfg(test)]
mod tests;
