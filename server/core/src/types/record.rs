//! One version of a key, in the wire form of `mvccpb.KeyValue`.
//!
//! Memory, the database, snapshots and responses all hold a version in this one form. It is encoded once, when it is
//! written. A range or a watch event then copies the bytes, and etcd's hashes are computed over them.

use crate::types::shared_bytes::Shared;
use bytes::Bytes;
use std::fmt;

// The protobuf tags of `mvccpb.KeyValue`: the field's number, then 0 for a varint or 2 for bytes with a length.
const KEY: u8 = 1 << 3 | 2;
const CREATE_REVISION: u8 = 2 << 3;
const MOD_REVISION: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = 5 << 3 | 2;
const LEASE: u8 = 6 << 3;

/// The bytes of one `mvccpb.KeyValue`, canonically encoded: the fields ascend, and those that are zero are left out.
///
/// A record has its own allocation, and is never a slice of a request or an entry, so it keeps no other memory alive.
/// The key comes first in the encoding, and the index compares it in place. A tombstone contains only the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Record {
    wire: Shared,
}

/// The fields of a [`Record`], borrowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fields<'a> {
    /// The key; never empty in a valid record, but an etcd restore may leave an empty one behind.
    pub key: &'a [u8],
    /// The revision of the put that last created the key; 0 in a tombstone.
    pub create_revision: i64,
    /// The revision of this change; 0 in a tombstone, whose revision is stored beside the record.
    pub mod_revision: i64,
    /// The number of puts since the key was last created, including the put that created it; 0 in a tombstone.
    pub version: i64,
    /// The value.
    pub value: &'a [u8],
    /// The lease it is attached to, 0 for none.
    pub lease: i64,
}

impl<'a> Fields<'a> {
    /// Decodes a record's wire form; `None` if the bytes are not a `mvccpb.KeyValue`.
    pub fn decode(wire: &'a [u8]) -> Option<Self> {
        let mut fields = Self::default();
        let mut rest = wire;
        while !rest.is_empty() {
            // Every field begins with two varints: its tag, and then its integer value or the length of its bytes.
            let (tag, number_offset) = read_varint(rest, 0)?;
            let (number, end) = read_varint(rest, number_offset)?;
            rest = &rest[end..];

            match u8::try_from(tag).ok()? {
                KEY => fields.key = take_bytes(&mut rest, number)?,
                CREATE_REVISION => fields.create_revision = number as i64,
                MOD_REVISION => fields.mod_revision = number as i64,
                VERSION => fields.version = number as i64,
                VALUE => fields.value = take_bytes(&mut rest, number)?,
                LEASE => fields.lease = number as i64,
                _ => return None,
            }
        }
        Some(fields)
    }

    /// The length of their encoding.
    pub fn wire_len(&self) -> usize {
        let number_len = |number: i64| match number {
            0 => 0,
            _ => 1 + prost::encoding::encoded_len_varint(number as u64),
        };
        let bytes_len = |bytes: &[u8]| number_len(bytes.len() as i64) + bytes.len();

        bytes_len(self.key)
            + number_len(self.create_revision)
            + number_len(self.mod_revision)
            + number_len(self.version)
            + bytes_len(self.value)
            + number_len(self.lease)
    }
}

impl Record {
    /// Encodes `fields`. The result equals etcd's encoding byte for byte.
    pub fn encode(fields: &Fields<'_>) -> Self {
        // The numbers around the key and the value are encoded on the stack, so that the record is allocated and copied
        // only once.
        let mut before_key = Varints::default();
        before_key.push(KEY, fields.key.len() as i64);

        let mut before_value = Varints::default();
        before_value.push(CREATE_REVISION, fields.create_revision);
        before_value.push(MOD_REVISION, fields.mod_revision);
        before_value.push(VERSION, fields.version);
        before_value.push(VALUE, fields.value.len() as i64);

        let mut after_value = Varints::default();
        after_value.push(LEASE, fields.lease);

        let parts = [before_key.bytes(), fields.key, before_value.bytes(), fields.value, after_value.bytes()];
        Self { wire: Shared::concat(&parts) }
    }

    /// Encodes a record that holds the key alone, such as a tombstone.
    pub fn key_only(key: &[u8]) -> Self {
        Self::encode(&Fields { key, ..Fields::default() })
    }

    /// What stays in memory when the value is evicted: the key, the create revision and the version.
    pub fn stub(&self) -> Self {
        let Fields { key, create_revision, version, .. } = self.fields().unwrap_or_default();
        Self::encode(&Fields { key, create_revision, version, ..Fields::default() })
    }

    /// Copies bytes that have passed a CRC check. They are not parsed here; [`Record::fields`] finds malformed ones.
    pub fn from_wire(wire: &[u8]) -> Self {
        Self { wire: Shared::new(wire) }
    }

    /// The wire form.
    pub fn wire(&self) -> &[u8] {
        &self.wire
    }

    /// The wire form as shared bytes, for a response. This needs one small allocation, and no copy.
    pub fn to_bytes(&self) -> Bytes {
        Bytes::from_owner(self.clone())
    }

    /// Notes that a client has read the value, which keeps it in the cache. Returns whether that was noted already.
    pub fn touch(&self) -> bool {
        self.wire.mark()
    }

    /// Whether a client has read the value since the last call.
    pub(crate) fn take_touched(&self) -> bool {
        self.wire.take_mark()
    }

    /// The key, found without decoding the rest; empty if the record has none, or is malformed.
    #[inline]
    pub fn key(&self) -> &[u8] {
        // A fast path for a one-byte length, which most keys have. Searches call this for every comparison.
        if let [KEY, len @ 0..0x80, rest @ ..] = &self.wire[..] {
            return rest.get(..usize::from(*len)).unwrap_or_default();
        }
        self.long_key().unwrap_or_default()
    }

    fn long_key(&self) -> Option<&[u8]> {
        let wire = self.wire();
        if wire.first() != Some(&KEY) {
            return None;
        }

        let (len, key_offset) = read_varint(wire, 1)?;
        take_bytes(&mut &wire[key_offset..], len)
    }

    /// Decodes all fields; `None` if the bytes are not a `mvccpb.KeyValue`.
    pub fn fields(&self) -> Option<Fields<'_>> {
        Fields::decode(self.wire())
    }
}

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        &self.wire
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields().fmt(f)
    }
}

/// Up to four tagged varints, on the stack.
struct Varints {
    /// Each takes one byte for its tag, and up to ten for its number.
    buffer: [u8; 44],
    len: usize,
}

impl Default for Varints {
    fn default() -> Self {
        Self { buffer: [0; 44], len: 0 }
    }
}

impl Varints {
    /// Appends a tag and a varint, unless `number` is zero: protobuf omits such fields.
    fn push(&mut self, tag: u8, number: i64) {
        if number != 0 {
            self.buffer[self.len] = tag;
            prost::encoding::encode_varint(number as u64, &mut &mut self.buffer[self.len + 1..]);
            self.len += 1 + prost::encoding::encoded_len_varint(number as u64);
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[..self.len]
    }
}

/// Appends a protobuf varint: seven bits in each byte, the lowest first. The high bit says that another byte follows.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Reads the varint at `offset`. Returns its value and the offset after it, or `None` if it is truncated or too long.
pub(crate) fn read_varint(wire: &[u8], mut offset: usize) -> Option<(u64, usize)> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = *wire.get(offset)?;
        offset += 1;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((number, offset));
        }
    }
    None
}

/// Splits `len` bytes off the front of `rest`; `None` if it has fewer.
#[inline]
fn take_bytes<'a>(rest: &mut &'a [u8], len: u64) -> Option<&'a [u8]> {
    let (taken, left) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    *rest = left;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::mvccpb::KeyValue;
    use prost::Message;

    #[test]
    fn the_encoding_equals_that_of_prost() {
        let fields = Fields { key: b"k", create_revision: 2, mod_revision: 300, version: 7, value: b"v", lease: -1 };
        let record = Record::encode(&fields);
        let proto = KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: 300,
            version: 7,
            value: "v".into(),
            lease: -1,
        };
        assert_eq!(record.wire(), proto.encode_to_vec());
        assert_eq!(record.fields(), Some(fields));
        for fields in [fields, Fields { value: &[7; 200], ..Fields::default() }] {
            assert_eq!(fields.wire_len(), Record::encode(&fields).wire().len());
        }
        assert_eq!(record.key(), b"k");
        assert_eq!(Record::key_only(b"k").wire(), KeyValue { key: "k".into(), ..Default::default() }.encode_to_vec());
    }

    #[test]
    fn malformed_records_have_no_fields() {
        for wire in [&b"\x0a\x05abc"[..], b"\x99", b"\x12\x00", b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"] {
            assert_eq!(Record::from_wire(wire).fields(), None, "{wire:x?}");
        }
    }
}
