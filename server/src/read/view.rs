//! Pins the revisions of open reads against compaction.
//!
//! A compaction takes effect at once for new reads, but the keeper removes no version that an open view needs. A client
//! that stops reading would keep the history for ever, so an idle view expires once a compaction has passed it. A
//! reader therefore calls [`View::touch`] before each slice, and fails if its view is gone.

use mechi_core::outcome::Error;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A view is idle when its client has not read from it for this long.
const VIEW_IDLE_MAX: Duration = Duration::from_secs(60);

/// The revisions that open reads are pinned to.
#[derive(Default)]
pub struct Views {
    pins: Mutex<Pins>,
}

#[derive(Default)]
struct Pins {
    /// By the id of the view.
    open: BTreeMap<u64, Pin>,
    last_id: u64,
}

struct Pin {
    revision: i64,
    touched_at: Instant,
}

impl Views {
    /// Pins `revision`; call it under the state's read lock, so that no compaction slips in between.
    pub fn open(self: &Arc<Self>, revision: i64) -> View {
        let mut pins = self.pins.lock();
        pins.last_id += 1;
        let id = pins.last_id;

        pins.open.insert(id, Pin { revision, touched_at: Instant::now() });
        View { held: Arc::new(Held { views: self.clone(), id }), revision }
    }

    /// Expires the idle views below `compact_revision`, and returns the oldest pinned revision, or `i64::MAX` if there
    /// is none.
    ///
    /// Call it under the state's write lock.
    pub fn floor(&self, compact_revision: i64) -> i64 {
        let mut pins = self.pins.lock();
        let now = Instant::now();
        pins.open.retain(|_, pin| pin.revision >= compact_revision || now - pin.touched_at < VIEW_IDLE_MAX);

        pins.open.values().map(|pin| pin.revision).min().unwrap_or(i64::MAX)
    }

    /// How many views are open (`etcd_mvcc_db_open_read_transactions`).
    pub fn count(&self) -> usize {
        self.pins.lock().open.len()
    }
}

/// Keeps one revision readable until it is dropped or expires.
pub struct View {
    held: Arc<Held>,
    /// The revision that this view reads at.
    pub revision: i64,
}

/// Removes a pin when its last view is dropped.
struct Held {
    views: Arc<Views>,
    id: u64,
}

impl View {
    /// A view of a later `revision` under the same pin. Reading from either keeps both from expiring.
    pub(super) fn at(&self, revision: i64) -> Self {
        assert!(revision >= self.revision, "a pin protects no earlier revision");
        Self { held: self.held.clone(), revision }
    }

    /// Records that the client still reads. Fails with `Compacted` if the view has expired.
    pub fn touch(&self) -> Result<(), Error> {
        let mut pins = self.held.views.pins.lock();
        let pin = pins.open.get_mut(&self.held.id).ok_or(Error::Compacted)?;
        pin.touched_at = Instant::now();
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.views.pins.lock().open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_view_ends_only_when_a_compaction_needs_it() {
        let views = Arc::new(Views::default());
        let (idle, busy) = (views.open(5), views.open(6));
        views.pins.lock().open.get_mut(&idle.held.id).unwrap().touched_at -= VIEW_IDLE_MAX;

        assert_eq!([views.floor(-1), views.floor(5), views.floor(7)], [5, 5, 6]);
        assert_eq!([idle.touch(), busy.touch()], [Err(Error::Compacted), Ok(())]);
    }
}
