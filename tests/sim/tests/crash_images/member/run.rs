//! A whole member on one simulated disk: WAL, snapshots, state, and a store that a power cut damages.
//!
//! One thread runs the server's code in the server's order: identity and WAL at the first start, replay at every start, then
//! flush, snapshot, garbage collection and trim. The disk can stop before any operation.

use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, StateMeta, command::Request};
use mechi_sim::tested_core::apply::state::State;
use mechi_sim::tested_core::apply::{AnswerTo, Outcomes, apply};
use mechi_sim::tested_core::command;
use mechi_sim::tested_core::disk::crash_images::Numbers;
use mechi_sim::tested_core::disk::sim::SimDisk;
use mechi_sim::tested_core::disk::{self, Disk};
use mechi_sim::tested_core::flush::{evict_all, flush_all};
use mechi_sim::tested_core::limits::SLICE_KEYS_MAX;
use mechi_sim::tested_core::membership::{self, Author, ConfChange};
use mechi_sim::tested_core::mvcc::HashJob;
use mechi_sim::tested_core::outcome::Fatal;
use mechi_sim::tested_core::raft::encode_change;
use mechi_sim::tested_core::recovery::replay::{Base, catch_up, open_base};
use mechi_sim::tested_core::recovery::restore;
use mechi_sim::tested_core::snapshot::build::Builder;
use mechi_sim::tested_core::snapshot::manifest::Manifest;
use mechi_sim::tested_core::snapshot::{self, Error as SnapshotError};
use mechi_sim::tested_core::store::catalog::{Catalog, Sizes, Stored};
use mechi_sim::tested_core::store::checkpoint::Checkpoint;
use mechi_sim::tested_core::store::in_memory::MemStore;
use mechi_sim::tested_core::store::{Values, usable_checkpoint};
use mechi_sim::tested_core::types::entry::{Entry, EntryKind, HardState};
use mechi_sim::tested_core::types::{Index, KeyRange, LeaseId, MemberId};
use mechi_sim::tested_core::wal::record::Record;
use mechi_sim::tested_core::wal::{Error as WalError, Wal, WalOptions};

/// Longer logs are read in parts.
const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, reserve_segments: 1, memory_bytes: 0 };

const NOBODY: AnswerTo = AnswerTo { member: 0, boot: 0 };

/// The cluster's first voters; only the first one runs.
pub(crate) const FOUNDERS: [MemberId; 3] = [MemberId(1), MemberId(2), MemberId(3)];

/// One in so many entries changes the membership.
const MOVE_EVERY: u64 = 6;

const IDENTITY: &str = "identity";

const SIZES: Sizes = Sizes { frame_bytes: 1_024, generation_bytes: 4_096 };

/// One step of a member.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Appends so many entries.
    Write(u64),
    /// Syncs and applies the entries, which are then acknowledged.
    Sync,
    Checkpoint,
    Flush,
    /// Sweeps, and merges generations.
    Sweep,
    Evict,
    /// Flushes, makes a snapshot, removes unneeded files, records the snapshot in the WAL and trims the WAL. Keeps so many
    /// snapshots.
    Snapshot(usize),
    /// Kills the process; the next one finds the store, or none.
    Kill {
        store: bool,
    },
    /// Closes the member in order; the next process starts.
    Close,
}

/// The steps, and the seed of their entries.
#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) steps: Vec<Step>,
    pub(crate) seed: u64,
}

impl Life {
    /// Steps of all kinds.
    pub(crate) fn random(seed: u64) -> Self {
        let mut numbers = Numbers::new(seed ^ 0x6d65_6d62);
        let mut steps = Vec::new();
        for _ in 0..22 {
            steps.push(match numbers.below(20) {
                0 => Step::Kill { store: true },
                1 => Step::Kill { store: false },
                2 => Step::Close,
                3 => Step::Checkpoint,
                4 => Step::Flush,
                5 | 6 => Step::Sweep,
                7 => Step::Evict,
                8..=10 => Step::Snapshot(1 + numbers.below(2) as usize),
                11..=14 => Step::Sync,
                _ => Step::Write(1 + numbers.below(4)),
            });
        }
        Self { steps, seed }
    }

    /// Writes, and snapshots in immediate succession, of which two are kept.
    pub(crate) fn snapshots(seed: u64, count: usize) -> Self {
        let steps = [Step::Write(5), Step::Sync, Step::Sweep, Step::Snapshot(2)];
        Self { steps: steps.iter().cycle().take(4 * count).cloned().collect(), seed }
    }
}

/// Everything that a reader can see at an index.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Seen {
    meta: StateMeta,
    hash: u32,
    values: Vec<Vec<u8>>,
    live_keys: u64,
    live_bytes: u64,
    content_sum: u64,
    leases: Vec<(LeaseId, Vec<Bytes>)>,
}

impl Seen {
    /// Reads everything with its values; errors: the store lacks a value.
    pub(crate) fn of(state: &State, values: &dyn Values) -> Result<Self, Fatal> {
        let mut job = HashJob::new(&state.mvcc, 0).map_err(|error| Fatal::Bug(error.to_string()))?;
        while job.step(&state.mvcc).map_err(|error| Fatal::Bug(error.to_string()))? {}
        let mut records = Vec::new();
        state.mvcc.scan(&KeyRange::all(), state.mvcc.revision(), &mut |item| {
            records.push(item.record(values).map(|record| record.wire().to_vec()));
            true
        });
        Ok(Self {
            meta: state.to_meta(),
            hash: job.finish()?.hash,
            values: records.into_iter().collect::<Result<_, _>>()?,
            live_keys: state.mvcc.live_keys(),
            live_bytes: state.mvcc.live_bytes(),
            content_sum: state.mvcc.recompute_content_sum(),
            leases: state.leases.iter().map(|(id, lease)| (id, lease.keys().cloned().collect())).collect(),
        })
    }
}

/// A running member.
pub(crate) struct Member {
    disk: SimDisk,
    wal: Wal<SimDisk>,
    pub(crate) state: State,
    pub(crate) catalog: Catalog,
    pub(crate) boot: u64,
    snapshots: Vec<Manifest>,
    hard_state: HardState,
    /// Appended and not applied yet.
    pending: Vec<Entry>,
}

impl Member {
    /// Opens a data directory as the server does. `store` is the existing one; afterwards it is the one in use.
    pub(crate) fn open(disk: &SimDisk, store: &mut MemStore) -> Result<Self, Fatal> {
        for path in ["wal", "snap"] {
            disk::ensure_dir(disk, path).map_err(disk::fatal("create"))?;
        }
        let known = disk.open(IDENTITY).is_ok();
        if known && disk.list("wal").map_err(disk::fatal("list"))?.is_empty() {
            return Err(Fatal::Bug("an identity without a log".into()));
        }
        *store = store.crashed();
        let checkpoint = Checkpoint::load(store)?;
        let index = checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.meta.applied_index);
        let base = open_base(disk, "wal", "snap", OPTIONS, index)?;
        if !known {
            let held = &base.recovered;
            if held.first_index <= held.last_index || held.hard_state.term > 0 || base.snapshot.is_some() {
                return Err(Fatal::Bug("data without an identity".into()));
            }
            disk::write_atomic(disk, IDENTITY, b"member 1").map_err(disk::fatal("write identity"))?;
        }
        let fits =
            |found: &Checkpoint| usable_checkpoint::check(&found.meta, &base.recovered, base.snapshot_index()).is_ok();
        let (mut state, mut catalog) = match checkpoint.filter(fits) {
            Some(checkpoint) => restore::restore(store, checkpoint, SIZES)?,
            None => {
                base.check_meets()?;
                *store = MemStore::default();
                match &base.snapshot {
                    None => (State::empty(), Catalog::new(SIZES)),
                    Some(manifest) => restore::rebuild(store, disk, "snap", manifest, SIZES)?,
                }
            }
        };
        state.found(FOUNDERS);
        let newest = base.snapshot_index();
        let (mut snapshots, _) = snapshot::list(disk, "snap")?;
        snapshots.retain(|manifest| manifest.index() <= newest);
        let Base { wal, recovered, .. } = base;
        let boot_counter = recovered.boot;
        let tail = catch_up(&mut state, store, &mut catalog, disk, recovered, 0)?;
        let (entries, hard_state) = (tail.entries, tail.hard_state);
        if state.applied_index > hard_state.commit {
            // raft-rs would panic at every start.
            let (applied, commit) = (state.applied_index, hard_state.commit);
            return Err(Fatal::Bug(format!("applied up to {applied}, which is above the commit index {commit}")));
        }
        // The only voter commits everything in its WAL.
        for entry in entries.iter().filter(|entry| entry.index > hard_state.commit) {
            apply(&mut state, entry, NOBODY, &Stored(&catalog, store), &mut Outcomes::default())?;
        }
        let (disk, pending) = (disk.clone(), Vec::new());
        Ok(Self { disk, wal, state, catalog, boot: boot_counter, snapshots, hard_state, pending })
    }
}

/// The state of a member's disk and store when it ended or was stopped.
pub(crate) struct Run {
    pub(crate) disk: SimDisk,
    pub(crate) store: MemStore,
    /// The newest acknowledged entry, and the newest appended one.
    pub(crate) acknowledged: Index,
    pub(crate) appended: Index,
    pub(crate) boot: u64,
    /// What it was doing at the end.
    pub(crate) kind: &'static str,
    /// All entries ever appended.
    pub(crate) entries: Vec<Entry>,
    numbers: Numbers,
}

impl Run {
    /// Runs `life` on `disk` until its end or the first error, which is the planned stop.
    pub(crate) fn new(life: &Life, disk: &SimDisk) -> (Self, Result<Member, WalError>) {
        let mut run = Self {
            disk: disk.clone(),
            store: MemStore::default(),
            acknowledged: 0,
            appended: 0,
            boot: 0,
            kind: "first start",
            entries: Vec::new(),
            numbers: Numbers::new(life.seed),
        };
        let end = run.all(&life.steps);
        (run, end)
    }

    fn all(&mut self, steps: &[Step]) -> Result<Member, WalError> {
        let mut member = self.open()?;
        for step in steps {
            match step {
                Step::Write(count) => self.write(&mut member, *count)?,
                Step::Sync => self.sync(&mut member)?,
                Step::Checkpoint => drop(self.flush(&mut member, true)?),
                Step::Flush => drop(self.flush(&mut member, false)?),
                Step::Sweep => {
                    member.catalog.remove(&member.state.mvcc.sweep(i64::MAX, SLICE_KEYS_MAX).removed);
                    while member.catalog.begin_merge(&Default::default(), |_| true) {
                        member.catalog.step_merge(&self.store)?;
                    }
                }
                Step::Evict => evict_all(&mut member.state.mvcc, 0, &member.catalog, &self.store)?,
                Step::Snapshot(keep) => self.snapshot(&mut member, *keep)?,
                Step::Kill { store } => {
                    drop(member);
                    if !store {
                        self.store = MemStore::default();
                    }
                    member = self.open()?;
                }
                Step::Close => {
                    self.sync(&mut member)?;
                    self.flush(&mut member, true)?;
                    self.kind = "close";
                    member.wal.close_clean(member.state.applied_index)?;
                    drop(member);
                    member = self.open()?;
                }
            }
        }
        Ok(member)
    }

    fn open(&mut self) -> Result<Member, WalError> {
        if self.boot > 0 {
            self.kind = "reopen";
        }
        let mut member = Member::open(&self.disk, &mut self.store)?;
        assert_eq!(member.state.applied_index, self.appended, "a process that was killed loses nothing");
        (self.boot, self.acknowledged) = (member.boot, self.appended);
        // Like a new leader: a new term, with an empty entry.
        self.kind = "append";
        member.hard_state.term += 1;
        let entry = self.entry(&member, Bytes::new());
        self.append(&mut member, vec![entry])?;
        Ok(member)
    }

    fn entry(&mut self, member: &Member, data: Bytes) -> Entry {
        self.entry_of(member, EntryKind::Normal, data)
    }

    fn entry_of(&mut self, member: &Member, kind: EntryKind, data: Bytes) -> Entry {
        let entry = Entry { index: self.appended + 1, term: member.hard_state.term, kind, data };
        self.appended += 1;
        self.entries.push(entry.clone());
        entry
    }

    fn write(&mut self, member: &mut Member, count: u64) -> Result<(), WalError> {
        self.kind = "append";
        let mut entries = Vec::new();
        for _ in 0..count {
            let index = self.appended + 1;
            if index.is_multiple_of(MOVE_EVERY) {
                // By turns, one of the voters becomes a learner, and a voter again.
                let moves = self.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChangeV2).count();
                let step = [membership::Step::Learn(FOUNDERS[2]), membership::Step::Promote(FOUNDERS[2])][moves % 2];
                let data = encode_change(&ConfChange { author: Author::default(), steps: vec![step] }, 0);
                entries.push(self.entry_of(member, EntryKind::ConfChangeV2, data));
                continue;
            }
            let command = mechipb::Command { id: index, request: Some(self.request()), ..Default::default() };
            let batch =
                mechipb::Batch { member: 1, boot: self.boot, number: index, wall_ms: 0, commands: vec![command] };
            entries.push(self.entry(member, command::encode(&batch)));
        }
        self.append(member, entries)
    }

    fn append(&mut self, member: &mut Member, entries: Vec<Entry>) -> Result<(), WalError> {
        let commit = member.state.applied_index;
        member.hard_state = HardState { term: member.hard_state.term, vote: 1, commit };
        let mut records: Vec<_> = entries.iter().cloned().map(Record::Entry).collect();
        records.push(Record::HardState(member.hard_state));
        member.pending.extend(entries);
        member.wal.append(&records)
    }

    /// A random request. Few keys, so that they get many versions; some large values.
    fn request(&mut self) -> Request {
        let mut number = |bound| self.numbers.below(bound);
        let key = Bytes::from(format!("key-{}", number(6)));
        match number(12) {
            0 => Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
            1 => Request::DeleteRange(pb::DeleteRangeRequest { key, range_end: "l".into(), ..Default::default() }),
            2 | 3 => {
                let revision = number(2 + self.appended) as i64;
                Request::Compaction(pb::CompactionRequest { revision, ..Default::default() })
            }
            4 => Request::LeaseGrant(pb::LeaseGrantRequest { id: 1 + number(3) as i64, ttl: 60 }),
            5 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 + number(3) as i64 }),
            _ => {
                let bytes = if number(9) == 0 { 5_000 } else { number(900) };
                let value = vec![number(256) as u8; bytes as usize].into();
                let lease = if number(4) == 0 { 1 + number(3) as i64 } else { 0 };
                Request::Put(pb::PutRequest { key, value, lease, ..Default::default() })
            }
        }
    }

    fn sync(&mut self, member: &mut Member) -> Result<(), WalError> {
        self.kind = "append";
        member.wal.sync()?;
        // Durable entries are committed, and applied ones acknowledged.
        self.acknowledged = self.appended;
        let values = Stored(&member.catalog, &self.store);
        for entry in member.pending.drain(..) {
            apply(&mut member.state, &entry, NOBODY, &values, &mut Outcomes::default())?;
        }
        member.wal.mark()
    }

    fn flush(&self, member: &mut Member, with_checkpoint: bool) -> Result<Option<Checkpoint>, Fatal> {
        let meta = with_checkpoint.then(|| member.state.to_meta());
        flush_all(&mut member.state.mvcc, meta, &mut member.catalog, &self.store)
    }

    fn snapshot(&mut self, member: &mut Member, keep: usize) -> Result<(), WalError> {
        let newest = member.snapshots.last().map_or(0, Manifest::index);
        let Some(checkpoint) = self.flush(member, true)?.filter(|made| made.meta.applied_index > newest) else {
            return Ok(());
        };
        self.kind = "snapshot";
        let mut builder = Builder::of_checkpoint(self.disk.clone(), "snap", 1, checkpoint, member.snapshots.last());
        // Meanwhile the member writes and flushes; the snapshot does not contain that.
        let mut beside = keep == 2;
        while builder.step(&self.store).map_err(log_error)? {
            if std::mem::take(&mut beside) {
                self.write(member, 1)?;
                self.sync(member)?;
                self.flush(member, true)?;
                self.kind = "snapshot";
            }
        }
        let made = builder.finish().map_err(log_error)?;
        member.snapshots.push(made);
        let drop = member.snapshots.len().saturating_sub(keep);
        member.snapshots.drain(..drop);
        self.kind = "garbage";
        let kept: Vec<_> = member.snapshots.iter().collect();
        snapshot::collect_garbage(&member.disk, "snap", &kept)?;
        self.kind = "snapshot";
        let (oldest, newest) = (kept[0].index(), kept[kept.len() - 1]);
        member.wal.append(&[Record::Snapshot { index: newest.index(), term: newest.term() }])?;
        self.sync(member)?;
        self.kind = "trim";
        member.wal.trim(oldest)?;
        Ok(())
    }

    /// Trims the WAL as far as it allows, as the next snapshot or a full disk would.
    pub(crate) fn trim_all(member: &mut Member) -> Result<(), Fatal> {
        member.wal.trim(Index::MAX)
    }
}

fn log_error(error: SnapshotError) -> WalError {
    match error {
        SnapshotError::Full(error) => WalError::Full(error),
        SnapshotError::Fatal(fatal) => WalError::Fatal(fatal),
    }
}
