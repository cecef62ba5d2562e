//! A leader's bookkeeping: which reconcile is due, what each has read, and which transactions are in flight.
//!
//! A reconcile that has read what a *flight*, a transaction on its way, writes would only be refused. So it is
//! *blocked* until the cache shows that flight, and then runs again. Small reconciles may share a flight. One whose own
//! guards have failed flies alone the next time, so that it cannot keep refusing others.
//!
//! Nothing here is needed for safety; the guards are enough.
//!
//! Invariant: a task that the queue has handed out is in one flight, as a passenger or blocked, or is with the caller.

use crate::kv::{Error, Guard, Outcome, Revision, Txn};
use crate::limits::{BLOCKED_MAX, FLIGHTS_MAX};
use crate::queue::{Priority, Queue};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// Something that a reconcile can read and a change can affect, such as an object or a list. It is a hash of that
/// thing's name: a collision costs only a needless reconcile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Topic(u64);

impl Topic {
    /// The topic with this name.
    pub fn of(name: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// The work of one leader. A task names a controller and its subject.
#[derive(Clone, Debug)]
pub struct Work<T> {
    /// The tasks that are to run.
    pub queue: Queue<T>,
    /// What the last run of each task has read.
    reads: HashMap<T, Vec<Topic>>,
    /// The same, by topic.
    readers: HashMap<Topic, BTreeSet<T>>,
    /// The flights by their ids. The one with the id `boarding` takes further passengers.
    flights: BTreeMap<u64, Flight<T>>,
    boarding: u64,
    /// Closed flights that wait to be sent.
    departures: VecDeque<u64>,
    /// The last flight that writes each key.
    writers: HashMap<Bytes, u64>,
    blocked_count: usize,
    /// The tasks whose last transaction has failed by their own doing.
    refused: BTreeSet<T>,
}

#[derive(Clone, Debug)]
struct Flight<T> {
    txn: Txn,
    passengers: Vec<(T, Vec<Guard>)>,
    blocked: Vec<T>,
    /// The revision that the cache must reach, once the store has answered.
    lands_at: Option<Revision>,
}

/// What has become of a task's writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// They are committed.
    Committed,
    /// They were refused, since this key had changed.
    Stale(Bytes),
    /// They were refused because of another passenger, or of the leader's fence.
    Bystander,
    /// The store has not answered, or has returned an error.
    Failed,
}

impl<T> Default for Work<T> {
    fn default() -> Self {
        Self {
            queue: Queue::default(),
            reads: HashMap::new(),
            readers: HashMap::new(),
            flights: BTreeMap::new(),
            boarding: 0,
            departures: VecDeque::new(),
            writers: HashMap::new(),
            blocked_count: 0,
            refused: BTreeSet::new(),
        }
    }
}

impl<T: Clone + Ord + Hash> Work<T> {
    /// Queues the tasks that have read a topic.
    pub fn changed(&mut self, topic: Topic, priority: Priority) {
        for task in self.readers.get(&topic).into_iter().flatten() {
            self.queue.add(task.clone(), priority);
        }
    }

    /// Replaces what a task has read.
    pub fn set_reads(&mut self, task: &T, mut topics: Vec<Topic>) {
        topics.sort_unstable();
        topics.dedup();
        if self.reads.get(task).map_or(topics.is_empty(), |old| *old == topics) {
            return;
        }

        for topic in self.reads.remove(task).unwrap_or_default() {
            let readers = self.readers.get_mut(&topic).expect("both maps have each read");
            readers.remove(task);
            if readers.is_empty() {
                self.readers.remove(&topic);
            }
        }
        for topic in &topics {
            self.readers.entry(*topic).or_default().insert(task.clone());
        }
        if !topics.is_empty() {
            topics.shrink_to_fit();
            self.reads.insert(task.clone(), topics);
        }
    }

    /// Whether another reconcile may begin.
    pub fn has_room(&self) -> bool {
        self.flights.len() < FLIGHTS_MAX && self.blocked_count < BLOCKED_MAX
    }

    /// When a task can next run, if nothing changes before.
    pub fn due_ms(&self) -> Option<u64> {
        if !self.has_room() {
            return None;
        }
        if self.queue.ready() > 0 { Some(0) } else { self.queue.next_due_ms() }
    }

    /// Ends a task that has nothing to write.
    pub fn done(&mut self, task: &T) {
        self.refused.remove(task);
        self.queue.done(task, None);
    }

    /// Puts a task's transaction on a flight. Returns false if the task is blocked instead.
    pub fn board(&mut self, task: T, txn: Txn) -> bool {
        if let Some(writer) = txn.guards().iter().filter_map(|guard| self.writers.get(guard.key())).max() {
            self.flights.get_mut(writer).expect("a writer is a flight").blocked.push(task);
            self.blocked_count += 1;
            return false;
        }

        let is_alone = self.refused.contains(&task);
        if self.flights.get(&self.boarding).is_some_and(|flight| is_alone || !flight.txn.can_take(&txn)) {
            self.close();
        }
        for write in txn.writes() {
            self.writers.insert(write.key().clone(), self.boarding);
        }

        // No passenger has read what an earlier one writes, so they count as if committed in the order of boarding.
        let empty = || Flight { txn: Txn::new(), passengers: Vec::new(), blocked: Vec::new(), lands_at: None };
        let flight = self.flights.entry(self.boarding).or_insert_with(empty);
        flight.passengers.push((task, txn.guards().to_vec()));
        flight.txn = std::mem::take(&mut flight.txn).and(txn);
        if is_alone {
            self.close();
        }
        true
    }

    /// Lets no more tasks board the current flight, if there is one.
    pub fn close(&mut self) {
        if self.flights.contains_key(&self.boarding) {
            self.departures.push_back(self.boarding);
            self.boarding += 1;
        }
    }

    /// Returns a closed flight to send, with its id.
    pub fn depart(&mut self) -> Option<(u64, Txn)> {
        let id = self.departures.pop_front()?;
        Some((id, self.flights[&id].txn.clone()))
    }

    /// Takes the store's answer to a flight, and returns what has become of each passenger.
    pub fn answered(&mut self, id: u64, result: &Result<Outcome, Error>, now_ms: u64) -> Vec<(T, Fate)> {
        let Some(flight) = self.flights.get_mut(&id) else { return Vec::new() };
        let (lands_at, seen, fate_of_others) = match result {
            Ok(Outcome::Committed(revision)) => (*revision, &[][..], Fate::Committed),
            Ok(Outcome::Refused { revision, seen }) => (*revision, &seen[..], Fate::Bystander),
            Err(_) => (0, &[][..], Fate::Failed),
        };
        flight.lands_at = Some(lands_at);

        let guards = flight.txn.guards().iter().zip(seen);
        let stale: BTreeSet<&Guard> =
            guards.filter(|(guard, state)| !guard.holds(state)).map(|(guard, _)| guard).collect();

        let mut fates = Vec::new();
        for (task, guards) in &flight.passengers {
            let own = guards.iter().find(|guard| stale.contains(guard));
            let fate = own.map_or_else(|| fate_of_others.clone(), |guard| Fate::Stale(guard.key().clone()));
            match fate {
                // The store may refuse one passenger's writes for good.
                Fate::Stale(_) | Fate::Failed => self.refused.insert(task.clone()),
                Fate::Committed | Fate::Bystander => self.refused.remove(task),
            };
            fates.push((task.clone(), fate));
        }

        if result.is_err() {
            for (task, _) in flight.passengers.drain(..) {
                self.queue.failed(&task, now_ms);
            }
        }
        fates
    }

    /// Ends the flights that a cache at this revision shows, and queues their tasks again.
    pub fn reached(&mut self, at: Revision) {
        self.queue.reached(at);

        let has_landed = |_: &u64, flight: &mut Flight<T>| flight.lands_at.is_some_and(|revision| revision <= at);
        for (id, flight) in self.flights.extract_if(.., has_landed) {
            for write in flight.txn.writes() {
                if self.writers.get(write.key()) == Some(&id) {
                    self.writers.remove(write.key());
                }
            }

            // The blocked tasks come first, so that a passenger that always has more to write cannot starve them.
            self.blocked_count -= flight.blocked.len();
            for task in flight.blocked.into_iter().chain(flight.passengers.into_iter().map(|(task, _)| task)) {
                self.queue.add(task.clone(), Priority::Change);
                self.queue.done(&task, None);
            }
        }
    }
}
