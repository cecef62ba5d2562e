//! The rules for binds.
//!
//! - S2: a node that gets a pod exists, and has the resources and host ports for all its pods.
//! - S3: only the leader binds.

use super::objects::node_name;
use super::overwritten::Overwritten;
use super::violations::Violations;
use crate::scheduler::amounts::Amounts;
use crate::scheduler::table::Needs;
use mechi_model::cache::{Cache, Changes};
use mechi_model::keys::{self, Coord, Kind, ObjectKey};
use mechi_model::types::node::Node;
use serde_json::Value;
use std::collections::BTreeSet;

pub(super) fn check(cache: &Cache, overwritten: &Overwritten, changes: &Changes, violations: &mut Violations) {
    for node in nodes_with_new_pods(changes) {
        check_pods_fit(cache, node, violations);
    }
    for key in &changes.coords {
        if let Coord::Alloc(node) = key {
            check_author_leads(cache, overwritten, node, violations);
        }
    }
}

/// Every bind rewrites its node's allocation key. Returns the JSON stored there, which names the bind's author, its
/// fencing token, and the revision of its cache.
pub(super) fn allocation_stamp(cache: &Cache, node: &str) -> Option<Value> {
    serde_json::from_slice(&cache.coord(&keys::alloc(node))?.value).ok()
}

fn nodes_with_new_pods(changes: &Changes) -> BTreeSet<&str> {
    let mut nodes = BTreeSet::new();
    for change in &changes.objects {
        let old_node = change.old.as_ref().map_or("", node_name);
        let new_node = change.new.as_ref().map_or("", node_name);
        if !new_node.is_empty() && new_node != old_node {
            nodes.insert(new_node);
        }
    }
    nodes
}

/// S2: the node exists, and all of its pods fit.
fn check_pods_fit(cache: &Cache, name: &str, violations: &mut Violations) {
    let key = ObjectKey::new(Kind::Node, "", name);
    let Some(node) = cache.get::<Node>("", name) else {
        return violations.report("S2", &key, "pods are bound to it, and there is no such node");
    };

    let mut used = Amounts::default();
    let mut ports = Vec::new();
    for pod in cache.on_node(name).filter(|pod| !pod.has_ended()) {
        let needs = Needs::of(&pod.spec);
        used = used.plus(&needs.amounts);
        ports.extend(needs.ports);
    }

    let allocatable = Amounts::of_node(&node.status.allocatable);
    let mut lacking = allocatable.lacks(&used);
    if used.pods > allocatable.pods {
        lacking.push("pods".to_owned());
    }
    if !lacking.is_empty() {
        let text = format!("its pods need more than it has of {}: {used:?} of {allocatable:?}", lacking.join(", "));
        violations.report("S2", &key, text);
    }

    let mut seen_ports = BTreeSet::new();
    for port in &ports {
        if !seen_ports.insert(port) {
            let (protocol, number) = port;
            return violations.report("S2", &key, format!("two of its pods have the port {number}/{protocol}"));
        }
    }
}

/// S3: the fencing token of a bind is the current leader's. Other writers of an allocation key, such as the node
/// controller, leave no token in it.
fn check_author_leads(cache: &Cache, overwritten: &Overwritten, node: &str, violations: &mut Violations) {
    let Some(stamp) = allocation_stamp(cache, node) else { return };
    let Some(token) = stamp.get("token") else { return };
    let component = stamp["component"].as_str().unwrap_or_default();

    let current_token = cache.coord(&keys::election(component)).map(|election| election.created);
    // If this revision has changed the election's key, the token from before the change counts.
    let valid_token = overwritten.tokens.get(component).copied().or(current_token);
    if token.as_i64() != valid_token {
        let text = format!("{component} wrote under token {token}, and the token was {valid_token:?}");
        violations.report("S3", &keys::alloc(node), text);
    }
}
