//! Builds the scheduler's transactions: binds, the conditions of unschedulable pods, and the events that go with them.

use super::cache::SchedulerCache;
use super::table::NodeIndex;
use crate::controllers::{Event, InvolvedObject, Now};
use mechi_model::identity::assumed;
use mechi_model::keys::{self, ObjectKey};
use mechi_model::kv::{Guard, KeyValue, Revision, Txn};
use mechi_model::limits::{PENDING_EVENTS_MAX, TXN_OPERATIONS_MAX};
use mechi_model::types::meta::{Condition, set_condition};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Resource as _;
use std::collections::BTreeMap;

/// A transaction of many binds, or of one preemption.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) token: Revision,
    pub(super) txn: Txn,
    pub(super) pods: Vec<(ObjectKey, Revision)>,
    /// The nodes, with the allocation versions that the transaction compares.
    pub(super) nodes: BTreeMap<String, i64>,
    /// How many of the pods are bound; a further one is only nominated.
    pub(super) bound: usize,
    /// Whether the hard constraints of any of the pods span nodes.
    pub(super) spans_nodes: bool,
    /// The other pods whose conditions it writes.
    pub(super) explained: Vec<ObjectKey>,
    /// For a preemption the number of victims.
    pub(super) victims: Option<usize>,
    pub(super) events: Vec<Event>,
}

impl Batch {
    pub(super) fn new(token: Revision) -> Self {
        Self { token, ..Self::default() }
    }

    /// Whether the transaction can hold another bind, its node's allocation key, the keys that count binds, and the
    /// fence.
    pub(super) fn has_room_for(&self, bind: &Txn) -> bool {
        self.txn.fits_with(bind)
            && self.txn.guards().len() + bind.guards().len() + 3 <= TXN_OPERATIONS_MAX
            && self.txn.writes().len() + self.nodes.len() + bind.writes().len() + 3 <= TXN_OPERATIONS_MAX
    }

    pub(super) fn add(&mut self, cache: &SchedulerCache, index: NodeIndex, bind: Txn) {
        let name = &cache.table.node(index).metadata.name;
        let version = cache.table.version(index).expect("pods are placed only where it is known");
        let guard = Guard::Version { key: keys::alloc(name).into(), version };
        self.txn = std::mem::take(&mut self.txn).guard(guard).and(bind);
        self.nodes.insert(name.clone(), version);
    }
}

/// Keeps events until they are taken, up to a bound.
pub(super) fn append_bounded(events: &mut Vec<Event>, more: Vec<Event>) {
    let room = PENDING_EVENTS_MAX.saturating_sub(events.len());
    events.extend(more.into_iter().take(room));
}

/// The uid of a parsed pod that may have been stored without one.
pub(super) fn uid_of(pod: &Pod, item: &KeyValue) -> String {
    let stored = &pod.metadata.uid;
    if stored.is_empty() { assumed(&item.key, item.created) } else { stored.clone() }
}

pub(super) fn event(key: &ObjectKey, uid: String, modified: Revision, reason: &'static str, message: String) -> Event {
    let about = InvolvedObject { key: key.clone(), uid, resource_version: modified.to_string() };
    Event { about: Some(about), is_warning: false, reason, message }
}

/// The event for an unschedulable pod.
pub(super) fn failed(key: &ObjectKey, uid: String, modified: Revision, condition: &Condition) -> Event {
    Event { is_warning: true, ..event(key, uid, modified, "FailedScheduling", condition.message.clone()) }
}

/// The condition of an unschedulable pod.
pub(super) fn unschedulable(message: String) -> Condition {
    Condition {
        r#type: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: "Unschedulable".to_owned(),
        message,
        ..Default::default()
    }
}

/// Writes the condition of an unschedulable pod, and removes its nomination unless that `stays`; `None` if nothing
/// changes.
pub(super) fn write_condition(
    key: &ObjectKey,
    item: &KeyValue,
    mut pod: Pod,
    stays: bool,
    condition: Condition,
    now: Now,
) -> Option<Txn> {
    let is_nominated = !stays && !pod.status.nominated_node_name.is_empty();
    if is_nominated {
        pod.status.nominated_node_name.clear();
    }
    if !set_condition(&mut pod.status.conditions, condition, now.time) && !is_nominated {
        return None;
    }
    Some(replace(key, item, &pod))
}

/// The pod's part of a bind.
pub(super) fn bind(key: &ObjectKey, item: &KeyValue, mut pod: Pod, node: &str, now: Now) -> Txn {
    node.clone_into(&mut pod.spec.node_name);
    pod.status.nominated_node_name.clear();
    let condition = Condition { r#type: "PodScheduled".to_owned(), status: "True".to_owned(), ..Default::default() };
    set_condition(&mut pod.status.conditions, condition, now.time);
    replace(key, item, &pod)
}

/// Nominates a pod for a node, which reserves its room there.
pub(super) fn nominate(key: &ObjectKey, item: &KeyValue, mut pod: Pod, node: &str, why: Condition, now: Now) -> Txn {
    node.clone_into(&mut pod.status.nominated_node_name);
    set_condition(&mut pod.status.conditions, why, now.time);
    replace(key, item, &pod)
}

fn replace(key: &ObjectKey, old: &KeyValue, new: &Pod) -> Txn {
    let guard = Guard::Seen { key: key.to_string().into(), modified: old.modified };
    Txn::new().guard(guard).put(key.to_string(), new.to_stored())
}
