//! A simulated node's Lease object, for programs that read it. The node controller follows the node's heartbeat.

use crate::limits::NODE_LEASE_RENEWALS_PER_SECOND_MAX;
use mechi_model::api::change::alive;
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::identity::derived;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::objects::{self, resources, write};
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use serde_json::{Value, json};

/// The namespace of the nodes' Leases. Only an API server creates it; without it the nodes have none.
pub(super) const NAMESPACE: &str = "kube-node-lease";

const RESOURCE: &str = "leases.coordination.k8s.io";

/// The interval of renewals in a small fleet: within a kubelet's lease duration of 40 s.
const RENEW_SECONDS_MIN: i64 = 30;

/// When a node renews its Lease: once in each interval. The nodes of a fleet take turns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    interval_seconds: i64,
    offset_seconds: i64,
}

impl Turn {
    /// The turn of the n-th of so many nodes.
    pub(super) fn new(n: usize, nodes: usize) -> Self {
        let interval_seconds = RENEW_SECONDS_MIN.max(nodes.div_ceil(NODE_LEASE_RENEWALS_PER_SECOND_MAX) as i64);
        Self { interval_seconds, offset_seconds: interval_seconds * n as i64 / nodes as i64 }
    }

    /// The number of the interval with this time.
    fn interval(self, time: Time) -> i64 {
        (time.0 + self.offset_seconds).div_euclid(self.interval_seconds)
    }

    /// Milliseconds until the next interval.
    pub(super) fn wait_ms(self, now: Time) -> u64 {
        (self.interval_seconds - (now.0 + self.offset_seconds).rem_euclid(self.interval_seconds)) as u64 * 1_000
    }
}

/// The key of a node's Lease.
pub(super) fn key(node: &str) -> ObjectKey {
    ObjectKey::of_resource(RESOURCE, NAMESPACE, node)
}

/// Whether a key is that of a node's Lease.
pub(super) fn is_key(key: &ObjectKey) -> bool {
    key.resource() == RESOURCE && key.namespace() == NAMESPACE
}

/// Creates or renews a node's Lease; `None` if that is not due, or not possible.
pub(super) fn renew(
    cache: &Cache,
    node: &Stored<Node>,
    namespace: &Stored<Namespace>,
    turn: Turn,
    now: Time,
) -> Option<Txn> {
    let (name, uid) = (&node.metadata.name, &node.metadata.uid);
    let (key, resource) = (key(name), resources::named(RESOURCE));
    let old = match cache.any(&key) {
        Some(found) => Some(found.to_stored(&key)?),
        None => None,
    };
    let metadata = json!({"name": name, "namespace": NAMESPACE});
    let empty = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata});
    let mut new = old.as_ref().map_or(empty, |old| old.object.clone());
    let is_owned = new.items("metadata.ownerReferences").iter().any(|owner| owner.text("uid") == uid);
    let renewed = new.text("spec.renewTime").parse::<Time>();
    if is_owned && renewed.is_ok_and(|renewed| turn.interval(renewed) == turn.interval(now)) {
        return None;
    }
    new.set("metadata.ownerReferences", json!([{"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}]));
    new.set("spec.holderIdentity", name.as_str());
    new.set("spec.leaseDurationSeconds", turn.interval_seconds * 4 / 3);
    // Clients parse this field only with its microseconds.
    new.set("spec.renewTime", now.to_string().replace('Z', ".000000Z"));
    objects::complete(&resource, &mut new);
    let no_rules = |_: &Value, _: Option<&Value>| Vec::new();
    let change = match &old {
        Some(old) => write::update(&resource, "", old, &mut new, &no_rules).ok()??,
        None => {
            let namespace = write::Namespace { modified: namespace.modified, is_active: namespace.is_active() };
            let uid = derived(uid, cache.at(), now, name);
            write::create(&resource, &mut new, &uid, now, Some(namespace), &no_rules).ok()?
        }
    };
    Some(change.txn(&resource, new).ok()?.guard(alive(node)))
}
