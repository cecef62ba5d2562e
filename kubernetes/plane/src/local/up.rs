//! The command `up`: runs a control plane until it is stopped.
//!
//! The objects are in memory, in a Mechi that `up` runs in `--data-dir`, or in the store of `--endpoints`. The parts
//! start in the order store, control plane, real node, and stop in reverse, since each needs the earlier ones to end
//! cleanly. Standard output gets one line, the path of the kubeconfig, and scripts wait for it.

use super::durable::Durable;
use super::files::{DataDir, keep_kubeconfig, write_new};
use super::flags::{Addresses, Nodes};
use super::in_memory::Plane;
use super::members::Members;
use super::remote::seconds;
use crate::election::Election;
use crate::limits::{COMPACTION_SECONDS, MEMBERS_MAX};
use crate::migrate;
use crate::store::Store;
use anyhow::{Context as _, Result, anyhow, ensure};
use mechi_apiserver::faults::TESTED_USER;
use mechi_apiserver::{Credentials, SERVICE_NETWORK};
use mechi_node::{Kubeconfig, Network, Node};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

#[derive(clap::Args, Debug)]
#[command(
    group = clap::ArgGroup::new("durable").args(["data_dir", "endpoints"]),
    group = clap::ArgGroup::new("client").multiple(true).requires("endpoints").conflicts_with("data_dir").args([
        "cacert", "cert", "key", "insecure_transport", "insecure_skip_tls_verify", "user", "password", "password_file",
    ]),
    group = clap::ArgGroup::new("elected").multiple(true).requires("durable").args([
        "lease_seconds", "deadline_seconds", "period_seconds",
    ]),
    group = clap::ArgGroup::new("real").multiple(true).requires("real_node").args(["node_name", "node_ip", "node_dir"]),
)]
#[command(mut_arg("count", |flag| flag.help(
    "Number of simulated nodes [default: with --data-dir that of the last start; otherwise 3, or 0 with --real-node]"
)))]
#[command(mut_arg("endpoints", |flag| flag.help(
    "Keeps the objects in this Mechi or etcd: host:port, http://host:port or https://host:port. The other options for \
     it are also set by etcdctl's variables"
)))]
pub struct Up {
    #[command(flatten)]
    nodes: Nodes,
    /// Also makes this machine a real node, as `mechi-control node` does; it needs root
    #[arg(long)]
    real_node: bool,
    #[command(flatten)]
    node: Node,
    /// Address of the API; any but a loopback address needs --advertise-address, or the three files below [default: a
    /// free port of 127.0.0.1; with --data-dir that of the last start]
    #[arg(long, value_name = "ADDRESS", value_parser = crate::address::parse)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    addresses: Addresses,
    /// File with the API's certificate, followed by its CA's [default: a new one]
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// File with the key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// File with the CA of client certificates; their common name is the user, their organizations the groups
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    client_ca: Option<PathBuf>,
    /// Writes the kubeconfig to this new file. It is removed at the end, except with --data-dir or --endpoints
    /// [default: in the --data-dir, or a temporary folder]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Keeps the objects in a Mechi that runs in this folder [default: in memory]
    #[arg(long, value_name = "FOLDER")]
    data_dir: Option<PathBuf>,
    /// Members of a new store in --data-dir [default: 1]
    #[arg(long, value_name = "COUNT", requires = "data_dir", conflicts_with = "endpoints")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=MEMBERS_MAX))]
    members: Option<u8>,
    /// Begins a new --data-dir with the objects and credentials in this file of `mechictl snapshot save`
    #[arg(long, value_name = "FILE", requires = "data_dir", conflicts_with = "endpoints")]
    restore: Option<PathBuf>,
    /// Compacts the whole store's history at this interval, and keeps one interval; 0s: never [default: 5m]
    #[arg(long, value_name = "DURATION", requires = "durable", value_parser = seconds)]
    compaction_interval: Option<u64>,
    #[command(flatten)]
    pub store: Store,
    #[command(flatten)]
    pub election: Election,
}

/// Tells the real node the path of the kubeconfig. The channel closes when the control plane has ended.
type Ready = watch::Sender<Option<PathBuf>>;

impl Up {
    /// Runs until `stop` is set. Returns `false` if the auditor found a violation. Only an in-memory store is audited.
    pub async fn run(self, stop: watch::Receiver<bool>) -> Result<bool> {
        let (ready, kubeconfig) = watch::channel(None);
        if !self.real_node {
            return self.run_plane(ready, stop).await;
        }

        let mut node = self.node.clone();
        node.node_dir = node.node_dir.or(self.data_dir.as_ref().map(|folder| folder.join("node")));
        node.check(self.known_service_network()?).await?;

        // The control plane outlasts the node, whose pods may need it while they stop.
        let (node_ended, plane_stop) = watch::channel(false);
        let node = async {
            let outcome = run_node(node, kubeconfig, stop).await;
            node_ended.send_replace(true);
            outcome
        };
        match tokio::join!(self.run_plane(ready, plane_stop), node) {
            (Err(plane), Err(node)) => Err(anyhow!("{plane:#}; {node:#}")),
            (plane, node) => node.and(plane),
        }
    }

    /// Returns the network of Services, or `None` if it has to be read from an existing cluster's store.
    fn known_service_network(&self) -> Result<Option<Network>> {
        let has_own_store = self.data_dir.as_ref().is_some_and(|folder| folder.join("store").exists());
        let is_new_cluster = !has_own_store && !self.store.has_endpoints();
        match self.addresses.service_network {
            None if is_new_cluster => Ok(Some(SERVICE_NETWORK.parse()?)),
            given => Ok(given),
        }
    }

    async fn run_plane(mut self, ready: Ready, stop: watch::Receiver<bool>) -> Result<bool> {
        let folder = self.data_dir.as_deref().map(DataDir::open).transpose()?;
        self.nodes.count = self.node_count(folder.as_ref())?;
        let address = self.listen_address(folder.as_ref())?;
        let credentials = self.given_credentials()?;
        if folder.is_none() && !self.store.has_endpoints() {
            return self.run_in_memory(address, credentials, &ready, stop).await;
        }

        let socket = TcpListener::bind(address)
            .await
            .with_context(|| format!("listen on {address} (--listen names another address)"))?;
        match folder {
            Some(folder) => self.run_with_members(&folder, socket, credentials, &ready, stop).await?,
            None => self.run_on_store(None, socket, credentials, &ready, stop).await?,
        }
        Ok(true)
    }

    /// Chooses the number of simulated nodes; `None` for the default. With `--data-dir`, the last start's number is
    /// reused, so that a restart without the flag adds no simulated nodes to a cluster of real ones.
    fn node_count(&self, folder: Option<&DataDir>) -> Result<Option<u32>> {
        let count = match (self.nodes.count, folder) {
            (None, Some(folder)) => folder.node_count()?,
            (given, _) => given,
        };
        Ok(count.or(self.real_node.then_some(0)))
    }

    /// Chooses the API's address. With `--data-dir`, the last start's address is reused, so that old kubeconfigs work.
    fn listen_address(&self, folder: Option<&DataDir>) -> Result<SocketAddr> {
        let address = match (self.listen, folder) {
            (Some(given), _) => given,
            (None, Some(folder)) => folder.address()?.unwrap_or(ANY_PORT),
            (None, None) => ANY_PORT,
        };

        let serves_other_machines = self.client_ca.is_some() || self.addresses.advertise_address.is_some();
        ensure!(
            address.ip().is_loopback() || serves_other_machines,
            "--listen {address} is not a loopback address, so it needs --tls-cert, --tls-key and --client-ca, or \
             --advertise-address"
        );
        Ok(address)
    }

    fn given_credentials(&self) -> Result<Option<Credentials>> {
        let (Some(chain), Some(key)) = (&self.tls_cert, &self.tls_key) else { return Ok(None) };
        Ok(Some(Credentials::read(chain, key, self.client_ca.as_deref())?))
    }

    async fn run_in_memory(
        &self,
        address: SocketAddr,
        credentials: Option<Credentials>,
        ready: &Ready,
        mut stop: watch::Receiver<bool>,
    ) -> Result<bool> {
        let mut plane = Plane::start(&self.nodes, address, self.addresses, credentials, Default::default()).await?;

        // The credentials end with this process, so the kubeconfig is removed even if the user has named it.
        let folder = temporary_folder()?;
        let path = std::path::absolute(self.kubeconfig.clone().unwrap_or_else(|| folder.path().join("kubeconfig")))?;
        write_new(&path, &plane.kubeconfig())?;
        let path = tempfile::TempPath::try_from_path(path)?;
        tracing::info!("the objects are in memory; only --data-dir or --endpoints keeps them");
        announce(plane.address, &path, ready)?;

        // A closed channel also means that the program ends.
        let _ = plane.during(stop.changed()).await?;
        tracing::info!("{}", plane.audit_summary());
        Ok(!plane.has_violations())
    }

    /// Starts the store of `--data-dir`, runs the control plane on it, and stops the store.
    async fn run_with_members(
        self,
        folder: &DataDir,
        socket: TcpListener,
        credentials: Option<Credentials>,
        ready: &Ready,
        mut stop: watch::Receiver<bool>,
    ) -> Result<()> {
        let store_folder = folder.store();
        let mut members = tokio::select! {
            started = Members::start(&store_folder, self.members, self.restore.as_deref()) => started?,
            _ = stop.changed() => return Ok(()),
        };
        folder.record(socket.local_addr()?, &members.endpoints, self.nodes.count())?;
        tracing::info!(endpoints = members.endpoints.join(","), "the store serves");

        let up = Self { store: Store::at(members.endpoints.clone()), ..self };
        let outcome = tokio::select! {
            outcome = up.run_on_store(Some(folder), socket, credentials, ready, stop) => outcome,
            () = members.log_until_exit() => Err(anyhow!("the store in {} has ended", store_folder.display())),
        };

        let stopped = members.stop().await;
        outcome.and(stopped)
    }

    async fn run_on_store(
        self,
        folder: Option<&DataDir>,
        socket: TcpListener,
        credentials: Option<Credentials>,
        ready: &Ready,
        mut stop: watch::Receiver<bool>,
    ) -> Result<()> {
        let may_lead = true;
        migrate::ready(&self.store, may_lead, &mut stop).await?;
        if folder.is_none() {
            // A member that is down must not delay the start.
            tokio::spawn(self.store.clone().warn_if_open());
        }

        let compaction_interval = Duration::from_secs(self.compaction_interval.unwrap_or(COMPACTION_SECONDS));
        let nodes = Arc::new(self.nodes);
        let network = self.addresses.service_network;
        let mut plane = tokio::select! {
            biased;
            _ = stop.wait_for(|is_stopped| *is_stopped) => return Ok(()),
            plane = Durable::start(&self.store, &nodes, self.election, compaction_interval, network) => plane?,
        };

        let serve = async {
            let api = plane.api.clone();
            let address = self.addresses.advertised(&socket)?;
            let credentials = credentials.map_or_else(|| api.credentials(address), Ok)?;

            let temporary;
            let path = match (&self.kubeconfig, folder) {
                (Some(given), _) => given.clone(),
                (None, Some(folder)) => folder.kubeconfig(),
                (None, None) => {
                    temporary = temporary_folder()?;
                    temporary.path().join("kubeconfig")
                }
            };
            let path = std::path::absolute(path)?;
            let text = credentials.kubeconfig(address, TESTED_USER, &api.administrator_token(TESTED_USER));
            let may_replace = self.kubeconfig.is_none();
            keep_kubeconfig(&path, &text, may_replace)?;
            announce(address, &path, ready)?;

            tokio::select! {
                () = api.serve(socket, credentials) => Ok(()),
                reason = plane.failed() => Err(anyhow!(reason)),
                _ = stop.wait_for(|is_stopped| *is_stopped) => Ok(()),
            }
        };

        // The leaders resign after an error, too.
        let outcome = serve.await;
        plane.stop().await;
        outcome
    }
}

/// Runs the real node once the control plane is ready, until `stop` is set or the control plane ends.
async fn run_node(
    node: Node,
    mut kubeconfig: watch::Receiver<Option<PathBuf>>,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    let path = tokio::select! {
        path = kubeconfig.wait_for(Option::is_some) => path.ok().and_then(|path| path.clone()),
        _ = stop.wait_for(|is_stopped| *is_stopped) => None,
    };
    let Some(path) = path else { return Ok(()) };

    let stopped = async {
        tokio::select! {
            _closed = kubeconfig.wait_for(|_| false) => {}
            _ = stop.wait_for(|is_stopped| *is_stopped) => {}
        }
    };
    node.run(Some(&Kubeconfig::at(path)), stopped, crate::log::print).await
}

pub(crate) fn temporary_folder() -> Result<tempfile::TempDir> {
    tempfile::Builder::new().prefix("mechi-control-").tempdir().context("make a temporary folder")
}

/// Tells the real node, the log and standard output that the API is ready.
fn announce(address: SocketAddr, kubeconfig: &Path, ready: &Ready) -> Result<()> {
    ready.send_replace(Some(kubeconfig.to_owned()));
    tracing::info!(%address, version = crate::VERSION.get(), "ready; set KUBECONFIG to the path on standard output");
    Ok(writeln!(std::io::stdout(), "{}", kubeconfig.display())?)
}
