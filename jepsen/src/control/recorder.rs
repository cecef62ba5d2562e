//! What the recorder does with each change of Kubernetes' control plane.
//!
//! It passes the change to the auditor, which checks the safety rules, and stores a digest of the change. The events
//! that other watchers receive are compared with these digests.

use crate::plane::recorder::{self, Audit};
use mechi_controller::audit::watch::{History, Watcher as WatcherState};
use mechi_controller::audit::{Auditor, Finding};
use mechi_controller::cache::Cache;
use mechi_controller::keys::{self, Coord, ROOT};
use mechi_controller::kv::{Batch, Page, Revision, WatchEvent};
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the nodes' Leases. Nodes renew them even when there is nothing to do.
const NODE_LEASES: &str = "/mechi-control/leases.coordination.k8s.io/kube-node-lease/";

pub(super) type Recorder = recorder::Recorder<State>;

pub(super) struct State {
    auditor: Auditor,
    history: History,
    /// The fencing tokens of all leaders that each component has had.
    leader_tokens: BTreeMap<String, BTreeSet<Revision>>,
    compared_responses: u64,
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
    /// Reads the objects as they are at the last recorded revision.
    pub(super) fn with_cache<T>(&self, read: impl FnOnce(&Cache) -> T) -> T {
        read(self.audit().auditor.cache())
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
        let mut state = self.audit();
        state.compared_responses += 1;
        state.history.listed(watcher, page)
    }

    /// Compares the events of a watcher from revision `from` on with the history.
    pub(super) fn check_batch(&self, watcher: &mut WatcherState, from: Revision, batch: &Batch) -> Option<Finding> {
        let mut state = self.audit();
        state.compared_responses += 1;
        state.history.received(watcher, from, batch)
    }

    pub(super) fn coverage(&self) -> Coverage {
        let state = self.audit();
        let (revisions, object_changes) = state.auditor.looked_at();
        let leaders = state.leader_tokens.iter().map(|(component, tokens)| (component.clone(), tokens.len()));
        Coverage { revisions, object_changes, compared_responses: state.compared_responses, leaders: leaders.collect() }
    }

    /// The number of findings that the auditor has only counted, because its list was full.
    pub(super) fn omitted_findings(&self) -> usize {
        self.audit().auditor.more()
    }
}

impl State {
    /// Begins with a store that is empty at `revision`.
    pub(super) fn new(cluster_id: u64, revision: Revision) -> Self {
        Self {
            auditor: Auditor::begin(cluster_id, Vec::new(), revision),
            history: History::begin(&[], revision),
            leader_tokens: BTreeMap::new(),
            compared_responses: 0,
        }
    }

    fn track_leaders(&mut self, events: &[WatchEvent]) {
        for event in events {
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
}

impl Audit for State {
    fn see(&mut self, events: &[WatchEvent], through: Revision) -> Vec<(Revision, String)> {
        self.track_leaders(events);
        self.keep_digests(events, through);

        let old_count = self.auditor.findings().len();
        self.auditor.see(Batch { events: events.to_vec(), through });
        self.auditor.findings()[old_count..].iter().map(|finding| (finding.revision, finding.to_string())).collect()
    }

    fn is_heartbeat(key: &[u8]) -> bool {
        key.starts_with(NODE_LEASES.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plane::trace::Trace;
    use mechi_controller::kv::KeyValue;

    fn put(key: &str, value: &str, modified: Revision) -> WatchEvent {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        WatchEvent::Put(KeyValue { key, value, created: modified, modified, version: 1, lease: 0 })
    }

    #[test]
    fn events_are_audited_once_and_a_gap_is_a_finding() {
        let home = tempfile::tempdir().expect("a folder");
        let (trace, recorder) = (Trace::create(home.path()).expect("begins"), Recorder::new(State::new(7, 1), 1));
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
        let (trace, recorder) = (Trace::create(home.path()).expect("begins"), Recorder::new(State::new(7, 1), 1));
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
