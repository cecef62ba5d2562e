//! Extracts the history of key changes from a backup, for `mechictl history` and `mechictl undo`.
//!
//! A restored snapshot would not do: it has no times or authors, and lacks what the cluster had compacted by then. The
//! output is JSON, one object on each line: first the span of the backup, then the changes in the order of their
//! revisions. Keys and values are base64, and a deletion has no value.

use super::chain::Backup;
use super::proof::Proof;
use super::replay::{Budget, Stop};
use super::restore::{self, Progress, with_relisting};
use super::target::Target;
use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_core::apply::state::State;
use mechi_core::types::KeyRange;
use serde_json::json;
use std::io::Write;
use std::path::Path;

/// Writes the changes of a replay.
pub struct Recorder {
    /// The keys whose changes are wanted.
    pub keys: KeyRange,
    /// The last revision that is wanted.
    pub until: i64,
    /// Whether values are wanted; otherwise each is empty.
    pub has_values: bool,
    /// Where the JSON lines are written.
    pub out: Box<dyn Write>,
}

impl Recorder {
    /// Writes the changes after the revision `after`, which have just been applied.
    pub(super) fn record(&mut self, state: &State, after: i64) -> Result<()> {
        let changes = state.mvcc.changes(after + 1).take_while(|change| change.revision.main <= self.until);
        for change in changes.filter(|change| self.keys.contains(change.key())) {
            let revision = change.revision.main;
            let stamp = state.mvcc.stamp(&change);
            let mut line = json!({
                "revision": revision,
                "time_ms": stamp.wall_ms().unwrap_or(0),
                "author": state.authors.name(stamp).unwrap_or_default(),
                "key": BASE64_STANDARD.encode(change.key()),
            });

            if !change.tombstone {
                assert!(change.resident, "a replay evicts values only after it has recorded them");
                let value = change.head.fields().context("a record is malformed")?.value;
                line["value"] = BASE64_STANDARD.encode(if self.has_values { value } else { &[] }).into();
            }

            writeln!(self.out, "{line}").context("write the changes")?;
        }
        Ok(())
    }
}

/// Writes the history by replaying the backup that reaches closest to `recorder.until`. Temporary files go into the
/// folder `scratch`.
///
/// # Errors
///
/// The history has forked, no backup has such changes, or an object is missing or damaged.
pub fn write(
    target: &Target,
    backups: &[Backup],
    mut recorder: Recorder,
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<()> {
    restore::check_one_history(backups)?;

    let until = recorder.until;
    let backup = choose(backups, until);
    let backup = backup.with_context(|| format!("no backup has these changes{}", restore::describe_spans(backups)))?;

    let after = backup.start.unwrap_or_default().revision;
    let newest = backups.iter().map(|backup| backup.newest.revision).max().unwrap_or(after);
    let span = json!({
        "after": after,
        "until": backup.end.revision.min(until),
        "newest": newest.min(until),
        "has_older": backups.iter().any(|backup| begins_before(backup, after)),
    });
    writeln!(recorder.out, "{span}").context("write the changes")?;

    let after_read = restore::count_reads(backup.needed().count(), progress);
    let mut proof = Proof::begin(target, backup, &Budget::unbounded(scratch), &after_read)?;
    if let Ok(replay) = &mut proof.replay {
        replay.recorder = Some(recorder);
        with_relisting(target, backup, |backup| {
            proof.advance(target, backup, Some(Stop::Revision(until)), &after_read)
        })?;
    }

    let mut recorder = proof.replay?.recorder.expect("the recorder was set above");
    recorder.out.flush().context("write the changes")
}

/// The backup that reaches closest to the revision `until`. In a tie, an unmarked one wins, and then the newer one.
fn choose(backups: &[Backup], until: i64) -> Option<&Backup> {
    let candidates = backups.iter().filter(|backup| begins_before(backup, until));
    candidates.max_by_key(|backup| (backup.end.revision.min(until), !backup.is_marked, backup.start))
}

/// Whether a backup is restorable, and its full copy is older than `revision`.
fn begins_before(backup: &Backup, revision: i64) -> bool {
    backup.is_restorable && backup.start.is_some_and(|start| start.revision < revision)
}
