//! Reports the flags of etcd that have no effect in Mechi.
//!
//! A unit file for etcd should work unchanged. So such a flag is accepted with a warning, unless it would be unsafe to
//! ignore it.

use super::data_dir::has_member;
use super::flag_reader::FlagReader;
use super::flags::Changed;
use super::notice::Notice;
use super::table::Effect;
use super::{gates, value};
use std::time::Duration;

/// etcd's minimum for `--raft-read-timeout` and `--raft-write-timeout`. It raises lower values to this.
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Refuses the flags that are unsafe to ignore, and names the harmless ones in one warning.
pub(super) fn report(reader: &mut FlagReader<'_>) {
    let flags = reader.flags;
    let has_data = has_member(&flags.data_dir());

    let mut inert = Vec::new();
    for Changed { flag, typed_as, value } in flags.changed() {
        match flag.effect {
            // Once the member has data, ignoring these flags is safe: etcd also uses them only at its first start.
            Effect::Refused(_) if has_data => inert.push(format!("--{typed_as}")),
            Effect::Refused(reason) if flag.is_secret() => {
                reader.refuse(&[flag.name], format!("--{typed_as} is refused: {reason}"));
            }
            Effect::Refused(reason) => {
                let value = flag.shown(value);
                reader.refuse(&[flag.name], format!("--{typed_as}={value} is refused: {reason}"));
            }

            // These two flags get no warning: `mechi certs` suggests them, for compatibility with etcd.
            Effect::Inert if matches!(flag.name, "client-cert-file" | "client-key-file") => {}
            Effect::Inert | Effect::Ignored | Effect::Gate(_) => inert.push(format!("--{typed_as}")),
            Effect::Acts if flag.name == "feature-gates" && gates::names_inert(value) => {
                inert.push(format!("--{typed_as}"));
            }
            Effect::Acts | Effect::Alias(_) => {}
        }
        warn_of_flag(reader, flag.name, value);
    }

    if !inert.is_empty() {
        reader.note(Notice::warn("these flags are accepted but do not act here").with("flags", inert.join(",")));
    }
}

/// Adds the warnings that are specific to the flag `name`.
fn warn_of_flag(reader: &mut FlagReader<'_>, name: &str, value: &str) {
    match name {
        "feature-gates" => {
            for gate in gates::unknown(value) {
                reader.note(Notice::warn("ignored an unrecognized feature gate").with("gate", gate));
            }
        }
        "v2-deprecation" => reader.note(Notice::warn(
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring \
             user input",
        )),
        "max-snapshots" => {
            reader.note(Notice::warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8"));
        }
        _ => {}
    }
}

/// Applies etcd's checks and minimums to the values of flags that have no effect here.
pub(super) fn check_values(reader: &mut FlagReader<'_>) {
    let name = "compact-hash-check-time";
    let text = reader.flags.get(name);
    if value::parse_duration(text).is_none_or(|nanos| nanos <= 0) {
        reader.refuse(&[name], format!("--{name} must be >0 (set to {text})"));
    }

    for name in ["raft-read-timeout", "raft-write-timeout"] {
        if reader.duration_or_zero(name) < RAFT_TIMEOUT_MIN {
            reader.note(Notice::info(format!("{name} increased to minimum value: {RAFT_TIMEOUT_MIN:?}")));
        }
    }
}
