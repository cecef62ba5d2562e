//! The database of a running member: the core's catalog over generations in sled.

mod timeouts;
mod sled;
mod workers;
mod open_generations;
mod generations;

pub(crate) use self::sled::LOG;
pub use generations::SledStore;

use crate::limits::STORE_LOAD_RECORDS;
use mechi_core::outcome::Fatal;
use mechi_core::store::Values;
use mechi_core::store::catalog::{Catalog, Stored};
use mechi_core::types::Revision;
use mechi_core::types::record::Record;
use parking_lot::RwLock;

/// The store with its catalog.
#[derive(Debug)]
pub struct Database {
    /// Records which generation contains each revision. Only the keeper changes it. A thread that holds this lock must
    /// not wait for the state's lock.
    pub catalog: RwLock<Catalog>,
    /// The generations and the checkpoint.
    pub store: SledStore,
}

impl Values for Database {
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal> {
        // Look the revisions up in ascending order. Neighbouring revisions share a block, which is then read only once.
        let mut order: Vec<usize> = (0..revisions.len()).collect();
        order.sort_unstable_by_key(|position| revisions[*position]);

        // The catalog's lock is released after each batch, so that the keeper does not wait for a long read.
        let mut records = vec![None; revisions.len()];
        for positions in order.chunks(STORE_LOAD_RECORDS) {
            let wanted: Vec<Revision> = positions.iter().map(|position| revisions[*position]).collect();
            let found = Stored(&self.catalog.read(), &self.store).find_all(&wanted)?;
            debug_assert_eq!(found.len(), wanted.len(), "the catalog answers for each revision");

            for (position, record) in positions.iter().zip(found) {
                records[*position] = record;
            }
        }
        Ok(records)
    }

    fn read_ahead(&self, revisions: &[Revision]) {
        for batch in revisions.chunks(STORE_LOAD_RECORDS) {
            Stored(&self.catalog.read(), &self.store).read_ahead(batch);
        }
    }

    fn neighbours(&self, revision: Revision) -> Result<Vec<(Revision, Record)>, Fatal> {
        Stored(&self.catalog.read(), &self.store).neighbours(revision)
    }
}
