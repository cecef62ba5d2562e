//! Explains a start that fails for damage: which files, and what to do next.

use super::{SNAP_DIR, WAL_DIR};
use crate::limits::DAMAGED_FILES_NAMED_MAX;
use crate::storage::disk::RealDisk;
use anyhow::{Error, anyhow};
use mechi_core::disk::join;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::{self, Damage};
use mechi_core::wal::inspect;
use rustix::io::Errno;
use std::fmt::Display;
use std::io;

/// Goes before the next step if a file could not be read: that may have a cause that leaves the data intact.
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

/// The error for `what` is damaged or missing. `member` is this member's id, if it is known.
pub(super) fn damaged(what: impl Display, member: Option<u64>) -> Error {
    Damaged { what: what.to_string(), member }.into()
}

/// The same for what may be an operator's slip instead, such as a wrong mount. No repair is tried.
pub(super) fn doubtful(what: impl Display, member: Option<u64>) -> Error {
    anyhow!(with_steps(what, member))
}

/// Damaged files cannot say for sure how many members the cluster has by now, so the text has the steps for both cases.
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
    // The disk's errors have the system's text, but no longer its number.
    if what.contains(&io::Error::from(Errno::IO).to_string()) { damaged(what, member) } else { doubtful(what, member) }
}

/// Adds the next step to an error, if damage has caused it.
pub(super) fn advise(error: Error, member: u64) -> Error {
    match error.downcast_ref() {
        Some(Fatal::Corrupt { .. }) => damaged(format!("{error:#}"), Some(member)),
        Some(fatal @ Fatal::Io { context, .. }) if context.starts_with("read") => unreadable(fatal, Some(member)),
        _ => error,
    }
}

/// Explains why log and snapshots could not be opened. The log only notices that entries are missing before its first one; the
/// cause may be in any file of a snapshot.
pub(super) fn of_base(disk: &RealDisk, error: Fatal, member: u64) -> Error {
    if !matches!(error, Fatal::Corrupt { .. }) {
        return advise(error.into(), member);
    }
    let recorded = inspect::recorded_snapshot(disk, WAL_DIR).ok().flatten();
    let mut found = match snapshot::all_damage(disk, SNAP_DIR, recorded) {
        Ok(found) => found,
        Err(error) => return unreadable(error, Some(member)),
    };
    if let Some(place) = found.iter().position(|damage| matches!(damage.error, Fatal::TooOld { .. })) {
        return found.swap_remove(place).error.into();
    }
    let of_log = if found.is_empty() { Some(error) } else { inspect::judge(disk, WAL_DIR, recorded).err() };
    if let Some(error) = of_log {
        let path = if let Fatal::Corrupt { file, .. } = &error { join(WAL_DIR, file) } else { WAL_DIR.to_owned() };
        found.insert(0, Damage { path, error });
    }
    let describe = |damage: &Damage| {
        let state = if is_missing(disk, damage) { "missing" } else { "damaged" };
        format!("{} is {state} ({})", disk.resolve(&damage.path).display(), damage.error)
    };
    let mut what: Vec<_> = found.iter().take(DAMAGED_FILES_NAMED_MAX).map(describe).collect();
    if found.len() > what.len() {
        what.push(format!("`mechi dump` shows {} more", found.len() - what.len()));
    }
    match found.iter().any(|damage| matches!(damage.error, Fatal::Io { .. }) && !is_missing(disk, damage)) {
        true => unreadable(what.join("; "), Some(member)),
        false => damaged(what.join("; "), Some(member)),
    }
}

fn is_missing(disk: &RealDisk, damage: &Damage) -> bool {
    disk.resolve(&damage.path).try_exists().is_ok_and(|exists| !exists)
}
