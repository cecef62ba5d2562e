//! Ties a data directory to its WAL when that is in the folder of `--wal-dir`, so that neither is ever used with the other half
//! of another member.
//!
//! Both folders then hold a file `pair` with the same random name and with the path of the other folder at the last start. A
//! WAL in the data directory needs no such file: it cannot be unmounted, and its [`wal_tag`] tells it from another
//! member's.

use super::{WAL_DIR, folder, refusal, wal_tag};
use crate::storage::disk::RealDisk;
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
    /// The random name; both halves have the same one, and no others do.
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

    /// Whether the names differ as two random ones do, in more than one byte.
    fn is_unlike(&self, other: &Self) -> bool {
        let pairs = self.name.chars().zip(other.name.chars());
        pairs.filter(|(one, other)| one != other).count() > 1
    }

    /// Whether both halves belong together; `here` is the path of the data directory.
    pub fn fits(data: Option<&Self>, log: Option<&Self>, here: &str) -> bool {
        match (data, log) {
            (None, None) => true,
            (Some(data), Some(log)) => data.name == log.name,
            // The first start was interrupted after it had written the first of the two files.
            (None, Some(log)) => log.other == here,
            (Some(_), None) => false,
        }
    }

    /// Whether a half that does not fit may be damaged, since no file names another place than the `data` directory and the
    /// folder of the `log`.
    pub fn may_be_damaged(of_data: Option<&Self>, of_log: Option<&Self>, data: &str, log: &str) -> bool {
        of_data.is_none_or(|tie| tie.other == log) && of_log.is_none_or(|tie| tie.other == data)
    }
}

/// Whether a folder holds a WAL; a missing folder does not.
pub fn has_log<D: Disk>(disk: &D, dir: &str) -> Result<bool> {
    match inspect::segments(disk, dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        segments => Ok(!segments?.is_empty()),
    }
}

/// Checks that the log is in the folder that the flags name, and belongs to this data directory, which is not empty. Writes
/// nothing.
///
/// - Errors: a sentence that says where the WAL is, if that is known, and what to do.
pub fn check(disk: &RealDisk, member: u64) -> Result<()> {
    let read = |dir: &str| {
        Tie::read(disk, dir).map_err(|error| {
            let what = format!("read {}: {error:#}", disk.resolve(&join(dir, FILE)).display());
            let refuse = if error.is::<std::io::Error>() { refusal::unreadable } else { refusal::damaged };
            refuse(what, Some(member))
        })
    };
    let (data, log) = (place(disk.root()), place(&disk.resolve(WAL_DIR)));
    let own = read("member")?;
    let is_there = has_log(disk, WAL_DIR)?;
    let usual = place(&disk.root().join(WAL_DIR));
    // Without a file `pair` the WAL is in the data directory, whatever is in the folder that the flag names.
    if usual != log && !(is_there && own.is_some()) && has_log(&RealDisk::new(disk.root()), WAL_DIR)? {
        bail!(
            "the WAL of data directory {data} is in {usual}, and not in {log}: start without --wal-dir, or move all of its \
             files to {log}"
        );
    }
    if !is_there {
        if let Some(tie) = own.filter(|tie| tie.other != log) {
            let last = tie.other;
            bail!(
                "the WAL of data directory {data} was last in {last}, and is not in {log}: start with --wal-dir={last}, or \
                 move all of its files to {log}"
            );
        }
        let what = format!(
            "the WAL of data directory {data} is missing in {log}: without its .wal files this member could vote twice and \
             forget what it acknowledged. If the WAL's disk is not mounted, mount it and start again; otherwise the WAL is lost"
        );
        // The WAL's own disk is mounted if its half of the pair is there.
        let is_mounted = !disk.has_log_elsewhere() || read(WAL_DIR)?.is_some();
        return Err(if is_mounted { refusal::damaged } else { refusal::doubtful }(what, Some(member)));
    }
    let its = read(WAL_DIR)?;
    if Tie::fits(own.as_ref(), its.as_ref(), &data) {
        if wal_tag::differ(disk, "member", WAL_DIR) {
            let what = format!(
                "the WAL in {log} is not that of data directory {data}, but of another member or cluster: put this \
                 member's own WAL back and start again"
            );
            return Err(refusal::doubtful(what, Some(member)));
        }
        return Ok(());
    }
    if Tie::may_be_damaged(own.as_ref(), its.as_ref(), &data, &log) {
        let what = format!(
            "the WAL in {log} is not that of data directory {data}, or one of the files {data}/member/{FILE} and {log}/{FILE} \
             is damaged or missing. If the disk of another member is mounted, mount this member's and start again"
        );
        let is_foreign = own.zip(its).is_some_and(|(own, its)| own.is_unlike(&its));
        return Err(if is_foreign { refusal::doubtful } else { refusal::damaged }(what, Some(member)));
    }
    bail!(
        "the WAL in {log} is not that of data directory {data}{}: with another's WAL this member could vote twice and \
         forget what it acknowledged; give the --wal-dir of its last start{}",
        its.map(|tie| format!(" but of {}", tie.other)).unwrap_or_default(),
        own.map(|tie| format!(", {}", tie.other)).unwrap_or_default(),
    )
}

/// Ties an open WAL to its data directory: by the files `pair` if they are needed, and by the tags.
pub fn tie(disk: &RealDisk, is_first_start: bool) -> Result<()> {
    write_pair(disk, is_first_start)?;
    match wal_tag::write(disk, is_first_start) {
        // A member must start on a full disk. The next start tries again.
        Err(error) if disk::is_full(&error) && !is_first_start => Ok(()),
        written => written.context("tie the WAL to its data directory"),
    }
}

/// Writes both files: with a new random name at the first start, later with the same name and the present paths.
fn write_pair(disk: &RealDisk, is_first_start: bool) -> Result<()> {
    let own = Tie::read(disk, "member")?;
    if own.is_none() && !disk.has_log_elsewhere() {
        return Ok(());
    }
    let name = own.filter(|_| !is_first_start).map_or_else(folder::unique_name, |tie| tie.name);
    // The WAL's file is written first: see `Tie::fits`.
    for (dir, other) in [(WAL_DIR, disk.root().to_owned()), ("member", disk.resolve(WAL_DIR))] {
        let tie = Tie { name: name.clone(), other: place(&other) };
        if Tie::read(disk, dir)?.as_ref() != Some(&tie) {
            tie.write(disk, dir)?;
        }
    }
    Ok(())
}

/// The absolute path of a folder, without symbolic links.
pub fn place(folder: &Path) -> String {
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
