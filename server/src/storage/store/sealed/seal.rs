//! The file `seal`: where a generation's blocks lie in its log, and the [parity] of that log.
//!
//! The file follows from the log alone, so an intact log can always make it again. docs/reference/formats.md has its
//! layout: a header with the table of the blocks, and then the protection of each group of the log.

use super::log::{Log, Patches, read_exact_at};
use super::parity::{self, GROUP_BYTES, SHARD_BYTES};
use crate::storage::disk::RealFile;
use crate::storage::store::sled::Block;
use bytes::{Buf, BufMut};
use mechi_core::disk::File;
use mechi_core::disk::sectors::{self, Holes};
use mechi_core::limits::BLOCK_BYTES_MAX;
use std::io::{self, ErrorKind};

const MAGIC: [u8; 4] = *b"MSL1";

/// The magic, the length of the log, and the number of blocks.
const FIXED_BYTES: usize = 16;
const BLOCK_ROW_BYTES: usize = 12;
const CRC_BYTES: usize = 4;

/// The header of the file.
#[derive(Debug)]
pub(super) struct Seal {
    pub(super) log_bytes: u64,
    pub(super) blocks: Vec<Block>,
}

/// A part of the log, and where the file has its protection.
pub(super) struct Group {
    pub(super) offset: u64,
    pub(super) bytes: usize,
    pub(super) protection_offset: u64,
}

impl Seal {
    /// Reads the header. Fails with `InvalidData` if it is damaged.
    pub(super) fn read(file: &RealFile) -> io::Result<Self> {
        let damaged = || io::Error::new(ErrorKind::InvalidData, "its header is damaged");
        let mut fixed = [0; FIXED_BYTES];
        read_exact_at(file, &mut fixed, 0)?;
        let mut numbers = fixed.strip_prefix(&MAGIC).ok_or_else(damaged)?;
        let (log_bytes, block_count) = (numbers.get_u64_le(), numbers.get_u32_le() as usize);
        if header_bytes(block_count) as u64 > file.len()? {
            return Err(damaged());
        }

        let mut header = vec![0; header_bytes(block_count)];
        read_exact_at(file, &mut header, 0)?;
        let (checked, crc) = header.split_last_chunk::<CRC_BYTES>().expect("a header has a CRC");
        let decode = |mut row: &[u8]| Block { offset: row.get_u64_le(), bytes: row.get_u32_le() };
        let blocks = Vec::from_iter(checked[FIXED_BYTES..].chunks(BLOCK_ROW_BYTES).map(decode));

        let are_blocks_small = blocks.iter().all(|block| block.bytes as usize <= BLOCK_BYTES_MAX);
        if crc32fast::hash(checked).to_le_bytes() != *crc || !are_blocks_small {
            return Err(damaged());
        }
        Ok(Self { log_bytes, blocks })
    }

    /// Writes the whole file, without a sync. It reads all of the `log`.
    pub(super) fn write(&self, file: &RealFile, log: &Log) -> io::Result<()> {
        let mut header = Vec::from(MAGIC);
        header.put_u64_le(self.log_bytes);
        header.put_u32_le(u32::try_from(self.blocks.len()).expect("blocks are numbered in 32 bits"));
        for block in &self.blocks {
            header.put_u64_le(block.offset);
            header.put_u32_le(block.bytes);
        }
        header.put_u32_le(crc32fast::hash(&header));
        file.write_at(&header, 0)?;

        let mut buffer = Vec::new();
        self.groups().try_for_each(|group| file.write_at(&group.protect(log, &mut buffer)?, group.protection_offset))
    }

    /// Reads all of the `log`, and returns the damaged shards that the parity in `file` can restore.
    pub(super) fn patches(&self, file: &RealFile, log: &Log) -> io::Result<Patches> {
        let mut patches = Patches::new();
        for group in self.groups() {
            let end = group.offset + group.bytes as u64;
            let shard_bytes = |offset: u64| SHARD_BYTES.min((end - offset) as usize);
            let read_shard = |offset: u64| {
                let mut shard = vec![0; SHARD_BYTES];
                log.read_exact_at(&mut shard[..shard_bytes(offset)], offset).ok().map(|()| shard)
            };
            let shards = Vec::from_iter((group.offset..end).step_by(SHARD_BYTES).map(read_shard));

            // Parity that cannot be read stays zeros, which its CRC rules out.
            let mut protection = vec![0; parity::protection_bytes(shards.len())];
            sectors::read_at(file, &mut protection, group.protection_offset, &mut Holes::default())?;

            for (place, mut shard) in parity::restore(&shards, &protection) {
                let offset = group.offset + (place * SHARD_BYTES) as u64;
                shard.truncate(shard_bytes(offset));
                patches.insert(offset, shard);
            }
        }
        Ok(patches)
    }

    /// All groups of the log. Only the last one may be short.
    pub(super) fn groups(&self) -> impl Iterator<Item = Group> {
        let first_protection = header_bytes(self.blocks.len()) as u64;
        let protection_bytes = parity::protection_bytes(GROUP_BYTES / SHARD_BYTES) as u64;
        (0..self.log_bytes).step_by(GROUP_BYTES).zip(0..).map(move |(offset, number)| Group {
            offset,
            bytes: (self.log_bytes - offset).min(GROUP_BYTES as u64) as usize,
            protection_offset: first_protection + number * protection_bytes,
        })
    }
}

impl Group {
    /// Reads the group into `buffer`, and computes its protection.
    pub(super) fn protect(&self, log: &Log, buffer: &mut Vec<u8>) -> io::Result<Vec<u8>> {
        buffer.resize(self.bytes.next_multiple_of(SHARD_BYTES), 0);
        let (data, padding) = buffer.split_at_mut(self.bytes);
        log.read_exact_at(data, self.offset)?;
        padding.fill(0);
        Ok(parity::protect(buffer))
    }
}

fn header_bytes(block_count: usize) -> usize {
    FIXED_BYTES + block_count * BLOCK_ROW_BYTES + CRC_BYTES
}
