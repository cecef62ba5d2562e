//! Damaged files: which errors are evidence of damage, and how it is reported.

use crate::storage::recovery::{wal_pair, wal_tag};
use crate::telemetry::metrics::FILE_KINDS;
use crate::telemetry::metrics::Metrics;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::Damage;
use rustix::io::Errno;
use std::io;

/// The environment variable that carries the counts of damaged files over an `exec`.
const COUNTS: &str = "MECHI_INHERITED_DAMAGE";

/// Logs and counts a failed check.
pub fn report(metrics: &Metrics, damage: &Damage) {
    let path = damage.path.strip_suffix("/checkpoint").unwrap_or(&damage.path);
    let name = path.rsplit('/').next().unwrap_or_default();
    // Both tie the WAL to its data directory.
    let name = if name == wal_tag::FILE { wal_pair::FILE } else { name };
    let is_kind = |(_, part): &&(&str, &str)| name.ends_with(part) || name.starts_with(part);
    let (kind, _) = FILE_KINDS.iter().find(is_kind).expect("the last kind matches every name");
    tracing::error!(file = damage.path, kind, error = %damage.error, "a file is damaged: check the disk");
    metrics.mechi.damaged_files_total.with_label_values(&[kind]).inc();
}

/// Returns the variable for the counts. Without it, an `exec` could reset the counts before any scrape has seen them.
pub fn export_counts(metrics: &Metrics) -> (&'static str, String) {
    let count = |(kind, _): (&str, &str)| {
        format!("{kind}={}", metrics.mechi.damaged_files_total.with_label_values(&[kind]).get())
    };
    (COUNTS, FILE_KINDS.map(count).join(","))
}

/// Adds the counts from before an `exec`, if there was one.
pub fn import_counts(metrics: &Metrics) {
    let counts = std::env::var(COUNTS).unwrap_or_default();
    for (kind, count) in counts.split(',').filter_map(|pair| pair.split_once('=')) {
        metrics.mechi.damaged_files_total.with_label_values(&[kind]).inc_by(count.parse().unwrap_or(0));
    }
}

/// Whether a failed check says something about the file. It does not if the process lacked a descriptor or memory, or if a newer
/// version wrote the file.
pub fn is_evidence(error: &Fatal) -> bool {
    match error {
        Fatal::Io { source, .. } => {
            // The disk's errors have the system's text, but no longer its number.
            let is = |errno: Errno| source.to_string().ends_with(&io::Error::from(errno).to_string());
            ![Errno::MFILE, Errno::NFILE, Errno::NOMEM].into_iter().any(is)
        }
        Fatal::TooOld { .. } => false,
        _ => true,
    }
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
