//! The command `up`: runs a control plane until it is stopped.

use super::files::write_new;
use super::{Nodes, Plane};
use anyhow::{Context as _, Result, ensure};
use mechi_controller::apiserver::Credentials;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use tokio::sync::watch;

#[derive(clap::Args, Debug)]
pub(crate) struct Up {
    #[command(flatten)]
    nodes: Nodes,
    /// Address of the API; any but a loopback address needs the three files below
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0", value_parser = crate::address::parse)]
    listen: SocketAddr,
    /// File with the API's certificate, followed by its CA's [default: a new one]
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// File with the key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// File with the CA of client certificates; their common name is the user, their organizations the groups
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    client_ca: Option<PathBuf>,
    /// Writes the kubeconfig to this new file, and removes it at the end [default: in a temporary folder]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

impl Up {
    /// Returns whether the auditor found no violation.
    pub(crate) async fn run(&self, mut stop: watch::Receiver<bool>) -> Result<bool> {
        let is_protected = self.listen.ip().is_loopback() || self.client_ca.is_some();
        ensure!(
            is_protected,
            "--listen {} is not a loopback address, so it needs --tls-cert, --tls-key and --client-ca",
            self.listen
        );
        let credentials = match self.tls_cert.as_ref().zip(self.tls_key.as_ref()) {
            Some((chain, key)) => Some(Credentials::read(chain, key, self.client_ca.as_deref())?),
            None => None,
        };
        let mut plane = Plane::start(&self.nodes, self.listen, credentials, None).await?;
        let folder = tempfile::Builder::new().prefix("mechi-control-").tempdir().context("make a temporary folder")?;
        let path = std::path::absolute(self.kubeconfig.clone().unwrap_or_else(|| folder.path().join("kubeconfig")))?;
        write_new(&path, &plane.kubeconfig(false))?;
        let path = tempfile::TempPath::try_from_path(path)?;
        tracing::info!(address = %plane.address, "ready; set KUBECONFIG to the path on standard output");
        writeln!(std::io::stdout(), "{}", path.display())?;
        // An error means that the sender is gone, because the program ends.
        let _ = plane.during(stop.changed()).await?;
        tracing::info!("{}", plane.history.summary());
        Ok(plane.history.violations() == 0)
    }
}
