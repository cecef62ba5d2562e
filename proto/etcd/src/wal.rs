//! etcd's WAL: requests that a killed etcd had acknowledged, and not yet written to its database.
//!
//! A segment is a sequence of records, each behind 8 bytes (little-endian) with its length and its padding to a multiple
//! of 8. Each record's CRC covers the data of all records before it, over all segments. The newest segment is allocated
//! ahead, so zeros follow its last record; the others end with their last record.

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

/// The types of records.
const OWNER: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
/// The CRC so far; the first record of each segment.
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The bytes that etcd allocates for each segment.
pub const SEGMENT_BYTES: u64 = segment::FULL_BYTES as u64;

/// The term of the entries and the snapshot with which a restore begins a WAL. No leader has it.
pub const RESTORE_TERM: u64 = 1;

/// What a WAL says.
#[derive(Debug, Default, PartialEq)]
pub struct Wal {
    /// The member that wrote it.
    pub owner: Owner,
    /// The entries after the requested index, without a gap.
    pub entries: Vec<Entry>,
    /// Entries up to this index are known to be committed. Later ones may be, since etcd records this late.
    pub commit: u64,
    /// The member's current term.
    pub term: u64,
    /// The index from which it has every entry.
    pub first: u64,
    /// The index of the last entry, or of a snapshot that has replaced the entries.
    pub last: u64,
    /// Whether the cluster began with the data of a snapshot.
    pub is_restored: bool,
    /// The first index of each term, with that term; ascending.
    terms: Vec<(u64, u64)>,
    /// A snapshot that is not known to be committed yet.
    snapshot: Option<Snapshot>,
    /// Bytes of `entries`.
    bytes: u64,
}

/// Reads the WAL in a folder. It keeps the entries above the index `after`, and shows the others to `earlier` as they were
/// written, also those that a later leader has replaced.
///
/// - Errors: [`Error::Damaged`] with the segment, if a record is damaged that a crash cannot explain, or if entries or
///   segments are missing.
pub fn read(folder: &Path, after: u64, earlier: &mut dyn FnMut(&Entry)) -> Result<Wal, Error> {
    read_as(folder, after, Ending::Allocated, earlier)
}

/// How the newest segment must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// With the space that etcd allocates, which shows that a copy is complete.
    Allocated,
    /// Or right behind a record: etcd cuts it there at each start, and may be killed before it extends it again.
    AnyRecord,
}

/// Like [`read`], with a choice of the `ending`.
pub fn read_as(folder: &Path, after: u64, ending: Ending, earlier: &mut dyn FnMut(&Entry)) -> Result<Wal, Error> {
    read_from(folder, 0, after, ending, earlier)
}

/// Like [`read_as`], but skips the segments that end before the entry `from`, as if etcd had removed them.
pub fn read_from(
    folder: &Path,
    from: u64,
    after: u64,
    ending: Ending,
    earlier: &mut dyn FnMut(&Entry),
) -> Result<Wal, Error> {
    let mut segments = segments(folder)?;
    if from > 0 {
        segments.drain(..segments.iter().rposition(|segment| segment.first_index <= from).unwrap_or(0));
    }

    let Some(oldest) = segments.first() else { return Err(damaged!("it has no file *.wal")) };
    if let Some(pair) = segments.windows(2).find(|pair| pair[0].number.checked_add(1) != Some(pair[1].number)) {
        return Err(damaged!("the segment before {} is missing", pair[1].path.display()));
    }
    let last = oldest.first_index.saturating_sub(1);
    let (mut wal, mut sum) = (Wal { first: last + 1, last, ..Wal::default() }, None);
    for (place, Segment { path, .. }) in segments.iter().enumerate() {
        let mut has_owner = false;
        let read = segment::read(path, (place + 1 == segments.len()).then_some(ending), &mut sum, &mut |record| {
            has_owner |= record.r#type == OWNER;
            wal.take(record, after, earlier)
        });
        read.map_err(|why| damaged!("{}: {why}", path.display()))?;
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

/// The member that writes the WAL in a folder.
pub fn owner(folder: &Path) -> Result<Owner, Error> {
    let newest = segments(folder)?.pop().ok_or_else(|| damaged!("it has no file *.wal"))?;
    let mut owner = None;
    let read = segment::read(&newest.path, Some(Ending::AnyRecord), &mut None, &mut |record| {
        owner = owner.or_else(|| Owner::decode(record.data).ok().filter(|_| record.r#type == OWNER));
        Ok(())
    });
    // It is among the first records, and a running etcd may be writing the last.
    owner.ok_or_else(|| read.err().unwrap_or_else(|| damaged!("its first records are missing")))
}

/// Whether a folder holds a segment.
pub fn is_in(folder: &Path) -> Result<bool, Error> {
    Ok(!segments(folder)?.is_empty())
}

/// A file named `<number>-<first index>.wal`, both hexadecimal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    number: u64,
    first_index: u64,
    path: PathBuf,
}

/// Lists the segments in their order.
fn segments(folder: &Path) -> Result<Vec<Segment>, Error> {
    let numbers = |path: &Path| {
        let (number, index) = path.file_name()?.to_str()?.strip_suffix(".wal")?.split_once('-')?;
        Some((u64::from_str_radix(number, 16).ok()?, u64::from_str_radix(index, 16).ok()?))
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        found.extend(numbers(&path).map(|(number, first_index)| Segment { number, first_index, path }));
        if found.len() > SEGMENTS_MAX {
            return Err(damaged!("it has more than {SEGMENTS_MAX} segments"));
        }
    }
    found.sort_unstable();
    Ok(found)
}

impl Wal {
    /// The term of the entry at `index`; `None` if the WAL does not say.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let begun = self.terms.partition_point(|(first, _)| *first <= index);
        self.terms[..begun].last().map(|(_, term)| *term).filter(|_| index <= self.last)
    }

    fn take(&mut self, record: Record, after: u64, earlier: &mut dyn FnMut(&Entry)) -> Result<(), Error> {
        let malformed = |why: prost::DecodeError| damaged!("{why}");
        match record.r#type {
            OWNER => {
                let owner = Owner::decode(record.data).map_err(malformed)?;
                if self.owner != Owner::default() && self.owner != owner {
                    return Err(damaged!("another member wrote it than the segments before"));
                }
                self.owner = owner;
            }
            ENTRY => self.append(Entry::decode(record.data).map_err(malformed)?, after, earlier)?,
            HARD_STATE => {
                let state = HardState::decode(record.data).map_err(malformed)?;
                (self.term, self.commit) = (state.term, state.commit);
            }
            SNAPSHOT => {
                let snapshot = Snapshot::decode(record.data).map_err(malformed)?;
                self.is_restored |= snapshot.term == RESTORE_TERM;
                self.snapshot = Some(snapshot);
            }
            CRC => {}
            other => return Err(damaged!("its type {other} is not known")),
        }
        self.install_if(|index, commit| index <= commit);
        Ok(())
    }

    fn append(&mut self, entry: Entry, after: u64, earlier: &mut dyn FnMut(&Entry)) -> Result<(), Error> {
        let Some(before) = entry.index.checked_sub(1) else { return Err(damaged!("no entry has the index 0")) };
        self.install_if(|index, _| index == before);
        if before > self.last || entry.index < self.first {
            self.begin_at(entry.index);
        }
        // An entry of a later leader replaces the one at its index and all behind it.
        self.terms.truncate(self.terms.partition_point(|(first, _)| *first <= before));
        let kept = self.entries.partition_point(|kept| kept.index <= before);
        self.bytes -= self.entries.drain(kept..).map(|replaced| bytes(&replaced)).sum::<u64>();
        if self.terms.last().is_none_or(|(_, term)| *term != entry.term) {
            self.terms.push((entry.index, entry.term));
        }
        self.last = entry.index;
        if entry.index <= after {
            earlier(&entry);
            return Ok(());
        }
        self.bytes += bytes(&entry);
        self.entries.push(entry);
        if self.bytes > TAIL_BYTES_MAX {
            return Err(damaged!("the database lacks more than {TAIL_BYTES_MAX} bytes of entries"));
        }
        Ok(())
    }

    /// Lets the last snapshot take effect, if `is_due` says so of its index and the commit index. One that does not match the
    /// entries came from the leader, and replaces them.
    fn install_if(&mut self, is_due: impl Fn(u64, u64) -> bool) {
        let commit = self.commit;
        let Some(Snapshot { index, term }) = self.snapshot.take_if(|snapshot| is_due(snapshot.index, commit)) else {
            return;
        };
        if index > self.last || self.term_at(index).is_some_and(|own| own != term) {
            self.begin_at(index.saturating_add(1));
            self.terms.push((index, term));
        }
    }

    /// Forgets all entries; the next one is `first`.
    fn begin_at(&mut self, first: u64) {
        (self.first, self.last, self.bytes) = (first, first - 1, 0);
        self.entries.clear();
        self.terms.clear();
    }
}

/// The memory that an entry takes.
fn bytes(entry: &Entry) -> u64 {
    (size_of::<Entry>() + entry.data.len()) as u64
}
