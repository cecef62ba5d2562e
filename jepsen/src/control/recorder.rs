//! Records the store's whole history from its first revision on.
//!
//! The recorder watches all keys, without a proxy. It passes each change to the auditor, which checks the control
//! plane's safety rules, and stores a digest of the change. The events that other watchers receive are compared with
//! these digests.
//!
//! # Invariants
//!
//! - The recorder misses no revision. Each revision changes some key, so a gap would show, and is a finding.
//! - No compaction goes beyond [`Recorder::revision`], so the recorder can resume after a broken connection.

use super::trace::Trace;
use crate::limits::{SHOWN_BYTES_MAX, WATCH_RETRY_PAUSE};
use anyhow::{Context, Result, bail};
use mechi_client::FROM_KEY;
use mechi_controller::audit::watch::{History, Watcher as WatcherState};
use mechi_controller::audit::{Auditor, Finding};
use mechi_controller::cache::Cache;
use mechi_controller::keys::{self, Coord, ROOT};
use mechi_controller::kv::{Batch, Error, Etcd, Kv as _, Page, Range, Revision, Watch as _, WatchEvent};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// The prefix of the nodes' Leases. Nodes renew them even when there is nothing to do.
const NODE_LEASES: &str = "/mechi-control/leases.coordination.k8s.io/kube-node-lease/";

pub(super) struct Recorder {
    state: Mutex<State>,
    /// The last recorded revision.
    revision: watch::Sender<Revision>,
}

struct State {
    auditor: Auditor,
    history: History,
    /// The fencing tokens of all leaders that each component has had.
    leader_tokens: BTreeMap<String, BTreeSet<Revision>>,
    compared_responses: u64,
    /// The last revision that changed anything other than a node's Lease.
    last_work_revision: Revision,
}

/// How much the recorder has checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Coverage {
    pub(super) revisions: u64,
    pub(super) object_changes: u64,
    /// The number of list pages and watch batches that were compared with the history.
    pub(super) compared_responses: u64,
    /// The number of leaders that each component has had.
    pub(super) leaders: BTreeMap<String, usize>,
}

impl Recorder {
    /// Begins with a store that is empty at `revision`.
    pub(super) fn new(cluster_id: u64, revision: Revision) -> Self {
        let state = State {
            auditor: Auditor::begin(cluster_id, Vec::new(), revision),
            history: History::begin(&[], revision),
            leader_tokens: BTreeMap::new(),
            compared_responses: 0,
            last_work_revision: revision,
        };
        Self { state: Mutex::new(state), revision: watch::Sender::new(revision) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while locked")
    }

    /// Records the store's changes, and resumes after each failure.
    ///
    /// # Errors
    ///
    /// Runs forever, and fails only if the next revision has been compacted.
    pub(super) async fn follow(self: Arc<Self>, store: Etcd, trace: Arc<Trace>) -> Result<()> {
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
    fn record(&self, batch: Batch, trace: &Trace) {
        // A progress notification is ignored, since it would hide a gap before the next event.
        let Some(last_revision) = batch.events.last().map(WatchEvent::revision) else { return };
        self.check_for_gaps(&batch.events, trace);

        let mut state = self.state();
        state.track_activity(&batch.events);
        state.keep_digests(&batch.events, last_revision);
        state.audit(&batch.events, last_revision, trace);
        drop(state);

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
    pub(super) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until a revision is recorded.
    pub(super) async fn wait_for(&self, revision: Revision) {
        let mut recorded = self.revision.subscribe();
        recorded.wait_for(|recorded| *recorded >= revision).await.expect("the recorder has the sender");
    }

    /// The last recorded revision that changed anything other than a node's Lease.
    pub(super) fn last_work_revision(&self) -> Revision {
        self.state().last_work_revision
    }

    /// Reads the objects as they are at the last recorded revision.
    pub(super) fn with_cache<T>(&self, read: impl FnOnce(&Cache) -> T) -> T {
        read(self.state().auditor.cache())
    }

    /// The identity of the process that leads a component, if one does.
    pub(super) fn leader_of(&self, component: &str) -> Option<String> {
        self.with_cache(|cache| {
            let election = cache.coord(&keys::election(component))?;
            Some(String::from_utf8_lossy(&election.value).into_owned())
        })
    }

    /// Compares a page of a watcher's list with the history.
    pub(super) fn check_page(&self, watcher: &mut WatcherState, page: &Page) -> Option<Finding> {
        let mut state = self.state();
        state.compared_responses += 1;
        state.history.listed(watcher, page)
    }

    /// Compares the events of a watcher from revision `from` on with the history.
    pub(super) fn check_batch(&self, watcher: &mut WatcherState, from: Revision, batch: &Batch) -> Option<Finding> {
        let mut state = self.state();
        state.compared_responses += 1;
        state.history.received(watcher, from, batch)
    }

    pub(super) fn coverage(&self) -> Coverage {
        let state = self.state();
        let (revisions, object_changes) = state.auditor.looked_at();
        let leaders = state.leader_tokens.iter().map(|(component, tokens)| (component.clone(), tokens.len()));
        Coverage { revisions, object_changes, compared_responses: state.compared_responses, leaders: leaders.collect() }
    }

    /// The number of findings that the auditor has only counted, because its list was full.
    pub(super) fn omitted_findings(&self) -> usize {
        self.state().auditor.more()
    }
}

impl State {
    /// Records each new leader, and the last revision that changed anything other than a node's Lease.
    fn track_activity(&mut self, events: &[WatchEvent]) {
        for event in events {
            if !event.key().starts_with(NODE_LEASES.as_bytes()) {
                self.last_work_revision = event.revision();
            }
            if let (WatchEvent::Put(kv), Some(Coord::Election(component))) = (event, Coord::parse(event.key())) {
                self.leader_tokens.entry(component).or_default().insert(kv.created);
            }
        }
    }

    /// Stores digests of the changes to the control plane's keys. The other watchers see no other keys.
    fn keep_digests(&mut self, events: &[WatchEvent], through: Revision) {
        let events = events.iter().filter(|event| event.key().starts_with(ROOT.as_bytes())).cloned().collect();
        self.history.see(&Batch { events, through });
    }

    /// Passes events to the auditor, and reports its new findings. For each finding, it logs the events of the
    /// offending revision.
    fn audit(&mut self, events: &[WatchEvent], through: Revision, trace: &Trace) {
        let old_count = self.auditor.findings().len();
        self.auditor.see(Batch { events: events.to_vec(), through });

        for finding in &self.auditor.findings()[old_count..] {
            trace.finding(finding.to_string());
            for event in events.iter().filter(|event| event.revision() == finding.revision) {
                trace.log(&format!("  {}", describe(event)));
            }
        }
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
    let range = Range { key: ROOT.into(), limit: 1, ..Default::default() };
    let page = store.range(range).await.context("read the store's revision")?;
    Ok(Position { cluster_id: page.cluster_id, revision: page.revision })
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_controller::kv::KeyValue;

    fn put(key: &str, value: &str, modified: Revision) -> WatchEvent {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        WatchEvent::Put(KeyValue { key, value, created: modified, modified, version: 1, lease: 0 })
    }

    #[test]
    fn events_are_audited_once_and_a_gap_is_a_finding() {
        let home = tempfile::tempdir().expect("a folder");
        let (trace, recorder) = (Trace::create(home.path()).expect("begins"), Recorder::new(7, 1));
        let pod = r#"{"metadata": {"name": "p", "namespace": "gone"}}"#;
        let election = "/mechi-control/_coord/election/scheduler";
        let events = vec![put("/mechi-control/pods/gone/p", pod, 2), put(election, "one", 3), put("/elsewhere", "", 4)];
        recorder.record(Batch { events, through: 4 }, &trace);
        recorder.record(Batch { events: vec![], through: 9 }, &trace);
        assert_eq!(recorder.revision(), 4);
        let coverage = recorder.coverage();
        assert_eq!((coverage.revisions, coverage.object_changes, coverage.leaders["scheduler"]), (3, 1, 1));
        let findings = trace.findings();
        assert!(findings.len() == 1 && findings[0].starts_with("S4 at revision 2: "), "{findings:?}");
        recorder.record(Batch { events: vec![put("/elsewhere", "", 6)], through: 6 }, &trace);
        let findings = trace.findings();
        assert!(findings[1].starts_with("S9 at revision 6: "), "{findings:?}");
    }

    #[test]
    fn a_missed_event_of_a_watcher_is_a_finding() {
        let home = tempfile::tempdir().expect("a folder");
        let (trace, recorder) = (Trace::create(home.path()).expect("begins"), Recorder::new(7, 1));
        let all = vec![put("/mechi-control/_coord/x/a", "", 2), put("/mechi-control/_coord/x/b", "", 3)];
        recorder.record(Batch { events: all.clone(), through: 3 }, &trace);
        let mut watcher = WatcherState::default();
        assert_eq!(recorder.check_page(&mut watcher, &Page { revision: 1, ..Page::default() }), None);
        assert_eq!(recorder.check_batch(&mut watcher, 2, &Batch { events: all.clone(), through: 3 }), None);
        let mut other = WatcherState::default();
        assert_eq!(recorder.check_page(&mut other, &Page { revision: 1, ..Page::default() }), None);
        let missed = recorder.check_batch(&mut other, 2, &Batch { events: all[1..].to_vec(), through: 3 });
        assert_eq!(missed.map(|finding| (finding.rule, finding.revision)), Some(("S9", 2)));
        assert_eq!(recorder.coverage().compared_responses, 4);
    }
}
