//! Decides when flushed values leave memory. [`Mvcc`] does the evicting.
//!
//! Each step does one slice of the first of these jobs that has work:
//!
//! 1. It evicts history: the versions that later changes have replaced.
//! 2. Above the memory budget, it evicts the oldest values, and then the values in the [queues](Queue), which track the
//!    keys with large cached values. It stops at the budget's target.
//! 3. It ages the queues, which evicts the large values that no client reads.
//!
//! Keys carry no timestamps, so a queue ages in *rounds*. A round counts the keys in the queue, waits for the queue's
//! minimum age, and then visits that many keys from the front. Each visited key has thus been queued for at least the
//! minimum age. Written values have no minimum age, so that a burst of writes leaves no peak of memory. Their round
//! begins whenever more of them are flushed, and watchers have received them.

use super::pacing::{Pause, SliceSize};
use super::usage::Usage;
use super::{Host, Keeper, MemoryBudget, Policy};
use crate::disk::Disk;
use crate::mvcc::{Mvcc, Queue};
use crate::outcome::Fatal;
use std::time::Duration;

/// The pause after a slice, as a multiple of the time for which it held the state's lock.
const PAUSE_MULTIPLE: u32 = 2;

/// The state of eviction between two steps. Its arrays are indexed by [`Queue`].
pub(super) struct Caching {
    /// The memory that the last eviction has left in use, not counting unflushed changes.
    unevictable_bytes: u64,
    /// Memory has exceeded its limit, and is not down at the target yet.
    is_evicting: bool,
    /// The revision up to which history is evicted.
    history_evicted_through: i64,
    rounds: [Round; Queue::ALL.len()],
    /// For each queue, how many keys the current eviction has yet to visit; `None` while it is still evicting the
    /// oldest values. We cannot simply run until the queues are empty, because unflushed keys are queued again.
    keys_to_drain: Option<[usize; Queue::ALL.len()]>,
    slice_size: SliceSize,
    pub(super) pause: Pause,
}

/// The keys that were in a queue at one moment.
#[derive(Clone, Copy, Default)]
struct Round {
    began: Duration,
    /// Values above this revision are not evicted in this round.
    revision: i64,
    keys_left: usize,
}

impl<D: Disk> Keeper<D> {
    /// Changes the memory budget. The next step begins to evict the excess.
    pub fn set_budget(&mut self, budget: MemoryBudget) {
        self.policy.budget = budget;
    }

    /// The memory budget in force. It is raised if the index, which cannot be evicted, nearly fills the configured
    /// budget.
    pub fn budget(&self) -> MemoryBudget {
        self.policy.budget.above(self.caching.unevictable_bytes)
    }

    pub(super) fn exceeds_budget(&self, usage: &Usage) -> bool {
        usage.resident_bytes > self.budget().limit
    }

    /// Evicts one slice. Returns whether there may be more to do at once.
    pub(super) fn step_cache(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        self.caching.unevictable_bytes = self.caching.unevictable_bytes.min(usage.resident_bytes);
        self.caching.is_evicting |= self.exceeds_budget(usage);

        let caching = &mut self.caching;
        if caching.pause.is_active(host.now()) && !caching.is_evicting {
            return Ok(false);
        }
        caching.pause.end();

        if caching.evict_history(host) {
            return Ok(true);
        }
        if caching.is_evicting {
            return caching.evict_to_target(host, self.policy.budget.target());
        }
        for queue in Queue::ALL {
            if caching.age_queue(host, queue, self.policy.value_ages[queue as usize]) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Caching {
    pub(super) fn new(policy: &Policy) -> Self {
        Self {
            unevictable_bytes: 0,
            is_evicting: false,
            history_evicted_through: 0,
            rounds: [Round::default(); Queue::ALL.len()],
            keys_to_drain: None,
            slice_size: SliceSize::new(policy.slice_keys),
            pause: Pause::default(),
        }
    }

    /// Whether no value will leave memory soon.
    pub(super) fn is_at_rest(&self, host: &impl Host) -> bool {
        let mvcc = &host.state().mvcc;
        self.history_evicted_through >= mvcc.flushed() && mvcc.queued(Queue::Written) == 0
    }

    /// Evicts one slice of history. Returns false if there was none to evict.
    fn evict_history(&mut self, host: &impl Host) -> bool {
        let through = evictable_through(host);
        if self.history_evicted_through >= through {
            return false;
        }

        let key_count = self.slice_size.keys();
        let is_done = self.run_slice(host, |mvcc| mvcc.evict_history(through, key_count));
        if is_done {
            self.history_evicted_through = through;
        }
        true
    }

    /// Evicts some values if more than `target` bytes are resident. Returns whether the eviction goes on.
    fn evict_to_target(&mut self, host: &impl Host, target: u64) -> Result<bool, Fatal> {
        if self.evict_oldest(host, target)? || self.drain_queues(host, target) {
            return Ok(true);
        }

        self.is_evicting = false;
        self.keys_to_drain = None;
        let mvcc = &host.state().mvcc;
        self.unevictable_bytes = mvcc.resident_bytes().saturating_sub(mvcc.unflushed_bytes());
        Ok(false)
    }

    /// Evicts the oldest values, as many as one frame of the database lists. Returns whether more may follow.
    fn evict_oldest(&mut self, host: &impl Host, target: u64) -> Result<bool, Fatal> {
        let from = host.state().mvcc.cached_from();
        let heads = host.catalog().heads_from(host.store(), from)?;

        let mut has_more = !heads.is_empty();
        for slice in heads.chunks(self.slice_size.keys()) {
            has_more &= self.run_slice(host, |mvcc| mvcc.evict(slice, target));
        }
        Ok(has_more)
    }

    /// Evicts one slice of queued values, even if clients read them. Returns false if memory is down to `target`, or if
    /// no queued key is left to visit.
    fn drain_queues(&mut self, host: &impl Host, target: u64) -> bool {
        let count_queued = || Queue::ALL.map(|queue| host.state().mvcc.queued(queue));
        let mut keys_left = self.keys_to_drain.unwrap_or_else(count_queued);
        let Some(queue) = Queue::ALL.into_iter().find(|queue| keys_left[*queue as usize] > 0) else { return false };
        if host.state().mvcc.resident_bytes() <= target {
            return false;
        }

        let key_count = keys_left[queue as usize].min(self.slice_size.keys());
        let keeps_read_values = false;
        self.run_slice(host, |mvcc| mvcc.age(queue, key_count, i64::MAX, keeps_read_values));
        keys_left[queue as usize] -= key_count;
        self.keys_to_drain = Some(keys_left);

        // The drained keys came from the front of the queue, so the current round has fewer keys left to visit.
        let round = &mut self.rounds[queue as usize];
        round.keys_left = round.keys_left.saturating_sub(key_count);
        true
    }

    /// Visits one slice of the queue's current round, once the round is at least `age` old. If the round is finished,
    /// begins the next one. Returns whether it visited any keys.
    fn age_queue(&mut self, host: &impl Host, queue: Queue, age: Duration) -> bool {
        let round = self.rounds[queue as usize];
        let now = host.now();
        if round.keys_left == 0 {
            self.begin_round(host, queue, now);
            return false;
        }
        if now < round.began + age {
            return false;
        }

        let key_count = round.keys_left.min(self.slice_size.keys());
        let keeps_read_values = true;
        self.run_slice(host, |mvcc| mvcc.age(queue, key_count, round.revision, keeps_read_values));
        self.rounds[queue as usize].keys_left -= key_count;
        true
    }

    /// Begins the queue's next round, unless it could evict nothing.
    fn begin_round(&mut self, host: &impl Host, queue: Queue, now: Duration) {
        let round = &mut self.rounds[queue as usize];
        let newest = host.state().mvcc.revision();
        let revision = if queue == Queue::Written { evictable_through(host) } else { newest };

        // The last round has left only values above its revision, and those must still stay.
        let must_all_stay = revision == round.revision && revision < newest;
        if !must_all_stay {
            *round = Round { began: now, revision, keys_left: host.state().mvcc.queued(queue) };
        }
    }

    /// Runs `slice` under the state's write lock. Its duration determines the size of the next slice, and the pause
    /// before it.
    fn run_slice<T>(&mut self, host: &impl Host, slice: impl FnOnce(&mut Mvcc) -> T) -> T {
        host.with_mvcc(|mvcc| {
            let began = host.now();
            let result = slice(mvcc);
            let ended = host.now();

            self.slice_size.adapt(ended - began);
            self.pause.begin(ended, (ended - began) * PAUSE_MULTIPLE);
            result
        })
    }
}

/// The revision up to which changes are flushed, and synced watchers have received them. For a later change, these
/// watchers may still need the value and the previous value.
fn evictable_through(host: &impl Host) -> i64 {
    host.dispatched().min(host.state().mvcc.flushed())
}
