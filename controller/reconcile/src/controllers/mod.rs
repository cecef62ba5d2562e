//! The controllers: each compares desired and actual state in the cache, and returns the transactions that bring them
//! together.
//!
//! A reconciler is a pure function of the cache, a key and the time. It keeps no state between calls: each step of a
//! longer operation is computed from what the store holds, so a crash between two steps needs no special handling. A
//! controller writes only objects that it owns, its own status fields, and finalizers that it set.

pub(crate) mod pods;
pub mod replica_set;
pub mod deployment;
pub mod garbage_collector;
pub mod namespace;
pub mod node;
mod step;
pub(crate) mod job;
pub(crate) mod cron_job;
mod revision_history;
pub(crate) mod stateful_set;
pub(crate) mod daemon_set;
mod endpoints;
mod disruption;
mod root_ca;
mod volumes;
pub mod reconciler;
mod triggers;
pub mod dispatch;
pub mod manager;

pub use mechi_model::Now;

// The name under which it was released.
pub use garbage_collector as collect;

use mechi_model::cache::Cache;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::writes;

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

/// The name of [`InvolvedObject`] in version 0.1.0.
#[deprecated(note = "renamed to `InvolvedObject`")]
pub type About = InvolvedObject;

impl InvolvedObject {
    /// An object in the cache.
    pub fn of(cache: &Cache, key: &ObjectKey) -> Self {
        let object =
            cache.any(key).and_then(|object| Some((object.meta()?.uid.clone(), object.modified().to_string())));
        let (uid, resource_version) = object.unwrap_or_default();
        Self { key: key.clone(), uid, resource_version }
    }
}

/// An event that a controller reports, before it is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The object; by default the one that was reconciled.
    pub about: Option<InvolvedObject>,
    /// Whether its type is Warning.
    pub is_warning: bool,
    /// The reason, for programs.
    pub reason: &'static str,
    /// The message, for users.
    pub message: String,
}

/// The name of [`Event`] in version 0.1.0.
#[deprecated(note = "renamed to `Event`")]
pub type Note = Event;

/// What a reconciler wants to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Transactions to write one after the other, each with the leader's fence. A refused one ends the plan.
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

    fn requeue_at(&mut self, ms: u64) {
        self.again_ms = Some(self.again_ms.map_or(ms, |other| other.min(ms)));
    }

    fn event(&mut self, is_warning: bool, reason: &'static str, message: String) {
        self.notes.push(Event { about: None, is_warning, reason, message });
    }

    fn event_about(&mut self, cache: &Cache, key: &ObjectKey, is_warning: bool, reason: &'static str, message: String) {
        self.notes.push(Event { about: Some(InvolvedObject::of(cache, key)), is_warning, reason, message });
    }
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod migration_tests;
#[cfg(test)]
mod tests;
