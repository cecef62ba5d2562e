//! Removes Events. An Event is deleted when its store lease expires, or when its namespace is deleted. The API server
//! has to arrange both, because the controllers do not cache Events and so cannot collect them.

use crate::ApiServer;
use mechi_model::kv::{LeaseId, Txn};
use mechi_model::limits::{EVENT_LEASE_MS, EVENT_TTL_MS, EVENTS_BATCH_MAX};
use mechi_model::rules::resources;
use mechi_model::rules::status::Result;
use std::time::{Duration, Instant};

impl ApiServer {
    /// Returns a lease that lasts at least as long as an event is kept.
    ///
    /// All events within a period of [`EVENT_LEASE_MS`] share one lease. The lease's TTL is extended by that period, so
    /// that even the last event is kept for the full time.
    pub(crate) async fn event_lease(&self) -> Result<LeaseId> {
        let shared_for = Duration::from_millis(EVENT_LEASE_MS);
        let mut current = self.event_lease.lock().await;
        if let Some((lease, requested_at)) = *current
            && requested_at.elapsed() < shared_for
        {
            return Ok(lease);
        }

        let requested_at = Instant::now();
        let lease = self.kv.lease(Duration::from_millis(EVENT_TTL_MS) + shared_for).await?;
        *current = Some((lease, requested_at));
        Ok(lease)
    }

    /// Deletes the events of a namespace, as long as `guards` hold.
    pub(crate) async fn drop_events(&self, namespace: &str, guards: Txn) -> Result<()> {
        let events = self.read_prefix(&resources::named("events").prefix(namespace)).await?;

        for batch in events.chunks(EVENTS_BATCH_MAX) {
            let mut txn = guards.clone();
            for event in batch {
                txn = txn.delete(event.key.clone());
            }
            self.kv.write(&txn).await?;
        }
        Ok(())
    }
}
