//! The database (sled): values that do not fit into memory. It is not durable and can be lost at any time.
//!
//! In reading order: [`keys`] and [`block`] (formats), [`applied`] (up to which entry it is complete), [`scan`] (reads
//! all records), [`usable`] (whether it can be trusted at open), [`mem`] (in memory, for tests). [`crate::flush`] writes
//! the state's changes, and [`crate::restore`] reads the state back.

pub mod applied;
pub mod block;
pub mod keys;
pub mod mem;
pub mod scan;
pub mod usable;

use crate::outcome::Fatal;
use crate::record::Record;
use crate::types::Revision;
use bytes::Bytes;

/// An atomic batch: after a process crash, the store has all of it or nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Pairs to set, in any order.
    pub puts: Vec<(Vec<u8>, Vec<u8>)>,
    /// Keys to remove. No key is in both lists.
    pub removes: Vec<Vec<u8>>,
}

impl Batch {
    /// Whether the batch changes nothing.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.removes.is_empty()
    }
}

/// An ordered key-value store (get, scan, commit). It is not durable; the WAL and the snapshots are.
///
/// A server whose threads share a store also requires `Send + Sync`.
pub trait Store {
    /// Returns the value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal>;

    /// Returns the last pair with `from <= key <= to`, in key order.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fatal>;

    /// Calls `visit` with each pair with `from <= key < to`, ascending, until it returns false.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), Fatal>;

    /// Applies `batch` atomically.
    fn commit(&self, batch: Batch) -> Result<(), Fatal>;
}

impl<P: std::ops::Deref<Target: Store>> Store for P {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        (**self).get(key)
    }
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fatal> {
        (**self).last(from, to)
    }
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), Fatal> {
        (**self).scan(from, to, visit)
    }
    fn commit(&self, batch: Batch) -> Result<(), Fatal> {
        (**self).commit(batch)
    }
}

/// Loads values that are not in memory.
pub trait Values {
    /// Returns the record written at `revision`; errors: [`Fatal::EngineLost`] if it is missing or damaged.
    fn load(&self, revision: Revision) -> Result<Record, Fatal>;

    /// Returns the records written at `revisions`, in the same order; errors: see [`Values::load`].
    fn load_all(&self, revisions: &[Revision]) -> Result<Vec<Record>, Fatal> {
        revisions.iter().map(|revision| self.load(*revision)).collect()
    }
}

/// For a state with all values in memory; loading one is a bug.
pub struct AllInMemory;

impl Values for AllInMemory {
    fn load(&self, revision: Revision) -> Result<Record, Fatal> {
        Err(Fatal::Bug(format!("value of revision {revision} is not in memory")))
    }
}

/// Finds records in a store's blocks by revision.
#[derive(Clone, Debug)]
pub struct Blocks<S>(pub S);

impl<S: Store> Values for Blocks<S> {
    fn load(&self, revision: Revision) -> Result<Record, Fatal> {
        let missing = || Fatal::EngineLost(format!("record {revision} is missing"));
        let (first, key) = (keys::record(Revision::new(0, 0)), keys::record(revision));
        let (key, value) = self.0.last(&first, &key)?.ok_or_else(missing)?;
        match block::decode(&key, &value)? {
            block::Block::Run(run) => {
                for entry in run.entries() {
                    let entry = entry?;
                    if entry.revision >= revision {
                        return if entry.revision == revision { Ok(entry.record) } else { Err(missing()) };
                    }
                }
                Err(missing())
            }
            block::Block::Part(part) if part.revision == revision && part.number == 0 => {
                Ok(scan::joined(&self.0, revision)?.record)
            }
            block::Block::Part(_) => Err(missing()),
        }
    }
}
