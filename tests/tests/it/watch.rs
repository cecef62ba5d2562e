//! Watch streams: the same responses as etcd's, many and slow watchers, and the order of progress notifications.

use bytes::Bytes;
use mechi_harness::client::{Client, revision};
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::{SOON, until};
use mechi_harness::wire::{Watching, call, counts, create, frame, metric, prefix, put_all, put_op, range, span};
use mechi_proto::{etcdserverpb as pb, mvccpb};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use prost::Message;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

/// Two puts, a delete, a transaction with three puts, and a delete of all at revision 7; compacted at 3.
async fn history(client: &mut Client) {
    client.put("w/a", "1").await.expect("puts");
    client.put("w/a", "2").await.expect("puts");
    client.delete("w/a").await.expect("deletes");
    let success = vec![put_op("w/b", "1"), put_op("w/c", "1"), put_op("w/d", "1")];
    client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("puts");
    client.put("w/b", "2").await.expect("puts");
    let (key, range_end) = span("w/");
    client.kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.expect("deletes");
    client.put("w/e", "1").await.expect("puts");
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: false }).await.expect("compacts");
}

/// The responses of a watch: control responses in order, and all events together, since servers batch them differently.
#[derive(Debug, Default, PartialEq)]
struct Said {
    controls: Vec<(bool, bool, i64, i64, String)>,
    events: Vec<mvccpb::Event>,
}

impl Said {
    /// Reads a new watch until it ends, or until a progress notification says that it has caught up.
    async fn of(client: &mut Client, request: &pb::WatchCreateRequest) -> Self {
        let (mut watching, mut said) = (Watching::open(client, request.clone()).await.expect("opens"), Self::default());
        let created = watching.next().await;
        // A watch from a future revision gets no notification before that revision.
        let is_over = created.canceled || request.start_revision > 1_000;
        said.take(created);
        if !is_over {
            until("the watch catches up", async || {
                // etcd drops the request while the watch lags.
                watching.ask_progress().await;
                let Ok(response) = timeout(Duration::from_millis(200), watching.next()).await else { return false };
                let (is_progress, is_canceled) = (response.watch_id == -1, response.canceled);
                if !is_progress {
                    said.take(response);
                }
                is_progress || is_canceled
            })
            .await;
        }
        said
    }

    fn take(&mut self, response: pb::WatchResponse) {
        if response.events.is_empty() {
            let pb::WatchResponse { created, canceled, compact_revision, watch_id, cancel_reason, .. } = response;
            self.controls.push((created, canceled, compact_revision, watch_id, cancel_reason));
        } else {
            self.events.extend(response.events);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_responses_equal_etcds() {
    let servers = [Kind::Mechi, Kind::Etcd].map(|kind| Server::newest(kind, &[]).started());
    let mut mine = servers[0].client().await;
    let mut theirs = servers[1].client().await;
    history(&mut mine).await;
    history(&mut theirs).await;
    let all = || prefix("w/");
    let cases = [
        all(),
        pb::WatchCreateRequest { start_revision: 4, ..all() },
        pb::WatchCreateRequest { start_revision: 3, prev_kv: true, ..all() },
        pb::WatchCreateRequest { start_revision: 5, prev_kv: true, ..all() },
        pb::WatchCreateRequest { start_revision: 4, filters: vec![FilterType::Noput as i32], ..all() },
        pb::WatchCreateRequest {
            start_revision: 4,
            filters: vec![FilterType::Nodelete as i32],
            prev_kv: true,
            ..all()
        },
        pb::WatchCreateRequest { start_revision: 4, filters: vec![0, 1], ..all() },
        pb::WatchCreateRequest { start_revision: 2, ..all() },
        pb::WatchCreateRequest { start_revision: 1 << 40, ..all() },
        pb::WatchCreateRequest { start_revision: 4, watch_id: 77, fragment: true, ..all() },
        pb::WatchCreateRequest { key: "w/b".into(), start_revision: 4, ..Default::default() },
        pb::WatchCreateRequest { key: "z".into(), range_end: "a".into(), ..Default::default() },
        pb::WatchCreateRequest { key: "a".into(), range_end: "a".into(), ..Default::default() },
        pb::WatchCreateRequest { start_revision: 4, ..Default::default() },
        pb::WatchCreateRequest {
            key: "w/c".into(),
            range_end: vec![0].into(),
            start_revision: 4,
            ..Default::default()
        },
    ];
    for case in cases {
        assert_eq!(Said::of(&mut mine, &case).await, Said::of(&mut theirs, &case).await, "{case:?}");
    }
}

/// etcd 18089 and 19179: a watch from the compacted revision receives a delete at that revision.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_a_delete_at_the_compacted_revision() {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    client.put("e/a", "1").await.expect("puts");
    client.delete("e/a").await.expect("deletes");
    client.put("e/b", "1").await.expect("puts");
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.expect("compacts");
    for restart in [false, true] {
        if restart {
            server.restart();
        }
        let mut client = server.client().await;
        let request = pb::WatchCreateRequest { start_revision: 3, prev_kv: true, ..prefix("e/") };
        let events = Watching::on(&mut client, request).await.events(2).await;
        let told = |event: &mvccpb::Event| {
            let kv = event.kv.clone().expect("a kv");
            (event.r#type, kv.key, kv.mod_revision, event.prev_kv.is_some())
        };
        let told: Vec<_> = events.iter().map(told).collect();
        assert_eq!(told, [(1, "e/a".into(), 3, false), (0, "e/b".into(), 4, false)], "restarted: {restart}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_txn_is_fragmented_on_request() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let big = |byte: u8| (0..40).map(move |n| put_op(format!("f/{n:02}"), vec![byte; 35_000])).collect();
    let fragmented = pb::WatchCreateRequest { prev_kv: true, fragment: true, start_revision: 3, ..prefix("f/") };
    let whole = pb::WatchCreateRequest { fragment: false, ..fragmented.clone() };
    for byte in *b"12" {
        client.kv.txn(pb::TxnRequest { success: big(byte), ..Default::default() }).await.expect("puts");
    }
    let mut watching = Watching::on(&mut client, fragmented).await;
    let (mut events, mut parts) = (Vec::new(), 0);
    loop {
        let response = watching.next().await;
        parts += 1;
        events.extend(response.events);
        if !response.fragment {
            break;
        }
    }
    assert!(parts > 1, "2.8 MB in one response");
    let mut watching = Watching::on(&mut client, whole).await;
    assert_eq!(watching.next().await.events, events, "one response without the wish");
    assert_eq!(events.len(), 40);
    assert!(events.iter().all(|event| event.prev_kv.as_ref().is_some_and(|kv| kv.value[0] == b'1')));
}

/// Past events come in several responses; each header has the store's current revision, not that of the events.
#[tokio::test(flavor = "multi_thread")]
async fn headers_of_old_events_have_the_current_revision() {
    const PUTS: usize = 2_500;
    for kind in [Kind::Mechi, Kind::Etcd] {
        let (_server, mut client) = Server::newest(kind, &[]).connected().await;
        let mut writers = tokio::task::JoinSet::new();
        for _ in 0..50 {
            let mut client = client.clone();
            writers.spawn(async move {
                for _ in 0..PUTS / 50 {
                    client.put("h", "v").await.expect("puts");
                }
            });
        }
        writers.join_all().await;
        let request = pb::WatchCreateRequest { start_revision: 1, ..range(b"h", b"") };
        let mut watching = Watching::on(&mut client, request).await;
        let (mut events, mut responses) = (0, 0);
        while events < PUTS {
            let response = watching.next().await;
            assert_eq!(revision(response.header), PUTS as i64 + 1, "{kind:?}, after {events} events");
            events += response.events.len();
            responses += 1;
        }
        assert!(responses > 1, "{kind:?} sent all events at once");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_a_folders_key_and_repeated_requests_each_bring_a_notification_unasked() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let mut watching =
        Watching::on(&mut client, pb::WatchCreateRequest { progress_notify: true, ..prefix("p/") }).await;
    for key in ["p", "p/"] {
        let now = client.put("elsewhere", "1").await.expect("puts");
        client.get(key).await.expect("reads");
        let response = watching.next().await;
        assert_eq!((response.watch_id, revision(response.header)), (0, now));
    }

    // Only requests in quick succession make a stream eager, so a busy machine may need many rounds.
    let notified_early = async {
        loop {
            let now = client.put("elsewhere", "2").await.expect("puts");
            watching.ask_progress().await;

            let response = watching.next().await;
            assert_eq!(revision(response.header), now);
            if response.watch_id == 0 {
                return;
            }
        }
    };
    timeout(SOON, notified_early).await.expect("the stream becomes eager");
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_notifications_are_sent_on_request() {
    let (_server, mut client) = Server::mechi(&["--watch-progress-notify-interval=100ms"]).connected().await;
    let mut told = Watching::on(&mut client, pb::WatchCreateRequest { progress_notify: true, ..prefix("p/") }).await;
    let mut untold = Watching::on(&mut client, prefix("p/")).await;
    for n in 0..3 {
        let now = client.put("elsewhere", n.to_string()).await.expect("puts");
        loop {
            let response = told.next().await;
            assert!(response.events.is_empty() && response.watch_id == 0 && response.compact_revision == 0);
            if revision(response.header) == now {
                break;
            }
        }
    }
    client.put("p/x", "1").await.expect("puts");
    assert_eq!(untold.next().await.events.len(), 1, "nothing came before it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_watches_on_one_stream_each_get_every_event() {
    const WATCHES: i64 = 1_000;
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut watching = Watching::on(&mut client, prefix("many/")).await;
    for _ in 1..WATCHES {
        watching.ask(RequestUnion::CreateRequest(prefix("many/"))).await;
    }
    for id in 1..WATCHES {
        let response = watching.next().await;
        assert!(response.created && response.watch_id == id, "{response:?}");
    }
    counts(&server.endpoint(), "etcd_debugging_mvcc_watcher_total", WATCHES as f64).await;
    put_all(&mut client, (0..5).map(|n| (format!("many/{n}"), Bytes::from_static(b"v")))).await.expect("puts");
    let last = client.put("many/last", "v").await.expect("puts");
    let mut seen = BTreeMap::<i64, usize>::new();
    while seen.values().sum::<usize>() < 6 * WATCHES as usize {
        let response = watching.next().await;
        assert!(response.events.iter().all(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= last)));
        *seen.entry(response.watch_id).or_default() += response.events.len();
    }
    assert!(seen.len() == WATCHES as usize && seen.values().all(|events| *events == 6));
    drop(watching);
    // They end with their client.
    counts(&server.endpoint(), "etcd_debugging_mvcc_watcher_total", 0.0).await;
    let canceled = "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Watch\",\
                    grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}";
    counts(&server.endpoint(), canceled, 1.0).await;
}

/// Ten clients do not read while 50 MB of events are written: no event is lost, and the server does not buffer them for
/// each.
#[tokio::test(flavor = "multi_thread")]
async fn slow_watchers_lose_nothing_and_need_little_memory() {
    const EVENTS: usize = 50_000;
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut slow = Vec::new();
    for _ in 0..10 {
        let mut client = server.client().await;
        slow.push(Watching::on(&mut client, prefix("s/")).await);
    }
    let pairs = (0..EVENTS).map(|n| (format!("s/{:04}", n % 5_000), Bytes::from(format!("{n:01000}"))));
    put_all(&mut client, pairs).await.expect("puts");
    let rss = metric(&server.endpoint(), "process_resident_memory_bytes").expect("a number") as u64 >> 20;
    println!("slow consumers: {} MiB resident", rss);
    assert!(rss < 300, "{rss} MiB: events are kept once for each of ten watchers");
    for (n, mut watching) in slow.into_iter().enumerate() {
        // All must be complete, but reading each to the end would only take longer.
        let wanted = if n < 2 { EVENTS } else { 1_000 };
        let mut next = 0;
        while next < wanted {
            for event in watching.next().await.events {
                let value = event.kv.expect("a put").value;
                let number: usize = std::str::from_utf8(&value).expect("digits").parse().expect("a number");
                assert_eq!(number, next, "watcher {n}");
                next += 1;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_streams_share_one_budget_and_do_not_hold_up_a_reader() {
    const EVENTS: usize = 8_000;
    let server = Server::mechi(&[]).started();
    let (mut client, mut stalled, mut unread) = (server.client().await, server.client().await, Vec::new());
    for _ in 0..100 {
        unread.push(Watching::on(&mut stalled, prefix("s/")).await);
    }
    let pairs = (0..EVENTS).map(|n| (format!("s/{n}"), Bytes::from(format!("{n:01000}"))));
    put_all(&mut client, pairs).await.expect("puts");
    counts(&server.endpoint(), "etcd_debugging_mvcc_slow_watcher_total", 100.0).await;
    let pending = metric(&server.endpoint(), "etcd_debugging_mvcc_pending_events_total").expect("a number");
    // 4 MiB for each stream would be 400,000 events.
    assert!((10_000.0..100_000.0).contains(&pending), "{pending} events of 1 KB wait");

    let mut reader = Watching::on(&mut client, pb::WatchCreateRequest { start_revision: 1, ..prefix("s/") }).await;
    let mut seen = 0;
    while seen < EVENTS {
        seen += reader.next().await.events.len();
    }
    assert_eq!(seen, EVENTS);
}

/// etcd 15220: a progress notification must not overtake events that it covers.
#[tokio::test(flavor = "multi_thread")]
async fn progress_never_overtakes_events() {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut watching = Watching::on(&mut client, prefix("o/")).await;
    let mut writer = server.client().await;
    let writing = tokio::spawn(async move {
        let mut last = 0;
        for n in 0..2_000 {
            last = writer.put(format!("o/{}", n % 10), n.to_string()).await.expect("puts");
        }
        last
    });
    let (mut seen, mut answers) = (1, 0);
    watching.ask_progress().await;
    // The last request is pending when the last event comes, so it is always answered.
    while seen < 2_001 || answers == 0 {
        let response = watching.next().await;
        let at = revision(response.header);
        for event in &response.events {
            let revision = event.kv.as_ref().expect("a kv").mod_revision;
            assert_eq!(revision, seen + 1, "no gap, no repeat");
            seen = revision;
        }
        if response.watch_id == -1 {
            assert!(at <= seen, "progress says {at}, but events came only up to {seen}");
            answers += 1;
            watching.ask_progress().await;
        } else {
            assert!(at >= seen);
        }
    }
    assert_eq!(writing.await.expect("no panic"), 2_001);
    assert!(answers > 0);
}

/// etcd 17529: a slow watcher that compaction overtakes must be canceled, and must not skip events silently.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watch_gets_every_event_or_the_compact_revision() {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut reader = server.client().await;
    let mut watching = Watching::on(&mut reader, prefix("c/")).await;
    let mut last = 0;
    for round in 0..20 {
        let pairs = (0..500).map(|n| (format!("c/{n:04}"), Bytes::from(format!("{round:02000}"))));
        last = put_all(&mut client, pairs).await.expect("puts");
        client.kv.compact(pb::CompactionRequest { revision: last, physical: true }).await.expect("compacts");
    }
    let mut events = 0;
    let mut revision = 1;
    loop {
        let response = watching.next().await;
        if response.canceled {
            assert!(response.compact_revision > revision && response.watch_id == 0, "{response:?}");
            break;
        }
        for event in response.events {
            let at = event.kv.expect("a kv").mod_revision;
            assert!(at == revision || at == revision + 1, "from {revision} to {at}");
            revision = at;
            events += 1;
        }
        if revision == last {
            assert_eq!(events, 10_000, "nothing was skipped");
            break;
        }
    }
    // The stream stays open.
    watching.ask(RequestUnion::CreateRequest(prefix("d/"))).await;
    assert!(watching.next().await.created);
}

/// etcd 20221: a watch from a future revision receives no earlier events or progress notifications.
#[tokio::test(flavor = "multi_thread")]
async fn a_future_watch_gets_nothing_before_its_start() {
    let (_server, mut client) = Server::mechi(&["--watch-progress-notify-interval=50ms"]).connected().await;
    let request = pb::WatchCreateRequest { start_revision: 12, progress_notify: true, ..prefix("u/") };
    let mut watching = Watching::on(&mut client, request).await;
    watching.ask_progress().await;
    let mut other = Watching::on(&mut client, pb::WatchCreateRequest { progress_notify: true, ..prefix("u/") }).await;
    let mut last = 0;
    while last < 14 {
        last = client.put("u/x", "1").await.expect("puts");
        // Waits until this watcher has a notification; the other one's would have come by then.
        while revision(other.next().await.header) < last {}
    }
    let mut next = 12;
    while next <= last {
        let response = watching.next().await;
        assert!(revision(response.header) >= 12, "{response:?}");
        for event in response.events {
            assert_eq!(event.kv.expect("a kv").mod_revision, next);
            next += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_closed_stream_keeps_its_watches() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let mut watching = Watching::on(&mut client, prefix("h/")).await;
    let (unused, _) = tokio::sync::mpsc::channel(1);
    drop(std::mem::replace(&mut watching.requests, unused));
    for n in 0..10 {
        client.put("h/x", n.to_string()).await.expect("puts");
    }
    assert_eq!(watching.events(10).await.len(), 10);
}

/// A stopping member ends its streams, so that clients resume elsewhere, and exits long before clients that do not read
/// time out (after [`SOON`] and more).
#[tokio::test(flavor = "multi_thread")]
async fn sigterm_ends_streams_and_the_process() {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    let mut watching = Watching::on(&mut client, prefix("t/")).await;
    let (keep, requests) = tokio::sync::mpsc::channel(1);
    let id = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.expect("grants").into_inner().id;
    keep.send(pb::LeaseKeepAliveRequest { id }).await.expect("open");
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    let mut kept = client.lease.lease_keep_alive(requests).await.expect("opens").into_inner();
    assert_eq!(kept.message().await.expect("well").expect("an answer").ttl, 60);
    // Clients that do not read must not delay it: a list and a watch without flow-control window.
    put_all(&mut client, (0..5_000).map(|n| (format!("x/{n}"), Bytes::from(vec![b'v'; 1_000])))).await.expect("puts");
    let (key, range_end) = span("x/");
    let list = pb::RangeRequest { key, range_end, ..Default::default() }.encode_to_vec();
    let from_start = create(pb::WatchCreateRequest { start_revision: 2, ..prefix("x/") }).encode_to_vec();
    let mut stalled = Vec::new();
    for (path, request) in [("/etcdserverpb.KV/Range", list), ("/etcdserverpb.Watch/Watch", from_start)] {
        let io = TcpStream::connect(server.endpoint()).await.expect("connects");
        stalled.push(call(io, path, &[], frame(&request, false)).await.expect("begins"));
    }
    server.signal(15).expect("signals");
    let ended = watching.message().await.expect_err("the stream ends with a status");
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: server stopped"));
    let ended = timeout(SOON, kept.message()).await.expect("soon").expect_err("a status");
    assert_eq!(ended.code(), Code::Unavailable);
    let status = tokio::task::spawn_blocking(move || server.wait_exit(SOON / 2));
    assert!(status.await.expect("no panic").expect("soon").success());
}

/// The HTTP/2 library of Rust clients closes a connection that receives a hundred empty frames; the server once sent
/// one between any two large events.
#[tokio::test(flavor = "multi_thread")]
async fn many_large_events_do_not_break_the_connection() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let mut last = 0;
    for n in 0..250 {
        last = client.put(format!("big/{n:03}"), vec![b'v'; 17 << 10]).await.expect("puts");
    }
    let past = pb::WatchCreateRequest { start_revision: 1, ..range(&[0], &[0]) };
    let events = Watching::on(&mut client, past).await.until(last).await;
    assert_eq!(events.len(), 250);
    assert_eq!(client.all().await.expect("lists").kvs.len(), 250);
}

/// Patroni takes an older term for the sign of a stale member, and drops its watch.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_change_of_leader_no_response_has_an_older_term_than_the_put_before_it() {
    let cluster = Cluster::start(Kind::Mechi, 3, &NO_ELECTIONS).expect("three members start");
    let mut client = cluster.connect(0).await.expect("answers");
    let mut watching = Watching::on(&mut client, prefix("k")).await;
    for _ in 0..5 {
        cluster.make_leader((cluster.leader().await.expect("one leads") + 1) % 3).await.expect("moves");
        until("the new leader is known", async || client.get("k").await.ok()).await;
        let put = client.kv.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.expect("puts");
        let term = put.into_inner().header.expect("a header").raft_term;
        let event = watching.next().await;
        watching.ask_progress().await;
        for response in [event, watching.next().await] {
            assert!(response.header.is_some_and(|header| header.raft_term >= term), "term {term}: {response:?}");
        }
    }
}
