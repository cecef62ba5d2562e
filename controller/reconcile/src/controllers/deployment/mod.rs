//! The Deployment controller: replaces the pods of an old template by those of a new one, within the bounds of the
//! strategy.
//!
//! In reading order: `sets` (a Deployment's ReplicaSets, and which is the new one), `rolling` (how many pods each may
//! have), `status`, and here the reconciler.
//!
//! Each step changes ReplicaSets and the Deployment's status in one transaction, which guards the Deployment and every
//! ReplicaSet whose numbers were used. So no reader sees half a step, and of two controllers only one can take it.

mod sets;
mod rolling;
mod status;

pub use rolling::bounds;
pub use sets::{HASH_LABEL, REVISION, undo};

use super::{Now, Plan};
use mechi_model::api::change::{Deletion, seen};
use mechi_model::cache::Cache;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::{HISTORY_BATCH_MAX, HISTORY_GUARDS_MAX};
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::workload::{Deployment, ReplicaSet};
use sets::Sets;

/// Reconciles a Deployment.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let mut plan = Plan::default();
    let Some(deployment) = cache.get::<Deployment>(key.namespace(), key.name()) else {
        return plan;
    };
    let sets = Sets::of(cache, deployment);
    let mut step = Step { deployment, txn: Txn::new(), new: deployment.to_object() };
    if !deployment.metadata.is_terminating() {
        advance(cache, &sets, &mut step, now, &mut plan);
    }
    status::fill_in(&sets, &mut step.new, now, &mut plan);
    let stored = step.new.to_stored();
    if !step.txn.is_empty() || stored != deployment.to_stored() {
        let write = step.write_deployment();
        plan.txns.push(step.txn.and(write));
    } else if !deployment.metadata.is_terminating() {
        clean_up(&sets, deployment, now, &mut plan);
    }
    plan
}

/// The writes of one step.
struct Step<'a> {
    deployment: &'a Stored<Deployment>,
    /// The changes of ReplicaSets, and all guards.
    txn: Txn,
    /// The Deployment with its new status.
    new: Deployment,
}

impl Step<'_> {
    /// Scales a ReplicaSet. If the transaction would become too large, a later step does it.
    fn scale(&mut self, set: &Stored<ReplicaSet>, replicas: i32, plan: &mut Plan) {
        let mut new = set.to_object();
        let old = set.desired_replicas();
        sets::annotate_size(&mut new, self.deployment);
        new.spec.replicas = Some(replicas);
        if new.spec != set.spec {
            new.metadata.generation += 1;
        }
        let more = Txn::new().guard(seen(set)).put(set.key().to_string(), new.to_stored());
        if !self.txn.fits_with(&more.clone().and(self.write_deployment())) {
            return self.guard_unchanged(set);
        }
        self.txn = std::mem::take(&mut self.txn).and(more);
        if replicas != old {
            let way = if replicas > old { "up" } else { "down" };
            let name = &set.metadata.name;
            plan.event(false, "ScalingReplicaSet", format!("Scaled {way} replica set {name} from {old} to {replicas}"));
        }
    }

    /// Guards that a ReplicaSet did not change since it was read. Of the ReplicaSets without pods, as many are guarded
    /// as fit into the transaction.
    fn guard_unchanged(&mut self, set: &Stored<ReplicaSet>) {
        let is_done = set.desired_replicas() == 0 && set.status.replicas == 0;
        if !is_done || self.txn.guards().len() < HISTORY_GUARDS_MAX {
            self.txn = std::mem::take(&mut self.txn).guard(seen(set));
        }
    }

    /// Writes the Deployment, guarded by its version.
    fn write_deployment(&self) -> Txn {
        let deployment = self.deployment;
        Txn::new().guard(seen(deployment)).put(deployment.key().to_string(), self.new.to_stored())
    }
}

fn advance(cache: &Cache, sets: &Sets<'_>, step: &mut Step<'_>, now: Now, plan: &mut Plan) {
    let deployment = step.deployment;
    if !deployment.spec.paused && sets.new.is_none() {
        return match sets::create(cache, sets, deployment, now) {
            sets::Creation::New(set, txn) => {
                let name = &set.metadata.name;
                if let count @ 1.. = set.desired_replicas() {
                    plan.event(false, "ScalingReplicaSet", format!("Scaled up replica set {name} from 0 to {count}"));
                }
                sets::set_revision(&mut step.new, &set);
                sets.all().for_each(|set| step.guard_unchanged(set));
                step.txn = std::mem::take(&mut step.txn).and(txn);
            }
            sets::Creation::NameTaken => {
                // Another object has the name: the collision count changes the next hash.
                let collisions = step.new.status.collision_count.get_or_insert(0);
                *collisions = collisions.checked_add(1).unwrap_or(0);
            }
            sets::Creation::NotNow => {}
        };
    }
    if let Some(new) = sets.new.filter(|_| !deployment.spec.paused) {
        if let Some(txn) = sets::renew_revision(sets, new) {
            step.txn = std::mem::take(&mut step.txn).and(txn);
            return;
        }
        sets::set_revision(&mut step.new, new);
    }
    let mut changes = if sets.is_scaled() || deployment.spec.paused {
        rolling::proportion(sets, deployment)
    } else if deployment.spec.strategy.r#type == "Recreate" {
        rolling::recreate(cache, sets, deployment)
    } else {
        rolling::step(sets, deployment)
    };
    // A ReplicaSet that has its size already is written only when its annotations must record the Deployment's new
    // size.
    if !sets.is_scaled() {
        changes.retain(|(set, replicas)| set.desired_replicas() != *replicas);
    }
    if changes.is_empty() {
        return;
    }
    let changed = |set: &Stored<ReplicaSet>| changes.iter().any(|(other, _)| other.created == set.created);
    sets.all().filter(|set| !changed(set)).for_each(|set| step.guard_unchanged(set));
    for (set, replicas) in &changes {
        step.scale(set, *replicas, plan);
    }
}

/// Deletes old ReplicaSets beyond `revisionHistoryLimit`.
fn clean_up(sets: &Sets<'_>, deployment: &Deployment, now: Now, plan: &mut Plan) {
    let kept = usize::try_from(deployment.spec.revision_history_limit.unwrap_or(10)).unwrap_or(0);
    let is_done = |set: &&Stored<ReplicaSet>| {
        set.desired_replicas() == 0
            && set.status.replicas == 0
            && set.status.observed_generation >= set.metadata.generation
    };
    let mut old: Vec<&Stored<ReplicaSet>> =
        sets.old.iter().copied().filter(|set| !set.metadata.is_terminating()).collect();
    let surplus = old.len().saturating_sub(kept);
    old.sort_by_key(|set| sets::revision(set));
    let gone = old.into_iter().take(surplus).filter(is_done).take(HISTORY_BATCH_MAX);
    let mut txn = Txn::new();
    for set in gone {
        if let Ok(Some(more)) = mechi_model::api::change::delete(set, &Deletion::default(), now.time) {
            txn = txn.and(more);
        }
    }
    if !txn.is_empty() {
        plan.txns.push(txn);
    }
}
