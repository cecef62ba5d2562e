//! `mechi recover`: after the loss of a majority, begins a new cluster with the data of one member.

use super::action::Action;
use super::join;
use crate::backup::RESTORE_BUMP;
use crate::config::Config;
use crate::member::bootstrap::Bootstrap;
use crate::member::recover::{Reach, Stopped};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder::refuse_foreign;
use crate::tls::Sides;
use anyhow::{Context, Result, bail, ensure};
use std::io::Write;
use std::process::ExitCode;

/// Begins the new cluster; without it, the command only looks.
const NEW_CLUSTER: &str = "--new-cluster";

const HELP: &str = "\
When a majority of a cluster's members is lost permanently, the others have no quorum. This command starts a new cluster with the data
of one of them. Writes that only other members hold are lost. While a majority still runs, use `mechictl member replace` instead.

1. Stop the members that are left.
2. On each, run `mechi recover` with the flags of the member. It shows how far the member's WAL reaches, and changes no data.
3. Choose the member with the highest term, and among these the one with the highest index. Only there, run the command with
   --new-cluster.
4. Start that member as before. Then add the others with `mechictl member add`, each with an empty data directory.

With --new-cluster the command first asks the other members, and refuses if the old cluster runs or may run. Only a refused
connection proves that a member is stopped. Name members whose machines are gone in --assume-lost=NAME,...

Usage: mechi recover [flags of the member] [--new-cluster]

Example:
  mechi recover --data-dir=/var/lib/mechi
  mechi recover --data-dir=/var/lib/mechi --new-cluster
";

/// Runs the command; `args` are those after `recover`.
pub fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        let _ = std::io::stdout().write_all(HELP.as_bytes());
        return ExitCode::SUCCESS;
    }
    match recover(args, env) {
        Ok(text) => {
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("mechi recover: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn recover(args: &[String], env: &[(String, String)]) -> Result<String> {
    let (own, flags): (Vec<String>, Vec<String>) = args.iter().cloned().partition(|arg| arg == NEW_CLUSTER);
    let config = match join::member_action(&flags, env)? {
        Action::Run(config, _) => *config,
        Action::Refuse(reasons, _) => bail!("{}", reasons.join("; ")),
        Action::Print(text) | Action::Usage(text) => bail!("{}", text.lines().next().unwrap_or_default()),
    };
    refuse_foreign(&RealDisk::new(&config.data_dir).with_log_in(config.wal_dir.clone()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        ensure!(
            !crate::storage::recovery::is_blank(&config.data_dir)?,
            "data directory {} holds no data: name the member's own with --data-dir",
            config.data_dir.display()
        );
        let tls = Sides::load(&config)?.peers;
        let bootstrap = Bootstrap::find(&config, tls.as_deref()).await?;
        let stopped = Stopped::open(&config, &bootstrap)?;
        let text = describe(&config, &stopped);
        if own.is_empty() {
            return Ok(text + "nothing was changed: `mechi recover --help` says how to choose the member to continue with\n--new-cluster would lose the writes that only other members hold\n");
        }
        ensure!(
            !stopped.is_alone(&config)?,
            "this member is the only one of its cluster, and so a majority: nothing is lost, and it can be started as it is"
        );
        stopped.check_lost(&config, &bootstrap, tls.as_deref()).await?;
        Ok(text + &begin(stopped)?)
    })
}

fn describe(config: &Config, stopped: &Stopped) -> String {
    let Reach { term, last, committed } = stopped.reach();
    let open = last - committed;
    format!(
        "{}: the WAL ends at term {term}, entry {last}; {open} of its entries may not have been acknowledged\n",
        config.data_dir.display()
    )
}

fn begin(stopped: Stopped) -> Result<String> {
    let others = stopped.others();
    let cluster = stopped.begin_anew(RESTORE_BUMP).context("begin the new cluster")?;
    let mut text = format!(
        "began cluster {cluster:x} with this member alone; its revision is {RESTORE_BUMP} higher, so that clients read everything \
         again\nlost: writes that only other members hold\n"
    );
    let endpoints: Vec<String> = others.into_iter().flat_map(|member| member.client_ur_ls).collect();
    if !endpoints.is_empty() {
        text += &format!(
            "remove these endpoints from all clients, since their members would serve the old cluster if they came back \
             and could not reach this one: {}\n",
            endpoints.join(",")
        );
    }
    Ok(
        text + "now start this member as before, and add others with `mechictl member add`, each with an empty data directory\n"
    )
}
