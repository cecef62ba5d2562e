//! The ReplicaSet controller: keeps exactly the desired number of pods.
//!
//! It writes pods and the ReplicaSet's status. One reconcile does the first of these that is needed:
//!
//! 1. It adopts the pods that its selector matches, and releases those that it no longer matches.
//! 2. It creates missing pods, or deletes surplus ones.
//! 3. It updates the status.
//!
//! # Stale caches and crashes
//!
//! Reading its pods guards their [stamp](mechi_model::stamps). A stale cache that lacks a pod, or still counts one, has
//! an old stamp, so the store refuses its plan. Two controllers therefore cannot create or delete one pod too many.
//! Pods and status change in one transaction, so a crash leaves nothing half done.

use super::{Now, Plan, has_room, pods};
use crate::limits::CREATE_RETRY_MS;
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::client::change::{self, Deletion, attempt, generated};
use mechi_model::client::defaults::Defaults as _;
use mechi_model::identity::derived;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::Txn;
use mechi_model::limits::REPLICA_BATCH_MAX;
use mechi_model::types::meta::{Condition, ObjectMeta, OwnerReference, holds, set_condition};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored, to_json};
use mechi_model::types::time::Time;
use mechi_model::types::workload::{ReplicaSet, ReplicaSetStatus};
use mechi_model::{stamps, writes};
use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The condition of a ReplicaSet that cannot create its pods.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The reason of the condition ReplicaFailure, and of its event.
const FAILED_CREATE: &str = "FailedCreate";

/// The annotation by which users choose the pods that are deleted first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Reconciles a ReplicaSet.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    super::reconciler::recorded(cache, now, |cache| decide(cache, key, now)).0
}

pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let mut plan = Plan::default();
    let Some(set) = cache.get::<ReplicaSet>(key.namespace(), key.name()) else {
        return plan;
    };
    let active: Vec<&Stored<Pod>> = owned(cache, set).filter(|pod| pod.is_active()).collect();

    // The pods of a terminating ReplicaSet are left to the garbage collector.
    if !set.metadata.is_terminating() {
        if let Some(txn) = claim_pods(cache, set) {
            // A change of ownership ends this reconcile, so that the next reconcile counts the right pods.
            return Plan::writing(Some(txn));
        }

        let desired = usize::try_from(set.desired_replicas()).unwrap_or(0);
        if active.len() < desired {
            scale_up(cache, set, &active, desired - active.len(), now, &mut plan);
        } else if active.len() > desired {
            scale_down(cache, set, &active, active.len() - desired, now, &mut plan);
        }
    }

    if plan.is_empty() {
        let status = compute_status(set, &active, now, &mut plan);
        if status != set.status {
            plan.txns.push(write_set(set, status));
        }
    }
    plan
}

/// The pods that a ReplicaSet controls, including terminating ones.
pub fn owned<'a>(cache: &'a Cache, set: &Stored<ReplicaSet>) -> impl Iterator<Item = &'a Stored<Pod>> {
    let set = set.clone();
    cache
        .owned_by::<Pod>(&set.metadata.uid)
        .filter(move |pod| controls(&set, pod) && pod.metadata.namespace == set.metadata.namespace)
}

fn controls(set: &ReplicaSet, pod: &Pod) -> bool {
    pod.metadata.controller().is_some_and(|controller| controller.uid == set.metadata.uid)
}

/// Writes the ReplicaSet's status, unless it is unchanged.
fn write_set(set: &Stored<ReplicaSet>, status: ReplicaSetStatus) -> Txn {
    if status == set.status {
        return Txn::new();
    }
    writes::put(Some(set), Some(&ReplicaSet { status, ..set.to_object() }))
}

/// Adopts orphaned pods that match the selector, and releases owned pods that no longer match. `None` if there is
/// nothing to change.
fn claim_pods(cache: &Cache, set: &Stored<ReplicaSet>) -> Option<Txn> {
    let selector = set.spec.selector.as_ref()?;
    let mut txn = Txn::new();
    let mut status = set.status.clone();
    let set_bytes = LazyCell::new(|| set.to_stored().len());

    let orphans = cache.orphans::<Pod>(&set.metadata.namespace, selector.required_label());
    for pod in owned(cache, set).chain(orphans).filter(|pod| !pod.metadata.is_terminating()) {
        let is_selected = selector.matches(&pod.metadata.labels);
        let is_adopted = is_selected && pod.metadata.controller().is_none() && !pod.has_ended();
        let is_released = !is_selected && controls(set, pod);
        if !is_adopted && !is_released {
            continue;
        }

        let mut updated = pod.to_object();
        if is_adopted {
            updated.metadata.owner_references.push(owner_reference(set));
        } else {
            updated.metadata.owner_references.retain(|owner| owner.uid != set.metadata.uid);
        }
        let write = writes::put(Some(pod), Some(&updated));
        if !has_room(&txn, &write, *set_bytes) {
            break;
        }
        txn = txn.and(write);

        // The Deployment controller reads this count, and must see an adopted pod at once to keep within `maxSurge`.
        if is_adopted {
            status.replicas = status.replicas.saturating_add(1);
        }
    }

    if txn.is_empty() {
        return None;
    }
    Some(txn.and(write_set(set, status)))
}

/// Creates as many of the missing pods as fit into one transaction.
fn scale_up(
    cache: &Cache,
    set: &Stored<ReplicaSet>,
    active: &[&Stored<Pod>],
    missing: usize,
    now: Now,
    plan: &mut Plan,
) {
    if pods::active_namespace(cache, &set.metadata.namespace).is_none() {
        return;
    }

    let set_bytes = set.to_stored().len();
    let mut txn = Txn::new();
    let mut created = Vec::new();
    let mut refusal = None;
    for name in free_names(cache, set).take(missing.min(REPLICA_BATCH_MAX)) {
        let pod = match admit(cache, &new_pod(cache, set, name, now.time)) {
            Ok(pod) => pod,
            Err(message) => {
                refusal = Some(message);
                plan.requeue_at(now.ms + CREATE_RETRY_MS);
                break;
            }
        };

        let write = writes::put(None, Some(&pod));
        if !has_room(&txn, &write, set_bytes) {
            break;
        }
        // Two generated names may collide.
        if !created.contains(&pod.metadata.name) {
            txn = txn.and(write);
            created.push(pod.metadata.name);
        }
    }

    let mut status = compute_status(set, active, now, plan);
    if created.is_empty() {
        let cause =
            refusal.as_deref().unwrap_or("no transaction holds a pod beside its ReplicaSet, or no name is free");
        record_failure(&mut status, cause, now.time);
        if status != set.status {
            plan.txns.push(write_set(set, status));
            plan.warn(FAILED_CREATE, format!("Error creating: {cause}"));
        }
        return;
    }

    record_creation(&mut status, created.len() as i32, now.time);
    plan.txns.push(txn.and(write_set(set, status)));
    for name in created {
        plan.report("SuccessfulCreate", format!("Created pod: {name}"));
    }
}

/// Generates names for new pods. They are derived from the cache's revision, since a controller draws no random
/// numbers. So a name that is in use must be skipped here: every retry would fail on it again.
fn free_names(cache: &Cache, set: &Stored<ReplicaSet>) -> impl Iterator<Item = String> {
    let prefix = format!("{}-", set.metadata.name);
    (0..10 * REPLICA_BATCH_MAX)
        .map(move |position| generated(&prefix, attempt(set.created, cache.at(), position)))
        .filter(|name| cache.advice().object(&ObjectKey::new(Kind::Pod, &set.metadata.namespace, name)).is_none())
}

/// A pod from the template.
fn new_pod(cache: &Cache, set: &Stored<ReplicaSet>, name: String, now: Time) -> Pod {
    let template = &set.spec.template;
    let metadata = ObjectMeta {
        uid: derived(&set.metadata.uid, cache.at(), now, &name),
        name,
        generate_name: format!("{}-", set.metadata.name),
        namespace: set.metadata.namespace.clone(),
        generation: 1,
        creation_timestamp: Some(now),
        labels: template.metadata.labels.clone(),
        annotations: template.metadata.annotations.clone(),
        finalizers: template.metadata.finalizers.clone(),
        owner_references: vec![owner_reference(set)],
        ..Default::default()
    };

    let mut pod = Pod { metadata, spec: template.spec.clone(), ..Default::default() };
    pod.fill_in();
    pod
}

fn owner_reference(set: &ReplicaSet) -> OwnerReference {
    OwnerReference {
        api_version: Kind::ReplicaSet.api_version().to_owned(),
        kind: Kind::ReplicaSet.name().to_owned(),
        name: set.metadata.name.clone(),
        uid: set.metadata.uid.clone(),
        controller: true,
        block_owner_deletion: true,
        ..Default::default()
    }
}

/// Returns the pod as admission changes it, or the reason why it is forbidden.
fn admit(cache: &Cache, pod: &Pod) -> Result<Pod, String> {
    let mut object = to_json(pod);
    if let Err(message) = pods::admit(cache, &mut object) {
        // The message goes into the status, and each write of the status changes the next pod's name. With that name in
        // the message, the status would never settle.
        return Err(message.replacen(&pod.metadata.name, &pod.metadata.generate_name, 1));
    }
    serde_json::from_value(object).map_err(|error| error.to_string())
}

/// Deletes as many of the surplus pods as fit into one transaction.
fn scale_down(
    cache: &Cache,
    set: &Stored<ReplicaSet>,
    active: &[&Stored<Pod>],
    surplus: usize,
    now: Now,
    plan: &mut Plan,
) {
    // Pods that are not ready go first, and a rollout counts on that.
    cache.stamp(&stamps::readiness(&set.metadata.uid));
    let ranked = in_deletion_order(active);
    let victims = &ranked[..surplus.min(REPLICA_BATCH_MAX)];

    let set_bytes = set.to_stored().len();
    let mut txn = Txn::new();
    let mut deleted = Vec::new();
    for pod in victims {
        let Ok(Some(deletion)) = change::delete(pod, &Deletion::default(), now.time) else { continue };
        if !has_room(&txn, &deletion, set_bytes) {
            break;
        }
        txn = txn.and(deletion);
        deleted.push(pod.metadata.name.clone());
    }
    if deleted.is_empty() {
        return;
    }

    let remaining: Vec<_> = active.iter().copied().filter(|pod| !deleted.contains(&pod.metadata.name)).collect();
    assert!(remaining.len() + surplus >= active.len(), "only the surplus is deleted");
    let status = compute_status(set, &remaining, now, plan);
    plan.txns.push(txn.and(write_set(set, status)));
    for name in deleted {
        plan.report("SuccessfulDelete", format!("Deleted pod: {name}"));
    }
}

/// A pod's place in the order of deletion, as in Kubernetes. The fields are compared in order, and the pod with the
/// lowest rank is deleted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeletionRank<'a> {
    is_bound: bool,
    phase: Phase,
    is_ready: bool,
    deletion_cost: i32,
    /// How many of the ReplicaSet's pods share its node.
    pods_on_node: Reverse<usize>,
    ready_since: Reverse<Option<Time>>,
    restarts: Reverse<i32>,
    created: Reverse<Option<Time>>,
    name: &'a str,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Pending,
    Unknown,
    Running,
}

fn in_deletion_order<'a>(pods: &[&'a Stored<Pod>]) -> Vec<&'a Stored<Pod>> {
    let mut pods_by_node = BTreeMap::<&str, usize>::new();
    for pod in pods {
        *pods_by_node.entry(&pod.spec.node_name).or_default() += 1;
    }

    let mut ranked = pods.to_vec();
    ranked.sort_by_cached_key(|&pod| DeletionRank {
        is_bound: !pod.spec.node_name.is_empty(),
        phase: match pod.status.phase.as_str() {
            "Pending" => Phase::Pending,
            "Running" => Phase::Running,
            _ => Phase::Unknown,
        },
        is_ready: pod.is_ready(),
        deletion_cost: pod.metadata.annotations.get(DELETION_COST).and_then(|cost| cost.parse().ok()).unwrap_or(0),
        pods_on_node: Reverse(pods_by_node[pod.spec.node_name.as_str()]),
        ready_since: Reverse(pod.ready_since()),
        restarts: Reverse(pod.restarts()),
        created: Reverse(pod.metadata.creation_timestamp),
        name: &pod.metadata.name,
    });
    ranked
}

/// Counts the active pods. Requeues the ReplicaSet for the time at which the next pod becomes available.
fn compute_status(set: &ReplicaSet, active: &[&Stored<Pod>], now: Now, plan: &mut Plan) -> ReplicaSetStatus {
    let mut status = ReplicaSetStatus {
        replicas: active.len() as i32,
        fully_labeled_replicas: 0,
        ready_replicas: 0,
        available_replicas: 0,
        observed_generation: set.metadata.generation,
        ..set.status.clone()
    };
    if status.replicas >= set.desired_replicas() {
        resolve_failure(&mut status, now.time);
    }

    let template_labels = &set.spec.template.metadata.labels;
    for pod in active {
        if template_labels.iter().all(|(name, value)| pod.metadata.labels.get(name) == Some(value)) {
            status.fully_labeled_replicas += 1;
        }
        if pod.is_ready() {
            status.ready_replicas += 1;
        }
        if let Some(ready_since) = pod.ready_since() {
            let available_from = Time(ready_since.0 + i64::from(set.spec.min_ready_seconds));
            // If `minReadySeconds` is 0, a ready pod is available even if its node's clock is ahead.
            if set.spec.min_ready_seconds == 0 || available_from <= now.time {
                status.available_replicas += 1;
            } else {
                plan.requeue_at(now.ms_at(available_from));
            }
        }
    }
    status
}

/// Counts the pods that this transaction creates.
fn record_creation(status: &mut ReplicaSetStatus, created: i32, now: Time) {
    status.replicas += created;
    status.fully_labeled_replicas += created;
    resolve_failure(status, now);
}

/// Ends the condition ReplicaFailure, once pods can be created again or none is missing any more.
fn resolve_failure(status: &mut ReplicaSetStatus, now: Time) {
    if holds(&status.conditions, REPLICA_FAILURE) {
        let resolved =
            Condition { r#type: REPLICA_FAILURE.to_owned(), status: "False".to_owned(), ..Default::default() };
        set_condition(&mut status.conditions, resolved, now);
    }
}

/// Sets the condition ReplicaFailure.
fn record_failure(status: &mut ReplicaSetStatus, message: &str, now: Time) {
    let failure = Condition {
        r#type: REPLICA_FAILURE.to_owned(),
        status: "True".to_owned(),
        reason: FAILED_CREATE.to_owned(),
        message: message.to_owned(),
        ..Default::default()
    };
    set_condition(&mut status.conditions, failure, now);
}

#[cfg(test)]
mod tests;
