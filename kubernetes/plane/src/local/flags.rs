//! The flags that shape a local control plane: its simulated nodes, its controllers, and its addresses.

use crate::limits::NODES_MAX;
use crate::selection::Selection;
use crate::shape::NodeShape;
use anyhow::Result;
use clap::{Args as _, FromArgMatches as _};
use mechi_builtin::simulated_nodes::Fleet;
use mechi_node::Network;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpListener;

/// The number of simulated nodes without `--nodes`.
const DEFAULT_COUNT: u32 = 3;

#[derive(clap::Args, Debug)]
pub struct Nodes {
    /// Number of simulated nodes [default: 3]
    #[arg(long = "nodes", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=NODES_MAX as i64))]
    pub(super) count: Option<u32>,
    #[command(flatten)]
    shape: NodeShape,
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Stores the objects that mechi-control does not enforce, such as quotas, NetworkPolicies, admission policies and
    /// webhooks on pods, instead of refusing them. They then restrict nothing
    #[arg(long)]
    pub(crate) accept_unenforced: bool,
}

impl Nodes {
    /// So many nodes, with the defaults of all other flags.
    pub(crate) fn with_count(count: u32) -> Result<Self> {
        let no_flags = Self::augment_args(clap::Command::new("up")).try_get_matches_from(["up"])?;
        Ok(Self { count: Some(count), ..Self::from_arg_matches(&no_flags)? })
    }

    pub(super) fn count(&self) -> u32 {
        self.count.unwrap_or(DEFAULT_COUNT)
    }

    pub(super) fn names(&self) -> Vec<String> {
        (0..self.count()).map(|number| format!("node-{number}")).collect()
    }

    pub(super) fn fleet(&self) -> impl Fn() -> Fleet + Send + use<> {
        let shape = self.shape.clone();
        let names = self.names();
        move || shape.fleet(names.clone())
    }
}

/// Where clients find the API and Services.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct Addresses {
    /// Address at which other machines reach the API. With it, --listen takes any address, and the API's certificate
    /// comes from the cluster's own CA
    #[arg(long, value_name = "IP", requires = "listen", value_parser = routable)]
    #[arg(conflicts_with_all = ["tls_cert", "tls_key", "client_ca"])]
    pub(super) advertise_address: Option<IpAddr>,
    /// The /16 of a new cluster's Services. Real nodes must not use it for anything else [default: 10.0.0.0/16]
    #[arg(long, value_name = "NETWORK", value_parser = mechi_node::parse_service_network)]
    pub(super) service_network: Option<Network>,
}

fn routable(text: &str) -> Result<IpAddr, &'static str> {
    let is_routable = |address: &IpAddr| !address.is_unspecified() && !address.is_loopback() && !address.is_multicast();
    text.parse().ok().filter(is_routable).ok_or("it must be an IP address that other machines can reach")
}

impl Addresses {
    /// The address that clients use to reach a listener. It goes into the API's certificate and into kubeconfigs.
    pub(super) fn advertised(self, socket: &TcpListener) -> Result<SocketAddr> {
        let own = socket.local_addr()?;
        Ok(SocketAddr::new(self.advertise_address.unwrap_or(own.ip()), own.port()))
    }
}
