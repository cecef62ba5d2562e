//! The `ETCD_*` variables: each flag has a variable, and setting both is an error.
//!
//! Tools sometimes leave extra characters in a variable: `docker --env-file` keeps quotes and a carriage return, a
//! manifest may add a line break, and an env file may start with a byte order mark. Mechi strips them; etcd treats them
//! as part of the value.

use super::findings::Findings;
use super::flags::{Flags, Source};
use super::notice::Notice;
use super::table::{Effect, FLAGS, Flag, Group};
use super::value::{Kind, parse_any_bool};

/// Variables that are skipped here without a warning. `ETCD_CONFIG_FILE` is read separately, and the others concern
/// only etcd.
const SKIPPED: [&str; 4] = ["ETCD_CONFIG_FILE", "ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY", "ETCD_CLIENT_DEBUG"];

/// The variable of a flag: `ETCD_`, upper case, `_` for `-`.
pub fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// The variables of the flags that etcd lacks.
pub fn only_own(env: &[(String, String)]) -> Vec<(String, String)> {
    let is_own = |name: &str| FLAGS.iter().any(|flag| flag.is_own() && variable(flag.name) == bare_name(name));
    env.iter().filter(|(name, _)| is_own(name)).cloned().collect()
}

/// The path of the config file, if a variable names one.
pub fn config_file(env: &[(String, String)]) -> Option<String> {
    let (_, value) = env.iter().find(|(name, _)| bare_name(name) == "ETCD_CONFIG_FILE")?;
    let (path, _) = trim_and_unquote(value);
    if path.is_empty() { None } else { Some(path.to_string()) }
}

/// Sets the flags that have a variable.
///
/// A malformed value is an error, and so is a variable whose flag is on the command line. Errors go to `findings`, in
/// etcd's words (`SetFlagsFromEnv` and `verifyEnv` in `pkg/flags/flag.go`).
pub fn apply(flags: &mut Flags, env: &[(String, String)], findings: &mut Findings) {
    let command_line = flags.clone();

    for (name, value) in env {
        let name = bare_name(name);
        if !name.starts_with("ETCD_") || SKIPPED.contains(&name) {
            continue;
        }
        if name == "ETCD_VERSION" {
            if !value.is_empty() {
                findings.notices.push(Notice::warn("cannot set special environment variable").with("key", name));
            }
            continue;
        }

        let Some(flag) = FLAGS.iter().find(|flag| variable(flag.name) == name) else {
            // Log only the name, because the value may be a secret: some container images set ETCD_ROOT_PASSWORD.
            let notice = Notice::warn("unrecognized environment variable");
            findings.notices.push(notice.with("environment-variable", name));
            continue;
        };
        if command_line.was_typed(flag.name) {
            findings.refused.push(format!(
                "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag)): {name}"
            ));
            continue;
        }

        let (value, is_quoted) = trim_and_unquote(value);
        // The variable of an alias (an older name of a flag) is ignored if the flag is already set, on the command line
        // or by another variable.
        let is_overridden = matches!(flag.effect, Effect::Alias(_)) && flags.is_set(flag.target().name);
        if value.is_empty() || is_overridden {
            continue;
        }

        if is_quoted {
            let notice = Notice::warn("ignored the quotes around an environment variable's value");
            findings.notices.push(notice.with("variable-name", name));
        }
        set(flags, flag, name, value, findings);
    }
}

/// Sets `flag` from the variable `name`, and records a notice or an error in `findings`.
fn set(flags: &mut Flags, flag: &'static Flag, name: &str, value: &str, findings: &mut Findings) {
    // A variable accepts more spellings of a boolean than a flag does, such as `yes` and `on`.
    let normalized = match (flag.target().kind, parse_any_bool(value)) {
        (Kind::Bool, Some(true)) => "true",
        (Kind::Bool, Some(false)) => "false",
        _ => value,
    };
    let result = flags.set(flag, normalized, Source::Variable(name.into())).and_then(|()| refuse_file_syntax(value));

    let shown = flag.shown(value);
    match result {
        Ok(()) => {
            let notice = Notice::info("recognized and used environment variable");
            findings.notices.push(notice.with("variable-name", name).with("variable-value", shown));
        }
        // etcd does not have this flag, so an existing deployment may use the variable for another purpose. The error
        // mentions that possibility.
        Err(reason) if flag.group == Group::Mechi => findings.refused.push(format!(
            "invalid value {shown:?} for {name}: {reason}. This variable sets Mechi's --{}: if it is meant for another \
             program, unset it for the member",
            flag.name
        )),
        Err(reason) => findings.refused.push(format!("invalid value {shown:?} for {name}: {reason}")),
    }
}

/// A variable's name without a leading byte order mark, which the first line of an env file may have.
fn bare_name(name: &str) -> &str {
    name.trim_start_matches('\u{feff}')
}

/// Strips the whitespace and the quotes around a variable's value. Also returns whether there were quotes.
fn trim_and_unquote(value: &str) -> (&str, bool) {
    let value = value.trim_matches(|c: char| c.is_ascii_whitespace());
    for quote in ['"', '\''] {
        if let Some(inner) = value.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)) {
            return (inner, true);
        }
    }
    (value, false)
}

/// Refuses a value with a trailing comment, which env files do not support, or with an unmatched quote.
fn refuse_file_syntax(value: &str) -> Result<(), String> {
    if value.contains(" #") {
        return Err("files of variables have no comments behind a value".into());
    }

    let quotes = ['"', '\''];
    if value.starts_with(quotes) || value.ends_with(quotes) {
        return Err("it has a quote at one end".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str], env: &[(&str, &str)]) -> (Flags, Findings) {
        let args: Vec<_> = args.iter().map(ToString::to_string).collect();
        let env: Vec<_> = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let mut findings = Findings::default();
        let mut flags = Flags::parse(&args, &mut findings).unwrap();
        apply(&mut flags, &env, &mut findings);
        (flags, findings)
    }

    fn notices(findings: &Findings) -> Vec<String> {
        findings.notices.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn variables_set_flags() {
        let (flags, findings) =
            run(&["--name=a"], &[("ETCD_HEARTBEAT_INTERVAL", "50"), ("ETCD_DATA_DIR", ""), ("PATH", "x")]);
        assert_eq!(flags.get("heartbeat-interval"), "50");
        assert_eq!(
            flags.source("heartbeat-interval"),
            Some(("heartbeat-interval", &Source::Variable("ETCD_HEARTBEAT_INTERVAL".into())))
        );
        assert_eq!(
            notices(&findings),
            ["recognized and used environment variable variable-name=ETCD_HEARTBEAT_INTERVAL variable-value=50"]
        );
    }

    #[test]
    fn env_file_leftovers_around_a_value_are_stripped() {
        for (name, value, flag, wanted) in [
            ("ETCD_NAME", "\"node-1\"", "name", "node-1"),
            ("ETCD_NAME", "'node-1'\r", "name", "node-1"),
            ("ETCD_NAME", " node-1 \n", "name", "node-1"),
            ("\u{feff}ETCD_NAME", "node-1", "name", "node-1"),
            ("ETCD_SOCKET_REUSE_PORT", "TrUe", "socket-reuse-port", "true"),
            ("ETCD_SOCKET_REUSE_PORT", "\"yes\"", "socket-reuse-port", "true"),
            ("ETCD_MAX_TXN_OPS", "'7'", "max-txn-ops", "7"),
            ("ETCD_NAME", "\"\"", "name", "default"),
        ] {
            let (flags, findings) = run(&[], &[(name, value)]);
            assert_eq!((flags.get(flag), findings.is_clean()), (wanted, true), "{value:?}");
        }
        assert_eq!(config_file(&[("ETCD_CONFIG_FILE".into(), "'/etc/c.yml'\r".into())]).as_deref(), Some("/etc/c.yml"));
        assert_eq!(config_file(&[("ETCD_CONFIG_FILE".into(), "".into())]), None);
    }

    #[test]
    fn a_malformed_value_is_refused() {
        for (name, value, error) in [
            ("ETCD_PRE_VOTE", "maybe", "invalid value \"maybe\" for ETCD_PRE_VOTE: parse error"),
            (
                "ETCD_NAME",
                "node-1 # the first",
                "invalid value \"node-1 # the first\" for ETCD_NAME: files of variables have no comments behind a \
                 value",
            ),
            (
                "ETCD_BACKUP_RETENTION",
                "5",
                "invalid value \"5\" for ETCD_BACKUP_RETENTION: parse error: it must be a duration with its unit, such \
                 as 300ms, 5s or 168h. This variable sets Mechi's --backup-retention: if it is meant for another \
                 program, unset it for the member",
            ),
            ("ETCD_NAME", "\"node-1", "invalid value \"\\\"node-1\" for ETCD_NAME: it has a quote at one end"),
            ("ETCD_NAME", "“a”", "invalid value \"“a”\" for ETCD_NAME: it has a typographic quote (U+201C)"),
            (
                "ETCD_DISCOVERY_PASSWORD",
                "hunter2 # x",
                "invalid value \"(hidden)\" for ETCD_DISCOVERY_PASSWORD: files of variables have no comments behind a \
                 value",
            ),
        ] {
            let (_, findings) = run(&[], &[(name, value)]);
            assert_eq!(findings.errors().collect::<Vec<_>>(), [error]);
        }
    }

    #[test]
    fn a_flag_and_its_variable_exclude_each_other() {
        for value in ["b", ""] {
            let (_, findings) = run(&["--name=a"], &[("ETCD_NAME", value)]);
            assert_eq!(
                findings.refused,
                ["conflicting environment variable is shadowed by corresponding command-line flag (either unset \
                  environment variable or disable flag)): ETCD_NAME"]
            );
        }
    }

    #[test]
    fn unknown_variables_are_named_without_their_values() {
        let (flags, findings) = run(
            &[],
            &[
                ("ETCD_ROOT_PASSWORD", "hunter2"),
                ("ETCD_VERSION", "3.5"),
                ("ETCD_UNSUPPORTED_ARCH", "arm"),
                ("ETCDX", "y"),
            ],
        );
        assert_eq!(flags, Flags::default());
        assert_eq!(
            notices(&findings),
            [
                "unrecognized environment variable environment-variable=ETCD_ROOT_PASSWORD",
                "cannot set special environment variable key=ETCD_VERSION"
            ]
        );
    }

    #[test]
    fn a_secret_is_hidden_where_its_variable_is_named() {
        let (_, findings) = run(&[], &[("ETCD_DISCOVERY_USER", "root:hunter2")]);
        assert_eq!(
            notices(&findings),
            ["recognized and used environment variable variable-name=ETCD_DISCOVERY_USER variable-value=(hidden)"]
        );
    }
}
