//! Reads the blocks of a growing generation from sled's log by their offsets, without sled's cache.
//!
//! Filling and emptying sled's cache costs more than the read itself. A [`LogScan`] finds the offsets. Each read checks
//! the message's CRC, since sled may have reused the place. If the check fails, the caller reads through sled instead.

use super::log_scan::LogScan;
use super::message::{Extent, LeafOf, Message};
use crate::platform;
use parking_lot::{Mutex, RwLock};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;

/// The log, and the place of each block in it.
#[derive(Debug)]
pub(super) struct Extents {
    log: File,
    /// The position of each leaf's newest message, indexed by the leaf's number.
    leaves: RwLock<Vec<Extent>>,
    scan: Mutex<LogScan>,
}

impl Extents {
    /// Knows no leaf of a new log until [`Extents::follow_log`] is called.
    pub(super) fn new(log: File, leaf_of: LeafOf) -> Self {
        Self { log, leaves: RwLock::default(), scan: LogScan::new(leaf_of).into() }
    }

    /// Finds the blocks that sled has written or moved since the last call.
    pub(super) fn follow_log(&self) -> io::Result<()> {
        let mut scan = self.scan.lock();
        let read = |buffer: &mut [u8], offset| self.log.read_exact_at(buffer, offset);
        let found = scan.advance(self.log.metadata()?.len(), &read)?;
        place(&mut self.leaves.write(), found);
        Ok(())
    }

    /// The newest message of each leaf, by the leaf's number.
    pub(super) fn all(&self) -> Vec<Extent> {
        self.leaves.read().clone()
    }

    /// Appends a leaf's block to `bytes`. Returns false if it has none, or its message is unknown or damaged. What it
    /// has appended then is no block.
    pub(super) fn read(&self, leaf: u32, bytes: &mut Vec<u8>) -> bool {
        let start = bytes.len();
        let Some(block) = read_message(&self.log, self.extent(leaf), bytes).and_then(|message| message.block()) else {
            return false;
        };
        bytes.copy_within(start + block.start..start + block.end, start);
        bytes.truncate(start + block.len());
        true
    }

    /// Asks the operating system to fetch a leaf's message, if its place is known.
    pub(super) fn read_ahead(&self, leaf: u32) {
        let extent = self.extent(leaf);
        if let Some(bytes) = NonZeroU64::new(extent.bytes.into()) {
            platform::read_ahead(&self.log, extent.offset, bytes);
        }
    }

    fn extent(&self, leaf: u32) -> Extent {
        self.leaves.read().get(leaf as usize).copied().unwrap_or_default()
    }
}

/// Enters what a scan has `found` into `leaves`, which is indexed by the leaves' numbers.
pub(super) fn place(leaves: &mut Vec<Extent>, found: Vec<(u32, Extent)>) {
    for (leaf, extent) in found {
        leaves.resize(leaves.len().max(leaf as usize + 1), Extent::default());
        leaves[leaf as usize] = extent;
    }
}

/// Appends a message to `bytes`, and checks it.
fn read_message<'a>(log: &File, extent: Extent, bytes: &'a mut Vec<u8>) -> Option<Message<'a>> {
    let start = bytes.len();
    bytes.resize(start + extent.bytes as usize, 0);
    log.read_exact_at(&mut bytes[start..], extent.offset).ok()?;
    Message::decode(&bytes[start..]).filter(|message| message.page == u64::from(extent.page))
}
