//! A sealed generation: sled's log, which never changes again, and its [`seal`]. sled never opens it.
//!
//! The log is the authority, and the seal follows from it. So parity changes a log only if that lacks a block. The seal
//! of another log can then not harm an intact one.

mod parity;
mod log;
mod seal;

pub(in crate::storage) use log::Patches;

use super::sled::{Block, LOG, scan_blocks};
use crate::storage::disk::RealDisk;
use log::{Log, read_exact_at};
use mechi_core::disk::{self, Disk, File, join};
use seal::Seal;
use std::io::{self, ErrorKind};
use std::ops::Range;

/// The name of a generation's seal.
pub(super) const SEAL: &str = "seal";

/// A generation that is read from its log, by the offsets of its blocks.
#[derive(Debug)]
pub(in crate::storage) struct Sealed {
    disk: RealDisk,
    /// The generation's folder on the disk.
    folder: String,
    log: Log,
    /// The place of each block; an empty one where it is unknown.
    blocks: Vec<Block>,
}

/// The result of the check of one part of a generation.
#[derive(Debug, PartialEq, Eq)]
pub enum Checked {
    /// The part agrees with the seal, and has this many bytes.
    Intact(u64),
    /// There is no such part.
    End,
    /// The generation has no seal: 0.4.0 has written it, or the disk was full.
    LacksSeal,
}

impl Sealed {
    /// Opens the generation in `folder`, and writes nothing. Without an intact seal, it reads the whole log to find the
    /// blocks, which also works for a generation that was never sealed.
    pub(in crate::storage) fn open(disk: &RealDisk, folder: &str) -> io::Result<Self> {
        let mut sealed = Self::with_blocks(disk, folder, Vec::new())?;
        sealed.blocks = match disk.open_to_read(&sealed.path(SEAL)).and_then(|file| Seal::read(&file)) {
            Ok(seal) => seal.blocks,
            Err(_) => sealed.scan(),
        };
        Ok(sealed)
    }

    /// Seals the log that sled has closed, and makes all durable. The parity is of the bytes that the disk returns.
    pub(super) fn create(disk: &RealDisk, folder: &str, blocks: Vec<Block>) -> io::Result<Self> {
        let sealed = Self::with_blocks(disk, folder, blocks)?;
        sealed.log.file.sync()?;
        disk.uncache(&sealed.path(LOG));

        sealed.write_seal()?;
        disk.sync_dir(disk::parent(folder))?;
        Ok(sealed)
    }

    fn with_blocks(disk: &RealDisk, folder: &str, blocks: Vec<Block>) -> io::Result<Self> {
        let log = Log { file: disk.open_to_read(&join(folder, LOG))?, patches: Patches::new() };
        Ok(Self { disk: disk.clone(), folder: folder.to_owned(), log, blocks })
    }

    /// The number of blocks, including lost ones before the last.
    pub(in crate::storage) fn block_count(&self) -> u32 {
        self.blocks.len() as u32
    }

    /// Appends blocks to `bytes`, unchecked. Returns false if one is unknown or unreadable.
    pub(in crate::storage) fn read(&self, blocks: Range<u32>, bytes: &mut Vec<u8>) -> bool {
        let Some(blocks) = self.blocks.get(blocks.start as usize..blocks.end as usize) else { return false };
        blocks.iter().all(|block| {
            let start = bytes.len();
            bytes.resize(start + block.bytes as usize, 0);
            block.bytes > 0 && self.log.read_exact_at(&mut bytes[start..], block.offset).is_ok()
        })
    }

    /// Asks the operating system to fetch these blocks.
    pub(super) fn read_ahead(&self, blocks: Range<u32>) {
        for block in self.blocks.get(blocks.start as usize..blocks.end as usize).unwrap_or_default() {
            self.log.file.read_ahead(block.offset, block.bytes.into());
        }
    }

    /// Makes all `block_count` blocks readable if it can, and returns whether they are. It changes no file.
    pub(super) fn heal(&mut self, block_count: u32) -> bool {
        if self.find_all(block_count) {
            return true;
        }
        self.restore();
        self.find_all(block_count)
    }

    /// Restores in memory the shards that differ from the seal, as far as the parity allows, and returns them.
    pub(in crate::storage) fn restore(&mut self) -> &Patches {
        let seal = self.disk.open_to_read(&self.path(SEAL));
        // Without a readable seal there is no parity, and nothing to restore.
        if let Ok(patches) = seal.and_then(|file| Seal::read(&file)?.patches(&file, &self.log)) {
            self.log.patches.extend(patches);
        }
        &self.log.patches
    }

    /// Whether any shard is restored in memory.
    pub(super) fn has_patches(&self) -> bool {
        !self.log.patches.is_empty()
    }

    /// Makes the result of a successful [`Sealed::heal`] durable. It overwrites only damaged shards of the log, so a
    /// crash meanwhile loses nothing more.
    pub(super) fn store_healed(&mut self) -> io::Result<()> {
        let log = self.disk.open(&self.path(LOG))?;
        for (offset, shard) in &self.log.patches {
            log.write_at(shard, *offset)?;
        }
        log.sync()?;

        // A sector may stay bad. Then the patches and the old seal are the only copies of its bytes.
        for (offset, shard) in &self.log.patches {
            let mut found = vec![0; shard.len()];
            log.uncache(*offset, shard.len() as u64);
            read_exact_at(&log, &mut found, *offset)?;
            if found[..] != shard[..] {
                return Err(io::Error::other("the disk does not keep the healed bytes"));
            }
        }

        self.log.patches.clear();
        self.write_seal()
    }

    /// Compares the part with this `number` of the generation in `folder` with its seal. It reads both from the disk,
    /// and not from the page cache.
    ///
    /// # Errors
    ///
    /// A file is damaged or cannot be read.
    pub(super) fn check(disk: &RealDisk, folder: &str, number: usize) -> io::Result<Checked> {
        let Self { log, .. } = Self::with_blocks(disk, folder, Vec::new())?;
        let path = join(folder, SEAL);
        if number == 0 {
            disk.uncache(&path);
        }
        let file = match disk.open_to_read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Checked::LacksSeal),
            opened => opened?,
        };
        let seal = Seal::read(&file).map_err(|error| disk::context(error, "check", &path))?;
        let Some(group) = seal.groups().nth(number) else { return Ok(Checked::End) };

        log.file.uncache(group.offset, group.bytes as u64);
        let compare = || {
            let wanted = group.protect(&log, &mut Vec::new())?;
            let mut found = vec![0; wanted.len()];
            read_exact_at(&file, &mut found, group.protection_offset)?;
            if found == wanted { Ok(()) } else { Err(io::Error::other("it differs from its seal")) }
        };
        let place = format!("{} from offset {}", join(folder, LOG), group.offset);
        compare().map_err(|error| disk::context(error, "check", &place))?;
        Ok(Checked::Intact(group.bytes as u64))
    }

    /// Takes the places of the blocks from the log itself, if that has exactly `block_count` intact ones.
    fn find_all(&mut self, block_count: u32) -> bool {
        let found = self.scan();
        let is_whole = found.len() == block_count as usize && found.iter().all(|block| block.bytes > 0);
        if is_whole {
            self.blocks = found;
        }
        is_whole
    }

    /// The intact blocks of the log; none if the drive refuses any part of it.
    fn scan(&self) -> Vec<Block> {
        let read = |buffer: &mut [u8], offset| self.log.read_exact_at(buffer, offset);
        self.log.len().and_then(|log_bytes| scan_blocks(log_bytes, &read)).unwrap_or_default()
    }

    /// Writes the seal, and makes the folder durable. A full disk gets no seal: a generation must be sealed before its
    /// space can be freed, and the scrubber adds the file later.
    fn write_seal(&self) -> io::Result<()> {
        let path = self.path(SEAL);
        disk::remove(&self.disk, &path)?;

        let seal = Seal { log_bytes: self.log.len()?, blocks: self.blocks.clone() };
        match self.disk.create(&path).and_then(|file| seal.write(&file, &self.log).and_then(|()| file.sync())) {
            Err(error) if disk::is_full(&error) => disk::remove(&self.disk, &path)?,
            written => written?,
        }
        self.disk.sync_dir(&self.folder)
    }

    fn path(&self, name: &str) -> String {
        join(&self.folder, name)
    }
}

#[cfg(test)]
mod tests;
