//! The addresses, ports and paths used by a node and by its programs: containerd, the kubelet and kube-proxy.

use mechi_model::rules::fixed::RELAY;
use std::net::Ipv4Addr;
use std::path::PathBuf;

/// The addresses of all pods. The API gives each real node a /24 of them.
pub(super) const POD_NETWORK: Network = network_around(LOCAL_ADDRESS);

/// The address at which a node serves DNS and forwards connections to the API. All nodes use the same address, and a
/// pod always reaches its own node there.
pub(super) const LOCAL_ADDRESS: Ipv4Addr = *RELAY.ip();

pub(super) const DNS_PORT: u16 = 53;
pub(super) const RELAY_PORT: u16 = RELAY.port();
pub(super) const KUBELET_PORT: u16 = 10_250;
pub(super) const PROXY_METRICS_PORT: u16 = 10_249;
pub(super) const PROXY_HEALTH_PORT: u16 = 10_256;

pub(super) const DOMAIN: &str = "cluster.local";

/// The veth pair that holds [`LOCAL_ADDRESS`].
pub(super) const LINKS: [&str; 2] = ["mechi0", "mechi1"];

/// The routing protocol number that tags the routes which the node adds. No routing daemon has registered this number.
pub(super) const ROUTE_PROTOCOL: &str = "177";

/// The nftables table that contains the node's own rules.
pub(super) const OWN_TABLE: &str = "ip mechi";

/// The nftables tables that are deleted when the node stops: its own, and kube-proxy's.
pub(super) const TABLES: [&str; 3] = [OWN_TABLE, "ip kube-proxy", "ip6 kube-proxy"];

/// The name of the cgroup under which the kubelet places pods, in each cgroup hierarchy.
pub(super) const CGROUP: &str = "kubepods";

/// The folder for the node's lock files, and for the record needed to undo its changes to the machine's network (see
/// `host`). A reboot clears both this folder and those changes.
pub(super) const RUN_FOLDER: &str = "/run/mechi-node";

/// The folder for the programs' volatile state. Only root can enter it, which protects files with lax permissions.
pub(super) const PRIVATE_FOLDER: &str = "/run/mechi-node/state";

/// containerd's sockets and other runtime state. The node's programs see this folder as `/run/containerd`.
pub(super) const RUNTIME_FOLDER: &str = "/run/mechi-node/state/containerd";

/// The paths that containerd and the kubelet hard-code. In their private mount namespace, we mount one of the node's
/// own folders on each path.
pub(super) const MOUNTS: [Mount; 5] = [
    Mount { point: "/run/containerd", source: RUNTIME_FOLDER },
    Mount { point: "/var/lib/cni", source: "/run/mechi-node/state/cni-results" },
    Mount { point: "/var/lib/kubelet", source: "kubelet" },
    Mount { point: "/var/log/pods", source: "logs/pods" },
    Mount { point: "/var/log/containers", source: "logs/containers" },
];

pub(super) struct Mount {
    pub(super) point: &'static str,
    /// The folder to mount. A relative path is resolved against the node's data folder.
    pub(super) source: &'static str,
}

/// The settings that differ from node to node.
pub(super) struct Layout {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) services: Network,
    /// The node's data folder, as an absolute UTF-8 path.
    pub(super) folder: PathBuf,
}

/// An IPv4 network.
pub type Network = ipnet::Ipv4Net;

/// Returns the /16 that contains `address`. The pod network and the Service network always have that size.
pub const fn network_around(address: Ipv4Addr) -> Network {
    let [first, second, ..] = address.octets();
    Network::new_assert(Ipv4Addr::new(first, second, 0, 0), 16)
}

/// Parses the value of `--service-network`.
pub fn parse_service_network(text: &str) -> Result<Network, String> {
    // The round trip refuses another prefix length, and host bits as in `10.96.0.1/16`.
    let network = text.parse().map(|given: Network| network_around(given.addr()));
    match network {
        Ok(network) if network.to_string() == text && network.addr().is_private() && network != POD_NETWORK => {
            Ok(network)
        }
        _ => Err(format!("it must be a private /16 such as 10.96.0.0/16, and not {POD_NETWORK}")),
    }
}

/// Parses a destination or a gateway in the output of `ip route`, which writes a /32 as a plain address.
pub(super) fn parse_route_end(text: &str) -> Option<Network> {
    text.parse().or_else(|_| text.parse::<Ipv4Addr>().map(Network::from)).ok()
}
