//! Encodes *objects of changes*: the backup objects that each hold a range of committed raft entries
//! (docs/reference/formats.md).
//!
//! Each entry is its term, its kind, the length of its data, and the data. The indexes are in the object's name.

use super::layout::Point;
use bytes::{Buf, BufMut, Bytes};
use mechi_core::types::Index;
use mechi_core::types::entry::{Entry, EntryKind};
use std::ops::Range;

/// The kinds of entries, by their number in an object.
const KINDS: [EntryKind; 3] = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];

/// An object of changes on its way to the target.
pub(super) struct Encoded {
    /// The encoded entries.
    pub(super) content: Vec<u8>,
    /// The index of the first entry.
    pub(super) first: Index,
    /// The state after the last entry.
    pub(super) end: Point,
}

/// Encodes consecutive entries.
pub(super) fn encode(entries: &[Entry]) -> Vec<u8> {
    let mut content = Vec::new();
    for entry in entries {
        mechi_bulk::give_way();
        let kind_number = KINDS.iter().position(|kind| *kind == entry.kind).expect("all kinds are listed");

        content.put_u64_le(entry.term);
        content.put_u8(kind_number as u8);
        content.put_u32_le(entry.data.len() as u32);
        content.put_slice(&entry.data);
    }
    content
}

/// Decodes the entries with these indexes; `None` if `content` is malformed, or has more or fewer entries.
pub(super) fn decode(mut content: Bytes, indexes: Range<Index>) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    for index in indexes {
        let term = content.try_get_u64_le().ok()?;
        let kind_number = content.try_get_u8().ok()?;
        let kind = *KINDS.get(usize::from(kind_number))?;

        let data_bytes = content.try_get_u32_le().ok()? as usize;
        if data_bytes > content.len() {
            return None;
        }
        entries.push(Entry { index, term, kind, data: content.split_to(data_bytes) });
    }

    content.is_empty().then_some(entries)
}
