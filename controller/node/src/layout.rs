//! The addresses, ports and paths used by a node and by its programs: containerd, the kubelet and kube-proxy.

use anyhow::{Context as _, Result};
use mechi_model::rules::fixed::RELAY;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::str::FromStr;

/// The addresses of all pods. The API gives each real node a /24 of them.
pub(super) const POD_NETWORK: Network = Network::around(LOCAL_ADDRESS, 16);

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    first: Ipv4Addr,
    bits: u32,
}

impl Network {
    /// Returns the network with a prefix length of `bits` that contains `address`.
    const fn around(address: Ipv4Addr, bits: u32) -> Self {
        Self { first: Ipv4Addr::from_bits(address.to_bits() & u32::MAX.unbounded_shl(32 - bits)), bits }
    }

    /// Returns the Service network, which is always a /16, given the address of any Service.
    pub fn of_service(address: Ipv4Addr) -> Self {
        Self::around(address, 16)
    }

    /// Parses the value of `--service-network`.
    pub fn parse_for_services(text: &str) -> Result<Self, String> {
        if let Ok(network) = text.parse::<Self>() {
            // Parsing clears the host bits, so a round trip detects input such as `10.96.0.1/16`.
            let is_exact = network.to_string() == text;
            if is_exact && network.bits == 16 && network.first.is_private() && network != POD_NETWORK {
                return Ok(network);
            }
        }
        Err(format!("it must be a private /16 such as 10.96.0.0/16, and not {POD_NETWORK}"))
    }

    pub(super) fn contains_address(self, address: Ipv4Addr) -> bool {
        Self::around(address, self.bits) == self
    }

    pub(super) fn contains(self, other: Self) -> bool {
        other.bits >= self.bits && self.contains_address(other.first)
    }
}

impl FromStr for Network {
    type Err = anyhow::Error;

    /// Parses CIDR notation. A plain address is read as a /32.
    fn from_str(text: &str) -> Result<Self> {
        let (address, bits) = text.split_once('/').unwrap_or((text, "32"));
        let address = address.parse()?;
        let bits = bits.parse().ok().filter(|bits| *bits <= 32).context("no prefix length")?;
        Ok(Self::around(address, bits))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.bits)
    }
}
