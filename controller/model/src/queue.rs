//! The work queue: holds each key once, with two priorities, exponential backoff, and a gate that holds a key back
//! until the cache has the last write of its reconciler.
//!
//! Invariants: only one worker has a key at a time; a key that is added while a worker has it is returned once more
//! afterwards, however often it was added; a waiting key is in exactly one of ready, gated and delayed.

use crate::kv::Revision;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The wait after the first failure.
pub const RETRY_MS_MIN: u64 = 5;

/// The longest wait after failures.
pub const RETRY_MS_MAX: u64 = 60_000;

/// Jitter, so that keys which failed together are not retried together.
const JITTER_PERCENT: u64 = 20;

/// The priority of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The object changed.
    Change,
    /// The object is only reviewed: after a list, or after a delay.
    Review,
}

/// A work queue.
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::queue::{Priority, Queue};
///
/// let (mut queue, now_ms) = (Queue::default(), 0);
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
    entries: BTreeMap<K, Entry>,
    ready: BTreeMap<(Priority, u64), K>,
    gated: BTreeSet<(Revision, K)>,
    /// Keys that are not queued, but whose gate must be remembered.
    remembered: BTreeSet<(Revision, K)>,
    delayed: BTreeSet<(u64, K)>,
    turns: u64,
    /// The revision of the cache.
    at: Revision,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    position: Position,
    /// A worker has it.
    is_taken: bool,
    /// It was added while a worker had it.
    again: Option<Priority>,
    failures: u32,
    /// The revision that the cache must reach first.
    gate: Revision,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Nowhere,
    Ready(Priority, u64),
    Gated(Priority),
    Delayed(u64),
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            ready: BTreeMap::new(),
            gated: BTreeSet::new(),
            remembered: BTreeSet::new(),
            delayed: BTreeSet::new(),
            turns: 0,
            at: 0,
        }
    }
}

impl<K: Clone + Ord + Hash> Queue<K> {
    /// Queues a key. A higher priority replaces a lower one, or a delay.
    pub fn add(&mut self, key: K, priority: Priority) {
        let entry = self.entries.entry(key.clone()).or_default();
        if entry.is_taken {
            entry.again = Some(entry.again.map_or(priority, |other| other.min(priority)));
            return;
        }
        match entry.position {
            Position::Ready(other, _) | Position::Gated(other) if other <= priority => {}
            _ => self.place(key, priority),
        }
    }

    /// Queues a key for a time, unless it is already queued for an earlier one.
    pub fn add_at(&mut self, key: K, due_ms: u64) {
        let entry = self.entries.entry(key.clone()).or_default();
        match entry.position {
            Position::Ready(..) | Position::Gated(_) => {}
            Position::Delayed(other) if other <= due_ms => {}
            position => {
                if let Position::Delayed(other) = position {
                    self.delayed.remove(&(other, key.clone()));
                }
                entry.position = Position::Delayed(due_ms);
                self.delayed.insert((due_ms, key));
            }
        }
    }

    /// The cache has reached a revision: gated keys become ready.
    pub fn reached(&mut self, at: Revision) {
        self.at = self.at.max(at);
        while let Some((gate, key)) = self.gated.first().cloned() {
            if gate > self.at {
                break;
            }
            let Some(Position::Gated(priority)) = self.entries.get(&key).map(|entry| entry.position) else {
                unreachable!("what is gated has an entry that says so");
            };
            self.place(key, priority);
        }
        while let Some((gate, _)) = self.remembered.first()
            && *gate <= self.at
        {
            let (_, key) = self.remembered.pop_first().expect("it was just seen");
            self.forget(&key);
        }
    }

    /// Gives the next key to a worker, which has it until [`Queue::done`] or [`Queue::failed`].
    pub fn take(&mut self, now_ms: u64) -> Option<K> {
        while let Some((due_ms, key)) = self.delayed.first().cloned() {
            if due_ms > now_ms {
                break;
            }
            self.delayed.pop_first();
            let entry = self.entries.get_mut(&key).expect("what is delayed has an entry");
            entry.position = Position::Nowhere;
            if entry.is_taken {
                entry.again.get_or_insert(Priority::Review);
            } else {
                self.place(key, Priority::Review);
            }
        }
        let (_, key) = self.ready.pop_first()?;
        let entry = self.entries.get_mut(&key).expect("what is ready has an entry");
        (entry.position, entry.is_taken) = (Position::Nowhere, true);
        Some(key)
    }

    /// A worker has reconciled a key. Its next turn waits until the cache has the revision that it wrote.
    pub fn done(&mut self, key: &K, wrote: Option<Revision>) {
        let entry = self.entries.get_mut(key).expect("it was taken");
        entry.failures = 0;
        if let Some(wrote) = wrote {
            entry.gate = entry.gate.max(wrote);
        }
        self.give_back(key);
    }

    /// A worker failed: the key is retried with exponential backoff. Returns the wait.
    pub fn failed(&mut self, key: &K, now_ms: u64) -> u64 {
        let entry = self.entries.get_mut(key).expect("it was taken");
        let wait = wait_ms(key, entry.failures);
        entry.failures = entry.failures.saturating_add(1);
        // A change in the meantime does not shorten the wait: it may have caused the failure.
        entry.again = None;
        entry.is_taken = false;
        self.add_at(key.clone(), now_ms + wait);
        wait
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

    /// Whether no key is queued, taken or gated.
    pub fn is_idle(&self) -> bool {
        self.entries.is_empty()
    }

    fn give_back(&mut self, key: &K) {
        let entry = self.entries.get_mut(key).expect("it was taken");
        entry.is_taken = false;
        if let Some(priority) = entry.again.take() {
            if let Position::Delayed(due_ms) = entry.position {
                self.delayed.remove(&(due_ms, key.clone()));
            }
            return self.place(key.clone(), priority);
        }
        if entry.gate > self.at {
            self.remembered.insert((entry.gate, key.clone()));
        }
        self.forget(key);
    }

    /// Removes a key's entry if it has no information any more.
    fn forget(&mut self, key: &K) {
        let is_bare = |entry: &Entry| entry.position == Position::Nowhere && !entry.is_taken && entry.gate <= self.at;
        if self.entries.get(key).is_some_and(is_bare) {
            self.entries.remove(key);
        }
    }

    /// Makes a key ready, or puts it behind its gate.
    fn place(&mut self, key: K, priority: Priority) {
        let entry = self.entries.get_mut(&key).expect("it has an entry");
        match entry.position {
            Position::Nowhere => {}
            Position::Ready(other, turn) => {
                self.ready.remove(&(other, turn));
            }
            Position::Gated(_) => {
                self.gated.remove(&(entry.gate, key.clone()));
            }
            Position::Delayed(due_ms) => {
                self.delayed.remove(&(due_ms, key.clone()));
            }
        }
        if entry.gate > self.at {
            entry.position = Position::Gated(priority);
            self.gated.insert((entry.gate, key));
        } else {
            self.turns += 1;
            entry.position = Position::Ready(priority, self.turns);
            self.ready.insert((priority, self.turns), key);
        }
    }
}

/// The wait after so many failures in a row: doubled each time, with a jitter that depends on the key.
fn wait_ms<K: Hash>(key: &K, failures: u32) -> u64 {
    let base = RETRY_MS_MIN.saturating_mul(1 << failures.min(32)).min(RETRY_MS_MAX);
    let mut hasher = DefaultHasher::new();
    (key, failures).hash(&mut hasher);
    let more = base * JITTER_PERCENT / 100;
    (base + hasher.finish() % (more + 1)).min(RETRY_MS_MAX)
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
