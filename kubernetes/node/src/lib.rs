//! The command `node`, which makes this machine a node with containerd, a kubelet and kube-proxy.
//!
//! On start, the node checks the machine, gets credentials from the API, and sets up links, routes and packet filters,
//! recording how to undo these changes. It then runs the three programs in their own Linux namespaces, and itself
//! provides the pods' networking and DNS. On stop, it terminates the programs and undoes the changes.
//!
//! | modules | job |
//! | --- | --- |
//! | `launch`, `serve` | the steps of a start and a stop; the tasks of a running node |
//! | `preflight`, `host` | what the machine lacks; the changes to it, and their undoing |
//! | `credentials`, `settings`, `images` | the files that the programs need |
//! | `init` | supervises the programs |
//! | `network`, `dns` | connect the pods |
//! | `mirror`, `client`, `kubeconfig` | read from the API |
//! | `programs`, `layout`, `limits`, `files` | run commands; fixed addresses and paths; bounds; files and locks |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]
#![allow(missing_docs, reason = "clap would print the comment of a struct of flags as help")]

pub mod files;
mod limits;
mod layout;
mod programs;
mod kubeconfig;
mod client;
mod mirror;
mod dns;
mod network;
mod init;
mod images;
mod settings;
mod credentials;
mod host;
mod preflight;
mod serve;
mod launch;

pub use client::Client;
pub use kubeconfig::Kubeconfig;
pub use launch::Node;
pub use layout::{Network, network_around, parse_service_network};

use anyhow::{Result, bail, ensure};
use host::Host;
use std::io::Write as _;
use std::path::PathBuf;
use tokio::sync::watch;

#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Command {
    #[command(subcommand)]
    subcommand: Option<Subcommand>,
    /// An administrator's kubeconfig, with which the node gets its own credentials. It is not stored, and later starts
    /// do not need it [default: KUBECONFIG]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    node: Node,
    /// Only prints what the node would change, and what is missing
    #[arg(long)]
    dry_run: bool,
}

#[derive(clap::Subcommand, Debug)]
enum Subcommand {
    /// Loads images into the node that runs on this machine, and lists all its images
    Load {
        /// Archives of `docker save`, or of OCI
        #[arg(required = true, value_name = "FILE")]
        archives: Vec<PathBuf>,
    },
    /// Undoes the changes of a node that was killed; the next start does so, too
    Undo,
    #[command(hide = true)]
    Init(init::Init),
}

impl Command {
    /// Whether this is the internal subcommand `init`, which must stop when its parent closes its standard input.
    pub fn has_parent(&self) -> bool {
        matches!(self.subcommand, Some(Subcommand::Init(_)))
    }

    /// Runs the command until it is done, or until `stop` becomes true. `print` gets the list of changes to the
    /// machine.
    pub async fn run(self, mut stop: watch::Receiver<bool>, print: fn(&str)) -> Result<()> {
        preflight::check_linux()?;
        let kubeconfig = Kubeconfig::named(self.kubeconfig);

        match self.subcommand {
            Some(Subcommand::Init(init)) => init.run(stop).await,
            Some(Subcommand::Load { archives }) => tokio::select! {
                loaded = images::load(&archives) => loaded,
                _ = stop.changed() => bail!("stopped before all images were loaded"),
            },
            Some(Subcommand::Undo) => undo().await,
            None if self.dry_run => self.node.dry_run(kubeconfig.as_ref()).await,
            None => {
                // An error means that the sender is gone, which also stops the node.
                let stopped = async { _ = stop.wait_for(|is_stopping| *is_stopping).await };
                self.node.run(kubeconfig.as_ref(), stopped, print).await
            }
        }
    }
}

/// The command `node undo`.
async fn undo() -> Result<()> {
    ensure!(preflight::is_root(), "only root can undo a node's changes: run this command with sudo");

    let was_changed = host::is_changed()? && Host::take().await?.undo().await?;
    writeln!(std::io::stdout(), "{}", if was_changed { "undone" } else { "nothing to undo" })?;
    Ok(())
}
