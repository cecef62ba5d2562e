//! Reports the flags of etcd that have no effect in Mechi.
//!
//! A unit file for etcd should work unchanged. So such a flag is accepted with a warning, unless it would be unsafe to
//! ignore it.

use super::flag_reader::FlagReader;
use super::flags::Changed;
use super::notice::Notice;
use super::table::Effect;
use super::{gates, value};
use std::time::Duration;

/// etcd's minimum for `--raft-read-timeout` and `--raft-write-timeout`. It raises lower values to this.
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Refuses the flags that are unsafe to ignore, and names the harmless ones in one warning.
pub(super) fn report(read: &mut FlagReader<'_>) {
    let flags = read.flags;
    let has_data = flags.data_dir().join("member").exists();

    let mut inert = Vec::new();
    for Changed { flag, typed_as, value } in flags.changed() {
        match flag.effect {
            // Once the member has data, ignoring these flags is safe: etcd also uses them only at its first start.
            Effect::Refused(_) if has_data => inert.push(format!("--{typed_as}")),
            Effect::Refused(reason) if flag.is_secret() => {
                read.refuse(&[flag.name], format!("--{typed_as} is refused: {reason}"));
            }
            Effect::Refused(reason) => {
                let value = flag.shown(value);
                read.refuse(&[flag.name], format!("--{typed_as}={value} is refused: {reason}"));
            }

            // These two flags get no warning, because `mechi certs` suggests them, so that its output also works with
            // etcd.
            Effect::Inert if matches!(flag.name, "client-cert-file" | "client-key-file") => {}
            Effect::Inert | Effect::Ignored | Effect::Gate(_) => inert.push(format!("--{typed_as}")),
            Effect::Acts if flag.name == "feature-gates" && gates::names_inert(value) => {
                inert.push(format!("--{typed_as}"));
            }
            Effect::Acts | Effect::Alias(_) => {}
        }
        warn_of_flag(read, flag.name, value);
    }

    if !inert.is_empty() {
        read.note(Notice::warn("these flags are accepted but do not act here").with("flags", inert.join(",")));
    }
}

/// Adds the additional warnings that are specific to the flag `name`.
fn warn_of_flag(read: &mut FlagReader<'_>, name: &str, value: &str) {
    match name {
        "feature-gates" => {
            for gate in gates::unknown(value) {
                read.note(Notice::warn("ignored an unrecognized feature gate").with("gate", gate));
            }
        }
        "v2-deprecation" => read.note(Notice::warn(
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring \
             user input",
        )),
        "max-snapshots" => {
            read.note(Notice::warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8"));
        }
        _ => {}
    }
}

/// Applies etcd's checks and minimums to the values of flags that have no effect here.
pub(super) fn check_values(read: &mut FlagReader<'_>) {
    let name = "compact-hash-check-time";
    let text = read.flags.get(name);
    if value::parse_duration(text).is_none_or(|nanos| nanos <= 0) {
        read.refuse(&[name], format!("--{name} must be >0 (set to {text})"));
    }

    for name in ["raft-read-timeout", "raft-write-timeout"] {
        if read.duration_or_zero(name) < RAFT_TIMEOUT_MIN {
            read.note(Notice::info(format!("{name} increased to minimum value: {RAFT_TIMEOUT_MIN:?}")));
        }
    }
}
