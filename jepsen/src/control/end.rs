//! The end of a run: heals all faults, waits until the desired state is reached, and compares it with the history, the
//! journals and the logs.

use super::api::Api;
use super::plane::{JOURNAL, Plane};
use super::record::{Record, whereabouts};
use super::settle::unsettled;
use super::trace::Trace;
use super::users::release;
use super::watchers::Watcher;
use crate::limits::{QUIET, REQUEST_MAX, SETTLE_MAX};
use anyhow::{Context, Result};
use mechi_checker::logs;
use mechi_checker::verdict::Verdict;
use mechi_controller::audit::journals::{Entry, Journals, incarnation};
use mechi_controller::audit::watch::Watcher as Seen;
use mechi_controller::cache::Cache;
use mechi_controller::kv::Etcd;
use mechi_controller::types::pod::Pod;
use mechi_harness::cluster::{Cluster, LATE};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Between two checks of the desired state.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Differences from the desired state that a finding names.
const LEFT_SHOWN: usize = 10;

/// Heals all faults and waits until the store serves.
///
/// - Errors: a process cannot be handled, or a member does not serve again.
pub(super) async fn heal(cluster: &Cluster, plane: &Plane) -> Result<()> {
    cluster.heal();
    for n in 0..cluster.len() {
        cluster.thaw(n)?;
        cluster.ended(n);
        cluster.spawn_only(n)?;
    }
    plane.heal()?;
    cluster.wait_until_all_serve().await
}

/// Waits until the recorder has seen the store's current revision.
///
/// - Errors: the store does not answer, or the recorder is too slow.
pub(super) async fn catch_up(store: &Etcd, record: &Record) -> Result<()> {
    let (_, at) = whereabouts(store).await?;
    timeout(SETTLE_MAX, record.reached(at)).await.context("the recorder does not reach the store's revision")
}

/// Waits until the desired state is reached and only the nodes' Leases are written; returns how long that took.
///
/// - Errors: the remaining differences.
pub(super) async fn settle(api: &Api, record: &Record, since: Instant) -> Result<Duration, Vec<String>> {
    let deadline = Instant::now() + SETTLE_MAX;
    let (mut seen, mut quiet_since) = (record.last_work(), Instant::now());
    loop {
        release(api, record).await;
        let now = record.last_work();
        if now != seen {
            (seen, quiet_since) = (now, Instant::now());
        }
        if quiet_since.elapsed() >= QUIET && record.with(unsettled).is_empty() {
            return Ok(quiet_since - since);
        }
        if Instant::now() >= deadline {
            let mut left = record.with(unsettled);
            if left.is_empty() {
                left.push(format!(
                    "the store is still written to: the last revision, {seen}, is {:?} old",
                    quiet_since.elapsed()
                ));
            }
            return Err(left);
        }
        sleep(LOOK_AGAIN).await;
    }
}

/// The first lines, and the number of the others.
pub(super) fn first_of(lines: &[String]) -> String {
    let shown = lines.iter().take(LEFT_SHOWN).cloned().collect::<Vec<_>>().join("; ");
    match lines.len().saturating_sub(LEFT_SHOWN) {
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}

/// Lists everything through each member and compares it with the history.
pub(super) async fn read_all(stores: Vec<(String, Etcd)>, record: &Arc<Record>, trace: &Arc<Trace>) {
    for (name, kv) in stores {
        let late = format!("{name} does not answer a list after healing");
        let (record, trace) = (record.clone(), trace.clone());
        let watcher = Watcher { name, kv, record, trace: trace.clone(), lists: Arc::new(AtomicU64::new(0)) };
        if timeout(REQUEST_MAX, watcher.list(&mut Seen::default())).await.is_err() {
            trace.finding(late);
        }
    }
}

/// S10: reads the nodes' journal and compares its running pods with the store's. Returns its number of lines.
///
/// - Errors: the journal cannot be read.
pub(super) fn journal(dir: &Path, cache_says: &BTreeSet<String>, trace: &Trace) -> Result<u64> {
    let path = dir.join(JOURNAL);
    let file = std::fs::File::open(&path).with_context(|| format!("open {}", path.display()))?;
    let (mut journals, mut nodes) = (Journals::default(), BTreeSet::new());
    for line in BufReader::new(file).lines() {
        // The last line of a killed process may be incomplete.
        let Ok(Entry { node, line }) = serde_json::from_str(&line?) else { continue };
        if let Some(finding) = journals.line(&node, &line) {
            trace.finding(finding.to_string());
        }
        nodes.insert(node);
    }
    let runs: BTreeSet<String> = nodes.iter().flat_map(|node| journals.runs(node)).map(str::to_owned).collect();
    let differ: Vec<String> = runs.symmetric_difference(cache_says).cloned().collect();
    if !differ.is_empty() {
        trace.finding(format!("S10: the journals and the store differ about running pods: {}", first_of(&differ)));
    }
    Ok(journals.lines())
}

/// Pods with a running container according to the store, named as in journals.
pub(super) fn running(cache: &Cache) -> BTreeSet<String> {
    cache.all::<Pod>().filter(|pod| pod.is_running()).map(|pod| incarnation(&pod.metadata)).collect()
}

/// Searches all logs for panics, unexpected exits, and findings of schedulers about their queues (S11).
///
/// - Shape: if the machine was overloaded (`is_starved`), late events go to `gaps`.
/// - Errors: a log cannot be read.
pub(super) fn read_logs(
    plane: &Plane,
    stores: &Path,
    is_starved: bool,
    trace: &Trace,
    gaps: &mut Vec<String>,
) -> Result<()> {
    let mut verdict = Verdict::Valid;
    for entry in std::fs::read_dir(stores).with_context(|| format!("list {}", stores.display()))? {
        let path = entry?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let file = std::fs::File::open(&path).with_context(|| format!("open {}", path.display()))?;
        verdict = verdict.and(logs::check(&name, BufReader::new(file), &[])?);
    }
    for (name, log) in plane.logs()? {
        verdict = verdict.and(logs::check(name, &log[..], &[])?);
        for line in String::from_utf8_lossy(&log).lines() {
            if line.contains("finding=S11 ") {
                trace.finding(format!("{name}: {line}"));
            }
        }
    }
    if let Verdict::Invalid(findings) = verdict {
        for finding in findings {
            if is_starved && finding.text.contains(LATE) {
                gaps.push(finding.to_string());
            } else {
                trace.finding(finding.to_string());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_controller::audit::journals::Line;

    #[test]
    fn journals_are_compared_with_each_other_and_the_store() {
        let home = tempfile::tempdir().expect("a folder");
        let trace = Trace::create(home.path()).expect("begins");
        let started = |node: &str, pod: &str| {
            let line = Line::Started { pod: pod.to_owned(), container: "c".to_owned() };
            serde_json::to_string(&Entry { node: node.to_owned(), line }).expect("text")
        };
        let lines = [started("n1", "a"), "{\"node\":".to_owned(), started("n2", "b"), started("n2", "a")];
        std::fs::write(home.path().join(JOURNAL), lines.join("\n")).expect("is written");
        let says = BTreeSet::from(["a".to_owned(), "c".to_owned()]);
        assert_eq!(journal(home.path(), &says, &trace).expect("is read"), 3);
        let (findings, _) = trace.findings();
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert!(findings[0].starts_with("S10 ") && findings[0].contains("is started on n2"), "{findings:?}");
        assert!(findings[1].ends_with("running pods: b; c"), "{findings:?}");
    }

    #[test]
    fn long_lists_are_shortened() {
        let lines: Vec<String> = (0..LEFT_SHOWN + 2).map(|n| n.to_string()).collect();
        assert_eq!(first_of(&lines[..2]), "0; 1");
        assert!(first_of(&lines).ends_with("9; and 2 more"));
    }
}
