//! Explains a start that fails for damage: which files, and what to do next.
//!
//! The kind of error decides what the process does. After [`damaged`] it may replace the member's files with a peer's.
//! After [`doubtful`] it only stops, since the files may be intact and merely out of reach.

use crate::limits::DAMAGED_FILES_NAMED_MAX;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{SNAP_DIR, WAL_DIR};
use anyhow::{Error, anyhow};
use mechi_core::disk::join;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::{self, Damage};
use mechi_core::wal::inspect;
use rustix::io::Errno;
use std::fmt::Display;
use std::io;

/// The advice for a file that could not be read, whose data may still be intact.
const UNREADABLE: &str =
    "Check disk, mount and permissions, and start again. If the file stays unreadable, it is damaged";

/// A start has failed for damage, which other members can repair. Its text is the refusal in case they cannot.
#[derive(Debug, thiserror::Error)]
#[error("{}", with_steps(&self.what, self.member))]
pub struct Damaged {
    /// Which files, and what is wrong with them.
    pub what: String,
    member: Option<u64>,
}

/// The error for damaged or missing files, which `what` describes. `member` is this member's id, if it is known.
pub(super) fn damaged(what: impl Display, member: Option<u64>) -> Error {
    Damaged { what: what.to_string(), member }.into()
}

/// The error for apparent damage that may be an operator's slip, such as a wrong mount. No repair is tried.
pub(super) fn doubtful(what: impl Display, member: Option<u64>) -> Error {
    anyhow!(with_steps(what, member))
}

/// Appends the operator's next steps. Damaged files cannot prove whether the cluster has other members, so the text
/// covers both cases.
fn with_steps(what: impl Display, member: Option<u64>) -> String {
    let (member, name) = match member {
        Some(id) => (format!("{id:x}"), ""),
        None => ("NAME".to_owned(), " with this member's --name"),
    };

    format!(
        "{what}. Next step, if the cluster has other members: run `mechictl member replace {member}`{name} against \
         them, move the data directory and any --wal-dir aside, and start this member as that command prints (if they \
         have no quorum without this member, follow `mechi recover --help` on one with intact data instead). If this \
         is the only member, or no other has its newest writes: `mechi export` saves what is left as a snapshot, and \
         lists what is missing. Move the data directory and any --wal-dir aside, and restore the newest data with \
         `mechictl snapshot restore` or `mechictl backup restore`. An older copy of a file or of the directory lacks \
         acknowledged writes and votes, and must not be used"
    )
}

/// The error for a file that could not be read. Only the disk's own error is damage; a lack of permission is not.
pub(super) fn unreadable(what: impl Display, member: Option<u64>) -> Error {
    let what = format!("{what}. {UNREADABLE}");

    // Adding the path to an error drops its number, so only the system's text is left to compare.
    let is_disk_error = what.contains(&io::Error::from(Errno::IO).to_string());
    if is_disk_error { damaged(what, member) } else { doubtful(what, member) }
}

/// Adds the next step to an error, if damage has caused it.
pub(super) fn advise(error: Error, member: u64) -> Error {
    match error.downcast_ref() {
        Some(Fatal::Corrupt { .. }) => damaged(format!("{error:#}"), Some(member)),
        Some(fatal @ Fatal::Io { context, .. }) if context.starts_with("read") => unreadable(fatal, Some(member)),
        _ => error,
    }
}

/// Explains why the WAL and the snapshots could not be opened.
///
/// The WAL may only have noticed that the entries before its first one are missing. The cause is then in a snapshot, so
/// this checks all of their files.
pub(super) fn of_base(disk: &RealDisk, error: Fatal, member: u64) -> Error {
    if !matches!(error, Fatal::Corrupt { .. }) {
        return advise(error.into(), member);
    }

    let recorded = inspect::recorded_snapshot(disk, WAL_DIR).ok().flatten();
    let mut found = match snapshot::all_damage(disk, SNAP_DIR, recorded) {
        Ok(found) => found,
        Err(error) => return unreadable(error, Some(member)),
    };

    // A file of a newer version is not damaged, and must not be repaired.
    if let Some(position) = found.iter().position(|damage| matches!(damage.error, Fatal::TooOld { .. })) {
        return found.swap_remove(position).error.into();
    }

    // If a snapshot explains the error, the WAL is blamed only for damage of its own.
    let wal_error = if found.is_empty() { Some(error) } else { inspect::judge(disk, WAL_DIR, recorded).err() };
    if let Some(error) = wal_error {
        let path = if let Fatal::Corrupt { file, .. } = &error { join(WAL_DIR, file) } else { WAL_DIR.to_owned() };
        found.insert(0, Damage { path, error });
    }

    let what = describe(disk, &found);
    let is_unreadable = |damage: &Damage| matches!(damage.error, Fatal::Io { .. }) && !is_missing(disk, damage);
    if found.iter().any(is_unreadable) { unreadable(what, Some(member)) } else { damaged(what, Some(member)) }
}

/// Names the first few damaged files, and counts the others.
fn describe(disk: &RealDisk, found: &[Damage]) -> String {
    let mut parts = Vec::new();
    for damage in found.iter().take(DAMAGED_FILES_NAMED_MAX) {
        let state = if is_missing(disk, damage) { "missing" } else { "damaged" };
        parts.push(format!("{} is {state} ({})", disk.resolve(&damage.path).display(), damage.error));
    }

    let unnamed_count = found.len() - parts.len();
    if unnamed_count > 0 {
        parts.push(format!("`mechi dump` shows {unnamed_count} more"));
    }
    parts.join("; ")
}

fn is_missing(disk: &RealDisk, damage: &Damage) -> bool {
    disk.resolve(&damage.path).try_exists().is_ok_and(|exists| !exists)
}
