//! Finds the blocks in sled's log, without sled.
//!
//! The log consists of *segments* of equal size. sled fills one after another, in the order of the numbers in their
//! headers, and reuses a segment once it has moved the live messages elsewhere.

use super::message::{Block, Extent, LeafOf, Message};
use std::collections::BTreeMap;
use std::io;

/// Fills a buffer from the log, at an offset.
pub(in crate::storage::store) type ReadLog<'a> = &'a dyn Fn(&mut [u8], u64) -> io::Result<()>;

/// sled's default size of a segment.
const SEGMENT_BYTES: u64 = 512 << 10;

/// A scan of the log that continues after each flush.
#[derive(Debug)]
pub(super) struct LogScan {
    leaf_of: LeafOf,
    /// The leaf of each page that is one.
    leaves: BTreeMap<u64, u32>,
    /// The number of the newest segment that was scanned, and how many bytes of its messages.
    segment: u64,
    scanned_bytes: u64,
}

impl LogScan {
    /// Begins at the start of a new log.
    pub(super) fn new(leaf_of: LeafOf) -> Self {
        Self { leaf_of, leaves: BTreeMap::new(), segment: 0, scanned_bytes: 0 }
    }

    /// Returns each message with a block that was written since the last call, oldest first, with its leaf.
    pub(super) fn advance(&mut self, log_bytes: u64, read: ReadLog<'_>) -> io::Result<Vec<(u32, Extent)>> {
        let mut found = Vec::new();
        let mut bytes = Vec::new();

        for (segment, start) in segments(log_bytes, read)?.split_off(&self.segment) {
            if segment > self.segment {
                (self.segment, self.scanned_bytes) = (segment, 0);
            }
            let mut offset = start + sled::SEG_HEADER_LEN as u64 + self.scanned_bytes;
            bytes.resize(log_bytes.min(start + SEGMENT_BYTES).saturating_sub(offset) as usize, 0);
            read(&mut bytes, offset)?;

            // After its new messages, a reused segment still has old ones.
            let mut rest = &bytes[..];
            while let Some(message) = Message::decode(rest).filter(|message| message.segment == segment) {
                found.extend(self.leaf_with_block(&message, offset));

                rest = &rest[message.bytes..];
                offset += message.bytes as u64;
                self.scanned_bytes += message.bytes as u64;
            }
        }
        Ok(found)
    }

    /// The leaf whose block the message at `offset` contains. An update names only its page, so this remembers the
    /// pages of leaves.
    fn leaf_with_block(&mut self, message: &Message<'_>, offset: u64) -> Option<(u32, Extent)> {
        if let Some(leaf) = message.leaf(self.leaf_of) {
            self.leaves.insert(message.page, leaf);
        }
        let leaf = *self.leaves.get(&message.page)?;
        let block = message.block()?;
        let block = Block { offset: offset + block.start as u64, bytes: block.len() as u32 };
        Some((leaf, Extent { offset, bytes: message.bytes as u32, page: message.page as u32, block }))
    }
}

/// The offset of each segment, by its number.
fn segments(log_bytes: u64, read: ReadLog<'_>) -> io::Result<BTreeMap<u64, u64>> {
    let mut segments = BTreeMap::new();
    let starts = (0..log_bytes.saturating_sub(sled::SEG_HEADER_LEN as u64)).step_by(SEGMENT_BYTES as usize);
    for start in starts {
        // A header has a CRC, the position of the segment in sled's logical log, and one more number. All are inverted.
        let mut header = [0; sled::SEG_HEADER_LEN];
        read(&mut header, start)?;
        let (crc, numbers) = header.split_first_chunk().expect("a header has a CRC");
        let position = i64::from_le_bytes(*numbers.first_chunk().expect("and a position")) ^ i64::MAX;

        if !u32::from_le_bytes(*crc) == crc32fast::hash(numbers) {
            segments.insert(position as u64 / SEGMENT_BYTES, start);
        }
    }
    Ok(segments)
}
