//! The addresses and paths of a node.

use anyhow::{Context as _, Result};
use mechi_model::rules::fixed::RELAY;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::str::FromStr;

/// The addresses of all pods. The API gives each real node a /24 of them.
pub(super) const POD_NETWORK: Network = Network::around(LOCAL_ADDRESS, 16);

/// Every node has this address, for its own pods only. It serves DNS, and relays the API.
pub(super) const LOCAL_ADDRESS: Ipv4Addr = *RELAY.ip();

pub(super) const DNS_PORT: u16 = 53;
pub(super) const RELAY_PORT: u16 = RELAY.port();
pub(super) const KUBELET_PORT: u16 = 10_250;
pub(super) const PROXY_METRICS_PORT: u16 = 10_249;
pub(super) const PROXY_HEALTH_PORT: u16 = 10_256;

pub(super) const DOMAIN: &str = "cluster.local";

/// The veth pair that holds [`LOCAL_ADDRESS`].
pub(super) const LINKS: [&str; 2] = ["mechi0", "mechi1"];

/// Marks the node's routes. No routing daemon has registered this number.
pub(super) const ROUTE_PROTOCOL: &str = "177";

/// The node's nftables, and those of kube-proxy.
pub(super) const TABLES: [&str; 3] = ["ip mechi", "ip kube-proxy", "ip6 kube-proxy"];

/// The kubelet's cgroup in each hierarchy.
pub(super) const CGROUP: &str = "kubepods";

/// Holds the locks, and the record of the changes. A reboot clears it, as it does the changes.
pub(super) const RUN: &str = "/run/mechi-node";

/// The folder of the programs' volatile state. Only root can enter it, whatever modes they give their files.
pub(super) const PRIVATE: &str = "/run/mechi-node/state";

/// Sockets, and other state that ends with the node's processes. They see it as `/run/containerd`.
pub(super) const STATE: &str = "/run/mechi-node/state/containerd";

/// The paths that are fixed in the programs. Within their mount namespace, a folder of the node is mounted on each.
pub(super) const MOUNTS: [Mount; 5] = [
    Mount { point: "/run/containerd", source: STATE },
    Mount { point: "/var/lib/cni", source: "/run/mechi-node/state/cni-results" },
    Mount { point: "/var/lib/kubelet", source: "kubelet" },
    Mount { point: "/var/log/pods", source: "logs/pods" },
    Mount { point: "/var/log/containers", source: "logs/containers" },
];

pub(super) struct Mount {
    pub(super) point: &'static str,
    /// A relative path is in the node's folder.
    pub(super) source: &'static str,
}

/// What distinguishes one node from another.
pub(super) struct Layout {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) services: Network,
    /// An absolute path in UTF-8.
    pub(super) folder: PathBuf,
}

/// An IPv4 network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    first: Ipv4Addr,
    bits: u32,
}

impl Network {
    /// The network with this prefix length that has an address.
    const fn around(address: Ipv4Addr, bits: u32) -> Self {
        Self { first: Ipv4Addr::from_bits(address.to_bits() & u32::MAX.unbounded_shl(32 - bits)), bits }
    }

    /// The network of Services, from the address of one of them.
    pub fn of_service(address: Ipv4Addr) -> Self {
        Self::around(address, 16)
    }

    /// Parses the value of `--service-network`.
    pub fn parse_for_services(text: &str) -> Result<Self, String> {
        if let Ok(network) = text.parse::<Self>() {
            // Parsing drops the bits of a host, so only a text without them comes back the same.
            let is_exact = network.to_string() == text;
            if is_exact && network.bits == 16 && network.first.is_private() && network != POD_NETWORK {
                return Ok(network);
            }
        }
        Err(format!("it must be a private /16 such as 10.96.0.0/16, and not {POD_NETWORK}"))
    }

    pub(super) fn has(self, address: Ipv4Addr) -> bool {
        Self::around(address, self.bits) == self
    }

    pub(super) fn contains(self, other: Self) -> bool {
        other.bits >= self.bits && self.has(other.first)
    }
}

impl FromStr for Network {
    type Err = anyhow::Error;

    /// A single address is a network, too.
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
