//! The command `test`: runs a command against a new control plane, perhaps under faults, and removes everything.

use super::files::write_new;
use super::{Nodes, Plane};
use crate::limits::STOP_MAX;
use crate::{clock, log};
use anyhow::{Context as _, Result};
use mechi_controller::apiserver::faults::{Fault, Kind, Plan};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tokio::sync::watch;

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("seeded").args(["seed", "seeds"]).multiple(true))]
pub(crate) struct Test {
    #[command(flatten)]
    nodes: Nodes,
    /// Injects the faults of this seed
    #[arg(long)]
    seed: Option<u32>,
    /// Runs the command with this many seeds, from --seed or 1 on, until a run fails
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    seeds: Option<u32>,
    /// The kinds of faults that seeds inject [default: all]
    #[arg(long, value_enum, value_delimiter = ',', requires = "seeded")]
    faults: Vec<Kind>,
    /// Injects the faults in this file, which a failed run wrote
    #[arg(long, value_name = "FILE", conflicts_with = "seeded")]
    replay: Option<PathBuf>,
    /// Where a failed run writes its faults [default: mechi-faults-SEED.jsonl]
    #[arg(long, value_name = "FILE", requires = "seeded")]
    faults_to: Option<PathBuf>,
    /// The command; it gets KUBECONFIG, and MECHI_OBSERVER_KUBECONFIG for requests without faults
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Test {
    /// Returns the command's exit code, or 1 if it succeeded and the auditor found a violation.
    pub(crate) async fn run(&self, mut stop: watch::Receiver<bool>) -> Result<u8> {
        if self.seed.is_none() && self.seeds.is_none() {
            let plan = self.replay.as_deref().map(read_faults).transpose()?.map(Plan::Listed);
            return Ok(self.once(plan, &mut stop).await?.0);
        }
        for seed in (u64::from(self.seed.unwrap_or(1))..).take(self.seeds.unwrap_or(1) as usize) {
            let (code, faults) = self.once(Some(Plan::Seeded { seed, kinds: self.faults.clone() }), &mut stop).await?;
            if *stop.borrow() {
                return Ok(code.max(1));
            }
            if code != 0 {
                let path = self.faults_to.clone().unwrap_or_else(|| format!("mechi-faults-{seed}.jsonl").into());
                let lines: String = faults.iter().map(|fault| format!("{}\n", serde_json::json!(fault))).collect();
                std::fs::write(&path, lines).with_context(|| format!("write the faults to {}", path.display()))?;
                log::print(&format!("mechi-control: seed {seed} failed; repeat it with --replay {}", path.display()));
                return Ok(code);
            }
        }
        Ok(0)
    }

    /// Returns the exit code, and the faults that were injected.
    async fn once(&self, plan: Option<Plan>, stop: &mut watch::Receiver<bool>) -> Result<(u8, Vec<Fault>)> {
        clock::reset();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut plane = Plane::start(&self.nodes, address, None, plan).await?;
        let folder = tempfile::Builder::new().prefix("mechi-control-").tempdir().context("make a temporary folder")?;
        let mut command = Command::new(&self.command[0]);
        // kubectl would otherwise leave a cache for each port in the user's home.
        command.args(&self.command[1..]).env("KUBECACHEDIR", folder.path().join("cache"));
        for (variable, is_observer) in [("KUBECONFIG", false), ("MECHI_OBSERVER_KUBECONFIG", true)] {
            let path = folder.path().join(variable.to_lowercase());
            write_new(&path, &plane.kubeconfig(is_observer))?;
            command.env(variable, path);
        }
        let code =
            plane.during(supervise(command, stop)).await?.with_context(|| format!("run {:?}", self.command[0]))?;
        let faults = plane.api.faults.injected();
        log::print(&format!("mechi-control: exit code: {code}; faults: {}; {}", faults.len(), plane.history.summary()));
        Ok((if code == 0 { u8::from(plane.history.violations() > 0) } else { code }, faults))
    }
}

/// Runs a command to its end, and returns its exit code as a shell would.
async fn supervise(mut command: Command, stop: &mut watch::Receiver<bool>) -> Result<u8> {
    // A group of its own lets this end what the command leaves running. Such a group could not read a terminal.
    let has_group = !std::io::stdin().is_terminal();
    if has_group {
        command.process_group(0);
    }
    let mut child = command.kill_on_drop(true).spawn()?;
    let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("it has no process id")?;
    // It fails if the processes have ended already.
    let send = |signal| _ = if has_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
    let end_on_stop = async {
        let _ = stop.wait_for(|is_stopped| *is_stopped).await;
        send(Signal::TERM);
        tokio::time::sleep(STOP_MAX).await;
        send(Signal::KILL);
        std::future::pending().await
    };
    let status = tokio::select! {
        status = child.wait() => status?,
        never = end_on_stop => never,
    };
    if has_group {
        send(Signal::KILL);
    }
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8)
}

/// Reads one fault from each line that is not empty.
fn read_faults(path: &Path) -> Result<Vec<Fault>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let lines = text.trim_start_matches('\u{feff}').lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
    lines
        .map(|(line, number)| serde_json::from_str(line).with_context(|| format!("{}, line {number}", path.display())))
        .collect()
}
