//! The settings of continuous backups.

use super::flags::Flags;
use super::limits::{BACKUP_INTERVAL_MAX, BACKUP_INTERVAL_MIN, BACKUP_RATE_BYTES_MIN};
use super::value;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Where, how often and how fast backups are made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backups {
    /// The target.
    pub to: Location,
    /// The file with the key that encrypts them.
    pub key_file: Option<PathBuf>,
    /// The time between two writes of the newest changes to the backup.
    pub interval: Duration,
    /// Time between two full copies.
    pub full_interval: Duration,
    /// How far back a restore can reach.
    pub retention: Duration,
    /// The rate limit for writing changes. Full copies and proofs share a second limit of the same size.
    pub bytes_per_second: u64,
}

/// A place for backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory.
    Directory(PathBuf),
    /// A bucket of S3.
    Bucket {
        /// Its name.
        bucket: String,
        /// The folder in it, without slashes at its ends; may be empty.
        prefix: String,
    },
}

/// Whether a location is a URL with a user or a query, either of which may contain a secret.
pub fn may_hold_secret(location: &str) -> bool {
    location.contains("://") && location.contains(['@', '?'])
}

impl FromStr for Location {
    /// The reason, worded to follow a flag's name. It omits the parsed text, which may contain a secret.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORMS: &str = "must be a directory or s3://BUCKET/PREFIX; AWS_ENDPOINT_URL names a server other than AWS";
        if may_hold_secret(text) {
            return Err("must have no user and no query: credentials go into the AWS_ variables".into());
        }

        match text.split_once("://") {
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
                let mut parts = rest.split('/');
                let bucket = parts.next().filter(|name| is_bucket_name(name)).ok_or(FORMS)?.to_owned();
                let folders: Vec<&str> = parts.filter(|part| !part.is_empty()).collect();
                Ok(Self::Bucket { bucket, prefix: folders.join("/") })
            }
            None if !text.is_empty() && !text.starts_with("s3:") => Ok(Self::Directory(text.into())),
            _ => Err(FORMS.into()),
        }
    }
}

fn is_bucket_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(out, "{}", path.display()),
            Self::Bucket { bucket, prefix } => write!(out, "s3://{bucket}/{prefix}"),
        }
    }
}

/// The flags that [`backups`] reads.
pub(super) const FLAGS: [&str; 7] = [
    "backup-to",
    "backup-key-file",
    "backup-unencrypted",
    "backup-interval",
    "backup-full-interval",
    "backup-retention",
    "backup-rate",
];

/// Reads the flags; `None` without `--backup-to`.
pub(super) fn backups(flags: &Flags) -> Result<Option<Backups>, String> {
    let duration = |name| value::duration(name, flags.get(name));

    let interval = duration("backup-interval")?;
    let full_interval = duration("backup-full-interval")?;
    if !(BACKUP_INTERVAL_MIN..=BACKUP_INTERVAL_MAX).contains(&interval) {
        return Err(format!(
            "--backup-interval must be between {BACKUP_INTERVAL_MIN:?} and {BACKUP_INTERVAL_MAX:?} (set to \
             {interval:?})"
        ));
    }
    if full_interval < interval {
        return Err(format!("--backup-full-interval must be at least --backup-interval (set to {full_interval:?})"));
    }

    let bytes_per_second =
        value::parse_bytes(flags.get("backup-rate")).map_err(|why| format!("--backup-rate {why}"))?;
    if bytes_per_second < BACKUP_RATE_BYTES_MIN {
        let least = value::shown_bytes(BACKUP_RATE_BYTES_MIN);
        return Err(format!("--backup-rate must be at least {least} (set to {bytes_per_second} bytes)"));
    }

    let key_file = match flags.get("backup-key-file") {
        "" => None,
        path => Some(PathBuf::from(path)),
    };
    let retention = duration("backup-retention")?;

    if flags.get("backup-to").is_empty() {
        return match FLAGS.into_iter().find(|name| flags.is_changed(name)) {
            Some(name) => Err(format!("--{name} needs --backup-to: without it, no backups are made")),
            None => Ok(None),
        };
    }

    let to = flags.get("backup-to").parse().map_err(|why| format!("--backup-to {why}"))?;
    match (&key_file, flags.is_changed("backup-unencrypted")) {
        (Some(_), true) => Err("--backup-key-file and --backup-unencrypted exclude each other".into()),
        (None, false) if matches!(to, Location::Bucket { .. }) => {
            Err("backups to a bucket would leave this machine unencrypted, with all secrets in the store: set \
             --backup-key-file, or accept that with --backup-unencrypted"
                .into())
        }
        _ => Ok(Some(Backups { to, key_file, interval, full_interval, retention, bytes_per_second })),
    }
}
