//! sled's log as a plain file, with restored shards in the place of damaged ones.

use super::parity::SHARD_BYTES;
use crate::storage::disk::RealFile;
use mechi_core::disk::File;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

/// The right content of damaged shards, by their offsets. Only the last shard of the file may be short.
pub(in crate::storage) type Patches = BTreeMap<u64, Vec<u8>>;

#[derive(Debug)]
pub(super) struct Log {
    pub(super) file: RealFile,
    /// The shards that the file still has wrong.
    pub(super) patches: Patches,
}

impl Log {
    /// The length, which includes what the patches restore of a lost end.
    pub(super) fn len(&self) -> io::Result<u64> {
        let patched_end = self.patches.last_key_value().map_or(0, |(offset, shard)| offset + shard.len() as u64);
        Ok(self.file.len()?.max(patched_end))
    }

    /// Fills `buffer`. It does not read the file where there is a patch, since the drive may refuse that.
    pub(super) fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        let first_shard = offset - offset % SHARD_BYTES as u64;
        for (&start, shard) in self.patches.range(first_shard..offset + buffer.len() as u64) {
            let (before, rest) = buffer.split_at_mut(start.saturating_sub(offset) as usize);
            read_exact_at(&self.file, before, offset)?;
            offset += before.len() as u64;

            let patch = shard.get((offset - start) as usize..).unwrap_or_default();
            let (patched, after) = rest.split_at_mut(patch.len().min(rest.len()));
            patched.copy_from_slice(&patch[..patched.len()]);
            offset += patched.len() as u64;
            buffer = after;
        }
        read_exact_at(&self.file, buffer, offset)
    }
}

pub(super) fn read_exact_at(file: &RealFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    if file.read_at(buffer, offset)? == buffer.len() { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
}
