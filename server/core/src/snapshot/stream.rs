//! Makes the chunks of a snapshot from a checkpoint, one at a time and in memory.
//!
//! A chunk depends only on the checkpoint and on the revision at which it begins. So a sender keeps no state for its
//! receivers, and can make any chunk again after a broken connection.

use super::chunk::{self, Chunk};
use super::manifest::Manifest;
use crate::outcome::Fatal;
use crate::store::Store;
use crate::store::checkpoint::{Checkpoint, Scan};
use crate::store::tally::Tally;
use crate::types::Revision;

/// The snapshot of a pinned checkpoint.
pub struct Stream<'a, S> {
    /// The checkpoint.
    pub checkpoint: &'a Checkpoint,
    /// The store with its generations.
    pub store: &'a S,
    /// Bytes of records after which a chunk ends with its run, so that the next chunk needs none of its frames.
    pub chunk_bytes: usize,
    /// Is called often, so that other threads can have the CPU.
    pub give_way: fn(),
}

impl<S: Store> Stream<'_, S> {
    /// The description and the file of the chunk with the next records from revision `from` on; `None` at the end.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if a record is lost.
    pub fn chunk(&self, from: Revision) -> Result<Option<(Chunk, Vec<u8>)>, Fatal> {
        let generations = &self.checkpoint.generations;
        let mut scan = Scan::starting_at(generations, from);
        let mut entries = Vec::new();
        let mut bytes = 0;

        while bytes < self.chunk_bytes
            && let Some(slice) = scan.next_slice(generations, self.store)?
        {
            (self.give_way)();
            bytes += slice.iter().map(|entry| entry.record.wire().len()).sum::<usize>();
            entries.extend(slice);
        }

        Ok((!entries.is_empty()).then(|| chunk::encode_with(entries, self.give_way)))
    }

    /// Makes all chunks, and passes each with its file to `visit`. Returns the manifest that lists them.
    ///
    /// # Errors
    ///
    /// The error of `visit`, or [`Fatal::EngineLost`] if the chunks do not have the checkpoint's tally.
    pub fn all<E: From<Fatal>>(
        &self,
        author: u64,
        mut visit: impl FnMut(&Chunk, &[u8]) -> Result<(), E>,
    ) -> Result<Manifest, E> {
        let mut manifest = head(self.checkpoint, author);
        let mut tally = Tally::default();
        while let Some((chunk, file)) = self.chunk(manifest.chunks.last().map(Chunk::end).unwrap_or_default())? {
            visit(&chunk, &file)?;
            tally.merge(&chunk.tally);
            manifest.chunks.push(chunk);
        }

        self.checkpoint.check_tally(tally)?;
        Ok(manifest)
    }
}

/// The manifest of a checkpoint's snapshot, without the list of chunks.
pub fn head(checkpoint: &Checkpoint, author: u64) -> Manifest {
    Manifest { meta: checkpoint.meta.clone(), tally: checkpoint.tally, author, chunks: Vec::new() }
}
