//! Finds keys and values in raw bytes, without decoding the messages around them.
//!
//! A damaged batch or frame cannot be decoded, but most of the requests or records in it may be untouched. Put requests
//! and records are both protobuf messages that begin with the key, as field 1. So this search looks for that field at
//! every offset. Most matches are noise, and the caller must confirm each with a checksum.

use crate::types::record::read_varint;

/// The tag of length-delimited field 1, which is the key in a `PutRequest` and in a record.
const KEY_TAG: u8 = 0x0a;

/// The tag of length-delimited field 2, which is the value in a `PutRequest`.
const PUT_VALUE_TAG: u8 = 0x12;

/// Bytes that can be read as a protobuf field.
pub(super) struct Field<'a> {
    /// The offset of the tag.
    pub(super) start: usize,
    /// The offset just after the content.
    end: usize,
    pub(super) content: &'a [u8],
}

/// Bytes that can be read as the beginning of a `PutRequest`.
pub(super) struct Put<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

/// Finds everything that looks like the key of a request or of a record.
pub(super) fn keys(bytes: &[u8]) -> impl Iterator<Item = Field<'_>> {
    (0..bytes.len()).filter_map(move |start| read_field(bytes, KEY_TAG, start))
}

/// Finds everything that looks like a put.
pub(super) fn puts(bytes: &[u8]) -> impl Iterator<Item = Put<'_>> {
    keys(bytes).map(move |key| {
        // Protobuf leaves out an empty value.
        let value = read_field(bytes, PUT_VALUE_TAG, key.end).map(|value| value.content).unwrap_or_default();
        Put { key: key.content, value }
    })
}

fn read_field(bytes: &[u8], tag: u8, start: usize) -> Option<Field<'_>> {
    if bytes.get(start) != Some(&tag) {
        return None;
    }
    let (length, content_start) = read_varint(bytes, start + 1)?;
    let end = content_start.checked_add(usize::try_from(length).ok()?)?;
    Some(Field { start, end, content: bytes.get(content_start..end)? })
}
