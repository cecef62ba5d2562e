//! Tells a lack of space from damage, names its cause, and measures the free space where `df` cannot be believed.
//!
//! A file system may refuse a write although it reports free space: a user's quota is used up, or Btrfs has no room for
//! its metadata. So after a refusal, the free space is what a *trial* can really allocate.

use super::disk_size::{self, DiskSize};
use crate::limits::{FREE_INODES_MIN, SPACE_TRIAL_BYTES_MIN, SPACE_TRIAL_PAUSE};
use mechi_core::disk;
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Why a file system takes no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Its blocks are used up.
    Blocks,
    /// Its inodes are used up.
    Inodes,
    /// The user's or the project's quota is used up.
    Quota,
}

impl Cause {
    /// Why a call below `folder` has failed with `error`; `None` if not for lack of space.
    pub fn of(error: &io::Error, folder: &Path) -> Option<Self> {
        match error.kind() {
            ErrorKind::QuotaExceeded => Some(Self::Quota),
            _ if !disk::is_full(error) => None,
            _ if disk_size::size_of(folder).is_some_and(|size| size.lacks_inodes) => Some(Self::Inodes),
            _ => Some(Self::Blocks),
        }
    }

    /// Like [`Cause::of`], for the call at the root of `error`.
    pub fn behind(error: &anyhow::Error, folder: &Path) -> Option<Self> {
        error.chain().find_map(|link| Self::of(link.downcast_ref()?, folder))
    }

    /// Says what is wrong with `disk`, which is a phrase such as "the disk".
    pub fn describe(self, disk: &str) -> String {
        match self {
            Self::Blocks => format!("{disk} is almost full"),
            Self::Inodes => format!("{disk} has no free inodes"),
            Self::Quota => format!("the file system's quota on {disk} is used up"),
        }
    }
}

/// The file system of one folder.
pub(super) struct Volume {
    folder: PathBuf,
    /// `None` while the reported free space is believed.
    doubt: Mutex<Option<Doubt>>,
}

/// A refusal, and what is known since.
struct Doubt {
    cause: Cause,
    trial: Option<Trial>,
}

#[derive(Clone, Copy)]
struct Trial {
    at: Instant,
    granted_bytes: u64,
    /// The free space that the file system reported then.
    reported_bytes: u64,
}

impl Volume {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self { folder, doubt: Mutex::default() }
    }

    pub(super) fn size(&self) -> Option<DiskSize> {
        disk_size::size_of(&self.folder)
    }

    /// Notes a failed call. Returns its cause, if that is a lack of space.
    pub(super) fn note(&self, error: &io::Error) -> Option<Cause> {
        let cause = Cause::of(error, &self.folder)?;
        self.doubt(cause);
        Some(cause)
    }

    /// Makes the next measurement a trial.
    pub(super) fn doubt(&self, cause: Cause) {
        *self.doubt.lock() = Some(Doubt { cause, trial: None });
    }

    /// Forgets the last trial, after space was freed.
    pub(super) fn forget_trial(&self) {
        if let Some(doubt) = &mut *self.doubt.lock() {
            doubt.trial = None;
        }
    }

    /// What would limit a write now.
    pub(super) fn cause(&self) -> Cause {
        if self.size().is_some_and(|size| size.lacks_inodes) {
            return Cause::Inodes;
        }
        let doubted = self.doubt.lock().as_ref().map(|doubt| doubt.cause);
        doubted.filter(|cause| *cause == Cause::Quota).unwrap_or(Cause::Blocks)
    }

    /// The bytes that can be written, given the file system's present `size`; `None` if nothing limits them. A trial
    /// looks for no more than `ample_bytes`.
    pub(super) fn free_bytes(&self, size: Option<DiskSize>, ample_bytes: u64) -> Option<u64> {
        let reported = size.map(|size| if size.lacks_inodes { 0 } else { size.free });
        let mut guard = self.doubt.lock();
        let Some(doubt) = &mut *guard else { return reported };
        let reported_bytes = reported.unwrap_or(u64::MAX);

        if let Some(trial) = doubt.trial.filter(|trial| trial.at.elapsed() < SPACE_TRIAL_PAUSE) {
            return Some(trial.granted_bytes.saturating_sub(trial.reported_bytes.saturating_sub(reported_bytes)));
        }

        // A file takes some blocks in addition to its data.
        let wanted_bytes = ample_bytes.min(reported_bytes - reported_bytes / 8);
        let (granted_bytes, refusal) = try_to_allocate(&self.folder, wanted_bytes);
        match refusal {
            Some(cause) => doubt.cause = cause,
            // The report never shows how much of a quota is left.
            None if doubt.cause == Cause::Quota => {}
            None => {
                *guard = None;
                return reported;
            }
        }
        doubt.trial = Some(Trial { at: Instant::now(), granted_bytes, reported_bytes });
        Some(granted_bytes)
    }
}

/// Why the file system of `folder` refuses `bytes` and the files of a generation now, if it does.
pub fn refusal(folder: &Path, bytes: u64) -> Option<Cause> {
    try_to_allocate(folder, bytes).1
}

/// Returns how many of the `wanted_bytes` a new file in `folder` gets, and why it gets no more. The files have no name,
/// so not even a crash leaves them behind. Any other failure says nothing about space, and counts as a success.
fn try_to_allocate(folder: &Path, wanted_bytes: u64) -> (u64, Option<Cause>) {
    let files: io::Result<Vec<_>> = (0..FREE_INODES_MIN / 2).map(|_| tempfile::tempfile_in(folder)).collect();
    let files = match files {
        Ok(files) => files,
        Err(error) => return Cause::of(&error, folder).map_or((wanted_bytes, None), |cause| (0, Some(cause))),
    };

    let (mut bytes, mut refusal) = (wanted_bytes, None);
    while bytes >= SPACE_TRIAL_BYTES_MIN {
        let allocated = super::file::allocate(&files[0], 0, bytes);
        let Some(cause) = allocated.err().and_then(|error| Cause::of(&error, folder)) else { return (bytes, refusal) };
        refusal = Some(cause);
        bytes -= bytes / 4;
        // A failed allocation keeps what it has got. If that cannot be undone, the next one only succeeds earlier.
        let _ = files[0].set_len(0);
    }
    (0, refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AMPLE_BYTES: u64 = 1 << 20;

    fn free_after(kind: ErrorKind) -> (Option<Cause>, u64) {
        let folder = tempfile::tempdir().unwrap();
        let volume = Volume::new(folder.path().into());
        (volume.note(&kind.into()), volume.free_bytes(volume.size(), AMPLE_BYTES).unwrap())
    }

    #[test]
    fn after_a_refusal_for_a_quota_only_the_proven_space_counts() {
        assert_eq!(free_after(ErrorKind::QuotaExceeded), (Some(Cause::Quota), AMPLE_BYTES));
    }

    #[test]
    fn the_report_is_believed_after_a_trial_that_succeeds_and_after_other_errors() {
        for (kind, expected) in [(ErrorKind::StorageFull, Some(Cause::Blocks)), (ErrorKind::PermissionDenied, None)] {
            let (cause, free_bytes) = free_after(kind);
            assert!(cause == expected && free_bytes > AMPLE_BYTES, "{cause:?}, {free_bytes}");
        }
    }
}
