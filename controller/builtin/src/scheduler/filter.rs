//! Filters nodes by taints, selectors and affinity, and describes why a pod does not fit.
//!
//! A node is ruled out either by a [`Reason`], which concerns the node itself, or by an *obstacle*, which concerns the
//! pod's volumes or other pods. Each reason and obstacle names the *kinds of changes* that can remove it, as a bit set.
//! An unschedulable pod waits for such a change, instead of being tried again after every change.

pub(super) use mechi_model::types::placement::{
    matches_node, matches_selector, matches_term, pinned_node, untolerated,
};

use mechi_model::types::node::{Node, Taint};
use mechi_model::types::placement::{node_affinity, tolerates};
use mechi_model::types::pod::PodSpec;
use std::collections::BTreeMap;

/// Why a pod cannot be bound to a node, in the order of the checks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The node is cordoned or terminating.
    Unschedulable,
    /// The pod does not tolerate a taint: key and value.
    Taint(String, String),
    /// The node's labels do not match the selector or the affinity.
    Affinity,
    /// Another pod uses a host port.
    Ports,
    /// The node has its maximal number of pods.
    TooManyPods,
    /// The node has too little of a resource.
    Insufficient(String),
}

impl Reason {
    /// The kinds of changes, [`NODE`] or [`ROOM`], that can resolve the reason.
    pub fn bit(&self) -> u8 {
        match self {
            Self::Unschedulable | Self::Taint(..) | Self::Affinity => NODE,
            Self::Ports | Self::TooManyPods | Self::Insufficient(_) => ROOM,
        }
    }
}

/// A change of a node's spec or labels.
pub const NODE: u8 = 1;

/// More free resources: a pod ended, or a node has more.
pub const ROOM: u8 = 2;

/// A pod was bound, relabelled or began to terminate, or a namespace was relabelled.
pub(super) const PEERS: u8 = 4;

/// A change of a claim, a volume or a class.
pub(super) const STORAGE: u8 = 8;

/// Kubernetes' message.
impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unschedulable => f.write_str("node(s) were unschedulable"),
            Self::Taint(key, value) => write!(f, "node(s) had untolerated taint {{{key}: {value}}}"),
            Self::Affinity => f.write_str("node(s) didn't match Pod's node affinity/selector"),
            Self::Ports => f.write_str("node(s) didn't have free ports for the requested pod ports"),
            Self::TooManyPods => f.write_str("Too many pods"),
            Self::Insufficient(name) => write!(f, "Insufficient {name}"),
        }
    }
}

/// Why a pod's volumes, or the placement of other pods, keep it off a node that no [`Reason`] rules out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    VolumeAffinity,
    VolumeZone,
    VolumeBinding,
    VolumeLimit,
    ClaimInUse,
    SpreadLabel,
    Spread,
    Affinity,
    AntiAffinity,
    AntiAffinityOfOthers,
}

impl Obstacle {
    /// Kubernetes' message.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::VolumeAffinity => "node(s) didn't match PersistentVolume's node affinity",
            Self::VolumeZone => "node(s) had no available volume zone",
            Self::VolumeBinding => "node(s) didn't find available persistent volumes to bind",
            Self::VolumeLimit => "node(s) had a limit of CSI volumes, which this scheduler does not implement",
            Self::ClaimInUse => {
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by \
                 another pod"
            }
            Self::SpreadLabel => "node(s) didn't match pod topology spread constraints (missing required label)",
            Self::Spread => "node(s) didn't match pod topology spread constraints",
            Self::Affinity => "node(s) didn't match pod affinity rules",
            Self::AntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::AntiAffinityOfOthers => "node(s) didn't satisfy existing pods anti-affinity rules",
        }
    }

    /// The kinds of changes that can remove it.
    fn helpful_changes(self) -> u8 {
        match self {
            Self::VolumeAffinity | Self::VolumeZone | Self::VolumeBinding | Self::VolumeLimit => NODE | STORAGE,
            Self::SpreadLabel => NODE,
            Self::Spread | Self::Affinity => NODE | ROOM | PEERS,
            Self::ClaimInUse | Self::AntiAffinity | Self::AntiAffinityOfOthers => NODE | ROOM,
        }
    }

    /// Whether the preemption of pods can remove it.
    pub(super) fn is_preemptible(self) -> bool {
        matches!(self, Self::ClaimInUse | Self::Spread | Self::AntiAffinity | Self::AntiAffinityOfOthers)
    }
}

/// The kinds of changes after which a pod that fits on none of the nodes should be tried again.
pub(super) fn helpful_changes(
    node_count: usize,
    reasons: &BTreeMap<Reason, usize>,
    obstacles: &BTreeMap<Obstacle, usize>,
) -> u8 {
    let mut changes = if node_count == 0 { NODE } else { 0 };
    for reason in reasons.keys() {
        changes |= reason.bit();
    }
    for obstacle in obstacles.keys() {
        changes |= obstacle.helpful_changes();
    }
    changes
}

/// The effects of the taints that keep pods away.
pub(super) const HARD_EFFECTS: &[&str] = &["NoSchedule", "NoExecute"];

/// The taint of a cordoned node.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// The fields that [`keeps_out`] depends on, as a cache key for pods with the same constraints.
pub fn signature(spec: &PodSpec) -> Vec<u8> {
    serde_json::to_vec(&(&spec.node_selector, node_affinity(spec), &spec.tolerations)).expect("text as keys")
}

/// Why a pod may not run on a node, resources aside; `None` if it may.
pub fn keeps_out(spec: &PodSpec, node: &Node) -> Option<Reason> {
    let cordon = || Taint { key: UNSCHEDULABLE.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
    if node.spec.unschedulable && !tolerates(spec, &cordon()) {
        return Some(Reason::Unschedulable);
    }
    if let Some(taint) = untolerated(spec, node, HARD_EFFECTS).next() {
        return Some(Reason::Taint(taint.key.clone(), taint.value.clone()));
    }
    if node.metadata.is_terminating() {
        return Some(Reason::Unschedulable);
    }
    if !matches_node(spec, node) {
        return Some(Reason::Affinity);
    }
    None
}

/// Kubernetes' message for an unschedulable pod, with the number of nodes for each reason.
pub fn sentence(nodes: usize, reasons: &BTreeMap<Reason, usize>) -> String {
    sentence_with_obstacles(nodes, reasons, &BTreeMap::new())
}

/// Like [`sentence`], but also lists the number of nodes that each obstacle rules out.
pub(super) fn sentence_with_obstacles(
    nodes: usize,
    reasons: &BTreeMap<Reason, usize>,
    obstacles: &BTreeMap<Obstacle, usize>,
) -> String {
    if nodes == 0 {
        return "no nodes available to schedule pods".to_owned();
    }

    let reasons = reasons.iter().map(|(reason, count)| format!("{count} {reason}"));
    let obstacles = obstacles.iter().map(|(obstacle, count)| format!("{count} {}", obstacle.message()));
    none_available(nodes, reasons.chain(obstacles).collect())
}

/// Kubernetes' addition to [`sentence`] if preemption would not help, with the number of nodes for each cause.
pub(super) fn preemption_sentence(nodes: usize, causes: &BTreeMap<String, usize>) -> String {
    let causes = causes.iter().map(|(cause, count)| format!("{count} {cause}"));
    format!(" preemption: {}", none_available(nodes, causes.collect()))
}

fn none_available(nodes: usize, mut causes: Vec<String>) -> String {
    causes.sort();
    format!("0/{nodes} nodes are available: {}.", causes.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(value: serde_json::Value) -> Node {
        serde_json::from_value(value).expect("a node")
    }

    fn spec(value: serde_json::Value) -> PodSpec {
        serde_json::from_value(value).expect("a spec")
    }

    #[test]
    fn constraints_are_reported_with_kubernetes_messages() {
        let plain = node(json!({"metadata": {"labels": {"zone": "a", "disk": "ssd"}}}));
        let cordoned = node(json!({"spec": {"unschedulable": true}}));
        let tainted = node(json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}}));
        let soft = node(json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "PreferNoSchedule"}]}}));
        let any = spec(json!({}));
        assert_eq!(keeps_out(&any, &plain), None);
        assert_eq!(keeps_out(&any, &soft), None);
        assert_eq!(keeps_out(&any, &cordoned), Some(Reason::Unschedulable));
        let taint = keeps_out(&any, &tainted).expect("a taint");
        assert_eq!(taint.to_string(), "node(s) had untolerated taint {k: v}");
        let tolerant = spec(json!({"tolerations": [{"operator": "Exists"}]}));
        assert_eq!((keeps_out(&tolerant, &tainted), keeps_out(&tolerant, &cordoned)), (None, None));

        let selects = |value| keeps_out(&spec(value), &plain);
        assert_eq!(selects(json!({"nodeSelector": {"zone": "a"}})), None);
        assert_eq!(selects(json!({"nodeSelector": {"zone": "b"}})), Some(Reason::Affinity));
        let affinity = |terms: serde_json::Value| {
            selects(
                json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}}),
            )
        };
        let term = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "zone", "operator": operator, "values": values}]});
        assert_eq!(affinity(json!([term("In", &["b"]), term("In", &["a"])])), None);
        assert_eq!(affinity(json!([term("NotIn", &["a"])])), Some(Reason::Affinity));
        assert_eq!(affinity(json!([{}])), Some(Reason::Affinity));
        assert_ne!(signature(&any), signature(&tolerant));
    }

    #[test]
    fn the_message_equals_kubernetes_message() {
        let taint = Reason::Taint("k".to_owned(), "v".to_owned());
        let reasons = [(Reason::Insufficient("cpu".to_owned()), 2), (taint, 3)].into();
        assert_eq!(
            sentence(5, &reasons),
            "0/5 nodes are available: 2 Insufficient cpu, 3 node(s) had untolerated taint {k: v}."
        );
        assert_eq!(sentence(0, &Default::default()), "no nodes available to schedule pods");
        let lacks =
            [("No preemption victims found for incoming pod".to_owned(), 2), ("Insufficient cpu".to_owned(), 1)];
        assert_eq!(
            preemption_sentence(3, &lacks.into()),
            " preemption: 0/3 nodes are available: 1 Insufficient cpu, 2 No preemption victims found for incoming pod."
        );
    }
}
