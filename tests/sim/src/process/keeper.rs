//! Steps the core's keeper, and decides whether it keeps up with its work.
//!
//! | rule | property |
//! | --- | --- |
//! | V5 | The keeper does not rest while a peer waits for a snapshot. |
//! | V6 | The sweep of compacted revisions keeps pace with the writes. |
//! | V7 | The keeper does not yield the CPU while a checkpoint is overdue and writes go on. |
//! | D7 | The database does not fill the disk. |

use super::Process;
use super::keeper_host::KeeperHost;
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::input::{Input, Room};
use crate::tested_core::keeper::{Awaited, Keeper, Step};
use crate::tested_core::outcome::Fatal;
use crate::tested_core::recovery::repair;
use crate::tested_core::store::checkpoint::Checkpoint;
use crate::tested_core::types::{Index, MonoMillis};
use crate::violation::{Checked, context};
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

/// How many revisions the key index may gain while flushes and pauses delay a sweep.
const SWEEP_SLACK: u64 = 200;

/// If the key index gains more revisions between two steps, the keeper has had no CPU, or the member has caught up all
/// at once. Such a burst says nothing about the sweep's pace.
const BURST_REVISIONS_MAX: u64 = SWEEP_SLACK / 4;

/// How often a peer's request for a snapshot may fill the disk of one process. A leader with a full disk hands over,
/// and the peer then asks its successor. Without this bound, that fault would repeat long after the planned ones.
const FILLINGS_MAX: u32 = 5;

/// The facts that a process remembers between two calls of its keeper.
#[derive(Default)]
pub(super) struct KeeperHistory {
    /// The keeper's clock at the end of the last call.
    time: Duration,
    /// The number of revisions in the key index at the end of its last step.
    revisions: u64,
    /// Whether the faults had ended at the last step. A busy CPU ends with them.
    are_faults_over: bool,
    /// A peer needs a snapshot that reaches this index.
    needed_by_peer: Index,
    /// The time until which the keeper finds its disk full.
    full_until_ms: u64,
    /// How often a request for a snapshot has filled the disk.
    fillings: u32,
    /// The applied index at the last step.
    applied: Index,
    /// The number of revisions in the key index after the current sweep's first step.
    baseline_revisions: Option<u64>,
    /// The keeper's last report of its room.
    room: Room,
    /// The most stored bytes that it has reported.
    stored_bytes_max: u64,
}

impl Process {
    /// Does one step of the keeper, and checks it.
    pub(crate) fn step_keeper(&mut self, now: MonoMillis, are_faults_over: bool) -> Checked<Step> {
        self.keeper_history.are_faults_over = are_faults_over;

        let id = self.id;
        let was_checkpoint_overdue = self.is_checkpoint_overdue();
        let has_new_writes = self.keeper_history.applied != self.state.applied_index;
        self.keeper_history.applied = self.state.applied_index;

        if self.state.mvcc.tally().records > self.keeper_history.revisions + BURST_REVISIONS_MAX {
            self.keeper_history.baseline_revisions = None;
        }

        let step = self.with_keeper(now, |keeper, host| keeper.step(host, Awaited::default()))?;
        self.keeper_history.revisions = self.state.mvcc.tally().records;

        if was_checkpoint_overdue && has_new_writes && step.yields {
            return Err(format!(
                "V7: the keeper of {id} yields the CPU with twice the WAL that calls for a checkpoint"
            ));
        }
        let is_idle = !step.has_more && step.pause.is_none() && !step.is_stuck;
        if is_idle && self.is_peer_waiting_for_snapshot() {
            return Err(format!("V5: the keeper of {id} rests while a peer waits for a snapshot"));
        }
        self.check_sweep(&step)?;
        Ok(step)
    }

    /// Whether the WAL since the checkpoint is at least twice the size that should trigger the next one.
    fn is_checkpoint_overdue(&self) -> bool {
        let newest = self.keeper.checkpoint_index();
        // A checkpoint lists all frames, so a large database makes fewer of them.
        let trigger_bytes =
            self.options.snapshot_log_bytes.max(self.state.mvcc.live_bytes().max(self.store.bytes()) / 2);
        self.wal_stage.recorded_snapshot >= newest && self.wal.bytes_since(newest) >= 2 * trigger_bytes
    }

    fn is_peer_waiting_for_snapshot(&self) -> bool {
        self.keeper_history.needed_by_peer > self.keeper.checkpoint_index()
    }

    /// V6: during an unfinished sweep, the key index grows by at most [`SWEEP_SLACK`] revisions.
    fn check_sweep(&mut self, step: &Step) -> Checked {
        let revisions = self.state.mvcc.tally().records;
        let is_swept = step.is_swept || self.state.mvcc.unreclaimed_bytes() == 0;
        if is_swept {
            self.keeper_history.baseline_revisions = None;
            return Ok(());
        }

        // Growth before the sweep's first step does not count, such as a mass delete right before the compaction.
        let baseline = *self.keeper_history.baseline_revisions.get_or_insert(revisions);
        if revisions > baseline + SWEEP_SLACK {
            let id = self.id;
            return Err(format!("V6: the sweep of {id} lags: the index grew from {baseline} to {revisions} revisions"));
        }
        Ok(())
    }

    /// Asks the keeper for a snapshot that a peer needs.
    pub(super) fn request_snapshot(&mut self, now: MonoMillis) -> Checked {
        // Some runs make the disk appear full when a peer needs a snapshot. Peers repeat their requests, so do this
        // only for the first request.
        let may_fill = self.options.fills_disk_on_snapshot_request && self.keeper_history.fillings < FILLINGS_MAX;
        if may_fill && !self.is_peer_waiting_for_snapshot() {
            self.keeper_history.fillings += 1;
            self.keeper_history.full_until_ms = now.0 + self.options.election_us() / 1_000;
        }
        self.keeper_history.needed_by_peer = self.state.applied_index;

        self.with_keeper(now, |keeper, host| {
            keeper.want_checkpoint(host);
            Ok(())
        })
    }

    /// Pins a checkpoint from which another member can be repaired. It must include the entry at `barrier`. If there is
    /// no such checkpoint yet, asks the keeper for one and returns `None`.
    pub(crate) fn checkpoint_for_repair(&mut self, barrier: Index) -> Checked<Option<Arc<Checkpoint>>> {
        let checkpoint = self.pin_checkpoint().filter(|checkpoint| repair::covers(checkpoint, barrier));
        if checkpoint.is_none() {
            self.request_snapshot(MonoMillis(0))?;
        }
        Ok(checkpoint)
    }

    /// Makes the last checkpoint, and returns its index.
    pub(super) fn close_keeper(&mut self) -> Checked<Option<Index>> {
        self.keeper_history.full_until_ms = 0;
        self.with_keeper(MonoMillis(0), |keeper, host| keeper.close(host))
    }

    /// Calls the keeper, and passes its reports on. The keeper's clock advances to `now`, but never goes back. A caller
    /// without a current time passes 0.
    fn with_keeper<T>(
        &mut self,
        now: MonoMillis,
        call: impl FnOnce(&mut Keeper<SimDisk>, &KeeperHost<'_>) -> Result<T, Fatal>,
    ) -> Checked<T> {
        let database_bytes_before = self.space.database_bytes();
        let budget = self.options.budget(self.space.size(), self.keeper_history.stored_bytes_max);
        let host = KeeperHost {
            budget,
            state: RefCell::new(&mut self.state),
            catalog: RefCell::new(&mut self.catalog),
            store: &self.store,
            disk: &self.disk,
            space: &self.space,
            wal: &self.wal,
            wal_queue: RefCell::new(&mut self.wal_stage.queue),
            recorded_snapshot: self.wal_stage.recorded_snapshot,
            log_needed_after: self.core.log_needed_after(),
            dispatched: self.hub.cursor(),
            is_full: now.0 < self.keeper_history.full_until_ms,
            is_wal_waiting: self.wal_stage.blocked.is_some(),
            time: Cell::new(self.keeper_history.time.max(Duration::from_millis(now.0))),
            clock_step: self.options.keeper_clock_step(self.keeper_history.are_faults_over),
            room: Cell::default(),
        };
        let result = call(&mut self.keeper, &host).map_err(context("keeper"))?;

        let KeeperHost { time, room, .. } = host;
        self.keeper_history.time = time.get();
        if let Some((room, stored_bytes)) = room.get() {
            self.keeper_history.stored_bytes_max = self.keeper_history.stored_bytes_max.max(stored_bytes);
            self.keeper_history.room = room;
            self.core.feed(now, Input::Room(room));
        }

        self.space.recount(&self.disk, Some(&self.store));
        let is_full = self.space.free_bytes(&self.disk) == Some(0) && !self.space.is_shared();
        if is_full && self.space.database_bytes() > database_bytes_before {
            return Err(format!("D7: the database of {} has filled its disk", self.id));
        }
        Ok(result)
    }

    pub(crate) fn pin_checkpoint(&self) -> Option<Arc<Checkpoint>> {
        self.catalog.stored_checkpoint().cloned()
    }

    /// Describes the member's disk, for whoever reads a failure.
    pub(crate) fn describe_disk(&self) -> String {
        let files = self.disk.used();
        let database = self.store.bytes();
        let ballast = self.space.ballast_bytes();
        let live = self.state.mvcc.live_bytes();
        let snapshot = self.keeper.checkpoint_index();
        let backlog = self.keeper_backlog().unwrap_or("no backlog");
        let room = self.keeper_history.room;

        format!(
            "bytes of files {files}, database {database}, ballast {ballast}, live data {live}; \
             checkpoint at {snapshot}; {backlog}; {room:?}"
        )
    }

    /// Whether the member refuses growth for lack of disk space.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.keeper.is_short()
    }

    /// Whether a request for a snapshot has made the disk appear full so recently that growth may still be refused.
    pub(crate) fn has_disk_appeared_full_lately(&self, now: MonoMillis) -> bool {
        let history = &self.keeper_history;
        let aftermath_ms = self.options.election_us() / 1_000;
        history.fillings > 0 && now.0 < history.full_until_ms + aftermath_ms
    }

    /// Describes the keeper's unfinished work, if there is any.
    pub(crate) fn keeper_backlog(&self) -> Option<&'static str> {
        let mvcc = &self.state.mvcc;
        if mvcc.flushed() < mvcc.revision() {
            Some("changes are not flushed")
        } else if mvcc.unreclaimed_bytes() > 0 {
            Some("revisions are not swept")
        } else if self.catalog.wants_merge(true, &Default::default()) {
            Some("generations are not merged")
        } else if self.keeper.unrepaired_files() > 0 {
            Some("files are not repaired")
        } else {
            None
        }
    }

    /// The size of all files of the member, including its database.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.space.bytes_beside_database(&self.disk) + self.store.bytes()
    }

    /// The most that the live data has taken in the database of this process.
    pub(crate) fn stored_bytes_max(&self) -> u64 {
        self.keeper_history.stored_bytes_max
    }
}
