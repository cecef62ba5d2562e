//! A record with its revision, at three levels of detail, and their encodings (docs/reference/formats.md).
//!
//! An [`Entry`] is the whole record. A [`Head`] contains everything but the value, which suffices for the key index. A
//! [`Summary`] contains only the numbers from which checksums and sizes are computed.

use crate::types::Revision;
use crate::types::record::{Fields, Record, put_varint, read_varint};
use crate::types::stamp::Stamp;

/// One record of the database or of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision that wrote it.
    pub revision: Revision,
    /// Whether it deleted its key.
    pub tombstone: bool,
    /// The record. A tombstone's record contains only the key.
    pub record: Record,
    /// The author and time of the change.
    pub stamp: Stamp,
}

impl Entry {
    /// Makes an entry without a stamp.
    pub fn new(revision: Revision, tombstone: bool, record: Record) -> Self {
        Self { revision, tombstone, record, stamp: Stamp::default() }
    }

    /// Computes the entry's summary.
    pub fn summary(&self) -> Summary {
        let wire = self.record.wire();
        let wire_len = u32::try_from(wire.len()).expect("a record is far below 4 GiB");
        Summary { revision: self.revision, tombstone: self.tombstone, crc: crc32c::crc32c(wire), wire_len }
    }
}

/// The properties of a record from which checksums and sizes are computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The revision that wrote it.
    pub revision: Revision,
    /// Whether it deleted its key.
    pub tombstone: bool,
    /// CRC-32C of its wire form.
    pub crc: u32,
    /// Bytes of its wire form.
    pub wire_len: u32,
}

/// The part of a record that the key index needs: everything but the value.
#[derive(Clone, Debug)]
pub struct Head {
    /// The summary of the whole record.
    pub summary: Summary,
    /// The record, or its [stub](Record::stub).
    pub record: Record,
    /// The record's lease; 0 for none.
    pub lease: i64,
    /// The author and time of the change.
    pub stamp: Stamp,
}

impl From<Entry> for Head {
    fn from(entry: Entry) -> Self {
        let lease = entry.record.fields().map_or(0, |fields| fields.lease);
        Self { summary: entry.summary(), record: entry.record, lease, stamp: entry.stamp }
    }
}

impl Head {
    /// Drops the value.
    #[must_use]
    pub fn without_value(self) -> Self {
        // Only a well-formed put with the expected revision is reduced to a stub. A stub would hide the defect of a
        // malformed record, which the index must still be able to refuse.
        let main = self.summary.revision.main;
        let is_valid_put = self.record.fields().is_some_and(|fields| fields.mod_revision == main);
        if is_valid_put { Self { record: self.record.stub(), ..self } } else { self }
    }
}

/// Whether the entries in a payload have stamps. Database frames always include them; snapshot chunks may not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stamps {
    Included,
    Omitted,
}

/// An entry whose record is still in the payload.
pub(crate) struct Encoded<'a> {
    pub(crate) revision: Revision,
    tombstone: bool,
    stamp: Stamp,
    pub(crate) wire: &'a [u8],
}

impl Encoded<'_> {
    /// Copies the record out of the payload.
    pub(crate) fn entry(&self) -> Entry {
        let Self { revision, tombstone, stamp, wire } = *self;
        Entry { revision, tombstone, record: Record::from_wire(wire), stamp }
    }
}

/// Appends an entry to the payload of a frame or a chunk, with its revision relative to `base`.
pub(crate) fn encode_entry(base: Revision, entry: &Entry, stamps: Stamps, out: &mut Vec<u8>) {
    let wire = entry.record.wire();
    put_varint(out, (entry.revision.main - base.main) as u64);
    put_varint(out, u64::from(entry.revision.sub));
    put_varint(out, pack_length(wire.len() as u64, entry.tombstone));
    if stamps == Stamps::Included {
        out.extend_from_slice(&entry.stamp.to_bytes());
    }
    out.extend_from_slice(wire);
}

/// Decodes the entry at the offset `at`. Returns it with the offset of the next one, or `None` if it is malformed.
pub(crate) fn decode_entry(base: Revision, payload: &[u8], at: usize, stamps: Stamps) -> Option<(Encoded<'_>, usize)> {
    let mut input = Input { payload, at };
    let revision = input.revision(base)?;
    let (wire_len, tombstone) = unpack_length(input.number()?);
    let stamp = match stamps {
        Stamps::Included => Stamp::from_bytes(input.array()?),
        Stamps::Omitted => Stamp::default(),
    };
    let wire = input.bytes(wire_len)?;
    Some((Encoded { revision, tombstone, stamp, wire }, input.at))
}

/// Decodes the entries of a payload that may be damaged, up to the first malformed one.
pub(crate) fn decode_entries(base: Revision, payload: &[u8], stamps: Stamps) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut at = 0;
    while let Some((encoded, next)) = decode_entry(base, payload, at, stamps) {
        // A zeroed area would decode as a long run of empty records at revision `base`. Only the first entry can really
        // have that revision, so stop at any later one.
        let is_zeros = encoded.wire.is_empty() && encoded.revision == base;
        if is_zeros && at > 0 {
            break;
        }
        entries.push(encoded.entry());
        at = next;
    }
    entries
}

/// Precedes the frame number in a head. The heads of 0.4.0 have no such number, and begin with a revision, which is
/// never 0.
const FRAME_NUMBER_MARK: u8 = 0;

/// Appends the head of `entry` to the payload of a key frame. `frame_number` is that of its value frame in its run.
pub(super) fn encode_head(entry: &Entry, summary: Summary, frame_number: u8, out: &mut Vec<u8>) {
    let Summary { revision, tombstone, crc, wire_len } = summary;
    let Fields { key, create_revision, version, lease, .. } = entry.record.fields().unwrap_or_default();

    out.extend_from_slice(&[FRAME_NUMBER_MARK, frame_number]);
    put_varint(out, revision.main as u64);
    put_varint(out, u64::from(revision.sub));
    put_varint(out, pack_length(u64::from(wire_len), tombstone));
    put_varint(out, create_revision as u64);
    put_varint(out, version as u64);
    put_varint(out, lease as u64);
    put_varint(out, key.len() as u64);
    out.extend_from_slice(key);
    out.extend_from_slice(&entry.stamp.to_bytes());
    out.extend_from_slice(&crc.to_le_bytes());
}

/// Decodes the head at the offset `at`. Returns it with its frame number and the offset of the next one, or `None` if
/// it is malformed.
pub(super) fn decode_head(payload: &[u8], at: usize) -> Option<(Head, u8, usize)> {
    let (frame_number, at) = match payload.get(at..)? {
        [FRAME_NUMBER_MARK, frame_number, ..] => (*frame_number, at + 2),
        _ => (0, at),
    };
    let mut input = Input { payload, at };
    let revision = input.revision(Revision::default())?;
    let (wire_len, tombstone) = unpack_length(input.number()?);
    let create_revision = input.number()? as i64;
    let version = input.number()? as i64;
    let lease = input.number()? as i64;
    let key_len = input.number()?;
    let key = input.bytes(key_len)?;
    let stamp = Stamp::from_bytes(input.array()?);
    let crc = u32::from_le_bytes(input.array()?);

    let summary = Summary { revision, tombstone, crc, wire_len: u32::try_from(wire_len).ok()? };
    let record = Record::encode(&Fields { key, create_revision, version, ..Fields::default() });
    Some((Head { summary, record, lease, stamp }, frame_number, input.at))
}

/// The length of a record and its tombstone flag share one number. The flag is the lowest bit.
fn pack_length(wire_len: u64, tombstone: bool) -> u64 {
    (wire_len << 1) | u64::from(tombstone)
}

fn unpack_length(number: u64) -> (u64, bool) {
    (number >> 1, number & 1 == 1)
}

/// A cursor in a payload. Each method returns `None` if the payload ends too early, or a number is out of range.
struct Input<'a> {
    payload: &'a [u8],
    at: usize,
}

impl<'a> Input<'a> {
    fn number(&mut self) -> Option<u64> {
        let (number, next) = read_varint(self.payload, self.at)?;
        self.at = next;
        Some(number)
    }

    fn revision(&mut self, base: Revision) -> Option<Revision> {
        let distance = i64::try_from(self.number()?).ok()?;
        let sub = u32::try_from(self.number()?).ok()?;
        Some(Revision::new(base.main.checked_add(distance)?, sub))
    }

    fn bytes(&mut self, len: u64) -> Option<&'a [u8]> {
        let bytes = self.payload.get(self.at..)?.get(..usize::try_from(len).ok()?)?;
        self.at += bytes.len();
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N as u64)?.try_into().ok()
    }
}
