//! Sets flags from the environment variables `ETCDCTL_*`.

use super::find::Path;
use super::flags::{Flag, Flags};
use crate::exit::{ERROR, Exit};
use crate::log;
use crate::program::Program;
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;

const PREFIX: &str = "ETCDCTL_";

/// The variable that selects etcdctl's API version. It has no flag, and is read first.
pub(crate) const API: &str = "ETCDCTL_API";

/// Variables that only `watch` reads.
const WATCH_ONLY: [&str; 2] = ["watch-key", "watch-range-end"];

/// The flags that a command inherits: only these can be set from the environment.
pub(crate) fn inherited(path: &Path) -> Vec<Flag> {
    let (_, ancestors) = path.split_last().expect("the root is there");
    let mut flags: Vec<Flag> = ancestors.iter().flat_map(|ancestor| ancestor.persistent).copied().collect();
    flags.sort_by_key(|flag| flag.name);
    flags
}

/// Sets inherited flags that are not on the command line from `variables`. A value of the wrong type is ignored.
///
/// When run as `mechictl`, a flag overrides its variable, so that a suggested command with `--endpoints` works whatever
/// variables the shell has set.
///
/// # Errors
///
/// Fails if a flag needs text and its variable is not valid UTF-8. When run as `etcdctl`, also fails if both a flag and
/// its variable are set.
pub(crate) fn apply(
    program: &Program,
    path: &Path,
    flags: &mut Flags,
    variables: &BTreeMap<String, Vec<u8>>,
) -> Result<(), Exit> {
    // A variable is shadowed if its flag is on the command line, and used if we read its value.
    let mut shadowed = Vec::new();
    let mut used = Vec::new();

    for flag in inherited(path) {
        let name = variable(flag.name);
        if flags.changed(flag.name) {
            shadowed.push(name);
        } else if let Some(value) = variables.get(&name).filter(|value| !value.is_empty()) {
            let is_refused = flags.set(flag.name, value).is_err();
            if is_refused && std::str::from_utf8(value).is_err() {
                return Err(Exit::new(ERROR, format!("the value of {name} is not UTF-8")));
            }
            used.push(name);
        }
    }
    if path.last().is_some_and(|command| command.name == "watch") {
        used.extend(WATCH_ONLY.map(variable));
    }

    for name in variables.keys().filter(|name| !used.contains(name)) {
        report_unused(program, name, shadowed.contains(name))?;
    }
    Ok(())
}

/// Handles an unused variable: warns if it is unknown. When run as `etcdctl`, fails if a flag on the command line
/// shadows it.
fn report_unused(program: &Program, name: &str, is_shadowed: bool) -> Result<(), Exit> {
    if is_shadowed && program.imitates_etcdctl() {
        let message = "conflicting environment variable is shadowed by corresponding command-line flag \
                       (either unset environment variable or disable flag))";
        log::about_environment(program, log::Level::Fatal, message, name);
        return Err(Exit::silent(ERROR));
    }

    let is_unknown = !is_shadowed && name.starts_with(PREFIX) && name != API;
    if is_unknown {
        // The value is not logged: it may be a password whose variable is misspelled.
        log::about_environment(program, log::Level::Warning, "unrecognized environment variable", name);
    }
    Ok(())
}

/// The variable of a flag.
pub(crate) fn variable(flag: &str) -> String {
    format!("{PREFIX}{}", flag.replace('-', "_").to_uppercase())
}

/// The environment variables for this program.
pub(crate) fn variables() -> BTreeMap<String, Vec<u8>> {
    std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.into_vec()))
        .filter(|(name, _)| name.starts_with(PREFIX))
        .collect()
}
