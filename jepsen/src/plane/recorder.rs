//! Records the store's whole history from its first revision on.
//!
//! The recorder watches all keys, without a proxy, and passes each change to an [`Audit`].
//!
//! # Invariants
//!
//! - The recorder misses no revision. Each revision changes some key, so a gap would show, and is a finding.
//! - No compaction goes beyond [`Recorder::revision`], so the recorder can resume after a broken connection.

use super::trace::Trace;
use crate::limits::{SHOWN_BYTES_MAX, WATCH_RETRY_PAUSE};
use anyhow::{Context, Result, bail};
use mechi_client::FROM_KEY;
use mechi_controller::kv::{Batch, Error, Etcd, Kv as _, Range, Revision, Watch as _, WatchEvent};
use std::convert::Infallible;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// The safety rules of a control plane, with the state that they need.
pub(crate) trait Audit: Send + 'static {
    /// Checks whole revisions, which end with `through`. Returns each broken rule, with its revision.
    fn see(&mut self, events: &[WatchEvent], through: Revision) -> Vec<(Revision, String)>;

    /// Whether a key is also written when there is nothing to do.
    fn is_heartbeat(_key: &[u8]) -> bool {
        false
    }
}

pub(crate) struct Recorder<A> {
    audit: Mutex<A>,
    /// The last recorded revision.
    revision: watch::Sender<Revision>,
    last_work_revision: AtomicI64,
}

impl<A: Audit> Recorder<A> {
    /// Begins with a store that is empty at `revision`.
    pub(crate) fn new(audit: A, revision: Revision) -> Self {
        Self { audit: Mutex::new(audit), revision: watch::Sender::new(revision), last_work_revision: revision.into() }
    }

    /// The audit, as it is at the last recorded revision. The recorder waits while this is held.
    pub(crate) fn audit(&self) -> MutexGuard<'_, A> {
        self.audit.lock().expect("no panic while locked")
    }

    /// Records the store's changes, and resumes after each failure.
    ///
    /// # Errors
    ///
    /// Runs forever, and fails only if the next revision has been compacted.
    pub(crate) async fn follow(self: Arc<Self>, store: Etcd, trace: Arc<Trace>) -> Result<()> {
        loop {
            let Err(error) = self.watch_until_failure(&store, &trace).await;
            if let Error::Compacted(at) = error {
                bail!("history is compacted at {at}, and only revisions up to {} were recorded", self.revision());
            }
            tokio::time::sleep(WATCH_RETRY_PAUSE).await;
        }
    }

    async fn watch_until_failure(&self, store: &Etcd, trace: &Trace) -> Result<Infallible, Error> {
        let mut watch = store.watch(FROM_KEY, FROM_KEY, self.revision() + 1).await?;
        loop {
            self.record(watch.next().await?, trace);
        }
    }

    /// Records and audits the next events.
    pub(crate) fn record(&self, batch: Batch, trace: &Trace) {
        // A progress notification is ignored, since it would hide a gap before the next event.
        let Some(last_revision) = batch.events.last().map(WatchEvent::revision) else { return };
        self.check_for_gaps(&batch.events, trace);

        for (revision, finding) in self.audit().see(&batch.events, last_revision) {
            trace.finding(finding);
            for event in batch.events.iter().filter(|event| event.revision() == revision) {
                trace.log(&format!("  {}", describe(event)));
            }
        }

        if let Some(work) = batch.events.iter().rfind(|event| !A::is_heartbeat(event.key())) {
            self.last_work_revision.store(work.revision(), Ordering::Relaxed);
        }
        self.revision.send_replace(last_revision);
    }

    /// S9: checks that the revision never falls, and rises by at most 1 from one event to the next.
    fn check_for_gaps(&self, events: &[WatchEvent], trace: &Trace) {
        let mut previous = self.revision();
        for revision in events.iter().map(WatchEvent::revision) {
            if revision != previous && revision != previous + 1 {
                trace.finding(format!("S9 at revision {revision}: the recorder got {previous} before it"));
            }
            previous = revision;
        }
    }

    /// The last recorded revision.
    pub(crate) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until a revision is recorded.
    pub(crate) async fn wait_for(&self, revision: Revision) {
        let mut recorded = self.revision.subscribe();
        recorded.wait_for(|recorded| *recorded >= revision).await.expect("the recorder has the sender");
    }

    /// The last recorded revision that was more than a heartbeat.
    pub(crate) fn last_work_revision(&self) -> Revision {
        self.last_work_revision.load(Ordering::Relaxed)
    }
}

fn describe(event: &WatchEvent) -> String {
    let key = String::from_utf8_lossy(event.key());
    match event {
        WatchEvent::Put(kv) => {
            let value = String::from_utf8_lossy(&kv.value[..kv.value.len().min(SHOWN_BYTES_MAX)]);
            format!("put {key} (created {}, version {}) {value}", kv.created, kv.version)
        }
        WatchEvent::Delete { .. } => format!("delete {key}"),
    }
}

/// A store's identity and current revision.
pub(super) struct Position {
    pub(super) cluster_id: u64,
    pub(super) revision: Revision,
}

pub(super) async fn read_position(store: &Etcd) -> Result<Position> {
    let range = Range { key: "/".into(), limit: 1, ..Default::default() };
    let page = store.range(range).await.context("read the store's revision")?;
    Ok(Position { cluster_id: page.cluster_id, revision: page.revision })
}
