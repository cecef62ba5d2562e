//! Reads the objects of proven backups again, since a target may damage them later.
//!
//! A proof reads each object only once. A [`Recheck`] then cycles through the objects. It reads a small share of them
//! with each periodic proof (a *round*), so that it never delays the next proof by much.

use super::Damage;
use super::chain::{Backup, Listed};
use super::layout::Object;
use super::limits::COMPARED_OBJECTS_MAX;
use super::proof::AfterRead;
use super::target::Target;
use anyhow::Result;
use mechi_core::types::Index;
use mechi_core::types::entry::Entry;

/// Each object is charged at least this many bytes, to account for the cost of its request.
const REQUEST_BYTES: u64 = 4 << 10;

/// A round may read this many bytes, however small the backup is.
const ROUND_BYTES_MIN: u64 = 8 * REQUEST_BYTES;

/// A position in the objects of some backups.
#[derive(Default)]
pub(super) struct Recheck {
    /// The backup that is being read.
    folder: String,
    /// The last object that was read there; `None` when the next backup is due.
    last_read: Option<Object>,
    /// The bytes that may still be read in this round. It is negative after a large object.
    credit_bytes: i64,
    /// Whether it has moved on to the next backup since the last [`Recheck::take_started_folder`].
    has_started_folder: bool,
}

impl Recheck {
    /// Reads the next objects of `backups`, at a pace that covers one backup in about `rounds` calls.
    ///
    /// # Errors
    ///
    /// The errors of [`Backup::read`]. The next call continues after the object that failed.
    pub(super) fn run(
        &mut self,
        target: &Target,
        backups: &[&Backup],
        rounds: u64,
        after_read: AfterRead<'_>,
    ) -> Result<()> {
        let Some(backup) = self.continue_or_begin(backups) else { return Ok(()) };

        // A debt carries over into this round, and unused credit does not.
        let share_bytes = (backup.needed().map(cost_bytes).sum::<u64>() / rounds).max(ROUND_BYTES_MIN);
        self.credit_bytes = self.credit_bytes.min(0) + share_bytes as i64;

        let last_read = self.last_read;
        let mut unread = backup.needed().filter(|listed| Some(listed.object) > last_read).peekable();
        let mut due = Vec::new();
        while self.credit_bytes > 0 {
            let Some(listed) = unread.next() else { break };
            self.credit_bytes -= cost_bytes(listed) as i64;
            due.push(*listed);
        }

        for (listed, read) in due.iter().zip(backup.read(target, &due)) {
            // Advance before checking the result, so that an unreadable object does not block the objects after it.
            self.last_read = Some(listed.object);
            read?;
            after_read()?;
        }

        if unread.peek().is_none() {
            self.last_read = None;
        }
        Ok(())
    }

    /// Returns the backup that is partly read, or else moves on to the next one, wrapping around after the last.
    fn continue_or_begin<'a>(&mut self, backups: &[&'a Backup]) -> Option<&'a Backup> {
        if self.last_read.is_some()
            && let Some(partly_read) = backups.iter().find(|backup| backup.folder == self.folder)
        {
            return Some(*partly_read);
        }

        let next = *backups.iter().find(|backup| backup.folder > self.folder).or(backups.first())?;
        self.folder = next.folder.clone();
        self.last_read = None;
        self.has_started_folder = true;
        Some(next)
    }

    /// The folder of the backup that it has started to read since the last call, if any.
    pub(super) fn take_started_folder(&mut self) -> Option<String> {
        std::mem::take(&mut self.has_started_folder).then(|| self.folder.clone())
    }
}

fn cost_bytes(listed: &Listed) -> u64 {
    listed.bytes.max(REQUEST_BYTES)
}

/// Looks for a redundant object whose last entry differs from the entry that a restore would read at that index. Only
/// the newest redundant objects are compared.
///
/// A difference means that a second copy of the cluster has written to the backup. The leader normally detects this
/// with the digests of its recent entries, but those may not reach back far enough.
pub(super) fn find_other_history(target: &Target, backup: &Backup) -> Result<Option<Object>> {
    let with_entries = backup.redundant.iter().filter(|listed| !listed.object.indexes().is_empty());
    for &redundant in with_entries.rev().take(COMPARED_OBJECTS_MAX) {
        let last_index = redundant.object.indexes().end - 1;
        let in_chain = backup.changes.iter().find(|listed| listed.object.indexes().contains(&last_index));
        let Some(&in_chain) = in_chain else { continue };

        match differ_at(target, backup, [redundant, in_chain], last_index) {
            Ok(true) => return Ok(Some(redundant.object)),
            Ok(false) => {}
            // `Recheck::run` reports the damage if a restore needs that object.
            Err(error) if error.is::<Damage>() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Whether two objects of changes have different entries at `index`.
fn differ_at(target: &Target, backup: &Backup, pair: [Listed; 2], index: Index) -> Result<bool> {
    let mut found: Vec<Option<Entry>> = Vec::new();
    for read in backup.read_entries(target, &pair) {
        let (_, entries) = read?;
        found.push(entries.into_iter().find(|entry| entry.index == index));
    }
    Ok(found[0] != found[1])
}
