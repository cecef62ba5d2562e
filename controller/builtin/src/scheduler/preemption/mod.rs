//! The transaction of a preemption, which nominates a pod for a node and deletes the victims there.
//!
//! The scheduler's cache keeps only a few fields of each bound pod, which is not enough to write the pod back. So the
//! scheduler first names the victims, and its caller reads them from the store. The transaction compares the versions
//! of the pod, of each victim, and of the node's allocation key, which every bind and preemption on that node rewrites.
//! So no victim is deleted for a pod that is not nominated, or on a node that has changed.

use super::pending_pod::{PendingPod, PodId};
use crate::controllers::node::delete_with_reason;
use crate::controllers::{Event, InvolvedObject, Now};
use mechi_model::client::defaults::SCHEDULER;
use mechi_model::keys;
use mechi_model::kv::{Guard, KeyValue, Txn};
use mechi_model::types::meta::Condition;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;

/// The reason of the condition `DisruptionTarget` of a preempted pod.
pub const BY_SCHEDULER: &str = "PreemptionByScheduler";

/// A preemption whose victims are being read.
#[derive(Clone, Debug)]
pub(super) struct Preemption {
    /// The pod that needs the room.
    pub(super) pod: PodId,
    pub(super) priority: i32,
    pub(super) node: String,
    /// The node's allocation version when the victims were selected.
    pub(super) version: i64,
    /// There are none if terminating pods already make enough room.
    pub(super) victims: Vec<PodId>,
    /// The pod's condition while it waits.
    pub(super) condition: Condition,
}

/// Why a preemption is abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abandoned {
    /// The pod, the node or a victim has changed, or a victim was not read.
    Stale,
    /// The transaction would exceed etcd's limits.
    TooLarge,
}

impl Preemption {
    /// Builds the transaction, and the victims' events. The caller adds the fence and the write of the allocation key.
    ///
    /// `stored_pod` is the pod that needs the room, and `read` contains the victims that still exist, in any order.
    pub(super) fn txn(
        &self,
        cluster_id: u64,
        stored_pod: &KeyValue,
        read: &[KeyValue],
        now: Now,
    ) -> Result<(Txn, Vec<Event>), Abandoned> {
        let pod = Stored::<Pod>::read(cluster_id, stored_pod).map_err(|_| Abandoned::Stale)?;
        let pending = PendingPod { key: self.pod.key.clone(), stored: stored_pod.clone(), pod: pod.to_object() };
        let node_unchanged = Guard::Version { key: keys::alloc(&self.node).into(), version: self.version };
        let mut txn = pending.nominate(&self.node, self.condition.clone(), now).guard(node_unchanged);

        let scheduler_name = if pod.spec.scheduler_name.is_empty() { SCHEDULER } else { &pod.spec.scheduler_name };
        let message = format!("{scheduler_name}: preempting to accommodate a higher priority pod");
        let mut events = Vec::new();
        for id in &self.victims {
            let victim = self.confirm_victim(cluster_id, id, read).ok_or(Abandoned::Stale)?;
            let deletion =
                delete_with_reason(&victim, None, BY_SCHEDULER, &message, now.time).ok_or(Abandoned::Stale)?;
            if !txn.fits_with(&deletion) {
                return Err(Abandoned::TooLarge);
            }

            txn = txn.and(deletion);
            events.push(self.victim_event(id, &victim, &pod));
        }
        Ok((txn, events))
    }

    /// A victim as it was read; `None` if it is gone, or has changed so that it would not be selected any more.
    fn confirm_victim(&self, cluster_id: u64, id: &PodId, read: &[KeyValue]) -> Option<Stored<Pod>> {
        let key = id.key.to_string();
        let stored = read.iter().find(|stored| stored.key == key.as_bytes() && stored.created == id.created)?;
        let victim = Stored::<Pod>::read(cluster_id, stored).ok()?;

        let has_lower_priority = victim.spec.priority.unwrap_or(0) < self.priority;
        let is_in_the_way = victim.spec.node_name == self.node && victim.is_active();
        (has_lower_priority && is_in_the_way).then_some(victim)
    }

    fn victim_event(&self, id: &PodId, victim: &Pod, preemptor: &Pod) -> Event {
        let message = format!("Preempted by pod {} on node {}", preemptor.metadata.uid, self.node);
        Event::normal("Preempted", message).involving(InvolvedObject {
            key: id.key.clone(),
            uid: victim.metadata.uid.clone(),
            resource_version: victim.metadata.resource_version.clone(),
        })
    }
}

#[cfg(test)]
mod tests;
