//! The command `nodes`: runs a fleet of simulated nodes on one cache.
//!
//! The [`Fleet`] decides what its nodes write, and batches those writes. This module does the I/O for it. Heartbeats
//! are keys with a lease. A *group* of nodes shares one lease, which a dedicated task keeps alive.
//!
//! Invariant: each start or stop of a container is written to the journal before its transaction is sent. The auditor
//! relies on this.

use crate::clock::Clock;
use crate::journal::Journal;
use crate::limits::{HEARTBEAT_ANSWER_MAX, MEASURE_MS, NODE_LABELS_MAX};
use crate::metrics::Metrics;
use crate::panics;
use mechi_apiserver::faults::Outage;
use mechi_builtin::simulated_nodes::{Fleet, HEARTBEAT_TTL_MS, HOSTNAME, SIMULATED};
use mechi_model::cache::Cache;
use mechi_model::client::validate;
use mechi_model::kv::{Error, Kv, LeaseId};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::selector::Labels;
use mechi_runtime::host::Machine;
use mechi_runtime::watcher::Watcher;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

/// The interval between the renewals of a lease. Three of them fit into its TTL.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_TTL_MS * 3 / 10);

/// The delay before another attempt to get or renew a lease.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The shortest sleep of the loop. Work that is due but cannot be done yet must not cause a busy loop.
const SLEEP_MS_MIN: u64 = 2;

/// How many granted leases may wait for the fleet to receive them.
const GRANTS_CAPACITY: usize = 64;

/// A new lease for the heartbeats of a group.
struct Grant {
    group: usize,
    lease: LeaseId,
}

/// Runs a fleet until `stop`, or until its journal cannot be written. The objects then stay in the store, and the
/// heartbeats expire.
///
/// `outages` delivers requests to kill nodes. After a panic, the run starts again with a fleet from `new_fleet`.
pub async fn run<K: Kv>(
    kv: K,
    mut new_fleet: impl FnMut() -> Fleet,
    mut journal: Option<Journal>,
    mut outages: Option<mpsc::Receiver<Outage>>,
    metrics: Arc<Metrics>,
    stop: watch::Receiver<bool>,
) {
    loop {
        let once = run_once(kv.clone(), new_fleet(), &mut journal, &mut outages, metrics.clone(), stop.clone());
        let has_panicked = panics::run_catching_panic("nodes", once).await;
        if !has_panicked {
            return;
        }
    }
}

async fn run_once<K: Kv>(
    kv: K,
    mut fleet: Fleet,
    journal: &mut Option<Journal>,
    outages: &mut Option<mpsc::Receiver<Outage>>,
    metrics: Arc<Metrics>,
    mut stop: watch::Receiver<bool>,
) {
    let clock = Clock::new();
    let mut watcher = Watcher::new(kv.clone(), Machine::default(), Cache::default(), "nodes", metrics.clone());
    let (grants_tx, mut grants_rx) = mpsc::channel(GRANTS_CAPACITY);
    let _lease_tasks = spawn_lease_tasks(&kv, fleet.groups(), &grants_tx);
    let mut in_flight = JoinSet::new();
    let mut measured_ms = 0;

    while !*stop.borrow() {
        let now = clock.now();
        let mut planned = Vec::new();
        while watcher.is_watching()
            && let Some(request) = fleet.plan(&watcher.cache, now)
        {
            planned.push(request);
        }

        if let Some(journal) = journal
            && let Err(error) = journal.append(&fleet.take_journal())
        {
            tracing::error!(%error, "stopping: no container may run that is not in the journal");
            return;
        }
        for (id, txn) in planned {
            let kv = kv.clone();
            in_flight.spawn(async move { (id, kv.txn(&txn).await) });
        }

        if now.ms >= measured_ms + MEASURE_MS {
            measured_ms = now.ms;
            measure(&fleet, &metrics);
        }

        let due_ms = fleet.due_ms().unwrap_or(u64::MAX).max(now.ms + SLEEP_MS_MIN);
        let deadline = clock.at_ms(due_ms.min(measured_ms + MEASURE_MS));
        tokio::select! {
            biased;
            // An error means that the sender is gone, because the program ends.
            changed = stop.changed() => if changed.is_err() { break },
            update = watcher.next() => {
                fleet.changed(&watcher.cache, &update.changes);
                watcher.apply_arrived(|cache, update| fleet.changed(cache, &update.changes));
            }
            Some(Grant { group, lease }) = grants_rx.recv() => fleet.leased(group, lease),
            Some(outage) = next_outage(outages) => kill_node(&kv, &mut fleet, outage, clock.now().ms).await,
            Some(joined) = in_flight.join_next() => {
                let (id, result) = joined.expect("the task neither panics nor is aborted");
                if let Err(error) = &result {
                    tracing::debug!(%error, "a transaction failed");
                }
                fleet.answered(id, &result, clock.now());
            }
            () = sleep_until(deadline) => {}
        }
    }
}

/// Waits for the next outage; `None` at once if no more can come.
async fn next_outage(outages: &mut Option<mpsc::Receiver<Outage>>) -> Option<Outage> {
    outages.as_mut()?.recv().await
}

/// Stops a node, for good or for the outage's duration, and deletes its heartbeat.
async fn kill_node<K: Kv>(kv: &K, fleet: &mut Fleet, outage: Outage, now_ms: u64) {
    let Outage { node, duration } = outage;
    let deletion = match duration {
        Some(duration) => fleet.kill_until(&node, now_ms + duration.as_millis() as u64),
        None => fleet.kill(&node),
    };

    if let Some(txn) = deletion
        && let Err(error) = kv.txn(&txn).await
    {
        tracing::warn!(node, %error, "a killed node keeps its heartbeat");
    }
}

fn measure(fleet: &Fleet, metrics: &Metrics) {
    let counters = fleet.counters();
    metrics.set("mechi_control_nodes", &[], counters.registered as f64);
    metrics.set("mechi_control_stages_total", &[], counters.stages as f64);

    let results = [("committed", counters.committed), ("refused", counters.refused), ("failed", counters.failed)];
    for (result, count) in results {
        metrics.set("mechi_control_txns_total", &[("component", "nodes"), ("result", result)], count as f64);
    }
}

/// Starts a task for the lease of each group. The tasks end when the set is dropped.
fn spawn_lease_tasks<K: Kv>(kv: &K, group_count: usize, grants: &mpsc::Sender<Grant>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for group in 0..group_count {
        // The first renewals are staggered, so that the leases are not all renewed at once.
        let offset = RENEWAL_INTERVAL.mul_f64(group as f64 / group_count as f64);
        tasks.spawn(hold_lease(kv.clone(), group, RENEWAL_INTERVAL.saturating_sub(offset), grants.clone()));
    }
    tasks
}

/// Gets a lease for a group and keeps it alive. Gets a new one whenever it is lost.
async fn hold_lease<K: Kv>(kv: K, group: usize, mut first_delay: Duration, grants: mpsc::Sender<Grant>) {
    loop {
        let lease = grant_lease(&kv, group).await;
        if grants.send(Grant { group, lease }).await.is_err() {
            return;
        }

        renew_until_lost(&kv, group, lease, first_delay).await;
        tracing::warn!(group, "the lease of a group's heartbeats was lost");
        first_delay = RENEWAL_INTERVAL;
    }
}

/// Asks for a lease until the store grants one.
async fn grant_lease<K: Kv>(kv: &K, group: usize) -> LeaseId {
    loop {
        match with_timeout(kv.grant(Duration::from_millis(HEARTBEAT_TTL_MS))).await {
            Ok(lease) => return lease,
            Err(error) => tracing::debug!(group, %error, "got no lease for heartbeats"),
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn renew_until_lost<K: Kv>(kv: &K, group: usize, lease: LeaseId, first_delay: Duration) {
    let mut delay = first_delay;
    loop {
        sleep(delay).await;

        delay = match with_timeout(kv.keep_alive(lease)).await {
            Ok(()) => RENEWAL_INTERVAL,
            Err(Error::LeaseNotFound) => return,
            Err(error) => {
                tracing::debug!(group, %error, "a lease of heartbeats was not renewed");
                RETRY_DELAY
            }
        };
    }
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(HEARTBEAT_ANSWER_MAX, request).await.unwrap_or_else(|_| Err(Error::Unavailable("timed out".to_owned())))
}

/// Parses the flag `--node-labels`.
pub(crate) fn labels(text: &str) -> Result<Labels, String> {
    let mut labels = Labels::default();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').ok_or_else(|| format!("{pair:?} is not NAME=VALUE"))?;
        if [HOSTNAME, SIMULATED].contains(&name) {
            return Err(format!("each node sets {name} itself"));
        }
        if labels.insert(name.to_owned(), value.to_owned()).is_some() {
            return Err(format!("{name:?} is given twice"));
        }
        if labels.len() > NODE_LABELS_MAX {
            return Err(format!("there are more than {NODE_LABELS_MAX} labels"));
        }
    }

    // The labels must be valid in the metadata of a node.
    let metadata = ObjectMeta { name: "node".to_owned(), labels, ..ObjectMeta::default() };
    let name_is_dns_label = false;
    let mut errors = Vec::new();
    validate::metadata(&metadata, name_is_dns_label, &mut errors);
    match errors.first() {
        Some(error) => Err(error.to_string()),
        None => Ok(metadata.labels),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_labels_that_no_node_could_have_are_refused_by_name() {
        let expected = [("example.com/disk", "ssd"), ("role", "")].map(|(name, value)| (name.into(), value.into()));
        assert_eq!(labels("example.com/disk=ssd, role="), Ok(expected.into()));
        let many: String = (0..=NODE_LABELS_MAX).map(|n| format!("l{n}=x,")).collect();
        for (text, why) in [
            ("disk", "\"disk\" is not NAME=VALUE"),
            ("a=b c", "Invalid value: \"b c\""),
            ("-a=b", "Invalid value: \"-a\""),
            ("a=b,a=c", "\"a\" is given twice"),
            ("kubernetes.io/hostname=x", "sets kubernetes.io/hostname itself"),
            ("mechi.dev/simulated=false", "sets mechi.dev/simulated itself"),
            (&many, "more than 100 labels"),
        ] {
            let error = labels(text).expect_err(text);
            assert!(error.contains(why), "{error}");
        }
    }
}
