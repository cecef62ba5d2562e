//! The changes of each revision as watchers of all keys saw them, for runs in which snapshots have replaced the WALs.

use mechi_checker::history::value::Value;
use mechi_checker::history::{History, Kind};
use mechi_checker::revision::Logged;
use mechi_checker::watch::{Received, Stream};
use std::collections::BTreeMap;

/// The changes of all revisions; `None` if no watcher saw a revision up to the newest one that a response names.
///
/// The first stream with a revision supplies it. The watch checker then compares all streams with the result.
pub fn watched(streams: &[Stream], requests: &History) -> Option<Vec<Logged>> {
    let mut seen = BTreeMap::new();
    let whole = streams.iter().filter(|stream| crate::watcher::is_of_everything(&stream.request));
    for (_, received) in whole.flat_map(|stream| &stream.received) {
        let Received::Events { events, .. } = received else { continue };
        for events in events.chunk_by(|one, next| one.kv.mod_revision == next.kv.mod_revision) {
            seen.entry(events[0].kv.mod_revision).or_insert(events);
        }
    }
    let answered = requests.ops().iter().filter_map(|op| match (&op.value, op.kind) {
        (Value::Answer(answer), Kind::Ok) => Some(answer.revision()),
        _ => None,
    });
    let last = answered.fold(*seen.keys().next_back()?, i64::max);
    let logged = |revision: i64| {
        let changes = seen.get(&revision)?.iter().map(|it| (it.kv.key.clone(), (!it.delete).then(|| it.kv.clone())));
        Some(Logged { revision, changes: changes.collect() })
    };
    (2..=last).map(logged).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watcher::everything;
    use mechi_checker::history::store::Response;
    use mechi_checker::history::{Op, Process};
    use mechi_checker::watch::{Event, Request};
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
        let value = Value::Answer(Response::Put(pb::PutResponse { header, prev_kv: None }));
        History::from_ops(vec![Op::new(0, Kind::Ok, Process::Client(0), value)])
    }

    #[test]
    fn streams_fill_each_others_gaps() {
        let streams = [stream(everything(1), &[2, 2, 4]), stream(everything(3), &[3, 4])];
        let log = watched(&streams, &answered(4)).unwrap();
        let puts = |logged: &Logged| logged.changes.iter().map(|(_, kv)| kv.is_some()).collect::<Vec<_>>();
        assert_eq!(log.iter().map(puts).collect::<Vec<_>>(), [vec![true, true], vec![false], vec![true]]);
    }

    #[test]
    fn a_revision_that_no_watcher_of_all_keys_saw_leaves_no_log() {
        let filtered = stream(Request { no_put: true, ..everything(1) }, &[3]);
        assert_eq!(watched(&[stream(everything(1), &[2, 4]), filtered], &answered(4)), None);
        assert_eq!(watched(&[stream(everything(1), &[2, 3])], &answered(4)), None);
        assert_eq!(watched(&[], &answered(1)), None);
    }
}
