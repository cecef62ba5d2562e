//! The store's interface: the part of etcd's API that the control plane needs.
//!
//! Controllers decide from a cache that may be stale, and their requests may be delayed or repeated. So every write is
//! a [`Txn`] with a [`Guard`] for each key that the decision depends on. If any of these keys has changed, the store
//! refuses the whole transaction, and the controller decides again.
//!
//! The trait [`Kv`] has two implementations: [`Etcd`] for Mechi or etcd, and [`Local`] for tests. `Local` wraps
//! [`memory::Memory`], which simulations use directly.

mod guard;
mod txn;
mod pages;
mod etcd;
pub mod memory;
mod local;

pub use etcd::Etcd;
pub use guard::{Guard, KeyState};
pub use local::Local;
#[doc(hidden)]
pub use pages::{Pages, get, key_after};
pub use txn::{Txn, Write};

use crate::limits::API_PAGE;
use bytes::Bytes;
use std::future::Future;
use std::time::Duration;

/// A revision of the store.
pub type Revision = i64;

/// The id of a lease.
pub type LeaseId = i64;

/// A key with its value and revisions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The creation revision.
    pub created: Revision,
    /// The revision of the last change.
    pub modified: Revision,
    /// The number of writes to the key, counting its creation.
    pub version: i64,
    /// The lease; 0 for none.
    pub lease: LeaseId,
}

/// A range of keys to read.
#[derive(Clone, Debug, Default)]
pub struct Range {
    /// The first key.
    pub key: Bytes,
    /// The end, exclusive.
    pub end: Bytes,
    /// The maximal number of keys; 0 for all.
    pub limit: usize,
    /// The revision to read at; 0 for the newest, linearizable.
    pub revision: Revision,
}

/// The response to a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The keys, in order.
    pub items: Vec<KeyValue>,
    /// Whether the range has more keys.
    pub more: bool,
    /// The store's revision at the time of the read.
    pub revision: Revision,
    /// The id of the cluster that answered.
    pub cluster_id: u64,
}

/// The outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All writes were applied at this revision.
    Committed(Revision),
    /// A guard failed, and nothing was written.
    Refused {
        /// The store's revision.
        revision: Revision,
        /// The state of each guard's key, in the guards' order.
        seen: Vec<KeyState>,
    },
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The new state.
    Put(KeyValue),
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision of the deletion.
        revision: Revision,
    },
}

impl WatchEvent {
    /// The changed key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put(item) => &item.key,
            Self::Delete { key, .. } => key,
        }
    }

    /// The revision of the change.
    pub fn revision(&self) -> Revision {
        match self {
            Self::Put(item) => item.modified,
            Self::Delete { revision, .. } => *revision,
        }
    }
}

/// Events of a watch: whole revisions, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The events.
    pub events: Vec<WatchEvent>,
    /// All events up to this revision have been delivered.
    pub through: Revision,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A write may have been applied, or may still be. To find out, send the same transaction again.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The request was not executed. Retry later.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The revision is compacted.
    #[error("revisions up to {0} are compacted")]
    Compacted(Revision),
    /// The lease does not exist.
    #[error("there is no such lease")]
    LeaseNotFound,
    /// The request was not executed, and a retry would fail as well.
    #[error("refused: {0}")]
    Refused(String),
}

/// A store with etcd's revisions, transactions, watches and leases. [`Local`] has an example.
pub trait Kv: Clone + Send + Sync + 'static {
    /// The type of the store's watches.
    type Watch: Watch;

    /// Reads a range at one revision.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Compacted`] or [`Error::Unavailable`].
    fn range(&self, range: Range) -> impl Future<Output = Result<Page, Error>> + Send;

    /// Counts all keys of a range, and ignores its limit. The default implementation reads them page by page.
    fn count(&self, range: Range) -> impl Future<Output = Result<usize, Error>> + Send {
        async move {
            let mut range = Range { limit: API_PAGE, ..range };
            let mut count = 0;
            loop {
                let page = self.range(range.clone()).await?;
                count += page.items.len();

                match page.items.last() {
                    Some(last) if page.more => range.key = key_after(&last.key),
                    _ => return Ok(count),
                }
                if range.revision == 0 {
                    range.revision = page.revision;
                }
            }
        }
    }

    /// Executes a transaction.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Unknown`] if the response was lost. An implementation must not retry then, because only the
    /// caller knows whether that is safe.
    fn txn(&self, txn: &Txn) -> impl Future<Output = Result<Outcome, Error>> + Send;

    /// Watches a range from a revision on.
    fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> impl Future<Output = Result<Self::Watch, Error>> + Send;

    /// Grants a lease.
    fn grant(&self, ttl: Duration) -> impl Future<Output = Result<LeaseId, Error>> + Send;

    /// Renews a lease.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::LeaseNotFound`] if the lease has expired or was revoked.
    fn keep_alive(&self, lease: LeaseId) -> impl Future<Output = Result<(), Error>> + Send;

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::LeaseNotFound`] if the lease has expired or was revoked.
    fn revoke(&self, lease: LeaseId) -> impl Future<Output = Result<(), Error>> + Send;
}

/// A watch on the store.
pub trait Watch: Send + 'static {
    /// Waits for the next events, or for progress without events.
    ///
    /// # Errors
    ///
    /// Any error ends the watch. After [`Error::Compacted`] a new watch cannot continue at the same revision.
    fn next(&mut self) -> impl Future<Output = Result<Batch, Error>> + Send;
}
