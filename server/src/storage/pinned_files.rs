//! Files of the snapshots' folder that must not be removed although no own snapshot needs them.

use crate::limits::{PEER_PINS_MAX, PEER_SNAPSHOT_SILENCE};
use mechi_core::snapshot::chunk::Chunk;
use mechi_core::snapshot::manifest::Manifest;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The suffix of an incomplete file.
pub(crate) const PART: &str = ".part";

/// The files that other members fetch, for a limited time, those that this member fetches, and those that are held. The
/// keeper checks them before it removes a file.
#[derive(Debug, Default)]
pub struct Pins {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Ordered by the last request, the oldest first.
    offered: Vec<Offered>,
    /// The files of the snapshot that this member fetches or is about to install.
    fetching: BTreeSet<String>,
    /// The files of [`Held`] snapshots.
    held: Vec<BTreeSet<String>>,
}

#[derive(Debug)]
struct Offered {
    manifest: String,
    names: BTreeSet<String>,
    until: Instant,
}

impl Pins {
    /// Whether a file must stay; cheap.
    pub fn is_pinned(&self, name: &str) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.offered.retain(|offered| offered.until > now);
        state.fetching.contains(name.strip_suffix(PART).unwrap_or(name))
            || state.offered.iter().any(|offered| offered.names.contains(name))
            || state.held.iter().any(|names| names.contains(name))
    }

    /// Keeps the files of a snapshot until the result is dropped.
    pub fn hold(self: &Arc<Self>, manifest: &Manifest) -> Held {
        let names = names(manifest);
        self.state.lock().held.push(names.clone());
        Held { pins: self.clone(), names }
    }

    /// Pins the files of an offered snapshot, as long as the other member requests them.
    pub(crate) fn offer(&self, manifest: &Manifest, time: Duration) {
        let mut state = self.state.lock();
        let name = manifest.name();
        state.offered.retain(|offered| offered.manifest != name);
        if state.offered.len() >= PEER_PINS_MAX {
            state.offered.remove(0);
        }
        state.offered.push(Offered { names: names(manifest), manifest: name, until: Instant::now() + time });
    }

    /// Whether a file belongs to an offered snapshot; extends the pin of its files.
    pub(crate) fn serves(&self, name: &str) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        let at = state.offered.iter().position(|offered| offered.until > now && offered.names.contains(name));
        let Some(at) = at else { return false };
        let mut offered = state.offered.remove(at);
        offered.until = offered.until.max(now + PEER_SNAPSHOT_SILENCE);
        state.offered.push(offered);
        true
    }

    /// Pins the files of the snapshot that this member fetches, and unpins those of earlier ones.
    pub(crate) fn fetch(&self, manifest: &Manifest) {
        self.state.lock().fetching = names(manifest);
    }

    /// Pins the manifest of a snapshot whose other files are not known yet.
    pub(crate) fn fetch_manifest(&self, name: &str) {
        // Earlier files stay pinned: this snapshot may need them too.
        self.state.lock().fetching.insert(name.to_owned());
    }
}

/// Keeps the files of a snapshot.
#[derive(Debug)]
pub struct Held {
    pins: Arc<Pins>,
    names: BTreeSet<String>,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut state = self.pins.state.lock();
        if let Some(place) = state.held.iter().position(|names| *names == self.names) {
            state.held.swap_remove(place);
        }
    }
}

fn names(manifest: &Manifest) -> BTreeSet<String> {
    manifest.chunks.iter().map(Chunk::name).chain([manifest.name()]).collect()
}
