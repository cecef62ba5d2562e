//! The state of the keeper's thread, and the order of its work.

use super::repairs::Repairs;
use super::rest::Rest;
use super::scrubbing::Scrubber;
use super::slice::Slice;
use super::sweeping::Pace;
use super::{Ask, Hooks, KeeperConfig, Room};
use crate::limits::{STORE_CACHE_BYTES_MAX, STORE_CACHE_FRACTION};
use crate::storage::disk::RealDisk;
use crate::storage::store::Database;
use crate::storage::store::budget::MemoryBudget;
use crate::telemetry::gauges;
use mechi_core::apply::state::State;
use mechi_core::flush::Flush;
use mechi_core::mvcc::HashJob;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::snapshot::build::Builder;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::generation::Generation;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::{Duration, Instant};

/// How often the keeper checks for work when nothing wakes it.
pub(super) const LOOK: Duration = Duration::from_millis(200);

/// A snapshot waits for merges until the WAL has this multiple of the size that triggers it.
const MERGE_DELAY: u64 = 3;

/// Work that a caller waits for, and its target.
pub(super) struct Waiting {
    pub(super) what: What,
    pub(super) done: SyncSender<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    /// There is a snapshot at this index or above, and no repair is due.
    Snapshot(u64),
    /// All compacted revisions are removed.
    Sweep,
}

/// The measurements at the beginning of a step.
pub(super) struct Look {
    pub(super) applied: u64,
    /// Bytes of records in memory, of live data, and of compacted revisions that no sweep has reached.
    pub(super) resident: u64,
    pub(super) live: u64,
    pub(super) unreclaimed: u64,
    /// Whether there is a revision to flush, and the bytes of all such.
    pub(super) is_dirty: bool,
    pub(super) unflushed: u64,
    /// Keys whose newest value is not in memory.
    pub(super) cold_keys: u64,
    /// Bytes of WAL since the newest snapshot.
    pub(super) log_since: u64,
    /// The entry that a snapshot must cover before a downgrade.
    pub(super) downgraded_at: u64,
}

pub(super) struct Work {
    pub(super) config: KeeperConfig,
    pub(super) state: Arc<RwLock<State>>,
    pub(super) database: Arc<Database>,
    pub(super) snapshots: Vec<Manifest>,
    pub(super) hooks: Hooks,
    pub(super) room: Arc<Room>,
    /// Bytes that the last eviction has left in memory, beside unflushed changes.
    pub(super) floor: u64,
    /// Memory has exceeded its limit, and is not down at the target yet.
    pub(super) is_evicting: bool,
    /// The revision up to which history is evicted.
    pub(super) history_evicted: i64,
    pub(super) dirty_since: Option<Instant>,
    pub(super) flush: Option<Flush>,
    pub(super) builder: Option<Builder<RealDisk>>,
    /// When `builder` began.
    pub(super) building_since: Instant,
    /// Bytes of WAL between the two snapshots that are kept; `None` if an earlier process made them.
    pub(super) log_between: Option<u64>,
    /// The applied index at the last step, and since when it has not changed.
    pub(super) quiet_at: u64,
    pub(super) quiet_since: Instant,
    pub(super) snapshot_rest: Rest,
    pub(super) sweep_rest: Rest,
    pub(super) cache_rest: Rest,
    pub(super) merge_rest: Rest,
    /// When the sweep in progress began.
    pub(super) sweeping_since: Option<Instant>,
    /// The compaction whose sweep has ended last.
    pub(super) swept_for: i64,
    pub(super) hash: Option<HashJob>,
    pub(super) sweep_pace: Option<Pace>,
    pub(super) sweep_size: Slice,
    pub(super) cache_size: Slice,
    pub(super) retry_after: Option<Instant>,
    /// The last flush did not begin, since the disk had too little room.
    pub(super) no_room: bool,
    pub(super) waiting: Vec<Waiting>,
    /// Whether a snapshot is wanted, and the applied index at which that was decided.
    pub(super) wants_snapshot: bool,
    pub(super) snapshot_wanted_at: u64,
    /// A peer needs a snapshot that reaches this index.
    needed_by_peer: u64,
    pub(super) scrubber: Scrubber,
    pub(super) repairs: Repairs,
}

impl Work {
    pub(super) fn new(
        config: KeeperConfig,
        state: Arc<RwLock<State>>,
        database: Arc<Database>,
        snapshots: Vec<Manifest>,
        hooks: Hooks,
        room: Arc<Room>,
    ) -> Self {
        Self {
            config,
            state,
            database,
            snapshots,
            hooks,
            room,
            floor: 0,
            is_evicting: false,
            history_evicted: 0,
            dirty_since: None,
            flush: None,
            builder: None,
            building_since: Instant::now(),
            log_between: None,
            quiet_at: 0,
            quiet_since: Instant::now(),
            snapshot_rest: Rest::default(),
            sweep_rest: Rest::default(),
            cache_rest: Rest::default(),
            merge_rest: Rest::default(),
            sweeping_since: None,
            swept_for: -1,
            hash: None,
            sweep_pace: None,
            sweep_size: Slice::new(),
            cache_size: Slice::new(),
            retry_after: None,
            no_room: false,
            waiting: Vec::new(),
            wants_snapshot: false,
            snapshot_wanted_at: 0,
            needed_by_peer: 0,
            scrubber: Scrubber::default(),
            repairs: Repairs::default(),
        }
    }

    pub(super) fn run(mut self, queue: &Receiver<Ask>) {
        let mut busy = false;
        loop {
            let ask = match busy {
                true => queue.try_recv().map_err(|error| match error {
                    TryRecvError::Empty => RecvTimeoutError::Timeout,
                    TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
                }),
                false => {
                    let rests = [
                        &self.snapshot_rest,
                        &self.sweep_rest,
                        &self.cache_rest,
                        &self.merge_rest,
                        &self.scrubber.rest,
                    ];
                    queue.recv_timeout(rests.into_iter().map(Rest::left).fold(LOOK, Duration::min))
                }
            };
            match ask {
                Ok(Ask::Stop(done)) => {
                    self.builder.take().into_iter().for_each(Builder::abandon);
                    match self.last_checkpoint() {
                        Ok(index) => drop(done.send(index)),
                        Err(error) => (self.hooks.fatal)(&error),
                    }
                    break;
                }
                Ok(ask) => self.note(ask),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            mechi_bulk::give_way();
            match self.step() {
                Ok(more) => busy = more,
                Err(error) => {
                    (self.hooks.fatal)(&error);
                    break;
                }
            }
        }
        *self.room.helpless.lock() = true;
        self.room.changed.notify_all();
    }

    fn note(&mut self, ask: Ask) {
        let applied = self.state.read().applied_index;
        let (what, done) = match ask {
            Ask::Snapshot(done) => {
                self.check_newest_manifest();
                (What::Snapshot(applied), done)
            }
            Ask::Repair(name, done) => {
                self.check_suspect(&name);
                (What::Snapshot(0), done)
            }
            Ask::Scrub(audit) => return self.begin_scrubbing(audit),
            Ask::Guard(file) => return self.scrubber.small_files.push(file),
            Ask::Sweep(done) => (What::Sweep, done),
            Ask::Wake | Ask::Stop(_) => return,
        };
        self.waiting.push(Waiting { what, done });
    }

    /// A caller that asks for a snapshot reads this manifest if nothing was applied since.
    fn check_newest_manifest(&mut self) {
        if let Some(name) = self.snapshots.last().map(Manifest::name) {
            self.check_manifest(&name);
        }
    }

    fn is_peer_waiting(&self) -> bool {
        self.needed_by_peer > self.snapshots.last().map_or(0, Manifest::index)
    }

    /// Does one slice of all work that is due; returns whether there is more to do now.
    pub(super) fn step(&mut self) -> Result<bool, Fatal> {
        if std::mem::take(&mut *self.room.peer_needs_snapshot.lock()) {
            self.needed_by_peer = self.state.read().applied_index;
            self.check_newest_manifest();
        }
        let look = self.look();
        self.plan_snapshot(&look);
        mechi_bulk::set_giving_way(!self.is_snapshot_overdue(&look));
        let mut more = self.step_flush(&look)?;
        // Apply waits, so work that frees memory goes first.
        self.step_scrub(look.resident > self.budget().ceiling())?;
        self.note_damaged_generations();
        self.repair_empty_state(&look)?;
        self.free_older()?;
        more |= self.step_snapshot(&look)?;
        let swept = self.step_sweep(&look)?;
        more |= !swept.finished;
        more |= self.step_merge(&look, swept.nothing_left)?;
        more |= self.step_cache(&look)?;
        self.publish(more);
        self.answer(swept.nothing_left, self.repairs.is_due(look.applied));
        Ok(more)
    }

    fn plan_snapshot(&mut self, look: &Look) {
        let Look { applied, live, log_since, .. } = *look;
        let newest = self.snapshots.last().map_or(0, Manifest::index);
        self.room.snapshot_index.store(newest, Relaxed);
        // No merge runs during a snapshot. Under a load that calls for one snapshot after the other, merges go between them.
        let is_long = |log_bytes| snapshot::is_due(log_bytes, live, self.config.snapshot_log_bytes);
        let is_merging = || self.database.catalog.read().wants_merge(true, &self.repairs.generations);
        let is_due = is_long(log_since) && (is_long(log_since / MERGE_DELAY) || !is_merging());
        let is_due = is_due || look.downgraded_at > newest;
        let is_worth_it = self.frees_log(look) || self.frees_space(log_since, live);
        let is_awaited = self.waiting.iter().any(|waiting| matches!(waiting.what, What::Snapshot(at) if at > newest));
        let is_awaited = is_awaited || self.is_peer_waiting();
        let is_wanted =
            applied > newest && (is_due || is_worth_it || is_awaited) || applied > 0 && self.repairs.is_due(applied);
        // A snapshot in progress may be enough: whether another is needed is decided when it has ended.
        let may_begin = self.builder.is_none() && self.retry_after.is_none_or(|after| Instant::now() >= after);
        if is_wanted && may_begin && !self.wants_snapshot {
            (self.wants_snapshot, self.snapshot_wanted_at) = (true, applied);
        }
    }

    /// Updates the gauges, and tells apply whether to wait for memory: only while the keeper has `more` to do.
    fn publish(&mut self, more: bool) {
        let (Database { catalog, store }, metrics) = (&*self.database, &self.hooks.metrics);
        let stored: u64 = catalog.read().generations().map(Generation::stored_bytes).sum();
        store.tend_caches((stored / STORE_CACHE_FRACTION).max(STORE_CACHE_BYTES_MAX).min(self.config.cache_bytes));
        gauges::database(metrics, &catalog.read(), store.take_reads());
        gauges::memory(metrics, &self.state.read().mvcc);
        if self.flush.is_none() && !self.no_room {
            self.room.is_woken.store(false, Relaxed);
        }
        self.room.ceiling.store(self.budget().ceiling(), Relaxed);
        *self.room.helpless.lock() = !more;
        self.room.changed.notify_all();
    }

    fn look(&self) -> Look {
        let log_since = self.hooks.wal.bytes_since_snapshot(self.snapshots.last().map_or(0, Manifest::index));
        let state = self.state.read();
        let mvcc = &state.mvcc;
        Look {
            applied: state.applied_index,
            resident: mvcc.resident_bytes(),
            live: mvcc.live_bytes(),
            unreclaimed: mvcc.unreclaimed_bytes(),
            is_dirty: mvcc.revision() > mvcc.flushed(),
            unflushed: mvcc.unflushed_bytes(),
            cold_keys: mvcc.cold_keys(),
            log_since,
            downgraded_at: state.downgraded_at,
        }
    }

    /// Whether the keeper must not pause: a caller or a peer waits, or memory or disk space runs short.
    pub(super) fn is_urgent(&self, look: &Look) -> bool {
        let is_awaited = !self.waiting.is_empty() || self.is_peer_waiting();
        is_awaited || self.hooks.space.is_tight() || look.resident > self.budget().limit
    }

    pub(super) fn budget(&self) -> MemoryBudget {
        self.config.budget.above(self.floor)
    }

    fn answer(&mut self, swept: bool, is_repairing: bool) {
        let newest = self.snapshots.last().map_or(0, Manifest::index);
        let gave_up = self.retry_after.is_some() | std::mem::take(&mut self.no_room);
        self.waiting.retain(|waiting| {
            let reached = match waiting.what {
                What::Snapshot(at) => newest >= at && !is_repairing || gave_up,
                What::Sweep => swept,
            };
            if reached {
                let _ = waiting.done.send(());
            }
            !reached
        });
    }
}
