//! A pod that the scheduler is placing, with the writes and events that may result for it.

use super::cache::SchedulerCache;
use crate::controllers::{Event, InvolvedObject, Now};
use mechi_model::identity;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Guard, KeyValue, Revision, Txn};
use mechi_model::types::fields;
use mechi_model::types::meta::{Condition, set_condition};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Resource as _;

/// Identifies a pod. The creation revision distinguishes it from other pods that have had the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodId {
    pub(super) key: ObjectKey,
    pub(super) created: Revision,
}

/// What happens to the nomination of a pod that cannot be bound now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Nomination {
    /// The pod waits for something on its nominated node, where room stays reserved for it.
    Keep,
    Remove,
}

/// A pending pod, parsed in full.
pub(super) struct PendingPod {
    pub(super) key: ObjectKey,
    /// The pod as the store has it. Every write guards this version.
    pub(super) stored: KeyValue,
    pub(super) pod: Pod,
}

impl PendingPod {
    /// `None` if the cache does not have this pod as pending any more.
    pub(super) fn read(cache: &SchedulerCache, id: &PodId) -> Option<Self> {
        let stored = cache.waiting(&id.key).filter(|stored| stored.created == id.created)?;
        let pod = fields::read::<Pod>(&stored.value).ok()?;
        Some(Self { key: id.key.clone(), stored: stored.clone(), pod })
    }

    pub(super) fn id(&self) -> PodId {
        PodId { key: self.key.clone(), created: self.stored.created }
    }

    pub(super) fn priority(&self) -> i32 {
        self.pod.spec.priority.unwrap_or(0)
    }

    /// The seed that breaks ties between equally good nodes. It differs between pods, so that they choose different
    /// nodes.
    pub(super) fn seed(&self) -> u64 {
        self.stored.created as u64
    }

    /// The guarded write of the pod that binds it to `node`.
    pub(super) fn bind(&self, node: &str, now: Now) -> Txn {
        let scheduled =
            Condition { r#type: "PodScheduled".to_owned(), status: "True".to_owned(), ..Default::default() };

        let mut pod = self.pod.clone();
        pod.spec.node_name = node.to_owned();
        pod.status.nominated_node_name.clear();
        set_condition(&mut pod.status.conditions, scheduled, now.time);
        self.replace_with(&pod)
    }

    /// Nominates the pod for a node, which reserves its room there. The condition says why it is not bound yet.
    pub(super) fn nominate(&self, node: &str, condition: Condition, now: Now) -> Txn {
        let mut pod = self.pod.clone();
        pod.status.nominated_node_name = node.to_owned();
        set_condition(&mut pod.status.conditions, condition, now.time);
        self.replace_with(&pod)
    }

    /// Writes why the pod waits; `None` if its status says so already.
    pub(super) fn write_condition(&self, condition: Condition, nomination: Nomination, now: Now) -> Option<Txn> {
        let mut pod = self.pod.clone();
        let mut is_changed = set_condition(&mut pod.status.conditions, condition, now.time);

        if nomination == Nomination::Remove && !pod.status.nominated_node_name.is_empty() {
            pod.status.nominated_node_name.clear();
            is_changed = true;
        }
        is_changed.then(|| self.replace_with(&pod))
    }

    fn replace_with(&self, pod: &Pod) -> Txn {
        let key = self.key.to_string();
        Txn::new()
            .guard(Guard::Seen { key: key.clone().into(), modified: self.stored.modified })
            .put(key, pod.to_stored())
    }

    pub(super) fn scheduled_event(&self, node: &str) -> Event {
        let message = format!("Successfully assigned {}/{} to {node}", self.key.namespace(), self.key.name());
        Event::normal("Scheduled", message).involving(self.involved_object())
    }

    pub(super) fn failure_event(&self, condition: &Condition) -> Event {
        Event::warning("FailedScheduling", condition.message.clone()).involving(self.involved_object())
    }

    fn involved_object(&self) -> InvolvedObject {
        // A pod may have been stored without a uid.
        let uid = match self.pod.metadata.uid.as_str() {
            "" => identity::assumed(&self.stored.key, self.stored.created),
            uid => uid.to_owned(),
        };
        InvolvedObject { key: self.key.clone(), uid, resource_version: self.stored.modified.to_string() }
    }
}

/// The condition of a pod that cannot be bound now.
pub(super) fn unschedulable(message: String) -> Condition {
    Condition {
        r#type: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: "Unschedulable".to_owned(),
        message,
        ..Default::default()
    }
}
