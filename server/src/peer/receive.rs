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
use crate::storage::recovery::{RECEIVED_DIR, remove_received};
use crate::storage::space;
use crate::storage::store::SledStore;
use bytes::Bytes;
use mechi_core::disk;
use mechi_core::keeper::Policy;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::Filling;
use mechi_core::snapshot::chunk::{self, Chunk, DESCRIPTION_BYTES};
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::types::Revision;
use mechi_proto::mechipeerpb::SnapshotOffer;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

const MIB: u64 = 1 << 20;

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
    let (budget, policy) = ((config.budget)(), Policy::default());
    let file_bytes = policy.new_database_bytes(snapshot_bytes, &budget);
    if let lacking @ 1.. = budget.lacks_for_snapshot(file_bytes) {
        let why = format!("the data is more than this disk holds; it must be {} MiB larger", lacking.div_ceil(MIB));
        return Err(FetchError::Full(why));
    }
    ensure_free(shared, file_bytes)?;

    let mut filling = Filling::new(budget.sizes());
    while let Some((chunk, file)) = chunks.blocking_recv() {
        // Another program may have taken the space meanwhile, and sled does not survive a full disk.
        ensure_free(shared, policy.new_database_bytes(file.len() as u64, &budget))?;
        filling.add(store, &chunk::decode_with(&chunk, &file, &chunk.name(), mechi_bulk::give_way)?)?;
    }

    failpoint!("snap_recv_before_sync", |why| Err(FetchError::Failed(why)));
    let _timer = config.metrics.snap_db_fsync_duration_seconds.start_timer();
    Ok(filling.commit(store, manifest.meta, Some(manifest.tally))?)
}

/// Deletes expendable files until `bytes` fit on the disk, or fails.
fn ensure_free(shared: &Shared, bytes: u64) -> Result<(), FetchError> {
    let config = &shared.config;
    let needed_bytes = bytes.saturating_add(config.reserve_bytes);
    while let Some(size) = space::size_of(config.disk.root()).filter(|size| size.free < needed_bytes) {
        if !(config.free_spare)() {
            return Err(FetchError::Full(format!(
                "{} MiB more must be free",
                (needed_bytes - size.free).div_ceil(MIB)
            )));
        }
    }
    Ok(())
}

impl From<Fatal> for FetchError {
    fn from(error: Fatal) -> Self {
        match &error {
            Fatal::Io { source, .. } if disk::is_full(source) => Self::Full(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}
