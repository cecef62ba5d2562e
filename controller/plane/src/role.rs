//! The interface of a component that one of several replicas runs.

use crate::metrics::Metrics;
use mechi_model::cache::ReflectorCache;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Error, KeyValue, Outcome, Revision, Txn};
use mechi_reconcile::control::Now;

/// A transaction and its id, under which the role receives the response.
pub type TxnRequest = (u64, Txn);

/// What to do after a response.
pub enum Next {
    /// Nothing.
    Nothing,
    /// Write this transaction next, under the same id.
    Then(Txn),
    /// Its outcome is unknown: write it again after a wait.
    Again,
    /// Plan nothing for `FAILURE_REST_MS`.
    Rest,
}

/// What a component does while it leads.
pub trait Role: Send + 'static {
    /// Its cache.
    type Cache: ReflectorCache<Staged: Send, Changes: Send> + Default + Send;

    /// The name of its election.
    const COMPONENT: &'static str;

    /// The election's key in the cache.
    fn election(cache: &Self::Cache) -> Option<&KeyValue>;

    /// The cache was updated.
    fn cache_updated(
        &mut self,
        cache: &mut Self::Cache,
        changes: <Self::Cache as ReflectorCache>::Changes,
        is_list: bool,
        now: Now,
    );

    /// The replica became the leader under this token. The cache is at least as new as the token.
    fn begin(&mut self, cache: &mut Self::Cache, token: Revision);

    /// The replica is not the leader any more. It receives no responses to its transactions in flight.
    fn end(&mut self, cache: &mut Self::Cache);

    /// The next transaction, if there is one.
    fn plan(&mut self, cache: &mut Self::Cache, now: Now) -> Option<TxnRequest>;

    /// Objects that it needs from the store before it can plan on.
    fn wants(&self) -> Option<Vec<ObjectKey>> {
        None
    }

    /// Receives these objects, except those that do not exist; none if the store did not answer. Returns the next
    /// transaction.
    fn read(&mut self, _: &mut Self::Cache, _: Vec<KeyValue>, _: Now) -> Option<TxnRequest> {
        None
    }

    /// Receives the response to a transaction.
    fn answered(&mut self, cache: &mut Self::Cache, ask: &TxnRequest, answer: Result<Outcome, Error>, now: Now)
    -> Next;

    /// When to plan again, if nothing changes before.
    fn due_ms(&self) -> Option<u64>;

    /// Updates its gauges.
    fn measure(&self, metrics: &Metrics);
}
