//! Builds the errors for a start that fails because of damage. They name the files, and tell the operator what to do.
//!
//! The kind of error decides what the process does next. After a [`damaged`] error, it may replace the member's files
//! with a peer's snapshot. After a [`doubtful`] error it just stops, because the files may be intact and only
//! inaccessible.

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

/// A start has failed because of damage, which the other members may be able to repair. The message is shown to the
/// operator if they cannot.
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

/// The error for apparent damage that may be an operator's mistake, such as a wrong mount. No repair is attempted.
pub(super) fn doubtful(what: impl Display, member: Option<u64>) -> Error {
    anyhow!(with_steps(what, member))
}

/// Appends the operator's next steps. With damaged files we cannot be sure whether the cluster has other members, so
/// the text covers both cases.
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

/// The error for a file that could not be read. Only `EIO` counts as damage.
pub(super) fn unreadable(what: impl Display, member: Option<u64>) -> Error {
    // Wrapping an error with its path discards the OS error code, so we look for the OS error message instead.
    let what = what.to_string();
    let is_caused_by = |errno: Errno| what.contains(&io::Error::from(errno).to_string());
    if is_caused_by(Errno::ACCESS) {
        return anyhow!(
            "{what}. Another user, such as root, may have run this member. Give its files back with `chown -R {}` on \
             the data directory and any --wal-dir, and start again",
            rustix::process::geteuid().as_raw()
        );
    }

    let is_disk_error = is_caused_by(Errno::IO);
    let what = format!("{what}. {UNREADABLE}");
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
/// An error about the WAL may really be caused by a snapshot: if the snapshot is unusable, the WAL seems to lack its
/// beginning. So this also checks the files of all snapshots.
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

    // A damaged snapshot may be the whole cause of the error. In that case, check the WAL separately, and report it
    // only if it is damaged too.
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
