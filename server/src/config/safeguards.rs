//! The settings that protect a cluster only if every member has them. A machine that joins must not do without them.

use super::flags::Flags;
use super::reading::Defaults;

/// The flags whose values mean the same on every machine. A machine that joins gets them as its defaults.
const INHERITED: [&str; 23] = [
    "client-cert-auth",
    "client-cert-allowed-hostname",
    "peer-client-cert-auth",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "tls-min-version",
    "tls-max-version",
    "cipher-suites",
    "cors",
    "host-whitelist",
    "enable-grpc-gateway",
    "auth-token-ttl",
    "bcrypt-cost",
    "strict-reconfig-check",
    "quota-backend-bytes",
    "max-request-bytes",
    "max-txn-ops",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "backup-interval",
    "backup-full-interval",
    "backup-retention",
    "backup-rate",
];

/// The flags that name the trusted CAs. A machine whose certificates a member signs gets these files with them.
pub const AUTHORITIES: [&str; 2] = ["trusted-ca-file", "peer-trusted-ca-file"];

/// The other flags that name files or places. A machine that joins must set them itself.
const LOCAL: [&str; 6] =
    ["client-crl-file", "peer-crl-file", "auth-token", "backup-to", "backup-key-file", "backup-unencrypted"];

/// A member's values of these flags, unless they are the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Safeguards {
    /// Those that a machine gets when it joins.
    pub inherited: Defaults,
    /// Those that it must set itself.
    pub local: Defaults,
}

impl Safeguards {
    /// Picks them from all flags.
    pub fn of(flags: &Flags) -> Self {
        let pick = |names: &[&str]| {
            let changed = flags.changed().filter(|changed| names.contains(&changed.flag.name));
            changed.map(|changed| (changed.flag.name.to_owned(), changed.value.to_owned())).collect()
        };
        Self { inherited: pick(&INHERITED), local: pick(&[&AUTHORITIES[..], &LOCAL].concat()) }
    }
}
