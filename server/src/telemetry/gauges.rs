//! Counts applied entries and their outcomes, and sets the gauges of the database and of memory.

use crate::telemetry::metrics::Metrics;
use mechi_core::apply::{Counts, Outcomes};
use mechi_core::lease::LeaseEvent;
use mechi_core::mvcc::Mvcc;
use mechi_core::store::catalog::Catalog;
use mechi_core::store::generation::Generation;
use std::time::{SystemTime, UNIX_EPOCH};

/// Seconds above which an entry counts as slowly applied (etcd: 100 ms).
const SLOW_APPLY_SECONDS: f64 = 0.1;

/// Records the bytes that an applied entry has put, and whether applying it was slow. `from` is the first revision that
/// the entry can have created.
pub fn entry(metrics: &Metrics, mvcc: &Mvcc, from: i64, seconds: f64) {
    if seconds > SLOW_APPLY_SECONDS {
        metrics.server.slow_apply_total.inc();
    }
    if mvcc.revision() < from {
        return;
    }

    let bytes: usize =
        mvcc.changes(from).filter(|change| !change.tombstone).map(|change| change.head.wire().len()).sum();
    metrics.mvcc.total_put_size_in_bytes.add(i64::try_from(bytes).unwrap_or(i64::MAX));
}

/// Counts the outcomes of entries whose application took `seconds`.
pub fn outcomes(metrics: &Metrics, outcomes: &Outcomes, seconds: f64) {
    let Counts { ranges, puts, deletes, txns, commands } = &outcomes.counts;
    metrics.mvcc.range_total.inc_by(*ranges);
    metrics.mvcc.put_total.inc_by(*puts);
    metrics.mvcc.delete_total.inc_by(*deletes);
    metrics.mvcc.txn_total.inc_by(*txns);

    // The entries were timed together, so each command is recorded with an equal share of the time. Consecutive
    // commands with the same labels share one lookup of the histogram.
    let share = seconds / commands.len().max(1) as f64;
    for run in commands.chunk_by(|a, b| a == b) {
        let (name, succeeded) = run[0];
        let success = if succeeded { "true" } else { "false" };
        let histogram = metrics.server.apply_duration_seconds.with_label_values(&["v3", name, success]);
        for _ in run {
            histogram.observe(share);
        }
    }

    for event in &outcomes.lease_events {
        match event {
            LeaseEvent::Granted { ttl, .. } => {
                metrics.lease.granted_total.inc();
                metrics.lease.ttl_total.observe(*ttl as f64);
            }
            LeaseEvent::Revoked { .. } => metrics.lease.revoked_total.inc(),
            LeaseEvent::Checkpointed { .. } => {}
        }
    }

    if outcomes.compaction.is_some() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        metrics.mvcc.db_compaction_last.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    }
}

/// Sets the gauges of the database's size. `reads` is the number of database reads since the last call.
pub fn database(metrics: &Metrics, catalog: &Catalog, reads: u64) {
    let sum = |measure: fn(&Generation) -> u64| gauge(catalog.generations().map(measure).sum());
    metrics.mechi.store_generations.set(sum(|_| 1));
    metrics.mechi.store_records.set(sum(|generation| generation.live_records().into()));
    metrics.mechi.store_stored_bytes.set(sum(Generation::stored_bytes));
    metrics.mechi.store_live_bytes.set(sum(Generation::live_bytes));
    metrics.mechi.store_dead_bytes.set(sum(Generation::dead_bytes));
    metrics.mechi.store_reads_total.inc_by(reads);
}

/// Sets the gauges of the keys in memory, and of the changes that are not flushed yet.
pub fn memory(metrics: &Metrics, mvcc: &Mvcc) {
    metrics.mechi.store_flushed_revision.set(mvcc.flushed());
    metrics.mechi.store_unflushed_bytes.set(gauge(mvcc.unflushed_bytes()));
    metrics.mechi.resident_bytes.set(gauge(mvcc.resident_bytes()));
    metrics.mechi.cold_keys.set(gauge(mvcc.cold_keys()));
    memory_part(metrics, "index", mvcc.index_bytes());
    memory_part(metrics, "records", mvcc.resident_bytes() - mvcc.index_bytes());
}

/// Sets the gauge of one `part` of the process's memory.
pub fn memory_part(metrics: &Metrics, part: &str, bytes: u64) {
    metrics.mechi.memory_bytes.with_label_values(&[part]).set(gauge(bytes));
}

fn gauge(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
