//! The controllers: each compares desired and actual state in the cache, and returns the transactions that bring them
//! together.
//!
//! # Design
//!
//! A controller is a pure function of the cache, a key and the time, and returns a [`Plan`]. It keeps no state between
//! calls: it computes each step of a longer operation from the stored objects. A crash between two steps therefore
//! needs no special handling.
//!
//! The cache may be stale, and a former leader may still be writing. So the cache records what a controller reads
//! (`mechi_model::cache`, `reads.rs`), and [`Reconciler`](reconciler::Reconciler) adds that record to the transaction
//! as its guards. If something has changed, the store refuses the transaction, and the controller plans again from a
//! newer cache. The [`Dispatcher`](dispatch::Dispatcher) uses the same record to queue a key again. So a controller
//! names neither guards nor triggers; its module says which of its reads only advise.
//!
//! Start reading at [`replica_set`], which shows the whole pattern.

// The parts that the controllers share.
pub(crate) mod fields;
pub(crate) mod pods;
mod step;
mod revision_history;

// The controllers.
pub mod replica_set;
pub mod deployment;
pub(crate) mod stateful_set;
pub(crate) mod daemon_set;
pub(crate) mod job;
pub(crate) mod cron_job;
mod disruption;
mod endpoints;
mod load_balancer;
mod volumes;
pub mod garbage_collector;
pub mod namespace;
mod root_ca;
pub mod node;

// The control loop.
pub mod reconciler;
mod subjects;
pub mod dispatch;
#[doc(hidden)]
pub mod role;

pub use mechi_model::Now;

use crate::limits::RESERVED_BYTES;
use mechi_model::cache::Cache;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::limits::{REPLICA_BATCH_MAX, TXN_BYTES_MAX};

/// What a controller wants to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The transaction to write, if there is one.
    pub txns: Vec<Txn>,
    /// When to reconcile again even if nothing changes, in milliseconds of [`Now::ms`].
    pub again_ms: Option<u64>,
    /// Events to record once everything was written.
    pub notes: Vec<Event>,
}

impl Plan {
    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.txns.is_empty()
    }

    /// A plan that only writes this transaction, if there is one.
    fn writing(txn: Option<Txn>) -> Self {
        Self { txns: Vec::from_iter(txn), ..Self::default() }
    }

    /// Asks for another reconcile at this time, unless an earlier one is planned.
    fn requeue_at(&mut self, ms: u64) {
        self.again_ms = Some(self.again_ms.map_or(ms, |planned_ms| planned_ms.min(ms)));
    }

    /// Records an event of type Normal about the reconciled object.
    fn report(&mut self, reason: &'static str, message: impl Into<String>) {
        self.notes.push(Event::normal(reason, message));
    }

    /// Records an event of type Warning about the reconciled object.
    fn warn(&mut self, reason: &'static str, message: impl Into<String>) {
        self.notes.push(Event::warning(reason, message));
    }
}

/// Whether a transaction can take a further part, beside its owner of this size and the guards of recorded reads.
fn has_room(txn: &Txn, part: &Txn, owner_bytes: usize) -> bool {
    let new_write_count = part.writes().iter().filter(|write| txn.write_of(write.key()).is_none()).count();
    txn.writes().len() + new_write_count <= REPLICA_BATCH_MAX + 1
        && txn.guards().len() + part.guards().len() <= REPLICA_BATCH_MAX
        && txn.bytes() + part.bytes() + owner_bytes + RESERVED_BYTES <= TXN_BYTES_MAX
}

/// Takes the events that a component reports.
#[doc(hidden)]
pub type EventSink = Box<dyn Fn(&'static str, Vec<Event>) + Send>;

/// An event that a controller reports, before it is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The object that the event is about; `None` means the reconciled object.
    pub about: Option<InvolvedObject>,
    /// Whether its type is Warning.
    pub is_warning: bool,
    /// The reason, for programs.
    pub reason: &'static str,
    /// The message, for users.
    pub message: String,
}

impl Event {
    pub(crate) fn normal(reason: &'static str, message: impl Into<String>) -> Self {
        Self { about: None, is_warning: false, reason, message: message.into() }
    }

    pub(crate) fn warning(reason: &'static str, message: impl Into<String>) -> Self {
        Self { about: None, is_warning: true, reason, message: message.into() }
    }

    /// Names the object that the event is about.
    pub(crate) fn involving(self, object: InvolvedObject) -> Self {
        Self { about: Some(object), ..self }
    }
}

/// The object that an event is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InvolvedObject {
    /// Its key.
    pub key: ObjectKey,
    /// Its uid; empty if unknown.
    pub uid: String,
    /// Its resource version at the time of the event.
    pub resource_version: String,
}

impl InvolvedObject {
    /// Describes an object in the cache. If it is missing or cannot be parsed, only its key is known.
    pub fn of(cache: &Cache, key: &ObjectKey) -> Self {
        let mut involved = Self { key: key.clone(), uid: String::new(), resource_version: String::new() };
        if let Some(object) = cache.any(key)
            && let Some(meta) = object.meta()
        {
            involved.uid = meta.uid.clone();
            involved.resource_version = object.modified().to_string();
        }
        involved
    }
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod migration_tests;
#[cfg(test)]
mod tests;
