//! The addresses and names on which the API server, the controllers and the nodes agree.

use std::net::{Ipv4Addr, SocketAddrV4};

/// The default network for service addresses. The API server's options can override it.
pub const SERVICE_NETWORK: &str = "10.0.0.0/16";

/// The network for pod addresses on real nodes. Each node gets a /24. The first /24 is reserved for [`RELAY`].
pub const POD_NETWORK: &str = "10.244.0.0/16";

/// Each node started by `mechi-control node` listens on this address, and forwards connections to the API server.
pub const RELAY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 244, 0, 1), 10_443);

/// The ClusterTrustBundle in which the API server publishes its CA.
pub const CA_BUNDLE: &str = "kubernetes.io:kube-apiserver-serving:mechi";

/// The ConfigMap that has a copy of that CA, in every namespace.
pub const CA_CONFIG_MAP: &str = "kube-root-ca.crt";

/// The namespaces that every cluster has.
pub const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];
