//! What the scheduler keeps of a pod. Most pods are bound, so a bound pod is kept as small as possible.

use super::Count;
use crate::scheduler::profile::Profile;
use bytes::Bytes;
use mechi_model::client::defaults::SCHEDULER;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{KeyValue, Revision};
use mechi_model::limits::INTERNED_MAX;
use mechi_model::types::fields;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;
use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(in crate::scheduler) enum PodState {
    /// It waits for this scheduler. It is boxed, since the largest variant determines the size of all.
    Waiting(Box<WaitingPod>),
    /// It is bound to a node, and has not ended.
    Bound(BoundPod),
    /// It needs no node: it has ended, is terminating without a node, is gated, or waits for another scheduler.
    Ignored { created: Revision },
}

#[derive(Clone, Debug)]
pub(in crate::scheduler) struct WaitingPod {
    pub(super) stored: KeyValue,
    pub(super) priority: i32,
    /// The room to reserve on the node in its `nominatedNodeName`, if that is set.
    pub(super) nomination: Option<Reservation>,
}

#[derive(Clone, Debug)]
pub(in crate::scheduler) struct BoundPod {
    pub(in crate::scheduler) created: Revision,
    pub(in crate::scheduler) node: Arc<str>,
    pub(in crate::scheduler) profile: Arc<Profile>,
    pub(in crate::scheduler) priority: i32,
    pub(in crate::scheduler) started: Option<Time>,
    pub(in crate::scheduler) is_terminating: bool,
}

/// A pod that was placed, but is not yet seen bound.
#[derive(Clone, Debug)]
pub(in crate::scheduler) struct AssumedPod {
    pub(in crate::scheduler) created: Revision,
    pub(in crate::scheduler) reservation: Reservation,
}

/// Room that a pod holds on a node.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::scheduler) struct Reservation {
    pub(in crate::scheduler) node: Arc<str>,
    pub(in crate::scheduler) profile: Arc<Profile>,
    pub(in crate::scheduler) priority: i32,
}

/// What one pod adds to its node.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Occupant<'a> {
    pub(super) node: &'a str,
    pub(super) profile: &'a Arc<Profile>,
    /// A count of one, in the pod's state: active, terminating or nominated.
    pub(super) count: Count,
}

impl Reservation {
    pub(super) fn occupant(&self, count: Count) -> Occupant<'_> {
        Occupant { node: &self.node, profile: &self.profile, count }
    }
}

impl BoundPod {
    pub(super) fn occupant(&self) -> Occupant<'_> {
        Occupant { node: &self.node, profile: &self.profile, count: Count::bound(self.is_terminating) }
    }
}

impl PodState {
    pub(super) fn parse(key: &ObjectKey, stored: &KeyValue, interner: &mut Interner) -> Self {
        let created = stored.created;
        // A pod that cannot be parsed cannot be bound, and its requests are unknown.
        let Ok(pod) = fields::read::<Pod>(&stored.value) else { return Self::Ignored { created } };
        if pod.has_ended() {
            return Self::Ignored { created };
        }

        let priority = pod.spec.priority.unwrap_or(0);
        let mut reservation_on = |node: &str| Reservation {
            node: interner.node_name(node),
            profile: interner.profile(Arc::new(Profile::of(key.namespace(), &pod))),
            priority,
        };

        if !pod.spec.node_name.is_empty() {
            let Reservation { node, profile, .. } = reservation_on(&pod.spec.node_name);
            let started = pod.status.start_time;
            let is_terminating = pod.metadata.is_terminating();
            return Self::Bound(BoundPod { created, node, profile, priority, started, is_terminating });
        }
        if !waits_for_this_scheduler(&pod) {
            return Self::Ignored { created };
        }

        let nominated_node = &pod.status.nominated_node_name;
        let nomination = (!nominated_node.is_empty()).then(|| reservation_on(nominated_node));
        Self::Waiting(Box::new(WaitingPod { stored: detached(stored), priority, nomination }))
    }

    pub(super) fn created(&self) -> Revision {
        match self {
            Self::Waiting(pod) => pod.stored.created,
            Self::Bound(pod) => pod.created,
            Self::Ignored { created } => *created,
        }
    }

    pub(super) fn as_waiting(&self) -> Option<&WaitingPod> {
        match self {
            Self::Waiting(pod) => Some(pod),
            Self::Bound(_) | Self::Ignored { .. } => None,
        }
    }

    pub(super) fn bound_occupant(&self) -> Option<Occupant<'_>> {
        match self {
            Self::Bound(pod) => Some(pod.occupant()),
            Self::Waiting(_) | Self::Ignored { .. } => None,
        }
    }

    /// The room that the pod holds, by its bind or its nomination.
    pub(super) fn reservation(&self) -> Option<Reservation> {
        match self {
            Self::Bound(pod) => {
                Some(Reservation { node: pod.node.clone(), profile: pod.profile.clone(), priority: pod.priority })
            }
            Self::Waiting(pod) => pod.nomination.clone(),
            Self::Ignored { .. } => None,
        }
    }
}

fn waits_for_this_scheduler(pod: &Pod) -> bool {
    let is_ours = matches!(pod.spec.scheduler_name.as_str(), "" | SCHEDULER);
    is_ours && pod.spec.scheduling_gates.is_empty() && !pod.metadata.is_terminating()
}

/// A copy with its own bytes. A clone would be a slice, which keeps the whole page of a list in memory.
pub(super) fn detached(stored: &KeyValue) -> KeyValue {
    KeyValue { key: Bytes::copy_from_slice(&stored.key), value: Bytes::copy_from_slice(&stored.value), ..*stored }
}

/// Lets all pods share one copy of each node's name and of each profile.
#[derive(Clone, Debug, Default)]
pub(super) struct Interner {
    node_names: HashSet<Arc<str>>,
    profiles: HashSet<Arc<Profile>>,
}

impl Interner {
    pub(super) fn node_name(&mut self, name: &str) -> Arc<str> {
        intern(&mut self.node_names, Arc::from(name))
    }

    pub(super) fn profile(&mut self, profile: Arc<Profile>) -> Arc<Profile> {
        intern(&mut self.profiles, profile)
    }
}

fn intern<T: ?Sized + Eq + Hash>(known: &mut HashSet<Arc<T>>, value: Arc<T>) -> Arc<T> {
    if let Some(shared) = known.get(&*value) {
        return shared.clone();
    }

    // A large set drops the values that no pod uses any more. It does so only at powers of two, which spreads the cost.
    if known.len() >= INTERNED_MAX && known.len().is_power_of_two() {
        known.retain(|shared| Arc::strong_count(shared) > 1);
    }
    known.insert(value.clone());
    value
}
