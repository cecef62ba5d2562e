//! Watch streams: every event of the range once, in order, with complete revisions, and none from before the start.
//!
//! Each stream is compared with the events of the revision oracle's replay, by the rules W1 to W13. Source: etcd's page "KV API
//! guarantees" (ordered, unique, reliable, atomic, resumable, bookmarkable).

mod record;
mod stream;

pub use record::{Event, Received, Request, Stream, closed_line, read, received_line, request_line, write};

use crate::model::Change;
use crate::verdict::{Finding, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// All changes of keys, by revision.
#[derive(Clone, Debug, Default)]
pub struct Truth {
    changes: Vec<Change>,
    /// When a response first named each revision or a later one.
    known_ns: BTreeMap<i64, u64>,
    /// Each compaction that may have taken effect: its revision and start.
    compactions: Vec<(i64, u64)>,
}

impl Truth {
    /// From the ordered changes, the first times of revisions, and the compactions.
    pub fn new(
        changes: impl IntoIterator<Item = Change>,
        known_ns: BTreeMap<i64, u64>,
        compactions: impl IntoIterator<Item = (i64, u64)>,
    ) -> Self {
        Self { changes: changes.into_iter().collect(), known_ns, compactions: compactions.into_iter().collect() }
    }

    /// The newest revision.
    pub fn last(&self) -> i64 {
        self.changes.last().map_or(1, |change| change.revision)
    }

    fn after(&self, revision: i64) -> &[Change] {
        &self.changes[self.changes.partition_point(|change| change.revision <= revision)..]
    }

    fn at(&self, revision: i64) -> &[Change] {
        let rest = self.after(revision - 1);
        &rest[..rest.partition_point(|change| change.revision <= revision)]
    }

    /// Whether a compaction that started by `now_ns` includes `revision`.
    fn compacted(&self, revision: i64, now_ns: u64) -> bool {
        self.compactions.iter().any(|(at, asked)| *at >= revision && *asked <= now_ns)
    }
}

/// When streams must have caught up at the end of the run.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    /// When clients had stopped writing after healing; `None` if they had not.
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
