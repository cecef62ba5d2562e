//! Invalid watch requests, response by response as a real etcd 3.7.5.

use mechi_harness::client::Client;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wire::{Watching, range};
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

/// One step: a request (`None` is an empty one), and the number of its responses.
struct Step(&'static str, Option<RequestUnion>, usize);

fn watch(what: &'static str, request: pb::WatchCreateRequest, responses: usize) -> Step {
    Step(what, Some(RequestUnion::CreateRequest(request)), responses)
}

fn cancel(what: &'static str, watch_id: i64, responses: usize) -> Step {
    Step(what, Some(cancel_of(watch_id)), responses)
}

fn cancel_of(watch_id: i64) -> RequestUnion {
    RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })
}

fn progress(what: &'static str) -> Step {
    Step(what, Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})), 1)
}

/// The script; the store is at revision 5 and compacted at 4.
fn script() -> Vec<Step> {
    let a = || range(b"a", b"");
    let with_id = |watch_id| pb::WatchCreateRequest { watch_id, ..a() };
    let from = |start_revision| pb::WatchCreateRequest { start_revision, ..a() };
    vec![
        watch("the next id", a(), 1),
        progress("progress, while all watches are synced"),
        watch("an id of the client's", with_id(7), 1),
        watch("an id that is in use", with_id(7), 1),
        watch("id 0 in a request asks for any", with_id(0), 1),
        watch("a negative id is an id", with_id(-5), 1),
        watch("no key is the smallest key", range(b"", b""), 1),
        watch("no key with an end", range(b"", b"b"), 1),
        watch("an empty range", range(b"b", b"a"), 1),
        watch("a range that ends where it begins", range(b"a", b"a"), 1),
        watch("everything from a key", range(b"a", b"\0"), 1),
        watch("a start in the future", from(1 << 40), 1),
        watch("a start at the compact revision", pb::WatchCreateRequest { start_revision: 4, ..range(b"zz", b"") }, 1),
        watch("a start before it: created, then canceled", from(3), 2),
        watch("a filter that does not exist", pb::WatchCreateRequest { filters: vec![9], ..a() }, 1),
        Step("a request that says nothing", None, 0),
        cancel("an id that is not there", 404, 0),
        cancel("a watch", 7, 1),
        cancel("the same watch again", 7, 0),
        watch("an id that is free again", with_id(7), 1),
        cancel("the watch with a start in the future", 6, 1),
        watch("a negative start", from(-3), 1),
        cancel("the first watch of the script", 1, 1),
    ]
}

async fn start(kind: Kind) -> (Server, Client) {
    let (server, mut client) = Server::newest(kind, &[]).connected().await;
    for key in ["a", "b", "c", "d"] {
        client.put(key, "1").await.expect("puts");
    }
    client.kv.compact(pb::CompactionRequest { revision: 4, physical: true }).await.expect("compacts");
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_errors_equal_etcds() {
    let ((_mechi, mut ours), (_etcd, mut theirs)) = (start(Kind::Mechi).await, start(Kind::Etcd).await);
    let first = || range(b"first", b"");
    let mut mine = Watching::open(&mut ours, first()).await.expect("the stream opens");
    let mut real = Watching::open(&mut theirs, first()).await.expect("the stream opens");
    assert_eq!(mine.next_without_ids().await, real.next_without_ids().await);
    for Step(what, request, responses) in script() {
        for watching in [&mine, &real] {
            watching
                .requests
                .send(pb::WatchRequest { request_union: request.clone() })
                .await
                .expect("the stream is open");
        }
        // A step without a response is followed by one with a response, so an unexpected one is noticed there.
        for _ in 0..responses {
            assert_eq!(mine.next_without_ids().await, real.next_without_ids().await, "{what} (left: mechi)");
        }
    }

    // The one difference: in etcd, a watch that compaction has ended keeps its id until it is canceled once more. In
    // Mechi it is gone, as the client was told, so the next response below is an event.
    mine.ask(cancel_of(9)).await;
    real.ask(cancel_of(9)).await;
    let again = real.next().await;
    assert_eq!((again.watch_id, again.canceled), (9, true));

    // Only the remaining watches of a key get its event; the progress notification follows all events.
    for (client, watching) in [(&mut ours, &mut mine), (&mut theirs, &mut real)] {
        client.put("a", "2").await.expect("puts");
        let mut ids = Vec::new();
        for _ in 0..6 {
            let response = watching.next().await;
            assert_eq!(response.events.len(), 1, "{response:?}");
            ids.push(response.watch_id);
        }
        ids.sort_unstable();
        watching.ask_progress().await;
        assert_eq!((ids, watching.next().await.watch_id), (vec![-5, 2, 4, 5, 7, 10], -1));
    }
}
