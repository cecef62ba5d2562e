//! The command `audit`: runs the auditor over the store's history, from the oldest revision that is not compacted.
//!
//! The audit lists the control plane's keys at that revision, and takes that state as given. A watch then replays every
//! later revision to the auditor. The watch covers all keys, not only the control plane's: each revision changes some
//! key, so the audit knows when it has seen the last one.

use crate::limits::{AUDIT_SILENCE_MAX, SHOWN_BYTES_MAX};
use anyhow::{Context as _, Result, bail, ensure};
use mechi_builtin::audit::{Auditor, Finding};
use mechi_client::FROM_KEY as ALL_KEYS;
use mechi_model::format;
use mechi_model::keys::{ROOT, prefix_end};
use mechi_model::kv::{Batch, Error, KeyValue, Kv, Range, Revision, Watch as _, WatchEvent};
use mechi_model::limits::{LIST_PAGE, TRIES_MAX};
use std::io::Write;
use tokio::sync::watch;
use tokio::time::timeout;

/// The revision of a store to which nothing was written yet.
const EMPTY_REVISION: Revision = 1;

/// The result of an audit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The revision at which the audit began; 1 for an empty store. The state at this revision is not checked.
    pub from: Revision,
    /// The last revision that was checked.
    pub through: Revision,
    /// The number of revisions that changed something.
    pub revisions: u64,
    /// The number of changes of objects.
    pub objects: u64,
    /// The number of violations.
    pub violations: usize,
}

/// Checks the history up to the current revision. With `follow`, it keeps checking new revisions until `stop` is set.
/// Prints each violation with the writes of its revision.
///
/// # Errors
///
/// Fails if the store does not answer, if history is compacted faster than it is read, or if `stop` comes before the
/// end of an audit without `follow`.
pub async fn run<K: Kv>(
    kv: &K,
    follow: bool,
    stop: &mut watch::Receiver<bool>,
    out: &mut impl Write,
) -> Result<Report> {
    let range = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), limit: 1, revision: 0 };
    let current = kv.range(range).await.context("query the store's revision")?;
    let last_revision = current.revision;
    format::check(kv).await.context("find the control plane's data")?;

    // With `follow`, the store may be idle for any length of time, so the timeout is stretched to months.
    let silence_max = if follow { AUDIT_SILENCE_MAX * 100_000 } else { AUDIT_SILENCE_MAX };
    let mut audit = Audit::begin(kv, current.cluster_id, last_revision).await?;
    while follow || audit.through < last_revision {
        let received = tokio::select! {
            biased;
            _ = stop.changed() => break,
            received = timeout(silence_max, audit.watch.next()) => received,
        };
        let batch = received.context("the store sends no more of its history")?.context("read the history")?;
        audit.check(kv, batch, out).await?;
    }

    let report = audit.report();
    let through = report.through;
    ensure!(
        follow || through >= last_revision,
        "stopped at revision {through} of {last_revision}: the audit is incomplete"
    );
    print_summary(&report, out)?;
    Ok(report)
}

/// An audit in progress.
struct Audit<K: Kv> {
    auditor: Auditor,
    watch: K::Watch,
    /// The revision whose state was taken as given.
    from: Revision,
    /// The last revision that was checked.
    through: Revision,
}

impl<K: Kv> Audit<K> {
    /// Lists the state at the oldest revision, and watches from there.
    async fn begin(kv: &K, cluster_id: u64, current: Revision) -> Result<Self> {
        for _ in 0..TRIES_MAX {
            let from = oldest_revision(kv, current).await?;
            let items = match list_at(kv, from).await {
                // That revision was compacted in the meantime.
                Err(Error::Compacted(_)) => continue,
                listed => listed.context("list what is there where history begins")?,
            };

            let watch = kv.watch(ALL_KEYS, ALL_KEYS, from + 1).await.context("watch the history")?;
            return Ok(Self { auditor: Auditor::begin(cluster_id, items, from), watch, from, through: from });
        }
        bail!("history is compacted faster than it is read")
    }

    /// Checks a batch one revision at a time, so that each violation is shown with the writes of its revision.
    async fn check(&mut self, kv: &K, batch: Batch, out: &mut impl Write) -> Result<()> {
        for events in batch.events.chunk_by(is_same_revision) {
            let known_count = self.auditor.findings().len();
            self.auditor.see(Batch { events: events.to_vec(), through: events[0].revision() });

            for finding in &self.auditor.findings()[known_count..] {
                print_finding(kv, finding, events, out).await?;
            }
        }

        self.through = self.through.max(batch.through);
        Ok(())
    }

    fn report(&self) -> Report {
        let (revisions, objects) = self.auditor.looked_at();
        let violations = self.auditor.findings().len() + self.auditor.more();
        Report { from: self.from, through: self.through, revisions, objects, violations }
    }
}

fn is_same_revision(event: &WatchEvent, next: &WatchEvent) -> bool {
    event.revision() == next.revision()
}

/// Finds the oldest revision whose state can be read. If history was compacted, a watch from the first revision fails
/// with an error that names the oldest one left.
async fn oldest_revision<K: Kv>(kv: &K, current: Revision) -> Result<Revision> {
    if current <= EMPTY_REVISION {
        return Ok(EMPTY_REVISION);
    }

    let first_batch = async {
        let mut watch = kv.watch(ALL_KEYS, ALL_KEYS, EMPTY_REVISION).await?;
        watch.next().await
    };
    match timeout(AUDIT_SILENCE_MAX, first_batch).await.context("the store sends nothing of its history")? {
        Ok(_) => Ok(EMPTY_REVISION),
        Err(Error::Compacted(compacted)) => Ok(compacted),
        Err(error) => Err(error).context("watch the history"),
    }
}

/// Lists the control plane's keys at a revision.
async fn list_at<K: Kv>(kv: &K, revision: Revision) -> Result<Vec<KeyValue>, Error> {
    if revision == EMPTY_REVISION {
        return Ok(Vec::new());
    }

    let mut range = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), limit: LIST_PAGE, revision };
    let mut items = Vec::new();
    loop {
        let page = kv.range(range.clone()).await?;
        if let Some(last) = page.items.last() {
            range.key = key_after(&last.key).into();
        }

        items.extend(page.items);
        if !page.more {
            return Ok(items);
        }
    }
}

/// Returns the smallest key that is larger than `key`.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Prints a violation, the object's former state, and all writes of the revision.
async fn print_finding<K: Kv>(kv: &K, finding: &Finding, events: &[WatchEvent], out: &mut impl Write) -> Result<()> {
    writeln!(out, "{finding}")?;

    let end = key_after(finding.key.as_bytes()).into();
    let range = Range { key: finding.key.clone().into(), end, limit: 1, revision: finding.revision - 1 };
    let before = match kv.range(range).await {
        Ok(page) => page.items.first().map_or("absent".to_owned(), shown_value),
        Err(error) => format!("not to be had any more: {error}"),
    };
    writeln!(out, "  before: {} {before}", finding.key)?;

    for event in events {
        let key = String::from_utf8_lossy(event.key());
        match event {
            WatchEvent::Put(item) => {
                let KeyValue { modified, created, version, .. } = item;
                let value = shown_value(item);
                writeln!(out, "  revision {modified} put {key} (created {created}, version {version}) {value}")?;
            }
            WatchEvent::Delete { revision, .. } => writeln!(out, "  revision {revision} delete {key}")?,
        }
    }
    Ok(())
}

/// Formats a stored value. A Secret is hidden, and a long value is cut.
fn shown_value(item: &KeyValue) -> String {
    let bytes = item.value.len();
    if item.key.starts_with(format!("{ROOT}secrets/").as_bytes()) {
        return format!("(a Secret of {bytes} bytes)");
    }

    let shown = String::from_utf8_lossy(&item.value[..bytes.min(SHOWN_BYTES_MAX)]);
    if bytes > SHOWN_BYTES_MAX { format!("{shown}… ({bytes} bytes)") } else { shown.into_owned() }
}

fn print_summary(report: &Report, out: &mut impl Write) -> std::io::Result<()> {
    let Report { from, through, revisions, objects, violations } = *report;
    let verdict = match violations {
        0 => "no violation".to_owned(),
        1 => "1 violation".to_owned(),
        count => format!("{count} violations"),
    };

    writeln!(
        out,
        "looked at {revisions} revisions, from {from} to {through}, with {objects} changes of objects: {verdict}"
    )
}
