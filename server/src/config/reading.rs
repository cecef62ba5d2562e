//! Reads the command line, then the variables or the config file, and gathers everything that is wrong with them.

use super::findings::Findings;
use super::flags::{Flags, Source};
use super::notice::Notice;
use super::value::parse_bool;
use super::{Config, env, file, table, tls, validate};
use std::collections::BTreeMap;

/// What the arguments ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invocation {
    /// Print the help.
    Help,
    /// Print the version.
    Version,
    /// Run a member.
    Member(Box<Reading>),
}

/// A member's configuration, as far as it could be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// The values, each with its source.
    pub flags: Flags,
    /// The validated configuration; `None` if there is any error.
    pub config: Option<Config>,
    /// Lines for the log, and errors.
    pub findings: Findings,
}

/// Values by the name of their flag.
pub type Defaults = BTreeMap<String, String>;

/// Reads the arguments (after the program's name) and the environment; `defaults` are for flags that are not set.
///
/// It does not fail: all errors are in the findings of the [`Reading`].
pub fn read(args: &[String], env: &[(String, String)], defaults: &Defaults, check_tls: tls::Check) -> Invocation {
    let mut findings = Findings::default();
    if let Some(name @ ("gateway" | "grpc-proxy")) = args.first().map(String::as_str) {
        findings.refused.push(format!(
            "the sub-command {name} is not served: run it from an etcd release, it works with this server"
        ));
        return Invocation::Member(Box::new(Reading { findings, ..Reading::default() }));
    }

    let Some(mut flags) = Flags::parse(args, &mut findings) else { return Invocation::Help };
    if findings.is_clean() && parse_bool(flags.get("version")) == Some(true) {
        return Invocation::Version;
    }

    // As in etcd, a config file replaces etcd's flags and variables. No deployment relies on that for Mechi's own.
    let path = match flags.get("config-file") {
        "" => env::config_file(env),
        path => Some(path.to_string()),
    };
    match path {
        Some(path) => {
            let mut own = flags.only_own();
            env::apply(&mut own, &env::only_own(env), &mut findings);
            flags = file::read(&path, &mut findings);
            flags.add(own, &mut findings);
            let notice = Notice::info(
                "loaded server configuration, other configuration command line flags and environment variables will be \
                 ignored if provided",
            );
            findings.notices.push(notice.with("path", path));
        }
        None => env::apply(&mut flags, env, &mut findings),
    }

    for (name, value) in defaults {
        if let Some(flag) = table::find(name)
            && !flags.is_set(flag.name)
            && let Err(reason) = flags.set(flag, value, Source::Flag)
        {
            findings.refused.push(reason);
        }
    }

    let config = validate::config(&flags, &mut findings, check_tls);
    Invocation::Member(Box::new(Reading { flags, config, findings }))
}
