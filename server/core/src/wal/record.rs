//! The records of the WAL: entries, hard states, and facts that recovery needs.

use super::segment::Position;
use crate::entry::{Entry, EntryKind, HardState};
use crate::types::{Index, Term};
use bytes::Bytes;

/// One record of the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A raft entry. If the WAL has an entry of this index and another term, this one replaces it and all later ones.
    Entry(Entry),
    /// Term, vote and commit; the last one counts.
    HardState(HardState),
    /// There is a verified snapshot with this last entry. The WAL may begin after it, and does if it lacks this entry.
    Snapshot {
        /// Index of the last entry in the snapshot.
        index: Index,
        /// Its term.
        term: Term,
    },
    /// The process has started with this counter. Durable before any other batch contains the counter.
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

/// The first record of each segment: how the WAL goes on from an older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Start {
    /// The whole WAL is the WAL up to this place, followed by this segment. Segment 0 stands for the place before the first
    /// one.
    pub(super) base: Position,
    /// Bytes of this segment's file. They are durable before its first batch is written, so a shorter file was truncated. 0 in
    /// segments of version 1, which do not contain the length.
    pub(super) length: u64,
}

/// What a batch's payload holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Logged {
    /// The first record of a segment, and of no other batch.
    Start(Start),
    /// A record that the owner of the WAL has written.
    Record(Record),
}

/// Bytes in front of each record's body: type, kind, two reserved zeros, length.
const PREFIX_BYTES: usize = 8;

const ENTRY: u8 = 1;
const HARD_STATE: u8 = 2;
const SNAPSHOT: u8 = 3;
const BOOT: u8 = 4;
const CLEAN: u8 = 5;
const START: u8 = 6;

/// The version of the records. A reader refuses higher ones. Version 1 lacks the length of the segment.
pub(super) const FORMAT_VERSION: u64 = 2;

impl Record {
    /// The largest size of a record that is no entry.
    pub(super) const FIXED_BYTES: usize = PREFIX_BYTES + 24;

    /// Bytes that this record takes in a batch.
    pub fn encoded_bytes(&self) -> usize {
        PREFIX_BYTES
            + match self {
                Record::Entry(entry) => return Self::entry_bytes(entry),
                Record::HardState(_) => 24,
                Record::Snapshot { .. } => 16,
                Record::Boot { .. } | Record::Clean { .. } => 8,
            }
    }

    /// Bytes that an entry's record takes in a batch.
    pub(super) fn entry_bytes(entry: &Entry) -> usize {
        PREFIX_BYTES + 16 + entry.data.len()
    }

    /// Appends the record's bytes to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Entry(entry) => {
                let kind = match entry.kind {
                    EntryKind::Normal => 0,
                    EntryKind::ConfChange => 1,
                    EntryKind::ConfChangeV2 => 2,
                };
                prefix(out, ENTRY, kind, 16 + entry.data.len());
                numbers(out, &[entry.index, entry.term]);
                out.extend_from_slice(&entry.data);
            }
            Record::HardState(state) => fixed(out, HARD_STATE, &[state.term, state.vote, state.commit]),
            Record::Snapshot { index, term } => fixed(out, SNAPSHOT, &[*index, *term]),
            Record::Boot { counter } => fixed(out, BOOT, &[*counter]),
            Record::Clean { applied } => fixed(out, CLEAN, &[*applied]),
        }
    }
}

impl Start {
    /// Bytes that a start takes in a batch.
    pub(super) const ENCODED_BYTES: usize = PREFIX_BYTES + 32;

    /// Appends the start's bytes to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        fixed(out, START, &[FORMAT_VERSION, self.base.segment, self.base.offset, self.length]);
    }
}

/// Decodes a payload with the right CRC; `None` if it contains anything that this version does not know.
pub(super) fn decode(mut payload: &[u8]) -> Option<Vec<Logged>> {
    let mut logged = Vec::new();
    while !payload.is_empty() {
        let (prefix, rest) = payload.split_at_checked(PREFIX_BYTES)?;
        let length = u32::from_le_bytes(prefix[4..].try_into().ok()?) as usize;
        let (body, rest) = rest.split_at_checked(length)?;
        payload = rest;
        logged.push(match prefix[0] {
            ENTRY => {
                let (fixed, data) = body.split_at_checked(16)?;
                let [index, term] = read(fixed)?;
                let kind = match prefix[1] {
                    0 => EntryKind::Normal,
                    1 => EntryKind::ConfChange,
                    2 => EntryKind::ConfChangeV2,
                    _ => return None,
                };
                // A copy, so that one entry does not keep the whole segment in memory.
                Logged::Record(Record::Entry(Entry { index, term, kind, data: Bytes::copy_from_slice(data) }))
            }
            HARD_STATE => {
                let [term, vote, commit] = read(body)?;
                Logged::Record(Record::HardState(HardState { term, vote, commit }))
            }
            SNAPSHOT => {
                let [index, term] = read(body)?;
                Logged::Record(Record::Snapshot { index, term })
            }
            BOOT => {
                let [counter] = read(body)?;
                Logged::Record(Record::Boot { counter })
            }
            CLEAN => {
                let [applied] = read(body)?;
                Logged::Record(Record::Clean { applied })
            }
            START => {
                let [version] = read(body.get(..8)?)?;
                let [segment, offset, length] = match version {
                    1 => {
                        let [segment, offset] = read(&body[8..])?;
                        [segment, offset, 0]
                    }
                    FORMAT_VERSION => read(&body[8..])?,
                    _ => return None,
                };
                Logged::Start(Start { base: Position { segment, offset }, length })
            }
            _ => return None,
        });
    }
    Some(logged)
}

fn prefix(out: &mut Vec<u8>, kind: u8, detail: u8, length: usize) {
    out.extend_from_slice(&[kind, detail, 0, 0]);
    out.extend_from_slice(&(length as u32).to_le_bytes());
}

fn numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

fn fixed(out: &mut Vec<u8>, kind: u8, values: &[u64]) {
    prefix(out, kind, 0, 8 * values.len());
    numbers(out, values);
}

fn read<const N: usize>(body: &[u8]) -> Option<[u64; N]> {
    if body.len() != 8 * N {
        return None;
    }
    let mut numbers = [0; N];
    for (number, bytes) in numbers.iter_mut().zip(body.chunks_exact(8)) {
        *number = u64::from_le_bytes(bytes.try_into().ok()?);
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conf::{Author, ConfChange, Step};
    use crate::disk::sim::SimDisk;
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
