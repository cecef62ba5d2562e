//! The records of the WAL: entries, hard states, and facts that recovery needs.
//!
//! The payload of a batch is a sequence of records. Each has a prefix with its type and length, and a body of
//! little-endian numbers. In an entry, the data follows the numbers. docs/reference/formats.md has the byte tables.

use super::position::Position;
use crate::types::entry::{Entry, EntryKind, HardState};
use crate::types::{Index, Term};
use bytes::Bytes;

/// One record of the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A raft entry. If the WAL contains an entry with the same index but a different term, the new entry replaces that
    /// entry and all later ones.
    Entry(Entry),
    /// Raft's term, vote and commit index. Each such record supersedes the earlier ones.
    HardState(HardState),
    /// A verified snapshot exists up to the given entry, so the WAL need not keep the entries up to it. If the WAL does
    /// not contain that entry, the snapshot replaces the log.
    Snapshot {
        /// Index of the last entry in the snapshot.
        index: Index,
        /// Its term.
        term: Term,
    },
    /// A process has started with this boot counter. The record is durable before any other batch carries the counter.
    Boot {
        /// Counts this member's starts, from 1.
        counter: u64,
    },
    /// The process has closed its store and synced all its files. Valid until the next `Boot`.
    Clean {
        /// The applied index in the store.
        applied: Index,
    },
}

/// The first record of each segment. It links the segment to an older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Start {
    /// The WAL consists of the batches before this position, followed by this segment.
    pub(super) base: Position,
    /// The length of this segment's file, so that recovery notices a truncated file. It is 0 in segments of version 1.
    pub(super) length: u64,
}

/// A decoded record: either a [`Start`] or a [`Record`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Logged {
    /// Occurs only as the first record of a segment.
    Start(Start),
    /// A record that the owner of the WAL has written.
    Record(Record),
}

impl Logged {
    /// The entry, if this record is one.
    pub(super) fn entry(&self) -> Option<&Entry> {
        match self {
            Logged::Record(record) => record.entry(),
            Logged::Start(_) => None,
        }
    }
}

/// Bytes in front of each record's body: type, entry kind, two reserved zeros, length.
const PREFIX_BYTES: usize = 8;

/// Bytes of each number in a body.
const NUMBER_BYTES: usize = 8;

// The types of records.
const ENTRY: u8 = 1;
const HARD_STATE: u8 = 2;
const SNAPSHOT: u8 = 3;
const BOOT: u8 = 4;
const CLEAN: u8 = 5;
const START: u8 = 6;

/// The version of the records. A reader refuses higher ones. Version 1 lacks the length of the segment.
pub(super) const FORMAT_VERSION: u64 = 2;

impl Record {
    /// The largest size of a record that is not an entry.
    pub(super) const LARGEST_FIXED_BYTES: usize = PREFIX_BYTES + 3 * NUMBER_BYTES;

    /// Bytes that this record takes in a batch.
    pub fn encoded_bytes(&self) -> usize {
        match self {
            Record::Entry(entry) => Self::entry_bytes(entry),
            Record::HardState(_) => PREFIX_BYTES + 3 * NUMBER_BYTES,
            Record::Snapshot { .. } => PREFIX_BYTES + 2 * NUMBER_BYTES,
            Record::Boot { .. } | Record::Clean { .. } => PREFIX_BYTES + NUMBER_BYTES,
        }
    }

    /// Bytes that an entry's record takes in a batch.
    pub(super) fn entry_bytes(entry: &Entry) -> usize {
        PREFIX_BYTES + 2 * NUMBER_BYTES + entry.data.len()
    }

    /// The entry, if this record is one.
    pub(super) fn entry(&self) -> Option<&Entry> {
        match self {
            Record::Entry(entry) => Some(entry),
            _ => None,
        }
    }

    /// Appends the record's bytes to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Entry(entry) => encode_entry(out, entry),
            Record::HardState(state) => encode_fixed(out, HARD_STATE, &[state.term, state.vote, state.commit]),
            Record::Snapshot { index, term } => encode_fixed(out, SNAPSHOT, &[*index, *term]),
            Record::Boot { counter } => encode_fixed(out, BOOT, &[*counter]),
            Record::Clean { applied } => encode_fixed(out, CLEAN, &[*applied]),
        }
    }
}

impl Start {
    /// Bytes that this record takes in a batch.
    pub(super) const ENCODED_BYTES: usize = PREFIX_BYTES + 4 * NUMBER_BYTES;

    /// Appends the record's bytes to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        encode_fixed(out, START, &[FORMAT_VERSION, self.base.segment, self.base.offset, self.length]);
    }
}

fn encode_entry(out: &mut Vec<u8>, entry: &Entry) {
    let entry_kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    };
    put_prefix(out, ENTRY, entry_kind, 2 * NUMBER_BYTES + entry.data.len());
    put_numbers(out, &[entry.index, entry.term]);
    out.extend_from_slice(&entry.data);
}

/// Appends a record whose body has only numbers.
fn encode_fixed(out: &mut Vec<u8>, record_type: u8, numbers: &[u64]) {
    put_prefix(out, record_type, 0, NUMBER_BYTES * numbers.len());
    put_numbers(out, numbers);
}

fn put_prefix(out: &mut Vec<u8>, record_type: u8, entry_kind: u8, body_bytes: usize) {
    out.extend_from_slice(&[record_type, entry_kind, 0, 0]);
    out.extend_from_slice(&(body_bytes as u32).to_le_bytes());
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

/// Decodes a payload whose CRC is right. Returns `None` if it contains anything that this version does not know.
pub(super) fn decode(mut payload: &[u8]) -> Option<Vec<Logged>> {
    let mut records = Vec::new();
    while !payload.is_empty() {
        let (prefix, rest) = payload.split_first_chunk::<PREFIX_BYTES>()?;
        let [record_type, entry_kind, _, _, length @ ..] = *prefix;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(length) as usize)?;

        let logged = match record_type {
            START => Logged::Start(decode_start(body)?),
            ENTRY => Logged::Record(Record::Entry(decode_entry(entry_kind, body)?)),
            _ => Logged::Record(decode_fixed(record_type, body)?),
        };
        records.push(logged);
        payload = rest;
    }
    Some(records)
}

fn decode_start(body: &[u8]) -> Option<Start> {
    let (version, rest) = body.split_at_checked(NUMBER_BYTES)?;
    let [version] = read_numbers(version)?;
    match version {
        1 => read_numbers(rest).map(|[segment, offset]| Start { base: Position { segment, offset }, length: 0 }),
        FORMAT_VERSION => {
            read_numbers(rest).map(|[segment, offset, length]| Start { base: Position { segment, offset }, length })
        }
        _ => None,
    }
}

fn decode_entry(entry_kind: u8, body: &[u8]) -> Option<Entry> {
    let (numbers, data) = body.split_at_checked(2 * NUMBER_BYTES)?;
    let [index, term] = read_numbers(numbers)?;
    let kind = match entry_kind {
        0 => EntryKind::Normal,
        1 => EntryKind::ConfChange,
        2 => EntryKind::ConfChangeV2,
        _ => return None,
    };

    // The data is copied, so that one entry does not keep the whole segment in memory.
    Some(Entry { index, term, kind, data: Bytes::copy_from_slice(data) })
}

fn decode_fixed(record_type: u8, body: &[u8]) -> Option<Record> {
    match record_type {
        HARD_STATE => {
            read_numbers(body).map(|[term, vote, commit]| Record::HardState(HardState { term, vote, commit }))
        }
        SNAPSHOT => read_numbers(body).map(|[index, term]| Record::Snapshot { index, term }),
        BOOT => read_numbers(body).map(|[counter]| Record::Boot { counter }),
        CLEAN => read_numbers(body).map(|[applied]| Record::Clean { applied }),
        _ => None,
    }
}

/// Reads a `body` of exactly `N` numbers.
fn read_numbers<const N: usize>(body: &[u8]) -> Option<[u64; N]> {
    if body.len() != NUMBER_BYTES * N {
        return None;
    }

    let mut numbers = [0; N];
    for (number, bytes) in numbers.iter_mut().zip(body.as_chunks::<NUMBER_BYTES>().0) {
        *number = u64::from_le_bytes(*bytes);
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::membership::{Author, ConfChange, Step};
    use crate::raft::{decode_change, encode_change};
    use crate::types::MemberId;
    use crate::wal::{Wal, WalOptions};

    /// One entry of each kind. Mechi never writes the second kind.
    fn entries() -> [Entry; 3] {
        let author = Author { member: 7, boot: 2, id: 9 };
        let change = ConfChange { author, steps: vec![Step::Promote(MemberId(3)), Step::Learn(MemberId(7))] };
        let entry = |index, kind, data| Entry { index, term: 1, kind, data };
        [
            entry(1, EntryKind::Normal, Bytes::from_static(b"batch")),
            entry(2, EntryKind::ConfChange, Bytes::new()),
            entry(3, EntryKind::ConfChangeV2, encode_change(&change, 5)),
        ]
    }

    #[test]
    fn entry_kinds_have_fixed_numbers_on_disk() {
        for (entry, number) in entries().into_iter().zip(0..) {
            let (record, mut bytes) = (Record::Entry(entry), Vec::new());
            record.encode(&mut bytes);
            assert_eq!(bytes[..4], [ENTRY, number, 0, 0]);
            assert_eq!(decode(&bytes), Some(vec![Logged::Record(record)]));
            bytes[1] = 3;
            assert_eq!(decode(&bytes), None, "a kind of a later version");
        }
    }

    #[test]
    fn a_membership_change_survives_repeated_reopening_of_the_log() {
        let disk = SimDisk::new();
        let options = WalOptions { segment_bytes: 4096, reserve_segments: 0, ..WalOptions::default() };
        let (mut wal, _) = Wal::open(disk.clone(), "wal", options, None).unwrap();
        wal.append(&entries().map(Record::Entry)).unwrap();
        wal.sync().unwrap();
        drop(wal);
        for _ in 0..3 {
            // Each open copies what is not known to be durable.
            let (_, recovered) = Wal::open(disk.clone(), "wal", options, None).unwrap();
            assert_eq!(recovered.entries, entries());
        }
        let [.., change] = entries();
        assert_eq!(encode_change(&decode_change(&change).unwrap().unwrap(), 5), change.data);
    }
}
