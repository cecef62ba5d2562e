//! The store of `up --data-dir` and `demo`: `mechi local`, which starts the members and restarts one that exits.
//!
//! The members have no authentication, so they listen only on Unix sockets, in a folder that no other user can enter.
//! `mechi local` stops when its standard input closes, so the members end with `up`, even if `up` is killed.

use crate::limits::{MEMBERS_RESTART_PAUSE, MEMBERS_START_MAX, MEMBERS_STOP_MAX};
use anyhow::{Context as _, Result, bail, ensure};
use mechi_client::{Client, Config};
use mechi_node::files::{find_program, try_lock};
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{sleep, timeout};

/// The file that marks the folder of `mechi local`.
pub(super) const STORE_MARKER: &str = "mechi-local.json";

/// Substrings that identify a problem in the startup output of `mechi local`. Its other lines only list the members.
const PROBLEM_MARKERS: [&str; 3] = [" ended (", " says: ", " has no data: "];

/// A running `mechi local`.
pub(crate) struct Members {
    pub(crate) endpoints: Vec<String>,
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Members {
    /// Starts the members in a folder, and returns once they serve. Without `count`, a new cluster has one member.
    pub(crate) async fn start(folder: &Path, count: Option<u8>, restore: Option<&Path>) -> Result<Self> {
        let program = find_program("mechi").context("the program mechi is neither beside this one nor in PATH")?;
        let mut command = local_command(&program, folder, count, restore)?;

        let start = async {
            wait_until_free(folder).await?;
            let child = command.spawn().with_context(|| format!("run {}", program.display()))?;
            Self::wait_until_serving(child).await
        };
        let started = match timeout(MEMBERS_START_MAX, start).await {
            Ok(started) => started,
            Err(elapsed) => Err(elapsed).context(format!("they do not serve after {MEMBERS_START_MAX:?}")),
        };
        started.with_context(|| format!("start the members in {}", folder.display()))
    }

    /// Reads the output of `mechi local` until it names the endpoints.
    async fn wait_until_serving(mut child: Child) -> Result<Self> {
        let mut output = BufReader::new(child.stdout.take().expect("the output is piped")).lines();
        while let Some(line) = output.next_line().await? {
            if let Some((_, list)) = line.split_once("ETCDCTL_ENDPOINTS=") {
                let endpoints = split_endpoints(list);
                move_to_sockets(&endpoints).await.context("move a member that is down from its port to a socket")?;
                return Ok(Self { endpoints, child, output });
            }
            if PROBLEM_MARKERS.iter().any(|marker| line.contains(marker)) {
                tracing::warn!("{line}");
            }
        }
        bail!("`mechi local` has ended ({})", child.wait().await?)
    }

    /// Logs the exits and restarts of members, until `mechi local` itself exits.
    pub(crate) async fn log_until_exit(&mut self) {
        while let Ok(Some(line)) = self.output.next_line().await {
            if !line.is_empty() && !line.starts_with("Ctrl-C") {
                tracing::warn!("{line}");
            }
        }
    }

    pub(crate) async fn stop(mut self) -> Result<()> {
        drop(self.child.stdin.take());
        let status = timeout(MEMBERS_STOP_MAX, self.child.wait()).await.context("the members have not stopped")??;
        ensure!(status.success(), "`mechi local` has ended ({status})");
        Ok(())
    }
}

fn local_command(program: &Path, folder: &Path, count: Option<u8>, restore: Option<&Path>) -> Result<Command> {
    let mut command = Command::new(program);
    command.args(["local", "--with-parent", "--sockets", "--dir"]).arg(folder);
    if let Some(snapshot) = restore {
        command.arg("--restore").arg(snapshot);
    }

    let is_new_cluster = !folder.join(STORE_MARKER).try_exists()?;
    if is_new_cluster {
        command.arg("--base-port=0").arg(format!("--members={}", count.unwrap_or(1)));
    } else if let Some(count) = count {
        command.arg(format!("--members={count}"));
    }

    // Remove the `ETCD_*` variables. They are meant for one member, and would give all members the same ports or
    // directory.
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"ETCD_") {
            command.env_remove(name);
        }
    }

    // A separate process group shields the store from Ctrl-C. It must keep running until our leaders have resigned.
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    Ok(command)
}

/// Splits a list of Unix sockets, whose paths may contain commas.
fn split_endpoints(list: &str) -> Vec<String> {
    let paths = list.trim_start_matches("unix://").split(",unix://");
    paths.map(|path| format!("unix://{path}")).collect()
}

/// Replaces TCP peer URLs with Unix sockets, in a store that version 0.2.0 created.
///
/// A running member has done this itself. For a member that is down, the leader would go on sending its log to the old
/// port, on which any user can listen.
async fn move_to_sockets(endpoints: &[String]) -> Result<()> {
    let client = Client::lazy(Config::new(endpoints.to_vec()).request_timeout(MEMBERS_START_MAX))?;
    for member in client.member_list(true).await?.members {
        if member.peer_ur_ls.iter().any(|url| !url.starts_with("unix:")) {
            ensure!(
                !member.name.is_empty(),
                "member {:x} has never started: start it with version 0.2.0, or remove it",
                member.id
            );
            client.member_update(member.id, vec![format!("unix://{}.peer", member.name)]).await?;
        }
    }
    Ok(())
}

/// Waits until the folder is unlocked. The members of an `up` that was killed need a moment to stop.
async fn wait_until_free(folder: &Path) -> Result<()> {
    let lock = folder.join("lock");
    while lock.try_exists()? && try_lock(&lock)?.is_none() {
        tracing::info!(folder = %folder.display(), "waiting for the members of an earlier start to stop");
        sleep(MEMBERS_RESTART_PAUSE).await;
    }
    Ok(())
}
