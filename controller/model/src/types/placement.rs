//! Whether a node matches a pod's selector and affinity, and whether the pod tolerates its taints.

use super::node::{Node, Taint};
use super::pod::{NodeAffinity, NodeSelector, NodeSelectorTerm, PodSpec};
use crate::json::Json;
use serde_json::Value;

/// The label of simulated nodes, with the value `true`.
pub const SIMULATED: &str = "mechi.dev/simulated";

/// The only field of a node that `matchFields` can name.
const NAME: &str = "metadata.name";

/// Whether one of a pod's tolerations covers a taint.
pub fn tolerates(spec: &PodSpec, taint: &Taint) -> bool {
    spec.tolerations.iter().any(|toleration| toleration.tolerates(taint))
}

/// The taints of a node that have one of these effects, and that a pod does not tolerate.
pub fn untolerated<'a>(spec: &'a PodSpec, node: &'a Node, effects: &'a [&str]) -> impl Iterator<Item = &'a Taint> {
    node.spec.taints.iter().filter(|taint| effects.contains(&taint.effect.as_str()) && !tolerates(spec, taint))
}

/// Whether a node matches a pod's selector and its required node affinity.
pub fn matches_node(spec: &PodSpec, node: &Node) -> bool {
    let has_labels = spec.node_selector.iter().all(|(name, value)| node.metadata.labels.get(name) == Some(value));
    has_labels && required_selector(spec).is_none_or(|required| matches_selector(required, node))
}

/// Whether a node matches any term of a selector.
pub fn matches_selector(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, node))
}

/// Whether a node meets all requirements of a term. As in Kubernetes, a term without requirements matches nothing.
pub fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let field_requirements = field_requirements(term);
    if term.match_expressions.is_empty() && field_requirements.is_empty() {
        return false;
    }
    term.match_expressions.iter().all(|requirement| requirement.matches(&node.metadata.labels))
        && field_requirements.iter().all(|requirement| matches_field(requirement, node))
}

/// The requirements in a term's `matchFields`.
fn field_requirements(term: &NodeSelectorTerm) -> &[Value] {
    term.extra.get("matchFields").map_or(&[], |requirements| requirements.as_items())
}

fn matches_field(requirement: &Value, node: &Node) -> bool {
    let is_listed = || requirement.items("values").iter().any(|name| *name == node.metadata.name);
    match (requirement.text("key"), requirement.text("operator")) {
        (NAME, "In") => is_listed(),
        (NAME, "NotIn") => !is_listed(),
        _ => false,
    }
}

/// If a pod's node affinity pins it to a single node by name, returns that name. DaemonSets place their pods this way.
pub fn pinned_node(spec: &PodSpec) -> Option<&str> {
    let (first_term, other_terms) = required_selector(spec)?.node_selector_terms.split_first()?;
    let name = node_pinned_by(first_term)?;
    other_terms.iter().all(|term| node_pinned_by(term) == Some(name)).then_some(name)
}

/// The name of the only node that a term can match.
fn node_pinned_by(term: &NodeSelectorTerm) -> Option<&str> {
    let pin = field_requirements(term).iter().find(|requirement| {
        requirement["key"] == NAME && requirement["operator"] == "In" && requirement.items("values").len() == 1
    })?;
    pin["values"][0].as_str()
}

fn required_selector(spec: &PodSpec) -> Option<&NodeSelector> {
    node_affinity(spec)?.required.as_ref()
}

/// A pod's constraints on the labels of its node.
pub fn node_affinity(spec: &PodSpec) -> Option<&NodeAffinity> {
    spec.affinity.as_ref()?.node_affinity.as_ref()
}
