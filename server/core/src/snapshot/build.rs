//! Writes a snapshot into a folder, from records in revision order.
//!
//! Invariants:
//!
//! - A chunk is synced before it gets its final name, and is then read back.
//! - The manifest is written last.

use super::chunk::{self, Chunk};
use super::manifest::{self, Manifest};
use crate::disk::{self, Disk, join};
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::outcome::Fatal;
use crate::store::entry::Entry;
use crate::store::tally::Tally;
use mechi_proto::mechipb::StateMeta;

/// A snapshot in the making.
#[derive(Debug)]
pub struct Builder<D> {
    disk: D,
    dir: String,
    /// The records that are in no chunk yet.
    pending: Vec<Entry>,
    pending_bytes: usize,
    chunks: Vec<Chunk>,
}

impl<D: Disk> Builder<D> {
    /// Starts a snapshot in the folder `dir`.
    pub fn new(disk: D, dir: &str) -> Self {
        Self { disk, dir: dir.to_owned(), pending: Vec::new(), pending_bytes: 0, chunks: Vec::new() }
    }

    /// Takes the next records, and writes the chunks that become full.
    pub fn add(&mut self, entries: Vec<Entry>) -> Result<(), Fatal> {
        for entry in entries {
            self.pending_bytes += entry.record.wire().len();
            self.pending.push(entry);
            if self.pending_bytes >= SNAPSHOT_CHUNK_BYTES {
                self.write_pending()?;
            }
        }
        Ok(())
    }

    /// Writes the last chunk, and returns all chunks. They are durable, and no manifest lists them yet.
    pub fn into_chunks(mut self) -> Result<Vec<Chunk>, Fatal> {
        self.write_pending()?;
        Ok(self.chunks)
    }

    /// Writes the last chunk and the manifest, and reads it back. `meta` is the state other than keys and values.
    pub fn finish(mut self, author: u64, meta: StateMeta) -> Result<Manifest, Fatal> {
        self.write_pending()?;
        let mut tally = Tally::default();
        self.chunks.iter().for_each(|chunk| tally.merge(&chunk.tally));

        let manifest = Manifest { meta, tally, author, chunks: self.chunks };
        let path = join(&self.dir, &manifest.name());
        disk::write_atomic(&self.disk, &path, &manifest.encode()).map_err(disk::fatal(format!("write {path}")))?;
        if super::read_manifest(&self.disk, &path)? != manifest {
            return Err(manifest::corrupt(&path, 0, "what was read back is not what was written".into()));
        }
        Ok(manifest)
    }

    /// Writes the pending records as one chunk, and reads it back.
    fn write_pending(&mut self) -> Result<(), Fatal> {
        if self.pending.is_empty() {
            return Ok(());
        }

        let (chunk, bytes) = chunk::encode_with(std::mem::take(&mut self.pending), || self.disk.give_way());
        self.pending_bytes = 0;
        let path = join(&self.dir, &chunk.name());
        disk::write_atomic(&self.disk, &path, &bytes).map_err(disk::fatal(format!("write {path}")))?;
        self.chunks.push(chunk);
        chunk::check_file(&chunk, &self.disk, &path)
    }
}
