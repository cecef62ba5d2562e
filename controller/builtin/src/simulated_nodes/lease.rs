//! A simulated node's Lease object. It exists only for outside programs: Mechi's node controller reads the node's
//! heartbeat key instead.

use crate::limits::NODE_LEASE_RENEWALS_PER_SECOND_MAX;
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::client::change::alive;
use mechi_model::identity::derived;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::rules::{self, resources, write};
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use serde_json::{Value, json};

/// The namespace of the nodes' Leases. Only an API server creates it; without it the nodes have no Leases.
pub(super) const NAMESPACE: &str = "kube-node-lease";

const RESOURCE: &str = "leases.coordination.k8s.io";

/// The interval of renewals in a small fleet: within a kubelet's lease duration of 40 s.
const RENEW_SECONDS_MIN: i64 = 30;

/// When a node renews its Lease: once in each interval. Each node's intervals are shifted, so that the renewals of a
/// fleet are spread evenly.
#[derive(Clone, Copy, Debug)]
pub(super) struct RenewalSchedule {
    interval_seconds: i64,
    offset_seconds: i64,
}

impl RenewalSchedule {
    /// The schedule of the node at this position in its fleet.
    pub(super) fn new(position: usize, node_count: usize) -> Self {
        let seconds_for_all = node_count.div_ceil(NODE_LEASE_RENEWALS_PER_SECOND_MAX) as i64;
        let interval_seconds = seconds_for_all.max(RENEW_SECONDS_MIN);
        Self { interval_seconds, offset_seconds: interval_seconds * position as i64 / node_count as i64 }
    }

    /// The number of the interval that contains a time.
    fn interval_at(self, time: Time) -> i64 {
        (time.0 + self.offset_seconds).div_euclid(self.interval_seconds)
    }

    /// Milliseconds until the next interval.
    pub(super) fn wait_ms(self, now: Time) -> u64 {
        let elapsed_seconds = (now.0 + self.offset_seconds).rem_euclid(self.interval_seconds);
        (self.interval_seconds - elapsed_seconds) as u64 * 1_000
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
    schedule: RenewalSchedule,
    now: Time,
) -> Option<Txn> {
    let name = &node.metadata.name;
    let key = key(name);
    let resource = resources::named(RESOURCE);
    let no_rules = |_: &Value, _: Option<&Value>| Vec::new();

    let mut lease;
    let change = if let Some(existing) = cache.any(&key) {
        let old = existing.to_stored(&key)?;
        if is_fresh(&old.object, node, schedule, now) {
            return None;
        }
        lease = old.object.clone();
        fill_in(&mut lease, node, schedule, now);
        let no_subresource = "";
        let Ok(Some(change)) = write::update(&resource, no_subresource, &old, &mut lease, &no_rules) else {
            return None;
        };
        change
    } else {
        let metadata = json!({"name": name, "namespace": NAMESPACE});
        lease = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata});
        fill_in(&mut lease, node, schedule, now);

        let uid = derived(&node.metadata.uid, cache.at(), now, name);
        let namespace = write::Namespace { modified: namespace.modified, is_active: namespace.is_active() };
        write::create(&resource, &mut lease, &uid, now, Some(namespace), &no_rules).ok()?
    };

    let txn = change.txn(&resource, lease).ok()?;
    Some(txn.guard(alive(node)))
}

/// Whether this node, and not an earlier one of its name, has renewed a Lease in the present interval.
fn is_fresh(lease: &Value, node: &Node, schedule: RenewalSchedule, now: Time) -> bool {
    let is_owned = lease.items("metadata.ownerReferences").iter().any(|owner| owner.text("uid") == node.metadata.uid);
    let renewed_at = lease.text("spec.renewTime").parse::<Time>();
    is_owned && renewed_at.is_ok_and(|time| schedule.interval_at(time) == schedule.interval_at(now))
}

/// Makes a Lease the node's, and renews it.
fn fill_in(lease: &mut Value, node: &Node, schedule: RenewalSchedule, now: Time) {
    let meta = &node.metadata;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": meta.name, "uid": meta.uid});

    lease.set("metadata.ownerReferences", json!([owner]));
    lease.set("spec.holderIdentity", meta.name.as_str());
    // The Lease outlasts the interval by a third: 40 s for an interval of 30 s.
    lease.set("spec.leaseDurationSeconds", schedule.interval_seconds * 4 / 3);
    // Clients parse this field only with its microseconds.
    lease.set("spec.renewTime", now.to_string().replace('Z', ".000000Z"));
    rules::complete(&resources::named(RESOURCE), lease);
}
