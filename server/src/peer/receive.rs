//! Receives one snapshot: pulls its chunks, and writes their records straight into a new database.
//!
//! That database lies beside the member's own, and gets its checkpoint last, once its records have the snapshot's tally
//! and were read back. So a crash never leaves an incomplete snapshot that looks complete. The next start checks the
//! whole state, and only then replaces the member's database.

use super::offered::{Offer, head_name, next_name};
use super::pull::{FetchError, Puller};
use super::shared::Shared;
use crate::failpoint::failpoint;
use crate::limits::{PEER_CHUNK_BYTES_MAX, PEER_MANIFEST_BYTES_MAX};
use crate::storage::recovery::folder::{self, STORE_DIR};
use crate::storage::recovery::{RECEIVED_DIR, free_space, remove_received};
use crate::storage::space;
use crate::storage::store::SledStore;
use bytes::Bytes;
use mechi_core::keeper::FetchSpace;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::Filling;
use mechi_core::snapshot::chunk::{self, Chunk, DESCRIPTION_BYTES};
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::store::catalog::Sizes;
use mechi_core::types::Revision;
use mechi_proto::mechipeerpb::SnapshotOffer;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

/// A chunk's description with its file.
type Pulled = (Chunk, Bytes);

/// Receives the offered snapshot, and makes it durable. Returns the number of received bytes. A failure leaves no file.
pub(super) async fn run(shared: &Arc<Shared>, offer: &Offer) -> Result<u64, FetchError> {
    let snapshot = offer.snapshot;
    let mut puller = Puller::new(shared.clone(), offer.from, offer.clone());
    let manifest = pull_manifest(&mut puller, &snapshot).await?;
    let (listed, records) = (manifest.chunks.clone(), manifest.tally.records);

    // One chunk is pulled while the one before it is written. The writer ends when the channel closes, and is always
    // awaited, so that nothing writes to the folder once this has returned.
    let (chunks_tx, chunks_rx) = mpsc::channel(1);
    let writer = shared.clone();
    let writing = spawn_blocking(move || write(&writer, &snapshot, manifest, chunks_rx));
    let pulled = pull_chunks(&mut puller, &snapshot, (listed, records), chunks_tx).await;
    let written = writing.await.map_err(|_| FetchError::GivenUp("this member stops"))?;

    pulled.and(written).map(|()| puller.bytes)
}

/// Pulls the manifest, which lists no chunks if the snapshot is streamed, and checks that it is the offered one.
async fn pull_manifest(puller: &mut Puller, snapshot: &SnapshotOffer) -> Result<Manifest, FetchError> {
    let SnapshotOffer { index, term, streamed_bytes, .. } = *snapshot;
    let name = if streamed_bytes.is_some() { head_name(snapshot) } else { manifest::name(index, term) };
    let manifest = Manifest::decode(&puller.pull(&name, PEER_MANIFEST_BYTES_MAX).await?, &name)?;

    if (manifest.index(), manifest.term()) != (index, term) {
        let found = format!("index {} of term {}", manifest.index(), manifest.term());
        return Err(FetchError::Failed(format!("the manifest that came is of {found}")));
    }
    Ok(manifest)
}

/// Pulls chunks until they have this many `records`, or the writer has failed. It takes the `listed` ones, if any.
async fn pull_chunks(
    puller: &mut Puller,
    snapshot: &SnapshotOffer,
    (listed, mut records): (Vec<Chunk>, u64),
    chunks: mpsc::Sender<Pulled>,
) -> Result<(), FetchError> {
    let mut listed = listed.into_iter();
    let mut from = Revision::default();

    while records > 0 {
        let Ok(slot) = chunks.reserve().await else { break };
        let (chunk, file) = match listed.next() {
            Some(chunk) => (chunk, puller.pull(&chunk.name(), PEER_CHUNK_BYTES_MAX).await?.into()),
            None => {
                let part = Bytes::from(puller.pull(&next_name(snapshot, from), PEER_CHUNK_BYTES_MAX).await?);
                let description = part.first_chunk().ok_or_else(|| FetchError::Failed("a chunk is cut".into()))?;
                (Chunk::decode(description), part.slice(DESCRIPTION_BYTES..))
            }
        };

        // The writer refuses a chunk without records, or with other ones than it claims.
        records = records.saturating_sub(chunk.tally.records.max(1));
        from = chunk.end();
        slot.send((chunk, file));
    }
    Ok(())
}

/// Fills the received database from `chunks`, and removes it again unless it is complete.
fn write(
    shared: &Shared,
    snapshot: &SnapshotOffer,
    manifest: Manifest,
    chunks: mpsc::Receiver<Pulled>,
) -> Result<(), FetchError> {
    let disk = &shared.config.disk;
    remove_received(disk);

    let store = SledStore::new(disk.clone(), RECEIVED_DIR);
    let filled = fill(shared, &store, snapshot, manifest, chunks);
    // The store's files are sealed or are removed next, so a failed close does not matter.
    let _ = store.close();

    if filled.is_err() {
        remove_received(disk);
    }
    filled
}

fn fill(
    shared: &Shared,
    store: &SledStore,
    snapshot: &SnapshotOffer,
    manifest: Manifest,
    mut chunks: mpsc::Receiver<Pulled>,
) -> Result<(), FetchError> {
    let config = &shared.config;
    let snapshot_bytes = snapshot.streamed_bytes.unwrap_or_else(|| manifest.bytes());
    let mut need = FetchSpace::new(snapshot_bytes, manifest.tally.bytes, config.reserve_bytes);
    let own_bytes = || folder::bytes(&config.disk.resolve(STORE_DIR));
    ensure_free(shared, if snapshot.keeps_reserves { need.keeping_reserves(own_bytes()) } else { need })?;

    let mut filling = Filling::new(Sizes::default());
    while let Some((chunk, file)) = chunks.blocking_recv() {
        need.advance(&chunk);
        ensure_free(shared, need)?;
        filling.add(store, &chunk::decode_with(&chunk, &file, &chunk.name(), mechi_bulk::give_way)?)?;
    }

    failpoint!("snap_recv_before_sync", |why| Err(FetchError::Failed(why)));
    let _timer = config.metrics.snap_db_fsync_duration_seconds.start_timer();
    Ok(filling.commit(store, manifest.meta, Some(manifest.tally))?)
}

/// Frees space until the next step of a fetch fits. Fails if the remaining steps cannot fit.
fn ensure_free(shared: &Shared, need: FetchSpace) -> Result<(), FetchError> {
    let config = &shared.config;
    while let Some(size) = space::size_of(config.disk.root()) {
        // A ballast that cannot be measured is not counted on.
        let ballast_bytes = free_space::ballast_bytes(&config.disk).ok().flatten().unwrap_or(0);
        let release_bytes = need.ballast_to_release(size.free, ballast_bytes);
        if release_bytes == Some(0) {
            break;
        }

        // If even the whole ballast would not suffice, it stays, and only expendable files can help.
        let has_freed = (config.free_spare)(release_bytes.unwrap_or(0));
        if !has_freed {
            return Err(FetchError::Full(format!("{} bytes must be free, and {} are", need.total_bytes(), size.free)));
        }
    }
    Ok(())
}

impl From<Fatal> for FetchError {
    fn from(error: Fatal) -> Self {
        Self::Failed(error.to_string())
    }
}
