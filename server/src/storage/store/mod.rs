//! The database of a running member: the core's catalog over generations in sled.

mod timeouts;
mod sled;
mod sealed;
pub(super) mod checkpoint_files;
mod workers;
mod open_generations;
mod generations;

pub(crate) use self::sled::LOG;
pub use generations::SledStore;
pub use sealed::Checked;
pub(super) use sealed::{Patches, Sealed};

use crate::limits::KEPT_FRAME_BUFFER_BYTES_MAX;
use mechi_core::limits::{RUN_BYTES, SNAPSHOT_CHUNK_BYTES};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::stream::Stream;
use mechi_core::store::catalog::Catalog;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::reader::Reading;
use mechi_core::store::{Buffers, Values, Visit};
use mechi_core::types::Revision;
use parking_lot::RwLock;
use std::cell::Cell;
use std::sync::Arc;

/// The store with its catalog.
#[derive(Debug)]
pub struct Database {
    /// Records which generation contains each revision. Only the keeper changes it. A thread that holds this lock must
    /// not wait for the state's lock.
    pub catalog: RwLock<Catalog>,
    /// The generations and the checkpoint.
    pub store: SledStore,
}

impl Database {
    /// Pins the stored checkpoint: its generations stay until the result is dropped.
    pub fn pin_checkpoint(&self) -> Option<Arc<Checkpoint>> {
        self.catalog.read().stored_checkpoint().cloned()
    }

    /// The snapshot of a pinned `checkpoint`.
    pub fn stream<'a>(&'a self, checkpoint: &'a Checkpoint) -> Stream<'a, SledStore> {
        let chunk_bytes = SNAPSHOT_CHUNK_BYTES - RUN_BYTES;
        Stream { checkpoint, store: &self.store, chunk_bytes, give_way: mechi_bulk::give_way }
    }
}

impl Values for Database {
    fn run_end(&self, revision: Revision) -> Revision {
        self.catalog.read().run_end(revision)
    }

    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        thread_local!(static BUFFERS: Cell<Buffers> = Cell::default());

        let mut buffers = BUFFERS.take();
        let mut reading = Reading::new(revisions);
        while !reading.is_done() {
            // The catalog's lock is released after each step, so that the keeper does not wait for a long read.
            reading.step(&self.catalog.read(), &self.store, &mut buffers, visit)?;
        }

        if buffers.bytes() <= KEPT_FRAME_BUFFER_BYTES_MAX {
            BUFFERS.set(buffers);
        }
        Ok(())
    }
}
