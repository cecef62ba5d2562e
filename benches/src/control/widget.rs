//! The kind with which the controller library is measured, and the means to fill a store and to watch its progress.

use super::limits::{BATCH, IN_FLIGHT_MAX, SETTLE_MAX};
use anyhow::{Context, Result, ensure};
use mechi_controller::keys::prefix_end;
use mechi_controller::kv::{Etcd, Kv, Outcome, Range, Txn, Watch as _, WatchEvent};
use mechi_controller::resource;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The prefix of the measured control planes.
pub const PREFIX: &str = "/bench/";

const TEXT_BYTES: usize = 200;

/// An object whose controller copies `serial` into the status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Widget {
    /// What a user changes.
    pub serial: u64,
    text: String,
}
resource!(Widget, "widgets", Status);

/// The status of a widget.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The serial that the controller has seen.
    pub observed: u64,
}

impl Default for Widget {
    fn default() -> Self {
        Self { serial: 1, text: "x".repeat(TEXT_BYTES) }
    }
}

/// The name of the `n`-th widget.
pub fn name(n: usize) -> String {
    format!("w-{n}")
}

/// The number that a stored widget has in its status. Parsing all of the JSON would take CPU time from the servers.
pub(super) fn observed(event: &WatchEvent) -> Option<u64> {
    let WatchEvent::Put(item) = event else { return None };
    let (_, rest) = str::from_utf8(&item.value).ok()?.rsplit_once("\"observed\":")?;
    rest.split_once('}')?.0.parse().ok()
}

/// Stores `count` values directly, under `prefix` and their [`name`].
pub(super) async fn fill(kv: &Etcd, prefix: &str, count: usize, value: impl Fn(usize) -> String) -> Result<()> {
    let mut in_flight = JoinSet::new();
    for from in (0..count).step_by(BATCH) {
        if in_flight.len() >= IN_FLIGHT_MAX {
            in_flight.join_next().await.context("there is a transaction in flight")???;
        }

        let mut txn = Txn::new();
        for n in from..count.min(from + BATCH) {
            txn = txn.put(format!("{prefix}{}", name(n)), value(n));
        }
        let kv = kv.clone();
        in_flight.spawn(async move {
            ensure!(matches!(kv.txn(&txn).await?, Outcome::Committed(_)), "a transaction without guards was refused");
            Ok(())
        });
    }
    in_flight.join_all().await.into_iter().collect()
}

/// A watch of the store, so that only committed writes count.
pub(super) struct Observer(<Etcd as Kv>::Watch);

/// How many objects were done by some time.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) count: usize,
    pub(super) at: Instant,
}

impl Progress {
    /// The objects a second since an earlier time.
    pub(super) fn rate_since(self, earlier: Self) -> f64 {
        (self.count - earlier.count) as f64 / (self.at - earlier.at).as_secs_f64().max(1e-6)
    }
}

impl Observer {
    /// Watches a prefix from now on.
    pub(super) async fn new(kv: &Etcd, prefix: &str) -> Result<Self> {
        let range = Range { key: prefix.to_owned().into(), end: prefix_end(prefix).into(), limit: 1, revision: 0 };
        let revision = kv.range(range.clone()).await?.revision;
        Ok(Self(kv.watch(range.key, range.end, revision + 1).await?))
    }

    /// Waits for the next events.
    pub(super) async fn next(&mut self) -> Result<Vec<WatchEvent>> {
        let batch = tokio::time::timeout(SETTLE_MAX, self.0.next()).await;
        Ok(batch.with_context(|| format!("nothing was written for {SETTLE_MAX:?}"))??.events)
    }

    /// Counts the objects that have an event for which `is_done` holds, until there are `total`, or until `window` has
    /// passed since the first. Returns the first and the last progress.
    pub(super) async fn count(
        &mut self,
        total: usize,
        window: Duration,
        is_done: impl Fn(&WatchEvent) -> bool,
    ) -> Result<(Progress, Progress)> {
        let mut done = HashSet::with_capacity(total);
        let mut first = None;
        loop {
            let events = self.next().await?;
            let at = Instant::now();
            done.extend(events.iter().filter(|event| is_done(event)).map(|event| event.key().to_vec()));
            if done.is_empty() {
                continue;
            }

            let progress = Progress { count: done.len(), at };
            let first = *first.get_or_insert(progress);
            if progress.count >= total || at - first.at >= window {
                return Ok((first, progress));
            }
        }
    }
}
