//! Damaged files: which errors are evidence of damage, and how it is reported.

use crate::storage::recovery::{wal_pair, wal_tag};
use crate::telemetry::metrics::{FILE_KINDS, Metrics};
use mechi_core::disk::Damage;
use mechi_core::outcome::Fatal;
use rustix::io::Errno;
use std::io;

/// The environment variable that preserves the counts of damaged files when the process re-executes itself.
const COUNTS_VARIABLE: &str = "MECHI_INHERITED_DAMAGE";

/// Logs and counts a failed check.
pub fn report(metrics: &Metrics, damage: &Damage) {
    let kind = file_kind(&damage.path);
    tracing::error!(file = damage.path, kind, error = %damage.error, "a file is damaged: check the disk");
    metrics.mechi.damaged_files_total.with_label_values(&[kind]).inc();
}

/// The label under which the metrics count a file.
fn file_kind(path: &str) -> &'static str {
    // A damaged checkpoint is counted under the label of the database that contains it.
    let path = path.rsplit_once("/checkpoint").map_or(path, |(database, _)| database);
    let name = path.rsplit('/').next().unwrap_or_default();
    // The files `member-tag` and `pair` both tie the WAL to its data directory, so they share a label.
    let name = if name == wal_tag::FILE { wal_pair::FILE } else { name };

    let found = FILE_KINDS.iter().find(|(_, affix)| name.ends_with(affix) || name.starts_with(affix));
    let (kind, _) = found.expect("the last kind matches every name");
    kind
}

/// Returns the name and value of the environment variable with the counts of damaged files.
///
/// Without it, an `exec` could reset the counts before any scrape has seen them.
pub fn export_counts(metrics: &Metrics) -> (&'static str, String) {
    let pairs = FILE_KINDS.map(|(kind, _)| {
        let count = metrics.mechi.damaged_files_total.with_label_values(&[kind]).get();
        format!("{kind}={count}")
    });
    (COUNTS_VARIABLE, pairs.join(","))
}

/// Adds the counts from before an `exec`, if there was one.
pub fn import_counts(metrics: &Metrics) {
    let counts = std::env::var(COUNTS_VARIABLE).unwrap_or_default();
    for (kind, count) in counts.split(',').filter_map(|pair| pair.split_once('=')) {
        metrics.mechi.damaged_files_total.with_label_values(&[kind]).inc_by(count.parse().unwrap_or(0));
    }
}

/// Whether a failed check proves that the file is damaged.
///
/// The failure proves nothing if the process ran out of file descriptors or memory, or if a newer version wrote the
/// file.
pub fn is_evidence(error: &Fatal) -> bool {
    match error {
        Fatal::Io { source, .. } => !is_lack_of_resources(source),
        Fatal::TooOld { .. } => false,
        _ => true,
    }
}

fn is_lack_of_resources(error: &io::Error) -> bool {
    // Wrapping an error with its path discards the OS error code, so we compare the OS error message instead.
    let text = error.to_string();
    let shortages = [Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    shortages.into_iter().any(|errno| text.ends_with(&io::Error::from(errno).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::disk;

    #[test]
    fn a_lack_of_descriptors_is_no_evidence_of_damage_and_a_failed_read_is() {
        let error = |errno: Errno| disk::fatal("read")(disk::context(errno.into(), "open", "member/identity"));
        assert!(!is_evidence(&error(Errno::MFILE)));
        assert!([Errno::IO, Errno::NOENT, Errno::ACCESS].into_iter().all(|errno| is_evidence(&error(errno))));
    }
}
