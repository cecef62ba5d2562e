//! The Deployment controller: replaces the pods of an old template by those of a new one, within the bounds of the
//! strategy.
//!
//! A Deployment has one ReplicaSet for each template. A rollout is a series of steps, each of which scales the new
//! ReplicaSet up or old ones down. The controller writes ReplicaSets, and the Deployment's status and revision. It
//! never writes a pod.
//!
//! # Stale caches and crashes
//!
//! Each step changes the ReplicaSets and the Deployment in one transaction, and any write of one of its ReplicaSets
//! touches its [stamp](mechi_model::stamps). So no reader sees half a step, and if two controllers plan the same step,
//! only one can commit it. The sizes of the ReplicaSets are the whole state of a rollout, so it goes on after a crash.

mod annotations;
mod replica_sets;
mod strategy;
mod status;

pub use annotations::REVISION;
pub use replica_sets::{HASH_LABEL, undo};
pub use strategy::bounds;

use super::{Now, Plan, has_room, pods};
use mechi_model::cache::Cache;
use mechi_model::client::change::{self, Deletion};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::HISTORY_BATCH_MAX;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::selector::LabelSelector;
use mechi_model::types::workload::{Deployment, ReplicaSet};
use mechi_model::writes;
use replica_sets::ReplicaSets;
use strategy::Resize;

/// The default of `revisionHistoryLimit`.
const DEFAULT_HISTORY_LIMIT: i32 = 10;

/// Reconciles a Deployment.
pub fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    super::reconciler::recorded(cache, now, |cache| decide(cache, key, now)).0
}

pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let Some(deployment) = cache.get::<Deployment>(key.namespace(), key.name()) else {
        return Plan::default();
    };
    let sets = ReplicaSets::of(cache, deployment);
    let is_terminating = deployment.metadata.is_terminating();

    let mut step = RolloutStep::new(cache, deployment, &sets, now);
    if !is_terminating {
        step.advance();
    }
    let mut plan = step.finish();

    if plan.is_empty() && !is_terminating {
        let deletions = trim_history(&sets, deployment, now);
        if !deletions.is_empty() {
            plan.txns.push(deletions);
        }
    }
    plan
}

/// One step of a rollout, with the writes that it has collected so far.
struct RolloutStep<'a> {
    cache: &'a Cache,
    now: Now,
    /// The Deployment as it was read.
    deployment: &'a Stored<Deployment>,
    sets: &'a ReplicaSets<'a>,
    /// The Deployment as it will be written.
    updated: Deployment,
    /// The writes of ReplicaSets.
    txn: Txn,
    plan: Plan,
}

impl<'a> RolloutStep<'a> {
    fn new(cache: &'a Cache, deployment: &'a Stored<Deployment>, sets: &'a ReplicaSets<'a>, now: Now) -> Self {
        Self { cache, now, deployment, sets, updated: deployment.to_object(), txn: Txn::new(), plan: Plan::default() }
    }

    /// Takes the first action that is needed: adopting or releasing ReplicaSets, creating or updating the new
    /// ReplicaSet, or scaling.
    fn advance(&mut self) {
        // A change of ownership ends the step, so that the next step counts the right ReplicaSets.
        self.claim_replica_sets();
        if !self.txn.is_empty() {
            return;
        }

        if let Some(new_set) = self.sets.new {
            if self.update_new_set(new_set) {
                return;
            }
            annotations::copy_revision(new_set, &mut self.updated);
        } else if !self.deployment.spec.paused {
            return self.create_new_set();
        }

        // A paused Deployment advances no rollout, but still follows its `replicas`.
        self.resize(&strategy::next_sizes(self.cache, self.sets, self.deployment));
    }

    /// Adopts orphaned ReplicaSets that match the selector, and releases owned ones that no longer match.
    fn claim_replica_sets(&mut self) {
        let label = self.deployment.spec.selector.as_ref().and_then(LabelSelector::required_label);
        let orphans = self.cache.orphans::<ReplicaSet>(&self.deployment.metadata.namespace, label);
        for set in self.sets.all().chain(orphans) {
            let Some(claimed) = replica_sets::with_new_owners(set, self.deployment) else { continue };
            if !self.write_set(set, &claimed) {
                return;
            }
        }
    }

    /// Returns whether the step writes the new ReplicaSet.
    fn update_new_set(&mut self, new_set: &Stored<ReplicaSet>) -> bool {
        let Some(updated) = self.sets.updated_new_set(new_set, self.deployment) else { return false };
        self.write_set(new_set, &updated)
    }

    fn create_new_set(&mut self) {
        let deployment = self.deployment;
        if pods::active_namespace(self.cache, &deployment.metadata.namespace).is_none() {
            return;
        }
        let size = strategy::initial_size(self.sets, deployment);
        let Some(set) = replica_sets::new_set(self.cache, self.sets, deployment, size, self.now.time) else { return };

        let key = set.key();
        if self.cache.object(&key).is_some() {
            // Another object has this name. The collision count is part of the hash, so raising it gives the next step
            // a different name.
            let collision_count = self.updated.status.collision_count.get_or_insert(0);
            *collision_count = collision_count.checked_add(1).unwrap_or(0);
            return;
        }

        self.txn = writes::put(None, Some(&set));
        annotations::copy_revision(&set, &mut self.updated);
        self.report_scaling(&set, 0, size);
    }

    fn resize(&mut self, resizes: &[Resize<'_>]) {
        for resize in resizes {
            self.scale(resize.set, resize.replicas);
        }
    }

    /// Scales a ReplicaSet. If the transaction would become too large, a later step does it.
    fn scale(&mut self, set: &Stored<ReplicaSet>, replicas: i32) {
        let mut scaled = set.to_object();
        scaled.spec.replicas = Some(replicas);
        if scaled.spec != set.spec {
            scaled.metadata.generation += 1;
        }
        annotations::record_deployment_size(&mut scaled, self.deployment);

        if self.write_set(set, &scaled) {
            self.report_scaling(set, set.desired_replicas(), replicas);
        }
    }

    fn report_scaling(&mut self, set: &ReplicaSet, from: i32, to: i32) {
        if from != to {
            let direction = if to > from { "up" } else { "down" };
            let message = format!("Scaled {direction} replica set {} from {from} to {to}", set.metadata.name);
            self.plan.report("ScalingReplicaSet", message);
        }
    }

    /// Replaces a ReplicaSet if that leaves room in the transaction for the Deployment. Returns whether it did.
    fn write_set(&mut self, old: &Stored<ReplicaSet>, updated: &ReplicaSet) -> bool {
        let write = writes::put(Some(old), Some(updated));
        let fits = has_room(&self.txn, &write, self.updated.to_stored().len());
        if fits {
            self.txn = std::mem::take(&mut self.txn).and(write);
        }
        fits
    }

    /// Adds the Deployment with its new status to the transaction, if it changes.
    fn finish(mut self) -> Plan {
        self.updated.status = status::compute(self.sets, &self.updated, self.now, &mut self.plan);
        if self.updated.to_stored() != self.deployment.to_stored() {
            self.txn = self.txn.and(writes::put(Some(self.deployment), Some(&self.updated)));
        }

        if !self.txn.is_empty() {
            self.plan.txns.push(self.txn);
        }
        self.plan
    }
}

/// Deletes the old ReplicaSets beyond `revisionHistoryLimit`, except those that still have pods.
fn trim_history(sets: &ReplicaSets<'_>, deployment: &Deployment, now: Now) -> Txn {
    let limit = deployment.spec.revision_history_limit.unwrap_or(DEFAULT_HISTORY_LIMIT);
    let mut history: Vec<_> = sets.old.iter().copied().filter(|set| !set.metadata.is_terminating()).collect();
    history.sort_by_key(|set| annotations::revision(set));
    let surplus = history.len().saturating_sub(usize::try_from(limit).unwrap_or(0));

    // A status of an older generation may not count all pods.
    let removable = history[..surplus]
        .iter()
        .filter(|set| replica_sets::is_empty(set) && set.status.observed_generation >= set.metadata.generation);

    let mut txn = Txn::new();
    for set in removable.take(HISTORY_BATCH_MAX) {
        if let Ok(Some(deletion)) = change::delete(set, &Deletion::default(), now.time) {
            txn = txn.and(deletion);
        }
    }
    txn
}
