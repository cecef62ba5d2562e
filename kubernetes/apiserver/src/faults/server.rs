//! What faults do to the store and the simulated nodes of Mechi's own API server.

use super::inject::{Cluster, VERSION};
use crate::ApiServer;
use crate::call::Call;
use mechi_model::json::Json;
use mechi_model::kv::{Outcome, Txn};
use mechi_model::rules::status::Result;
use mechi_model::rules::write::unchanged;
use serde_json::Value;
use std::time::Duration;

/// An order to the simulated nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The node that dies.
    pub node: String,
    /// After how long it returns; `None` for never.
    pub duration: Option<Duration>,
}

impl Cluster for ApiServer {
    async fn stored(&self, call: &Call) -> Result<Option<Value>> {
        let stored = self.read(&call.resource, &call.namespace, &call.name).await?;
        Ok(stored.map(|stored| stored.object))
    }

    /// Stores the same bytes again, as Kubernetes does to migrate an object to a new storage version or encryption key.
    async fn rewrite(&self, call: &Call, stored: &Value) -> Result<bool> {
        let item = self.read_key(&call.key(), 0).await?;
        let Some(item) = item.filter(|item| item.modified.to_string() == stored.text(VERSION)) else {
            return Ok(false);
        };

        let txn = unchanged(call.key(), item.modified).put_leased(call.key(), item.value, item.lease);
        Ok(matches!(self.kv.write(&txn).await?, Outcome::Committed(_)))
    }

    fn fail_node(&self, name: &str, duration: Option<Duration>) {
        self.kill_node(name, duration);
    }
}

impl ApiServer {
    /// Deletes the Leases that the program has written. Its next process would otherwise wait until they expire.
    #[doc(hidden)]
    pub async fn release_leases(&self) -> anyhow::Result<()> {
        let leases = std::mem::take(&mut self.faults.ledger().leases);
        for key in leases {
            self.kv.write(&Txn::new().delete(key)).await?;
        }
        Ok(())
    }
}
