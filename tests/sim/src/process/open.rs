//! Starts a process with the core's own recovery, and decides whether the member has recovered all that it promised.
//!
//! D1: recovery succeeds unless a fault explains its error. D2: no file is damaged without a fault, and the WAL agrees
//! with its model. The recovered entries and states then pass the rules of raft, like those of a running member.

use super::Process;
use super::wal::WalStage;
use crate::config::options::{Options, STORE_SPARE_BYTES};
use crate::hardware::WAL_DIR;
use crate::hardware::machine::Machine;
use crate::invariants::raft::RaftChecker;
use crate::tested_core::apply::state::State;
use crate::tested_core::disk::ensure_dir;
use crate::tested_core::feature_level;
use crate::tested_core::input::Input;
use crate::tested_core::keeper::{Files, Keeper};
use crate::tested_core::member::{Member, MemberConfig};
use crate::tested_core::outcome::Fatal;
use crate::tested_core::raft::ReplicaConfig;
use crate::tested_core::recovery::replay::{check_continues, replay, tail};
use crate::tested_core::recovery::restore;
use crate::tested_core::store::Store;
use crate::tested_core::store::catalog::{Catalog, Sizes};
use crate::tested_core::store::checkpoint::Checkpoint;
use crate::tested_core::store::in_memory::MemStore;
use crate::tested_core::types::entry::LogTail;
use crate::tested_core::types::{Index, MemberId, MonoMillis, Term};
use crate::tested_core::wal::{Found, Recovered, Wal};
use crate::tested_core::watch::{Config, Header, WatchHub};
use crate::violation::{Checked, context, io_context};
use std::collections::VecDeque;
use std::rc::Rc;

/// The result of a start.
pub(crate) struct Opened {
    pub(crate) process: Process,
    /// Why the database was rebuilt, if it was.
    pub(crate) rebuilt: Option<String>,
    /// The number of entries that were applied before raft started.
    pub(crate) replayed: u64,
}

/// An open database, and the state that it holds.
struct Database {
    store: Rc<MemStore>,
    state: State,
    catalog: Catalog,
    rebuilt: Option<String>,
}

/// The WAL after the checkpoint of a database, before it is opened.
type Continuation = (Found, Recovered);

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

        let (mut database, (found, recovered)) = choose_base(machine, &options)?;
        let checkpoint = database.catalog.stored_checkpoint().and_then(|checkpoint| checkpoint.last_entry());
        let (snapshot_index, _) = checkpoint.unwrap_or_default();

        if machine.received.as_ref().is_some_and(|received| received.checkpoint().is_ok_and(|found| found.is_none())) {
            machine.remove_received();
        }

        // Only once the WAL has recorded its base does that replace the member's database.
        machine.untampered_store = None;
        let wal = Wal::open_found(disk.clone(), found).map_err(context("D1: open"))?;
        let boot = wal.boot();
        let recovered = Recovered { boot, ..recovered };
        install(machine, &database);
        check_wal(id, &recovered, snapshot_index, machine, raft)?;

        // Set the initial members. This has no effect unless the state is empty.
        database.state.init_voters((1..=options.members).map(MemberId));
        raft.check_applied(id, now, &database.state)?;

        let State { applied_index, applied_term, .. } = database.state;
        let tail = tail(recovered, applied_index, applied_term).map_err(context("D1: tail"))?;
        let hard_state = tail.hard_state;
        let tail = LogTail { before: tail.before, entries: tail.entries, hard_state };
        replay_committed(id, &mut database, &tail, raft, now)?;
        raft.check_pending_changes(id, &machine.wal_model.durable, hard_state.commit)?;

        let Database { store, state, catalog, rebuilt } = database;
        let files = Files { disk: disk.clone(), store: "store".into() };
        let keeper = Keeper::new(files, options.keeper_policy(), &catalog);
        let process = Self {
            id,
            boot,
            core: start_core(id, boot, &options, &state, tail, checkpoint.unwrap_or_default())?,
            requests: Default::default(),
            conf_at_last_settle: state.conf.clone(),
            conf_at_previous_settle: state.conf.clone(),
            disk,
            space: machine.space.clone(),
            disk_errors_at_start,
            wal,
            wal_stage: WalStage::new(snapshot_index),
            apply_queue: VecDeque::new(),
            hub: start_hub(id, hard_state.term, state.mvcc.revision()),
            hub_loads: Vec::new(),
            state,
            store,
            catalog,
            keeper,
            keeper_history: Default::default(),
            options,
        };
        Ok(Opened { process, rebuilt, replayed: hard_state.commit.saturating_sub(applied_index) })
    }
}

/// Creates the directories, and releases the ballast if the start needs its space.
fn prepare_disk(machine: &Machine, options: &Options) -> Checked {
    let Machine { disk, space, store, .. } = machine;
    ensure_dir(disk, WAL_DIR).map_err(io_context("create a directory"))?;
    space.recount(disk, store.as_deref());
    if space.free_bytes(disk).is_some_and(|free| free < options.segment_bytes + STORE_SPARE_BYTES) {
        space.resize_ballast(disk, 0);
    }
    Ok(())
}

/// Checks the WAL that recovery has found after the entry at `base`.
fn check_wal(id: u64, wal: &Recovered, base: Index, machine: &mut Machine, raft: &mut RaftChecker) -> Checked {
    let Some(snapshot_terms) = raft.terms_up_to(base) else {
        return Err(format!("A2: a checkpoint at {base}, where nothing is committed"));
    };
    machine.wal_model.check_recovered(wal, &snapshot_terms, machine.may_lose_unsynced)?;
    wal.entries.iter().try_for_each(|entry| raft.check_append(id, entry))
}

/// Takes the first of these that is whole, and that the WAL continues: a received database that is newer than the
/// member's own, the member's own, and the empty state. It changes nothing.
fn choose_base(machine: &Machine, options: &Options) -> Checked<(Database, Continuation)> {
    let find_wal = |database: &Database| {
        let last_entry = database.catalog.stored_checkpoint().and_then(|checkpoint| checkpoint.last_entry());
        Wal::find(&machine.disk, WAL_DIR, options.wal_options(), last_entry)
    };
    let read =
        |store: &Option<Rc<MemStore>>| store.as_ref().map_or(Ok(None), |store| read_database(store, options.sizes()));

    let own = read(&machine.store);
    let own_index = own.as_ref().ok().and_then(Option::as_ref).map_or(0, |own| own.state.applied_index);
    let received = read(&machine.received).map_err(|error| format!("D2: a received database is damaged: {error}"))?;
    if let Some(received) = received.filter(|received| received.state.applied_index >= own_index) {
        let wal = find_wal(&received).map_err(context("D1: open"))?;
        return Ok((received, wal));
    }

    let rebuilt = match own {
        Ok(Some(own)) => match find_wal(&own) {
            Ok(wal) => {
                check_continues(&wal.1, own_index).map_err(context("D1: open"))?;
                return Ok((own, wal));
            }
            Err(error) => Some(error.to_string()),
        },
        Ok(None) => machine.is_store_tampered.then(|| "it has no checkpoint".to_owned()),
        Err(error) if machine.is_store_tampered => Some(error.to_string()),
        Err(error) => return Err(format!("D2: the database is damaged: {error}")),
    };

    let empty =
        Database { store: Rc::default(), state: State::empty(), catalog: Catalog::new(options.sizes()), rebuilt };
    let wal = find_wal(&empty).map_err(context("D1: open"))?;
    Ok((empty, wal))
}

/// Restores the state of a copy of `store`; `None` if that has no checkpoint.
fn read_database(store: &MemStore, sizes: Sizes) -> Result<Option<Database>, Fatal> {
    let store = Rc::new(store.clone());
    let Some(checkpoint) = Checkpoint::load(&*store)? else { return Ok(None) };
    let (state, catalog) = restore::restore(&*store, checkpoint, sizes)?;

    // The server finds a damaged value only when it reads it, and then restarts and reads all. Checking all frames now
    // gives the same result without the restart.
    catalog.generations().try_for_each(|generation| generation.check_all(&*store))?;
    Ok(Some(Database { store, state, catalog, rebuilt: None }))
}

/// Makes the chosen `database` the machine's only one.
fn install(machine: &mut Machine, database: &Database) {
    machine.store = Some(database.store.clone());
    machine.is_store_tampered = false;
    machine.remove_received();
    machine.space.recount(&machine.disk, Some(&database.store));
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
    snapshot: (Index, Term),
) -> Checked<Member> {
    let replica = ReplicaConfig {
        member: MemberId(id),
        conf: state.conf.clone(),
        boot,
        seed: options.seed,
        tick_ms: options.tick_ms,
        heartbeat_ticks: 1,
        election_ticks: options.election_ticks as usize,
        log_window_bytes: options.log_window_bytes.min(options.budget(None, 0).generation_bytes() as usize),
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
        snapshot,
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
