//! The ReplicaSet controller: keeps exactly the desired number of pods.
//!
//! The ReplicaSet acts as a lock: every transaction that creates or deletes pods also compares and rewrites it. So two
//! controllers that act at the same time, with caches of any age, cannot create one pod too many.

use super::{Now, Plan, pods};
use crate::limits::CREATE_RETRY_MS;
use mechi_model::api::change::{attempt, generated, seen};
use mechi_model::api::defaults::Defaults as _;
use mechi_model::cache::Cache;
use mechi_model::identity::derived;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::{Guard, Txn};
use mechi_model::limits::REPLICA_BATCH_MAX;
use mechi_model::types::meta::{Condition, ObjectMeta, OwnerReference, set_condition};
use mechi_model::types::node::Namespace;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use mechi_model::types::workload::{ReplicaSet, ReplicaSetStatus};
use std::collections::BTreeMap;

/// The condition of a ReplicaSet that cannot create its pods, and its reason.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";
const FAILED_CREATE: &str = "FailedCreate";

/// Reconciles a ReplicaSet.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let mut plan = Plan::default();
    let Some(set) = cache.get::<ReplicaSet>(key.namespace(), key.name()) else {
        return plan;
    };
    if !set.metadata.is_terminating() && claim(cache, set, &mut plan) {
        // The pods are counted after that write.
        return plan;
    }
    let own: Vec<&Stored<Pod>> = owned(cache, set).collect();
    let active: Vec<&Stored<Pod>> = own.into_iter().filter(|pod| pod.is_active()).collect();
    let desired = usize::try_from(set.desired_replicas()).unwrap_or(0);
    if !set.metadata.is_terminating() && active.len() < desired {
        create(cache, set, &active, desired - active.len(), now, &mut plan);
    } else if !set.metadata.is_terminating() && active.len() > desired {
        delete(set, &active, active.len() - desired, now, &mut plan);
    }
    if plan.is_empty() {
        let status = status(set, &active, 0, now, &mut plan);
        if status != set.status {
            plan.txns.push(write_owner(set, status, Txn::new()));
        }
    }
    plan
}

/// The pods that a ReplicaSet controls, including terminating ones.
pub fn owned<'a>(cache: &'a Cache, set: &Stored<ReplicaSet>) -> impl Iterator<Item = &'a Stored<Pod>> {
    let set = set.clone();
    cache.owned_by::<Pod>(&set.metadata.uid).filter(move |pod| {
        let is_controlled = pod.metadata.controller().is_some_and(|owner| owner.uid == set.metadata.uid);
        is_controlled && pod.metadata.namespace == set.metadata.namespace
    })
}

/// Writes the ReplicaSet with a status, guarded by its version.
fn write_owner(set: &Stored<ReplicaSet>, status: ReplicaSetStatus, txn: Txn) -> Txn {
    let mut new = set.to_object();
    new.status = status;
    txn.guard(seen(set)).put(set.key().to_string(), new.to_stored())
}

/// Adopts matching pods without a controller, and releases pods that do not match any more. Returns whether there were
/// any.
fn claim(cache: &Cache, set: &Stored<ReplicaSet>, plan: &mut Plan) -> bool {
    let Some(selector) = &set.spec.selector else { return false };
    let mut txn = Txn::new();
    let mut status = set.status.clone();
    for pod in cache.in_namespace::<Pod>(&set.metadata.namespace).filter(|pod| !pod.metadata.is_terminating()) {
        let owner = pod.metadata.controller();
        let is_own = owner.is_some_and(|owner| owner.uid == set.metadata.uid);
        let matches = selector.matches(&pod.metadata.labels);
        let adopts = owner.is_none() && matches && !pod.has_ended();
        if !adopts && (matches || !is_own) {
            continue;
        }
        let mut new = pod.to_object();
        match adopts {
            true => new.metadata.owner_references.push(reference(set)),
            false => new.metadata.owner_references.retain(|owner| owner.uid != set.metadata.uid),
        }
        let more = Txn::new().guard(seen(pod)).put(pod.key().to_string(), new.to_stored());
        if !txn.fits_with(&more.clone().and(write_owner(set, set.status.clone(), Txn::new())))
            || txn.writes().len() == REPLICA_BATCH_MAX
        {
            break;
        }
        txn = txn.and(more);
        // The Deployment controller must count adopted pods at once.
        status.replicas = status.replicas.saturating_add(adopts.into());
    }
    let any = !txn.is_empty();
    if any {
        plan.txns.push(write_owner(set, status, txn));
    }
    any
}

/// The owner reference of its pods.
fn reference(set: &Stored<ReplicaSet>) -> OwnerReference {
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

fn create(cache: &Cache, set: &Stored<ReplicaSet>, active: &[&Stored<Pod>], missing: usize, now: Now, plan: &mut Plan) {
    let namespace = cache.get::<Namespace>("", &set.metadata.namespace).filter(|namespace| namespace.is_active());
    let Some(namespace) = namespace else {
        return;
    };
    let mut txn = Txn::new().guard(seen(namespace));
    let mut made = Vec::new();
    let mut why = "no transaction holds a pod beside its ReplicaSet, or no name is free".to_owned();
    let begin = format!("{}-", set.metadata.name);
    let names = (0..).map(|n| generated(&begin, attempt(set.created, set.modified, n)));
    // A name that is in use is skipped; otherwise every attempt would fail.
    let free = names.take(10 * REPLICA_BATCH_MAX).filter(|name| cache.object(&pod_key(set, name)).is_none());
    for name in free.take(missing.min(REPLICA_BATCH_MAX)) {
        let pod = match admitted(cache, &pod(set, name, now.time)) {
            Ok(pod) => pod,
            Err(forbidden) => {
                why = forbidden;
                plan.requeue_at(now.ms + CREATE_RETRY_MS);
                break;
            }
        };
        let key = pod.key().to_string();
        let more = Txn::new().guard(Guard::Absent { key: key.clone().into() }).put(key, pod.to_stored());
        if !txn.fits_with(&more.clone().and(write_owner(set, set.status.clone(), Txn::new()))) {
            break;
        }
        if made.contains(&pod.metadata.name) {
            continue;
        }
        made.push(pod.metadata.name.clone());
        txn = txn.and(more);
    }
    let mut status = status(set, active, made.len() as i32, now, plan);
    if made.is_empty() {
        fail(&mut status, &why, now.time);
        if status != set.status {
            plan.txns.push(write_owner(set, status, Txn::new()));
            plan.event(true, FAILED_CREATE, format!("Error creating: {why}"));
        }
        return;
    }
    plan.txns.push(write_owner(set, status, txn));
    for name in made {
        plan.event(false, "SuccessfulCreate", format!("Created pod: {name}"));
    }
}

fn admitted(cache: &Cache, pod: &Pod) -> Result<Pod, String> {
    // A refusal must not name the pod: the name changes with each write of the status, which would never settle.
    let mut value = mechi_model::types::resource::to_json(pod);
    pods::admit(cache, &mut value).map_err(|why| why.replacen(&pod.metadata.name, &pod.metadata.generate_name, 1))?;
    serde_json::from_value(value).map_err(|error| error.to_string())
}

/// Sets the condition ReplicaFailure.
fn fail(status: &mut ReplicaSetStatus, why: &str, now: Time) {
    let condition = Condition {
        r#type: REPLICA_FAILURE.to_owned(),
        status: "True".to_owned(),
        reason: FAILED_CREATE.to_owned(),
        message: why.to_owned(),
        ..Default::default()
    };
    set_condition(&mut status.conditions, condition, now);
}

fn pod_key(set: &Stored<ReplicaSet>, name: &str) -> ObjectKey {
    ObjectKey::new(Kind::Pod, &set.metadata.namespace, name)
}

/// A new pod from the template.
fn pod(set: &Stored<ReplicaSet>, name: String, now: Time) -> Pod {
    let template = &set.spec.template;
    let mut pod = Pod {
        metadata: ObjectMeta {
            uid: derived(&set.metadata.uid, set.modified, now, &name),
            name,
            generate_name: format!("{}-", set.metadata.name),
            namespace: set.metadata.namespace.clone(),
            generation: 1,
            creation_timestamp: Some(now),
            labels: template.metadata.labels.clone(),
            annotations: template.metadata.annotations.clone(),
            finalizers: template.metadata.finalizers.clone(),
            owner_references: vec![reference(set)],
            ..Default::default()
        },
        spec: template.spec.clone(),
        ..Default::default()
    };
    pod.fill_in();
    pod
}

fn delete(set: &Stored<ReplicaSet>, active: &[&Stored<Pod>], surplus: usize, now: Now, plan: &mut Plan) {
    let mut order = active.to_vec();
    // How many of the ReplicaSet's pods each node has.
    let mut together: BTreeMap<&str, usize> = BTreeMap::new();
    active.iter().for_each(|pod| *together.entry(&pod.spec.node_name).or_default() += 1);
    order.sort_by_cached_key(|pod| rank(pod, together[pod.spec.node_name.as_str()]));
    let (victims, kept) = order.split_at(surplus.min(REPLICA_BATCH_MAX));
    let mut txn = if active.len() < REPLICA_BATCH_MAX { pods::guard_kept(kept) } else { Txn::new() };
    let mut deleted = Vec::new();
    for pod in victims {
        let how = mechi_model::api::change::Deletion::default();
        let Ok(Some(more)) = mechi_model::api::change::delete(pod, &how, now.time) else { continue };
        if !txn.fits_with(&more.clone().and(write_owner(set, set.status.clone(), Txn::new()))) {
            break;
        }
        deleted.push(pod.metadata.name.clone());
        txn = txn.and(more);
    }
    if deleted.is_empty() {
        return;
    }
    let left: Vec<&Stored<Pod>> = order.iter().copied().filter(|pod| !deleted.contains(&pod.metadata.name)).collect();
    let status = status(set, &left, 0, now, plan);
    plan.txns.push(write_owner(set, status, txn));
    for name in deleted {
        plan.event(false, "SuccessfulDelete", format!("Deleted pod: {name}"));
    }
}

/// The order of deletion, as in Kubernetes: unbound, pending, not ready, lowest deletion cost, on a node with most
/// others, ready for the shortest time, most restarts, newest.
fn rank(pod: &Pod, together: usize) -> impl Ord + use<> {
    let phase = match pod.status.phase.as_str() {
        "Pending" => 0,
        "Running" => 2,
        _ => 1,
    };
    let cost = pod.metadata.annotations.get("controller.kubernetes.io/pod-deletion-cost");
    let ready_since = std::cmp::Reverse(pod.ready_since());
    let created = std::cmp::Reverse(pod.metadata.creation_timestamp);
    (
        !pod.spec.node_name.is_empty(),
        phase,
        pod.is_ready(),
        cost.and_then(|cost| cost.parse::<i32>().ok()).unwrap_or(0),
        std::cmp::Reverse(together),
        ready_since,
        std::cmp::Reverse(pod.restarts()),
        created,
        pod.metadata.name.clone(),
    )
}

/// The status, with `more` pods that this transaction creates. Requeues the ReplicaSet for the time at which the next
/// pod becomes available.
fn status(set: &ReplicaSet, active: &[&Stored<Pod>], more: i32, now: Now, plan: &mut Plan) -> ReplicaSetStatus {
    let count = |counts: &dyn Fn(&Pod) -> bool| active.iter().filter(|pod| counts(pod)).count() as i32;
    let labels = &set.spec.template.metadata.labels;
    let has_all = |pod: &Pod| labels.iter().all(|(name, value)| pod.metadata.labels.get(name) == Some(value));
    let available_from =
        |pod: &Pod| pod.ready_since().map(|since| Time(since.0 + i64::from(set.spec.min_ready_seconds)));
    let available =
        |pod: &Pod| available_from(pod).is_some_and(|from| from <= now.time || set.spec.min_ready_seconds == 0);
    let next = active.iter().filter(|pod| !available(pod)).filter_map(|pod| available_from(pod)).min();
    if let Some(next) = next {
        plan.requeue_at(now.ms_at(next));
    }
    let mut status = ReplicaSetStatus {
        replicas: active.len() as i32 + more,
        fully_labeled_replicas: count(&has_all) + more,
        ready_replicas: count(&Pod::is_ready),
        available_replicas: count(&available),
        observed_generation: set.metadata.generation,
        conditions: set.status.conditions.clone(),
        extra: set.status.extra.clone(),
    };
    let failed =
        status.conditions.iter().any(|condition| condition.r#type == REPLICA_FAILURE && condition.status == "True");
    if failed && more > 0 {
        let condition =
            Condition { r#type: REPLICA_FAILURE.to_owned(), status: "False".to_owned(), ..Default::default() };
        set_condition(&mut status.conditions, condition, now.time);
    }
    status
}

#[cfg(test)]
mod tests;
