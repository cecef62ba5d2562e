//! The store of `up --data-dir`: `mechi local`, which starts the members and restarts one that exits.

use crate::limits::{MEMBERS_RESTART_PAUSE, MEMBERS_START_MAX, MEMBERS_STOP_MAX};
use anyhow::{Context as _, Result, bail};
use mechi_node::files::{find_program, try_lock};
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{sleep, timeout};

/// The file that marks the folder of `mechi local`.
pub(super) const PLAN: &str = "mechi-local.json";

pub(super) struct Members {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Members {
    /// Starts the members in a folder, and returns their endpoints once all serve. Without `count`, a new cluster has
    /// one member.
    pub(super) async fn start(folder: &Path, count: Option<u8>, restore: Option<&Path>) -> Result<(Self, Vec<String>)> {
        let program = find_program("mechi").context("the program mechi is neither beside this one nor in PATH")?;
        let mut command = Command::new(&program);
        command.args(["local", "--with-parent", "--dir"]).arg(folder);
        command.args(restore.iter().flat_map(|file| [Path::new("--restore"), file]));
        if folder.join(PLAN).try_exists()? {
            command.args(count.map(|count| format!("--members={count}")));
        } else {
            command.args(["--base-port=0".to_owned(), format!("--members={}", count.unwrap_or(1))]);
        }
        // These variables configure a single member, and its ports or directory would be those of all.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_")) {
            command.env_remove(name);
        }
        // In a group of its own it misses Ctrl-C, so the leaders can still resign.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let started = timeout(MEMBERS_START_MAX, async {
            wait_until_free(folder).await?;
            let mut child = command.spawn().with_context(|| format!("run {}", program.display()))?;
            let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
            while let Some(line) = lines.next_line().await? {
                if let Some((_, endpoints)) = line.split_once("ETCDCTL_ENDPOINTS=") {
                    return Ok((Self { child, lines }, endpoints.split(',').map(str::to_owned).collect()));
                }
                // The other lines are its table of members.
                if [" ended (", " says: ", " has no data: "].iter().any(|part| line.contains(part)) {
                    tracing::warn!("{line}");
                }
            }
            bail!("`mechi local` has ended ({})", child.wait().await?)
        });
        let started = started.await.with_context(|| format!("they do not serve after {MEMBERS_START_MAX:?}"));
        started.and_then(|started| started).with_context(|| format!("start the members in {}", folder.display()))
    }

    /// Logs what happens to the members, until `mechi local` ends.
    pub(super) async fn ended(&mut self) {
        while let Ok(Some(line)) = self.lines.next_line().await {
            if !line.is_empty() && !line.starts_with("Ctrl-C") {
                tracing::warn!("{line}");
            }
        }
    }

    pub(super) async fn stop(mut self) -> Result<()> {
        drop(self.child.stdin.take());
        let status = timeout(MEMBERS_STOP_MAX, self.child.wait()).await.context("the members have not stopped")??;
        if status.success() { Ok(()) } else { bail!("`mechi local` has ended ({status})") }
    }
}

/// After `up` was killed, its members need a moment to stop.
async fn wait_until_free(folder: &Path) -> Result<()> {
    let lock = folder.join("lock");
    while lock.try_exists()? && try_lock(&lock)?.is_none() {
        tracing::info!(folder = %folder.display(), "waiting for the members of an earlier start to stop");
        sleep(MEMBERS_RESTART_PAUSE).await;
    }
    Ok(())
}
