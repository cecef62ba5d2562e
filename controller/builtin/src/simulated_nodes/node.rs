//! A simulated node's own writes: its registration, labels, address, taint, heartbeat and condition Ready.

use super::addresses::{self, Addresses, UNREGISTERED};
use super::{NodeTemplate, SIMULATED};
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::client::change::{self, UpdateScope, alive, update};
use mechi_model::identity::derived;
use mechi_model::json::Json;
use mechi_model::keys;
use mechi_model::kv::{LeaseId, Txn};
use mechi_model::types::meta::{Condition, ObjectMeta, set_condition};
use mechi_model::types::node::{Node, NodeAddress, NodeStatus, Taint};
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use std::net::Ipv4Addr;

/// The label with a node's host name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// A label that a kubelet sets under two names.
struct KubeletLabel {
    name: &'static str,
    older_name: &'static str,
}

const OS_LABEL: KubeletLabel = KubeletLabel { name: "kubernetes.io/os", older_name: "beta.kubernetes.io/os" };
const ARCH_LABEL: KubeletLabel = KubeletLabel { name: "kubernetes.io/arch", older_name: "beta.kubernetes.io/arch" };

/// The start of the `kubeletVersion` of simulated nodes, in all versions of Mechi.
const VERSION_PREFIX: &str = "mechi-fake-";

/// Whether a real kubelet has reported for the node.
pub(super) fn is_real(node: &Node) -> bool {
    // A real kubelet that takes over a simulated node keeps the node's labels, so they are not conclusive. Only a real
    // kubelet reports a port.
    let endpoints = node.status.extra.get("daemonEndpoints");
    let has_port = endpoints.is_some_and(|endpoints| endpoints.int("kubeletEndpoint.Port") != 0);

    let version = &node.status.node_info.kubelet_version;
    let has_real_version = !version.is_empty() && !version.starts_with(VERSION_PREFIX);
    has_port || (has_real_version && !node.metadata.labels.contains_key(SIMULATED))
}

/// Creates a node together with its heartbeat, so that the node controller never sees one without the other.
pub(super) fn register(
    cache: &Cache,
    name: &str,
    template: &NodeTemplate,
    needs_taint: bool,
    addresses: &mut Addresses,
    lease: LeaseId,
    now: Time,
) -> Option<Txn> {
    let mut node = Node {
        metadata: ObjectMeta { name: name.to_owned(), ..Default::default() },
        status: NodeStatus { capacity: template.capacity.clone(), ..Default::default() },
        ..Default::default()
    };
    set_labels(&mut node.metadata, template);
    if needs_taint {
        node.spec.taints.push(taint());
    }
    let address = addresses.assign(&node.key(), UNREGISTERED);
    describe_machine(&mut node, address);
    set_ready(&mut node, now);

    // The uid is unique: a fleet registers a node once, and no other fleet has the lease.
    let uid = derived(&format!("lease {lease}"), cache.at(), now, name);
    let (_, txn) = change::make(node, uid, None, &[], now).ok()?;
    Some(txn.put_leased(keys::heartbeat(name), "", lease))
}

/// Attaches a node's heartbeat key to the current lease; `None` if it is attached already.
pub(super) fn write_heartbeat(cache: &Cache, node: &Stored<Node>, lease: LeaseId) -> Option<Txn> {
    let key = keys::heartbeat(&node.metadata.name);
    if cache.coord(&key).is_some_and(|heartbeat| heartbeat.lease == lease) {
        return None;
    }
    Some(Txn::new().guard(alive(node)).put_leased(key, "", lease))
}

/// Takes over a node that existed before the fleet started: one call sets its labels, and the next its address. `None`
/// if it already has both.
pub(super) fn adopt(node: &Stored<Node>, template: &NodeTemplate, addresses: &mut Addresses) -> Option<Txn> {
    let mut updated = node.to_object();

    set_labels(&mut updated.metadata, template);
    if updated.metadata.labels != node.metadata.labels {
        return update(node, updated, UpdateScope::Spec).ok().flatten();
    }

    if addresses::of_node(node).is_some() {
        return None;
    }
    describe_machine(&mut updated, addresses.assign(&node.key(), node.created));
    update(node, updated, UpdateScope::Status).ok().flatten()
}

/// The taint that keeps pods off the simulated nodes of a cluster with real ones.
pub(super) fn taint() -> Taint {
    Taint { key: SIMULATED.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() }
}

pub(super) fn has_taint(node: &Node) -> bool {
    node.spec.taints.iter().any(|taint| taint.key == SIMULATED && taint.effect == "NoSchedule")
}

/// Gives a node the [`taint`]; `None` if it has it already.
pub(super) fn add_taint(node: &Stored<Node>) -> Option<Txn> {
    if has_taint(node) {
        return None;
    }

    let mut updated = node.to_object();
    updated.spec.taints.push(taint());
    update(node, updated, UpdateScope::Spec).ok().flatten()
}

/// Writes that a node is ready, and gives it a new address if an older object has the same address; `None` if neither
/// is needed.
pub(super) fn report_status(node: &Stored<Node>, addresses: &mut Addresses, now: Time) -> Option<Txn> {
    let has_duplicate =
        addresses::of_node(node).is_some_and(|address| addresses.has_older_holder(&node.key(), address));
    if node.is_ready() && !has_duplicate {
        return None;
    }

    let mut updated = node.to_object();
    if has_duplicate {
        describe_machine(&mut updated, addresses.assign(&node.key(), node.created));
    }
    set_ready(&mut updated, now);
    update(node, updated, UpdateScope::Status).ok().flatten()
}

/// Adds a kubelet's labels where they are missing, and sets those of the template.
fn set_labels(meta: &mut ObjectMeta, template: &NodeTemplate) {
    for (label, default) in [(OS_LABEL, "linux"), (ARCH_LABEL, architecture())] {
        let value = template.labels.get(label.name).map_or(default, String::as_str);
        for name in [label.name, label.older_name] {
            meta.labels.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }

    meta.labels.extend(template.labels.clone());
    meta.labels.insert(HOSTNAME.to_owned(), meta.name.clone());
    meta.labels.insert(SIMULATED.to_owned(), "true".to_owned());
}

/// This machine's architecture, by Go's name.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Sets the addresses and the system information in a node's status. The node's labels must be set first.
fn describe_machine(node: &mut Node, address: Ipv4Addr) {
    let entry = |r#type: &str, address| NodeAddress { r#type: r#type.to_owned(), address, ..Default::default() };
    let addresses = &mut node.status.addresses;
    addresses.retain(|old| !matches!(old.r#type.as_str(), "InternalIP" | "Hostname"));
    addresses.insert(0, entry("InternalIP", address.to_string()));
    addresses.insert(1, entry("Hostname", node.metadata.name.clone()));

    let labels = &node.metadata.labels;
    let info = &mut node.status.node_info;
    info.operating_system = labels.get(OS_LABEL.name).cloned().unwrap_or_default();
    info.architecture = labels.get(ARCH_LABEL.name).cloned().unwrap_or_default();
    info.kubelet_version = format!("{VERSION_PREFIX}{}", env!("CARGO_PKG_VERSION"));
}

fn set_ready(node: &mut Node, now: Time) {
    let ready = Condition {
        r#type: "Ready".to_owned(),
        status: "True".to_owned(),
        reason: "KubeletReady".to_owned(),
        message: "a fake node is always well".to_owned(),
        last_heartbeat_time: Some(now),
        ..Default::default()
    };
    set_condition(&mut node.status.conditions, ready, now);
}
