//! `mechi prepare`: rehearses a takeover beside the running etcd, and converts its data ahead of the switch.

use super::action::Action;
use super::{join, preflight};
use crate::takeover;
use anyhow::{Result, bail, ensure};
use std::io::Write;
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
    let wants_help = args.iter().any(|arg| arg == "--help" || arg == "-h");
    match if wants_help { Ok(HELP.to_owned()) } else { prepare(args, env) } {
        Ok(text) => {
            // A reader that closed the pipe has seen enough.
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("mechi prepare: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn prepare(args: &[String], env: &[(String, String)]) -> Result<String> {
    let Some((file, flags)) = args.split_first().filter(|(file, _)| !file.starts_with('-')) else {
        bail!("name a snapshot file before the flags: see `mechi prepare --help`")
    };
    let (config, notices) = match join::member_action(flags, env)? {
        Action::Run(config, notices) => (*config, notices),
        Action::Refuse(reasons, _) => bail!("{}", reasons.join("; ")),
        Action::Print(text) | Action::Usage(text) => bail!("{}", text.lines().next().unwrap_or_default()),
    };
    notices.iter().filter(|notice| notice.warning).for_each(|notice| eprintln!("warning: {notice}"));
    let refusals = preflight::refusals(&config);
    ensure!(refusals.is_empty(), "{}", refusals.join("; "));

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let lines = runtime.block_on(takeover::prepare(&config, Path::new(file), &|line| eprintln!("{line}")))?;
    Ok(lines.join("\n") + "\n")
}
