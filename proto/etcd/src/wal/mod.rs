//! Reads etcd's WAL. If etcd was killed, the WAL may contain acknowledged requests that are not in its database yet.
//!
//! A segment file is a sequence of records. Each record has an 8-byte little-endian prefix that encodes its length and
//! its padding to a multiple of 8. A record's CRC is cumulative: it covers the data of all records so far, across
//! segments. The newest segment is preallocated, so zeros follow its last record. Older segments have no such tail.
//!
//! The files are append-only, but the raft log is not: a later leader may overwrite its last entries, or replace it
//! with a snapshot. The reader therefore replays the records in order, and returns the resulting log as a [`Wal`].
//!
//! Invariant: that log has no gap from [`Wal::first`] to [`Wal::last`].

mod segment;
#[cfg(test)]
mod tests;

use crate::limits::{SEGMENTS_MAX, TAIL_BYTES_MAX};
use crate::{Error, damaged};
use mechi_proto::etcdfilepb::{Entry, HardState, Owner, Record, Snapshot};
use prost::Message;
use std::fs;
use std::path::{Path, PathBuf};

/// The type of an entry that holds a request.
pub const REQUEST: i32 = 0;

/// The type of an entry that changes the members.
pub const CONF_CHANGE: i32 = 1;

// The types of records.
const OWNER: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
/// The CRC so far; the first record of each segment.
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The bytes that etcd allocates for each segment.
pub const SEGMENT_BYTES: u64 = segment::FULL_BYTES as u64;

/// When etcd restores a snapshot, it starts the new WAL at this term. Elected leaders always have a higher term.
pub const RESTORE_TERM: u64 = 1;

/// The raft log and state that result from replaying a WAL.
#[derive(Debug, Default, PartialEq)]
pub struct Wal {
    /// The member that wrote it.
    pub owner: Owner,
    /// The entries after the requested index, without a gap.
    pub entries: Vec<Entry>,
    /// The recorded commit index. Later entries may be committed too, since etcd records this index with a delay.
    pub commit: u64,
    /// The member's current term.
    pub term: u64,
    /// The first index of the log. The WAL contains every entry from here to `last`.
    pub first: u64,
    /// The index of the last entry, or of a snapshot that has replaced the entries.
    pub last: u64,
    /// Whether the cluster began with the data of a snapshot.
    pub is_restored: bool,
    /// Where each term begins, in ascending order.
    term_starts: Vec<TermStart>,
    /// A snapshot that is not known to be committed yet.
    pending_snapshot: Option<Snapshot>,
    /// The memory that `entries` take.
    entries_bytes: u64,
}

/// The first known log index of a term.
#[derive(Debug, PartialEq)]
struct TermStart {
    index: u64,
    term: u64,
}

/// Reads the WAL in a folder, and keeps the entries above the index `after`.
///
/// The other entries are passed to `on_earlier_entry` in the order of their records, even those that a later leader
/// replaced.
///
/// # Errors
///
/// [`Error::Damaged`] if entries or segments are missing, or if a record has damage that no crash explains.
pub fn read(folder: &Path, after: u64, on_earlier_entry: &mut dyn FnMut(&Entry)) -> Result<Wal, Error> {
    read_as(folder, after, Ending::Allocated, on_earlier_entry)
}

/// How the newest segment must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// With the unused space that etcd preallocates. Its presence shows that the file is not a truncated copy.
    Allocated,
    /// With the preallocated space, or directly after a record. On each start, etcd truncates the segment after its
    /// last record, and it may be killed before it extends the file again.
    AnyRecord,
}

/// Like [`read`], with a choice of the `ending`.
pub fn read_as(
    folder: &Path,
    after: u64,
    ending: Ending,
    on_earlier_entry: &mut dyn FnMut(&Entry),
) -> Result<Wal, Error> {
    read_from(folder, 0, after, ending, on_earlier_entry)
}

/// Like [`read_as`], but skips the segments that end before the entry `from`, as if etcd had removed them.
pub fn read_from(
    folder: &Path,
    from: u64,
    after: u64,
    ending: Ending,
    on_earlier_entry: &mut dyn FnMut(&Entry),
) -> Result<Wal, Error> {
    let mut segments = list_segments(folder)?;
    if from > 0 {
        let skipped_count = segments.iter().rposition(|segment| segment.first_index <= from).unwrap_or(0);
        segments.drain(..skipped_count);
    }

    let Some(oldest) = segments.first() else { return Err(damaged!("it has no file *.wal")) };
    for pair in segments.windows(2) {
        if pair[0].number.checked_add(1) != Some(pair[1].number) {
            return Err(damaged!("the segment before {} is missing", pair[1].path.display()));
        }
    }

    let mut wal = Wal::default();
    wal.restart_at(oldest.first_index.max(1));
    let mut crc = None;
    for (position, Segment { path, .. }) in segments.iter().enumerate() {
        let is_newest = position + 1 == segments.len();
        let segment_ending = if is_newest { Some(ending) } else { None };

        let mut has_owner = false;
        let replayed = segment::read(path, segment_ending, &mut crc, &mut |record| {
            has_owner |= record.r#type == OWNER;
            wal.replay(record, after, on_earlier_entry)
        });
        replayed.map_err(|error| damaged!("{}: {error}", path.display()))?;
        if !has_owner {
            return Err(damaged!("{}: its first records are missing", path.display()));
        }
    }

    if wal.last < wal.commit {
        return Err(damaged!("it ends at entry {}, but says that entry {} is committed", wal.last, wal.commit));
    }
    if wal.first - 1 > after {
        return Err(damaged!("the entries from {} to {} are missing", after + 1, wal.first - 1));
    }
    Ok(wal)
}

/// Returns the member that owns the WAL in a folder. This works even while etcd is running.
pub fn owner(folder: &Path) -> Result<Owner, Error> {
    let newest = list_segments(folder)?.pop().ok_or_else(|| damaged!("it has no file *.wal"))?;

    let mut owner = None;
    let result = segment::read(&newest.path, Some(Ending::AnyRecord), &mut None, &mut |record| {
        if owner.is_none() && record.r#type == OWNER {
            owner = Owner::decode(record.data).ok();
        }
        Ok(())
    });

    match (owner, result) {
        // The owner is among the first records. An error after it does not matter: etcd may be writing the last record.
        (Some(owner), _) => Ok(owner),
        (None, Err(error)) => Err(error),
        (None, Ok(())) => Err(damaged!("its first records are missing")),
    }
}

/// Whether a folder holds a segment.
pub fn is_in(folder: &Path) -> Result<bool, Error> {
    Ok(!list_segments(folder)?.is_empty())
}

/// A file named `<number>-<first index>.wal`, both hexadecimal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    number: u64,
    first_index: u64,
    path: PathBuf,
}

impl Segment {
    /// Parses a file's name; `None` if the file is no segment.
    fn from_path(path: PathBuf) -> Option<Self> {
        let (number, first_index) = path.file_name()?.to_str()?.strip_suffix(".wal")?.split_once('-')?;
        let number = u64::from_str_radix(number, 16).ok()?;
        let first_index = u64::from_str_radix(first_index, 16).ok()?;
        Some(Self { number, first_index, path })
    }
}

/// Lists the segments, the oldest first.
fn list_segments(folder: &Path) -> Result<Vec<Segment>, Error> {
    let mut segments = Vec::new();
    for entry in fs::read_dir(folder)? {
        if let Some(segment) = Segment::from_path(entry?.path()) {
            segments.push(segment);
        }
        if segments.len() > SEGMENTS_MAX {
            return Err(damaged!("it has more than {SEGMENTS_MAX} segments"));
        }
    }

    segments.sort_unstable();
    Ok(segments)
}

impl Wal {
    /// The term of the entry at `index`; `None` if the WAL does not say.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index > self.last {
            return None;
        }

        let begun_count = self.term_starts.partition_point(|start| start.index <= index);
        self.term_starts[..begun_count].last().map(|start| start.term)
    }

    /// Applies the next record.
    fn replay(&mut self, record: Record, after: u64, on_earlier_entry: &mut dyn FnMut(&Entry)) -> Result<(), Error> {
        let malformed = |error: prost::DecodeError| damaged!("{error}");
        match record.r#type {
            OWNER => {
                let owner = Owner::decode(record.data).map_err(malformed)?;
                if self.owner != Owner::default() && self.owner != owner {
                    return Err(damaged!("another member wrote it than the segments before"));
                }
                self.owner = owner;
            }
            ENTRY => self.append(Entry::decode(record.data).map_err(malformed)?, after, on_earlier_entry)?,
            HARD_STATE => {
                let state = HardState::decode(record.data).map_err(malformed)?;
                self.term = state.term;
                self.commit = state.commit;
            }
            SNAPSHOT => {
                let snapshot = Snapshot::decode(record.data).map_err(malformed)?;
                self.is_restored |= snapshot.term == RESTORE_TERM;
                self.pending_snapshot = Some(snapshot);
            }
            CRC => {}
            other => return Err(damaged!("its type {other} is not known")),
        }

        // Keep the snapshot pending until a hard state commits it, because etcd may have crashed between the two
        // records.
        if let Some(snapshot) = self.pending_snapshot.take_if(|snapshot| snapshot.index <= self.commit) {
            self.install(snapshot);
        }
        Ok(())
    }

    /// Appends an entry to the log. It is kept if its index is above `after`, and otherwise passed to
    /// `on_earlier_entry`.
    fn append(&mut self, entry: Entry, after: u64, on_earlier_entry: &mut dyn FnMut(&Entry)) -> Result<(), Error> {
        let Some(previous) = entry.index.checked_sub(1) else { return Err(damaged!("no entry has the index 0")) };

        // An entry right after a snapshot shows that the snapshot took effect.
        if let Some(snapshot) = self.pending_snapshot.take_if(|snapshot| snapshot.index == previous) {
            self.install(snapshot);
        }
        let is_connected = entry.index >= self.first && previous <= self.last;
        if !is_connected {
            self.restart_at(entry.index);
        }

        // An entry of a later leader replaces the one at its index, and all after it.
        self.truncate_after(previous);
        if self.term_starts.last().is_none_or(|start| start.term != entry.term) {
            self.term_starts.push(TermStart { index: entry.index, term: entry.term });
        }
        self.last = entry.index;

        if entry.index <= after {
            on_earlier_entry(&entry);
            return Ok(());
        }
        self.entries_bytes += memory_bytes(&entry);
        self.entries.push(entry);
        if self.entries_bytes > TAIL_BYTES_MAX {
            return Err(damaged!("the database lacks more than {TAIL_BYTES_MAX} bytes of entries"));
        }
        Ok(())
    }

    /// Applies a snapshot record. A snapshot that matches the log was taken by this member, and changes nothing.
    /// Otherwise it was received from the leader, and replaces the log.
    fn install(&mut self, snapshot: Snapshot) {
        let Snapshot { index, term } = snapshot;
        let replaces_log = index > self.last || self.term_at(index).is_some_and(|own_term| own_term != term);
        if replaces_log {
            self.restart_at(index.saturating_add(1));
            self.term_starts.push(TermStart { index, term });
        }
    }

    /// Forgets the entries and terms above `index`.
    fn truncate_after(&mut self, index: u64) {
        let term_count = self.term_starts.partition_point(|start| start.index <= index);
        self.term_starts.truncate(term_count);

        let entry_count = self.entries.partition_point(|entry| entry.index <= index);
        for replaced in self.entries.drain(entry_count..) {
            self.entries_bytes -= memory_bytes(&replaced);
        }
    }

    /// Forgets the whole log. The next entry has the index `first`.
    fn restart_at(&mut self, first: u64) {
        self.first = first;
        self.last = first - 1;
        self.entries.clear();
        self.entries_bytes = 0;
        self.term_starts.clear();
    }
}

/// The memory that an entry takes.
fn memory_bytes(entry: &Entry) -> u64 {
    (size_of::<Entry>() + entry.data.len()) as u64
}
