//! Stamps: the keys by which one compare guards all dependents of a workload.
//!
//! Guards on the pods of a ReplicaSet miss a new pod, and do not fit into a transaction if there are many. So every
//! write that changes what a workload's controller counts also *touches* a stamp of that workload, by its uid:
//!
//! | stamp | touched when |
//! | --- | --- |
//! | [`members`] | a pod joins or leaves the active pods, or gets other labels; another dependent changes |
//! | [`readiness`] | an active pod becomes ready or not ready |
//!
//! Other changes of a pod, such as its bind, touch neither, and so refuse nothing. A workload's stamps are removed
//! after the workload. Its controller guards the workload too, so a stamp that is absent again cannot mislead it.

use crate::digest::fnv;
use crate::json::Json;
use crate::keys::ObjectKey;
use crate::kv::Txn;
use crate::types::pod::Pod;
use crate::types::resource::Resource;
use serde_json::Value;
use std::any::Any;

/// The kinds that have stamps.
const WORKLOADS: [&str; 6] = ["ReplicaSet", "Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"];

/// The same as resources.
pub(crate) const WORKLOAD_RESOURCES: [&str; 6] =
    ["replicasets", "deployments", "statefulsets.apps", "daemonsets.apps", "jobs.batch", "cronjobs.batch"];

const MEMBERS: &str = "/mechi-control/_coord/stamp/";
const READINESS: &str = "/mechi-control/_coord/ready/";

/// Takes the place of a resource in [`subject`]. No object has it.
pub const SUBJECT_RESOURCE: &str = "_stamps";

/// The stamp of a workload's dependents.
pub fn members(uid: &str) -> String {
    format!("{MEMBERS}{uid}")
}

/// The stamp of the readiness of a workload's pods.
pub fn readiness(uid: &str) -> String {
    format!("{READINESS}{uid}")
}

/// The workload's uid, if a key is a stamp.
pub(crate) fn uid_of(key: &[u8]) -> Option<&str> {
    let key = str::from_utf8(key).ok()?;
    key.strip_prefix(MEMBERS).or_else(|| key.strip_prefix(READINESS))
}

/// Names a workload's stamps as the subject of a reconcile.
pub fn subject(uid: &str) -> ObjectKey {
    ObjectKey::of_resource(SUBJECT_RESOURCE, "", uid)
}

/// What an object counts as for the workload that controls it.
#[derive(Clone, Copy)]
pub(crate) struct Member<'a> {
    workload_uid: &'a str,
    /// `None` unless the object is a pod.
    pod: Option<ActivePod>,
}

#[derive(Clone, Copy)]
struct ActivePod {
    /// A pod whose labels no longer match is about to be released.
    labels_digest: u64,
    is_ready: bool,
}

fn digest<'a>(labels: impl Iterator<Item = (&'a String, &'a str)>) -> u64 {
    fnv(labels.flat_map(|(key, value)| key.bytes().chain([0]).chain(value.bytes()).chain([0])))
}

impl<'a> Member<'a> {
    pub(crate) fn of_json(kind: &str, object: &'a Value) -> Option<Self> {
        let controller = object.items("metadata.ownerReferences").iter().find(|owner| owner.is("controller"))?;
        let is_pod = kind == "Pod";
        if is_pod && (object.is_terminating() || matches!(object.text("status.phase"), "Succeeded" | "Failed")) {
            return None;
        }

        let labels = object.entries("metadata.labels").map(|(key, value)| (key, value.as_str().unwrap_or_default()));
        let is_ready = object.condition("Ready").text("status") == "True";
        let pod = is_pod.then(|| ActivePod { labels_digest: digest(labels), is_ready });
        WORKLOADS.contains(&controller.text("kind")).then(|| Self { workload_uid: controller.text("uid"), pod })
    }

    pub(crate) fn of_struct<T: Resource + 'static>(object: &'a T) -> Option<Self> {
        let controller = object.meta().controller()?;
        let pod = (object as &dyn Any).downcast_ref::<Pod>();
        if pod.is_some_and(|pod| !pod.is_active()) {
            return None;
        }

        let labels = object.meta().labels.iter().map(|(key, value)| (key, value.as_str()));
        let pod = pod.map(|pod| ActivePod { labels_digest: digest(labels), is_ready: pod.is_ready() });
        WORKLOADS.contains(&controller.kind.as_str()).then_some(Self { workload_uid: &controller.uid, pod })
    }
}

/// Adds the touches of a write that turns `old` into `new`.
pub(crate) fn touch(mut txn: Txn, old: Option<Member<'_>>, new: Option<Member<'_>>) -> Txn {
    if let (Some(old), Some(new)) = (old, new)
        && old.workload_uid == new.workload_uid
        && let (Some(old_pod), Some(new_pod)) = (old.pod, new.pod)
        && old_pod.labels_digest == new_pod.labels_digest
    {
        return if old_pod.is_ready == new_pod.is_ready { txn } else { txn.touch(readiness(new.workload_uid)) };
    }

    for member in old.into_iter().chain(new) {
        txn = txn.touch(members(member.workload_uid));
    }
    txn
}
