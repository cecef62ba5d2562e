//! The resources that all reads share: a memory budget, a limit on concurrent reads from the store, and the cache of
//! loaded values.

use super::page_cache::PageCounts;
use super::view::Views;
use crate::admission::fair_queue::{Class, Queues, Seats};
use crate::limits;
use mechi_core::apply::state::State;
use mechi_core::limits::BLOCK_BYTES_MAX;
use mechi_core::mvcc::Item;
use mechi_core::outcome::{Error, Fatal};
use mechi_core::store::Values;
use mechi_core::types::Revision;
use mechi_core::types::record::Record;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A member's read path. Clones are cheap, and share all resources.
#[derive(Clone)]
pub struct Reads {
    /// The replicated state.
    pub state: Arc<RwLock<State>>,
    /// The store, which has the evicted values.
    pub values: Arc<dyn Values + Send + Sync>,
    /// The pinned revisions.
    pub views: Arc<Views>,
    pub(super) pages: Arc<PageCounts>,
    /// One permit for each KiB that reads may hold.
    budget: Arc<Semaphore>,
    budget_kib: u32,
    /// Bounds concurrent store reads: each one occupies a thread and memory in the store.
    store_reads: Arc<Semaphore>,
    /// Loaded values are cached only while the records in memory take fewer bytes than this.
    cache_bytes: Arc<AtomicU64>,
    /// Whether even a short list is read chunk by chunk. It is set only in the clone that serves one request.
    pub(super) is_lazy: bool,
    /// The fair queues of the requesting client. They are set only in the clone that serves one request.
    pub(super) queues: Option<Arc<Queues>>,
    /// Stops the member when the store fails during a read.
    fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
}

impl Reads {
    /// Makes the read path; `budget_bytes` bounds what all reads together may hold in memory.
    pub fn new(
        state: Arc<RwLock<State>>,
        values: Arc<dyn Values + Send + Sync>,
        views: Arc<Views>,
        budget_bytes: u64,
        fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
    ) -> Self {
        const BUDGET_KIB_MIN: u32 = 1024;

        let budget_kib =
            u32::try_from(budget_bytes / 1024).unwrap_or(u32::MAX).clamp(BUDGET_KIB_MIN, limits::READ_BUDGET_KIB_MAX);
        Self {
            state,
            values,
            views,
            pages: Arc::default(),
            budget: Arc::new(Semaphore::new(budget_kib as usize)),
            budget_kib,
            store_reads: Arc::new(Semaphore::new(limits::STORE_READS_MAX)),
            cache_bytes: Arc::default(),
            is_lazy: false,
            queues: None,
            fatal,
        }
    }

    /// Enables caching of loaded values, as long as the records in memory take less than `bytes`.
    #[must_use]
    pub fn caching_up_to(self, bytes: u64) -> Self {
        Self { cache_bytes: Arc::new(bytes.into()), ..self }
    }

    /// Returns a clone that charges its work to a client's `queues`.
    pub(super) fn for_client(&self, queues: Option<&Arc<Queues>>) -> Self {
        Self { queues: queues.cloned(), ..self.clone() }
    }

    /// Changes the bound of [`Reads::caching_up_to`], for all clones.
    pub fn set_cache_bytes(&self, bytes: u64) {
        self.cache_bytes.store(bytes, Relaxed);
    }

    /// Caches records that a read has loaded. This takes the state's write lock, so call it only on a thread that may
    /// block.
    pub fn admit(&self, records: Vec<(Revision, Record)>) {
        for batch in records.chunks(limits::STORE_LOAD_RECORDS) {
            if !self.has_cache_room() {
                break;
            }
            self.state.write().mvcc.admit(batch.iter().cloned(), self.cache_bytes.load(Relaxed));
        }
    }

    fn has_cache_room(&self) -> bool {
        self.state.read().mvcc.resident_bytes() + (BLOCK_BYTES_MAX as u64) < self.cache_bytes.load(Relaxed)
    }

    /// Waits until `bytes` of the budget are free, and takes them. A read that exceeds the budget takes all of it.
    pub async fn reserve(&self, bytes: u64) -> OwnedSemaphorePermit {
        let kib = u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX).clamp(1, self.budget_kib);
        self.budget.clone().acquire_many_owned(kib).await.expect("the budget is never closed")
    }

    /// Waits for a turn to read the store on a blocking thread.
    pub async fn store_turn(&self) -> OwnedSemaphorePermit {
        self.store_reads.clone().acquire_owned().await.expect("it is never closed")
    }

    /// Stops the member, because the store has failed or answered wrongly.
    pub fn fail(&self, fatal: Fatal) {
        (self.fatal)(&fatal);
    }

    /// The whole records of `items`, in their order; a failing store stops the member.
    pub(super) fn records(&self, items: &[Item]) -> Result<Vec<Record>, Error> {
        let evicted = items.iter().filter(|item| !item.resident).map(|item| item.mod_revision);
        let loaded = self.load(evicted.collect()).map_err(|fatal| {
            self.fail(fatal);
            Error::Stopped
        })?;

        let mut records = Vec::with_capacity(items.len());
        for item in items {
            let record = if item.resident { item.head.clone() } else { loaded[&item.mod_revision].clone() };
            record.touch();
            records.push(record);
        }
        Ok(records)
    }

    /// Loads records from the store, and caches them.
    fn load(&self, mut lacking: BTreeSet<Revision>) -> Result<BTreeMap<Revision, Record>, Fatal> {
        let mut loaded = BTreeMap::new();
        let is_list = lacking.len() > 1;
        if is_list {
            self.values.read_ahead(&Vec::from_iter(lacking.iter().copied()));
            loaded = self.load_with_neighbours(&mut lacking)?;
        }

        let lacking = Vec::from_iter(lacking);
        let records = self.values.load_all(&lacking)?;
        debug_assert_eq!(records.len(), lacking.len(), "the store returns every record, or fails");

        let rest: Vec<_> = lacking.iter().copied().zip(records).collect();
        loaded.extend(rest.iter().cloned());
        self.admit(rest);
        Ok(loaded)
    }

    /// Loads and caches whole frames while the cache has room. Returns the wanted records that it has found, and
    /// removes their revisions from `lacking`.
    ///
    /// A list is ordered by key, but the database stores records by revision. Without this, a list would read the same
    /// frame again for each of its records.
    fn load_with_neighbours(&self, lacking: &mut BTreeSet<Revision>) -> Result<BTreeMap<Revision, Record>, Fatal> {
        let mut loaded = BTreeMap::new();
        while let Some(&first) = lacking.first()
            && self.has_cache_room()
        {
            let neighbours = self.values.neighbours(first)?;
            for (revision, record) in &neighbours {
                if lacking.remove(revision) {
                    loaded.insert(*revision, record.clone());
                }
            }
            self.admit(neighbours);

            // A store may return no neighbours, and asking again would not help.
            if lacking.contains(&first) {
                break;
            }
        }
        Ok(loaded)
    }
}

/// Waits for a *seat*, a slot in the client's fair queue that allows reading one slice of a list. Take the seat before
/// reserving memory, because the opposite order can deadlock.
pub async fn list_seat(queues: Option<&Arc<Queues>>) -> Option<Seats<'_>> {
    Some(queues?.take(Class::List, 1).await)
}

/// Runs a read of the store on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(Error::Stopped))
}
