//! Receives one snapshot, and writes it straight into a new database.
//!
//! It copies the sender's generations if they suit this member. Otherwise it pulls chunks, which have only the live
//! records, and which are all that 0.4.0 sends.
//!
//! That database lies beside the member's own, and gets its checkpoint last, once all was checked
//! and read back. So a crash never leaves an incomplete snapshot that looks complete. The next start checks the
//! whole state, and only then replaces the member's database.

use super::offered::{Offer, frames_name, head_name, next_name};
use super::pull::{FetchError, Puller};
use super::shared::Shared;
use crate::failpoint::failpoint;
use crate::limits::{PEER_CHUNK_BYTES_MAX, PEER_MANIFEST_BYTES_MAX};
use crate::storage::recovery::{RECEIVED_DIR, remove_received};
use crate::storage::space;
use crate::storage::store::SledStore;
use bytes::Bytes;
use mechi_core::disk;
use mechi_core::keeper::{Budget, Policy};
use mechi_core::limits::COPY_PART_BLOCKS;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::Filling;
use mechi_core::snapshot::chunk::{self, Chunk, DESCRIPTION_BYTES};
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::snapshot::stream;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::copy::Part;
use mechi_core::types::Revision;
use mechi_proto::mechipeerpb::SnapshotOffer;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

const MIB: u64 = 1 << 20;

/// What is pulled after the head of a snapshot.
enum Plan {
    Copy(Checkpoint),
    Chunks(Manifest),
}

/// One of those pieces.
enum Pulled {
    Frames(Part, Vec<u8>),
    Chunk(Chunk, Bytes),
}

/// Receives the offered snapshot, and makes it durable. Returns the number of received bytes. A failure leaves no file.
pub(super) async fn run(shared: &Arc<Shared>, offer: &Offer) -> Result<u64, FetchError> {
    let snapshot = offer.snapshot;
    let mut puller = Puller::new(shared.clone(), offer.from, offer.clone());
    let plan = Arc::new(pull_head(&mut puller, offer, (shared.config.budget)()).await?);

    // One piece is pulled while the one before it is written. The writer ends when the channel closes, and is always
    // awaited, so that nothing writes to the folder once this has returned.
    let (pieces_tx, pieces_rx) = mpsc::channel(1);
    let (writer, written_plan) = (shared.clone(), plan.clone());
    let writing = spawn_blocking(move || write(&writer, &snapshot, &written_plan, pieces_rx));
    let pulled = match &*plan {
        Plan::Copy(checkpoint) => pull_frames(&mut puller, checkpoint, pieces_tx).await,
        Plan::Chunks(manifest) => pull_chunks(&mut puller, &snapshot, manifest, pieces_tx).await,
    };
    let written = writing.await.map_err(|_| FetchError::GivenUp("this member stops"))?;

    pulled.and(written).map(|()| puller.bytes)
}

/// Pulls the checkpoint, or the manifest of 0.4.0, and checks that it is the offered one.
async fn pull_head(puller: &mut Puller, offer: &Offer, budget: Budget) -> Result<Plan, FetchError> {
    let SnapshotOffer { index, term, streamed_bytes } = offer.snapshot;
    let name = if streamed_bytes.is_some() { head_name(&offer.snapshot) } else { manifest::name(index, term) };
    let head = puller.pull(&name, PEER_MANIFEST_BYTES_MAX).await?;

    let plan = if let Some(live_bytes) = streamed_bytes {
        let checkpoint = Checkpoint::from_bytes(head);
        let checkpoint = checkpoint.ok_or_else(|| FetchError::Failed("its checkpoint is damaged or newer".into()))?;
        if Policy::default().prefers_copy(&budget, &checkpoint, live_bytes) {
            Plan::Copy(checkpoint)
        } else {
            Plan::Chunks(stream::head(&checkpoint, offer.from.0))
        }
    } else {
        Plan::Chunks(Manifest::decode(&head, &name)?)
    };

    let (Plan::Copy(Checkpoint { meta, .. }) | Plan::Chunks(Manifest { meta, .. })) = &plan;
    if (meta.applied_index, meta.applied_term) != (index, term) {
        let found = format!("index {} of term {}", meta.applied_index, meta.applied_term);
        return Err(FetchError::Failed(format!("the snapshot that came is of {found}")));
    }
    Ok(plan)
}

/// Pulls all parts of the checkpoint's generations, unless the writer fails.
async fn pull_frames(
    puller: &mut Puller,
    checkpoint: &Checkpoint,
    pieces: mpsc::Sender<Pulled>,
) -> Result<(), FetchError> {
    for part in checkpoint.parts(COPY_PART_BLOCKS) {
        let Ok(slot) = pieces.reserve().await else { break };
        slot.send(Pulled::Frames(part, puller.pull(&frames_name(part), PEER_CHUNK_BYTES_MAX).await?));
    }
    Ok(())
}

/// Pulls chunks until they have the manifest's records, or the writer has failed. It takes the listed ones, if any.
async fn pull_chunks(
    puller: &mut Puller,
    snapshot: &SnapshotOffer,
    manifest: &Manifest,
    chunks: mpsc::Sender<Pulled>,
) -> Result<(), FetchError> {
    let (mut listed, mut records) = (manifest.chunks.iter().copied(), manifest.tally.records);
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
        slot.send(Pulled::Chunk(chunk, file));
    }
    Ok(())
}

/// Fills the received database from `pieces`, and removes it again unless it is complete.
fn write(
    shared: &Shared,
    snapshot: &SnapshotOffer,
    plan: &Plan,
    pieces: mpsc::Receiver<Pulled>,
) -> Result<(), FetchError> {
    let disk = &shared.config.disk;
    remove_received(disk);

    let store = SledStore::new(disk.clone(), RECEIVED_DIR);
    let filled = fill(shared, &store, snapshot, plan, pieces);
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
    plan: &Plan,
    mut pieces: mpsc::Receiver<Pulled>,
) -> Result<(), FetchError> {
    let (budget, policy) = ((shared.config.budget)(), Policy::default());
    let file_bytes = match plan {
        Plan::Copy(checkpoint) => policy.file_bytes(checkpoint.blocks()),
        Plan::Chunks(manifest) => {
            policy.new_database_bytes(snapshot.streamed_bytes.unwrap_or_else(|| manifest.bytes()), &budget)
        }
    };
    let has_room = if budget.holds_snapshot(file_bytes) {
        ensure_free(shared, file_bytes)
    } else {
        let lacking_mib = budget.lacking_disk_bytes(file_bytes).div_ceil(MIB);
        Err(FetchError::Full(format!("the data is more than this disk holds; it must be {lacking_mib} MiB larger")))
    };
    (shared.config.on_declined)(has_room.is_err().then_some(file_bytes));
    has_room?;

    // Another program may take the space meanwhile, and sled does not survive a full disk.
    let ensure_room = |piece: &[u8]| ensure_free(shared, policy.new_database_bytes(piece.len() as u64, &budget));
    let begin_commit = || -> Result<_, FetchError> {
        failpoint!("snap_recv_before_sync", |why| Err(FetchError::Failed(why)));
        Ok(shared.config.metrics.snap_db_fsync_duration_seconds.start_timer())
    };

    match plan {
        Plan::Copy(checkpoint) => {
            for expected in checkpoint.parts(COPY_PART_BLOCKS) {
                let Some(Pulled::Frames(part, bytes)) = pieces.blocking_recv() else {
                    return Err(FetchError::Failed("a part of a generation has not come".into()));
                };
                assert_eq!(part, expected, "the parts are pulled in order");
                ensure_room(&bytes)?;
                checkpoint.write_part(store, part, &bytes)?;
            }
            let _timer = begin_commit()?;
            Ok(checkpoint.commit(store)?)
        }
        Plan::Chunks(manifest) => {
            let mut filling = Filling::new(budget.sizes());
            while let Some(Pulled::Chunk(chunk, file)) = pieces.blocking_recv() {
                ensure_room(&file)?;
                filling.add(store, &chunk::decode_with(&chunk, &file, &chunk.name(), mechi_bulk::give_way)?)?;
            }
            let _timer = begin_commit()?;
            Ok(filling.commit(store, manifest.meta.clone(), Some(manifest.tally))?)
        }
    }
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
