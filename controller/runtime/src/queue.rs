//! The work queue, which decides when a controller reconciles which key.
//!
//! A key names an object that needs reconciling, rather than a single event. The queue therefore holds each key once,
//! no matter how often its object changes. A waiting key is in one of three sets:
//!
//! - *Ready* keys are taken by priority, and then in the order of their arrival.
//! - *Delayed* keys wait for a time: the reconciler asked for a later review, or it failed and backs off.
//! - *Gated* keys wait until the cache reaches their *gate*: the revision of the reconciler's last write. Otherwise the
//!   reconciler would not see its own write, and would build a transaction that the store must refuse.
//!
//! # Invariants
//!
//! - Only one worker has a key at a time.
//! - A key that is added while a worker has it is returned once more afterwards, however often it was added.
//! - A key is in at most one set, which its entry records. A key that a worker has taken is neither ready nor gated.

use crate::kv::Revision;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The wait after the first failure.
pub const RETRY_MS_MIN: u64 = 5;

/// The longest wait after failures.
pub const RETRY_MS_MAX: u64 = 60_000;

/// Jitter, so that keys which failed together are not retried together.
const JITTER_PERCENT: u64 = 20;

/// The priority of a key. The more urgent one compares as less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The object changed.
    Change,
    /// The object is only reviewed: after a list, or after a delay.
    Review,
}

/// A work queue.
///
/// # Examples
///
/// ```
/// # use mechi_runtime as mechi_controller;
/// use mechi_controller::queue::{Priority, Queue};
///
/// let now_ms = 0;
/// let mut queue = Queue::default();
/// queue.add("web", Priority::Change);
/// assert_eq!(queue.take(now_ms), Some("web"));
///
/// // The reconciler wrote revision 7, so the key waits until the cache has that revision.
/// queue.add("web", Priority::Change);
/// queue.done(&"web", Some(7));
/// assert_eq!(queue.take(now_ms), None);
/// queue.reached(7);
/// assert_eq!(queue.take(now_ms), Some("web"));
/// ```
#[derive(Clone, Debug)]
pub struct Queue<K> {
    /// The state of every key that is queued, is taken by a worker, or has a gate that the cache has not reached yet.
    entries: BTreeMap<K, Entry>,
    /// The ready keys, by priority and arrival number.
    ready: BTreeMap<(Priority, u64), K>,
    /// The gated keys, by the revision that opens their gate.
    gated: BTreeSet<(Revision, K)>,
    /// The delayed keys, by the time when they are due.
    delayed: BTreeSet<(u64, K)>,
    /// Finished keys whose gate the cache has not reached yet, ordered by gate. We keep their entries until then, so
    /// that the gate still applies if a key is added again.
    finished_with_gate: BTreeSet<(Revision, K)>,
    /// How many keys have become ready so far.
    arrivals: u64,
    cache_revision: Revision,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    position: Position,
    /// Whether a worker has the key.
    is_taken: bool,
    /// Set if the key was added while a worker had it.
    requeue: Option<Priority>,
    /// The number of failures since the last success.
    failures: u32,
    /// The revision that the cache must reach before the key becomes ready.
    gate: Revision,
}

/// The set in which a key waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Nowhere,
    Ready {
        priority: Priority,
        arrival: u64,
    },
    Gated {
        priority: Priority,
    },
    Delayed {
        due_ms: u64,
    },
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            ready: BTreeMap::new(),
            gated: BTreeSet::new(),
            delayed: BTreeSet::new(),
            finished_with_gate: BTreeSet::new(),
            arrivals: 0,
            cache_revision: 0,
        }
    }
}

impl<K: Clone + Ord + Hash> Queue<K> {
    /// Queues a key. If it is already queued, it keeps the higher of the two priorities. Any delay is cancelled.
    pub fn add(&mut self, key: K, priority: Priority) {
        let entry = self.entries.entry(key.clone()).or_default();
        if entry.is_taken {
            entry.requeue = Some(entry.requeue.map_or(priority, |earlier| earlier.min(priority)));
            return;
        }

        let is_queued_as_urgently = match entry.position {
            Position::Ready { priority: queued, .. } | Position::Gated { priority: queued } => queued <= priority,
            Position::Nowhere | Position::Delayed { .. } => false,
        };
        if !is_queued_as_urgently {
            self.enqueue(key, priority);
        }
    }

    /// Schedules a key for `due_ms`, unless it is already queued or scheduled earlier.
    pub fn add_at(&mut self, key: K, due_ms: u64) {
        let entry = self.entries.entry(key.clone()).or_default();
        match entry.position {
            Position::Ready { .. } | Position::Gated { .. } => return,
            Position::Delayed { due_ms: queued_ms } if queued_ms <= due_ms => return,
            Position::Delayed { due_ms: queued_ms } => {
                self.delayed.remove(&(queued_ms, key.clone()));
            }
            Position::Nowhere => {}
        }

        entry.position = Position::Delayed { due_ms };
        self.delayed.insert((due_ms, key));
    }

    /// Records that the cache has reached a revision. Keys that were waiting for this revision become ready.
    pub fn reached(&mut self, at: Revision) {
        self.cache_revision = self.cache_revision.max(at);

        while let Some((gate, key)) = self.gated.first()
            && *gate <= self.cache_revision
        {
            let Position::Gated { priority } = self.entries[key].position else {
                unreachable!("the entry of a gated key says that it is gated");
            };
            self.enqueue(key.clone(), priority);
        }

        while let Some((gate, _)) = self.finished_with_gate.first()
            && *gate <= self.cache_revision
        {
            let (_, key) = self.finished_with_gate.pop_first().expect("the set has a first item");
            self.forget_if_idle(&key);
        }
    }

    /// Gives the next key to a worker, which has it until [`Queue::done`] or [`Queue::failed`].
    pub fn take(&mut self, now_ms: u64) -> Option<K> {
        self.release_due(now_ms);

        let (_, key) = self.ready.pop_first()?;
        let entry = self.entries.get_mut(&key).expect("a ready key has an entry");
        assert!(!entry.is_taken, "a key is ready while a worker has it");
        entry.position = Position::Nowhere;
        entry.is_taken = true;
        Some(key)
    }

    /// Records that a worker has a key, although [`Queue::take`] has not returned it. If the key is ready, it is
    /// returned once more afterwards.
    pub fn hold(&mut self, key: K) {
        let entry = self.entries.entry(key).or_default();
        if let Position::Ready { priority, arrival } = entry.position {
            self.ready.remove(&(priority, arrival));
            entry.position = Position::Nowhere;
            entry.requeue = Some(priority);
        }
        assert!(!matches!(entry.position, Position::Gated { .. }), "a gated key cannot be held");
        entry.is_taken = true;
    }

    /// Records that a worker has reconciled a key. If the worker `wrote` a revision, the key is not handed out again
    /// until the cache reaches that revision.
    ///
    /// # Panics
    ///
    /// May panic if the key was not taken.
    pub fn done(&mut self, key: &K, wrote: Option<Revision>) {
        let entry = self.entries.get_mut(key).expect("a taken key has an entry");
        entry.is_taken = false;
        entry.failures = 0;
        if let Some(wrote) = wrote {
            entry.gate = entry.gate.max(wrote);
        }

        if let Some(priority) = entry.requeue.take() {
            self.enqueue(key.clone(), priority);
            return;
        }
        if entry.gate > self.cache_revision {
            self.finished_with_gate.insert((entry.gate, key.clone()));
        }
        self.forget_if_idle(key);
    }

    /// Notes that a worker has failed, and delays the key with exponential backoff. Returns the wait in milliseconds.
    ///
    /// # Panics
    ///
    /// May panic if the key was not taken.
    pub fn failed(&mut self, key: &K, now_ms: u64) -> u64 {
        let entry = self.entries.get_mut(key).expect("a taken key has an entry");
        let wait_ms = backoff_ms(key, entry.failures);
        entry.failures = entry.failures.saturating_add(1);
        entry.is_taken = false;

        // Back off even if the object has changed meanwhile, since that change may have caused the failure.
        entry.requeue = None;
        self.add_at(key.clone(), now_ms + wait_ms);
        wait_ms
    }

    /// When the next delayed key is due.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.delayed.first().map(|(due_ms, _)| *due_ms)
    }

    /// The number of keys that could be taken now.
    pub fn ready(&self) -> usize {
        self.ready.len()
    }

    /// The number of queued keys.
    pub fn waiting(&self) -> usize {
        self.ready.len() + self.gated.len() + self.delayed.len()
    }

    /// Whether no key is queued or taken, and the cache has reached every gate.
    pub fn is_idle(&self) -> bool {
        self.entries.is_empty()
    }

    /// Queues all delayed keys that are due, with [`Priority::Review`].
    fn release_due(&mut self, now_ms: u64) {
        while self.next_due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
            let (_, key) = self.delayed.pop_first().expect("the set has a first item");
            let entry = self.entries.get_mut(&key).expect("a delayed key has an entry");
            entry.position = Position::Nowhere;

            if entry.is_taken {
                entry.requeue.get_or_insert(Priority::Review);
            } else {
                self.enqueue(key, Priority::Review);
            }
        }
    }

    /// Moves a key to the ready ones, or to the gated ones if the cache has not reached its gate.
    fn enqueue(&mut self, key: K, priority: Priority) {
        let entry = self.entries.get_mut(&key).expect("the caller has made an entry");
        match entry.position {
            Position::Nowhere => {}
            Position::Ready { priority: queued, arrival } => {
                self.ready.remove(&(queued, arrival));
            }
            Position::Gated { .. } => {
                self.gated.remove(&(entry.gate, key.clone()));
            }
            Position::Delayed { due_ms } => {
                self.delayed.remove(&(due_ms, key.clone()));
            }
        }

        if entry.gate > self.cache_revision {
            entry.position = Position::Gated { priority };
            self.gated.insert((entry.gate, key));
        } else {
            self.arrivals += 1;
            entry.position = Position::Ready { priority, arrival: self.arrivals };
            self.ready.insert((priority, self.arrivals), key);
        }
    }

    /// Removes a key's entry if the key does not wait, no worker has it, and its gate is open.
    fn forget_if_idle(&mut self, key: &K) {
        let Some(entry) = self.entries.get(key) else { return };
        let is_idle = entry.position == Position::Nowhere && !entry.is_taken && entry.gate <= self.cache_revision;
        if is_idle {
            self.entries.remove(key);
        }
    }
}

/// The delay after this many consecutive failures. It doubles with each failure.
///
/// The jitter is a hash and not a random number, so that a simulation can repeat it.
fn backoff_ms<K: Hash>(key: &K, failures: u32) -> u64 {
    let base_ms = RETRY_MS_MIN.saturating_mul(1 << failures.min(32)).min(RETRY_MS_MAX);

    let mut hasher = DefaultHasher::new();
    (key, failures).hash(&mut hasher);
    let jitter_ms_max = base_ms * JITTER_PERCENT / 100;
    let jitter_ms = hasher.finish() % (jitter_ms_max + 1);

    (base_ms + jitter_ms).min(RETRY_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(keys: &[&'static str]) -> Queue<&'static str> {
        let mut queue = Queue::default();
        keys.iter().for_each(|key| queue.add(*key, Priority::Change));
        queue
    }

    #[test]
    fn a_key_is_queued_once_and_in_order() {
        let mut queue = queue(&["b", "a", "b"]);
        queue.add("r", Priority::Review);
        queue.add("c", Priority::Change);
        let taken: Vec<_> = std::iter::from_fn(|| queue.take(0)).collect();
        assert_eq!(taken, ["b", "a", "c", "r"]);
        taken.iter().for_each(|key| queue.done(key, None));
        assert!(queue.is_idle());
    }

    #[test]
    fn a_change_is_taken_before_a_review_or_a_delayed_key() {
        let mut queue = queue(&[]);
        queue.add("r", Priority::Review);
        queue.add("s", Priority::Review);
        queue.add_at("late", 1_000);
        queue.add("s", Priority::Change);
        queue.add("late", Priority::Change);
        let taken: Vec<_> = std::iter::from_fn(|| queue.take(0)).collect();
        assert_eq!((taken, queue.next_due_ms()), (vec!["s", "late", "r"], None));
    }

    #[test]
    fn a_key_added_during_its_reconcile_is_taken_once_more() {
        let mut queue = queue(&["a"]);
        assert_eq!(queue.take(0), Some("a"));
        queue.add("a", Priority::Review);
        queue.add("a", Priority::Change);
        assert_eq!(queue.take(0), None);
        queue.done(&"a", None);
        assert_eq!((queue.take(0), queue.take(0)), (Some("a"), None));
    }

    #[test]
    fn a_key_waits_until_the_cache_has_its_last_write() {
        let mut queue = queue(&["a"]);
        queue.take(0);
        queue.done(&"a", Some(7));
        queue.add("a", Priority::Change);
        queue.add("b", Priority::Review);
        assert_eq!((queue.take(0), queue.take(0)), (Some("b"), None));
        queue.reached(6);
        assert_eq!(queue.take(0), None);
        queue.reached(7);
        assert_eq!(queue.take(0), Some("a"));
        queue.done(&"a", Some(9));
        queue.done(&"b", None);
        assert!(!queue.is_idle());
        queue.reached(9);
        assert!(queue.is_idle());
    }

    #[test]
    fn retries_back_off_up_to_a_minute_until_a_success() {
        let mut queue = queue(&["a"]);
        let (mut now, mut waits) = (0, Vec::new());
        for _ in 0..40 {
            assert_eq!(queue.take(now), Some("a"));
            let wait = queue.failed(&"a", now);
            assert_eq!((queue.take(now + wait - 1), queue.next_due_ms()), (None, Some(now + wait)));
            waits.push(wait);
            now += wait;
        }
        assert!((5..=6).contains(&waits[0]) && (40..=48).contains(&waits[3]), "{waits:?}");
        assert_eq!(waits[39], RETRY_MS_MAX);
        queue.take(now);
        queue.done(&"a", None);
        queue.add("a", Priority::Change);
        queue.take(now);
        assert!(queue.failed(&"a", now) <= 6);
    }

    #[test]
    fn no_key_is_lost_or_taken_twice() {
        use proptest::prelude::*;
        let step = (0..6_u8, 0..5_u32, 0..50_u64);
        proptest!(|(steps in proptest::collection::vec(step, 0..200))| {
            let (mut queue, mut now, mut at) = (Queue::<u32>::default(), 0, 0);
            let (mut taken, mut queued) = (BTreeSet::new(), BTreeSet::new());
            for (what, key, more) in steps {
                match what {
                    0 => {
                        queue.add(key, if more % 2 == 0 { Priority::Change } else { Priority::Review });
                        queued.insert(key);
                    }
                    1 => {
                        queue.add_at(key, now + more);
                        queued.insert(key);
                    }
                    2 => if let Some(key) = queue.take(now) {
                        prop_assert!(taken.insert(key), "{key} was handed out twice");
                        prop_assert!(queued.remove(&key), "{key} was not queued");
                    },
                    3 => if taken.remove(&key) {
                        queue.done(&key, Some(at + more as i64));
                    },
                    4 => if taken.remove(&key) {
                        queue.failed(&key, now);
                        queued.insert(key);
                    },
                    _ => {
                        (now, at) = (now + more, at + 1);
                        queue.reached(at);
                    }
                }
            }
            taken.iter().for_each(|key| queue.done(key, None));
            queue.reached(i64::MAX);
            while let Some(key) = queue.take(u64::MAX) {
                prop_assert!(queued.remove(&key), "{key} was not queued");
                queue.done(&key, None);
            }
            prop_assert!(queued.is_empty(), "lost: {queued:?}");
            prop_assert!(queue.is_idle());
        });
    }
}
