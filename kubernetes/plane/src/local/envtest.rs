//! Stands in for the programs that controller-runtime's envtest starts.
//!
//! The command `envtest` makes a folder of links. Under the name `kube-apiserver`, this program serves the API without
//! controllers, as those tests expect.
//!
//! Under `test --envtest` the suite starts the servers, so the tester reaches them only through a folder. The tester
//! writes a plan of faults there. Each server injects these faults, and writes a record of them when it stops. It
//! also leaves a mark before it serves, so that the tester notices a missing record.

use crate::panics;
use crate::store::Store;
use anyhow::{Context as _, Result, bail, ensure};
use mechi_apiserver::faults::{ExemptWrites, Faults, Injected, Plan, Program, Step};
use mechi_apiserver::{ApiServer, Credentials, Options, SERVICE_NETWORK};
use mechi_node::files::{find_program, replace};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// The name under which the program takes kube-apiserver's flags.
pub const NAME: &str = "kube-apiserver";

/// The variable with the folder that holds [`PLAN`], and gets a [`Record`] from each server.
const EXCHANGE: &str = "MECHI_ENVTEST_FAULTS";

/// The variable that stands for `--accept-unenforced`, since the suite chooses the server's flags.
pub(crate) const ACCEPT_UNENFORCED: &str = "MECHI_ACCEPT_UNENFORCED";

const PLAN: &str = "plan";

/// The extensions of a server's two files, which are named after its process id.
const START_MARK: &str = "started";
const RECORD: &str = "json";

/// The injected faults, the trace and any panic of one server, or of all servers of a suite.
#[derive(Default, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) faults: Vec<Injected>,
    pub(crate) trace: Vec<Step>,
    pub(crate) exempt_writes: ExemptWrites,
    pub(crate) panic: Option<String>,
    /// Whether a server has started, but written no record.
    pub(crate) is_incomplete: bool,
}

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
    /// Accepted without effect, like --advertise-address, --feature-gates, --runtime-config and --service-account-*
    #[arg(long = "allow-privileged", value_name = "ANY", num_args = 0..=1, aliases = [
        "advertise-address", "service-account-issuer", "service-account-key-file", "service-account-signing-key-file",
        "v", "feature-gates", "runtime-config",
    ])]
    ignored: Vec<String>,
}

impl KubeApiserver {
    /// Serves the API until `stop` changes.
    pub async fn run(self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let chain = self.cert_dir.join("apiserver.crt");
        let key = self.cert_dir.join("apiserver.key");
        let credentials = Credentials::read(&chain, &key, Some(&self.client_ca_file))?;
        let address = SocketAddr::new(self.bind_address, self.secure_port);
        let socket = TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;

        let mut options = Options::default();
        options.service_network = self.service_cluster_ip_range;
        options.admits_service_accounts = !self.disable_admission_plugins.iter().any(|name| name == "ServiceAccount");
        options.accepts_unenforced = accepts_unenforced()?;
        let exchange = std::env::var_os(EXCHANGE).map(PathBuf::from);
        if let Some(folder) = &exchange {
            let path = folder.join(PLAN);
            let plan = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            options.faults = Faults::of(Program::Suite, serde_json::from_slice(&plan)?);
        }

        let api = ApiServer::start(Store::at(self.etcd_servers).open()?, options).await?;
        if let Some(folder) = &exchange {
            let path = own_file(folder, START_MARK);
            std::fs::write(&path, "").with_context(|| format!("write {}", path.display()))?;
        }
        tracing::info!(%address, "serves the API without controllers");
        tokio::select! {
            () = api.clone().serve(socket, credentials) => {}
            _ = stop.changed() => {}
        }

        let Some(folder) = exchange else { return Ok(()) };
        let record = Record {
            faults: api.faults.injected(),
            trace: api.faults.trace(),
            exempt_writes: api.faults.exempt_writes(),
            panic: panics::take(),
            is_incomplete: false,
        };
        replace(&own_file(&folder, RECORD), &serde_json::to_string(&record)?)
    }
}

fn accepts_unenforced() -> Result<bool> {
    match &*std::env::var_os(ACCEPT_UNENFORCED).unwrap_or_default().to_string_lossy() {
        "true" => Ok(true),
        "false" | "" => Ok(false),
        other => bail!("{ACCEPT_UNENFORCED} is {other:?}, and must be true or false"),
    }
}

/// Fills a folder for `KUBEBUILDER_ASSETS`, and prints its path.
pub fn link(folder: &Path) -> Result<()> {
    make_links(folder)?;
    println!("{}", folder.canonicalize()?.display());
    Ok(())
}

/// Returns the variables that make a suite start servers with this plan. A Makefile often sets `KUBEBUILDER_ASSETS`
/// itself, but `TEST_ASSET_*` take precedence.
pub(crate) fn prepare(folder: &Path, plan: Option<&Plan>) -> Result<[(&'static str, PathBuf); 4]> {
    make_links(folder)?;
    replace(&folder.join(PLAN), &serde_json::to_string(&plan)?)?;
    Ok([
        (EXCHANGE, folder.to_owned()),
        ("KUBEBUILDER_ASSETS", folder.to_owned()),
        ("TEST_ASSET_ETCD", folder.join("etcd")),
        ("TEST_ASSET_KUBE_APISERVER", folder.join(NAME)),
    ])
}

/// Joins the records of all servers; `None` if no server has started.
pub(crate) fn collect(folder: &Path) -> Result<Option<Record>> {
    let mut joined: Option<Record> = None;
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != START_MARK) {
            continue;
        }

        let joined = joined.get_or_insert_default();
        let record_path = path.with_extension(RECORD);
        if !record_path.try_exists()? {
            joined.is_incomplete = true;
            continue;
        }

        let record: Record = serde_json::from_slice(&std::fs::read(record_path)?)?;
        joined.faults.extend(record.faults);
        joined.trace.extend(record.trace);
        for (exemption, count) in record.exempt_writes {
            *joined.exempt_writes.entry(exemption).or_default() += count;
        }
        joined.panic = joined.panic.take().or(record.panic);
    }
    Ok(joined)
}

fn own_file(folder: &Path, extension: &str) -> PathBuf {
    folder.join(format!("{}.{extension}", std::process::id()))
}

fn make_links(folder: &Path) -> Result<()> {
    let this_program = std::env::current_exe().context("find this program")?;
    let store = find_program("mechi").context("the program mechi is neither beside this one nor in PATH")?;
    std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;

    make_link(&folder.join("etcd"), &store)?;
    make_link(&folder.join(NAME), &this_program)?;
    // Only some suites need kubectl.
    if let Some(kubectl) = find_program("kubectl") {
        make_link(&folder.join("kubectl"), &kubectl)?;
    }
    Ok(())
}

/// Creates a link unless it exists. It replaces no other file, since the folder may hold envtest's real programs.
fn make_link(link: &Path, target: &Path) -> Result<()> {
    if link.canonicalize().is_ok_and(|existing| existing == target) {
        return Ok(());
    }
    ensure!(link.symlink_metadata().is_err(), "{} exists already, and is not {}", link.display(), target.display());
    std::os::unix::fs::symlink(target, link).with_context(|| format!("create {}", link.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_killed_server_is_noticed_beside_one_that_has_stopped() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let is_incomplete = || collect(folder).unwrap().map(|record| record.is_incomplete);
        assert_eq!(is_incomplete(), None);

        std::fs::write(own_file(folder, START_MARK), "").unwrap();
        std::fs::write(own_file(folder, RECORD), serde_json::to_string(&Record::default()).unwrap()).unwrap();
        assert_eq!(is_incomplete(), Some(false));

        std::fs::write(folder.join("0").with_extension(START_MARK), "").unwrap();
        assert_eq!(is_incomplete(), Some(true));
    }
}
