//! The queues of pending pods.
//!
//! ```text
//! add ─▶ active ─ take ─▶ in flight ─ no node ─▶ unschedulable ─ a helpful change ─▶ backoff
//!          ▲                  │ requeue                │ a minute                        │ 1 to 10 s
//!          └──────────────────┴────────────────────────┴─────────────────────────────────┘
//! ```
//!
//! An unschedulable pod waits for a kind of change that can help it, such as [`ROOM`](super::filter::ROOM). A change
//! that happens while the pod is in flight counts, too, since the attempt may not have seen it.
//!
//! # Invariant
//!
//! A pending pod is in exactly one of these four positions. The auditor checks that as rule S11.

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
    /// The revision at which it was created.
    pub created: Revision,
    /// Its priority; higher ones are scheduled first.
    pub priority: i32,
    failures: u32,
    position: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// It is in no queue, since the scheduler has taken it.
    InFlight,
    Active,
    Backoff {
        until_ms: u64,
    },
    /// It waits for one of these kinds of changes, and is retried at `until_ms` even without one.
    Unschedulable {
        helpful_changes: u8,
        until_ms: u64,
    },
}

/// The queues of all pending pods.
#[derive(Clone, Debug, Default)]
pub struct Queues {
    pods: BTreeMap<ObjectKey, Waiting>,
    active: BTreeSet<ActiveEntry>,
    backoff: BTreeSet<Timer>,
    unschedulable: BTreeSet<Timer>,
    /// For each pod in flight, the kinds of changes since it was taken.
    missed_changes: BTreeMap<ObjectKey, u8>,
}

/// A pod in the active queue. The highest priority comes first, and then the oldest pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ActiveEntry {
    priority: Reverse<i32>,
    created: Revision,
    key: ObjectKey,
}

/// A pod that becomes active at a time. The earliest comes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    due_ms: u64,
    key: ObjectKey,
}

impl Queues {
    /// Adds a pending pod as an active one, unless it is known. It replaces an older pod of the same name.
    pub fn add(&mut self, key: &ObjectKey, created: Revision, priority: i32) {
        if self.pods.get(key).is_some_and(|waiting| waiting.created == created && waiting.priority == priority) {
            return;
        }

        self.remove(key);
        // `InFlight` stands for "in no queue" until `move_to` has queued the pod.
        self.pods.insert(key.clone(), Waiting { created, priority, failures: 0, position: Position::InFlight });
        self.move_to(key, Position::Active);
    }

    /// Removes a pod that is not pending any more.
    pub fn remove(&mut self, key: &ObjectKey) {
        // This takes the pod out of its queue.
        self.move_to(key, Position::InFlight);
        self.pods.remove(key);
        self.missed_changes.remove(key);
    }

    /// Takes the next active pod, which is in flight from then on.
    pub fn take(&mut self) -> Option<(ObjectKey, Waiting)> {
        let key = self.active.first()?.key.clone();
        self.move_to(&key, Position::InFlight);
        self.missed_changes.insert(key.clone(), 0);

        let waiting = self.pods[&key].clone();
        Some((key, waiting))
    }

    /// Returns a pod in flight to the active ones, without a backoff.
    pub fn requeue(&mut self, key: &ObjectKey) {
        self.missed_changes.remove(key);
        self.move_to(key, Position::Active);
    }

    /// Moves a pod in flight to the unschedulable queue. `helps` is a bit set of the kinds of changes that it waits
    /// for. If `helps` is 0, or such a change has happened since the pod was taken, the pod waits only for its backoff.
    pub fn mark_unschedulable(&mut self, key: &ObjectKey, helps: u8, now_ms: u64) {
        let missed_changes = self.missed_changes.remove(key).unwrap_or(0);
        let Some(waiting) = self.pods.get_mut(key) else { return };
        waiting.failures = waiting.failures.saturating_add(1);

        let position = if helps == 0 || missed_changes & helps != 0 {
            Position::Backoff { until_ms: now_ms + waiting.backoff_ms() }
        } else {
            Position::Unschedulable { helpful_changes: helps, until_ms: now_ms + UNSCHEDULABLE_MS_MAX }
        };
        self.move_to(key, position);
    }

    /// Notes changes of these kinds. The unschedulable pods that they can help move to the backoff.
    pub fn changed(&mut self, changes: u8, now_ms: u64) {
        for missed in self.missed_changes.values_mut() {
            *missed |= changes;
        }

        let unschedulable = self.unschedulable.iter().map(|timer| &timer.key);
        let helped: Vec<ObjectKey> = unschedulable.filter(|key| self.pods[key].waits_for(changes)).cloned().collect();
        for key in &helped {
            self.back_off(key, now_ms);
        }
    }

    /// Moves a pod to the backoff if it is unschedulable.
    pub(super) fn back_off(&mut self, key: &ObjectKey, now_ms: u64) {
        if let Some(waiting) = self.pods.get(key)
            && matches!(waiting.position, Position::Unschedulable { .. })
        {
            let until_ms = now_ms + waiting.backoff_ms();
            self.move_to(key, Position::Backoff { until_ms });
        }
    }

    /// Activates the pods whose wait has ended.
    pub fn activate_due(&mut self, now_ms: u64) {
        let mut due = Vec::new();
        for queue in [&self.backoff, &self.unschedulable] {
            due.extend(queue.iter().take_while(|timer| timer.due_ms <= now_ms).map(|timer| timer.key.clone()));
        }
        for key in &due {
            self.move_to(key, Position::Active);
        }
    }

    /// When the next wait ends.
    pub fn next_due_ms(&self) -> Option<u64> {
        [self.backoff.first(), self.unschedulable.first()].into_iter().flatten().map(|timer| timer.due_ms).min()
    }

    /// Whether the scheduler has a pod in flight.
    pub fn is_in_flight(&self, key: &ObjectKey) -> bool {
        self.pods.get(key).is_some_and(|waiting| waiting.position == Position::InFlight)
    }

    /// The numbers of pods that are active, in backoff, unschedulable, and in flight.
    pub fn lengths(&self) -> [usize; 4] {
        let queued = self.active.len() + self.backoff.len() + self.unschedulable.len();
        [self.active.len(), self.backoff.len(), self.unschedulable.len(), self.pods.len() - queued]
    }

    /// A pending pod, including those in flight.
    pub fn get(&self, key: &ObjectKey) -> Option<&Waiting> {
        self.pods.get(key)
    }

    /// Takes a pod out of its queue, and puts it into another. No other function changes the three queues.
    fn move_to(&mut self, key: &ObjectKey, position: Position) {
        let Some(waiting) = self.pods.get_mut(key) else { return };
        let former_position = std::mem::replace(&mut waiting.position, position);
        let active_entry =
            ActiveEntry { priority: Reverse(waiting.priority), created: waiting.created, key: key.clone() };
        let timer = |due_ms| Timer { due_ms, key: key.clone() };

        let was_there = match former_position {
            Position::InFlight => true,
            Position::Active => self.active.remove(&active_entry),
            Position::Backoff { until_ms } => self.backoff.remove(&timer(until_ms)),
            Position::Unschedulable { until_ms, .. } => self.unschedulable.remove(&timer(until_ms)),
        };
        assert!(was_there, "{key} is missing from its queue");

        let is_new_there = match position {
            Position::InFlight => true,
            Position::Active => self.active.insert(active_entry),
            Position::Backoff { until_ms } => self.backoff.insert(timer(until_ms)),
            Position::Unschedulable { until_ms, .. } => self.unschedulable.insert(timer(until_ms)),
        };
        assert!(is_new_there, "{key} is in two queues");
    }
}

impl Waiting {
    /// Whether the pod is unschedulable, and one of these kinds of changes can help it.
    fn waits_for(&self, changes: u8) -> bool {
        matches!(self.position, Position::Unschedulable { helpful_changes, .. } if helpful_changes & changes != 0)
    }

    /// The backoff doubles with each failure. The bound on the shift only prevents an overflow.
    fn backoff_ms(&self) -> u64 {
        let doublings = self.failures.saturating_sub(1).min(10);
        (BACKOFF_MS_MIN << doublings).min(BACKOFF_MS_MAX)
    }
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
