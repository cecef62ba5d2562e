//! A simulated node's own writes: its registration, labels, address, heartbeat and condition Ready.

use super::addresses::{self, Addresses, UNREGISTERED};
use super::{NodeTemplate, SIMULATED};
use mechi_model::api::change::{self, UpdateScope, alive, update};
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::identity::derived;
use mechi_model::json::Json;
use mechi_model::keys;
use mechi_model::kv::{LeaseId, Txn};
use mechi_model::types::meta::{Condition, ObjectMeta, set_condition};
use mechi_model::types::node::{Node, NodeAddress, NodeStatus};
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use std::net::Ipv4Addr;

/// The label with a node's host name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// The labels with a node's operating system.
const OS: [&str; 2] = ["kubernetes.io/os", "beta.kubernetes.io/os"];

/// The labels with a node's architecture.
const ARCH: [&str; 2] = ["kubernetes.io/arch", "beta.kubernetes.io/arch"];

/// Begins the `kubeletVersion` of the simulated nodes of all versions.
const VERSION_PREFIX: &str = "mechi-fake-";

/// This machine's architecture, by Go's name.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Whether a kubelet has reported for the node. It may have taken over a simulated node with its labels.
pub(super) fn is_real(node: &Node) -> bool {
    let version = &node.status.node_info.kubelet_version;
    let listens = node.status.extra.get("daemonEndpoints").is_some_and(|all| all.int("kubeletEndpoint.Port") != 0);
    listens
        || !node.metadata.labels.contains_key(SIMULATED) && !version.is_empty() && !version.starts_with(VERSION_PREFIX)
}

/// Adds a kubelet's labels, and sets those of the template.
fn label(meta: &mut ObjectMeta, template: &NodeTemplate) {
    for (names, default) in [(OS, "linux"), (ARCH, architecture())] {
        let value = template.labels.get(names[0]).map_or(default, String::as_str);
        for name in names {
            meta.labels.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    meta.labels.extend(template.labels.clone());
    meta.labels.insert(HOSTNAME.to_owned(), meta.name.clone());
    meta.labels.insert(SIMULATED.to_owned(), "true".to_owned());
}

/// Writes the address and the system of a node that has its labels.
fn describe(node: &mut Node, address: Ipv4Addr) {
    let named = |r#type: &str, address| NodeAddress { r#type: r#type.to_owned(), address, ..Default::default() };
    node.status.addresses.retain(|old| !matches!(old.r#type.as_str(), "InternalIP" | "Hostname"));
    let own = [named("InternalIP", address.to_string()), named("Hostname", node.metadata.name.clone())];
    node.status.addresses.splice(..0, own);
    let (labels, info) = (&node.metadata.labels, &mut node.status.node_info);
    info.operating_system = labels.get(OS[0]).cloned().unwrap_or_default();
    info.architecture = labels.get(ARCH[0]).cloned().unwrap_or_default();
    info.kubelet_version = format!("{VERSION_PREFIX}{}", env!("CARGO_PKG_VERSION"));
}

fn ready(node: &mut Node, now: Time) -> bool {
    let condition = Condition {
        r#type: "Ready".to_owned(),
        status: "True".to_owned(),
        reason: "KubeletReady".to_owned(),
        message: "a fake node is always well".to_owned(),
        last_heartbeat_time: Some(now),
        ..Default::default()
    };
    set_condition(&mut node.status.conditions, condition, now)
}

/// Creates a node together with its heartbeat, so that the node controller never sees one without the other.
pub(super) fn register(
    cache: &Cache,
    name: &str,
    template: &NodeTemplate,
    addresses: &mut Addresses,
    lease: LeaseId,
    now: Time,
) -> Option<Txn> {
    let mut node = Node {
        metadata: ObjectMeta { name: name.to_owned(), ..Default::default() },
        status: NodeStatus { capacity: template.capacity.clone(), ..Default::default() },
        ..Default::default()
    };
    label(&mut node.metadata, template);
    let address = addresses.assign(&node.key(), UNREGISTERED);
    describe(&mut node, address);
    ready(&mut node, now);
    // The uid is unique: a fleet registers a node once, and no other fleet has the lease.
    let uid = derived(&format!("lease {lease}"), cache.at(), now, name);
    let (_, txn) = change::make(node, uid, None, &[], now).ok()?;
    Some(txn.put_leased(keys::heartbeat(name), "", lease))
}

/// Puts a node's heartbeat under the current lease; `None` if it is there.
pub(super) fn beat(cache: &Cache, node: &Stored<Node>, lease: LeaseId) -> Option<Txn> {
    let heartbeat = keys::heartbeat(&node.metadata.name);
    let is_missing = cache.coord(&heartbeat).is_none_or(|held| held.lease != lease);
    is_missing.then(|| Txn::new().guard(alive(node)).put_leased(heartbeat, "", lease))
}

/// Gives a node that the fleet has found what a registration would: first the labels, then the address. `None` if it
/// has both.
pub(super) fn adopt(node: &Stored<Node>, template: &NodeTemplate, addresses: &mut Addresses) -> Option<Txn> {
    let mut new = node.to_object();
    label(&mut new.metadata, template);
    if new.metadata.labels != node.metadata.labels {
        return update(node, new, UpdateScope::Spec).ok().flatten();
    }
    if addresses::of_node(node).is_some() {
        return None;
    }
    describe(&mut new, addresses.assign(&node.key(), node.created));
    update(node, new, UpdateScope::Status).ok().flatten()
}

/// Writes that a node is ready, and replaces an address that another object has; `None` if neither is needed.
pub(super) fn report(node: &Stored<Node>, addresses: &mut Addresses, now: Time) -> Option<Txn> {
    let is_taken = addresses::of_node(node).is_some_and(|address| addresses.is_taken(&node.key(), address));
    if node.is_ready() && !is_taken {
        return None;
    }
    let mut new = node.to_object();
    if is_taken {
        describe(&mut new, addresses.assign(&node.key(), node.created));
    }
    ready(&mut new, now);
    update(node, new, UpdateScope::Status).ok().flatten()
}
