//! Starts a process with the core's own recovery, and decides whether the member has recovered all that it promised.
//!
//! D1: recovery succeeds unless a fault explains its error. D2: no file is damaged without a fault, and the WAL agrees
//! with its model. The recovered entries and states then pass the rules of raft, like those of a running member.

use super::Process;
use super::wal::WalStage;
use crate::config::options::{Options, STORE_SPARE_BYTES};
use crate::hardware::machine::Machine;
use crate::hardware::{SNAP_DIR, WAL_DIR};
use crate::invariants::raft::RaftChecker;
use crate::tested_core::apply::state::State;
use crate::tested_core::disk::ensure_dir;
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::input::Input;
use crate::tested_core::keeper::{Files, Keeper};
use crate::tested_core::member::{Member, MemberConfig};
use crate::tested_core::outcome::Fatal;
use crate::tested_core::raft::ReplicaConfig;
use crate::tested_core::recovery::replay::{Base, open_base, replay, tail};
use crate::tested_core::recovery::restore;
use crate::tested_core::snapshot::manifest::Manifest;
use crate::tested_core::store::catalog::{Catalog, Sizes};
use crate::tested_core::store::checkpoint::Checkpoint;
use crate::tested_core::store::in_memory::MemStore;
use crate::tested_core::store::usable_checkpoint::{self, Unusable};
use crate::tested_core::types::entry::LogTail;
use crate::tested_core::types::{MemberId, MonoMillis, Term};
use crate::tested_core::watch::{Config, Header, WatchHub};
use crate::tested_core::{feature_level, snapshot};
use crate::violation::{Checked, context, io_context};
use std::collections::VecDeque;
use std::rc::Rc;

/// Frames of the database are tiny, so that a few records fill one.
const FRAME_BYTES: usize = 256;

/// The result of a start.
pub(crate) struct Opened {
    pub(crate) process: Process,
    /// Why the database was rebuilt, if it was.
    pub(crate) rebuilt: Option<Unusable>,
    /// The number of entries that were applied before raft started.
    pub(crate) replayed: u64,
}

/// An open database, and the state that it holds.
struct Database {
    store: Rc<MemStore>,
    state: State,
    catalog: Catalog,
    rebuilt: Option<Unusable>,
}

impl Process {
    /// Opens a member from the files of its machine, as the server does.
    pub(crate) fn open(
        id: u64,
        machine: &mut Machine,
        options: Options,
        raft: &mut RaftChecker,
        now: u64,
    ) -> Checked<Opened> {
        let disk = machine.disk.clone();
        let disk_errors_at_start = disk.fault_count();
        prepare_disk(machine, &options)?;

        let base = open_base(&disk, WAL_DIR, SNAP_DIR, options.wal_options(), 0).map_err(context("D1: open"))?;
        check_base(id, &base, machine, raft)?;
        let snapshot_index = base.snapshot_index();
        let boot = base.recovered.boot;

        let mut database = open_database(machine, &base, &options)?;
        // Set the initial members. This has no effect unless the state is empty.
        database.state.init_voters((1..=options.members).map(MemberId));
        raft.check_applied(id, now, &database.state)?;

        let (mut snapshots, _) = snapshot::list(&disk, SNAP_DIR).map_err(context("list snapshots"))?;
        snapshots.retain(|manifest| manifest.index() <= snapshot_index);

        let State { applied_index, applied_term, .. } = database.state;
        let tail = tail(base.recovered, applied_index, applied_term).map_err(context("D1: tail"))?;
        let hard_state = tail.hard_state;
        let tail = LogTail { before: tail.before, entries: tail.entries, hard_state };
        replay_committed(id, &mut database, &tail, raft, now)?;
        raft.check_pending_changes(id, &machine.wal_model.durable, hard_state.commit)?;

        let Database { store, state, catalog, rebuilt } = database;
        let files = Files { disk: disk.clone(), snapshots: SNAP_DIR.into(), store: "store".into(), member: id };
        let process = Self {
            id,
            boot,
            core: start_core(id, boot, &options, &state, tail, base.snapshot.as_ref())?,
            requests: Default::default(),
            conf_at_last_settle: state.conf.clone(),
            conf_at_previous_settle: state.conf.clone(),
            disk,
            space: machine.space.clone(),
            disk_errors_at_start,
            wal: base.wal,
            wal_stage: WalStage::new(snapshot_index),
            apply_queue: VecDeque::new(),
            hub: start_hub(id, hard_state.term, state.mvcc.revision()),
            hub_loads: Vec::new(),
            state,
            store,
            catalog,
            keeper: Keeper::new(files, options.keeper_policy(), snapshots),
            keeper_history: Default::default(),
            is_fetching: false,
            options,
        };
        Ok(Opened { process, rebuilt, replayed: hard_state.commit.saturating_sub(applied_index) })
    }
}

/// Creates the directories, and releases the ballast if the start needs its space.
fn prepare_disk(machine: &Machine, options: &Options) -> Checked {
    let Machine { disk, space, store, .. } = machine;
    for path in [WAL_DIR, SNAP_DIR] {
        ensure_dir(disk, path).map_err(io_context("create a directory"))?;
    }

    space.recount(disk, store.as_deref());
    if space.free_bytes(disk).is_some_and(|free| free < options.segment_bytes + STORE_SPARE_BYTES) {
        space.resize_ballast(disk, 0);
    }
    Ok(())
}

/// Checks the snapshots and the WAL that recovery has found.
fn check_base(id: u64, base: &Base<SimDisk>, machine: &mut Machine, raft: &mut RaftChecker) -> Checked {
    if machine.damages.is_empty()
        && let Some(damaged) = base.damaged.first()
    {
        return Err(format!("D2: a snapshot is damaged: {damaged}"));
    }
    let Some(snapshot_terms) = raft.terms_up_to(base.snapshot_index()) else {
        return Err(format!("A2: a snapshot at {}, where nothing is committed", base.snapshot_index()));
    };

    machine.wal_model.check_recovered(&base.recovered, &snapshot_terms, machine.may_lose_unsynced)?;
    for entry in &base.recovered.entries {
        raft.check_append(id, entry)?;
    }
    Ok(())
}

/// Opens the machine's database, or replaces it if it cannot be used.
fn open_database(machine: &mut Machine, base: &Base<SimDisk>, options: &Options) -> Checked<Database> {
    let sizes = Sizes { frame_bytes: FRAME_BYTES, generation_bytes: options.generation_bytes };
    let is_tampered = std::mem::take(&mut machine.is_store_tampered);
    let database = match reuse_database(machine.store.take(), base, sizes) {
        Ok(database) => database,
        Err(Unusable::Damaged(why)) if !is_tampered => return Err(format!("D2: the database is damaged: {why}")),
        Err(reason) => rebuild_database(&machine.disk, base, sizes, reason).map_err(context("D1: rebuild"))?,
    };

    machine.store = Some(database.store.clone());
    machine.space.recount(&machine.disk, Some(&database.store));
    Ok(database)
}

fn reuse_database(store: Option<Rc<MemStore>>, base: &Base<SimDisk>, sizes: Sizes) -> Result<Database, Unusable> {
    let damaged = |error: Fatal| Unusable::Damaged(error.to_string());

    let store = store.ok_or(Unusable::Absent)?;
    let checkpoint = Checkpoint::load(&*store).map_err(damaged)?.ok_or(Unusable::Empty)?;
    usable_checkpoint::check(&checkpoint.meta, &base.recovered, base.snapshot_index())?;
    let (state, catalog) = restore::restore(&*store, checkpoint, sizes).map_err(damaged)?;

    // The server finds a damaged value only when it reads it, and then restarts without the database. Checking all
    // frames now gives the same result without the restart.
    for generation in catalog.generations() {
        for checked in (0..).map_while(|frame| generation.check(&*store, frame).expect("the store works")) {
            checked.map_err(damaged)?;
        }
    }
    Ok(Database { store, state, catalog, rebuilt: None })
}

/// Builds a new database from the newest snapshot, or an empty one.
fn rebuild_database(disk: &SimDisk, base: &Base<SimDisk>, sizes: Sizes, reason: Unusable) -> Result<Database, Fatal> {
    base.check_no_gap()?;

    let store = Rc::new(MemStore::default());
    let (state, catalog) = match &base.snapshot {
        Some(manifest) => restore::rebuild(&*store, disk, SNAP_DIR, manifest, sizes)?,
        None => (State::empty(), Catalog::new(sizes)),
    };
    Ok(Database { store, state, catalog, rebuilt: Some(reason) })
}

/// Applies the committed entries that the database lacks. R9: it applies no others.
fn replay_committed(id: u64, database: &mut Database, tail: &LogTail, raft: &mut RaftChecker, now: u64) -> Checked {
    let Database { store, state, catalog, .. } = database;
    let commit = tail.hard_state.commit;

    // The checker may not know yet that these entries are committed. Skip its quorum check (`|_| true`): the process
    // that wrote the commit index knew that a quorum held them.
    for entry in tail.entries.iter().filter(|entry| state.applied_index < entry.index && entry.index <= commit) {
        raft.check_committed(id, tail.hard_state.term, now, entry, |_| true)?;
    }

    replay(state, &**store, catalog, &tail.entries, commit, u64::MAX).map_err(context("replay"))?;
    if state.applied_index > commit {
        return Err(format!("R9: applied {} above commit {commit}", state.applied_index));
    }
    raft.check_applied(id, now, state)
}

fn start_core(
    id: u64,
    boot: u64,
    options: &Options,
    state: &State,
    tail: LogTail,
    snapshot: Option<&Manifest>,
) -> Checked<Member> {
    let replica = ReplicaConfig {
        member: MemberId(id),
        conf: state.conf.clone(),
        boot,
        seed: options.seed,
        tick_ms: options.tick_ms,
        heartbeat_ticks: 1,
        election_ticks: options.election_ticks as usize,
        log_window_bytes: options.log_window_bytes,
        append_bytes: options.append_bytes(),
        // Simulated requests are far apart, so a leader must delay an entry for a long time to batch it with the next
        // one.
        linger_ms: options.tick_ms * (options.seed % 4) / 2,
        avoids_leadership: options.avoider == Some(id),
    };
    let config = MemberConfig {
        replica,
        tail,
        applied: state.applied_index,
        snapshot: snapshot.map_or((0, 0), |manifest| (manifest.index(), manifest.term())),
        leases: state.leases.to_meta(),
        lease_checkpoint_ms: options.lease_checkpoint_ms,
        feature_level: state.feature_level,
        roster: Default::default(),
    };

    let mut core = Member::new(config).map_err(context("start raft"))?;
    for peer in (1..=options.members).filter(|peer| *peer != id) {
        core.feed(MonoMillis::default(), Input::Supports { member: MemberId(peer), level: feature_level::LEVEL });
    }
    Ok(core)
}

/// Starts a watch hub whose bounds are so small that a stalled watcher reaches them.
fn start_hub(id: u64, raft_term: Term, revision: i64) -> WatchHub {
    let bounds = Config {
        stream_bytes_max: 8 << 10,
        total_bytes_max: 8 << 10,
        slice_changes_max: 16,
        response_bytes_target: 512,
        ..Config::default()
    };
    WatchHub::new(bounds, Header { cluster_id: 1, member_id: id, raft_term }, revision)
}
