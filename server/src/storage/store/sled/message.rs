//! Decodes the *messages* of which sled's log consists. Each contains a node of sled's tree, or an update of a node.
//!
//! sled's decoders panic if a message is malformed although its CRC is right. sled itself panics in that case too.

use sled::{IVec, Serialize};
use std::ops::Range;

/// The kind of a message with a whole node.
const NODE: u8 = 8;

/// The kind of a message with an update of a node.
const LINK: u8 = 10;

/// The tag of an update that sets a key.
const LINK_SET: u8 = 0;

/// The tag of a node that is a leaf.
const NODE_LEAF: u8 = 0;

/// Maps the lowest key of a leaf to the leaf's number.
pub(super) type LeafOf = fn(&[u8]) -> Option<u32>;

/// The position of a message in the log. Its length is 0 if the position is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) bytes: u32,
    /// The message's page. sled may have reused the position for a message of another page.
    pub(super) page: u32,
    /// The block within the message.
    pub(super) block: Block,
}

/// The position of a block in the log. Its length is 0 if the position is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::storage::store) struct Block {
    pub(in crate::storage::store) offset: u64,
    pub(in crate::storage::store) bytes: u32,
}

/// A message whose CRC is right.
pub(super) struct Message<'a> {
    kind: u8,
    /// The number of the segment that it was written to.
    pub(super) segment: u64,
    /// The number of its node in sled's page table.
    pub(super) page: u64,
    body: &'a [u8],
    /// Its length, with the header.
    pub(super) bytes: usize,
}

impl<'a> Message<'a> {
    /// Decodes the message at the start of `log`; `None` if it is incomplete or damaged.
    pub(super) fn decode(log: &'a [u8]) -> Option<Self> {
        // sled's decoders panic at the end of their input, so they get a padded copy of the header.
        let mut header = [0; sled::MAX_MSG_HEADER_LEN];
        let copied_bytes = header.len().min(log.len());
        header[..copied_bytes].copy_from_slice(&log[..copied_bytes]);
        let mut rest = &header[..];
        let (crc, kind, (body_bytes, segment, page)): (u32, u8, (u64, u64, u64)) = decode(&mut rest)?;
        let header_bytes = header.len() - rest.len();
        let body = log.get(header_bytes..)?.get(..usize::try_from(body_bytes).ok()?)?;

        // sled hashes the body before the header, and inverts the result.
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(body);
        hasher.update(&header[size_of_val(&crc)..header_bytes]);
        (!hasher.finalize() == crc).then_some(Self { kind, segment, page, body, bytes: header_bytes + body.len() })
    }

    /// The number of the leaf, if the message contains a whole one.
    pub(super) fn leaf(&self, leaf_of: LeafOf) -> Option<u32> {
        let mut rest = (self.kind == NODE).then_some(self.body)?;
        leaf_of(&decode_leaf_header(&mut rest)?)
    }

    /// Where the message has its leaf's block, if it has one. The block is the first value, which follows all keys.
    pub(super) fn block(&self) -> Option<Range<usize>> {
        let mut rest = self.body;
        let key_count: u64 = match self.kind {
            LINK if decode::<u8>(&mut rest)? == LINK_SET => 1,
            NODE => {
                decode_leaf_header(&mut rest)?;
                decode(&mut rest)?
            }
            _ => return None,
        };
        if key_count == 0 {
            return None;
        }
        for _ in 0..key_count {
            decode::<IVec>(&mut rest)?;
        }

        let block_bytes = usize::try_from(decode::<u64>(&mut rest)?).ok()?;
        let start = self.bytes - rest.len();
        (1..=rest.len()).contains(&block_bytes).then(|| start..start + block_bytes)
    }
}

/// Decodes a node up to its number of keys; returns its lower bound if it is a leaf.
fn decode_leaf_header(rest: &mut &[u8]) -> Option<IVec> {
    let _next_child_merging: (u64, u64, bool) = decode(rest)?;
    let (_prefix_bytes, lowest, _highest): (u8, IVec, IVec) = decode(rest)?;
    (decode::<u8>(rest)? == NODE_LEAF).then_some(lowest)
}

/// Decodes one value in sled's format, and advances `rest`.
fn decode<T: Serialize>(rest: &mut &[u8]) -> Option<T> {
    T::deserialize(rest).ok()
}
