//! A *role* is a component, such as a scheduler or a set of controllers, that runs in several replicas and acts only in
//! the elected leader.
//!
//! A role does no I/O. [`crate::replica`] keeps its cache up to date, tells it when it leads, asks it for transactions,
//! and gives it their results.

use crate::host::{Effect, Moment};
use crate::kv::{Error, KeyValue, Outcome, Revision, Txn};
use crate::metrics::Metrics;
use crate::reflector::ReflectorCache;
use bytes::Bytes;

/// A transaction and its id, under which the role receives the response.
pub type TxnRequest = (u64, Txn);

/// What the replica does after the role has received the result of a transaction.
pub enum Next {
    /// Nothing more is sent under this id.
    Nothing,
    /// Sends the same transaction again after a delay, because its outcome is unknown.
    Resend,
    /// Pauses the role's planning for `FAILURE_PAUSE_MS`.
    Pause,
}

/// What a component does while it leads.
pub trait Role: Send + 'static {
    /// The part of the store that the role reads.
    type Cache: ReflectorCache<Staged: Send, Changes: Send> + Send;

    /// Creates an empty cache.
    fn new_cache(&self) -> Self::Cache;

    /// Returns the election's key from the cache.
    fn election<'a>(cache: &'a Self::Cache, key: &str) -> Option<&'a KeyValue>;

    /// Receives an update of the cache, even while another replica leads. `is_list` is false if it comes from a watch.
    fn cache_updated(
        &mut self,
        cache: &mut Self::Cache,
        changes: <Self::Cache as ReflectorCache>::Changes,
        is_list: bool,
        now: Moment,
    );

    /// Begins to lead under this fencing token. The cache is at least as new as the token.
    fn begin(&mut self, cache: &mut Self::Cache, token: Revision);

    /// Resets the role whenever the replica loses or gains the leadership. The role receives no responses to the
    /// transactions that are still in flight.
    fn end(&mut self, cache: &mut Self::Cache);

    /// Returns the next transaction, if there is one. The replica adds the fence.
    fn plan(&mut self, cache: &mut Self::Cache, now: Moment) -> Option<TxnRequest>;

    /// Names the objects that the role must read from the store before it can plan further.
    fn objects_to_read(&self) -> Option<Vec<String>> {
        None
    }

    /// Receives the objects that [`Role::objects_to_read`] named. Missing objects are left out, and the list is empty
    /// if the store did not answer. Returns the next transaction.
    fn on_objects_read(&mut self, _: &mut Self::Cache, _: Vec<KeyValue>, _: Moment) -> Option<TxnRequest> {
        None
    }

    /// Receives the response to a transaction.
    fn answered(
        &mut self,
        cache: &mut Self::Cache,
        request: &TxnRequest,
        result: Result<Outcome, Error>,
        now: Moment,
    ) -> Next;

    /// Returns the next effect to start, with its id. An effect is stopped when the leadership ends.
    fn next_effect(&mut self) -> Option<(u64, Effect)> {
        None
    }

    /// Receives the result of an effect.
    fn effect_ended(&mut self, _id: u64, _result: Result<Bytes, String>, _: Moment) {}

    /// When to plan again, if nothing changes before.
    fn due_ms(&self) -> Option<u64>;

    /// Updates the role's gauges.
    fn measure(&self, metrics: &Metrics);
}
