//! One change in `mvccpb.KeyValue` wire form, with shared ownership.

use crate::shared::Shared;
use bytes::Bytes;
use std::fmt;

/// The bytes of one `mvccpb.KeyValue`, canonically encoded: fields ascending, zeros left out.
///
/// It has its own allocation, never a slice of a request or an entry, so that it keeps no other memory alive. A
/// tombstone contains only the key. The key comes first in the encoding, so the key
/// index uses the same allocation.
#[derive(Clone, PartialEq, Eq)]
pub struct Record(Shared);

/// The fields of a [`Record`], borrowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fields<'a> {
    /// The key; never empty in a valid record, but an etcd restore may leave an empty one behind.
    pub key: &'a [u8],
    /// Revision of the generation's first put; 0 in a tombstone.
    pub create_revision: i64,
    /// Revision of this change; 0 in a tombstone (the revision is in its key on disk).
    pub mod_revision: i64,
    /// Number of puts in this generation; 0 in a tombstone.
    pub version: i64,
    /// The value.
    pub value: &'a [u8],
    /// The lease it is attached to, 0 for none.
    pub lease: i64,
}

impl Fields<'_> {
    /// The length of their encoding.
    pub fn wire_len(&self) -> usize {
        let tagged = |number: u64| if number == 0 { 0 } else { 1 + prost::encoding::encoded_len_varint(number) };
        let numbers = [self.create_revision, self.mod_revision, self.version, self.lease].map(|it| tagged(it as u64));
        let texts = [self.key, self.value].map(|it| tagged(it.len() as u64) + it.len());
        numbers.into_iter().chain(texts).sum()
    }
}

impl Record {
    /// Encodes `fields`; shape: the canonical `mvccpb.KeyValue`, equal to etcd's byte for byte.
    pub fn encode(fields: &Fields<'_>) -> Self {
        let (mut before, mut between, mut after) = (Numbers::default(), Numbers::default(), Numbers::default());
        before.put(0x0a, fields.key.len() as i64);
        between.put(0x10, fields.create_revision);
        between.put(0x18, fields.mod_revision);
        between.put(0x20, fields.version);
        between.put(0x2a, fields.value.len() as i64);
        after.put(0x30, fields.lease);
        Self(Shared::concat(&[before.bytes(), fields.key, between.bytes(), fields.value, after.bytes()]))
    }

    /// Encodes a record that holds the key alone, such as a tombstone.
    pub fn key_only(key: &[u8]) -> Self {
        Self::encode(&Fields { key, ..Fields::default() })
    }

    /// What stays in memory when the value is evicted: key, create revision and version.
    pub fn stub(&self) -> Self {
        let Fields { key, create_revision, version, .. } = self.fields().unwrap_or_default();
        Self::encode(&Fields { key, create_revision, version, ..Fields::default() })
    }

    /// Takes bytes whose CRC was right; [`Record::fields`] finds malformed ones.
    pub fn from_wire(wire: &[u8]) -> Self {
        Self(Shared::new(wire))
    }

    /// The wire form.
    pub fn wire(&self) -> &[u8] {
        &self.0
    }

    /// The wire form as shared bytes, for an answer; needs one small allocation and no copy.
    pub fn to_bytes(&self) -> Bytes {
        Bytes::from_owner(self.clone())
    }

    /// Notes that a client has read the value, which keeps it in the cache.
    pub fn touch(&self) {
        self.0.mark();
    }

    /// Whether a client has read the value since the last call.
    pub(crate) fn take_touched(&self) -> bool {
        self.0.take_mark()
    }

    /// The key, found without decoding the rest.
    #[inline]
    pub fn key(&self) -> &[u8] {
        // Searches call this for each comparison, and most keys have a one-byte length prefix.
        if let [0x0a, len @ 0..0x80, rest @ ..] = &self.0[..] {
            return rest.get(..usize::from(*len)).unwrap_or_default();
        }
        match self.0.first() {
            Some(0x0a) => {
                let (len, at) = read_varint(&self.0, 1).unwrap_or((0, 1));
                let rest = self.0.get(at..).unwrap_or_default();
                usize::try_from(len).ok().and_then(|len| rest.get(..len)).unwrap_or_default()
            }
            _ => &[],
        }
    }

    /// Decodes all fields; `None` if the bytes are not a `mvccpb.KeyValue`.
    pub fn fields(&self) -> Option<Fields<'_>> {
        let (wire, mut at, mut fields) = (&self.0[..], 0, Fields::default());
        while at < wire.len() {
            let (tag, next) = read_varint(wire, at)?;
            let (number, next) = read_varint(wire, next)?;
            at = next;
            match tag {
                0x10 => fields.create_revision = number as i64,
                0x18 => fields.mod_revision = number as i64,
                0x20 => fields.version = number as i64,
                0x30 => fields.lease = number as i64,
                0x0a | 0x2a => {
                    let end = at.checked_add(usize::try_from(number).ok()?)?;
                    let bytes = wire.get(at..end)?;
                    if tag == 0x0a {
                        fields.key = bytes
                    } else {
                        fields.value = bytes
                    }
                    at = end;
                }
                _ => return None,
            }
        }
        Some(fields)
    }
}

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields().fmt(f)
    }
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Up to four tagged varints, on the stack.
struct Numbers([u8; 44], usize);

impl Default for Numbers {
    fn default() -> Self {
        Self([0; 44], 0)
    }
}

impl Numbers {
    /// Appends a field, unless it is zero.
    fn put(&mut self, tag: u8, number: i64) {
        if number != 0 {
            self.0[self.1] = tag;
            prost::encoding::encode_varint(number as u64, &mut &mut self.0[self.1 + 1..]);
            self.1 += 1 + prost::encoding::encoded_len_varint(number as u64);
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.0[..self.1]
    }
}

pub(crate) fn read_varint(wire: &[u8], mut at: usize) -> Option<(u64, usize)> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = *wire.get(at)?;
        at += 1;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((number, at));
        }
    }
    None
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
