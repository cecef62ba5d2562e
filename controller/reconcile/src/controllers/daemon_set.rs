//! The DaemonSet controller: keeps one pod on each node that its template fits. An affinity pins each pod to its node,
//! and the scheduler binds it.

use super::pods::{label, replaceable_from, share};
use super::revision_history::{self, HASH};
use super::step::{Step, put};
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

/// The taints that every daemon tolerates, without their prefix.
const TOLERATED: [(&str, &str); 6] = [
    ("not-ready", "NoExecute"),
    ("unreachable", "NoExecute"),
    ("disk-pressure", "NoSchedule"),
    ("memory-pressure", "NoSchedule"),
    ("pid-pressure", "NoSchedule"),
    ("unschedulable", "NoSchedule"),
];

const TERMS: &str = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";

/// A node that should have a pod.
struct Place<'a> {
    node: &'a str,
    /// Whether it has any pod, also a terminating one.
    is_taken: bool,
    /// Whether a pod has ended there and is not deleted yet.
    has_ended: bool,
    /// Its oldest active pod of the newest revision, and that of any other.
    new: Option<&'a Pod>,
    old: Option<&'a Pod>,
}

pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::locking(cache, key, now, |step| {
        if !step.owner.is_terminating() {
            step.claim_pods(|_| true);
        }
        let Some((newest, revisions)) = revision_history::newest(step, HASH) else { return };
        let template = with_tolerations(&step.owner, newest.at("metadata.labels")[HASH].text(""));
        let Ok(spec) = PodSpec::deserialize(&template["spec"]) else { return };
        let mut pods = step.pods();
        pods.sort_by_key(|pod| (pod.spec.node_name.is_empty(), pod.created));
        let mut by_node = BTreeMap::<&str, Vec<&Pod>>::new();
        pods.iter().for_each(|pod| by_node.entry(node_of(pod)).or_default().push(pod));
        let (mut places, mut surplus, mut misscheduled) = (Vec::new(), Vec::<&Pod>::new(), 0);
        for node in cache.all::<Node>() {
            let here = by_node.remove(&*node.metadata.name).unwrap_or_default();
            if fits(&spec, node, &["NoSchedule", "NoExecute"]) {
                places.push(place(step, &node.metadata.name, &here, &template, &mut surplus));
                continue;
            }
            misscheduled += usize::from(!here.is_empty());
            let may_stay = fits(&spec, node, &["NoExecute"]);
            surplus.extend(here.iter().filter(|pod| !may_stay || pod.has_ended() || pod.spec.node_name.is_empty()));
        }
        surplus.extend(by_node.into_values().flatten());
        report(step, &places, misscheduled);
        if step.owner.is_terminating() {
            return;
        }
        surplus.iter().filter(|pod| !pod.metadata.is_terminating()).all(|pod| step.delete_pod(pod));
        let mut empty = places.iter().enumerate().filter(|(_, place)| !place.is_taken);
        if empty.all(|(n, place)| step.create_pod(new_pod(step, &template, place.node, n))) {
            roll(step, &places, &template);
            step.guard_kept_pods();
        }
        let has_pods = |hash: &Value| pods.iter().any(|pod| *hash == label(pod, HASH));
        revision_history::trim(step, &revisions, |revision| has_pods(&revision.at("metadata.labels")[HASH]));
    })
}

/// The node that a pod is bound or pinned to; empty if neither.
pub(crate) fn node_of(pod: &Pod) -> &str {
    if pod.spec.node_name.is_empty() { pinned_node(&pod.spec).unwrap_or_default() } else { &pod.spec.node_name }
}

/// Whether a rolling update starts a node's new pod before it stops the old one.
pub(crate) fn surges(set: &Value) -> bool {
    share(set.at("spec.updateStrategy.rollingUpdate.maxSurge"), 1) > 0
}

/// Whether the pods select a node, and tolerate its taints with these effects.
fn fits(spec: &PodSpec, node: &Node, effects: &[&str]) -> bool {
    (spec.node_name.is_empty() || spec.node_name == node.metadata.name)
        && matches_node(spec, node)
        && untolerated(spec, node, effects).next().is_none()
}

fn with_tolerations(set: &Value, hash: &str) -> Value {
    let mut template = set.at("spec.template").clone();
    let on_host = template.is("spec.hostNetwork").then_some(("network-unavailable", "NoSchedule"));
    for (name, effect) in TOLERATED.into_iter().chain(on_host) {
        let toleration = json!({"key": format!("node.kubernetes.io/{name}"), "operator": "Exists", "effect": effect});
        if !template.items("spec.tolerations").contains(&toleration) {
            template.push("spec.tolerations", toleration);
        }
    }
    put(&mut template, "metadata.labels", HASH, hash);
    template
}

/// Chooses the pods that stay on a node, and adds the others to `surplus`.
fn place<'a>(
    step: &mut Step<'_>,
    node: &'a str,
    pods: &[&'a Pod],
    template: &Value,
    surplus: &mut Vec<&'a Pod>,
) -> Place<'a> {
    let mut place = Place {
        node,
        is_taken: !pods.is_empty(),
        has_ended: pods.iter().any(|pod| pod.has_ended()),
        new: None,
        old: None,
    };
    for pod in pods.iter().filter(|pod| !pod.metadata.is_terminating()) {
        let is_full = !surges(&step.owner) && place.new.or(place.old).is_some();
        let is_new = template.at("metadata.labels")[HASH] == label(pod, HASH);
        let slot = if is_new { &mut place.new } else { &mut place.old };
        if pod.has_ended() {
            surplus.extend(step.has_reached(replaceable_from(pod)).then_some(pod));
        } else if is_full || slot.is_some() {
            surplus.push(pod);
        } else {
            *slot = Some(pod);
        }
    }
    place
}

/// Replaces old pods. An unavailable one is replaced at once; the others count against `maxSurge` or `maxUnavailable`.
fn roll(step: &mut Step<'_>, places: &[Place<'_>], template: &Value) {
    let set = step.owner;
    if set.text("spec.updateStrategy.type") == "OnDelete" || step.writes() {
        return;
    }
    let is_surge = surges(&set);
    let limit = &set.at("spec.updateStrategy.rollingUpdate")[if is_surge { "maxSurge" } else { "maxUnavailable" }];
    let mut is_busy = |place: &&Place<'_>| match is_surge {
        true => place.old.is_some() && (place.new.is_some() || place.has_ended),
        false => !place.new.or(place.old).is_some_and(|pod| step.is_available(pod)),
    };
    let mut budget = share(limit, places.len() as i64).max(1) - places.iter().filter(&mut is_busy).count() as i64;
    for (n, place) in places.iter().enumerate() {
        let Some(old) = place.old else { continue };
        let cost = i64::from(step.is_available(old));
        let fits = match place.new {
            Some(new) => !(cost == 0 || step.is_available(new)) || step.delete_pod(old),
            None if cost > budget.max(0) || is_surge && place.has_ended => true,
            None => {
                budget -= cost;
                if is_surge { step.create_pod(new_pod(step, template, place.node, n)) } else { step.delete_pod(old) }
            }
        };
        if !fits {
            return;
        }
    }
}

fn new_pod(step: &Step<'_>, template: &Value, node: &str, n: usize) -> Value {
    let prefix = format!("{}-", step.owner.name());
    let mut pod = step.dependent(template, &step.free_name(&prefix, n));
    pod.set("metadata.generateName", prefix);
    pod.set("spec.nodeName", Value::Null);
    pod.set(TERMS, json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]));
    pod
}

fn report(step: &mut Step<'_>, places: &[Place<'_>], misscheduled: usize) {
    let mut count = |holds: &dyn Fn(&mut Step<'_>, &Pod) -> bool| {
        places.iter().filter(|place| place.old.or(place.new).is_some_and(|pod| holds(step, pod))).count()
    };
    let (ready, available) = (count(&|_, pod| pod.is_ready()), count(&|step, pod| step.is_available(pod)));
    let status = json!({
        "observedGeneration": step.owner.int("metadata.generation"), "desiredNumberScheduled": places.len(),
        "currentNumberScheduled": places.iter().filter(|place| place.is_taken).count(),
        "updatedNumberScheduled": places.iter().filter(|place| place.new.is_some() && place.old.is_none()).count(),
        "numberMisscheduled": misscheduled, "numberReady": ready, "numberAvailable": available,
        "numberUnavailable": places.len() - available,
    });
    status.entries("").for_each(|(name, value)| step.new.set(&format!("status.{name}"), value.clone()));
}
