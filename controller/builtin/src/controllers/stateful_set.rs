//! The StatefulSet controller: keeps one pod and its claims for each ordinal.
//!
//! It writes pods, claims, revisions and the set's status. One reconcile goes through these phases, and usually ends
//! with the first that has work to do:
//!
//! 1. It adopts and releases pods, and records the template as a revision.
//! 2. It makes the set own its claims, or releases them, as the retention policy says.
//! 3. It creates missing pods from the lowest ordinal up, and deletes surplus ones from the highest down.
//! 4. It deletes outdated pods, which the next reconcile creates again from the new template.
//!
//! # Stale caches and crashes
//!
//! A pod's name is its identity, and the store holds only one pod of a name. The controller never deletes a pod by
//! force, so a successor is created only once the node has stopped the old pod, or a user has deleted it by force. A
//! claim is created no later than its pod, so a crash never leaves a pod without its claims. Existing claims only
//! advise, since a large set has more than a transaction can guard.

use super::fields::{self, OWNERS};
use super::pods::{count_or_percentage, label, replaceable_from};
use super::revision_history::{self, History, REVISION_LABEL};
use super::step::Step;
use super::{Now, Plan};
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules::resources::CLAIMS;
use mechi_model::types::pod::Pod;
use mechi_model::writes::retain;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::Range;

/// Reconciles a StatefulSet.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::run(cache, key, now, reconcile_set)
}

fn reconcile_set(step: &mut Step<'_>) {
    let object = step.owner;
    if !object.is_terminating() {
        step.claim_pods(|pod| ordinal(object.name(), pod).is_some());
    }
    let Some(history) = History::sync(step, "controller.kubernetes.io/hash") else { return };

    let set = StatefulSet::read(step, &history);
    set.update_status(step);
    if object.is_terminating() {
        return;
    }

    set.sync_claim_owners(step);
    set.advance(step);
    history.trim(step, |revision| set.uses_revision(revision.name()));
}

/// Parses the ordinal from a pod name of the form `<set_name>-<ordinal>`.
pub(crate) fn ordinal(set_name: &str, pod: &Pod) -> Option<i64> {
    let digits = pod.metadata.name.strip_prefix(set_name)?.strip_prefix('-')?;
    let number: u32 = digits.parse().ok()?;
    // `web-01` is not the pod `web-1`.
    (number.to_string() == digits).then_some(number.into())
}

/// A StatefulSet with its pods and revisions, as the cache has them.
struct StatefulSet<'a> {
    object: View<'a>,
    /// Its pods by ordinal, including terminating ones.
    pods: BTreeMap<i64, &'a Pod>,
    /// The ordinals that should have a pod.
    desired: Range<i64>,
    /// Pods below this ordinal keep the current revision.
    partition: i64,
    /// The revision that all pods had before the rollout.
    current_revision: View<'a>,
    /// The revision of the template.
    update_revision: View<'a>,
}

/// Whether the next phase may begin in this step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PhaseOutcome {
    Done,
    Blocked,
}

/// The state of one desired ordinal after this step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OrdinalState {
    Available,
    /// Its pod is not available yet, or is being replaced.
    Pending,
    /// The step could not create its pod, so it tries no further ordinals.
    NotCreated,
}

impl<'a> StatefulSet<'a> {
    fn read(step: &Step<'a>, history: &History<'a>) -> Self {
        let object = step.owner;
        let pods = step.pods().into_iter().filter_map(|pod| Some((ordinal(object.name(), pod)?, &**pod))).collect();
        let first = object.int("spec.ordinals.start");

        Self {
            object,
            pods,
            desired: first..first + object.int("spec.replicas"),
            partition: first + object.int("spec.updateStrategy.rollingUpdate.partition"),
            current_revision: history.find(object.text("status.currentRevision")).unwrap_or(history.newest),
            update_revision: history.newest,
        }
    }

    /// Whether each pod waits for the one before it.
    fn is_ordered(&self) -> bool {
        self.object.text("spec.podManagementPolicy") != "Parallel"
    }

    fn uses_revision(&self, name: &str) -> bool {
        name == self.current_revision.name() || self.pods.values().any(|pod| label(pod, REVISION_LABEL) == name)
    }

    /// Scales the set, or else takes one step of its rolling update.
    fn advance(&self, step: &mut Step<'_>) {
        if step.has_writes() || self.scale_up(step) == PhaseOutcome::Blocked {
            return;
        }
        if self.scale_down(step) == PhaseOutcome::Blocked || step.has_writes() {
            return;
        }
        self.rolling_update(step);
        step.rely_on_readiness();
    }

    /// Creates missing pods, the lowest first, and deletes those that have ended.
    fn scale_up(&self, step: &mut Step<'_>) -> PhaseOutcome {
        for ordinal in self.desired.clone() {
            let state = match self.pods.get(&ordinal) {
                Some(pod) => self.maintain_pod(step, ordinal, pod),
                None => self.create_pod(step, ordinal),
            };
            if state == OrdinalState::NotCreated || (state == OrdinalState::Pending && self.is_ordered()) {
                return PhaseOutcome::Blocked;
            }
        }
        PhaseOutcome::Done
    }

    fn create_pod(&self, step: &mut Step<'_>, ordinal: i64) -> OrdinalState {
        if self.has_leaving_claim(step, ordinal) {
            return OrdinalState::Pending;
        }

        let is_created = self.create_claims(step, ordinal) && step.create_pod(self.new_pod(step, ordinal));
        if is_created { OrdinalState::Pending } else { OrdinalState::NotCreated }
    }

    fn maintain_pod(&self, step: &mut Step<'_>, ordinal: i64, pod: &Pod) -> OrdinalState {
        if pod.metadata.is_terminating() {
            return OrdinalState::Pending;
        }
        if pod.has_ended() {
            if step.has_reached(replaceable_from(pod)) {
                step.delete_pod(pod);
            }
            return OrdinalState::Pending;
        }

        // Recreate any missing claim of an unbound pod, which could otherwise never be scheduled.
        if pod.spec.node_name.is_empty() {
            self.create_claims(step, ordinal);
        }
        if step.is_available(pod) { OrdinalState::Available } else { OrdinalState::Pending }
    }

    /// Deletes surplus pods, the highest first.
    fn scale_down(&self, step: &mut Step<'_>) -> PhaseOutcome {
        let surplus = self.pods.iter().rev().filter(|(ordinal, _)| !self.desired.contains(ordinal));
        for (&ordinal, pod) in surplus {
            // Delete the claims before the pod: once the pod is gone, nothing shows that they belong to a scaled-down
            // ordinal. A finalizer keeps them for as long as the pod uses them.
            if self.deletes_claims("whenScaled") && !self.delete_claims(step, ordinal) {
                return PhaseOutcome::Blocked;
            }

            let is_deleted = pod.metadata.is_terminating() || step.delete_pod(pod);
            if !is_deleted || self.is_ordered() {
                return PhaseOutcome::Blocked;
            }
        }
        PhaseOutcome::Done
    }

    /// Deletes outdated pods, the highest first, as far as `maxUnavailable` allows.
    fn rolling_update(&self, step: &mut Step<'_>) {
        if self.object.text("spec.updateStrategy.type") == "OnDelete" {
            return;
        }

        let replicas = self.object.int("spec.replicas");
        let desired_pods = self.pods.range(self.desired.clone());
        let available = desired_pods.clone().filter(|(_, pod)| step.is_available(pod)).count() as i64;
        let unavailable_max =
            count_or_percentage(self.object.at("spec.updateStrategy.rollingUpdate.maxUnavailable"), replicas).max(1);
        let mut budget = unavailable_max - (replicas - available);

        for (&ordinal, pod) in desired_pods.rev() {
            let is_outdated = ordinal >= self.partition && label(pod, REVISION_LABEL) != self.update_revision.name();
            if !is_outdated || !pod.is_active() {
                continue;
            }

            // Deleting a pod that is unavailable anyway costs nothing. So the search goes on without a budget: a lower
            // pod may have used it up, and may need the update to become available.
            if step.is_available(pod) {
                if budget <= 0 {
                    continue;
                }
                budget -= 1;
            }
            if !step.delete_pod(pod) {
                return;
            }
        }
    }

    fn new_pod(&self, step: &Step<'_>, ordinal: i64) -> Value {
        let name = format!("{}-{ordinal}", self.object.name());
        let revision = if ordinal < self.partition { self.current_revision } else { self.update_revision };

        let mut pod = step.instantiate(&revision_history::template(&revision), &name);
        pod.set("metadata.generateName", format!("{}-", self.object.name()));
        pod.set("spec.hostname", name.as_str());
        pod.set("spec.subdomain", self.object.text("spec.serviceName"));
        fields::set_label(&mut pod, REVISION_LABEL, revision.name());
        fields::set_label(&mut pod, "statefulset.kubernetes.io/pod-name", name);
        fields::set_label(&mut pod, "apps.kubernetes.io/pod-index", ordinal.to_string());

        // A claim replaces the template's volume of the same name. As in Kubernetes, the claims come first.
        let mut volumes = Vec::new();
        for template in self.claim_templates() {
            let source = json!({"claimName": self.claim_key(template, ordinal).name()});
            retain(&mut pod, "spec.volumes", |volume| volume["name"] != template.name());
            volumes.push(json!({"name": template.name(), "persistentVolumeClaim": source}));
        }
        if !volumes.is_empty() {
            volumes.extend_from_slice(pod.items("spec.volumes"));
            pod.set("spec.volumes", volumes);
        }
        pod
    }

    fn update_status(&self, step: &mut Step<'_>) {
        let total = self.pods.len();
        let ready = self.pods.values().filter(|pod| pod.is_active() && pod.is_ready()).count();
        let available = self.pods.values().filter(|pod| step.is_available(pod)).count();
        let updated = self.count_pods_of(self.update_revision);

        let replicas = self.object.int("spec.replicas");
        let is_rolled_out = total as i64 == replicas && ready == total && updated == total;
        let current_revision = if is_rolled_out { self.update_revision } else { self.current_revision };

        let set = &mut step.updated_owner;
        set.set("status.observedGeneration", self.object.int("metadata.generation"));
        set.set("status.replicas", total);
        set.set("status.readyReplicas", ready);
        set.set("status.availableReplicas", available);
        set.set("status.currentReplicas", self.count_pods_of(current_revision));
        set.set("status.updatedReplicas", updated);
        set.set("status.currentRevision", current_revision.name());
        set.set("status.updateRevision", self.update_revision.name());
        set.set("status.collisionCount", self.object.int("status.collisionCount"));
    }

    fn count_pods_of(&self, revision: View<'_>) -> usize {
        let live_pods = self.pods.values().filter(|pod| !pod.metadata.is_terminating());
        live_pods.filter(|pod| label(pod, REVISION_LABEL) == revision.name()).count()
    }
}

/// The claims of the ordinals.
impl StatefulSet<'_> {
    fn claim_templates(&self) -> &[Value] {
        self.object.items("spec.volumeClaimTemplates")
    }

    fn claim_key(&self, template: &Value, ordinal: i64) -> ObjectKey {
        let name = format!("{}-{}-{ordinal}", template.name(), self.object.name());
        ObjectKey::of_resource(CLAIMS, self.object.namespace(), &name)
    }

    /// The claims of an ordinal that exist.
    fn claims<'c>(&self, cache: &'c Cache, ordinal: i64) -> impl Iterator<Item = View<'c>> {
        self.claim_templates()
            .iter()
            .filter_map(move |template| cache.advice().view(&self.claim_key(template, ordinal)))
    }

    /// Whether the retention policy deletes claims on an occasion, which is `whenScaled` or `whenDeleted`.
    fn deletes_claims(&self, occasion: &str) -> bool {
        self.object.at("spec.persistentVolumeClaimRetentionPolicy")[occasion] == "Delete"
    }

    /// Whether a claim of this ordinal is terminating, or will be garbage collected because it belongs to a deleted set
    /// of the same name. A new pod must wait until such a claim is gone, since using the claim would block its removal.
    fn has_leaving_claim(&self, step: &Step<'_>, ordinal: i64) -> bool {
        self.claims(step.cache, ordinal).any(|claim| {
            let controller = claim.meta.controller();
            let has_owner_of_same_name =
                controller.is_some_and(|set| set.kind == "StatefulSet" && set.name == self.object.name());
            claim.is_terminating() || (has_owner_of_same_name && !step.controls(claim.meta))
        })
    }

    /// Creates the missing claims of an ordinal. Returns whether all exist after this step.
    fn create_claims(&self, step: &mut Step<'_>, ordinal: i64) -> bool {
        for template in self.claim_templates() {
            let key = self.claim_key(template, ordinal);
            if step.cache.advice().any(&key).is_some() {
                continue;
            }

            let mut claim = step.instantiate(template, key.name());
            if !self.deletes_claims("whenDeleted") {
                claim.set(OWNERS, Value::Null);
            }
            for (name, value) in self.object.entries("spec.selector.matchLabels") {
                fields::set_label(&mut claim, name, value.clone());
            }

            if !step.create(CLAIMS, claim) {
                return false;
            }
            step.plan.report("SuccessfulCreate", format!("Created claim: {}", key.name()));
        }
        true
    }

    /// Deletes the claims of an ordinal. Returns whether all are terminating or gone after this step.
    fn delete_claims(&self, step: &mut Step<'_>, ordinal: i64) -> bool {
        for claim in self.claims(step.cache, ordinal) {
            if !claim.is_terminating() && !step.delete(claim.key) {
                return false;
            }
        }
        true
    }

    /// Adopts the claims if the retention policy deletes them with the set, and otherwise releases them. The garbage
    /// collector deletes adopted claims once the set is gone.
    fn sync_claim_owners(&self, step: &mut Step<'_>) {
        if self.deletes_claims("whenDeleted") {
            self.adopt_claims(step);
        } else {
            self.release_claims(step);
        }
    }

    fn adopt_claims(&self, step: &mut Step<'_>) {
        let reference = step.owner_reference();
        for &ordinal in self.pods.keys() {
            for claim in self.claims(step.cache, ordinal).filter(|claim| claim.meta.controller().is_none()) {
                if !step.edit(claim.key, |claim| fields::set_controller(claim, &reference)) {
                    return;
                }
            }
        }
    }

    fn release_claims(&self, step: &mut Step<'_>) {
        for claim in step.dependents(CLAIMS) {
            if !step.edit(claim.key, |claim| fields::remove_owner(claim, &self.object.meta.uid)) {
                return;
            }
        }
    }
}
