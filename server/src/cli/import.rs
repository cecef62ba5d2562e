//! `mechi import`: makes a member's data directory from a snapshot, or from the data directory of a stopped etcd.

use super::{action, output};
use crate::config::Config;
use crate::etcd_files::create::Place;
use crate::etcd_files::import::{Bump, Import, Uncommitted, Wanted};
use crate::member::bootstrap::Bootstrap;
use anyhow::{Context, Result};
use clap::Parser;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

const EXAMPLES: &str = "\
The source is only read. It keeps its revisions, leases, users, roles and alarms; the members are new. Stop all members of the
old cluster first, and keep them stopped. For several members, run the command on each with the same source and
--initial-cluster, and with its own --name and --initial-advertise-peer-urls. All must print the same fingerprint.

Examples:
  mechi import backup.db --data-dir=/var/lib/mechi
  mechi import /var/lib/etcd --data-dir=/var/lib/mechi";

/// Make a member's data directory from a snapshot, or from the data directory of an etcd 3.4 to 3.8 that is stopped
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(bin_name = "mechi import", no_binary_name = true, after_help = EXAMPLES)]
pub(super) struct Arguments {
    /// The snapshot file, or etcd's data directory
    source: PathBuf,
    /// The new data directory, which must be empty or missing ['${name}.etcd' in the working directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The WAL directory, if the member will have a --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// This member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster with their peer URLs: name=url,... [only this member]
    #[arg(long, value_name = "MEMBERS")]
    initial_cluster: Option<String>,
    /// Distinguishes clusters with the same URLs; choose another one to import the same source again
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// This member's peer URLs
    #[arg(long, value_name = "URLS", default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Bump the revision by this amount and compact all older ones, so that clients that know later revisions than
    /// a backup read everything again; `auto` chooses the amount
    #[arg(long, value_name = "N", default_value = "0")]
    bump_revision: Bump,
    /// Import a file without a checksum, as one that was copied from a data directory
    #[arg(long)]
    skip_hash_check: bool,
    /// Ignore etcd's WAL, and lose the last acknowledged writes that are only there
    #[arg(long)]
    without_log: bool,
    /// The directory of etcd's WAL, if it has a --wal-dir
    #[arg(long, value_name = "DIR")]
    etcd_wal_dir: Option<PathBuf>,
    /// What to do with the last writes in the WAL of one of several members, if it does not say whether they were
    /// committed
    #[arg(long, value_name = "ACTION", conflicts_with = "without_log")]
    uncommitted: Option<Uncommitted>,
    /// Import a data directory whose cluster has more members than --initial-cluster; all of those must stay stopped
    #[arg(long)]
    fewer_members: bool,
    /// Import the data directory of a member that was removed, and lose all that its cluster wrote since
    #[arg(long)]
    removed_member: bool,
}

/// Runs the import; `args` are those after `import`.
///
/// The exit code is 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    output::finish("import", import(&Arguments::parse_from(args)))
}

/// Checks the arguments and the new folders of an import, before its source exists.
pub(super) fn check(args: &[OsString]) -> Result<()> {
    let config = config(&Arguments::try_parse_from(args)?)?;
    Bootstrap::from_flags(&config)?;
    Place { data_dir: config.data_dir, wal_dir: config.wal_dir }.check()
}

/// Runs an import for another command; returns its output.
pub(super) fn run_for_output(args: &[OsString]) -> Result<String> {
    import(&Arguments::try_parse_from(args)?)
}

fn import(arguments: &Arguments) -> Result<String> {
    let config = config(arguments)?;
    let place = Place { data_dir: config.data_dir.clone(), wal_dir: config.wal_dir.clone() };
    place.check()?;
    let Bootstrap { mut identity, members } = Bootstrap::from_flags(&config)?;

    let wanted = Wanted {
        path: arguments.source.clone(),
        wal_dir: arguments.etcd_wal_dir.clone(),
        members: members.len(),
        bump: arguments.bump_revision,
        without_wal: arguments.without_log,
        without_sum: arguments.skip_hash_check,
        uncommitted: arguments.uncommitted,
        allows_fewer_members: arguments.fewer_members,
        allows_removed_member: arguments.removed_member,
    };
    let import = Import::read(&wanted)?;

    let state = import.first_state(identity.cluster_id, members);
    identity.cluster_id = state.cluster_id;
    place.fill(&identity, &import.content, &state)?;

    let keys = import.content.live_keys();
    let revision = state.revision;
    let mut text = format!("imported {keys} keys at revision {revision} from {}\n", arguments.source.display());
    for note in &import.notes {
        text += &format!("{note}\n");
    }
    text += &format!(
        "member {} ({:x}) of cluster {:x} is in {}\n",
        config.name,
        identity.member_id,
        identity.cluster_id,
        config.data_dir.display()
    );
    Ok(text)
}

/// Reads the flags that an import shares with a member, by a member's rules.
fn config(arguments: &Arguments) -> Result<Config> {
    let Arguments { name, initial_cluster_token: token, initial_advertise_peer_urls: urls, .. } = arguments;
    let mut flags = vec![
        format!("--name={name}"),
        format!("--initial-cluster-token={token}"),
        format!("--initial-advertise-peer-urls={urls}"),
    ];
    if let Some(members) = &arguments.initial_cluster {
        flags.push(format!("--initial-cluster={members}"));
    }
    for (flag, folder) in [("data-dir", &arguments.data_dir), ("wal-dir", &arguments.wal_dir)] {
        if let Some(folder) = folder {
            let folder = folder.to_str().with_context(|| format!("--{flag} is no text"))?;
            flags.push(format!("--{flag}={folder}"));
        }
    }

    // The configuration rejects an https peer URL without TLS settings. An import opens no connection, so add a flag
    // that merely satisfies this check.
    if urls.contains("https://") {
        flags.push("--peer-auto-tls".into());
    }

    let (config, _notices) = action::action(&flags, &[]).into_config()?;
    Ok(config)
}
