//! The rules for the dependents of ReplicaSets and Deployments.
//!
//! - S4: when an object is created, its controller exists.
//! - S5: a ReplicaSet that creates pods has no more than it wants.
//! - S6: a Deployment that scales a ReplicaSet up has no more pods than its size and its surge allow.

use super::violations::{Violations, created_object};
use crate::controllers::{deployment, replica_set};
use mechi_model::cache::{Cache, Cached as _, Change, Changes, Object};
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::resource::Stored;
use mechi_model::types::workload::{Deployment, ReplicaSet};
use std::collections::BTreeSet;

/// The controller of a changed object.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Owner<'a> {
    namespace: &'a str,
    name: &'a str,
    uid: &'a str,
}

pub(super) fn check(cache: &Cache, changes: &Changes, violations: &mut Violations) {
    // One revision may change many dependents of an owner. Collect the owners first, so that each is checked once.
    let mut sets_with_new_pods = BTreeSet::new();
    let mut growing_deployments = BTreeSet::new();

    for change in &changes.objects {
        let Some(meta) = change.new.as_ref().and_then(Object::meta) else { continue };
        let Some(controller) = meta.controller() else { continue };
        let is_created = created_object(change).is_some();
        if is_created && change.key.kind.is_namespaced() {
            check_controller_exists(cache, &change.key, meta, violations);
        }

        let owner = Owner { namespace: &meta.namespace, name: &controller.name, uid: &controller.uid };
        if is_created && change.key.kind == Kind::Pod {
            sets_with_new_pods.insert(owner);
        } else if asks_for_more_pods(cache, change) {
            growing_deployments.insert(owner);
        }
    }

    for set in sets_with_new_pods {
        check_no_surplus(cache, &set, violations);
    }
    for deployment in growing_deployments {
        check_surge(cache, &deployment, violations);
    }
}

/// S4: the controller of a new object exists.
fn check_controller_exists(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, violations: &mut Violations) {
    let Some(controller) = meta.controller() else { return };
    let Some(controller_key) = controller.key(&meta.namespace) else { return };

    let exists = cache.object(&controller_key).and_then(Object::meta).is_some_and(|found| found.uid == controller.uid);
    if !exists {
        let text = format!("it is made for {controller_key} with uid {}, which is not there", controller.uid);
        violations.report("S4", key, text);
    }
}

/// Whether a change scales a ReplicaSet up, beyond the number of active pods that it already has.
fn asks_for_more_pods(cache: &Cache, change: &Change) -> bool {
    let Some(set) = change.new.as_ref().and_then(ReplicaSet::of) else { return false };
    let former_size = change.old.as_ref().and_then(ReplicaSet::of).map_or(0, |old| old.desired_replicas());
    set.desired_replicas() > former_size && i64::from(set.desired_replicas()) > active_pods(cache, set)
}

/// S5: a ReplicaSet that has just created pods has no more than it wants.
fn check_no_surplus(cache: &Cache, owner: &Owner<'_>, violations: &mut Violations) {
    let set = cache.get::<ReplicaSet>(owner.namespace, owner.name);
    let Some(set) = set.filter(|set| set.metadata.uid == owner.uid) else { return };

    let active = active_pods(cache, set);
    let desired = set.desired_replicas();
    if active > desired.into() {
        let text = format!("a creation leaves it with {active} active pods, and {desired} are wanted");
        violations.report("S5", &ObjectKey::new(Kind::ReplicaSet, owner.namespace, owner.name), text);
    }
}

/// S6: a Deployment that has just scaled a ReplicaSet up stays within its size plus `maxSurge`.
fn check_surge(cache: &Cache, owner: &Owner<'_>, violations: &mut Violations) {
    let deployment = cache.get::<Deployment>(owner.namespace, owner.name);
    let Some(deployment) = deployment.filter(|deployment| deployment.metadata.uid == owner.uid) else { return };

    // The surplus of a ReplicaSet that was scaled down counts until it is deleted.
    let sets = cache.owned_by::<ReplicaSet>(owner.uid);
    let total: i64 = sets.map(|set| active_pods(cache, set).max(set.desired_replicas().into())).sum();

    let (surge, _) = deployment::bounds(deployment);
    let allowed = i64::from(deployment.desired_replicas()) + i64::from(surge);
    if total > allowed {
        let text = format!("its ReplicaSets have or may have {total} pods, and {allowed} at most are wanted");
        violations.report("S6", &ObjectKey::new(Kind::Deployment, owner.namespace, owner.name), text);
    }
}

fn active_pods(cache: &Cache, set: &Stored<ReplicaSet>) -> i64 {
    replica_set::owned(cache, set).filter(|pod| pod.is_active()).count() as i64
}
