//! The DaemonSet controller: keeps one pod on each node that its template fits.
//!
//! It writes pods, revisions and the set's status. It binds no pod itself: an affinity pins each pod to its node, and
//! the scheduler binds it.
//!
//! # Stale caches and crashes
//!
//! Reading the pods guards their stamp, so two controllers cannot both create a pod for one node. The list of nodes
//! only advises: if the cache is stale and a pod is made for a node that is gone or no longer fits, the scheduler does
//! not bind it, and a later step deletes it.

use super::fields;
use super::pods::{count_or_percentage, label, replaceable_from};
use super::revision_history::{History, REVISION_LABEL};
use super::step::Step;
use super::{Now, Plan};
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::types::node::Node;
use mechi_model::types::placement::{matches_node, pinned_node, untolerated};
use mechi_model::types::pod::{Pod, PodSpec};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The taints that every daemon tolerates, with their effects.
const TOLERATED_TAINTS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

const NODE_SELECTOR_TERMS: &str =
    "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
const MAX_SURGE: &str = "spec.updateStrategy.rollingUpdate.maxSurge";
const MAX_UNAVAILABLE: &str = "spec.updateStrategy.rollingUpdate.maxUnavailable";

/// Reconciles a DaemonSet.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::run(cache, key, now, reconcile_set)
}

fn reconcile_set(step: &mut Step<'_>) {
    if !step.owner.is_terminating() {
        step.claim_pods(|_| true);
    }
    let Some(history) = History::sync(step, REVISION_LABEL) else { return };
    let template = pod_template(&step.owner, fields::label(&history.newest, REVISION_LABEL));
    let Some(layout) = Layout::read(step, &template) else { return };

    layout.update_status(step);
    if step.owner.is_terminating() {
        return;
    }

    layout.delete_surplus(step);
    if layout.fill_empty_nodes(step, &template) {
        layout.rolling_update(step, &template);
        step.rely_on_readiness();
    }

    let pods = step.pods();
    history.trim(step, |revision| {
        let hash = &revision.at("metadata.labels")[REVISION_LABEL];
        pods.iter().any(|pod| *hash == label(pod, REVISION_LABEL))
    });
}

/// The node that a pod is bound or pinned to; empty if neither.
pub(crate) fn node_of(pod: &Pod) -> &str {
    if pod.spec.node_name.is_empty() { pinned_node(&pod.spec).unwrap_or_default() } else { &pod.spec.node_name }
}

/// Whether a rolling update starts a node's new pod before it stops the old one.
pub(crate) fn surges(set: &Value) -> bool {
    count_or_percentage(set.at(MAX_SURGE), 1) > 0
}

/// How the pods of a DaemonSet are distributed over the nodes.
#[derive(Default)]
struct Layout<'a> {
    /// The nodes that should have a pod.
    targets: Vec<TargetNode<'a>>,
    /// The pods that should be deleted. Some may be terminating already.
    surplus: Vec<&'a Pod>,
    /// The number of nodes that have a pod, but would not get a new one.
    misscheduled: usize,
}

/// A node that should have a pod.
struct TargetNode<'a> {
    name: &'a str,
    /// Whether it has any pod, even a terminating one.
    has_pod: bool,
    /// Whether the node has a pod that has ended but is not yet removed.
    has_ended_pod: bool,
    /// The active pod to keep on the node, if it has the newest revision.
    new_pod: Option<&'a Pod>,
    /// The active pod to keep on the node, if it has an older revision. A node has both pods only during a surge.
    old_pod: Option<&'a Pod>,
}

impl<'a> Layout<'a> {
    /// `None` if the template cannot be parsed.
    fn read(step: &mut Step<'a>, template: &Value) -> Option<Self> {
        let spec = PodSpec::deserialize(&template["spec"]).ok()?;
        let newest_hash = fields::label(template, REVISION_LABEL);
        let mut pods_by_node = pods_by_node(step);

        let mut layout = Self::default();
        for node in step.cache.all::<Node>() {
            let pods = pods_by_node.remove(node.metadata.name.as_str()).unwrap_or_default();
            if fits(&spec, node, &["NoSchedule", "NoExecute"]) {
                layout.add_target(step, &node.metadata.name, &pods, newest_hash);
            } else if !pods.is_empty() {
                // A NoSchedule taint keeps new pods away, but lets running ones stay.
                let may_stay = fits(&spec, node, &["NoExecute"]);
                let leaving = pods.iter().filter(|pod| !may_stay || pod.has_ended() || pod.spec.node_name.is_empty());
                layout.surplus.extend(leaving);
                layout.misscheduled += 1;
            }
        }

        // The nodes of the remaining pods do not exist.
        layout.surplus.extend(pods_by_node.into_values().flatten());
        Some(layout)
    }

    /// Chooses the pods that stay on a node that should have one. The others are surplus.
    fn add_target(&mut self, step: &mut Step<'_>, name: &'a str, pods: &[&'a Pod], newest_hash: &str) {
        let mut target = TargetNode {
            name,
            has_pod: !pods.is_empty(),
            has_ended_pod: pods.iter().any(|pod| pod.has_ended()),
            new_pod: None,
            old_pod: None,
        };

        for &pod in pods.iter().filter(|pod| !pod.metadata.is_terminating()) {
            if pod.has_ended() {
                if step.has_reached(replaceable_from(pod)) {
                    self.surplus.push(pod);
                }
                continue;
            }

            let is_full = target.new_pod.or(target.old_pod).is_some() && !surges(&step.owner);
            let is_new = label(pod, REVISION_LABEL) == newest_hash;
            let slot = if is_new { &mut target.new_pod } else { &mut target.old_pod };
            if is_full || slot.is_some() {
                self.surplus.push(pod);
            } else {
                *slot = Some(pod);
            }
        }
        self.targets.push(target);
    }

    fn delete_surplus(&self, step: &mut Step<'_>) {
        for pod in self.surplus.iter().filter(|pod| !pod.metadata.is_terminating()) {
            if !step.delete_pod(pod) {
                return;
            }
        }
    }

    /// Creates a pod for each node that has none. Returns whether the step has created them all.
    fn fill_empty_nodes(&self, step: &mut Step<'_>, template: &Value) -> bool {
        for (position, node) in self.targets.iter().enumerate() {
            if !node.has_pod && !step.create_pod(new_pod(step, template, node.name, position)) {
                return false;
            }
        }
        true
    }

    /// Replaces old pods, unless the step has other work.
    fn rolling_update(&self, step: &mut Step<'_>, template: &Value) {
        if step.has_writes() || step.owner.text("spec.updateStrategy.type") == "OnDelete" {
            return;
        }
        if surges(&step.owner) {
            self.update_with_surge(step, template);
        } else {
            self.update_in_place(step);
        }
    }

    /// Deletes old pods, as far as `maxUnavailable` allows. A later step fills their nodes again.
    fn update_in_place(&self, step: &mut Step<'_>) {
        let mut budget = self.node_limit(step, MAX_UNAVAILABLE);
        for node in &self.targets {
            assert!(node.new_pod.is_none() || node.old_pod.is_none(), "without a surge, {} keeps one pod", node.name);
            if !node.new_pod.or(node.old_pod).is_some_and(|pod| step.is_available(pod)) {
                budget -= 1;
            }
        }

        for old_pod in self.targets.iter().filter_map(|node| node.old_pod) {
            // Replacing a pod that is unavailable anyway costs nothing.
            if step.is_available(old_pod) {
                if budget <= 0 {
                    continue;
                }
                budget -= 1;
            }
            if !step.delete_pod(old_pod) {
                return;
            }
        }
    }

    /// Starts new pods beside old ones, as far as `maxSurge` allows, and deletes each old pod once it is not needed.
    fn update_with_surge(&self, step: &mut Step<'_>, template: &Value) {
        let is_surging =
            |node: &&TargetNode<'_>| node.old_pod.is_some() && (node.new_pod.is_some() || node.has_ended_pod);
        let mut budget = self.node_limit(step, MAX_SURGE) - self.targets.iter().filter(is_surging).count() as i64;

        for (position, node) in self.targets.iter().enumerate() {
            let Some(old_pod) = node.old_pod else { continue };
            let is_old_available = step.is_available(old_pod);

            if let Some(new_pod) = node.new_pod {
                let is_old_needed = is_old_available && !step.is_available(new_pod);
                if !is_old_needed && !step.delete_pod(old_pod) {
                    return;
                }
                continue;
            }

            // If the node's new pod has ended, wait until it is removed before creating another.
            if node.has_ended_pod {
                continue;
            }
            // Replacing a pod that is unavailable anyway costs nothing.
            if is_old_available {
                if budget <= 0 {
                    continue;
                }
                budget -= 1;
            }
            if !step.create_pod(new_pod(step, template, node.name, position)) {
                return;
            }
        }
    }

    /// The number of nodes that the field at `path` lets a rolling update work on at once.
    fn node_limit(&self, step: &Step<'_>, path: &str) -> i64 {
        count_or_percentage(step.owner.at(path), self.targets.len() as i64).max(1)
    }

    fn update_status(&self, step: &mut Step<'_>) {
        let desired = self.targets.len();
        let scheduled = self.targets.iter().filter(|node| node.has_pod).count();
        let updated = self.targets.iter().filter(|node| node.new_pod.is_some() && node.old_pod.is_none()).count();

        // While a node has both pods, the old pod decides whether the node counts as ready and available.
        let serving: Vec<&Pod> = self.targets.iter().filter_map(|node| node.old_pod.or(node.new_pod)).collect();
        let ready = serving.iter().filter(|pod| pod.is_ready()).count();
        let available = serving.iter().filter(|pod| step.is_available(pod)).count();

        let set = &mut step.updated_owner;
        set.set("status.observedGeneration", step.owner.int("metadata.generation"));
        set.set("status.desiredNumberScheduled", desired);
        set.set("status.currentNumberScheduled", scheduled);
        set.set("status.updatedNumberScheduled", updated);
        set.set("status.numberMisscheduled", self.misscheduled);
        set.set("status.numberReady", ready);
        set.set("status.numberAvailable", available);
        set.set("status.numberUnavailable", desired - available);
    }
}

/// The set's pods by node. On each node, the pod that should stay comes first: bound pods sort before unbound ones, and
/// older before newer.
fn pods_by_node<'a>(step: &Step<'a>) -> BTreeMap<&'a str, Vec<&'a Pod>> {
    let mut pods = step.pods();
    pods.sort_by_key(|pod| (pod.spec.node_name.is_empty(), pod.created));

    let mut by_node = BTreeMap::<&str, Vec<&Pod>>::new();
    for pod in pods {
        by_node.entry(node_of(pod)).or_default().push(pod);
    }
    by_node
}

/// Whether a pod selects a node, and tolerates its taints with these effects.
fn fits(spec: &PodSpec, node: &Node, effects: &[&str]) -> bool {
    (spec.node_name.is_empty() || spec.node_name == node.metadata.name)
        && matches_node(spec, node)
        && untolerated(spec, node, effects).next().is_none()
}

/// The set's template, with the tolerations of a daemon and the labels of its revision.
fn pod_template(set: &Value, hash: &str) -> Value {
    let mut template = set.at("spec.template").clone();

    for (key, effect) in TOLERATED_TAINTS {
        tolerate(&mut template, key, effect);
    }
    if template.is("spec.hostNetwork") {
        tolerate(&mut template, "node.kubernetes.io/network-unavailable", "NoSchedule");
    }

    fields::set_label(&mut template, REVISION_LABEL, hash);
    if let Ok(generation) = fields::annotation(set, "deprecated.daemonset.template.generation").parse::<u64>() {
        fields::set_label(&mut template, "pod-template-generation", generation.to_string());
    }
    template
}

fn tolerate(template: &mut Value, key: &str, effect: &str) {
    let toleration = json!({"key": key, "operator": "Exists", "effect": effect});
    if !template.items("spec.tolerations").contains(&toleration) {
        template.push("spec.tolerations", toleration);
    }
}

/// A pod that is pinned to a node. Its name is derived from `position`, which must differ for each pod of a step.
fn new_pod(step: &Step<'_>, template: &Value, node_name: &str, position: usize) -> Value {
    let prefix = format!("{}-", step.owner.name());
    let mut pod = step.instantiate(template, &step.generate_pod_name(&prefix, position));
    pod.set("metadata.generateName", prefix);

    let only_this_node = json!({"key": "metadata.name", "operator": "In", "values": [node_name]});
    pod.set("spec.nodeName", Value::Null);
    pod.set(NODE_SELECTOR_TERMS, json!([{"matchFields": [only_this_node]}]));
    pod
}
