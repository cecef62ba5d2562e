//! The addresses and names on which the API server, the controllers and the nodes agree.

use std::net::{Ipv4Addr, SocketAddrV4};

/// The addresses of services, unless the API server's options name others.
pub const SERVICE_NETWORK: &str = "10.0.0.0/16";

/// The addresses of pods on real nodes. Each node gets a /24, and the first is kept for [`RELAY`].
pub const POD_NETWORK: &str = "10.244.0.0/16";

/// Where each node of `mechi-control node` passes connections on to the API.
pub const RELAY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 244, 0, 1), 10_443);

/// The ClusterTrustBundle in which the API server publishes its CA.
pub const CA_BUNDLE: &str = "kubernetes.io:kube-apiserver-serving:mechi";
