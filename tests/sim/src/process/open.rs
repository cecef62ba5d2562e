//! Starts a process with the server's own open procedure on a simulated machine, and checks what it finds.

use super::*;

/// A few records fill a frame of the database.
const FRAME_BYTES: usize = 256;

/// The result of a start.
pub(crate) struct Opened {
    /// The process.
    pub(crate) process: Process,
    /// Why its store was rebuilt.
    pub(crate) rebuilt: Option<Unusable>,
    /// The index up to which it applied its log before raft started.
    pub(crate) replayed: u64,
}

impl Process {
    /// Opens a member from what its machine holds, as the server does, and checks what it finds.
    pub(crate) fn open(
        id: u64,
        machine: &mut Machine,
        options: &Options,
        ledger: &mut Ledger,
        now: u64,
        killed: bool,
    ) -> Result<Opened, String> {
        let disk = machine.disk.clone();
        let struck = disk.struck();
        for path in [WAL_DIR, SNAP_DIR] {
            crate::tested_core::disk::ensure_dir(&disk, path).map_err(say_io("create a directory"))?;
        }
        let volume = machine.volume.clone();
        volume.update(&disk, machine.store.as_deref());
        if volume.free(&disk).is_some_and(|free| free < options.segment_bytes + STORE_SPARE_BYTES) {
            volume.resize_ballast(&disk, 0);
        }
        let layout = WalOptions { segment_bytes: options.segment_bytes, reserve_segments: 1, ..WalOptions::default() };
        let base = open_base(&disk, WAL_DIR, SNAP_DIR, layout, 0).map_err(say("D1: open"))?;
        if let Some(damaged) = base.damaged.first().filter(|_| machine.damages.is_empty()) {
            return Err(format!("D2: a snapshot is damaged: {damaged}"));
        }
        let committed = usize::try_from(base.snapshot_index()).expect("a run is short");
        let Some(terms) = ledger.terms.get(..committed) else {
            return Err(format!("A2: a snapshot at {committed}, where nothing is committed"));
        };
        machine.shadow.reopened(&base.recovered, terms, killed)?;
        for entry in &base.recovered.entries {
            ledger.appends(id, entry)?;
        }

        let sizes = Sizes { frame_bytes: FRAME_BYTES, generation_bytes: options.generation_bytes };
        let is_spoilt = std::mem::take(&mut machine.is_store_spoilt);
        let (restored, rebuilt) = match reuse(machine.store.take(), &base, sizes) {
            Ok(restored) => (restored, None),
            Err(Unusable::Damaged(why)) if !is_spoilt => return Err(format!("D2: the database is damaged: {why}")),
            Err(why) => {
                base.check_meets().map_err(say("D1: rebuild"))?;
                let store = Rc::new(MemStore::default());
                let (state, catalog) = match &base.snapshot {
                    None => (State::empty(), Catalog::new(sizes)),
                    Some(manifest) => {
                        restore::rebuild(&*store, &disk, SNAP_DIR, manifest, sizes).map_err(say("D1: rebuild"))?
                    }
                };
                ((store, state, catalog), Some(why))
            }
        };
        let (store, mut state, mut catalog) = restored;
        machine.store = Some(store.clone());
        volume.update(&disk, Some(&store));
        // The cluster's initial configuration counts only for an empty state.
        state.found((1..=options.members).map(MemberId));
        ledger.applies(id, now, &state)?;
        let newest = base.snapshot_index();
        let snapshot = base.snapshot.as_ref().map_or((0, 0), |manifest| (manifest.index(), manifest.term()));
        let (mut snapshots, _) = snapshot::list(&disk, SNAP_DIR).map_err(say("list snapshots"))?;
        snapshots.retain(|manifest| manifest.index() <= newest);
        let boot = base.recovered.boot;
        let Base { wal, recovered, .. } = base;
        let tail = tail(recovered, state.applied_index, state.applied_term).map_err(say("D1: tail"))?;
        let (entries, hard_state) = (tail.entries, tail.hard_state);
        let base = state.applied_index;
        for entry in entries.iter().filter(|entry| base < entry.index && entry.index <= hard_state.commit) {
            // The ledger may not know of these entries yet; the process that wrote the commit index knew that a
            // quorum holds them.
            ledger.commits((id, hard_state.term), now, entry, |_| true)?;
        }
        let replayed = hard_state.commit.saturating_sub(state.applied_index);
        replay(&mut state, &*store, &mut catalog, &entries, hard_state.commit, u64::MAX).map_err(say("replay"))?;
        if state.applied_index > hard_state.commit {
            return Err(format!("R9: applied {} above commit {}", state.applied_index, hard_state.commit));
        }
        ledger.applies(id, now, &state)?;
        ledger.holds(id, &machine.shadow.durable, hard_state.commit)?;

        let config = MemberConfig {
            replica: ReplicaConfig {
                member: MemberId(id),
                conf: state.conf.clone(),
                boot,
                seed: options.seed,
                tick_ms: options.tick_ms,
                heartbeat_ticks: 1,
                election_ticks: options.election_ticks as usize,
                log_memory_bytes: options.log_memory_bytes,
                // Requests are rare here, so a leader must linger long to meet the next one.
                linger_ms: options.tick_ms * (options.seed % 4) / 2,
                avoids_leadership: options.avoider == Some(id),
            },
            tail: LogTail { before: tail.before, entries, hard_state },
            applied: state.applied_index,
            snapshot,
            leases: state.leases.to_meta(),
            lease_checkpoint_ms: options.checkpoint_ms,
            feature_level: state.feature_level,
            roster: Default::default(),
        };
        let conf = state.conf.clone();
        let mut core = Member::new(config).map_err(say("start raft"))?;
        for other in (1..=options.members).filter(|other| *other != id) {
            core.feed(MonoMillis::default(), Input::Supports { member: MemberId(other), level: feature_level::LEVEL });
        }
        let header = Header { cluster_id: 1, member_id: id, raft_term: hard_state.term };
        let bounds = Config {
            stream_bytes_max: 8 << 10,
            total_bytes_max: 8 << 10,
            slice_changes_max: 16,
            response_bytes_target: 512,
            ..Config::default()
        };
        let files = Files { disk: disk.clone(), snapshots: SNAP_DIR.into(), store: "store".into(), member: id };
        let process = Self {
            id,
            boot,
            hub: WatchHub::new(bounds, header, state.mvcc.revision()),
            state,
            core,
            disk,
            volume,
            wal,
            store,
            catalog,
            keeper: Keeper::new(files, options.policy(), snapshots),
            observed: Default::default(),
            options: options.clone(),
            recorded: newest,
            loads: Vec::new(),
            wal_queue: Vec::new(),
            unwritten: None,
            struck,
            round: None,
            to_apply: VecDeque::new(),
            reads: BTreeMap::new(),
            renewals: BTreeMap::new(),
            caught_up: false,
            fetching: false,
            effects: Vec::new(),
            conf_before: conf.clone(),
            conf_settled: conf,
        };
        Ok(Opened { process, rebuilt, replayed })
    }
}

/// The state in an existing store, if it may be used.
fn reuse(
    store: Option<Rc<MemStore>>,
    base: &Base<SimDisk>,
    sizes: Sizes,
) -> Result<(Rc<MemStore>, State, Catalog), Unusable> {
    let damaged = |error: Fatal| Unusable::Damaged(error.to_string());
    let store = store.ok_or(Unusable::Absent)?;
    let checkpoint = Checkpoint::load(&*store).map_err(damaged)?.ok_or(Unusable::Empty)?;
    usable_checkpoint::check(&checkpoint.meta, &base.recovered, base.snapshot_index())?;
    let (state, catalog) = restore::restore(&*store, checkpoint, sizes).map_err(damaged)?;
    // The server finds a damaged value later, and then starts again without the database.
    for generation in catalog.generations() {
        let mut checks = (0..).map_while(|frame| generation.check(&*store, frame).expect("the store works"));
        checks.try_for_each(|checked| checked.map(drop)).map_err(damaged)?;
    }
    Ok((store, state, catalog))
}
