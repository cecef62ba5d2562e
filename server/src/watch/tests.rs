//! The hub's thread with a state in memory.

use super::*;
use crate::admission::pool::POOL;
use mechi_core::store::AllInMemory;
use mechi_proto::etcdserverpb as pb;
use parking_lot::RwLock;
use pb::watch_request::RequestUnion;
use prost::Message;

fn start(config: Config) -> (Arc<RwLock<Mvcc>>, Watches, JoinHandle<()>) {
    let state = Arc::new(RwLock::new(Mvcc::new()));
    let lent = Arc::clone(&state);
    let source: Source = Box::new(move |look| look(&lent.read(), &Auth::default(), 1));
    let fatal = Box::new(|fatal: Fatal| panic!("{fatal}"));
    let (watches, thread) = Watches::spawn(
        config,
        Header::default(),
        1,
        source,
        (Arc::new(AllInMemory), Arc::default()),
        Box::new(deliver_inline),
        fatal,
    )
    .unwrap();
    (state, watches, thread)
}

fn write(state: &RwLock<Mvcc>, watches: &Watches, count: usize) {
    for _ in 0..count {
        let revision = {
            let mut state = state.write();
            state.write().put(b"k", &[b'x'; 100], 0);
            state.revision()
        };
        watches.advance(revision);
    }
}

async fn next(stream: &mut WatchStream) -> pb::WatchResponse {
    let message = stream.responses.recv().await.expect("the stream goes on");
    pb::WatchResponse::decode(&message.pieces.concat()[..]).unwrap()
}

fn create() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test]
async fn a_client_that_pauses_gets_all_events_when_it_reads_again() {
    let (state, watches, thread) = start(Config { stream_bytes_max: 2_000, ..Config::default() });
    let mut stream = watches.open(Arc::default(), POOL.outbox());
    stream.requests.send(create()).await.unwrap();
    assert!(next(&mut stream).await.created);
    write(&state, &watches, 500);
    let mut revision = 1;
    while revision < 501 {
        for event in next(&mut stream).await.events {
            revision += 1;
            assert_eq!(event.kv.unwrap().mod_revision, revision);
        }
    }
    assert_eq!(watches.metrics().pending_events.load(Relaxed), 0);
    watches.stop();
    assert!(stream.responses.recv().await.is_none());
    stream.requests.closed().await;
    assert_eq!(stream.requests.send(create()).await, Err(Stopped));
    thread.join().unwrap();
}

#[tokio::test]
async fn requests_beyond_the_bound_wait_and_are_all_answered() {
    let (_, watches, thread) = start(Config { stream_bytes_max: 2_000, ..Config::default() });
    let mut stream = watches.open(Arc::default(), POOL.outbox());
    let requests = stream.requests.clone();
    let asking = tokio::spawn(async move {
        for _ in 0..1_000 {
            requests.send(create()).await.unwrap();
        }
    });
    for watch_id in 0..1_000 {
        assert_eq!(next(&mut stream).await.watch_id, watch_id);
    }
    asking.await.unwrap();
    watches.stop();
    thread.join().unwrap();
}
