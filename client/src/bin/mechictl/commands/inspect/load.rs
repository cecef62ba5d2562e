//! Adds up the load of several members and windows, as rates in JSON.
//!
//! A member reports only its last window of two seconds. For a longer view, [`Reports`] keeps each member's reports and
//! joins them. Our own polling requests appear in the reports too, so they are subtracted first. [`sum`] then adds up
//! the members.

use super::hex;
use crate::limits::{LOAD_WINDOW_MAX, TOP_ROWS_MAX};
use crate::quoting::shown;
use mechi_client::proto::mechi::v1::{Load, LoadResponse};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The length of time that one load report of a member covers.
pub(super) const WINDOW: Duration = Duration::from_secs(2);

/// A quantity that each row reports as a rate per second.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Measure {
    Requests,
    Bytes,
    /// The milliseconds that the requests took.
    Time,
}

impl Measure {
    pub(super) const ALL: [Self; 3] = [Self::Requests, Self::Bytes, Self::Time];

    /// The name of its field in a row.
    pub(super) fn field(self) -> &'static str {
        match self {
            Self::Requests => "requests_per_second",
            Self::Bytes => "bytes_per_second",
            Self::Time => "ms_per_second",
        }
    }
}

/// A member's recent reports, each with the time of its arrival, the oldest first.
#[derive(Default)]
pub(super) struct Reports {
    kept: VecDeque<(Instant, LoadResponse)>,
}

impl Reports {
    /// Stores a report, after subtracting the requests from our `own` addresses. It replaces the previous report if
    /// both cover the same window.
    pub(super) fn add(&mut self, mut report: LoadResponse, own: &[SocketAddr], now: Instant) {
        subtract_own_load(&mut report, own);

        // Windows have no id. Identify them by their exact length and their totals, which are very unlikely to be equal
        // for two successive windows.
        let is_same = |last: &LoadResponse| last.window_micros == report.window_micros && last.total == report.total;
        if self.kept.back().is_some_and(|(_, last)| is_same(last)) {
            self.kept.pop_back();
        }

        self.kept.retain(|(arrival, _)| now.saturating_duration_since(*arrival) < LOAD_WINDOW_MAX);
        self.kept.push_back((now, report));
    }

    /// The newest report, extended by the earlier ones that fit into `window`. Its lists may repeat a name.
    pub(super) fn over(&self, window: Duration) -> Option<LoadResponse> {
        let mut newest_first = self.kept.iter().rev();
        let (newest_arrival, mut joined) = newest_first.next()?.clone();

        for (arrival, report) in newest_first {
            let is_too_old = newest_arrival.saturating_duration_since(*arrival) >= window;
            // Round to the nearest whole number of reports.
            let is_full = Duration::from_micros(joined.window_micros) + WINDOW / 2 > window;
            if is_too_old || is_full {
                break;
            }
            append(&mut joined, report);
        }
        Some(joined)
    }
}

/// Adds the figures and the duration of `report` to `joined`.
fn append(joined: &mut LoadResponse, report: &LoadResponse) {
    joined.window_micros += report.window_micros;
    combine(joined.total.get_or_insert_default(), &report.total.clone().unwrap_or_default(), u64::saturating_add);

    joined.latencies.resize(joined.latencies.len().max(report.latencies.len()), 0);
    for (count, more) in joined.latencies.iter_mut().zip(&report.latencies) {
        *count += more;
    }

    joined.clients.extend_from_slice(&report.clients);
    joined.connections.extend_from_slice(&report.connections);
    joined.prefixes.extend_from_slice(&report.prefixes);
    joined.keys.extend_from_slice(&report.keys);
}

/// Removes the connections from our `own` addresses, and subtracts their figures from the rest of the report.
fn subtract_own_load(report: &mut LoadResponse, own: &[SocketAddr]) {
    // A connection's name is `user@host:port`, and its client's name lacks the port.
    let names = Vec::from_iter(own.iter().map(|own| SocketAddr::new(own.ip().to_canonical(), own.port()).to_string()));
    let is_own = |row: &mut Load| {
        let address = row.name.rsplit(|byte| *byte == b'@').next().unwrap_or_default();
        names.iter().any(|name| name.as_bytes() == address)
    };

    let total = report.total.get_or_insert_default();
    for connection in report.connections.extract_if(.., is_own) {
        let colon = connection.name.iter().rposition(|byte| *byte == b':').unwrap_or(0);
        let client_name = &connection.name[..colon];
        for client in report.clients.iter_mut().filter(|row| row.name == client_name) {
            combine(client, &connection, u64::saturating_sub);
        }

        combine(total, &connection, u64::saturating_sub);
        remove_latencies(&mut report.latencies, &connection);
    }

    // We do not know which prefixes the removed requests used. So just cap each prefix at the remaining total.
    for prefix in &mut report.prefixes {
        combine(prefix, total, u64::min);
    }
    for list in [&mut report.clients, &mut report.prefixes] {
        list.retain(|row| row.requests > 0 || row.bytes > 0);
    }
}

/// Subtracts a connection's requests from the latency histogram. Only their mean duration is known, so they are removed
/// from the buckets nearest to that mean.
fn remove_latencies(latencies: &mut [u64], connection: &Load) {
    // There are two buckets for each power of two, so the bucket's index is 2 * log2(mean) = log2(mean * mean).
    let mean_micros = connection.micros / connection.requests.max(1);
    let mean_bucket = mean_micros.saturating_pow(2).max(1).ilog2() as usize;

    let mut buckets = Vec::from_iter(0..latencies.len());
    buckets.sort_by_key(|bucket| bucket.abs_diff(mean_bucket));

    let mut remaining = connection.requests;
    for bucket in buckets {
        let removed = remaining.min(latencies[bucket]);
        latencies[bucket] -= removed;
        remaining -= removed;
    }
}

/// Applies `operation` to each figure of `row` and the same figure of `other`.
fn combine(row: &mut Load, other: &Load, operation: fn(u64, u64) -> u64) {
    row.requests = operation(row.requests, other.requests);
    row.bytes = operation(row.bytes, other.bytes);
    row.micros = operation(row.micros, other.micros);
}

/// The load of a cluster, from one report of each member.
pub(super) fn sum(loads: &[LoadResponse]) -> Value {
    let mut watchers: Vec<_> = loads.iter().flat_map(|load| &load.watchers).collect();
    watchers.sort_by_key(|watcher| Reverse(watcher.revisions));
    let watchers = watchers.iter().map(|watcher| {
        let connection = shown(watcher.connection.as_bytes());
        json!({ "connection": connection, "key": shown(&watcher.key), "revisions": watcher.revisions })
    });

    // Every member applies all writes, so adding up their lists of written keys would count each write several times.
    // Use only the report with the most writes.
    let report_with_most_writes = loads.iter().max_by_key(|load| load.keys.iter().map(|key| key.requests).sum::<u64>());
    let proven = loads.iter().map(|load| load.backup_proven_seconds).max().filter(|seconds| *seconds > 0);
    json!({
        "window_seconds": loads.iter().map(|load| (load.window_micros as f64 / 1e6).round() as u64).max(),
        "total": rows(loads, |load| load.total.as_slice()).first(),
        "p50_ms": quantile(loads, 0.5),
        "p99_ms": quantile(loads, 0.99),
        "clients": rows(loads, |load| &load.clients),
        "connections": rows(loads, |load| &load.connections),
        "prefixes": rows(loads, |load| &load.prefixes),
        "keys": rows(report_with_most_writes.map_or(&[], std::slice::from_ref), |load| &load.keys),
        "watchers": watchers.collect::<Value>(),
        "has_backups": loads.iter().any(|load| load.has_backups),
        "backup_gap_revisions": loads.iter().map(|load| load.backup_gap_revisions).max().unwrap_or(0),
        "backup_is_forked": loads.iter().any(|load| load.backup_is_forked),
        "backup_age_seconds": proven.map(age),
    })
}

/// The number of seconds that have passed since the Unix time `seconds`.
pub(super) fn age(seconds: i64) -> i64 {
    (jiff::Timestamp::now().as_second() - seconds).max(0)
}

/// The sum of all members' entries for one client, connection, prefix or key.
struct Row<'a> {
    /// The rates per second, indexed by [`Measure`].
    rates: [f64; 3],
    /// The entry with the most requests. The row shows this entry's most used prefix.
    heaviest: &'a Load,
}

impl<'a> Row<'a> {
    fn rate(&self, measure: Measure) -> f64 {
        self.rates[measure as usize]
    }

    fn add(&mut self, entry: &'a Load, window_seconds: f64) {
        self.rates[Measure::Requests as usize] += entry.requests as f64 / window_seconds;
        self.rates[Measure::Bytes as usize] += entry.bytes as f64 / window_seconds;
        self.rates[Measure::Time as usize] += entry.micros as f64 / 1e3 / window_seconds;

        if entry.requests > self.heaviest.requests {
            self.heaviest = entry;
        }
    }

    fn json(&self) -> Value {
        let Load { name, prefix, .. } = self.heaviest;
        let mut json = json!({ "name": shown(name), "hex": hex(name), "prefix": shown(prefix) });
        for measure in Measure::ALL {
            json[measure.field()] = ((self.rate(measure) * 100.0).round() / 100.0).into();
        }
        json
    }
}

/// Merges one `list` of all members' reports by name. Keeps the rows that are among the heaviest by at least one
/// measure, sorted by descending requests.
fn rows(loads: &[LoadResponse], list: fn(&LoadResponse) -> &[Load]) -> Vec<Value> {
    let mut by_name: BTreeMap<&[u8], Row<'_>> = BTreeMap::new();
    for load in loads {
        let window_seconds = load.window_micros.max(1) as f64 / 1e6;
        for entry in list(load) {
            let row = by_name.entry(&entry.name).or_insert(Row { rates: [0.0; 3], heaviest: entry });
            row.add(entry, window_seconds);
        }
    }

    // Go through the measures in reverse, so that the rows end up sorted by requests.
    let mut rows: Vec<Row<'_>> = by_name.into_values().collect();
    let mut kept_names = BTreeSet::new();
    for measure in Measure::ALL.into_iter().rev() {
        rows.sort_by(|one, other| other.rate(measure).total_cmp(&one.rate(measure)));
        for row in rows.iter().take(TOP_ROWS_MAX as usize) {
            kept_names.insert(row.heaviest.name.clone());
        }
    }

    rows.iter().filter(|row| kept_names.contains(&row.heaviest.name)).map(Row::json).collect()
}

/// The latency quantile in milliseconds, such as p99 for a `share` of 0.99. It is rounded up to the upper bound of its
/// histogram bucket.
fn quantile(loads: &[LoadResponse], share: f64) -> Option<f64> {
    let bucket_count = loads.iter().map(|load| load.latencies.len()).max()?;
    let requests_in_first =
        |buckets: usize| loads.iter().flat_map(|load| load.latencies.iter().take(buckets)).sum::<u64>() as f64;

    let wanted_requests = (requests_in_first(bucket_count) * share).max(1.0);
    let buckets = (1..=bucket_count).find(|buckets| requests_in_first(*buckets) >= wanted_requests)?;

    // There are two buckets for each power of two.
    let bound_micros = (buckets as f64 / 2.0).exp2().round();
    Some(bound_micros / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &'static str, requests: u64) -> Load {
        Load { name: name.into(), requests, bytes: 10 * requests, micros: 2 * requests, ..Load::default() }
    }

    #[test]
    fn a_minute_counts_each_window_once_and_forgets_older_ones() {
        let (mut reports, began) = (Reports::default(), Instant::now());
        for second in 0..200 {
            let window = second / 2;
            let clients = Vec::from_iter((window % 10 == 0).then(|| row("cron", 6)));
            let report = LoadResponse { window_micros: 2_000_000 + window, clients, ..LoadResponse::default() };
            reports.add(report, &[], began + Duration::from_secs(second));
        }
        let minute = sum(reports.over(LOAD_WINDOW_MAX).as_slice());
        assert_eq!(
            (&minute["window_seconds"], &minute["clients"][0][Measure::Requests.field()]),
            (&json!(60), &json!(0.3))
        );
        assert_eq!(sum(reports.over(WINDOW).as_slice())["clients"], json!([]));
    }

    #[test]
    fn own_connections_are_left_out_but_not_others_of_the_same_user_and_host() {
        let mut report = LoadResponse {
            total: Some(row("", 5)),
            latencies: vec![0, 1, 2, 0, 0, 2],
            clients: vec![row("root@[::1]", 5)],
            connections: vec![row("root@[::1]:40", 3), row("root@[::1]:400", 2)],
            ..LoadResponse::default()
        };
        subtract_own_load(&mut report, &["[::1]:40".parse().unwrap()]);
        assert_eq!((report.total, report.latencies), (Some(row("", 2)), vec![0, 0, 0, 0, 0, 2]));
        assert_eq!((report.clients, report.connections), (vec![row("root@[::1]", 2)], vec![row("root@[::1]:400", 2)]));
    }
}
