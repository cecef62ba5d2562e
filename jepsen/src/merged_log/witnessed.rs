//! Reconstructs the changes of each revision for runs in which snapshots have replaced the WALs. The source is the
//! witnesses: watchers that follow all keys from the first revision.

use crate::watcher::is_witness;
use mechi_checker::history::value::Value;
use mechi_checker::history::{History, Kind};
use mechi_checker::model::FIRST_WRITE_REVISION;
use mechi_checker::revision::Logged;
use mechi_checker::watch::{Event, Stream};
use std::collections::BTreeMap;

/// Returns the changes of all revisions up to the newest that a client has seen, or `None` if the witnesses missed any
/// of them.
///
/// The first witness that received a revision supplies its changes. The watch checker then compares all streams with
/// them.
pub fn from_witnesses(streams: &[Stream], requests: &History) -> Option<Vec<Logged>> {
    let mut events_by_revision: BTreeMap<i64, &[Event]> = BTreeMap::new();
    for stream in streams.iter().filter(|stream| is_witness(&stream.request)) {
        for (_, received) in &stream.received {
            for events in received.events().chunk_by(|left, right| left.kv.mod_revision == right.kv.mod_revision) {
                events_by_revision.entry(events[0].kv.mod_revision).or_insert(events);
            }
        }
    }

    let mut last_revision = *events_by_revision.keys().next_back()?;
    for op in requests.ops() {
        if let (Kind::Ok, Value::Response(response)) = (op.kind, &op.value) {
            last_revision = last_revision.max(response.revision());
        }
    }

    let mut log = Vec::new();
    for revision in FIRST_WRITE_REVISION..=last_revision {
        let changes = events_by_revision.get(&revision)?.iter().map(|event| {
            let new_version = if event.delete { None } else { Some(event.kv.clone()) };
            (event.kv.key.clone(), new_version)
        });
        log.push(Logged { revision, changes: changes.collect() });
    }
    Some(log)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watcher::witness_request;
    use mechi_checker::history::store::Response;
    use mechi_checker::history::{Op, Process};
    use mechi_checker::watch::{Received, Request};
    use mechi_proto::etcdserverpb as pb;
    use mechi_proto::mvccpb::KeyValue;

    fn stream(request: Request, revisions: &[i64]) -> Stream {
        let event = |&mod_revision| {
            let kv = KeyValue { key: "k".into(), mod_revision, ..Default::default() };
            Event { delete: mod_revision == 3, kv, prev_kv: None }
        };
        let events = Received::Events { revision: 9, fragment: false, events: revisions.iter().map(event).collect() };
        Stream { id: 0, node: "m1".into(), request, received: vec![(0, events)], closed_ns: None }
    }

    fn answered(revision: i64) -> History {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        let value = Value::Response(Response::Put(pb::PutResponse { header, prev_kv: None }));
        History::from_ops(vec![Op::new(0, Kind::Ok, Process::Client(0), value)])
    }

    #[test]
    fn streams_fill_each_others_gaps() {
        let streams = [stream(witness_request(1), &[2, 2, 4]), stream(witness_request(3), &[3, 4])];
        let log = from_witnesses(&streams, &answered(4)).unwrap();
        let puts = |logged: &Logged| logged.changes.iter().map(|(_, kv)| kv.is_some()).collect::<Vec<_>>();
        assert_eq!(log.iter().map(puts).collect::<Vec<_>>(), [vec![true, true], vec![false], vec![true]]);
    }

    #[test]
    fn a_revision_that_no_watcher_of_all_keys_saw_leaves_no_log() {
        let filtered = stream(Request { no_put: true, ..witness_request(1) }, &[3]);
        assert_eq!(from_witnesses(&[stream(witness_request(1), &[2, 4]), filtered], &answered(4)), None);
        assert_eq!(from_witnesses(&[stream(witness_request(1), &[2, 3])], &answered(4)), None);
        assert_eq!(from_witnesses(&[], &answered(1)), None);
    }
}
