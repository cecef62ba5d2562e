//! One member's process: the production core, with steps in place of the server's threads.
//!
//! The server runs the driver, the WAL, apply, the watches and the keeper concurrently. Here each of them is a queue
//! and a step function, and the event loop (the *world*) decides when a step runs. A step never calls the world: it
//! returns [`Output`]s, which the world checks and carries out. In this folder, a `now` of the type `MonoMillis` is the
//! process's own clock.

mod wal;
mod keeper_host;
mod keeper;
mod requests;
mod driver;
mod apply;
mod open;

use crate::clients::operation::Outcome;
use crate::config::options::Options;
use crate::hardware::disk_space::DiskSpace;
use crate::peer_message::PeerMessage;
use crate::tested_core::apply::state::State;
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::effect::Role;
use crate::tested_core::keeper::Keeper;
use crate::tested_core::member::Member;
use crate::tested_core::membership::Configuration;
use crate::tested_core::store::catalog::Catalog;
use crate::tested_core::store::in_memory::MemStore;
use crate::tested_core::store::reader::Stored;
use crate::tested_core::types::entry::Entry;
use crate::tested_core::types::{Index, Term};
use crate::tested_core::wal::Wal;
use crate::tested_core::wal::record::Record;
use crate::tested_core::watch::{Load, WatchHub};
use bytes::Bytes;
use std::collections::VecDeque;
use std::rc::Rc;

pub(crate) use open::Opened;
pub(crate) use wal::Append;

/// A running member.
pub(crate) struct Process {
    id: u64,
    /// The number of this start, as the WAL counts it.
    pub(crate) boot: u64,
    pub(crate) options: Options,

    pub(crate) core: Member,
    requests: requests::PendingRequests,
    /// The configuration that the core used for quorums at the start of its last settle.
    conf_at_last_settle: Configuration,
    /// The configuration that the core used for quorums one settle earlier.
    pub(crate) conf_at_previous_settle: Configuration,

    pub(crate) disk: SimDisk,
    space: Rc<DiskSpace>,
    /// The number of injected errors that the disk had returned before this process started.
    disk_errors_at_start: u64,
    wal: Wal<SimDisk>,
    wal_stage: wal::WalStage,

    apply_queue: VecDeque<Entry>,
    pub(crate) state: State,
    pub(crate) hub: WatchHub,
    /// The hub's reads from the database, which its next step completes.
    hub_loads: Vec<Load>,

    pub(crate) store: Rc<MemStore>,
    catalog: Catalog,
    keeper: Keeper<SimDisk>,
    keeper_history: keeper::KeeperHistory,
}

/// An effect of a step that the world carries out or checks.
#[derive(Debug)]
pub(crate) enum Output {
    Send { to: u64, message: PeerMessage },
    Reply { op: u64, outcome: Outcome },
    SendWatchResponse { stream: u64, message: Bytes, cost: usize },
    OfferSnapshot { to: u64, index: Index, term: Term },
    RoleChanged(Role),
    PersistRequested(Vec<Record>),
    Committed(Vec<Entry>),
    Diverged(Index),
}

impl Process {
    /// The source of the values that are not in memory.
    pub(crate) fn values(&self) -> Stored<'_, MemStore> {
        Stored(&self.catalog, &self.store)
    }
}
