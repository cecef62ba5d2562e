//! Fetches snapshots that other members offer: one at a time, file by file, each checked; the manifest comes last.
//!
//! A file is written under a temporary name, and an interrupted fetch continues, also after a restart. Chunks that this
//! member has already are not fetched: equal names mean equal bytes. Writes continue meanwhile; opening the member
//! again installs the snapshot. If memory allows, its state is restored while the chunks arrive.

use super::offer;
use super::pull::Puller;
use super::shared::{Member, Shared};
use crate::failpoint::failpoint;
use crate::fatal::end_process;
use crate::limits::PEER_MANIFEST_BYTES_MAX;
use crate::storage::pinned_files::PART;
use crate::storage::recovery::folder::{self, STORE_DIR};
use crate::storage::space;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::keeper::bytes_to_install;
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
    /// The disk is full: the fetched files are removed.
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

fn durable(synced: Result<(), Fatal>, disk: &impl Disk, path: &str) -> Result<(), FetchError> {
    synced.map_err(|error| discard(error, disk, path))
}

/// Makes a fetched file durable, under its temporary name.
fn sync_part(disk: &impl Disk, path: &str) -> Result<(), FetchError> {
    failpoint!("snap_recv_before_sync", |why| durable(Err(sync_error(io::Error::other(why))), disk, path));
    durable(disk.open(path)?.sync().map_err(sync_error), disk, path)
}

impl From<io::Error> for FetchError {
    fn from(error: io::Error) -> Self {
        if disk::is_full(&error) { Self::Full(error.to_string()) } else { Self::Failed(error.to_string()) }
    }
}

/// Fetches the newest offered snapshot, again and again until the member stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut wanted = shared.wanted.subscribe();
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
        let ok = !is_needed || take(&shared, &member, &offer).await;
        // Before the member stops to install it. Without a connection the answer is lost, and the offer is repeated.
        member.bulk.push(Message::Taken(SnapshotTaken { index: offer.index, ok }));
        if is_needed && ok {
            // The same offer may have been repeated during the fetch.
            if wanted.borrow_and_update().as_ref().is_some_and(|next| next.index != offer.index) {
                wanted.mark_changed();
            }
            (shared.local.snapshot_received)(offer.index, offer.term);
        }
    }
}

/// Fetches one snapshot; returns whether it is complete.
async fn take(shared: &Arc<Shared>, member: &Member, offer: &Offer) -> bool {
    let Offer { index, term, .. } = *offer;
    let (network, label) = (&shared.config.metrics, [member.label.as_str()]);
    let began = Instant::now();
    tracing::info!(from = member.label, index, term, "receiving database snapshot");
    network.snapshot_receive_inflights_total.with_label_values(&label).inc();
    let mut taking = Taking::new(shared.clone(), offer.clone());
    let result = taking.run(member).await;
    network.snapshot_receive_inflights_total.with_label_values(&label).dec();
    match result {
        Ok(bytes) => {
            tracing::info!(from = member.label, index, term, bytes, "received and saved database snapshot");
            network.snapshot_receive_success.with_label_values(&label).inc();
            let took = began.elapsed().as_secs_f64();
            network.snapshot_receive_total_duration_seconds.with_label_values(&label).observe(took);
            network.snap_db_save_total_duration_seconds.observe(took);
            true
        }
        Err(FetchError::Unsynced(error)) => end_process(&error),
        Err(error) => {
            network.snapshot_receive_failures.with_label_values(&label).inc();
            tracing::warn!(from = member.label, index, term, why = %error, "failed to receive a snapshot");
            if let FetchError::Full(_) = error {
                taking.remove_all().await;
            }
            false
        }
    }
}

/// Gives up spare files until `bytes` are free; refuses the snapshot if there are no more.
fn make_room(Shared { config, .. }: &Shared, bytes: u64) -> Result<(), FetchError> {
    while let Some(size) = space::size_of(config.disk.root()).filter(|size| size.free < bytes) {
        if !(config.free_spare)(bytes - size.free) {
            return Err(FetchError::Full(format!("{bytes} bytes must be free, and {} are", size.free)));
        }
    }
    Ok(())
}

/// The fetch of one snapshot.
pub(super) struct Taking {
    shared: Arc<Shared>,
    offer: Offer,
    /// Files of this attempt, complete or in part.
    fetched: Vec<String>,
}

impl Taking {
    pub(super) fn new(shared: Arc<Shared>, offer: Offer) -> Self {
        Self { shared, offer, fetched: Vec::new() }
    }

    /// Returns the number of fetched bytes.
    pub(super) async fn run(&mut self, member: &Member) -> Result<u64, FetchError> {
        let Offer { index, term, .. } = self.offer;
        let name = offer::name(index, term);
        self.shared.config.pins.fetch_manifest(&name);
        if self.is_there(&name).await? {
            return Ok(0);
        }
        let mut puller = Puller::new(self.shared.clone(), member.id, self.offer.clone());
        // The manifest says how much room the chunks need, but must fit itself.
        self.on_disk(|shared| make_room(shared, STORE_SPARE_BYTES)).await?;
        // Manifests of different members differ, so a part of one is not continued.
        self.fetched.push(part(&name));
        puller.pull(&name, None, PEER_MANIFEST_BYTES_MAX, false).await?;
        let manifest = self.decode(&name).await?;
        self.shared.config.pins.fetch(&manifest);
        let missing = self.missing(&manifest).await?;
        // On a full disk, their parts from earlier attempts are removed too.
        self.fetched.extend(missing.iter().map(|chunk| part(&chunk.name())));
        self.make_room(&manifest, &missing).await?;
        self.fetched.extend(missing.iter().map(Chunk::name));
        for chunk in &missing {
            self.fetch_chunk(&mut puller, chunk).await?;
        }
        let _timer = self.shared.config.metrics.snap_db_fsync_duration_seconds.start_timer();
        self.finish(manifest).await?;
        Ok(puller.bytes)
    }

    /// Runs disk accesses on a blocking thread.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T, FetchError> + Send + 'static,
    ) -> Result<T, FetchError> {
        let shared = self.shared.clone();
        spawn_blocking(move || work(&shared)).await.map_err(|_| FetchError::GivenUp("this member stops"))?
    }

    /// Whether the whole snapshot is here already, as after a kill before its installation.
    async fn is_there(&self, name: &str) -> Result<bool, FetchError> {
        let name = name.to_owned();
        self.on_disk(move |shared| {
            let (disk, dir) = (&shared.config.disk, &shared.config.snapshots);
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
            durable(snapshot::make_durable(disk, dir, &manifest), disk, &path)?;
            Ok(true)
        })
        .await
    }

    async fn decode(&self, name: &str) -> Result<Manifest, FetchError> {
        let (path, offer) = (part(name), self.offer.clone());
        self.on_disk(move |shared| {
            let path = join(&shared.config.snapshots, &path);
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

    /// Returns the missing chunks. Removes parts of earlier attempts that this one does not need.
    async fn missing(&self, manifest: &Manifest) -> Result<Vec<Chunk>, FetchError> {
        let manifest = manifest.clone();
        self.on_disk(move |shared| {
            let (disk, dir) = (&shared.config.disk, &shared.config.snapshots);
            let wanted: BTreeSet<String> =
                manifest.chunks.iter().map(Chunk::name).chain([manifest.name()]).map(|name| part(&name)).collect();
            own_files::remove_all(disk, Folder::Snapshots, dir, |name| name.ends_with(PART) && !wanted.contains(name));
            let mut missing = Vec::new();
            let mut seen = BTreeSet::new();
            for chunk in &manifest.chunks {
                let path = join(dir, &chunk.name());
                if chunk::check_file(chunk, disk, &path).is_ok() {
                    // A file with this name was synced, unless it was copied here by hand. It is not removed: this
                    // member's own snapshots may contain the chunk too.
                    disk.open(&path)?.sync().map_err(|error| FetchError::Unsynced(sync_error(error)))?;
                } else if seen.insert(path) {
                    missing.push(*chunk);
                }
            }
            Ok(missing)
        })
        .await
    }

    /// Makes room for the chunks, and for the database that the next start must rebuild from them.
    async fn make_room(&self, manifest: &Manifest, missing: &[Chunk]) -> Result<(), FetchError> {
        let snapshot = manifest.bytes();
        let missing = missing.iter().map(|chunk| u64::from(chunk.file_bytes)).sum();
        self.on_disk(move |shared| {
            let database = folder::bytes(&shared.config.disk.resolve(STORE_DIR));
            make_room(shared, bytes_to_install(snapshot, missing, database).saturating_add(shared.config.reserve_bytes))
        })
        .await
    }

    async fn fetch_chunk(&self, puller: &mut Puller, chunk: &Chunk) -> Result<(), FetchError> {
        let name = chunk.name();
        let bytes = u64::from(chunk.file_bytes);
        let continued = puller.pull(&name, Some(bytes), bytes, true).await?;
        match self.keep_chunk(*chunk).await {
            // The part of an earlier attempt was damaged: fetch the whole file.
            Err(FetchError::Failed(_)) if continued => {
                puller.pull(&name, Some(bytes), bytes, false).await?;
                self.keep_chunk(*chunk).await
            }
            kept => kept,
        }
    }

    /// Checks a chunk against the manifest, makes it durable, and gives it its name.
    async fn keep_chunk(&self, chunk: Chunk) -> Result<(), FetchError> {
        self.on_disk(move |shared| {
            let (disk, dir) = (&shared.config.disk, &shared.config.snapshots);
            let (path, temporary) = (join(dir, &chunk.name()), join(dir, &part(&chunk.name())));
            if let Err(error) = chunk::check_file(&chunk, disk, &temporary) {
                disk.unlink(&temporary)?;
                return Err(FetchError::Failed(error.to_string()));
            }
            sync_part(disk, &temporary)?;
            disk.rename(&temporary, &path)?;
            Ok(())
        })
        .await
    }

    /// Makes the names of the chunks durable, then gives the manifest its name, then reads all chunks back.
    async fn finish(&self, manifest: Manifest) -> Result<(), FetchError> {
        self.on_disk(move |shared| {
            let (disk, dir) = (&shared.config.disk, &shared.config.snapshots);
            let (path, temporary) = (join(dir, &manifest.name()), join(dir, &part(&manifest.name())));
            let sync_names = || durable(disk.sync_dir(dir).map_err(sync_error), disk, &path);
            sync_part(disk, &temporary)?;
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
    async fn remove_all(&mut self) {
        let names = std::mem::take(&mut self.fetched);
        let removed = self.on_disk(move |shared| {
            for name in names {
                // Most were renamed, or never created.
                own_files::remove(&shared.config.disk, Folder::Snapshots, &shared.config.snapshots, &name);
            }
            Ok(())
        });
        // The next collection of garbage removes the rest.
        let _ = removed.await;
    }
}

/// The temporary name of an incomplete file.
pub(super) fn part(name: &str) -> String {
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
            let error = sync_part(&disk, "chunk.part").unwrap_err();
            assert!(matches!(error, FetchError::Unsynced(Fatal::Io { .. })), "{error:?}");
            // If it existed, its next sync would succeed, as it does on the simulated disk.
            assert_eq!(disk.list("").unwrap(), [""; 0], "{fault:?}");
        }
        let disk = SimDisk::new();
        disk.create("chunk.part").unwrap().write_at(b"fetched", 0).unwrap();
        sync_part(&disk, "chunk.part").unwrap();
        assert_eq!(disk.list("").unwrap(), ["chunk.part"]);
    }
}
