//! The steps of a node's start and stop.
//!
//! A start first collects every problem that it can find, so that the user can fix them all at once. The machine (its
//! links, routes and packet filters; see `host`) is changed only if there are no problems. The changes are undone when
//! the node stops, whether normally or with an error.

use crate::client::Client;
use crate::files::replace;
use crate::host::{self, Host};
use crate::kubeconfig::Kubeconfig;
use crate::layout::{LOCAL_ADDRESS, Layout, Network, network_around};
use crate::preflight::{self, Problems};
use crate::serve::serve;
use crate::{credentials, images, network, settings};
use anyhow::{Context as _, Result, bail, ensure};
use mechi_model::json::Json;
use mechi_model::rules::fixed::SERVICE_NETWORK;
use std::fs::{self, Permissions};
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DEFAULT_FOLDER: &str = "/var/lib/mechi-node";

const KUBECONFIG_ADVICE: &str = "set --kubeconfig or KUBECONFIG to the path that `mechi-control up` printed";

/// The flags that `node` and `up --real-node` share.
#[derive(clap::Args, Clone, Debug)]
pub struct Node {
    /// Name of the real node [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Address at which the API and other nodes reach this machine [default: the one from which it reaches the API; for
    /// an API on loopback, one that no other machine reaches]
    #[arg(long, value_name = "IP")]
    node_ip: Option<Ipv4Addr>,
    /// Folder for the real node's images, volumes, logs and credentials [default: in the --data-dir of `up`, or
    /// /var/lib/mechi-node]
    #[arg(long, value_name = "FOLDER")]
    pub node_dir: Option<PathBuf>,
}

impl Node {
    /// Checks that this machine can be a node, without contacting a control plane.
    pub async fn check(&self, services: Option<Network>) -> Result<()> {
        preflight::check_linux()?;

        let mut problems = Problems::default();
        let mut layout = self.layout(&mut problems)?;
        layout.services = services.unwrap_or(layout.services);
        check_machine(&mut problems, &layout, services, None).await?;
        problems.into_result()
    }

    /// Prints what a start would change, and fails with the problems that it would find.
    pub(crate) async fn dry_run(&self, kubeconfig: Option<&Kubeconfig>) -> Result<()> {
        let mut problems = Problems::default();
        let mut layout = self.layout(&mut problems)?;

        // Without a kubeconfig the default network of Services is assumed.
        let knows_services = kubeconfig.is_none() || problems.note(self.join(kubeconfig, &mut layout).await).is_some();
        check_machine(&mut problems, &layout, knows_services.then_some(layout.services), None).await?;

        writeln!(std::io::stdout(), "{}", host::describe(&layout))?;
        problems.into_result()
    }

    /// Runs the node until `stop` is done. Without a kubeconfig, it uses the credentials of an earlier start.
    /// `print` gets the list of changes to the machine.
    pub async fn run(
        &self,
        kubeconfig: Option<&Kubeconfig>,
        stop: impl Future<Output = ()>,
        print: fn(&str),
    ) -> Result<()> {
        let mut stop = std::pin::pin!(stop);

        let mut problems = Problems::default();
        let mut layout = self.layout(&mut problems)?;
        let api = tokio::select! {
            joined = self.join(kubeconfig, &mut layout) => problems.note(joined),
            () = &mut stop => return Ok(()),
        };
        let taken_host = undo_killed_node(&mut problems).await?;
        let services = api.is_some().then_some(layout.services);
        check_machine(&mut problems, &layout, services, taken_host.as_ref()).await?;
        problems.into_result()?;

        let host = match taken_host {
            Some(host) => host,
            None => Host::take().await?,
        };
        print(&host::describe(&layout));

        // Requesting new credentials takes an administrator's kubeconfig. The node's stored credentials are not enough.
        let administrator = if kubeconfig.is_some() { api } else { None };
        tokio::select! {
            written = write_node_files(&layout, administrator) => written?,
            () = &mut stop => return Ok(()),
        }

        change_serve_and_undo(&host, layout, stop).await
    }

    /// Builds the node's layout from the flags and defaults. `join` later fills in the parts that depend on the API.
    fn layout(&self, problems: &mut Problems) -> Result<Layout> {
        let host_name = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
        let layout = Layout {
            name: self.node_name.clone().unwrap_or(host_name),
            address: self.node_ip.unwrap_or(LOCAL_ADDRESS),
            services: SERVICE_NETWORK.parse()?,
            folder: std::path::absolute(self.node_dir.as_deref().unwrap_or(Path::new(DEFAULT_FOLDER)))?,
        };

        problems.note(check_name(&layout.name));
        problems.note(preflight::check_own_address(layout.address));
        problems.note(preflight::check_data_folder(&layout.folder));
        Ok(layout)
    }

    /// Connects to the API, checks that the node may join it, and completes the layout with what the API knows.
    async fn join(&self, kubeconfig: Option<&Kubeconfig>, layout: &mut Layout) -> Result<Client> {
        let stored = layout.folder.join(credentials::KUBELET);
        ensure!(kubeconfig.is_some() || stored.exists(), "the node has no credentials yet: {KUBECONFIG_ADVICE}");
        let api = Client::read(kubeconfig.unwrap_or(&Kubeconfig::at(stored)))?;
        layout.address = self.address_towards(&api).await?;

        let mut version = api.get("/version").await;
        if kubeconfig.is_none() {
            version = credentials::check_stored(&api, layout).and(version).with_context(|| {
                format!("use the credentials in {} (for new ones, {KUBECONFIG_ADVICE})", layout.folder.display())
            });
        }

        // KUBECONFIG may happen to point to an unrelated Kubernetes cluster, which this node must not join.
        let is_mechi = version?.is_some_and(|version| version.text("gitVersion").contains("+mechi-"));
        ensure!(is_mechi, "the API at {} is not that of mechi-control: {KUBECONFIG_ADVICE}", api.server);

        layout.services = service_network(&api).await?;
        // An invalid name has already been reported, and must not be put into a URL.
        if check_name(&layout.name).is_ok() {
            check_name_is_free(&api, layout).await?;
        }
        Ok(api)
    }

    /// Returns the node's address: `--node-ip` if given, or else the local address of a connection to the API.
    async fn address_towards(&self, api: &Client) -> Result<Ipv4Addr> {
        let connection = api.connect().await.with_context(|| format!("connect to the API at {}", api.server))?;
        match (self.node_ip, connection.local_addr()?.ip()) {
            (Some(given), _) => Ok(given),
            (None, own) if own.is_loopback() => Ok(LOCAL_ADDRESS),
            (None, IpAddr::V4(own)) => Ok(own),
            (None, IpAddr::V6(_)) => bail!("pods have only IPv4: name such an address of this machine with --node-ip"),
        }
    }
}

/// Checks a node's name, which must also be valid as the value of a label.
fn check_name(name: &str) -> Result<()> {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_dns_label = |label: &str| {
        label.starts_with(is_alphanumeric)
            && label.ends_with(is_alphanumeric)
            && label.chars().all(|c| is_alphanumeric(c) || c == '-')
    };

    let is_valid = name.len() <= 63 && name.split('.').all(is_dns_label);
    let rule = "at most 63 lower-case letters, digits, dashes and dots, with a letter or digit at each end";
    ensure!(is_valid, "{name:?} is no node's name: --node-name takes {rule}");
    Ok(())
}

/// Checks that no other machine is a ready node under this name.
async fn check_name_is_free(api: &Client, layout: &Layout) -> Result<()> {
    let Some(node) = api.get(&format!("/api/v1/nodes/{}", layout.name)).await? else { return Ok(()) };

    let is_ready = node.condition("Ready")["status"] == "True";
    let is_this_machine = network::internal_address(&node) == Some(layout.address);
    let advice = "choose another --node-name; if it was this machine, wait until it is not ready";
    ensure!(!is_ready || is_this_machine, "a node {} is ready at another address: {advice}", layout.name);
    Ok(())
}

/// The cluster's network of Services, which follows from the address of the Service `kubernetes`.
async fn service_network(api: &Client) -> Result<Network> {
    let service = api.get("/api/v1/namespaces/default/services/kubernetes").await?;
    let address = service.and_then(|service| service.text("spec.clusterIP").parse().ok());
    Ok(network_around(address.context("the Service `kubernetes` has no IPv4 address")?))
}

/// Undoes any changes left by a killed node. Returns the `Host` that holds the node lock, or `None` if there was
/// nothing to undo.
async fn undo_killed_node(problems: &mut Problems) -> Result<Option<Host>> {
    let was_killed = preflight::is_root() && host::is_changed()? && !host::is_running()?;
    if !was_killed {
        return Ok(None);
    }

    tracing::info!("undoing the changes of a node that was killed");
    let host = Host::take().await?;
    problems.note(host.undo().await);
    Ok(Some(host))
}

/// Adds the machine's missing prerequisites, and its conflicts with other software, to `problems`.
///
/// `services` is the network of Services, if it is known. `taken_host` is set if this process has the node's lock.
async fn check_machine(
    problems: &mut Problems,
    layout: &Layout,
    services: Option<Network>,
    taken_host: Option<&Host>,
) -> Result<()> {
    problems.check_machine().await;

    if taken_host.is_none() && preflight::is_root() && host::is_running()? {
        problems.add(host::ALREADY_RUNNING);
    } else if !host::is_changed()? {
        // Check for conflicts only on an unchanged machine. A killed node's leftovers would look like conflicts,
        // although a start removes them.
        problems.check_conflicts(layout.address, services).await;
    }
    Ok(())
}

/// Writes the images and configuration files into the node's folder, and new credentials if `administrator` is given.
async fn write_node_files(layout: &Layout, administrator: Option<Client>) -> Result<()> {
    let folder = &layout.folder;
    fs::create_dir_all(folder)
        .and_then(|()| fs::set_permissions(folder, Permissions::from_mode(0o700)))
        .with_context(|| format!("create {}", folder.display()))?;
    replace(&folder.join(preflight::MARKER_FILE), "")?;

    if let Some(administrator) = administrator {
        credentials::issue(&administrator, layout).await.context("get the node's credentials")?;
    }
    images::make_archive(folder).await.context("make the pause image")?;
    settings::write(layout)
}

/// Changes the machine and serves until `stop` is done. The changes are undone even if only some of them were made.
async fn change_serve_and_undo(host: &Host, layout: Layout, stop: impl Future<Output = ()>) -> Result<()> {
    let served = match host.change(&layout).await {
        Ok(()) => serve(host, Arc::new(layout), stop).await,
        Err(error) => Err(error.context("change the machine")),
    };
    let undone = host.undo().await.context("undo the node's changes");

    match (served, undone) {
        (Ok(()), Ok(_)) => {
            tracing::info!("the node has stopped; its changes are undone");
            Ok(())
        }
        (Err(error), Ok(_)) | (Ok(()), Err(error)) => Err(error),
        (Err(serve_error), Err(undo_error)) => bail!("{serve_error:#}; {undo_error:#}"),
    }
}
