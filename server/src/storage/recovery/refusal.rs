//! Builds the errors for a start that fails because of damage. They name the files, and tell the operator what to do.
//!
//! The kind of error decides what the process does next. After a [`damaged`] error, it may replace the member's files
//! with a peer's snapshot. After a [`doubtful`] error it just stops, because the files may be intact and only
//! inaccessible.

use crate::storage::disk::RealDisk;
use crate::storage::layout::WAL_DIR;
use anyhow::{Error, anyhow};
use mechi_core::disk::join;
use mechi_core::outcome::Fatal;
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

/// Explains why the WAL could not be opened.
pub(super) fn of_wal(disk: &RealDisk, error: Fatal, member: u64) -> Error {
    let Fatal::Corrupt { file, .. } = &error else { return advise(error.into(), member) };
    let path = disk.resolve(&join(WAL_DIR, file));
    let state = if path.try_exists().is_ok_and(|exists| !exists) { "missing" } else { "damaged" };
    damaged(format!("{} is {state} ({error})", path.display()), Some(member))
}
