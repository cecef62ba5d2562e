//! Events end with a lease of the store, or with their namespace. No cache has them, so no controller can delete them.

use crate::ApiServer;
use mechi_model::kv::{LeaseId, Txn};
use mechi_model::limits::{EVENT_LEASE_MS, EVENT_TTL_MS, EVENTS_BATCH_MAX};
use mechi_model::objects::resources;
use mechi_model::objects::status::Result;
use std::time::{Duration, Instant};

impl ApiServer {
    /// A lease that lasts at least as long as an event is kept.
    pub(crate) async fn event_lease(&self) -> Result<LeaseId> {
        let shared_for = Duration::from_millis(EVENT_LEASE_MS);
        let mut current = self.event_lease.lock().await;
        if let Some((lease, _)) = current.filter(|(_, granted)| granted.elapsed() < shared_for) {
            return Ok(lease);
        }
        let asked = Instant::now();
        let lease = self.kv.lease(Duration::from_millis(EVENT_TTL_MS) + shared_for).await?;
        *current = Some((lease, asked));
        Ok(lease)
    }

    /// Deletes the events of a namespace, as long as `guards` hold.
    pub(crate) async fn drop_events(&self, namespace: &str, guards: Txn) -> Result<()> {
        let events = self.read_prefix(&resources::named("events").prefix(namespace)).await?;
        for batch in events.chunks(EVENTS_BATCH_MAX) {
            self.kv.write(&batch.iter().fold(guards.clone(), |txn, event| txn.delete(event.key.clone()))).await?;
        }
        Ok(())
    }
}
