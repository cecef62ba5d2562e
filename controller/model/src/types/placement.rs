//! Whether a node matches a pod's selector and affinity, and whether the pod tolerates its taints.

use super::node::{Node, Taint};
use super::pod::{NodeAffinity, NodeSelector, NodeSelectorTerm, PodSpec};
use crate::json::Json;
use serde_json::Value;

/// The label of simulated nodes, with the value `true`.
pub const SIMULATED: &str = "mechi.dev/simulated";

/// The only field of a node that `matchFields` can name.
const NAME: &str = "metadata.name";

pub fn tolerates(spec: &PodSpec, taint: &Taint) -> bool {
    spec.tolerations.iter().any(|toleration| toleration.tolerates(taint))
}

/// A node's taints with these effects that a pod does not tolerate.
pub fn untolerated<'a>(spec: &'a PodSpec, node: &'a Node, effects: &'a [&str]) -> impl Iterator<Item = &'a Taint> {
    node.spec.taints.iter().filter(|taint| effects.contains(&taint.effect.as_str()) && !tolerates(spec, taint))
}

/// Whether a node matches a pod's selector and its required node affinity.
pub fn matches_node(spec: &PodSpec, node: &Node) -> bool {
    let required = node_affinity(spec).and_then(|affinity| affinity.required.as_ref());
    spec.node_selector.iter().all(|(name, value)| node.metadata.labels.get(name) == Some(value))
        && required.is_none_or(|required| matches_selector(required, node))
}

pub fn matches_selector(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, node))
}

/// A term without requirements matches nothing, as in Kubernetes.
pub fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let matches_field = |requirement: &Value| {
        let is_named = requirement.items("values").iter().any(|name| *name == node.metadata.name);
        requirement["key"] == NAME && requirement["operator"] == if is_named { "In" } else { "NotIn" }
    };
    !(term.match_expressions.is_empty() && match_fields(term).is_empty())
        && term.match_expressions.iter().all(|one| one.matches(&node.metadata.labels))
        && match_fields(term).iter().all(matches_field)
}

fn match_fields(term: &NodeSelectorTerm) -> &[Value] {
    term.extra.get("matchFields").map_or(&[], |all| all.items(""))
}

/// The name of the only node that a pod's affinity can match, as for the pods of a DaemonSet.
pub fn pinned_node(spec: &PodSpec) -> Option<&str> {
    let mut names = node_affinity(spec)?.required.as_ref()?.node_selector_terms.iter().map(|term| {
        let is_pin = |one: &&Value| one["key"] == NAME && one["operator"] == "In" && one.items("values").len() == 1;
        match_fields(term).iter().find(is_pin)?["values"][0].as_str()
    });
    let first = names.next()??;
    names.all(|name| name == Some(first)).then_some(first)
}

pub fn node_affinity(spec: &PodSpec) -> Option<&NodeAffinity> {
    spec.affinity.as_ref()?.node_affinity.as_ref()
}
