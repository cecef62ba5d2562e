//! Copies the chosen *state*, the snapshot from which the new cluster starts, from a member that holds it.
//!
//! Writes are paused meanwhile, so a member fetches as little as it can. If the records that it has converted in
//! advance (its *preparation*) are a prefix of the state, it fetches only the later chunks. Otherwise it fetches all
//! chunks. The manifest is written last, so a state is considered present only when it is complete.

use super::converter::Converter;
use super::directory::{Directory, STATES, retained_file, state_file};
use super::limits::FETCHES_MAX;
use super::peers::Asker;
use super::prepared::{self, Wanted};
use crate::config::urls::Url;
use crate::etcd_files::stopped_member::state_id;
use anyhow::{Result, ensure};
use futures_util::{StreamExt, stream};
use mechi_core::disk::{self, join};
use mechi_core::snapshot::chunk::{self, Chunk};
use mechi_core::snapshot::manifest::Manifest;
use tokio::task::{block_in_place, spawn_blocking};

/// A transfer from the member at `url` into `directory`.
pub(super) struct Fetch<'a> {
    pub(super) asker: &'a Asker,
    pub(super) url: &'a Url,
    pub(super) directory: &'a Directory,
    pub(super) converter: &'a Converter,
}

impl Fetch<'_> {
    /// Copies a state. `progress` gets the number of chunks copied so far, and the total.
    pub(super) async fn state(&self, state: u64, progress: impl Fn(u64, u64)) -> Result<()> {
        let manifest_name = state_file(state);
        let manifest_bytes = self.asker.file(self.url, &manifest_name).await?;
        let manifest = Manifest::decode(&manifest_bytes, &manifest_name)?;

        let list_name = retained_file(state);
        let list_bytes = self.asker.file(self.url, &list_name).await?;
        let retained = prepared::decode(&list_bytes);
        ensure!(state_id(&manifest.meta, prepared::tally(&retained)) == state, "{manifest_name} has another state");

        let wanted = Wanted { meta: &manifest.meta, retained: &retained };
        if let Some(prefix) = block_in_place(|| self.converter.prefix_of(wanted))? {
            let later: Vec<Chunk> = manifest.chunks.iter().copied().filter(|chunk| chunk.last > prefix.last).collect();
            self.chunks(&later, progress).await?;
            return block_in_place(|| self.converter.adopt(state, wanted, prefix.tombstones, &manifest));
        }

        self.chunks(&manifest.chunks, progress).await?;
        let disk = &self.directory.disk;
        disk::write_atomic(disk, &join(STATES, &list_name), &list_bytes)?;
        Ok(disk::write_atomic(disk, &join(STATES, &manifest_name), &manifest_bytes)?)
    }

    /// Copies chunks, several at a time.
    async fn chunks(&self, chunks: &[Chunk], progress: impl Fn(u64, u64)) -> Result<()> {
        let copy = |chunk: Chunk| self.chunk(chunk);
        let mut copies = stream::iter(chunks.iter().copied()).map(copy).buffer_unordered(FETCHES_MAX);

        let mut done = 0;
        while let Some(copied) = copies.next().await {
            copied?;
            done += 1;
            progress(done, chunks.len() as u64);
        }
        Ok(())
    }

    /// Copies a chunk, unless it is here already.
    async fn chunk(&self, chunk: Chunk) -> Result<()> {
        let path = join(STATES, &chunk.name());
        if self.directory.has(&path)? {
            return Ok(());
        }

        let file = self.asker.file(self.url, &chunk.name()).await?;
        chunk::check(&chunk, &file, &path)?;

        let disk = self.directory.disk.clone();
        spawn_blocking(move || disk::write_atomic(&disk, &path, &file)).await??;
        Ok(())
    }
}
