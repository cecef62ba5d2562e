//! Protects snapshot files that are in use. The keeper would otherwise delete every file that does not belong to one of
//! the snapshots that it retains.
//!
//! A file is pinned for one of three reasons:
//! - It was offered to a peer. The peer may vanish, so this pin expires unless the peer keeps requesting files.
//! - This member is fetching it. This pin lasts until the member fetches another snapshot, or lacks the room.
//! - A local reader, such as a backup, holds it. This pin lasts until its [`Held`] is dropped.
//!
//! When an offer or a hold ends, or a fetch lacks room, the keeper removes the files that only this pin has kept.

use crate::limits::{PEER_PINS_MAX, PEER_SNAPSHOT_SILENCE};
use mechi_core::snapshot::chunk::Chunk;
use mechi_core::snapshot::manifest::Manifest;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The suffix of an incomplete file.
pub(crate) const PART: &str = ".part";

/// The pinned files, by name. The keeper checks them before it removes a file.
#[derive(Debug, Default)]
pub struct Pins {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The snapshots that were offered to peers, least recently requested first.
    offered: Vec<Offered>,
    /// The files of the snapshot that this member fetches or is about to install.
    fetching: BTreeSet<String>,
    /// The files of [`Held`] snapshots.
    held: Vec<BTreeSet<String>>,
    /// An offer or a hold has ended, or a fetch has lacked room, and the keeper has not learned of it yet.
    has_unpinned: bool,
}

impl State {
    fn drop_expired_offers(&mut self, now: Instant) {
        let count = self.offered.len();
        self.offered.retain(|offered| offered.expires_at > now);
        if self.offered.len() < count {
            self.has_unpinned = true;
        }
    }
}

#[derive(Debug)]
struct Offered {
    manifest_name: String,
    names: BTreeSet<String>,
    expires_at: Instant,
}

impl Pins {
    /// Whether a file must stay. This does no I/O.
    pub fn is_pinned(&self, name: &str) -> bool {
        let mut state = self.state.lock();
        state.drop_expired_offers(Instant::now());

        state.fetching.contains(name.strip_suffix(PART).unwrap_or(name))
            || state.offered.iter().any(|offered| offered.names.contains(name))
            || state.held.iter().any(|names| names.contains(name))
    }

    /// Keeps the files of a snapshot until the result is dropped.
    pub fn hold(self: &Arc<Self>, manifest: &Manifest) -> Held {
        let names = file_names(manifest);
        self.state.lock().held.push(names.clone());
        Held { pins: self.clone(), names }
    }

    /// Pins the files of an offered snapshot for `time`. If too many offers are pinned, the least recently used offer
    /// loses its pin.
    pub(crate) fn offer(&self, manifest: &Manifest, time: Duration) {
        let mut state = self.state.lock();
        let manifest_name = manifest.name();
        state.offered.retain(|offered| offered.manifest_name != manifest_name);
        if state.offered.len() >= PEER_PINS_MAX {
            state.offered.remove(0);
            state.has_unpinned = true;
        }

        state.offered.push(Offered { manifest_name, names: file_names(manifest), expires_at: Instant::now() + time });
    }

    /// Returns whether a file belongs to an offered snapshot, and if so renews the pin of that snapshot.
    pub(crate) fn renew_if_offered(&self, name: &str) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        let has_file = |offered: &Offered| offered.expires_at > now && offered.names.contains(name);
        let Some(position) = state.offered.iter().position(has_file) else { return false };

        let mut offered = state.offered.remove(position);
        offered.expires_at = offered.expires_at.max(now + PEER_SNAPSHOT_SILENCE);
        state.offered.push(offered);
        true
    }

    /// Pins the files of the snapshot that this member fetches, and unpins those of earlier ones.
    pub(crate) fn fetch(&self, manifest: &Manifest) {
        self.state.lock().fetching = file_names(manifest);
    }

    /// Pins the manifest of a snapshot whose other files are not known yet.
    pub(crate) fn fetch_manifest(&self, name: &str) {
        // The files of an earlier fetch stay pinned, because the new snapshot may share chunks with it.
        self.state.lock().fetching.insert(name.to_owned());
    }

    /// Unpins all fetched files, because a fetch lacks room. Those of an earlier fetch may be what takes it.
    pub(crate) fn fetch_lacked_room(&self) {
        let mut state = self.state.lock();
        state.fetching.clear();
        state.has_unpinned = true;
    }

    /// Whether an offer or a hold has ended since the last call, or a fetch has lacked room.
    pub(crate) fn take_unpinned(&self) -> bool {
        let mut state = self.state.lock();
        state.drop_expired_offers(Instant::now());
        std::mem::take(&mut state.has_unpinned)
    }
}

/// Pins the files of a snapshot until it is dropped.
#[derive(Debug)]
pub struct Held {
    pins: Arc<Pins>,
    names: BTreeSet<String>,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut state = self.pins.state.lock();
        let position = state.held.iter().position(|names| *names == self.names);
        state.held.swap_remove(position.expect("only its guard removes a hold"));
        state.has_unpinned = true;
    }
}

fn file_names(manifest: &Manifest) -> BTreeSet<String> {
    manifest.chunks.iter().map(Chunk::name).chain([manifest.name()]).collect()
}
