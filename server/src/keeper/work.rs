//! The state of the keeper's thread, and the order of its work.

use super::repairs::Repairs;
use super::rest::Rest;
use super::scrubbing::Scrubber;
use super::slice::Slice;
use super::{Ask, Hooks, KeeperConfig, Room};
use crate::storage::disk::RealDisk;
use crate::storage::store::budget::MemoryBudget;
use crate::storage::store::sled::SledStore;
use mechi_core::apply::state::State;
use mechi_core::flush::{Flush, Flusher};
use mechi_core::mvcc::{Export, HashJob};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::snapshot::build::Builder;
use mechi_core::snapshot::manifest::Manifest;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::{Duration, Instant};

/// How long a change may wait for its flush if the store is in use and `flush_age` is zero.
const FLUSH_AGE: Duration = Duration::from_secs(60);

/// How often the keeper checks for work when nothing wakes it.
pub(super) const LOOK: Duration = Duration::from_millis(200);

/// Slices of a flush in one step while apply waits for memory; one otherwise.
const PRESSED_SLICES: usize = 16;

/// Work that a caller waits for, and its target.
pub(super) struct Waiting {
    pub(super) what: What,
    pub(super) done: SyncSender<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    /// The store holds all changes up to this index.
    Flush(u64),
    /// There is a snapshot at this index or above, and no repair is due.
    Snapshot(u64),
    /// All revisions below this compaction are removed.
    Sweep(i64),
}

#[derive(Default)]
pub(super) struct Wanted {
    pub(super) flush: bool,
    pub(super) snapshot: bool,
}

/// The measurements at the beginning of a step.
pub(super) struct Look {
    pub(super) applied: u64,
    /// Bytes of records in memory, of live data, and of compacted revisions that no sweep has reached.
    pub(super) resident: u64,
    pub(super) live: u64,
    pub(super) unreclaimed: u64,
    /// Bytes of WAL since the newest snapshot.
    pub(super) log_since: u64,
    /// The entry that a snapshot must cover before a downgrade.
    pub(super) downgraded_at: u64,
}

pub(super) struct Work {
    pub(super) config: KeeperConfig,
    pub(super) state: Arc<RwLock<State>>,
    pub(super) store: Arc<SledStore>,
    pub(super) flusher: Flusher,
    pub(super) snapshots: Vec<Manifest>,
    pub(super) hooks: Hooks,
    pub(super) room: Arc<Room>,
    /// Bytes that the last full round of eviction could not evict; 0 if it reached its target.
    pub(super) floor: u64,
    /// The flushed revision at that time.
    pub(super) floor_at: i64,
    pub(super) dirty_since: Option<Instant>,
    pub(super) flush: Option<Flush>,
    pub(super) builder: Option<Builder<RealDisk>>,
    /// Gives `builder` its records from memory if the store is not used.
    pub(super) export: Option<Export>,
    /// When `builder` began.
    pub(super) building_since: Instant,
    /// Bytes of WAL between the two snapshots that are kept; `None` if an earlier process made them.
    pub(super) log_between: Option<u64>,
    /// The applied index at the last step, and since when it has not changed.
    pub(super) quiet_at: u64,
    pub(super) quiet_since: Instant,
    pub(super) snapshot_rest: Rest,
    pub(super) sweep_rest: Rest,
    /// When the sweep in progress began.
    pub(super) sweeping_since: Option<Instant>,
    /// The compaction whose sweep has ended last.
    pub(super) swept_for: i64,
    pub(super) hash: Option<HashJob>,
    pub(super) sweep_size: Slice,
    pub(super) evict_size: Slice,
    pub(super) retry_after: Option<Instant>,
    /// The last flush did not begin, since the disk had too little room.
    pub(super) no_room: bool,
    pub(super) waiting: Vec<Waiting>,
    pub(super) wanted: Wanted,
    pub(super) scrubber: Scrubber,
    pub(super) repairs: Repairs,
}

impl Work {
    pub(super) fn new(
        config: KeeperConfig,
        state: Arc<RwLock<State>>,
        store: Arc<SledStore>,
        flusher: Flusher,
        snapshots: Vec<Manifest>,
        hooks: Hooks,
        room: Arc<Room>,
    ) -> Self {
        Self {
            config,
            state,
            store,
            flusher,
            snapshots,
            hooks,
            room,
            floor: 0,
            floor_at: 0,
            dirty_since: None,
            flush: None,
            builder: None,
            export: None,
            building_since: Instant::now(),
            log_between: None,
            quiet_at: 0,
            quiet_since: Instant::now(),
            snapshot_rest: Rest::default(),
            sweep_rest: Rest::default(),
            sweeping_since: None,
            swept_for: -1,
            hash: None,
            sweep_size: Slice::new(),
            evict_size: Slice::new(),
            retry_after: None,
            no_room: false,
            waiting: Vec::new(),
            wanted: Wanted::default(),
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
                    let rests = [&self.snapshot_rest, &self.sweep_rest, &self.scrubber.rest];
                    queue.recv_timeout(rests.into_iter().map(Rest::left).fold(LOOK, Duration::min))
                }
            };
            match ask {
                Ok(Ask::Stop(done)) => {
                    match self.last_flush() {
                        Ok(()) => drop(done.send(std::mem::take(&mut self.flusher))),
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
        self.room.gate.lock().helpless = true;
        self.room.changed.notify_all();
    }

    fn note(&mut self, ask: Ask) {
        let (applied, compacted) = {
            let state = self.state.read();
            (state.applied_index, state.mvcc.compact_revision())
        };
        let (what, done) = match ask {
            Ask::Flush(done) => (What::Flush(applied), done),
            Ask::Snapshot(done) => {
                // The caller will read the newest manifest, which may not be written again for it.
                if let Some(name) = self.snapshots.last().map(Manifest::name) {
                    self.check_manifest(&name);
                }
                (What::Snapshot(applied), done)
            }
            Ask::Repair(name, done) => {
                self.check_suspect(&name);
                (What::Snapshot(0), done)
            }
            Ask::Scrub(audit) => return self.begin_scrubbing(audit),
            Ask::Guard(file) => return self.scrubber.small_files.push(file),
            Ask::Sweep(done) => (What::Sweep(compacted), done),
            Ask::Wake | Ask::Stop(_) => return,
        };
        self.waiting.push(Waiting { what, done });
    }

    /// Does one slice of all work that is due; returns whether there is more to do now.
    pub(super) fn step(&mut self) -> Result<bool, Fatal> {
        let look = self.look();
        let Look { applied, resident, live, log_since, .. } = look;
        let in_store = self.flusher.applied().map_or(0, |applied| applied.index);
        let dirty = applied > in_store;
        self.dirty_since = if dirty { self.dirty_since.or_else(|| Some(Instant::now())) } else { None };
        let over = match self.is_store_idle() {
            true => resident > self.budget().near(),
            false => resident > self.budget().limit,
        };
        if self.is_store_idle() && !over {
            self.hooks.space.nothing_to_flush();
        }
        // A flush or snapshot in progress may be enough: whether another is needed is decided when it has ended.
        let (may_flush, may_build) = (self.flush.is_none(), self.builder.is_none());
        self.wanted.flush |= may_flush
            && dirty
            && (over || self.dirty_since.is_some_and(|since| self.is_old(since)) || self.flusher.waiting() > 0);
        let newest = self.snapshots.last().map_or(0, Manifest::index);
        self.room.snapshot_index.store(newest, Relaxed);
        let is_due = snapshot::is_due(log_since, live, self.config.snapshot_log_bytes) || look.downgraded_at > newest;
        let is_worth_it = self.frees_log(&look) || self.frees_space(log_since, live);
        self.wanted.snapshot |= may_build && applied > newest && (is_due || is_worth_it);
        self.wanted.snapshot |= may_build && applied > 0 && self.repairs.is_due(applied);
        for waiting in &self.waiting {
            match waiting.what {
                What::Flush(at) => self.wanted.flush |= may_flush && at > in_store,
                What::Snapshot(at) => self.wanted.snapshot |= may_build && at > newest,
                // Removing revisions from the store needs a flush after the compaction.
                What::Sweep(_) => self.wanted.flush |= may_flush && dirty && self.flusher.waiting() > 0,
            }
        }
        self.wanted.snapshot &= self.retry_after.is_none_or(|after| Instant::now() >= after);
        let mut more = self.step_flush()?;
        // Apply waits, so work that frees memory goes before a snapshot.
        let pressed = resident > self.budget().ceiling();
        for _ in 0..if pressed { PRESSED_SLICES } else { 0 } {
            if self.flush.is_some() {
                more |= self.step_flush()?;
            }
        }
        self.step_scrub(pressed);
        self.repair_empty_state(&look)?;
        self.free_older()?;
        more |= self.step_snapshot(&look)?;
        let swept = self.step_sweep(&look)?;
        more |= !swept.finished;
        let evicted = self.step_evict()?;
        more |= !evicted;
        // Above the ceiling, apply waits as long as memory can still be freed.
        {
            let mut gate = self.room.gate.lock();
            gate.ceiling = self.budget().ceiling();
            gate.helpless = !more && !self.wanted.flush;
        }
        self.room.changed.notify_all();
        self.answer(swept.nothing_left, self.repairs.is_due(applied));
        Ok(more)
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
            log_since,
            downgraded_at: state.downgraded_at,
        }
    }

    /// Whether the keeper must not pause: a caller waits, or memory or disk space runs short.
    pub(super) fn is_urgent(&self, look: &Look) -> bool {
        !self.waiting.is_empty() || self.hooks.space.is_tight() || look.resident > self.budget().limit
    }

    /// Whether all data is in memory and the store is empty. The store is used once memory runs short, or from the beginning if
    /// `flush_age` is set.
    pub(super) fn is_store_idle(&self) -> bool {
        self.config.flush_age.is_zero() && self.flusher.applied().is_none() && self.flush.is_none()
    }

    fn is_old(&self, dirty_since: Instant) -> bool {
        let age = match self.config.flush_age {
            // A store in use is still flushed regularly, so that the next start has few entries to apply.
            Duration::ZERO => FLUSH_AGE,
            age => age,
        };
        !self.is_store_idle() && dirty_since.elapsed() >= age
    }

    pub(super) fn budget(&self) -> MemoryBudget {
        self.config.budget.above(self.floor)
    }

    fn answer(&mut self, swept: bool, is_repairing: bool) {
        let in_store = self.flusher.applied().map_or(0, |applied| applied.index);
        let newest = self.snapshots.last().map_or(0, Manifest::index);
        let gave_up = self.retry_after.is_some();
        // Without room for a flush, no revisions can be removed from the store, so the waiting callers are answered.
        let no_room = std::mem::take(&mut self.no_room);
        self.waiting.retain(|waiting| {
            let reached = match waiting.what {
                What::Flush(at) => in_store >= at || no_room,
                What::Snapshot(at) => newest >= at && !is_repairing || gave_up || no_room,
                What::Sweep(_) => swept || no_room,
            };
            if reached {
                let _ = waiting.done.send(());
            }
            !reached
        });
    }

    /// Writes all remaining changes to the store.
    fn last_flush(&mut self) -> Result<(), Fatal> {
        if let Some(builder) = self.builder.take() {
            builder.abandon();
        }
        if self.is_store_idle() {
            return Ok(());
        }
        // A flush in progress began with an older state, so another one follows.
        while self.flush.is_some() {
            self.step_flush()?;
        }
        let state = self.state.read();
        self.flusher.flush_all(&*self.store, &state.mvcc, state.to_meta())?;
        Ok(())
    }
}
