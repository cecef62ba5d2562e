//! Implements [`Kv`] on top of the in-memory store, for tests.

use super::memory::Memory;
use super::{Batch, Error, Kv, LeaseId, Outcome, Page, Range, Revision, Txn, Watch};
use crate::limits::WATCH_BATCH_REVISIONS_MAX;
use bytes::Bytes;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// An in-memory store that tasks can share. Leases use the real clock, but expiry is only checked on each request.
///
/// # Examples
///
/// ```
/// # use mechi_runtime as mechi_controller;
/// use mechi_controller::kv::{Kv, Local, Txn, Watch};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let store = Local::new(1);
/// let mut watch = store.watch("a".into(), "z".into(), 2).await?;
///
/// store.txn(&Txn::new().put("colour", "red")).await?;
/// let batch = watch.next().await?;
/// assert_eq!(batch.events[0].key(), "colour");
/// assert_eq!(batch.through, 2);
/// # anyhow::Ok(()) })?;
/// # anyhow::Ok(())
/// ```
#[derive(Clone)]
pub struct Local {
    inner: Arc<Inner>,
}

struct Inner {
    store: Mutex<Memory>,
    /// Wakes the watches.
    changed: watch::Sender<Revision>,
    created: Instant,
}

/// A watch on a [`Local`].
pub struct LocalWatch {
    store: Local,
    changed: watch::Receiver<Revision>,
    key: Bytes,
    end: Bytes,
    /// The first revision that has not been delivered.
    next: Revision,
}

impl Local {
    /// An empty store.
    pub fn new(cluster_id: u64) -> Self {
        let (changed, _) = watch::channel(1);
        let inner = Inner { store: Mutex::new(Memory::new(cluster_id)), changed, created: Instant::now() };
        Self { inner: Arc::new(inner) }
    }

    /// Accesses the store, and wakes its watches afterwards.
    pub fn with<T>(&self, act: impl FnOnce(&mut Memory) -> T) -> T {
        let mut store = self.lock();
        let result = act(&mut store);
        let revision = store.revision();
        drop(store);

        self.inner.changed.send_replace(revision);
        result
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.inner.store.lock().expect("no thread panics while it has the lock")
    }

    /// Expires the leases that are due, and then serves a request. `act` also receives the time in milliseconds.
    fn serve_request<T>(&self, act: impl FnOnce(&mut Memory, u64) -> T) -> T {
        let now_ms = self.inner.created.elapsed().as_millis() as u64;
        self.with(|store| {
            store.expire(now_ms);
            act(store, now_ms)
        })
    }
}

impl Kv for Local {
    type Watch = LocalWatch;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        self.serve_request(|store, _| store.range(&range))
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        self.serve_request(|store, _| store.txn(txn))
    }

    async fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> Result<LocalWatch, Error> {
        let changed = self.inner.changed.subscribe();
        Ok(LocalWatch { store: self.clone(), changed, key, end, next: from })
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        Ok(self.serve_request(|store, now_ms| store.grant(ttl.as_millis() as u64, now_ms)))
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        self.serve_request(|store, now_ms| store.keep_alive(lease, now_ms))
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.serve_request(|store, _| store.revoke(lease))
    }
}

impl Watch for LocalWatch {
    async fn next(&mut self) -> Result<Batch, Error> {
        loop {
            // The signal is cleared before the read, so that a write after the read ends the wait below.
            self.changed.borrow_and_update();
            let batch = self.store.lock().events(&self.key, &self.end, self.next, WATCH_BATCH_REVISIONS_MAX)?;
            if batch.through >= self.next {
                self.next = batch.through + 1;
                return Ok(batch);
            }

            if self.changed.changed().await.is_err() {
                return Err(Error::Unavailable("the store is gone".to_owned()));
            }
        }
    }
}
