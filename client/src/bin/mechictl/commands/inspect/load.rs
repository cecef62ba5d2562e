//! Adds up the load of several members and windows, as rates in JSON.

use super::hex;
use crate::limits::{LOAD_WINDOW_MAX, TOP_ROWS_MAX};
use crate::quoting::shown;
use mechi_client::proto::mechi::v1::{Load, LoadResponse};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The window of which a member reports.
pub(super) const WINDOW: Duration = Duration::from_secs(2);

/// The fields of a row: per second its requests, its bytes, and the milliseconds that its requests took.
pub(super) const RATES: [&str; 3] = ["requests_per_second", "bytes_per_second", "ms_per_second"];

/// A member's recent reports, each with the time of its arrival.
#[derive(Default)]
pub(super) struct Reports {
    kept: VecDeque<(Instant, LoadResponse)>,
}

impl Reports {
    /// Keeps a report without the requests from the `own` addresses. It replaces an earlier one of the same window.
    pub(super) fn add(&mut self, mut report: LoadResponse, own: &[SocketAddr], now: Instant) {
        leave_out(&mut report, own);
        // Windows have no number, but two in a row hardly have the same microseconds and total.
        let is_same = |last: &LoadResponse| (last.window_micros, &last.total) == (report.window_micros, &report.total);
        if self.kept.back().is_some_and(|(_, last)| is_same(last)) {
            self.kept.pop_back();
        }
        self.kept.retain(|(at, _)| now.saturating_duration_since(*at) < LOAD_WINDOW_MAX);
        self.kept.push_back((now, report));
    }

    /// The newest report, extended by the earlier ones that fit into `window`. Its lists may repeat a name.
    pub(super) fn over(&self, window: Duration) -> Option<LoadResponse> {
        let mut kept = self.kept.iter().rev();
        let (newest, mut all) = kept.next()?.clone();
        for (_, report) in kept.take_while(|(at, _)| newest.saturating_duration_since(*at) < window) {
            if Duration::from_micros(all.window_micros) + WINDOW / 2 > window {
                break;
            }
            all.window_micros += report.window_micros;
            let (total, more) = (all.total.get_or_insert_default(), report.total.clone().unwrap_or_default());
            change(total, &more, u64::saturating_add);
            all.latencies.resize(all.latencies.len().max(report.latencies.len()), 0);
            all.latencies.iter_mut().zip(&report.latencies).for_each(|(count, more)| *count += more);
            all.clients.extend_from_slice(&report.clients);
            all.connections.extend_from_slice(&report.connections);
            all.prefixes.extend_from_slice(&report.prefixes);
            all.keys.extend_from_slice(&report.keys);
        }
        Some(all)
    }
}

/// Removes the connections from these addresses, and takes their figures off the other lists.
fn leave_out(report: &mut LoadResponse, own: &[SocketAddr]) {
    let names = Vec::from_iter(own.iter().map(|own| SocketAddr::new(own.ip().to_canonical(), own.port()).to_string()));
    let is_own = |row: &mut Load| {
        let address = row.name.rsplit(|byte| *byte == b'@').next().unwrap_or_default();
        names.iter().any(|name| name.as_bytes() == address)
    };
    let total = report.total.get_or_insert_default();
    for own in report.connections.extract_if(.., is_own) {
        let client = &own.name[..own.name.iter().rposition(|byte| *byte == b':').unwrap_or(0)];
        for row in report.clients.iter_mut().filter(|row| row.name == client).chain([&mut *total]) {
            change(row, &own, u64::saturating_sub);
        }
        // Only the mean of their durations is known, so they leave the buckets nearest to it.
        let mean = (own.micros / own.requests.max(1)).saturating_pow(2).max(1).ilog2() as usize;
        let (mut buckets, mut left) = (Vec::from_iter(report.latencies.iter_mut().enumerate()), own.requests);
        buckets.sort_by_key(|(bucket, _)| bucket.abs_diff(mean));
        for (_, count) in buckets {
            (*count, left) = (count.saturating_sub(left), left.saturating_sub(*count));
        }
    }
    // Their prefixes are not known either, but none has more than what is left in all.
    report.prefixes.iter_mut().for_each(|row| change(row, total, u64::min));
    for list in [&mut report.clients, &mut report.prefixes] {
        list.retain(|row| row.requests > 0 || row.bytes > 0);
    }
}

fn change(row: &mut Load, by: &Load, how: fn(u64, u64) -> u64) {
    row.requests = how(row.requests, by.requests);
    row.bytes = how(row.bytes, by.bytes);
    row.micros = how(row.micros, by.micros);
}

pub(super) fn sum(loads: &[LoadResponse]) -> Value {
    let mut watchers: Vec<_> = loads.iter().flat_map(|load| &load.watchers).collect();
    watchers.sort_by_key(|watcher| Reverse(watcher.revisions));
    let watchers = watchers.iter().map(|watcher| {
        let connection = shown(watcher.connection.as_bytes());
        json!({ "connection": connection, "key": shown(&watcher.key), "revisions": watcher.revisions })
    });
    // Each member applies all writes, so one of them tells.
    let writes = loads.iter().max_by_key(|load| load.keys.iter().map(|key| key.requests).sum::<u64>());
    let proven = loads.iter().map(|load| load.backup_proven_seconds).max().filter(|seconds| *seconds > 0);
    json!({
        "window_seconds": loads.iter().map(|load| (load.window_micros as f64 / 1e6).round() as u64).max(),
        "total": rows(loads, |load| load.total.as_slice()).first(),
        "p50_ms": quantile(loads, 0.5),
        "p99_ms": quantile(loads, 0.99),
        "clients": rows(loads, |load| &load.clients),
        "connections": rows(loads, |load| &load.connections),
        "prefixes": rows(loads, |load| &load.prefixes),
        "keys": rows(writes.map_or(&[], std::slice::from_ref), |load| &load.keys),
        "watchers": watchers.collect::<Value>(),
        "has_backups": loads.iter().any(|load| load.has_backups),
        "backup_gap_revisions": loads.iter().map(|load| load.backup_gap_revisions).max().unwrap_or(0),
        "backup_is_forked": loads.iter().any(|load| load.backup_is_forked),
        "backup_age_seconds": proven.map(age),
    })
}

/// The seconds since a time in seconds since 1970.
pub(super) fn age(seconds: i64) -> i64 {
    (jiff::Timestamp::now().as_second() - seconds).max(0)
}

/// Joins the members' entries by name, the most requests first. The member with the most requests names the prefix.
fn rows(loads: &[LoadResponse], list: fn(&LoadResponse) -> &[Load]) -> Vec<Value> {
    let mut joined: BTreeMap<&[u8], ([f64; 3], &Load)> = BTreeMap::new();
    for load in loads {
        let seconds = load.window_micros.max(1) as f64 / 1e6;
        for entry in list(load) {
            let (rates, heaviest) = joined.entry(&entry.name).or_insert(([0.0; 3], entry));
            let amounts = [entry.requests as f64, entry.bytes as f64, entry.micros as f64 / 1e3];
            rates.iter_mut().zip(amounts).for_each(|(rate, amount)| *rate += amount / seconds);
            if entry.requests > heaviest.requests {
                *heaviest = entry;
            }
        }
    }
    let mut joined: Vec<_> = joined.into_values().collect();
    let mut heaviest = BTreeSet::new();
    for measure in (0..RATES.len()).rev() {
        joined.sort_by(|one, other| other.0[measure].total_cmp(&one.0[measure]));
        heaviest.extend(joined.iter().take(TOP_ROWS_MAX as usize).map(|(_, entry)| entry.name.clone()));
    }
    joined.retain(|(_, entry)| heaviest.contains(&entry.name));
    let row = |(rates, entry): ([f64; 3], &Load)| {
        let mut row = json!({ "name": shown(&entry.name), "hex": hex(&entry.name), "prefix": shown(&entry.prefix) });
        RATES.into_iter().zip(rates).for_each(|(field, rate)| row[field] = ((rate * 100.0).round() / 100.0).into());
        row
    };
    joined.into_iter().map(row).collect()
}

/// The milliseconds within which a part of all requests ended, rounded up to the histogram's next bound.
fn quantile(loads: &[LoadResponse], part: f64) -> Option<f64> {
    let buckets = loads.iter().map(|load| load.latencies.len()).max()?;
    let within = |buckets: usize| loads.iter().flat_map(|load| load.latencies.iter().take(buckets)).sum::<u64>() as f64;
    let bucket = (1..=buckets).find(|bucket| within(*bucket) >= (within(buckets) * part).max(1.0))?;
    Some((bucket as f64 / 2.0).exp2().round() / 1e3)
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
        assert_eq!((&minute["window_seconds"], &minute["clients"][0][RATES[0]]), (&json!(60), &json!(0.3)));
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
        leave_out(&mut report, &["[::1]:40".parse().unwrap()]);
        assert_eq!((report.total, report.latencies), (Some(row("", 2)), vec![0, 0, 0, 0, 0, 2]));
        assert_eq!((report.clients, report.connections), (vec![row("root@[::1]", 2)], vec![row("root@[::1]:400", 2)]));
    }
}
