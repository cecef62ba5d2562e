//! One record with its revision, whole or without its value, and the encodings of both (docs/reference/formats.md).

use crate::record::{Fields, Record, put_varint, read_varint};
use crate::stamp::Stamp;
use crate::types::Revision;

/// One record of the database or of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision that wrote it.
    pub revision: Revision,
    /// Whether it deleted its key.
    pub tombstone: bool,
    /// The record; of a tombstone only the key.
    pub record: Record,
    /// The author and time of the change.
    pub stamp: Stamp,
}

impl Entry {
    /// Makes an entry without a stamp.
    pub fn new(revision: Revision, tombstone: bool, record: Record) -> Self {
        Self { revision, tombstone, record, stamp: Stamp::default() }
    }

    /// The entry's numbers.
    pub fn summary(&self) -> Summary {
        let wire = self.record.wire();
        let wire_len = u32::try_from(wire.len()).expect("a record is far below 4 GiB");
        Summary { revision: self.revision, tombstone: self.tombstone, crc: crc32c::crc32c(wire), wire_len }
    }
}

/// What sums and sizes need of a record.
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

/// What the index needs of a record.
#[derive(Clone, Debug)]
pub struct Head {
    /// The numbers of the whole record.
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
        // The index refuses a malformed record, or one of another revision.
        let is_put = self.record.fields().is_some_and(|fields| fields.mod_revision == { self.summary.revision.main });
        Self { record: if is_put { self.record.stub() } else { self.record }, ..self }
    }
}

/// An encoded entry, borrowed.
pub(crate) struct Encoded<'a> {
    pub(crate) revision: Revision,
    tombstone: bool,
    stamp: Stamp,
    wire: &'a [u8],
}

impl Encoded<'_> {
    /// Copies the record.
    pub(crate) fn entry(&self) -> Entry {
        let Self { revision, tombstone, stamp, wire } = *self;
        Entry { revision, tombstone, record: Record::from_wire(wire), stamp }
    }
}

/// Appends one record to the payload of a frame or a chunk, with its revision relative to `base`.
pub(crate) fn encode_entry(base: Revision, entry: &Entry, is_stamped: bool, out: &mut Vec<u8>) {
    put_varint(out, (entry.revision.main - base.main) as u64);
    put_varint(out, u64::from(entry.revision.sub));
    put_varint(out, (entry.record.wire().len() as u64) << 1 | u64::from(entry.tombstone));
    if is_stamped {
        out.extend_from_slice(&entry.stamp.to_bytes());
    }
    out.extend_from_slice(entry.record.wire());
}

/// Reads the record at `at`; returns it with the place of the next one, or `None` if there is no valid record.
pub(crate) fn decode_entry(
    base: Revision,
    payload: &[u8],
    at: usize,
    is_stamped: bool,
) -> Option<(Encoded<'_>, usize)> {
    let mut input = Input { payload, at };
    let (revision, length) = (input.revision(base)?, input.number()?);
    let stamp = if is_stamped { Stamp::from_bytes(input.array()?) } else { Stamp::default() };
    let wire = input.bytes(length >> 1)?;
    Some((Encoded { revision, tombstone: length & 1 == 1, stamp, wire }, input.at))
}

/// Reads records up to the first place that holds none.
pub(crate) fn decode_entries(base: Revision, payload: &[u8], is_stamped: bool) -> Vec<Entry> {
    let (mut entries, mut at) = (Vec::new(), 0);
    // Zeros would read as any number of empty records.
    let is_new = |(found, _): &(Encoded<'_>, usize)| !found.wire.is_empty() || found.revision != base;
    while let Some((found, next)) = decode_entry(base, payload, at, is_stamped).filter(|found| at == 0 || is_new(found))
    {
        entries.push(found.entry());
        at = next;
    }
    entries
}

/// Appends the head of `entry` to the payload of a key frame.
pub(super) fn encode_head(entry: &Entry, out: &mut Vec<u8>) {
    let Summary { revision, tombstone, crc, wire_len } = entry.summary();
    let Fields { key, create_revision, version, lease, .. } = entry.record.fields().unwrap_or_default();
    let length = u64::from(wire_len) << 1 | u64::from(tombstone);
    put_varint(out, revision.main as u64);
    for number in [revision.sub.into(), length, create_revision as u64, version as u64, lease as u64, key.len() as u64]
    {
        put_varint(out, number);
    }
    out.extend_from_slice(key);
    out.extend_from_slice(&entry.stamp.to_bytes());
    out.extend_from_slice(&crc.to_le_bytes());
}

/// Reads the head at `at`; returns it with the place of the next one, or `None` if there is no valid head.
pub(super) fn decode_head(payload: &[u8], at: usize) -> Option<(Head, usize)> {
    let mut input = Input { payload, at };
    let (revision, length) = (input.revision(Revision::default())?, input.number()?);
    let (create_revision, version, lease) = (input.number()? as i64, input.number()? as i64, input.number()? as i64);
    let key_len = input.number()?;
    let record = Record::encode(&Fields { key: input.bytes(key_len)?, create_revision, version, ..Fields::default() });
    let (stamp, crc) = (Stamp::from_bytes(input.array()?), u32::from_le_bytes(input.array()?));
    let summary = Summary { revision, tombstone: length & 1 == 1, crc, wire_len: u32::try_from(length >> 1).ok()? };
    Some((Head { summary, record, lease, stamp }, input.at))
}

/// A place in a payload.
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
        let main = base.main.checked_add(i64::try_from(self.number()?).ok()?)?;
        Some(Revision::new(main, u32::try_from(self.number()?).ok()?))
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
