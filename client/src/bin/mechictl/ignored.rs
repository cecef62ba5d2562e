//! Refuses flags that a command would ignore, before it sends a request. When run as `etcdctl`, it refuses nothing.
//!
//! Only the command line is judged. A variable applies to all commands of a shell, so it is a preference. The flags
//! that choose the cluster and the user are accepted by every command, because scripts pass them to all.

use crate::call::Call;
use crate::cli::command::Action;
use crate::cli::environment;
use crate::cli::flags::Flags;
use crate::exit::{BAD_FEATURE, Exit, bad_args};

const ALL_FORMATS: &[&str] = &["simple", "json", "fields", "protobuf", "table"];

/// Each row has a command, one of its flags, and the flags that this one leaves without effect.
const EXCLUSIONS: &[(Action, &str, &[&str])] = &[
    (Action::Get, "count-only", &["stream", "limit", "order", "sort-by"]),
    // The server counts the keys before it filters them.
    (Action::Get, "count-only", &["min-create-rev", "max-create-rev", "min-mod-rev", "max-mod-rev"]),
    // Each line of the input has its own flags.
    (Action::Watch, "interactive", &["prefix", "rev", "prev-kv", "progress-notify"]),
    (Action::UserAdd, "no-password", &["new-user-password"]),
];

/// Checks the command line. It must run before the environment is read.
pub(crate) fn check(action: Action, call: &mut Call) -> Result<(), Exit> {
    if call.program.imitates_etcdctl() {
        return Ok(());
    }

    let format = choose_format(action, call)?;
    if call.flags.on("hex") && !prints_hex(action, call, &format) {
        return Err(bad_args("--hex has no effect on this output"));
    }
    check_own_flags(action, &call.flags)
}

/// Checks the flags of a `get`, `put` or `del` inside a transaction.
pub(crate) fn check_operation(action: Action, flags: &Flags) -> Result<(), Exit> {
    if let Some(name) = flags.given().find(|name| ["print-value-only", "stream"].contains(name)) {
        return Err(bad_args(format!("--{name} has no effect in a transaction")));
    }
    check_own_flags(action, flags)
}

/// Checks the flags of a command that is about to connect. It must run after the environment is read, since a variable
/// may supply what a flag needs.
pub(crate) fn check_connection(call: &Call) -> Result<(), Exit> {
    if call.program.imitates_etcdctl() {
        return Ok(());
    }
    let is_set = |name: &str| !call.flags.text(name).trim().is_empty();

    for &name in &call.given_flags {
        let why = match name {
            "user" | "password" if is_set("auth-jwt-token") => "together with --auth-jwt-token",
            "password" if !is_set("user") => "without --user",
            "discovery-srv-name" if !is_set("discovery-srv") => "without --discovery-srv",
            "cacert" | "cert" | "key" | "insecure-transport" if uses_only_http(call) => "on http:// endpoints",
            _ => continue,
        };
        return Err(bad_args(format!("--{name} has no effect {why}")));
    }
    Ok(())
}

/// Whether the command connects only to its endpoints, and each of them names the scheme without TLS.
fn uses_only_http(call: &Call) -> bool {
    use Action::*;

    let asks_members = match call.path.last().and_then(|command| command.action) {
        Some(Doctor | DowngradeStatus | MemberReplace | MemberVersions | MigrateCheck | SecurityStatus | Top | Ui) => {
            true
        }
        Some(Defrag | EndpointHashKv | EndpointHealth | EndpointStatus) => call.flags.on("cluster"),
        _ => false,
    };
    !asks_members && call.endpoints().iter().all(|url| url.to_ascii_lowercase().starts_with("http://"))
}

fn check_own_flags(action: Action, flags: &Flags) -> Result<(), Exit> {
    if let Some(name) = flags.first_negative() {
        return Err(bad_args(format!("--{name} must not be negative")));
    }

    for (_, name, excluded) in EXCLUSIONS.iter().filter(|(command, name, _)| *command == action && flags.on(name)) {
        if let Some(other) = flags.given().find(|other| excluded.contains(other)) {
            return Err(bad_args(format!("--{other} has no effect together with --{name}")));
        }
    }

    let has_two_formats = action == Action::SecurityStatus && flags.changed("output") && flags.changed("write-out");
    if has_two_formats && flags.text("output") != flags.text("write-out") {
        return Err(bad_args("--output and --write-out name different formats"));
    }
    Ok(())
}

/// Returns the output format. Refuses a `--write-out` that the command cannot print, and overrides such a variable.
fn choose_format(action: Action, call: &mut Call) -> Result<String, Exit> {
    let formats = formats(action, call);
    let given = call.flags.text("write-out").to_owned();
    if !formats.contains(&given.as_str()) {
        return Err(Exit::new(BAD_FEATURE, format!("--write-out must be {} for this command", formats.join(" or "))));
    }

    let preferred = call.variables.get(&environment::variable("write-out"));
    let preferred = ALL_FORMATS.iter().find(|format| preferred.is_some_and(|value| value == format.as_bytes()));
    match preferred {
        Some(_) if call.flags.changed("write-out") => Ok(given),
        Some(format) if formats.contains(format) => Ok((*format).to_owned()),
        Some(_) => {
            call.flags.set("write-out", given.as_bytes()).expect("it was this flag's text");
            Ok(given)
        }
        None => Ok(given),
    }
}

/// The formats that a command can print.
fn formats(action: Action, call: &Call) -> &'static [&'static str] {
    use Action::*;

    const RESPONSE: &[&str] = &["simple", "json", "fields", "protobuf"];
    let name = call.path.last().expect("the root is there").name;

    match action {
        Lock | Elect if runs_program(action, call) => &["simple"],
        Get | Put | Del | Txn | Watch | Lock | Elect | AlarmDisarm | AlarmList => RESPONSE,
        LeaseGrant | LeaseKeepAlive | LeaseList | LeaseTimeToLive => RESPONSE,
        RoleAdd | RoleDelete | RoleGet | RoleGrant | RoleList | RoleRevoke => RESPONSE,
        UserAdd | UserDelete | UserGrantRole | UserPasswd | UserRevokeRole => RESPONSE,
        UserGet if call.flags.on("detail") => RESPONSE,
        AuthStatus | MemberAdd | MemberPromote | MemberRemove | MemberReplace | MemberUpdate | MoveLeader | UserGet
        | UserList => &["simple", "json", "protobuf"],
        LeaseRevoke => &["simple", "json", "fields"],
        EndpointHashKv | EndpointHealth | EndpointStatus | SnapshotStatus => &["simple", "json", "fields", "table"],
        Du | MemberVersions | QuotaList | Top => &["simple", "json", "table"],
        Backup if name == "list" => &["simple", "json", "table"],
        Doctor | History | MemberToken | MigrateCheck | SecurityStatus => &["simple", "json"],
        // `undo` refuses a format itself, with an exit code of its own.
        MemberList | Undo => ALL_FORMATS,
        _ => &["simple"],
    }
}

/// Whether `--hex` changes what the command prints in this format.
fn prints_hex(action: Action, call: &Call, format: &str) -> bool {
    let prints_keys = match action {
        Action::MemberList => return format == "json",
        Action::Get => !call.flags.on("decode"),
        Action::Put | Action::Del => call.flags.on("prev-kv"),
        Action::Txn | Action::Watch => true,
        Action::Lock | Action::Elect => !runs_program(action, call),
        _ => false,
    };
    prints_keys && format == "simple"
}

/// Whether `lock` or `elect` runs a program. It then prints nothing itself.
fn runs_program(action: Action, call: &Call) -> bool {
    call.args().len() > if action == Action::Lock { 1 } else { 2 }
}

#[cfg(test)]
mod tests {
    use crate::cli::table::MECHICTL;

    /// The test that tries each flag (`tests/tests/it/mechictl/flags`) finds the flags by completion, which omits the
    /// hidden ones. So it names these two itself.
    #[test]
    fn no_further_flag_is_hidden() {
        let mut hidden = Vec::new();
        let mut commands = vec![&MECHICTL];
        while let Some(command) = commands.pop() {
            let flags = command.flags.iter().chain(command.persistent);
            hidden.extend(flags.filter(|flag| flag.is_hidden).map(|flag| (command.name, flag.name)));
            commands.extend(command.children);
        }
        assert_eq!(hidden, [("restore", "initial-memory-map-size"), ("defrag", "data-dir")]);
    }
}
