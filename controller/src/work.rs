//! The leader's bookkeeping: which reconcile is due, what each has read, and which transactions are in flight.
//!
//! Small reconciles share a transaction, a *flight*. A reconcile that has read what a flight writes would only be
//! refused, so it is *blocked* until the cache shows that flight, and then runs again. A reconcile whose own guards
//! have failed flies alone the next time, so that it cannot keep refusing others.
//!
//! Nothing here is needed for safety; the guards are enough.
//!
//! Invariant: a task that the queue has handed out is in one flight, as a passenger or blocked, or runs an effect.

use crate::kv::{self, Outcome, Revision};
use crate::layout::Id;
use crate::limits::{BLOCKED_MAX, FLIGHTS_MAX};
use crate::queue::{Priority, Queue};
use crate::record::Draft;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The number of a controller, and a subject of it.
pub(crate) type Task = (usize, Id);

#[derive(Default)]
pub(crate) struct Work {
    pub(crate) queue: Queue<Task>,
    /// What the last run of each task has read.
    reads: HashMap<Task, Vec<String>>,
    /// The same, by path.
    readers: HashMap<String, BTreeSet<Task>>,
    /// The flights by their ids. The one with the id `boarding` has not been sent.
    flights: BTreeMap<u64, Flight>,
    boarding: u64,
    /// Flights that are full, and wait to be sent.
    departures: Vec<u64>,
    /// The last flight that writes each path.
    writers: HashMap<String, u64>,
    blocked_count: usize,
    /// The tasks whose guards have failed at their last attempt.
    refused: BTreeSet<Task>,
}

#[derive(Default)]
struct Flight {
    draft: Draft,
    /// The tasks, each with the paths that it guards.
    passengers: Vec<(Task, Vec<String>)>,
    blocked: Vec<Task>,
    /// The revision that the cache must reach, once the store has answered.
    lands_at: Option<Revision>,
}

impl Work {
    /// Queues the tasks that have read a path.
    pub(crate) fn changed(&mut self, path: &str) {
        for task in self.readers.get(path).into_iter().flatten() {
            self.queue.add(task.clone(), Priority::Change);
        }
    }

    /// Replaces what a task has read.
    pub(crate) fn set_reads(&mut self, task: &Task, paths: Vec<String>) {
        if self.reads.get(task).map_or(paths.is_empty(), |old| *old == paths) {
            return;
        }

        for path in self.reads.remove(task).unwrap_or_default() {
            if let Some(readers) = self.readers.get_mut(&path)
                && readers.remove(task)
                && readers.is_empty()
            {
                self.readers.remove(&path);
            }
        }
        for path in &paths {
            self.readers.entry(path.clone()).or_default().insert(task.clone());
        }
        if !paths.is_empty() {
            self.reads.insert(task.clone(), paths);
        }
    }

    /// Whether another reconcile may begin.
    pub(crate) fn has_room(&self) -> bool {
        self.flights.len() < FLIGHTS_MAX && self.blocked_count < BLOCKED_MAX
    }

    /// Ends a task that has nothing to write.
    pub(crate) fn done(&mut self, task: &Task) {
        self.refused.remove(task);
        self.queue.done(task, None);
    }

    /// Puts a task's transaction on a flight. Returns false if the task is blocked instead.
    pub(crate) fn board(&mut self, task: Task, draft: &Draft) -> bool {
        if let Some(writer) = draft.guards.keys().filter_map(|path| self.writers.get(path)).max() {
            self.flights.get_mut(writer).expect("a writer is a flight").blocked.push(task);
            self.blocked_count += 1;
            return false;
        }

        // The guards of a flight are compared before its writes, so the passengers count as if in the order of
        // boarding.
        let is_alone = self.refused.contains(&task);
        if self.flights.get(&self.boarding).is_some_and(|flight| is_alone || !flight.draft.fits_with(draft)) {
            self.close();
        }

        let flight = self.flights.entry(self.boarding).or_default();
        flight.draft.add(draft);
        flight.passengers.push((task, draft.guards.keys().cloned().collect()));
        for path in draft.writes.keys() {
            self.writers.insert(path.clone(), self.boarding);
        }
        if is_alone {
            self.close();
        }
        true
    }

    /// Lets no more tasks board the current flight, if there is one.
    pub(crate) fn close(&mut self) {
        if self.flights.contains_key(&self.boarding) {
            self.departures.push(self.boarding);
            self.boarding += 1;
        }
    }

    /// Returns a closed flight to send.
    pub(crate) fn depart(&mut self) -> Option<(u64, &Draft)> {
        let id = (!self.departures.is_empty()).then(|| self.departures.remove(0))?;
        Some((id, &self.flights[&id].draft))
    }

    /// Takes the store's answer to a flight. Returns the tasks that have failed, each with its first stale path if
    /// that was the cause.
    pub(crate) fn answered(
        &mut self,
        id: u64,
        result: &Result<Outcome, kv::Error>,
        now_ms: u64,
    ) -> Vec<(Task, Option<String>)> {
        let Some(flight) = self.flights.get_mut(&id) else { return Vec::new() };
        let (lands_at, seen) = match result {
            Ok(Outcome::Committed(revision)) => (*revision, &[][..]),
            Ok(Outcome::Refused { revision, seen }) => (*revision, &seen[..]),
            Err(_) => (0, &[][..]),
        };
        flight.lands_at = Some(lands_at);

        let guards = flight.draft.guards.iter().zip(seen);
        let stale: BTreeSet<&String> =
            guards.filter(|((_, read), state)| state.modified != **read).map(|((path, _), _)| path).collect();

        let mut failed = Vec::new();
        for (task, paths) in std::mem::take(&mut flight.passengers) {
            let stale_path = paths.iter().find(|path| stale.contains(path)).cloned();
            if result.is_err() {
                // The store may refuse one passenger's writes for good.
                self.refused.insert(task.clone());
                self.queue.failed(&task, now_ms);
                failed.push((task, None));
                continue;
            }

            if stale_path.is_some() {
                self.refused.insert(task.clone());
                failed.push((task.clone(), stale_path));
            } else {
                self.refused.remove(&task);
            }
            flight.passengers.push((task, Vec::new()));
        }
        failed
    }

    /// Ends the flights that the cache shows, and queues their tasks again.
    pub(crate) fn reached(&mut self, at: Revision) {
        let has_landed = |_: &u64, flight: &mut Flight| flight.lands_at.is_some_and(|revision| revision <= at);
        for (id, flight) in self.flights.extract_if(.., has_landed) {
            for path in flight.draft.writes.keys() {
                if self.writers.get(path) == Some(&id) {
                    self.writers.remove(path);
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
