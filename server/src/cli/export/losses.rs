//! Tells the operator what a partial export lacks.

use anyhow::{Result, ensure};
use mechi_core::apply::state::State;
use mechi_core::limits::SALVAGED_LEASE_TTL;
use mechi_core::recovery::salvage::{Loss, Partial};
use mechi_core::store::catalog::Catalog;
use mechi_text::quote::quote;
use std::fmt::Display;
use std::ops::RangeInclusive;

/// Adds a line for each loss to `notes`, and returns the state. `has_older_state` says whether `--without-log` works.
///
/// # Errors
///
/// Something is missing, and `allows_loss` is false. The message has the same lines.
pub(super) fn accept(
    partial: Partial,
    allows_loss: bool,
    has_older_state: bool,
    notes: &mut Vec<String>,
) -> Result<(State, Catalog)> {
    let Partial { state, catalog, losses } = partial;
    let mut lines: Vec<String> = losses.iter().map(describe).collect();

    if losses.iter().any(may_hide_change_of_key) {
        lines.push(
            "note: a key whose newest change is missing has its older state, so a deleted key can reappear".into(),
        );
    }
    if state.auth.enforced_revision() == 0 && losses.iter().any(may_hide_change_of_auth) {
        lines.push("note: authentication is disabled in this state; a missing entry may have enabled it".into());
    }

    ensure!(
        allows_loss || losses.is_empty(),
        "some data cannot be recovered from these files, so nothing was exported:\n{}\nExport another member, or \
         restore a backup. Otherwise --allow-loss saves {} keys anyway{}",
        lines.join("\n"),
        state.mvcc.live_keys(),
        if has_older_state { "; --without-log saves an older state that is complete" } else { "" }
    );
    notes.extend(lines);
    Ok((state, catalog))
}

fn may_hide_change_of_key(loss: &Loss) -> bool {
    matches!(loss, Loss::Value(..) | Loss::Revisions(_) | Loss::Entries(..) | Loss::UnverifiedAfter(_))
}

fn may_hide_change_of_auth(loss: &Loss) -> bool {
    matches!(loss, Loss::Metadata(_) | Loss::Entries(..))
}

fn describe(loss: &Loss) -> String {
    let entries = |range| span("entry", "entries", range);
    match loss {
        Loss::Value(revision, key) => format!("missing: revision {revision}, the value of {}", quote(key)),
        Loss::Revisions(range) => format!("missing: {}, with unknown keys", span("revision", "revisions", range)),
        Loss::Deletion(key) => format!("missing: the proof that {} was not deleted before the compaction", quote(key)),
        Loss::UnverifiedAfter(after) => {
            format!("missing: the proof that the database has all changes after revision {after}")
        }
        Loss::Metadata(range) => format!("missing: {} of the WAL, apart from changes to keys", entries(range)),
        Loss::Entries(range, after) => {
            format!("missing: {} of the WAL, written after revision {after}", entries(range))
        }
        Loss::End(last) => format!("missing: whatever the WAL had after entry {last}"),
        Loss::Lease(id) => format!("missing: the grant of lease {id:x}, which now has {SALVAGED_LEASE_TTL} s to live"),
        Loss::History(revision) => format!("note: the history up to revision {revision} has gaps, and is compacted"),
        Loss::Correction(file) => format!("note: the damage in {file} was taken for one flipped bit, and corrected"),
        Loss::Outcomes(range, after) => {
            format!(
                "note: {} met incomplete data, and may have other outcomes and revisions than before, after revision \
                 {after}",
                entries(range)
            )
        }
    }
}

/// Names a range with the word for `one` or for `many`: "entry 7", or "entries 7 to 9".
fn span<T: Display + PartialEq>(one: &str, many: &str, range: &RangeInclusive<T>) -> String {
    let first = range.start();
    let last = range.end();
    if first == last { format!("{one} {first}") } else { format!("{many} {first} to {last}") }
}
