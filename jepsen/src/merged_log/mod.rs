//! Reconstructs what each revision changed, which shows what the operations of unknown outcome really did.
//!
//! After a run, `dump.rs` reads the WAL of each stopped member. This file merges their committed entries, and
//! `replay.rs` runs the entries in the checker's model of the store. etcd's robustness tests complete their histories
//! in the same way. If snapshots have replaced a part of the WALs, `witnessed.rs` takes the changes from watchers
//! instead.
//!
//! The result relies on the server's own reader of its WAL, which may have bugs. One run in ten is therefore first
//! judged without the merged log.

mod dump;
mod replay;
mod file;
mod witnessed;
mod unknown_outcomes;

pub use file::read;
pub use unknown_outcomes::settle_unknown_outcomes;
pub use witnessed::from_witnesses;

use crate::run_files::MERGED_LOG;
use anyhow::{Context, Result};
use dump::{Entry, MemberLog};
use mechi_checker::revision::Logged;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A member whose WAL can be read.
pub struct StoppedMember<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its data directory.
    pub data_dir: PathBuf,
}

/// The result of merging the members' WALs.
#[derive(Clone, Debug, PartialEq)]
pub struct Merged {
    /// The changes of the committed entries.
    pub replayed: Replayed,
    /// The last committed index.
    pub commit_index: u64,
    /// The places at which members have different committed entries.
    pub conflicts: Vec<String>,
}

/// The result of replaying the committed entries.
#[derive(Clone, Debug, PartialEq)]
pub enum Replayed {
    /// The changes of every revision.
    Complete(Vec<Logged>),
    /// A committed entry is missing from all members' WALs. The text names the entry.
    Gap(String),
}

/// Reads the members' WALs with the program `mechi`, merges and replays them, and writes [`MERGED_LOG`] into `dir`.
///
/// # Errors
///
/// Fails if a WAL cannot be dumped, or if the file cannot be written. A gap in the WALs is not an error.
pub fn merge(mechi: &Path, members: &[StoppedMember<'_>], dir: &Path) -> Result<()> {
    let mut logs = Vec::new();
    for StoppedMember { name, data_dir } in members {
        logs.push(dump::read(mechi, name, data_dir).with_context(|| format!("dump the log of {name}"))?);
    }
    file::write(&combine(&logs)?, &dir.join(MERGED_LOG))
}

fn combine(logs: &[MemberLog]) -> Result<Merged> {
    let mut committed: BTreeMap<u64, &Entry> = BTreeMap::new();
    let mut conflicts = Vec::new();
    for log in logs {
        for (index, entry) in log.entries.range(..=log.commit_index) {
            let first = *committed.entry(*index).or_insert(entry);
            if first.term != entry.term || first.batch != entry.batch {
                conflicts.push(format!(
                    "{} has entry {index} of term {} as committed, another member one of term {}",
                    log.name, entry.term, first.term
                ));
            }
        }
    }

    // Later entries count as committed if a majority has them, even if no member knew that before it stopped.
    let mut commit_index = logs.iter().map(|log| log.commit_index).max().unwrap_or(0);
    while let Some(entry) = entry_of_majority(logs, commit_index + 1) {
        commit_index += 1;
        committed.insert(commit_index, entry);
    }

    let replayed = match find_gap(&committed, commit_index) {
        Some(gap) => Replayed::Gap(gap),
        None => Replayed::Complete(replay::replay(&committed)?),
    };
    Ok(Merged { replayed, commit_index, conflicts })
}

/// The entry at `index` that a majority has. In raft, entries with the same index and term are equal.
fn entry_of_majority(logs: &[MemberLog], index: u64) -> Option<&Entry> {
    let entries: Vec<&Entry> = logs.iter().filter_map(|log| log.entries.get(&index)).collect();
    let copies = |term: u64| entries.iter().filter(|entry| entry.term == term).count();
    entries.iter().copied().find(|entry| copies(entry.term) > logs.len() / 2)
}

/// Describes the first committed entry that no member has.
fn find_gap(committed: &BTreeMap<u64, &Entry>, commit_index: u64) -> Option<String> {
    let missing = (1..=commit_index).find(|index| !committed.contains_key(index))?;
    if missing == 1 {
        let first = committed.keys().next().copied().unwrap_or(0);
        return Some(format!("no member's log has the entries before {first}: a snapshot replaced them"));
    }
    Some(format!("no member's log has entry {missing} of {commit_index}"))
}

#[cfg(test)]
mod tests;
