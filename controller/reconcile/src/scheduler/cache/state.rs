//! What the scheduler keeps of a pod.

use super::super::profile::Profile;
use super::Count;
use bytes::Bytes;
use mechi_model::api::defaults::SCHEDULER;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{KeyValue, Revision};
use mechi_model::limits::INTERNED_MAX;
use mechi_model::types::fields;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;
use std::collections::HashSet;
use std::sync::Arc;

/// What is kept of a pod.
#[derive(Clone, Debug)]
pub(in crate::scheduler) enum PodState {
    /// Pending, for this scheduler. Boxed, since most pods are bound, and the largest variant determines the size.
    Waiting(Box<PendingPod>),
    /// Bound to a node. With what preemption profile to know.
    Bound {
        created: Revision,
        node: Arc<str>,
        profile: Arc<Profile>,
        priority: i32,
        started: Option<Time>,
        terminating: bool,
    },
    /// Neither: ended, terminating without a node, gated, or for another scheduler.
    Idle { created: Revision },
}

/// A pending pod.
#[derive(Clone, Debug)]
pub(in crate::scheduler) struct PendingPod {
    /// The stored object.
    pub(super) item: KeyValue,
    pub(super) priority: i32,
    pub(super) nominated: Option<(Arc<str>, Arc<Profile>)>,
}

impl PodState {
    pub(super) fn created(&self) -> Revision {
        match self {
            Self::Waiting(pending) => pending.item.created,
            Self::Bound { created, .. } | Self::Idle { created } => *created,
        }
    }

    /// The node that the pod uses, or that is reserved for it as a nominated pod.
    pub(super) fn reserved(&self) -> Option<(&Arc<str>, &Arc<Profile>, i32)> {
        match self {
            Self::Bound { node, profile, priority, .. } => Some((node, profile, *priority)),
            Self::Waiting(pending) => {
                pending.nominated.as_ref().map(|(node, profile)| (node, profile, pending.priority))
            }
            Self::Idle { .. } => None,
        }
    }

    /// What a bound pod adds to its node.
    pub(super) fn bound(&self) -> Option<(&Arc<str>, &Arc<Profile>, Count)> {
        match self {
            Self::Bound { node, profile, terminating, .. } => Some((node, profile, Count::bound(*terminating))),
            Self::Waiting(_) | Self::Idle { .. } => None,
        }
    }
}

/// A pod that was placed, but is not yet seen bound.
#[derive(Clone, Debug)]
pub(in crate::scheduler) struct AssumedPod {
    pub(in crate::scheduler) created: Revision,
    pub(in crate::scheduler) node: Arc<str>,
    pub(in crate::scheduler) profile: Arc<Profile>,
    pub(in crate::scheduler) priority: i32,
}

/// A nominated pod, for which room is reserved on a node.
#[derive(Clone, Debug)]
pub(super) struct NominatedPod {
    pub(super) node: Arc<str>,
    pub(super) profile: Arc<Profile>,
    pub(super) priority: i32,
}

/// The pages of an unfinished list. Nodes are applied before pods, which need their node's row.
#[derive(Debug, Default)]
pub struct Staged {
    pub(super) nodes: Vec<KeyValue>,
    pub(super) pods: Vec<(ObjectKey, PodState)>,
    pub(super) objects: Vec<(ObjectKey, KeyValue)>,
    pub(super) coords: Vec<KeyValue>,
    pub(super) names: HashSet<Arc<str>>,
    pub(super) profiles: HashSet<Arc<Profile>>,
}

pub(super) fn interned<T: ?Sized + Eq + std::hash::Hash>(all: &mut HashSet<Arc<T>>, new: Arc<T>) -> Arc<T> {
    match all.get(&*new) {
        Some(known) => known.clone(),
        None => {
            if all.len() >= INTERNED_MAX && all.len().is_power_of_two() {
                all.retain(|known| Arc::strong_count(known) > 1);
            }
            all.insert(new.clone());
            new
        }
    }
}

/// Parses what is kept of a pod.
pub(super) fn parse_pod(
    key: &ObjectKey,
    item: KeyValue,
    names: &mut HashSet<Arc<str>>,
    profiles: &mut HashSet<Arc<Profile>>,
) -> PodState {
    let created = item.created;
    // A pod that cannot be parsed cannot be bound, and its requests are unknown.
    let Ok(pod) = fields::read::<Pod>(&item.value) else { return PodState::Idle { created } };
    let priority = pod.spec.priority.unwrap_or(0);
    if pod.has_ended() {
        PodState::Idle { created }
    } else if !pod.spec.node_name.is_empty() {
        let node = interned(names, Arc::from(pod.spec.node_name.as_str()));
        let profile = interned(profiles, Arc::new(Profile::of(key.namespace(), &pod)));
        let (started, terminating) = (pod.status.start_time, pod.metadata.is_terminating());
        PodState::Bound { created, node, profile, priority, started, terminating }
    } else if pod.metadata.is_terminating()
        || !pod.spec.scheduling_gates.is_empty()
        || !matches!(pod.spec.scheduler_name.as_str(), "" | SCHEDULER)
    {
        PodState::Idle { created }
    } else {
        let nominated = (!pod.status.nominated_node_name.is_empty()).then(|| {
            let node = interned(names, Arc::from(pod.status.nominated_node_name.as_str()));
            (node, interned(profiles, Arc::new(Profile::of(key.namespace(), &pod))))
        });
        // Copied, since a slice would keep the whole page of the list in memory.
        let (key, value) = (Bytes::copy_from_slice(&item.key), Bytes::copy_from_slice(&item.value));
        let item = KeyValue { key, value, ..item };
        PodState::Waiting(Box::new(PendingPod { item, priority, nominated }))
    }
}
