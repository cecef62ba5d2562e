//! Fetches the snapshots that other members offer, one at a time.
//!
//! A snapshot consists of a manifest and the chunks that it lists. The manifest is pulled first, followed by the
//! chunks. A chunk that this member already has is skipped, because chunks with equal names have equal content. An
//! interrupted fetch resumes, even after a restart. The member keeps running meanwhile, and installs the snapshot when
//! it is opened again.
//!
//! A crash must never leave an incomplete snapshot that looks complete. So:
//!
//! - Each file is written under a temporary name, and gets its final name only once it is checked and durable.
//! - The manifest gets its final name last.
//! - A failed sync ends the process.

use super::offer;
use super::pull::{Puller, Start};
use super::shared::{Member, Shared};
use crate::failpoint::failpoint;
use crate::fatal::end_process;
use crate::limits::{PEER_FULL_DISK_PAUSE, PEER_MANIFEST_BYTES_MAX};
use crate::storage::pinned_files::PART;
use crate::storage::recovery::folder::{self, STORE_DIR};
use crate::storage::recovery::free_space;
use crate::storage::space;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::keeper::FetchSpace;
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::snapshot::chunk::{self, Chunk};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::types::{Index, MemberId, Term};
use mechi_proto::mechipeerpb::SnapshotTaken;
use mechi_proto::mechipeerpb::peer_message::Message;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Instant;
use thiserror::Error as ThisError;
use tokio::task::spawn_blocking;

/// A snapshot that another member offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) from: MemberId,
    pub(super) index: Index,
    pub(super) term: Term,
    /// Whether the quorum commits without this member, which must then keep room for a later snapshot.
    pub(super) keeps_reserves: bool,
}

impl Offer {
    /// Whether both offer the same files from the same member.
    pub(super) fn is_same_snapshot(&self, other: &Self) -> bool {
        (self.from, self.index, self.term) == (other.from, other.index, other.term)
    }
}

/// A snapshot that did not fit on the disk. Raft offers it again with each heartbeat, and each fetch would write its
/// manifest and two log lines. So the member declines it without a fetch for a while.
struct Unfit {
    offer: Offer,
    retry_at: Instant,
}

/// The reason why a snapshot was not fetched.
#[derive(Debug, ThisError)]
pub(super) enum FetchError {
    /// A newer offer came, or this member stops. The fetched files stay for the next attempt.
    #[error("{0}")]
    GivenUp(&'static str),
    /// The connection broke: the fetch continues on a new one.
    #[error("{0}")]
    Cut(String),
    /// The fetch failed. Complete files stay.
    #[error("{0}")]
    Failed(String),
    /// The disk is full: the fetch removes its files, and the keeper those of earlier fetches.
    #[error("{0}")]
    Full(String),
    /// A sync failed: the process ends. A later sync, even in the next process, may succeed without having written the
    /// data (Rebello et al., ATC '20), and the snapshot would then be installed.
    #[error("{0}")]
    Unsynced(Fatal),
}

pub(super) fn sync_error(source: io::Error) -> Fatal {
    Fatal::Io { context: "sync a fetched snapshot".into(), source }
}

/// Removes the file at `path`, whose sync failed, so that the next process does not use it.
pub(super) fn discard(error: Fatal, disk: &impl Disk, path: &str) -> FetchError {
    // If this fails too, at least this process does not use the file.
    let _ = disk.unlink(path);
    FetchError::Unsynced(error)
}

/// Passes on the result of a sync, and [`discard`]s the file at `path` if the sync has failed.
fn check_sync(synced: Result<(), Fatal>, disk: &impl Disk, path: &str) -> Result<(), FetchError> {
    synced.map_err(|error| discard(error, disk, path))
}

/// Makes a fetched file durable, under its temporary name.
fn sync_temporary(disk: &impl Disk, path: &str) -> Result<(), FetchError> {
    failpoint!("snap_recv_before_sync", |why| Err(discard(sync_error(io::Error::other(why)), disk, path)));
    check_sync(disk.open(path)?.sync().map_err(sync_error), disk, path)
}

impl From<io::Error> for FetchError {
    fn from(error: io::Error) -> Self {
        if disk::is_full(&error) { Self::Full(error.to_string()) } else { Self::Failed(error.to_string()) }
    }
}

/// Fetches the most recently offered snapshot whenever an offer arrives, until the member stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut wanted = shared.wanted.subscribe();
    let mut unfit: Option<Unfit> = None;
    loop {
        tokio::select! {
            biased;
            () = shared.stopped() => return,
            _ = wanted.changed() => {}
        }

        let offer = wanted.borrow_and_update().clone();
        let Some(offer) = offer else { continue };
        let Some(member) = shared.member(offer.from) else { continue };
        let is_needed = (shared.config.applied)() < offer.index;
        let is_paused = unfit.as_ref().is_some_and(|unfit| unfit.offer == offer && Instant::now() < unfit.retry_at);

        let mut ok = !is_needed;
        if is_needed && !is_paused {
            let fetched = fetch_and_report(&shared, &member, &offer).await;
            if let Err(FetchError::Full(_)) = fetched {
                unfit = Some(Unfit { offer: offer.clone(), retry_at: Instant::now() + PEER_FULL_DISK_PAUSE });
            }
            ok = fetched.is_ok();
        }

        // Queue the answer now, before this member stops to install the snapshot. If there is no connection, the answer
        // is lost, and the sender repeats its offer.
        member.bulk.push(Message::Taken(SnapshotTaken { index: offer.index, ok }));

        if is_needed && ok {
            // Skip repetitions of this offer that came during the fetch, but keep an offer of another snapshot.
            if wanted.borrow_and_update().as_ref().is_some_and(|next| next.index != offer.index) {
                wanted.mark_changed();
            }
            (shared.local.snapshot_received)(offer.index, offer.term);
        }
    }
}

/// Fetches one snapshot, and reports the result to the log and the metrics.
async fn fetch_and_report(shared: &Arc<Shared>, member: &Member, offer: &Offer) -> Result<(), FetchError> {
    let Offer { index, term, .. } = *offer;
    let metrics = &shared.config.metrics;
    let label = [member.label.as_str()];

    let began = Instant::now();
    tracing::info!(from = member.label, index, term, "receiving database snapshot");
    metrics.snapshot_receive_inflights_total.with_label_values(&label).inc();
    let mut fetch = SnapshotFetch::new(shared.clone(), offer.clone());
    let result = fetch.run(member).await;
    metrics.snapshot_receive_inflights_total.with_label_values(&label).dec();

    match result {
        Ok(bytes) => {
            tracing::info!(from = member.label, index, term, bytes, "received and saved database snapshot");
            metrics.snapshot_receive_success.with_label_values(&label).inc();
            let seconds = began.elapsed().as_secs_f64();
            metrics.snapshot_receive_total_duration_seconds.with_label_values(&label).observe(seconds);
            metrics.snap_db_save_total_duration_seconds.observe(seconds);
            Ok(())
        }
        Err(FetchError::Unsynced(error)) => end_process(&error),
        Err(error) => {
            metrics.snapshot_receive_failures.with_label_values(&label).inc();
            tracing::warn!(from = member.label, index, term, why = %error, "failed to receive a snapshot");
            if let FetchError::Full(_) = error {
                fetch.remove_files().await;
                shared.config.pins.fetch_lacked_room();
            }
            Err(error)
        }
    }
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
        let ballast_to_release = release_bytes.unwrap_or(0);
        let has_freed = (config.free_spare)(ballast_to_release);
        if !has_freed {
            return Err(FetchError::Full(format!("{} bytes must be free, and {} are", need.total_bytes(), size.free)));
        }
    }
    Ok(())
}

/// [`FetchSpace::new`] or [`FetchSpace::keeping_reserves`].
type Measure = fn(u64, &[Chunk], u64, u64) -> FetchSpace;

/// The fetch of one snapshot.
pub(super) struct SnapshotFetch {
    shared: Arc<Shared>,
    offer: Offer,
    /// The names that this attempt may have created, temporary and final. They are removed if the disk is full.
    file_names: Vec<String>,
}

impl SnapshotFetch {
    pub(super) fn new(shared: Arc<Shared>, offer: Offer) -> Self {
        Self { shared, offer, file_names: Vec::new() }
    }

    /// Fetches the snapshot from `member`, and makes it durable. Returns the number of received bytes.
    pub(super) async fn run(&mut self, member: &Member) -> Result<u64, FetchError> {
        let Offer { index, term, .. } = self.offer;
        let name = offer::name(index, term);
        self.shared.config.pins.fetch_manifest(&name);
        if self.is_on_disk(&name).await? {
            return Ok(0);
        }

        let mut puller = Puller::new(self.shared.clone(), member.id, self.offer.clone());
        let manifest = self.fetch_manifest(&mut puller, &name).await?;
        self.shared.config.pins.fetch(&manifest);

        let missing = self.missing_chunks(&manifest).await?;
        // If the chunks do not fit, their temporary files from earlier attempts are removed too.
        self.file_names.extend(missing.iter().map(|chunk| temporary_name(&chunk.name())));

        if self.offer.keeps_reserves {
            self.make_room(FetchSpace::keeping_reserves, &manifest, &missing).await?;
        }
        for (position, chunk) in missing.iter().enumerate() {
            self.make_room(FetchSpace::new, &manifest, &missing[position..]).await?;
            self.file_names.push(chunk.name());
            self.fetch_chunk(&mut puller, chunk).await?;
        }
        self.make_room(FetchSpace::new, &manifest, &[]).await?;

        let _timer = self.shared.config.metrics.snap_db_fsync_duration_seconds.start_timer();
        self.commit_manifest(manifest).await?;
        Ok(puller.bytes)
    }

    /// Runs disk accesses on a blocking thread.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T, FetchError> + Send + 'static,
    ) -> Result<T, FetchError> {
        let shared = self.shared.clone();
        spawn_blocking(move || work(&shared)).await.map_err(|_| FetchError::GivenUp("this member stops"))?
    }

    /// Whether the whole snapshot is already on the disk, for example because the process was killed before installing
    /// it.
    async fn is_on_disk(&self, name: &str) -> Result<bool, FetchError> {
        let name = name.to_owned();
        self.run_blocking(move |shared| {
            let disk = &shared.config.disk;
            let dir = &shared.config.snapshots;
            let path = join(dir, &name);

            let bytes = match disk::read(disk, &path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
                bytes => bytes?,
            };
            let Ok(manifest) = Manifest::decode(&bytes, &path) else { return Ok(false) };

            shared.config.pins.fetch(&manifest);
            if snapshot::verify(disk, dir, &manifest).is_err() {
                return Ok(false);
            }
            check_sync(snapshot::make_durable(disk, dir, &manifest), disk, &path)?;
            Ok(true)
        })
        .await
    }

    /// Pulls the manifest to its temporary name, and checks that it is the offered one.
    async fn fetch_manifest(&mut self, puller: &mut Puller, name: &str) -> Result<Manifest, FetchError> {
        // Make room for the manifest now. The room that the chunks need is known only once the manifest has arrived.
        self.run_blocking(|shared| ensure_free(shared, FetchSpace::at_once(STORE_SPARE_BYTES))).await?;

        // Do not resume a partial manifest. It may have come from another member, whose manifest has the same name but
        // different content.
        let temporary = temporary_name(name);
        self.file_names.push(temporary.clone());
        puller.pull(name, None, PEER_MANIFEST_BYTES_MAX, Start::Anew).await?;

        let offer = self.offer.clone();
        self.run_blocking(move |shared| {
            let path = join(&shared.config.snapshots, &temporary);
            let bytes = disk::read(&shared.config.disk, &path)?;
            let manifest = Manifest::decode(&bytes, &path).map_err(|error| FetchError::Failed(error.to_string()))?;

            if (manifest.index(), manifest.term()) != (offer.index, offer.term) {
                let found = format!("index {} of term {}", manifest.index(), manifest.term());
                return Err(FetchError::Failed(format!("the manifest that came is of {found}")));
            }
            Ok(manifest)
        })
        .await
    }

    /// Returns the missing chunks. Also removes leftover temporary files that do not belong to this snapshot.
    async fn missing_chunks(&self, manifest: &Manifest) -> Result<Vec<Chunk>, FetchError> {
        let manifest = manifest.clone();
        self.run_blocking(move |shared| {
            let disk = &shared.config.disk;
            let dir = &shared.config.snapshots;

            let wanted: BTreeSet<String> = manifest
                .chunks
                .iter()
                .map(Chunk::name)
                .chain([manifest.name()])
                .map(|name| temporary_name(&name))
                .collect();
            own_files::remove_all(disk, Folder::Snapshots, dir, |name| name.ends_with(PART) && !wanted.contains(name));

            let mut missing = Vec::new();
            let mut seen = BTreeSet::new();
            for chunk in &manifest.chunks {
                let path = join(dir, &chunk.name());
                if chunk::check_file(chunk, disk, &path).is_ok() {
                    // A chunk under its final name is normally synced, but not if an operator has copied it here. If
                    // this sync fails, the file is not discarded, because this member's own snapshots may use it too.
                    disk.open(&path)?.sync().map_err(|error| FetchError::Unsynced(sync_error(error)))?;
                } else if seen.insert(path) {
                    missing.push(*chunk);
                }
            }
            Ok(missing)
        })
        .await
    }

    /// Makes room for the first of the `missing` chunks. If there is none, makes room for the database that the next
    /// start must rebuild from the snapshot.
    async fn make_room(&self, measure: Measure, manifest: &Manifest, missing: &[Chunk]) -> Result<(), FetchError> {
        let snapshot_bytes = manifest.bytes();
        let missing = missing.to_vec();

        self.run_blocking(move |shared| {
            let database_bytes = folder::bytes(&shared.config.disk.resolve(STORE_DIR));
            ensure_free(shared, measure(snapshot_bytes, &missing, database_bytes, shared.config.reserve_bytes))
        })
        .await
    }

    async fn fetch_chunk(&self, puller: &mut Puller, chunk: &Chunk) -> Result<(), FetchError> {
        let name = chunk.name();
        let bytes = u64::from(chunk.file_bytes);

        let is_resumed = puller.pull(&name, Some(bytes), bytes, Start::Resume).await?;
        match self.commit_chunk(*chunk).await {
            // The damage may be in the part that an earlier attempt has written, so pull the whole file once more.
            Err(FetchError::Failed(_)) if is_resumed => {
                puller.pull(&name, Some(bytes), bytes, Start::Anew).await?;
                self.commit_chunk(*chunk).await
            }
            result => result,
        }
    }

    /// Checks a chunk against the manifest, makes it durable, and gives it its final name.
    async fn commit_chunk(&self, chunk: Chunk) -> Result<(), FetchError> {
        self.run_blocking(move |shared| {
            let disk = &shared.config.disk;
            let dir = &shared.config.snapshots;
            let path = join(dir, &chunk.name());
            let temporary = join(dir, &temporary_name(&chunk.name()));

            if let Err(error) = chunk::check_file(&chunk, disk, &temporary) {
                disk.unlink(&temporary)?;
                return Err(FetchError::Failed(error.to_string()));
            }

            sync_temporary(disk, &temporary)?;
            disk.rename(&temporary, &path)?;
            Ok(())
        })
        .await
    }

    /// Syncs the folder so that the chunks' names are durable, and gives the manifest its final name. Then verifies the
    /// whole snapshot.
    async fn commit_manifest(&self, manifest: Manifest) -> Result<(), FetchError> {
        self.run_blocking(move |shared| {
            let disk = &shared.config.disk;
            let dir = &shared.config.snapshots;
            let path = join(dir, &manifest.name());
            let temporary = join(dir, &temporary_name(&manifest.name()));
            let sync_names = || check_sync(disk.sync_dir(dir).map_err(sync_error), disk, &path);

            sync_temporary(disk, &temporary)?;
            sync_names()?;
            disk.rename(&temporary, &path)?;
            sync_names()?;

            if let Err(error) = snapshot::verify(disk, dir, &manifest) {
                // A manifest must not exist without its chunks.
                disk.unlink(&path)?;
                sync_names()?;
                return Err(FetchError::Failed(error.to_string()));
            }
            Ok(())
        })
        .await
    }

    /// Removes the files of this attempt from a full disk.
    async fn remove_files(&mut self) {
        let names = std::mem::take(&mut self.file_names);
        let removed = self.run_blocking(move |shared| {
            for name in names {
                // Most of these names do not exist: the file was renamed, or never created.
                own_files::remove(&shared.config.disk, Folder::Snapshots, &shared.config.snapshots, &name);
            }
            Ok(())
        });
        // If this fails, the keeper's next garbage collection removes the files.
        let _ = removed.await;
    }
}

/// The temporary name of an incomplete file.
pub(super) fn temporary_name(name: &str) -> String {
    format!("{name}{PART}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::disk::sim::{Fault, SimDisk};

    #[test]
    fn a_file_whose_sync_fails_is_removed_and_ends_the_process() {
        for fault in [Fault::SyncKeepsPages, Fault::SyncDropsPages] {
            let disk = SimDisk::new();
            disk.create("chunk.part").unwrap().write_at(b"fetched", 0).unwrap();
            disk.fail_at(disk.operations(), fault);
            let error = sync_temporary(&disk, "chunk.part").unwrap_err();
            assert!(matches!(error, FetchError::Unsynced(Fatal::Io { .. })), "{error:?}");
            // If it existed, its next sync would succeed, as it does on the simulated disk.
            assert_eq!(disk.list("").unwrap(), [""; 0], "{fault:?}");
        }
        let disk = SimDisk::new();
        disk.create("chunk.part").unwrap().write_at(b"fetched", 0).unwrap();
        sync_temporary(&disk, "chunk.part").unwrap();
        assert_eq!(disk.list("").unwrap(), ["chunk.part"]);
    }
}
