//! The registry with scripted responses of a server.

use super::*;
use crate::limits::WATCH_BATCHES_MAX;
use std::task::{Context, Poll, Waker};

/// The reader of a watch.
struct Reader {
    queue: Queue,
    confirmed: oneshot::Receiver<Result<(), Error>>,
}

impl Reader {
    /// Reads everything from the queue: revisions of events, `p` for progress, `c` for created, or the error.
    fn read(&self, registry: &mut Registry, key: WatchKey) -> Vec<String> {
        let mut told = Vec::new();
        let mut is_drained = false;
        while let Poll::Ready(Some(next)) =
            self.queue.poll(&mut Context::from_waker(Waker::noop()), || is_drained = true)
        {
            told.push(match next {
                Ok(batch) if batch.is_progress() => format!("p{}", batch.revision()),
                Ok(batch) if batch.0.created => "c".to_owned(),
                Ok(batch) => {
                    let revisions = batch.events().iter().map(|event| event.kv.as_ref().unwrap().mod_revision);
                    revisions.map(|revision| revision.to_string()).collect::<Vec<_>>().join("+")
                }
                Err(error) => error.to_string(),
            });
        }
        if is_drained {
            registry.resume(key);
        }
        told
    }
}

fn add(registry: &mut Registry, key: WatchKey, start_revision: i64) -> Reader {
    let queue = Queue::default();
    let (confirm, confirmed) = oneshot::channel();
    let request = pb::WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
    registry.add(key, NewWatch { request, created_notify: false, queue: queue.clone(), confirm });
    Reader { queue, confirmed }
}

/// The messages to the server: `+REVISION` for a create, `-ID` for a cancel, `p` for progress.
fn sent(registry: &mut Registry) -> Vec<String> {
    std::iter::from_fn(|| registry.take_message())
        .map(|message| match message.request_union.unwrap() {
            RequestUnion::CreateRequest(create) => format!("+{}", create.start_revision),
            RequestUnion::CancelRequest(cancel) => format!("-{}", cancel.watch_id),
            RequestUnion::ProgressRequest(_) => "p".to_owned(),
        })
        .collect()
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

fn created(watch_id: i64, revision: i64) -> pb::WatchResponse {
    pb::WatchResponse { watch_id, header: header(revision), created: true, ..Default::default() }
}

fn events(watch_id: i64, revisions: &[i64]) -> pb::WatchResponse {
    let event = |mod_revision: &i64| mvccpb::Event {
        kv: Some(mvccpb::KeyValue { key: "k".into(), mod_revision: *mod_revision, ..Default::default() }),
        ..Default::default()
    };
    let last = revisions.last().copied().unwrap_or_default();
    pb::WatchResponse {
        watch_id,
        header: header(last),
        events: revisions.iter().map(event).collect(),
        ..Default::default()
    }
}

fn part(watch_id: i64, revisions: &[i64]) -> pb::WatchResponse {
    pb::WatchResponse { fragment: true, ..events(watch_id, revisions) }
}

fn progress(watch_id: i64, revision: i64) -> pb::WatchResponse {
    pb::WatchResponse { watch_id, header: header(revision), ..Default::default() }
}

/// A registry with one watch of new changes, which has id 7 on the server; the store is at revision 10.
fn live() -> (Registry, Reader) {
    let mut registry = Registry::default();
    let mut reader = add(&mut registry, 0, 0);
    assert_eq!(sent(&mut registry), ["+0"]);
    assert_eq!(registry.handle_response(created(7, 10)), Action::Confirmed);
    assert!(matches!(reader.confirmed.try_recv(), Ok(Ok(()))));
    (registry, reader)
}

#[test]
fn a_watch_continues_after_its_last_event() {
    let (mut registry, reader) = live();
    registry.handle_response(events(7, &[11, 11, 12]));
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+13"]);
    // On the new stream the old id is unknown, or another watch's.
    registry.handle_response(events(7, &[13]));
    registry.handle_response(created(0, 20));
    registry.handle_response(events(0, &[13, 14]));
    assert_eq!(reader.read(&mut registry, 0), ["11+11+12", "13+14"]);
}

#[test]
fn a_watch_without_events_continues_from_its_creation() {
    let (mut registry, _reader) = live();
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+11"], "not from now: events may have come between the streams");
}

#[test]
fn delivered_events_are_not_delivered_again() {
    let (mut registry, reader) = live();
    registry.handle_response(events(7, &[11, 12]));
    registry.handle_response(events(7, &[11, 12, 13]));
    registry.handle_response(events(7, &[12]));
    assert_eq!(reader.read(&mut registry, 0), ["11+12", "13"]);
}

#[test]
fn only_a_watchs_own_progress_moves_it_forward() {
    let (mut registry, reader) = live();
    registry.handle_response(progress(-1, 15));
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+11"]);
    registry.handle_response(created(0, 20));
    registry.handle_response(progress(0, 20));
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+21"]);
    assert_eq!(reader.read(&mut registry, 0), ["p15", "p20"]);
}

#[test]
fn progress_does_not_move_a_watch_of_a_future_revision_back() {
    let mut registry = Registry::default();
    let _reader = add(&mut registry, 0, 100);
    sent(&mut registry);
    registry.handle_response(created(0, 10));
    registry.handle_response(progress(0, 20));
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+100"]);
}

#[test]
fn fragments_are_reassembled_by_revision() {
    let (mut registry, reader) = live();
    registry.handle_response(part(7, &[11, 12]));
    registry.handle_response(part(7, &[12, 12]));
    registry.handle_response(part(7, &[12, 13]));
    assert_eq!(reader.read(&mut registry, 0), ["11", "12+12+12+12"], "13 may have more");
    registry.handle_response(events(7, &[13, 14]));
    assert_eq!(reader.read(&mut registry, 0), ["13+13+14"]);
}

#[test]
fn an_incomplete_revision_is_requested_again_on_the_next_stream() {
    let (mut registry, reader) = live();
    registry.handle_response(part(7, &[11, 12]));
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+12"]);
    registry.handle_response(created(0, 20));
    registry.handle_response(events(0, &[12, 12]));
    assert_eq!(reader.read(&mut registry, 0), ["11", "12+12"]);
}

#[test]
fn a_watch_with_a_slow_reader_is_paused_and_loses_nothing() {
    let (mut registry, reader) = live();
    let end = 11 + WATCH_BATCHES_MAX as i64;
    for revision in 11..=end + 3 {
        registry.handle_response(events(7, &[revision]));
    }
    assert_eq!(sent(&mut registry), ["-7"], "canceled once; what was under way is nobody's");
    registry.begin_stream();
    assert_eq!(sent(&mut registry), Vec::<String>::new(), "a new stream does not bring it back either");
    assert_eq!(reader.read(&mut registry, 0).len(), WATCH_BATCHES_MAX);
    assert_eq!(sent(&mut registry), [format!("+{end}")]);
}

#[test]
fn a_compaction_ends_a_watch_after_its_waiting_batches() {
    let (mut registry, reader) = live();
    registry.handle_response(events(7, &[11]));
    let compacted = pb::WatchResponse { watch_id: 7, canceled: true, compact_revision: 30, ..Default::default() };
    registry.handle_response(compacted);
    assert!(registry.is_empty());
    let told = reader.read(&mut registry, 0);
    assert_eq!(told[0], "11");
    assert!(told[1].contains("required revision has been compacted (compact revision 30)"), "{told:?}");
    assert_eq!(told.len(), 2);
}

#[test]
fn answers_are_matched_in_order_even_if_a_reader_was_dropped() {
    let mut registry = Registry::default();
    let (first, second, third) = (add(&mut registry, 0, 1), add(&mut registry, 1, 2), add(&mut registry, 2, 3));
    assert_eq!(sent(&mut registry), ["+1", "+2", "+3"]);
    registry.remove(1);
    let refused = pb::WatchResponse {
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: "no".to_owned(),
        ..Default::default()
    };
    assert_eq!(registry.handle_response(refused), Action::Refused(0, "no".to_owned()));
    registry.fail(0, "no".to_owned());
    registry.handle_response(created(0, 10));
    registry.handle_response(created(1, 10));
    assert_eq!(sent(&mut registry), ["-0"], "the watch whose reader has gone");
    registry.handle_response(events(1, &[3]));
    assert_eq!(third.read(&mut registry, 2), ["3"]);
    assert!(second.read(&mut registry, 1).is_empty());
    let Ok(Err(error)) = first.confirmed.blocking_recv() else { panic!("it was refused") };
    assert_eq!(error.to_string(), "watch canceled: no");
}

#[test]
fn a_watch_whose_token_is_refused_continues_on_the_next_stream() {
    let mut registry = Registry::default();
    let reader = add(&mut registry, 0, 0);
    registry.handle_response(created(7, 10));
    registry.handle_response(events(7, &[11, 12]));
    let canceled = |reason: &str| pb::WatchResponse {
        watch_id: 7,
        canceled: true,
        cancel_reason: reason.to_owned(),
        ..Default::default()
    };
    let stale = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(registry.handle_response(canceled(stale)), Action::Refused(0, stale.to_owned()));
    sent(&mut registry);
    registry.begin_stream();
    assert_eq!(sent(&mut registry), ["+13"]);
    registry.handle_response(created(7, 12));
    assert_eq!(registry.handle_response(canceled("etcdserver: permission denied")), Action::Continue);
    assert_eq!(reader.read(&mut registry, 0), ["11+12", "watch canceled: etcdserver: permission denied"]);
}

#[test]
fn an_answer_without_a_request_is_a_protocol_violation() {
    let mut registry = Registry::default();
    assert!(matches!(registry.handle_response(created(0, 1)), Action::ProtocolViolation(_)));
    assert_eq!(registry.handle_response(events(5, &[1])), Action::Continue, "an event of a canceled watch is not");
}
