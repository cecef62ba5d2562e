//! Handles writes for real (not simulated) nodes: allocates each node's pod network, and records a heartbeat when a
//! kubelet updates its Node or its Lease.

use crate::ApiServer;
use crate::call::Call;
use crate::storage::LATEST;
use ipnet::Ipv4Net;
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::rules::fixed::POD_NETWORK;
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::write::unchanged;
use serde_json::Value;

/// The namespace of the Leases that kubelets renew.
pub(crate) const LEASES: &str = "kube-node-lease";

/// The key that serializes allocations. Every write that sets a `podCIDR` guards and rewrites this key, so that two
/// concurrent allocations cannot pick the same network.
const ALLOCATION: &str = "/mechi-control/_coord/pod-networks";

/// The prefix length of a node's network.
const NODE_PREFIX_BITS: u8 = 24;

/// Whether a node is simulated. Such a node runs no containers, and nothing listens at its or its pods' addresses.
pub(crate) fn is_simulated(node: &Value) -> bool {
    node.text("status.nodeInfo.kubeletVersion").contains("mechi-fake")
}

impl ApiServer {
    /// Whether a kubelet has reported for any node.
    pub(crate) async fn has_real_node(&self) -> Result<bool> {
        let nodes = self.read_all(&resources::named("nodes"), "").await?;
        Ok(nodes.iter().any(|node| node.int("status.daemonEndpoints.kubeletEndpoint.Port") != 0))
    }

    pub(crate) async fn node(&self, name: &str) -> Result<Option<Value>> {
        Ok(self.read(&resources::named("nodes"), "", name).await?.map(|found| found.object))
    }

    /// Returns the extra writes to commit with a Node: the allocation of its network, and a heartbeat if the write is a
    /// status report from a kubelet.
    pub(super) async fn prepare_node(&self, call: &Call, node: &mut Value, old: &Value) -> Result<Txn> {
        const HEARTBEAT: &str = "lastHeartbeatTime";
        let allocation = self.allocate_network(call, node, old).await?;

        let ready = node.condition("Ready");
        let has_new_heartbeat = ready.has(HEARTBEAT) && ready[HEARTBEAT] != old.condition("Ready")[HEARTBEAT];
        if !has_new_heartbeat || ready["status"] == "Unknown" || is_simulated(node) {
            return Ok(allocation);
        }
        Ok(allocation.and(self.heartbeat(node.name(), None).await?))
    }

    /// Returns the writes of a heartbeat if a real node's Lease is renewed.
    pub(super) async fn prepare_lease(&self, lease: &Value, old: &Value) -> Result<Txn> {
        const RENEWED: &str = "spec.renewTime";
        let is_renewal = lease.namespace() == LEASES && lease.has(RENEWED) && lease.at(RENEWED) != old.at(RENEWED);
        if !is_renewal {
            return Ok(Txn::new());
        }

        let is_of_real_node = self.node(lease.name()).await?.is_some_and(|node| !is_simulated(&node));
        if !is_of_real_node {
            return Ok(Txn::new());
        }
        self.heartbeat(lease.name(), lease.at("spec.leaseDurationSeconds").as_i64()).await
    }

    /// Assigns the lowest free pod network when a kubelet writes a Node that has none.
    ///
    /// If another client sets a network, it is accepted unchecked. That write still rewrites [`ALLOCATION`], so that a
    /// concurrent allocation retries and sees the network.
    async fn allocate_network(&self, call: &Call, node: &mut Value, old: &Value) -> Result<Txn> {
        let is_allocated_here = self.has_controllers && call.user.node().is_some();
        let gets_network = !old.has("spec.podCIDR") && (is_allocated_here || node.has("spec.podCIDR"));
        if !gets_network {
            return Ok(Txn::new());
        }

        // Read the key before the nodes. Any allocation that our list of nodes misses then fails our guard on the key.
        let last_allocation = self.read_key(ALLOCATION, LATEST).await?.map_or(0, |item| item.modified);
        if is_allocated_here {
            let nodes = self.read_all(&call.resource, "").await?;
            let Some(network) = lowest_free_network(&nodes) else {
                let why =
                    format!("every /{NODE_PREFIX_BITS} of {POD_NETWORK} belongs to a node; delete one that is gone");
                return Err(Status::forbidden(&call.resource, node.name(), &why));
            };
            node.set("spec.podCIDRs", [&*network]);
            node.set("spec.podCIDR", network);
        }
        Ok(unchanged(ALLOCATION.to_owned(), last_allocation).put(ALLOCATION, ""))
    }
}

/// Returns the lowest subnet of [`POD_NETWORK`] that overlaps no node's network. The first subnet is never assigned.
fn lowest_free_network(nodes: &[Value]) -> Option<String> {
    let texts = nodes.iter().flat_map(|node| node.texts("spec.podCIDRs"));
    let taken: Vec<Ipv4Net> = texts.filter_map(|text| text.parse().ok()).collect();
    let is_free = |subnet: &Ipv4Net| !taken.iter().any(|other| other.contains(subnet) || subnet.contains(other));

    let all: Ipv4Net = POD_NETWORK.parse().expect("the constant is a network");
    all.subnets(NODE_PREFIX_BITS).ok()?.skip(1).find(is_free).map(|subnet| subnet.to_string())
}
