//! `mechi downgrade`: takes the data directory of a stopped member back to the format of 0.4.0.

use super::{action, join, output, recover};
use crate::member::bootstrap::Bootstrap;
use crate::member::settings;
use crate::storage::recovery;
use anyhow::{Context, Result};
use std::process::ExitCode;

const HELP: &str = "\
Takes the data directory of a stopped member back to the format of Mechi 0.4.0, which refuses it otherwise. The disk
needs room for a second copy of the data. If the command fails or is interrupted, this version still opens the
directory, and the command can be repeated. A start with this version undoes it.

Usage: mechi downgrade [flags of the member]

Example:
  mechi downgrade --data-dir=/var/lib/mechi
";

/// Runs the command; `args` are those after `downgrade`.
pub(super) fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    let result = if action::asks_for_help(args) { Ok(HELP.to_owned()) } else { downgrade(args, env) };
    output::finish("downgrade", result)
}

fn downgrade(args: &[String], env: &[(String, String)]) -> Result<String> {
    #[cfg(feature = "failpoints")]
    crate::failpoint::begin()?;

    let (config, _notices) = join::member_action(args, env)?.into_config()?;
    let shown = config.data_dir.display();
    let identity = recovery::owner(&config.data_dir)?
        .with_context(|| format!("data directory {shown} holds no data: name the member's own with --data-dir"))?;
    recover::refuse_other_user(&config)?;

    let bootstrap = Bootstrap { identity, members: Vec::new() };
    let opened = recovery::open(&settings(&config, &bootstrap)?)?;
    let index = recovery::downgrade::run(opened, &bootstrap.identity)?;
    Ok(format!("{shown} has the format of Mechi 0.4.0, at entry {index}: start the member with that version\n"))
}
