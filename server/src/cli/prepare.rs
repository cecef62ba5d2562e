//! `mechi prepare`: rehearses a takeover beside the running etcd, and converts its data ahead of the switch.

use super::{action, join, output, preflight};
use crate::takeover;
use anyhow::{Result, bail, ensure};
use std::path::Path;
use std::process::ExitCode;

const HELP: &str = "\
Prepare the takeover of one etcd member, while that keeps running

Usage: mechi prepare SNAPSHOT [etcd's flags]

SNAPSHOT is a recent file of `mechictl snapshot save`. Run the command as etcd's user, with etcd's flags and variables.
It makes the checks of a start, converts the data into the folder unfinished-takeover of the data directory, and
compares the result with the HashKV of this member's etcd. It calls no other member, and changes none of etcd's files.
A later start reads and converts only what has changed since. Repeat the command to bring the preparation up to date.
It leaves room on the disk for etcd to grow, and removes the preparation if that is not possible.

The exit code is 0 if the member is prepared and a start would be accepted, and 1 if not.

Example:
  mechi prepare before.db --name=m1 --data-dir=/var/lib/etcd --initial-advertise-peer-urls=http://10.0.0.1:2380
";

/// Runs the command; `args` are those after `prepare`.
pub fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    let result = if action::asks_for_help(args) { Ok(HELP.to_owned()) } else { prepare(args, env) };
    output::finish("prepare", result)
}

fn prepare(args: &[String], env: &[(String, String)]) -> Result<String> {
    let Some((file, flags)) = args.split_first().filter(|(file, _)| !file.starts_with('-')) else {
        bail!("name a snapshot file before the flags: see `mechi prepare --help`")
    };

    let (config, notices) = join::member_action(flags, env)?.into_config()?;
    for notice in notices.iter().filter(|notice| notice.warning) {
        eprintln!("warning: {notice}");
    }
    let refusals = preflight::refusals(&config);
    ensure!(refusals.is_empty(), "{}", refusals.join("; "));

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let lines = runtime.block_on(takeover::prepare(&config, Path::new(file), &|line| eprintln!("{line}")))?;
    Ok(lines.join("\n") + "\n")
}
