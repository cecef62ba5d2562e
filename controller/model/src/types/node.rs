//! Nodes and namespaces.

use super::meta::{Condition, ObjectMeta, holds};
use super::object::object;
use super::pod::Resources;
use super::time::Time;

// The brackets after a struct's name list the fields that Kubernetes defines, but that the struct keeps unparsed.
object! {
    /// A node.
    Node [] {
        /// `v1`.
        api_version: String = "apiVersion",
        /// `Node`.
        kind: String = "kind",
        /// The metadata.
        metadata: ObjectMeta = "metadata",
        /// The desired state.
        spec: NodeSpec = "spec",
        /// The observed state.
        status: NodeStatus = "status",
    }

    /// The desired state of a node.
    NodeSpec ["configSource", "externalID", "podCIDR", "podCIDRs", "providerID"] {
        /// Whether the node is cordoned.
        unschedulable: bool = "unschedulable",
        /// The taints.
        taints: Vec<Taint> = "taints",
    }

    /// A taint, which keeps pods off the node unless they tolerate it.
    Taint [] {
        /// Its name.
        key: String = "key",
        /// Its value.
        value: String = "value",
        /// NoSchedule, PreferNoSchedule or NoExecute.
        effect: String = "effect",
        /// When the taint was added.
        time_added: Option<Time> = "timeAdded",
    }

    /// The observed state of a node.
    NodeStatus [
        "config", "daemonEndpoints", "features", "images", "phase", "runtimeHandlers", "volumesAttached",
        "volumesInUse",
    ] {
        /// The capacity.
        capacity: Resources = "capacity",
        /// The part of the capacity that pods may use.
        allocatable: Resources = "allocatable",
        /// The conditions, including Ready.
        conditions: Vec<Condition> = "conditions",
        /// The addresses.
        addresses: Vec<NodeAddress> = "addresses",
        /// Information about the machine.
        node_info: NodeSystemInfo = "nodeInfo",
    }

    /// An address of a node.
    NodeAddress [] {
        /// InternalIP, Hostname and the like.
        r#type: String = "type",
        /// The address.
        address: String = "address",
    }

    /// Information about a node's machine.
    NodeSystemInfo [
        "bootID", "containerRuntimeVersion", "kernelVersion", "kubeProxyVersion", "machineID", "osImage", "swap",
        "systemUUID",
    ] {
        /// The architecture.
        architecture: String = "architecture",
        /// The operating system.
        operating_system: String = "operatingSystem",
        /// The version of the agent.
        kubelet_version: String = "kubeletVersion",
    }

    /// A namespace.
    Namespace [] {
        /// `v1`.
        api_version: String = "apiVersion",
        /// `Namespace`.
        kind: String = "kind",
        /// The metadata.
        metadata: ObjectMeta = "metadata",
        /// The desired state.
        spec: NamespaceSpec = "spec",
        /// The observed state.
        status: NamespaceStatus = "status",
    }

    /// The desired state of a namespace.
    NamespaceSpec [] {
        /// A terminating namespace stays until this is empty.
        finalizers: Vec<String> = "finalizers",
    }

    /// The observed state of a namespace.
    NamespaceStatus [] {
        /// Active or Terminating.
        phase: String = "phase",
        /// The conditions.
        conditions: Vec<Condition> = "conditions",
    }
}

impl Node {
    /// Whether the condition Ready is True.
    pub fn is_ready(&self) -> bool {
        holds(&self.status.conditions, "Ready")
    }
}

impl Namespace {
    /// Whether objects may be created in it.
    pub fn is_active(&self) -> bool {
        !self.metadata.is_terminating() && self.status.phase != "Terminating"
    }
}
