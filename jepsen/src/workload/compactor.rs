//! A client that compacts the history at regular intervals, beside a workload's other clients.

use super::Clients;
use crate::client::{Client, threads};
use anyhow::Result;
use std::ops::Range;
use std::time::Duration;

pub(super) struct Compactor {
    client: Client,
    interval: Duration,
    /// Each compaction keeps a random number of revisions from this range.
    kept_revisions: Range<u64>,
}

impl Compactor {
    pub(super) fn new(clients: &Clients, interval: Duration, kept_revisions: Range<u64>) -> Result<Self> {
        Ok(Self { client: clients.client(threads::COMPACTOR, None)?, interval, kept_revisions })
    }

    /// Compacts until the load is over.
    pub(super) async fn run(mut self) {
        loop {
            tokio::time::sleep(self.interval).await;
            if self.client.recorder().is_load_over() {
                return;
            }
            self.compact().await;
        }
    }

    async fn compact(&mut self) {
        let Range { start, end } = self.kept_revisions;
        let kept = start + self.client.rng().below(end - start);
        let revision = self.client.recorder().watchers.newest_revision() - kept as i64;
        if revision <= 0 {
            return;
        }

        // Ignore the outcome here. The client records it for the checkers.
        let physical = self.client.rng().chance(50);
        let _ = self.client.compact(revision, physical).await;
    }
}
