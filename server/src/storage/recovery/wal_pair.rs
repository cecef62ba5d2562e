//! Ties a data directory to the WAL in `--wal-dir`, so that a member never starts with another member's WAL.
//!
//! Each of the two folders contains a file `pair`, whose content is a [`Tie`]: a random name that both files share, and
//! the path that the other folder had at the last start. The names decide whether the folders belong together. If the
//! names differ, the paths show whether the cause is a wrong flag or damage.
//!
//! A WAL inside the data directory needs no such file. It cannot be unmounted separately, and its [`wal_tag`]
//! distinguishes it from another member's WAL.

use super::unique_id::unique_name;
use super::{refusal, wal_tag};
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, WAL_DIR};
use anyhow::{Context, Result, bail};
use mechi_core::disk::{self, Disk, join};
use mechi_core::wal::inspect;
use std::io::ErrorKind;
use std::path::Path;

/// The file's name in both folders.
pub const FILE: &str = "pair";

/// The content of the file `pair`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tie {
    /// The random name, which only the two files of one pair share.
    name: String,
    /// The path of the other folder at the last start.
    pub other: String,
}

impl Tie {
    /// Reads the file `pair` in `dir`; `None` if there is none.
    pub fn read<D: Disk>(disk: &D, dir: &str) -> Result<Option<Self>> {
        let path = join(dir, FILE);
        let bytes = match disk::read(disk, &path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };

        let text = String::from_utf8_lossy(&bytes);
        let (name, other) =
            text.trim_end_matches('\n').split_once('\n').with_context(|| format!("{path} is damaged"))?;
        Ok(Some(Self { name: name.to_owned(), other: other.to_owned() }))
    }

    fn write(&self, disk: &RealDisk, dir: &str) -> Result<()> {
        let text = format!("{}\n{}\n", self.name, self.other);
        disk::write_atomic(disk, &join(dir, FILE), text.as_bytes()).context("tie the WAL to its data directory")
    }

    /// Whether the names differ in more than one character. One damaged byte cannot explain that, so the ties probably
    /// belong to different members.
    fn differs_beyond_damage(&self, other: &Self) -> bool {
        let pairs = self.name.chars().zip(other.name.chars());
        pairs.filter(|(one, other)| one != other).count() > 1
    }

    /// Whether the data directory at `data_path` and a WAL belong together, given their ties.
    pub fn fits(data_tie: Option<&Self>, wal_tie: Option<&Self>, data_path: &str) -> bool {
        match (data_tie, wal_tie) {
            (None, None) => true,
            (Some(data_tie), Some(wal_tie)) => data_tie.name == wal_tie.name,
            // The first start was interrupted after it had written the first of the two files.
            (None, Some(wal_tie)) => wal_tie.other == data_path,
            (Some(_), None) => false,
        }
    }

    /// Whether a mismatch of the ties may be caused by damage. If either tie names a folder other than these two, the
    /// cause is a wrong flag instead.
    pub fn may_be_damaged(data_tie: Option<&Self>, wal_tie: Option<&Self>, data_path: &str, wal_path: &str) -> bool {
        data_tie.is_none_or(|tie| tie.other == wal_path) && wal_tie.is_none_or(|tie| tie.other == data_path)
    }
}

/// Whether a folder holds a WAL; a missing folder does not.
pub fn has_log<D: Disk>(disk: &D, dir: &str) -> Result<bool> {
    match inspect::segments(disk, dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        segments => Ok(!segments?.is_empty()),
    }
}

/// Checks that the flags name the WAL that belongs to this data directory. The directory must already contain a member.
/// Writes nothing.
///
/// # Errors
///
/// A sentence that says where the WAL is, if that is known, and what to do.
pub fn check(disk: &RealDisk, member: u64) -> Result<()> {
    let folders = Folders { disk, member, data: real_path(disk.root()), wal: real_path(&disk.resolve(WAL_DIR)) };
    let data_tie = folders.read_tie(MEMBER_DIR)?;
    let has_wal = has_log(disk, WAL_DIR)?;

    // The member's real WAL may be inside the data directory. That is possible if `--wal-dir` contains no WAL, or if
    // the data directory was never tied to another folder.
    if !has_wal || data_tie.is_none() {
        folders.refuse_bypassed_wal()?;
    }
    if !has_wal {
        return folders.refuse_missing_wal(data_tie);
    }

    let wal_tie = folders.read_tie(WAL_DIR)?;
    if !Tie::fits(data_tie.as_ref(), wal_tie.as_ref(), &folders.data) {
        return folders.refuse_mismatch(data_tie, wal_tie);
    }
    folders.check_tag()
}

/// The two folders that the flags name.
struct Folders<'a> {
    disk: &'a RealDisk,
    member: u64,
    /// The absolute path of the data directory.
    data: String,
    /// The absolute path of the WAL's folder.
    wal: String,
}

impl Folders<'_> {
    fn read_tie(&self, dir: &str) -> Result<Option<Tie>> {
        Tie::read(self.disk, dir).map_err(|error| {
            let what = format!("read {}: {error:#}", self.disk.resolve(&join(dir, FILE)).display());
            let refuse = if error.is::<std::io::Error>() { refusal::unreadable } else { refusal::damaged };
            refuse(what, Some(self.member))
        })
    }

    /// Fails if the data directory holds a WAL, and `--wal-dir` names another folder.
    fn refuse_bypassed_wal(&self) -> Result<()> {
        let Self { disk, data, wal, .. } = self;
        let usual = real_path(&disk.root().join(WAL_DIR));
        if usual != *wal && has_log(&RealDisk::new(disk.root()), WAL_DIR)? {
            bail!(
                "the WAL of data directory {data} is in {usual}, and not in {wal}: start without --wal-dir, or move \
                 all of its files to {wal}"
            );
        }
        Ok(())
    }

    /// Fails with the likeliest reason why the WAL's folder holds no WAL.
    fn refuse_missing_wal(&self, data_tie: Option<Tie>) -> Result<()> {
        let Self { disk, data, wal, .. } = self;
        if let Some(Tie { other: last, .. }) = data_tie
            && last != *wal
        {
            bail!(
                "the WAL of data directory {data} was last in {last}, and is not in {wal}: start with \
                 --wal-dir={last}, or move all of its files to {wal}"
            );
        }

        let what = format!(
            "the WAL of data directory {data} is missing in {wal}: without its .wal files this member could vote twice \
             and forget what it acknowledged. If the WAL's disk is not mounted, mount it and start again; otherwise \
             the WAL is lost"
        );
        // If the WAL's folder still contains its file `pair`, its disk is mounted, and the WAL is really lost.
        let is_mounted = !disk.has_separate_wal_dir() || self.read_tie(WAL_DIR)?.is_some();
        let refuse = if is_mounted { refusal::damaged } else { refusal::doubtful };
        Err(refuse(what, Some(self.member)))
    }

    /// Fails with the likeliest reason why the ties do not fit.
    fn refuse_mismatch(&self, data_tie: Option<Tie>, wal_tie: Option<Tie>) -> Result<()> {
        let Self { data, wal, .. } = self;
        if Tie::may_be_damaged(data_tie.as_ref(), wal_tie.as_ref(), data, wal) {
            let what = format!(
                "the WAL in {wal} is not that of data directory {data}, or one of the files {data}/member/{FILE} and \
                 {wal}/{FILE} is damaged or missing. If the disk of another member is mounted, mount this member's and \
                 start again"
            );
            let is_foreign =
                data_tie.zip(wal_tie).is_some_and(|(data_tie, wal_tie)| data_tie.differs_beyond_damage(&wal_tie));
            let refuse = if is_foreign { refusal::doubtful } else { refusal::damaged };
            return Err(refuse(what, Some(self.member)));
        }

        let real_owner = wal_tie.map(|tie| format!(" but of {}", tie.other)).unwrap_or_default();
        let advice = match data_tie {
            Some(tie) if tie.other == *wal => "mount this member's own WAL there, or put it back".to_owned(),
            Some(tie) => format!("give the --wal-dir of its last start, {}", tie.other),
            None => "give the --wal-dir of its last start".to_owned(),
        };
        bail!(
            "the WAL in {wal} is not that of data directory {data}{real_owner}: with another's WAL this member could \
             vote twice and forget what it acknowledged; {advice}"
        )
    }

    fn check_tag(&self) -> Result<()> {
        let foreign = wal_tag::foreign_segment(self.disk, MEMBER_DIR, WAL_DIR)
            .map_err(|error| refusal::unreadable(error, Some(self.member)))?;
        let Some(segment) = foreign else { return Ok(()) };

        let Self { data, wal, .. } = self;
        let what = format!(
            "{wal}/{segment} is not of the WAL of data directory {data}, but of another member or cluster, or from \
             before a repair of this member: move it away, put this member's newest WAL back, and start again"
        );
        Err(refusal::doubtful(what, Some(self.member)))
    }
}

/// Ties an open WAL to its data directory: by the files `pair` if they are needed, and by the WAL's tag.
pub fn tie(disk: &RealDisk, is_first_start: bool) -> Result<()> {
    write_pair(disk, is_first_start)?;
    match wal_tag::write(disk) {
        // A member must be able to start on a full disk, so leave the tag to the next start.
        Err(error) if disk::is_full(&error) && !is_first_start => Ok(()),
        written => written.context("tie the WAL to its data directory"),
    }
}

/// Writes both files: with a new random name at the first start, later with the same name and the present paths.
fn write_pair(disk: &RealDisk, is_first_start: bool) -> Result<()> {
    let data_tie = Tie::read(disk, MEMBER_DIR)?;
    if data_tie.is_none() && !disk.has_separate_wal_dir() {
        return Ok(());
    }

    let name = match data_tie {
        Some(tie) if !is_first_start => tie.name,
        _ => unique_name(),
    };

    // Write the WAL's file first. After a crash between the two writes, `Tie::fits` accepts a tie that exists only in
    // the WAL's folder, but not one that exists only in the data directory.
    for (dir, other) in [(WAL_DIR, disk.root().to_owned()), (MEMBER_DIR, disk.resolve(WAL_DIR))] {
        let tie = Tie { name: name.clone(), other: real_path(&other) };
        if Tie::read(disk, dir)?.as_ref() != Some(&tie) {
            tie.write(disk, dir)?;
        }
    }
    Ok(())
}

/// The absolute path of a folder, without symbolic links.
pub fn real_path(folder: &Path) -> String {
    let absolute = folder.canonicalize().or_else(|_| std::path::absolute(folder));
    absolute.unwrap_or_else(|_| folder.to_owned()).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_fit_if_they_have_one_name_or_were_never_tied() {
        let tie = |name: &str, other: &str| Some(Tie { name: name.into(), other: other.into() });
        for (data, log, fits) in [
            (None, None, true),
            (tie("a", "/w"), tie("a", "/elsewhere"), true),
            (tie("a", "/w"), tie("b", "/d"), false),
            (tie("a", "/w"), None, false),
            (None, tie("a", "/d"), true),
            (None, tie("a", "/other"), false),
        ] {
            assert_eq!(Tie::fits(data.as_ref(), log.as_ref(), "/d"), fits, "{data:?} {log:?}");
        }
    }
}
