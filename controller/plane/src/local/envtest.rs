//! Stands in for the programs that controller-runtime's envtest starts. The command `envtest` makes a folder of links,
//! and under the name `kube-apiserver` this program serves the API without controllers, as those tests expect.

use crate::store::Store;
use anyhow::{Context as _, Result, ensure};
use mechi_apiserver::{ApiServer, Credentials, Options, SERVICE_NETWORK};
use mechi_node::files::find_program;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// The name under which the program takes kube-apiserver's flags.
pub const NAME: &str = "kube-apiserver";

/// Serves Kubernetes' API without controllers, for envtest. Any other flag of the real kube-apiserver is refused
#[derive(clap::Parser, Debug)]
#[command(name = NAME, args_override_self = true)]
pub struct KubeApiserver {
    /// Addresses of the store, without TLS
    #[arg(long, value_name = "URL,...", value_delimiter = ',', required = true)]
    etcd_servers: Vec<String>,
    /// Folder with apiserver.crt and apiserver.key
    #[arg(long, value_name = "FOLDER")]
    cert_dir: PathBuf,
    /// File with the CA of client certificates
    #[arg(long, value_name = "FILE")]
    client_ca_file: PathBuf,
    /// Address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    bind_address: IpAddr,
    /// Port to listen on
    #[arg(long, value_name = "PORT", default_value_t = 6443)]
    secure_port: u16,
    /// IPv4 network of services
    #[arg(long, value_name = "CIDR", default_value = SERVICE_NETWORK)]
    service_cluster_ip_range: String,
    /// Requests are always authorized by roles
    #[arg(long, value_name = "MODE", value_parser = ["RBAC"])]
    authorization_mode: Option<String>,
    /// With ServiceAccount, pods need no account and get no token; other names have no effect
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', num_args = 0..=1)]
    disable_admission_plugins: Vec<String>,
    /// Accepted without effect, like --advertise-address and --service-account-*
    #[arg(long = "allow-privileged", value_name = "ANY", num_args = 0..=1, aliases = [
        "advertise-address", "service-account-issuer", "service-account-key-file", "service-account-signing-key-file",
        "v",
    ])]
    ignored: Vec<String>,
}

impl KubeApiserver {
    pub async fn run(self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let (chain, key) = (self.cert_dir.join("apiserver.crt"), self.cert_dir.join("apiserver.key"));
        let credentials = Credentials::read(&chain, &key, Some(&self.client_ca_file))?;
        let address = SocketAddr::new(self.bind_address, self.secure_port);
        let socket = TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;
        let mut options = Options::default();
        options.service_network = self.service_cluster_ip_range;
        options.admits_service_accounts = !self.disable_admission_plugins.iter().any(|name| name == "ServiceAccount");
        let api = ApiServer::start(Store::at(self.etcd_servers).open()?, options).await?;
        tracing::info!(%address, "serves the API without controllers");
        tokio::select! {
            () = api.serve(socket, credentials) => {}
            _ = stop.changed() => {}
        }
        Ok(())
    }
}

/// Fills a folder for `KUBEBUILDER_ASSETS`, and prints its path.
pub fn link(folder: &Path) -> Result<()> {
    let own = std::env::current_exe().context("find this program")?;
    let store = find_program("mechi").context("the program mechi is neither beside this one nor in PATH")?;
    std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    // Only some suites need kubectl.
    for (name, target) in [("etcd", Some(store)), (NAME, Some(own.clone())), ("kubectl", find_program("kubectl"))] {
        let (Some(target), link) = (target, folder.join(name)) else { continue };
        if link.canonicalize().ok().as_ref() != Some(&target) {
            ensure!(
                link.symlink_metadata().is_err(),
                "{} exists already, and is not {}",
                link.display(),
                target.display()
            );
            std::os::unix::fs::symlink(&target, &link).with_context(|| format!("create {}", link.display()))?;
        }
    }
    println!("{}", folder.canonicalize()?.display());
    Ok(())
}
