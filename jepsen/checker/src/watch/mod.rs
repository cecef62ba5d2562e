//! Decides whether each watch delivered exactly the changes in its range: each one once, in order, and in time.
//!
//! The checker walks through the responses of each stream, and compares them with the [`Truth`]: the changes that
//! really happened, usually from the revision oracle's replay. The rules spell out etcd's page "KV API guarantees",
//! which calls a watch ordered, unique, reliable, atomic, resumable and bookmarkable.
//!
//! | rule | what must hold |
//! | --- | --- |
//! | W1 | An event shows a change that happened, and that the watch asked for. |
//! | W2 | Events arrive in the order of their changes. |
//! | W3 | No event arrives twice. |
//! | W4 | All events of a revision arrive in one response, or in fragments if the watch allows them. |
//! | W5 | No change is skipped. |
//! | W7 | A progress notification follows all events up to its revision, and precedes all later ones. |
//! | W8 | An event has the right previous version, create revision and version. |
//! | W9 | A watch is cancelled for a compaction only if that removed a revision which the watch still needed. |
//! | W10 | A watch delivers nothing from before its start. |
//! | W11 | A watch is created once, before its events, and is silent after it is cancelled. |
//! | W12 | The revisions in the headers never decrease, and cover the events. |
//! | W13 | After healing, a watch catches up in time. |

mod record;
mod file;
mod stream;

pub use file::{closed_line, read, received_line, request_line, write};
pub use record::{Event, Received, Request, Stream};

use crate::model::{Change, EMPTY_REVISION};
use crate::verdict::{Finding, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// What really happened in the store.
#[derive(Clone, Debug, Default)]
pub struct Truth {
    /// All changes, in the order of their revisions.
    changes: Vec<Change>,
    /// For each revision, when a response first named it or a later one.
    first_seen_ns: BTreeMap<i64, u64>,
    /// The compactions that may have taken effect.
    compactions: Vec<Compaction>,
}

#[derive(Clone, Copy, Debug)]
struct Compaction {
    revision: i64,
    invoked_ns: u64,
}

impl Truth {
    /// Creates the truth from:
    ///
    /// - `changes`: all changes, in the order of their revisions.
    /// - `first_seen_ns`: for each revision, when a response first named it or a later one. It may be empty.
    /// - `compactions`: the revision and the start of each compaction that may have taken effect.
    pub fn new(
        changes: impl IntoIterator<Item = Change>,
        first_seen_ns: BTreeMap<i64, u64>,
        compactions: impl IntoIterator<Item = (i64, u64)>,
    ) -> Self {
        let changes: Vec<Change> = changes.into_iter().collect();
        assert!(changes.is_sorted_by_key(|change| change.revision), "the changes are in order");

        let compactions = compactions.into_iter().map(|(revision, invoked_ns)| Compaction { revision, invoked_ns });
        Self { changes, first_seen_ns, compactions: compactions.collect() }
    }

    fn newest_revision(&self) -> i64 {
        self.changes.last().map_or(EMPTY_REVISION, |change| change.revision)
    }

    fn changes_after(&self, revision: i64) -> &[Change] {
        let start = self.changes.partition_point(|change| change.revision <= revision);
        &self.changes[start..]
    }

    fn changes_at(&self, revision: i64) -> &[Change] {
        let from_revision = self.changes_after(revision - 1);
        let count = from_revision.partition_point(|change| change.revision == revision);
        &from_revision[..count]
    }

    /// The revisions of the compactions that had started by `time_ns`.
    fn compactions_started_by(&self, time_ns: u64) -> impl Iterator<Item = i64> {
        let started = self.compactions.iter().filter(move |compaction| compaction.invoked_ns <= time_ns);
        started.map(|compaction| compaction.revision)
    }
}

/// When streams must have caught up at the end of the run.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    /// When the last write after healing was done, or `None` if the run did not get that far.
    pub healed_ns: Option<u64>,
    /// How long a stream may then take to catch up.
    pub catch_up_ns: u64,
}

/// Checks all streams. Findings name streams by their ids.
pub fn check(streams: &[Stream], truth: &Truth, ending: &Ending) -> Verdict {
    let mut findings: Vec<Finding> = streams.iter().flat_map(|stream| stream::check(stream, truth, ending)).collect();

    let mut ids = BTreeSet::new();
    for stream in streams {
        if !ids.insert(stream.id) {
            findings.push(Finding::new("W11", format!("there are two streams {}", stream.id), [stream.id]));
        }
    }
    Verdict::of(findings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Model;
    use mechi_proto::mvccpb::KeyValue;

    #[test]
    fn a_key_that_one_revision_puts_and_deletes_needs_exactly_both_events() {
        let gone = KeyValue { key: "k".into(), mod_revision: 2, ..Default::default() };
        let kv = KeyValue { create_revision: 2, version: 1, ..gone.clone() };
        let mut model = Model::default();
        model.change([("k".into(), Some(kv.clone())), ("k".into(), None)]);
        let truth = Truth::new(model.changes(2), BTreeMap::new(), []);
        let rules = |events: &[&Event]| -> Vec<String> {
            let events = events.iter().map(|&event| event.clone()).collect();
            let received = vec![
                (0, Received::Created { revision: 1 }),
                (1, Received::Events { revision: 2, fragment: false, events }),
            ];
            let request = Request { key: "k".into(), ..Request::default() };
            let stream = Stream { id: 0, node: "m1".into(), request, received, closed_ns: None };
            let verdict = check(&[stream], &truth, &Ending { healed_ns: None, catch_up_ns: 0 });
            verdict.findings().iter().map(|finding| finding.rule.clone()).collect()
        };
        let (put, delete) =
            (Event { delete: false, kv, prev_kv: None }, Event { delete: true, kv: gone, prev_kv: None });
        assert_eq!(rules(&[&put, &delete]), [""; 0]);
        assert_eq!(rules(&[&put]), ["W4"]);
        assert_eq!(rules(&[&delete, &put]), ["W1", "W1"]);
        assert_eq!(rules(&[&put, &delete, &delete]), ["W3"]);
        model.rollback(1);
        assert_eq!(model, Model::default());
    }
}
