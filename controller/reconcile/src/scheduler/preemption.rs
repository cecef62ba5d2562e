//! The transaction of a preemption: all of it is applied, or nothing.
//!
//! The scheduler's cache has too little of bound pods to write them. So the scheduler first names the victims, and
//! receives their stored state. One transaction then nominates the pod for the node and deletes the victims. It
//! compares the version of the pod, of each victim, and of the node's allocation key, which it rewrites like a bind.

use super::batch::nominate;
use super::victims::Victim;
use crate::controllers::node::delete_with_reason;
use crate::controllers::{Event, InvolvedObject, Now};
use mechi_model::api::defaults::SCHEDULER;
use mechi_model::keys::{self, ObjectKey};
use mechi_model::kv::{Guard, KeyValue, Revision, Txn};
use mechi_model::types::meta::Condition;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;

/// The reason of the condition `DisruptionTarget` of a preempted pod.
pub const BY_SCHEDULER: &str = "PreemptionByScheduler";

/// A preemption whose victims are being read.
#[derive(Clone, Debug)]
pub(super) struct Preemption {
    pub(super) key: ObjectKey,
    pub(super) created: Revision,
    pub(super) priority: i32,
    /// The node.
    pub(super) node: String,
    /// The node's allocation version when the victims were selected.
    pub(super) version: i64,
    /// The victims; none if terminating pods already make enough room.
    pub(super) victims: Vec<Victim>,
    /// The pod's condition while it waits.
    pub(super) condition: Condition,
}

/// Why a preemption is abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abandoned {
    /// The pod or a victim changed, or was not read.
    Stale,
    /// The transaction would exceed etcd's limits.
    TooLarge,
}

impl Preemption {
    /// Builds the transaction, and the events to record once it is committed.
    ///
    /// - Shape: `waiting` is the pod, and `read` has the victims that exist, in any order. The caller adds the fence
    ///   and the write of the allocation key.
    pub(super) fn txn(
        &self,
        cluster_id: u64,
        waiting: &KeyValue,
        read: &[KeyValue],
        now: Now,
    ) -> Result<(Txn, Vec<Event>), Abandoned> {
        let pod: Stored<Pod> = Stored::read(cluster_id, waiting).map_err(|_| Abandoned::Stale)?;
        let placements = Guard::Version { key: keys::alloc(&self.node).into(), version: self.version };
        let mut txn =
            nominate(&self.key, waiting, pod.to_object(), &self.node, self.condition.clone(), now).guard(placements);
        let named = &pod.spec.scheduler_name;
        let why = format!(
            "{}: preempting to accommodate a higher priority pod",
            if named.is_empty() { SCHEDULER } else { named.as_str() }
        );
        let mut events = Vec::new();
        for (key, created) in &self.victims {
            let victim = self.victim(cluster_id, key, *created, read).ok_or(Abandoned::Stale)?;
            let deletion = delete_with_reason(&victim, None, BY_SCHEDULER, &why, now.time).ok_or(Abandoned::Stale)?;
            if !txn.fits_with(&deletion) {
                return Err(Abandoned::TooLarge);
            }
            txn = txn.and(deletion);
            let (uid, resource_version) = (victim.metadata.uid.clone(), victim.metadata.resource_version.clone());
            let about = Some(InvolvedObject { key: key.clone(), uid, resource_version });
            let message = format!("Preempted by pod {} on node {}", pod.metadata.uid, self.node);
            events.push(Event { about, is_warning: false, reason: "Preempted", message });
        }
        Ok((txn, events))
    }

    /// A victim; `None` if it changed so that it would not be selected any more.
    fn victim(&self, cluster_id: u64, key: &ObjectKey, created: Revision, read: &[KeyValue]) -> Option<Stored<Pod>> {
        let name = key.to_string();
        let item = read.iter().find(|item| item.key == name.as_bytes() && item.created == created)?;
        let victim: Stored<Pod> = Stored::read(cluster_id, item).ok()?;
        let is_less = victim.spec.priority.unwrap_or(0) < self.priority;
        (victim.spec.node_name == self.node && victim.is_active() && is_less).then_some(victim)
    }
}

#[cfg(test)]
mod tests;
