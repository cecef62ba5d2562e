//! Evicts flushed values from memory: history, values that no client reads, and the oldest ones above the budget.

use super::pacing::{Pause, SliceSize};
use super::{Host, Keeper, Policy, Usage};
use crate::disk::Disk;
use crate::mvcc::{Mvcc, Queue};
use crate::outcome::Fatal;
use std::time::Duration;

/// The pause after a slice, as a multiple of the time for which it held the state's lock.
const PAUSE_MULTIPLE: u32 = 2;

pub(super) struct Caching {
    /// Bytes that the last eviction has left in memory, beside unflushed changes.
    pub(super) floor: u64,
    /// Memory has exceeded its limit, and is not down at the target yet.
    is_evicting: bool,
    /// The revision up to which history is evicted.
    history_evicted: i64,
    /// By [`Queue`].
    rounds: [Round; 2],
    /// Keys that the queues may still give up in this eviction; `None` while older values are left.
    to_drain: Option<[usize; 2]>,
    size: SliceSize,
    pub(super) pause: Pause,
}

/// The keys that were in a queue at one moment. They are judged when they have reached the queue's age.
#[derive(Clone, Copy, Default)]
struct Round {
    began: Duration,
    /// The newest revision at that time.
    revision: i64,
    keys: usize,
}

impl Caching {
    pub(super) fn new(policy: &Policy) -> Self {
        let size = SliceSize::new(policy.slice_keys);
        let (rounds, pause) = Default::default();
        Self { floor: 0, is_evicting: false, history_evicted: 0, rounds, to_drain: None, size, pause }
    }

    /// Whether no value will leave memory soon.
    pub(super) fn is_at_rest(&self, host: &impl Host) -> bool {
        let mvcc = &host.state().mvcc;
        self.history_evicted >= mvcc.flushed() && mvcc.queued(Queue::Unread) == 0
    }

    /// Returns whether any history was left.
    fn evict_history(&mut self, host: &impl Host) -> bool {
        // Synced watchers may still need the previous values of later changes.
        let through = host.dispatched().min(host.state().mvcc.flushed());
        if self.history_evicted >= through {
            return false;
        }
        if self.locked(host, |mvcc, keys| mvcc.evict_history(through, keys)) {
            self.history_evicted = through;
        }
        true
    }

    /// Evicts the oldest values, down to `target` bytes; returns whether that has to go on.
    fn evict_newest(&mut self, host: &impl Host, target: u64) -> Result<bool, Fatal> {
        let from = host.state().mvcc.cached_from();
        let heads = host.catalog().heads_from(host.store(), from)?;
        self.is_evicting = !heads.is_empty();
        for heads in heads.chunks(self.size.keys()) {
            self.is_evicting &= self.locked(host, |mvcc, _| mvcc.evict(heads, target));
        }
        self.is_evicting = self.is_evicting || self.drain(host, target);
        if !self.is_evicting {
            self.to_drain = None;
            let state = host.state();
            self.floor = state.mvcc.resident_bytes().saturating_sub(state.mvcc.unflushed_bytes());
        }
        Ok(self.is_evicting)
    }

    /// Evicts one slice of the queued values, read or not, while more than `target` bytes are resident; returns whether
    /// it has.
    fn drain(&mut self, host: &impl Host, target: u64) -> bool {
        let mut left = self.to_drain.unwrap_or_else(|| Queue::ALL.map(|queue| host.state().mvcc.queued(queue)));
        let queue = Queue::ALL.into_iter().find(|queue| left[*queue as usize] > 0);
        let Some(queue) = queue.filter(|_| host.state().mvcc.resident_bytes() > target) else { return false };
        let count = left[queue as usize].min(self.size.keys());
        self.locked(host, |mvcc, _| mvcc.age(queue, count, i64::MAX, false));
        left[queue as usize] -= count;
        self.to_drain = Some(left);
        let round = &mut self.rounds[queue as usize];
        round.keys = round.keys.saturating_sub(count);
        true
    }

    /// Judges one slice of a queue's round once that has this `age`, or begins the next round. Returns whether it has
    /// judged one.
    fn age(&mut self, host: &impl Host, queue: Queue, age: Duration) -> bool {
        let (round, now) = (self.rounds[queue as usize], host.now());
        if round.keys == 0 {
            let mvcc = &host.state().mvcc;
            self.rounds[queue as usize] = Round { began: now, revision: mvcc.revision(), keys: mvcc.queued(queue) };
            return false;
        }
        if now < round.began + age {
            return false;
        }
        let count = round.keys.min(self.size.keys());
        self.locked(host, |mvcc, _| mvcc.age(queue, count, round.revision, true));
        self.rounds[queue as usize].keys -= count;
        true
    }

    /// Runs `slice` under the state's write lock with the number of keys that it may visit, and begins a pause.
    fn locked<T>(&mut self, host: &impl Host, slice: impl FnOnce(&mut Mvcc, usize) -> T) -> T {
        let (began, result, ended) = host.with_mvcc(|mvcc| (host.now(), slice(mvcc, self.size.keys()), host.now()));
        self.size.took(ended - began);
        self.pause.begin(ended, (ended - began) * PAUSE_MULTIPLE);
        result
    }
}

impl<D: Disk> Keeper<D> {
    /// Does one slice; returns whether there is more to do at once.
    pub(super) fn step_cache(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        self.caching.floor = self.caching.floor.min(usage.resident);
        self.caching.is_evicting |= usage.resident > self.budget().limit;
        let (caching, Policy { budget, value_ages, .. }) = (&mut self.caching, self.policy);
        if caching.pause.is_on(host.now()) && !caching.is_evicting {
            return Ok(false);
        }
        caching.pause.end();
        if caching.evict_history(host) {
            Ok(true)
        } else if caching.is_evicting {
            caching.evict_newest(host, budget.target())
        } else {
            Ok(Queue::ALL.into_iter().any(|queue| caching.age(host, queue, value_ages[queue as usize])))
        }
    }
}
