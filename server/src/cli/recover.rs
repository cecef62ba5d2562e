//! `mechi recover`: after the loss of a majority, begins a new cluster with the data of one member.

use super::{action, join, output};
use crate::config::Config;
use crate::member::bootstrap::Bootstrap;
use crate::member::recover::{Reach, Stopped};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::{self, folder::refuse_foreign};
use crate::tls::Sides;
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::MetadataExt;
use std::process::ExitCode;

/// The flag that begins the new cluster. Without it, the command changes nothing.
const NEW_CLUSTER: &str = "--new-cluster";

const HELP: &str = "\
When a majority of a cluster's members is lost permanently, the others have no quorum. This command starts a new cluster with the data
of one of them. Writes that only other members hold are lost. While a majority still runs, use `mechictl member replace` instead.

1. Stop the members that are left.
2. On each, run `mechi recover` with the flags of the member. It shows how far the member's WAL reaches, and changes no data.
3. Choose the member with the highest term, and among these the one with the highest index. Only there, run the command with
   --new-cluster.
4. Start that member as before. Then add the others with `mechictl member add`, each with an empty data directory.

With --new-cluster the command first asks the other members, and refuses if the old cluster runs or may run. A member that
does not answer may be running behind a firewall. So name all that you know to be stopped in --assume-lost=NAME,...

Usage: mechi recover [flags of the member] [--new-cluster]

Example:
  mechi recover --data-dir=/var/lib/mechi
  mechi recover --data-dir=/var/lib/mechi --new-cluster --assume-lost=m2,m3
";

/// Runs the command; `args` are those after `recover`.
pub fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    let result = if action::asks_for_help(args) { Ok(HELP.to_owned()) } else { recover(args, env) };
    output::finish("recover", result)
}

fn recover(args: &[String], env: &[(String, String)]) -> Result<String> {
    let wants_new_cluster = args.iter().any(|arg| arg == NEW_CLUSTER);
    let member_flags: Vec<String> = args.iter().filter(|arg| *arg != NEW_CLUSTER).cloned().collect();
    let (config, _notices) = join::member_action(&member_flags, env)?.into_config()?;
    refuse_foreign(&RealDisk::new(&config.data_dir).with_wal_dir(config.wal_dir.clone()))?;

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(recover_member(&config, wants_new_cluster))
}

async fn recover_member(config: &Config, wants_new_cluster: bool) -> Result<String> {
    ensure!(
        !recovery::is_blank(&config.data_dir)?,
        "data directory {} holds no data: name the member's own with --data-dir",
        config.data_dir.display()
    );

    let tls = Sides::load(config)?.peers;
    let bootstrap = Bootstrap::find(config, tls.as_deref()).await?;

    if !wants_new_cluster {
        let mut text = describe(config, Reach::read(config, &bootstrap)?);
        text += "nothing was changed: `mechi recover --help` says how to choose the member to continue with\n";
        text += "--new-cluster would lose the writes that only other members hold\n";
        return Ok(text);
    }

    refuse_other_user(config)?;
    let stopped = Stopped::open(config, &bootstrap)?;
    let text = describe(config, stopped.reach());
    ensure!(
        !stopped.is_alone(config)?,
        "this member is the only one of its cluster, and so a majority: nothing is lost, and it can be started as it is"
    );
    stopped.check_lost(config, &bootstrap, tls.as_deref()).await?;
    Ok(text + &begin(stopped)?)
}

/// Refuses to write files that the member's user could not open.
pub(super) fn refuse_other_user(config: &Config) -> Result<()> {
    let folder = config.data_dir.join("member");
    let owner = folder.metadata().with_context(|| format!("stat {}", folder.display()))?.uid();
    ensure!(
        owner == rustix::process::geteuid().as_raw(),
        "{} belongs to user {owner}, who could not open the new files: run this as that user",
        folder.display()
    );
    Ok(())
}

/// Says how far the member's WAL reaches.
fn describe(config: &Config, Reach { term, last, committed }: Reach) -> String {
    let uncommitted = last - committed;
    format!(
        "{}: the WAL ends at term {term}, entry {last}; {uncommitted} of its entries may not have been acknowledged\n",
        config.data_dir.display()
    )
}

/// Begins the new cluster, and says what the operator has to do next.
fn begin(stopped: Stopped) -> Result<String> {
    let others = stopped.others();
    let cluster = stopped.begin_anew().context("begin the new cluster")?;
    let mut text = format!(
        "began cluster {cluster:x} with this member alone; its revision is far higher, so that clients read \
         everything again\nlost: writes that only other members hold\n"
    );

    let endpoints: Vec<String> = others.into_iter().flat_map(|member| member.client_ur_ls).collect();
    if !endpoints.is_empty() {
        text += &format!(
            "remove these endpoints from all clients, since their members would serve the old cluster if they came back \
             and could not reach this one: {}\n",
            endpoints.join(",")
        );
    }

    text += "now start this member as before, and add others with `mechictl member add`, each with an empty data \
             directory\n";
    Ok(text)
}
