//! The queues of pending pods: active, in backoff, or unschedulable until something changes that can help.
//!
//! Invariant (S11): a pending pod is in exactly one of active, backoff and unschedulable, or the scheduler has it in
//! hand.

use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The backoff after the first failure.
const BACKOFF_MS_MIN: u64 = 1_000;

/// The longest backoff.
const BACKOFF_MS_MAX: u64 = 10_000;

/// An unschedulable pod is retried after this time even if nothing changed.
const UNSCHEDULABLE_MS_MAX: u64 = 60_000;

/// A pending pod.
#[derive(Clone, Debug)]
pub struct Waiting {
    /// Its creation.
    pub created: Revision,
    /// Its priority; higher ones are scheduled first.
    pub priority: i32,
    failures: u32,
    position: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    InFlight,
    Active,
    Backoff(u64),
    /// Which kinds of changes can help, and when it is retried anyway.
    Unschedulable(u8, u64),
}

/// The queues of all pending pods.
#[derive(Clone, Debug, Default)]
pub struct Queues {
    pods: BTreeMap<ObjectKey, Waiting>,
    /// Ordered by priority, then by creation.
    active: BTreeSet<(Reverse<i32>, Revision, ObjectKey)>,
    backoff: BTreeSet<(u64, ObjectKey)>,
    unschedulable: BTreeSet<(u64, ObjectKey)>,
    /// For each pod in flight the changes since it was taken.
    missed: BTreeMap<ObjectKey, u8>,
}

impl Queues {
    /// Adds a pending pod. It replaces an older one of the same name.
    pub fn add(&mut self, key: &ObjectKey, created: Revision, priority: i32) {
        if self.pods.get(key).is_some_and(|waiting| waiting.created == created && waiting.priority == priority) {
            return;
        }
        self.remove(key);
        self.pods.insert(key.clone(), Waiting { created, priority, failures: 0, position: Position::InFlight });
        self.put(key, Position::Active);
    }

    /// Removes a pod that is not pending any more.
    pub fn remove(&mut self, key: &ObjectKey) {
        self.put(key, Position::InFlight);
        self.pods.remove(key);
        self.missed.remove(key);
    }

    /// Takes the next active pod in flight.
    pub fn take(&mut self) -> Option<(ObjectKey, Waiting)> {
        let (_, _, key) = self.active.first().cloned()?;
        self.put(&key, Position::InFlight);
        self.missed.insert(key.clone(), 0);
        let waiting = self.pods[&key].clone();
        Some((key, waiting))
    }

    /// Returns a pod in flight to the active ones, without a backoff.
    pub fn requeue(&mut self, key: &ObjectKey) {
        self.give_back(key, Position::Active);
    }

    /// Moves a pod in flight to the unschedulable ones until a change of one of these kinds; with none, to the backoff.
    pub fn mark_unschedulable(&mut self, key: &ObjectKey, helps: u8, now_ms: u64) {
        let missed = self.missed.get(key).copied().unwrap_or(0);
        let Some(waiting) = self.pods.get_mut(key) else { return };
        waiting.failures = waiting.failures.saturating_add(1);
        let position = if helps == 0 || missed & helps != 0 {
            Position::Backoff(now_ms + backoff_ms(waiting.failures))
        } else {
            Position::Unschedulable(helps, now_ms + UNSCHEDULABLE_MS_MAX)
        };
        self.give_back(key, position);
    }

    /// A change of this kind happened: unschedulable pods that it can help move to the backoff.
    pub fn changed(&mut self, what: u8, now_ms: u64) {
        self.missed.values_mut().for_each(|missed| *missed |= what);
        let helped: Vec<ObjectKey> = self
            .unschedulable
            .iter()
            .filter(
                |(_, key)| matches!(self.pods[key].position, Position::Unschedulable(helps, _) if helps & what != 0),
            )
            .map(|(_, key)| key.clone())
            .collect();
        helped.iter().for_each(|key| self.back_off(key, now_ms));
    }

    /// Moves a pod to the backoff if it is unschedulable.
    pub(super) fn back_off(&mut self, key: &ObjectKey, now_ms: u64) {
        if let Some(Waiting { position: Position::Unschedulable(..), failures, .. }) = self.pods.get(key) {
            self.put(key, Position::Backoff(now_ms + backoff_ms(*failures)));
        }
    }

    /// Activates pods whose backoff has ended.
    pub fn activate_due(&mut self, now_ms: u64) {
        let is_due = |(due_ms, _): &&(u64, ObjectKey)| *due_ms <= now_ms;
        let due = self.backoff.iter().take_while(is_due).chain(self.unschedulable.iter().take_while(is_due));
        let due: Vec<ObjectKey> = due.map(|(_, key)| key.clone()).collect();
        due.iter().for_each(|key| self.put(key, Position::Active));
    }

    /// When the next backoff ends.
    pub fn next_due_ms(&self) -> Option<u64> {
        let first = |queue: &BTreeSet<(u64, ObjectKey)>| queue.first().map(|(due_ms, _)| *due_ms);
        [first(&self.backoff), first(&self.unschedulable)].into_iter().flatten().min()
    }

    /// Whether the scheduler has a pod in flight.
    pub fn is_in_flight(&self, key: &ObjectKey) -> bool {
        self.pods.get(key).is_some_and(|waiting| waiting.position == Position::InFlight)
    }

    /// The numbers of pods that are active, in backoff, unschedulable, and in flight.
    pub fn lengths(&self) -> [usize; 4] {
        let places = [self.active.len(), self.backoff.len(), self.unschedulable.len()];
        let waiting: usize = places.iter().sum();
        [places[0], places[1], places[2], self.pods.len() - waiting]
    }

    /// A pending pod, including those in flight.
    pub fn get(&self, key: &ObjectKey) -> Option<&Waiting> {
        self.pods.get(key)
    }

    fn give_back(&mut self, key: &ObjectKey, position: Position) {
        self.missed.remove(key);
        self.put(key, position);
    }

    fn put(&mut self, key: &ObjectKey, position: Position) {
        let Some(waiting) = self.pods.get_mut(key) else { return };
        let turn = (Reverse(waiting.priority), waiting.created, key.clone());
        match waiting.position {
            Position::InFlight => {}
            Position::Active => {
                self.active.remove(&turn);
            }
            Position::Backoff(due_ms) => {
                self.backoff.remove(&(due_ms, key.clone()));
            }
            Position::Unschedulable(_, due_ms) => {
                self.unschedulable.remove(&(due_ms, key.clone()));
            }
        }
        waiting.position = position;
        match position {
            Position::InFlight => {}
            Position::Active => {
                self.active.insert(turn);
            }
            Position::Backoff(due_ms) => {
                self.backoff.insert((due_ms, key.clone()));
            }
            Position::Unschedulable(_, due_ms) => {
                self.unschedulable.insert((due_ms, key.clone()));
            }
        }
    }
}

fn backoff_ms(failures: u32) -> u64 {
    (BACKOFF_MS_MIN << failures.saturating_sub(1).min(10)).min(BACKOFF_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::super::filter::{NODE, ROOM};
    use super::*;
    use mechi_model::keys::Kind;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new(Kind::Pod, "a", name)
    }

    fn taken(queues: &mut Queues) -> Vec<String> {
        std::iter::from_fn(|| queues.take()).map(|(key, _)| key.name().to_owned()).collect()
    }

    #[test]
    fn pods_are_ordered_by_priority_then_by_creation() {
        let mut queues = Queues::default();
        for (name, created, priority) in [("late", 9, 0), ("early", 3, 0), ("high", 10, 5)] {
            queues.add(&key(name), created, priority);
        }
        queues.add(&key("early"), 3, 0);
        assert_eq!(taken(&mut queues), ["high", "early", "late"]);
        assert_eq!(queues.lengths(), [0, 0, 0, 3]);
    }

    #[test]
    fn an_unschedulable_pod_waits_for_a_change_that_can_help() {
        let mut queues = Queues::default();
        queues.add(&key("a"), 1, 0);
        queues.take();
        queues.mark_unschedulable(&key("a"), ROOM, 0);
        queues.changed(NODE, 10);
        queues.activate_due(5_000);
        assert_eq!(taken(&mut queues), Vec::<String>::new());
        queues.changed(ROOM, 5_000);
        queues.activate_due(5_999);
        assert_eq!((taken(&mut queues), queues.next_due_ms()), (vec![], Some(6_000)));
        queues.activate_due(6_000);
        assert_eq!(taken(&mut queues), ["a"]);
    }

    #[test]
    fn a_change_while_a_pod_is_in_flight_is_not_missed() {
        let mut queues = Queues::default();
        queues.add(&key("a"), 1, 0);
        queues.take();
        queues.changed(ROOM, 0);
        queues.mark_unschedulable(&key("a"), ROOM, 0);
        assert_eq!(queues.next_due_ms(), Some(1_000));
    }

    #[test]
    fn a_new_pod_of_the_same_name_starts_without_backoff() {
        let mut queues = Queues::default();
        queues.add(&key("a"), 1, 0);
        queues.take();
        queues.mark_unschedulable(&key("a"), ROOM, 0);
        queues.add(&key("a"), 2, 0);
        assert_eq!(
            (taken(&mut queues), queues.get(&key("a")).map(|waiting| waiting.created)),
            (vec!["a".to_owned()], Some(2))
        );
    }

    #[test]
    fn a_pending_pod_is_in_exactly_one_queue() {
        use proptest::prelude::*;
        let step = (0..8_u8, 0..4_u8, 0..3_000_u64);
        proptest!(|(steps in proptest::collection::vec(step, 0..200))| {
            let (mut queues, mut now) = (Queues::default(), 0);
            let (mut preemption, mut in_hand) = (BTreeSet::new(), BTreeSet::new());
            for (what, name, more) in steps {
                let key = key(&name.to_string());
                match what {
                    0 | 1 => {
                        if preemption.insert(key.clone()) {
                            queues.add(&key, more as i64, 0);
                        }
                    }
                    2 => {
                        queues.remove(&key);
                        preemption.remove(&key);
                        in_hand.remove(&key);
                    }
                    3 => if let Some((key, _)) = queues.take() {
                        prop_assert!(in_hand.insert(key));
                    },
                    4 => if in_hand.remove(&key) {
                        queues.requeue(&key);
                    },
                    5 => if in_hand.remove(&key) {
                        queues.mark_unschedulable(&key, (more % 4) as u8, now);
                    },
                    6 => queues.changed((more % 4) as u8, now),
                    _ => {
                        now += more;
                        queues.activate_due(now);
                    }
                }
                let [active, backoff, unschedulable, taken] = queues.lengths();
                prop_assert_eq!((active + backoff + unschedulable + taken, taken), (preemption.len(), in_hand.len()));
            }
            in_hand.iter().for_each(|key| queues.requeue(key));
            queues.activate_due(u64::MAX);
            prop_assert_eq!(taken(&mut queues).len(), preemption.len());
        });
    }
}
