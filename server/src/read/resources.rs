//! The resources that all reads share: a memory budget, a limit on concurrent reads from the store, and the cache of
//! loaded values.

use super::page_cache::PageCounts;
use super::view::Views;
use crate::admission::fair_queue::{Class, Queues, Seats};
use crate::limits;
use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::mvcc::Item;
use mechi_core::outcome::{Error, Fatal};
use mechi_core::store::{Values, Visit};
use mechi_core::types::Revision;
use mechi_core::types::record::Record;
use parking_lot::RwLock;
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
    /// One permit for each KiB that lists may load ahead. They hold these while their clients read, so nobody waits for
    /// them.
    pub(super) ahead_budget: Arc<Semaphore>,
    /// Bounds concurrent store reads: each one occupies a thread and memory in the store.
    store_reads: Arc<Semaphore>,
    /// Loaded values are cached only while the records in memory take fewer bytes than this.
    cache_bytes: Arc<AtomicU64>,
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
            ahead_budget: Arc::new(Semaphore::new(budget_kib as usize / 2)),
            store_reads: Arc::new(Semaphore::new(limits::STORE_READS_MAX)),
            cache_bytes: Arc::default(),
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

    /// Waits until `bytes` of the budget are free, and takes them. A read that exceeds the budget takes all of it.
    pub async fn reserve(&self, bytes: u64) -> OwnedSemaphorePermit {
        let kib = u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX).clamp(1, self.budget_kib);
        self.budget.clone().acquire_many_owned(kib).await.expect("the budget is never closed")
    }

    /// Runs `work` on a blocking thread, once it is its turn to read the store.
    pub async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let turn = self.store_reads.clone().acquire_owned().await.expect("it is never closed");
        let reads = self.clone();
        blocking(move || {
            // The thread holds the turn until it has finished, even if the request is cancelled.
            let _turn = turn;
            work(&reads)
        })
        .await
    }

    /// Stops the member, because the store has failed or answered wrongly.
    pub fn fail(&self, fatal: Fatal) {
        (self.fatal)(&fatal);
    }

    /// Returns the key-values of `items` in wire form, and charges them to the client.
    pub(super) async fn load(&self, items: Vec<Item>) -> Result<Vec<Bytes>, Error> {
        self.charge(&items);
        if items.iter().all(|item| item.resident) {
            return Ok(kvs(&items, Bytes::new()));
        }

        self.in_turn(move |reads| {
            let mut cold = Vec::new();
            reads.load_cold(&items, &mut cold)?;
            Ok(kvs(&items, cold.into()))
        })
        .await
    }

    /// Counts `items` towards the rate of the client's lists.
    pub(super) fn charge(&self, items: &[Item]) {
        if let Some(queues) = &self.queues {
            queues.charge_list(items.iter().map(|item| u64::from(item.wire_len)).sum());
        }
    }

    /// Fills `cold` with the records of those `items` that are not in memory, one after the other. It blocks.
    ///
    /// It caches a record whose stub was touched before. So a list that nobody repeats leaves nothing in memory.
    pub(super) fn load_cold(&self, items: &[Item], cold: &mut Vec<u8>) -> Result<(), Error> {
        let items: Vec<&Item> = items.iter().filter(|item| !item.resident).collect();
        let mut offsets = vec![0];
        for item in &items {
            offsets.push(offsets[offsets.len() - 1] + item.wire_len as usize);
        }
        let place = |position: usize| offsets[position]..offsets[position + 1];

        // Growing by doubling would exceed the caller's budget.
        cold.reserve_exact(offsets[items.len()].saturating_sub(cold.len()));
        cold.resize(offsets[items.len()], 0);
        self.visit(&items, &mut |position, wire| cold[place(position)].copy_from_slice(wire))?;

        let read_again: Vec<usize> = (0..items.len()).filter(|position| items[*position].head.touch()).collect();
        for batch in read_again.chunks(limits::CACHED_RECORDS_PER_LOCK) {
            let cache_bytes = self.cache_bytes.load(Relaxed);
            if self.state.read().mvcc.resident_bytes() + place(batch[0]).len() as u64 > cache_bytes {
                break;
            }
            let record = |position: &usize| (items[*position].mod_revision, Record::from_wire(&cold[place(*position)]));
            let records: Vec<_> = batch.iter().map(record).collect();
            self.state.write().mvcc.admit(records, cache_bytes);
        }
        Ok(())
    }

    /// Visits the records of `items` in the store, in any order. It blocks. A failing store stops the member.
    pub(super) fn visit(&self, items: &[&Item], visit: Visit<'_>) -> Result<(), Error> {
        let revisions: Vec<Revision> = items.iter().map(|item| item.mod_revision).collect();
        self.values.visit_all(&revisions, visit).map_err(|fatal| {
            self.fail(fatal);
            Error::Stopped
        })
    }
}

/// The key-values of `items` in wire form. `cold` has those that are not in memory, as [`Reads::load_cold`] fills it.
pub(super) fn kvs(items: &[Item], mut cold: Bytes) -> Vec<Bytes> {
    let kv = |item: &Item| {
        if !item.resident {
            return cold.split_to(item.wire_len as usize);
        }
        item.head.touch();
        item.head.to_bytes()
    };
    items.iter().map(kv).collect()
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
