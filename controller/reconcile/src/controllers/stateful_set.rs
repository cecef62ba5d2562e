//! The StatefulSet controller: keeps a pod and its claims for each ordinal.
//!
//! A pod's name is its identity. The controller never deletes a pod by force, so a successor is created only once the
//! node has stopped the old pod, or a user has said so.

use super::pods::{label, replaceable_from, share};
use super::revision_history::{self, HASH};
use super::step::{OWNERS, Step, adopt, put};
use super::{Now, Plan};
use crate::limits::FINALIZER_RECHECK_MS;
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::objects::resources::CLAIMS;
use mechi_model::types::pod::Pod;
use mechi_model::writes::retain;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::Range;

const TEMPLATES: &str = "spec.volumeClaimTemplates";

struct Set<'a> {
    object: View<'a>,
    pods: BTreeMap<i64, &'a Pod>,
    wanted: Range<i64>,
    /// Pods below this ordinal keep the `current` revision.
    partition: i64,
    current: View<'a>,
    update: View<'a>,
}

pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::locking(cache, key, now, |step| {
        let object = step.owner;
        if !object.is_terminating() {
            step.claim_pods(|pod| ordinal(object.name(), pod).is_some());
        }
        let Some((update, revisions)) = revision_history::newest(step, "controller.kubernetes.io/hash") else { return };
        let pods = step.pods().into_iter().filter_map(|pod| Some((ordinal(object.name(), pod)?, &**pod))).collect();
        let current = revisions.iter().find(|one| one.name() == object.text("status.currentRevision"));
        let start = object.int("spec.ordinals.start");
        let set = Set {
            object,
            pods,
            wanted: start..start + object.int("spec.replicas"),
            partition: start + object.int("spec.updateStrategy.rollingUpdate.partition"),
            current: current.copied().unwrap_or(update),
            update,
        };
        set.report(step);
        if object.is_terminating() {
            return;
        }
        set.own_claims(step);
        if !step.writes() && set.scale_up(step) && set.scale_down(step) && !step.writes() {
            set.roll(step);
            step.guard_kept_pods();
        }
        let has_pods = |name: &str| set.pods.values().any(|pod| label(pod, HASH) == name);
        revision_history::trim(step, &revisions, |revision| {
            revision.name() == set.current.name() || has_pods(revision.name())
        });
    })
}

/// The number at the end of a pod's name, if the set would give it that name.
pub(crate) fn ordinal(set: &str, pod: &Pod) -> Option<i64> {
    let digits = pod.metadata.name.strip_prefix(set)?.strip_prefix('-')?;
    digits.parse::<u32>().ok().filter(|number| number.to_string() == digits).map(i64::from)
}

impl Set<'_> {
    fn is_ordered(&self) -> bool {
        self.object.text("spec.podManagementPolicy") != "Parallel"
    }

    fn deletes_claims(&self, when: &str) -> bool {
        self.object.at("spec.persistentVolumeClaimRetentionPolicy")[when] == "Delete"
    }

    fn claim_key(&self, template: &Value, ordinal: i64) -> ObjectKey {
        let name = format!("{}-{}-{ordinal}", template.name(), self.object.name());
        ObjectKey::of_resource(CLAIMS, self.object.namespace(), &name)
    }

    /// Creates missing pods, and deletes those that have ended. Returns whether the next phase may begin.
    fn scale_up(&self, step: &mut Step<'_>) -> bool {
        for ordinal in self.wanted.clone() {
            let is_done = match self.pods.get(&ordinal) {
                None if self.awaits_claim(step, ordinal) => false,
                None if self.create_claims(step, ordinal) && step.create_pod(self.new_pod(step, ordinal)) => false,
                None => return false,
                Some(pod) if pod.metadata.is_terminating() => false,
                Some(pod) if pod.has_ended() => {
                    _ = step.has_reached(replaceable_from(pod)) && step.delete_pod(pod);
                    false
                }
                Some(pod) => {
                    _ = pod.spec.node_name.is_empty() && self.create_claims(step, ordinal);
                    step.is_available(pod)
                }
            };
            if self.is_ordered() && !is_done {
                return false;
            }
        }
        true
    }

    /// Deletes surplus pods, the highest first. Returns whether the next phase may begin.
    fn scale_down(&self, step: &mut Step<'_>) -> bool {
        for (ordinal, pod) in self.pods.iter().rev().filter(|(ordinal, _)| !self.wanted.contains(ordinal)) {
            // A claim stays until no pod uses it. It goes first, since only its pod shows that it was scaled away.
            let templates = self.object.items(TEMPLATES).iter().filter(|_| self.deletes_claims("whenScaled"));
            let claims = templates.filter_map(|template| step.cache.view(&self.claim_key(template, *ordinal)));
            let claims: Vec<View<'_>> = claims.filter(|claim| !claim.is_terminating()).collect();
            let is_deleted = claims.iter().all(|claim| step.delete(claim.key))
                && (pod.metadata.is_terminating() || step.delete_pod(pod));
            if self.is_ordered() || !is_deleted {
                return false;
            }
        }
        true
    }

    /// Deletes outdated pods, the highest first, as far as `maxUnavailable` allows.
    fn roll(&self, step: &mut Step<'_>) {
        if self.object.text("spec.updateStrategy.type") == "OnDelete" {
            return;
        }
        let replicas = self.object.int("spec.replicas");
        let available = self.pods.range(self.wanted.clone()).filter(|(_, pod)| step.is_available(pod)).count() as i64;
        let most = share(self.object.at("spec.updateStrategy.rollingUpdate.maxUnavailable"), replicas).max(1);
        let mut budget = most - (replicas - available);
        let updated = self.pods.range(self.wanted.clone()).rev().filter(|(ordinal, _)| **ordinal >= self.partition);
        for (_, pod) in updated.filter(|(_, pod)| pod.is_active() && label(pod, HASH) != self.update.name()) {
            let cost = i64::from(step.is_available(pod));
            if cost > budget.max(0) || !step.delete_pod(pod) {
                return;
            }
            budget -= cost;
        }
    }

    /// Whether a claim of this ordinal is terminating, or will go with an earlier set of this name. A pod would hold it.
    fn awaits_claim(&self, step: &mut Step<'_>, ordinal: i64) -> bool {
        let mut keys = self.object.items(TEMPLATES).iter().map(|template| self.claim_key(template, ordinal));
        let is_left = |claim: View<'_>| {
            let owner = claim.meta.controller().filter(|_| !step.controls(claim.meta));
            owner.is_some_and(|owner| owner.kind == "StatefulSet" && owner.name == self.object.name())
        };
        let awaits =
            keys.any(|key| step.cache.view(&key).is_some_and(|claim| claim.is_terminating() || is_left(claim)));
        if awaits {
            step.plan.requeue_at(step.now.ms + FINALIZER_RECHECK_MS);
        }
        awaits
    }

    /// Returns whether all claims of an ordinal exist after this step.
    fn create_claims(&self, step: &mut Step<'_>, ordinal: i64) -> bool {
        self.object.items(TEMPLATES).iter().all(|template| {
            let key = self.claim_key(template, ordinal);
            if step.cache.any(&key).is_some() {
                return true;
            }
            let mut claim = step.dependent(template, key.name());
            retain(&mut claim, OWNERS, |_| self.deletes_claims("whenDeleted"));
            for (name, value) in self.object.entries("spec.selector.matchLabels") {
                put(&mut claim, "metadata.labels", name, value.clone());
            }
            let is_created = step.create(CLAIMS, claim);
            step.reported(is_created, "SuccessfulCreate", format!("Created claim: {}", key.name()))
        })
    }

    /// Makes the set the owner of its claims exactly if they are to be deleted with it.
    fn own_claims(&self, step: &mut Step<'_>) {
        let reference = step.reference();
        if !self.deletes_claims("whenDeleted") {
            let release = |claim: &mut Value| retain(claim, OWNERS, |owner| owner["uid"] != reference["uid"]);
            step.dependents(CLAIMS).iter().all(|claim| step.edit(claim.key, release));
            return;
        }
        let (cache, templates) = (step.cache, self.object.items(TEMPLATES));
        let keys = self.pods.keys().flat_map(|ordinal| templates.iter().map(|one| self.claim_key(one, *ordinal)));
        let mut free = keys.filter_map(|key| cache.view(&key)).filter(|claim| claim.meta.controller().is_none());
        free.all(|claim| step.edit(claim.key, |claim| adopt(claim, &reference)));
    }

    fn new_pod(&self, step: &Step<'_>, ordinal: i64) -> Value {
        let name = format!("{}-{ordinal}", self.object.name());
        let revision = if ordinal < self.partition { self.current } else { self.update };
        let mut pod = step.dependent(&revision_history::template(&revision), &name);
        pod.set("metadata.generateName", format!("{}-", self.object.name()));
        pod.set("spec.hostname", &*name);
        pod.set("spec.subdomain", self.object.text("spec.serviceName"));
        put(&mut pod, "metadata.labels", HASH, revision.name());
        put(&mut pod, "metadata.labels", "statefulset.kubernetes.io/pod-name", name);
        put(&mut pod, "metadata.labels", "apps.kubernetes.io/pod-index", ordinal.to_string());
        for template in self.object.items(TEMPLATES) {
            let claim = json!({"claimName": self.claim_key(template, ordinal).name()});
            retain(&mut pod, "spec.volumes", |volume| volume["name"] != template.name());
            pod.push("spec.volumes", json!({"name": template.name(), "persistentVolumeClaim": claim}));
        }
        pod
    }

    fn report(&self, step: &mut Step<'_>) {
        let count = |holds: &dyn Fn(&Pod) -> bool| self.pods.values().filter(|pod| holds(pod)).count();
        let of =
            |revision: View<'_>| count(&|pod| !pod.metadata.is_terminating() && label(pod, HASH) == revision.name());
        let (ready, updated) = (count(&|pod| pod.is_active() && pod.is_ready()), of(self.update));
        let replicas = self.object.int("spec.replicas");
        let is_rolled_out = [self.pods.len(), ready, updated].iter().all(|count| *count as i64 == replicas);
        let current = if is_rolled_out { self.update } else { self.current };
        let available = self.pods.values().filter(|pod| step.is_available(pod)).count();
        let status = json!({
            "observedGeneration": self.object.int("metadata.generation"), "replicas": self.pods.len(),
            "readyReplicas": ready, "availableReplicas": available, "currentReplicas": of(current),
            "updatedReplicas": updated, "currentRevision": current.name(), "updateRevision": self.update.name(),
            "collisionCount": self.object.int("status.collisionCount"),
        });
        status.entries("").for_each(|(name, value)| step.new.set(&format!("status.{name}"), value.clone()));
    }
}
