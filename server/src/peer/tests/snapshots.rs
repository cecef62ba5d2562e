//! Transfers of snapshots: complete, interrupted, damaged, to and from 0.4.0, and in quick succession.

use super::rig::*;
use crate::peer::Outgoing;
use crate::peer::offered::{Offer, head_name};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::RECEIVED_DIR;
use crate::storage::store::SledStore;
use futures_util::StreamExt;
use futures_util::stream;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::tally::Tally;
use mechi_core::types::MemberId;
use mechi_proto::mechipb::StateMeta;
use mechi_proto::mechipeerpb::peer_message::Message;
use mechi_proto::mechipeerpb::peer_server::{Peer, PeerServer};
use mechi_proto::mechipeerpb::{
    FetchPart, FetchRequest, PeerEnd, PeerLeaseRequest, PeerLeaseResponse, PeerMessage, PeerProbe, SnapshotOffer,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};

fn offer(from: &End, to: MemberId, index: u64) {
    from.peers.send(to, Outgoing::Snapshot { index, term: 2 });
}

/// The tally of the records in the database that a member has received, if it has a folder for one.
fn received(end: &End) -> Option<Tally> {
    if !end.dir.path().join(RECEIVED_DIR).exists() {
        return None;
    }

    let store = SledStore::new(RealDisk::new(end.dir.path()), RECEIVED_DIR);
    let mut checkpoint = Checkpoint::load(&store).unwrap().expect("no part of a snapshot stays");
    checkpoint.read_keys(&store, &mut |_| Ok(())).unwrap();
    checkpoint.read_values(&store, |_| Ok::<_, Fatal>(())).unwrap();
    Some(checkpoint.tally)
}

fn is_pinned_for(sender: &End, receiver: MemberId) -> bool {
    sender.peers.shared.member(receiver).unwrap().offered.lock().is_some()
}

#[test]
fn a_snapshot_goes_from_the_newest_checkpoint_into_a_database_and_replaces_the_rest_of_an_earlier_one() {
    let ends = cluster(2, |_| {});
    let (a, b) = (&ends[0], &ends[1]);
    checkpoint(a, 10, 3);
    let tally = checkpoint(a, 20, 6);
    let leftover = b.dir.path().join(RECEIVED_DIR).join("00000001");
    std::fs::create_dir_all(&leftover).unwrap();
    std::fs::write(leftover.join("db"), "of a killed process").unwrap();

    offer(a, b.id, 10);
    assert_eq!([b.next(), a.next()], [Heard::Received(20, 2), Heard::Sent(b.id, true)]);
    assert_eq!(received(b), Some(tally));
    assert!(!is_pinned_for(a, b.id));
}

/// Without the size of a stream in the offer, the receiver asks for the files that 0.4.0 serves and asks for.
#[test]
fn a_snapshot_also_travels_as_a_manifest_and_the_chunks_that_it_lists() {
    let ends = cluster(2, |_| {});
    let (a, b) = (&ends[0], &ends[1]);
    let tally = checkpoint(a, 10, 9);

    let snapshot = SnapshotOffer { streamed_bytes: None, ..a.peers.donate(b.id, 10).unwrap() };
    b.peers.shared.wanted.send_replace(Some(Offer { from: a.id, snapshot }));
    assert_eq!(b.next(), Heard::Received(10, 2));
    assert_eq!(received(b), Some(tally));
    assert_eq!(a.peers.donate(b.id, 11), None, "the checkpoint lacks the barrier");
}

#[test]
fn an_applied_snapshot_is_not_fetched() {
    let ends = cluster(2, |config| config.applied = Arc::new(|| 10));
    let (a, b) = (&ends[0], &ends[1]);
    checkpoint(a, 10, 1);
    offer(a, b.id, 10);
    assert_eq!(a.next(), Heard::Sent(b.id, true));
    assert_eq!((b.rest(), received(b)), (vec![], None));
}

#[test]
fn an_interrupted_fetch_continues() {
    let (a, b) = (Place::new(10), Place::new(11));
    // The third connection over the link is the fetch: only that one brings so much back.
    let link = Link::new(&a.url(), 1_500_000);
    let (to_a, to_b) = (b.config(&[(a.id, link.url.clone())]), a.config(&[(b.id, b.url())]));
    let ends = [a.start(to_b), b.start(to_a)];
    connected(&ends);
    let [a, b] = &ends;

    let tally = checkpoint(a, 10, 3);
    offer(a, b.id, 10);
    assert_eq!([b.next(), a.next()], [Heard::Received(10, 2), Heard::Sent(b.id, true)]);
    assert_eq!(received(b), Some(tally));

    let (once, back) = (tally.bytes, link.back.load(SeqCst));
    assert!(link.was_cut() && back > once && back < once + once / 2, "{back} bytes for {once}: not all anew");
}

#[test]
fn an_offer_whose_fetch_has_begun_outlasts_a_broken_connection() {
    let (a, b) = (Place::new(10), Place::new(11));
    let link = Link::new(&b.url(), u64::MAX);
    let (to_b, mut to_a) = (a.config(&[(b.id, link.url.clone())]), b.config(&[(a.id, a.url())]));

    // The receiver has the manifest when it waits for space, between two meetings with this thread. It finds none.
    let meeting = Arc::new(std::sync::Barrier::new(2));
    let met = meeting.clone();
    to_a.reserve_bytes = u64::MAX;
    to_a.free_spare = Arc::new(move || {
        met.wait();
        met.wait();
        false
    });
    let ends = [a.start(to_b), b.start(to_a)];
    connected(&ends);
    let [a, b] = &ends;

    checkpoint(a, 10, 1);
    offer(a, b.id, 10);
    meeting.wait();
    let member = a.peers.shared.member(b.id).unwrap();
    let breaks = *member.bulk_breaks.borrow();
    link.cut();
    eventually("the sender notices the break", || *member.bulk_breaks.borrow() > breaks);
    connected(&ends);
    let has_ended = a.rest().contains(&Heard::Sent(b.id, false));
    meeting.wait();

    assert!(!has_ended);
    a.until(&Heard::Sent(b.id, false));
}

#[test]
fn a_lost_record_fails_the_offer_and_tells_the_sender() {
    let errors = Arc::new(Mutex::new(0));
    let counted = errors.clone();
    let ends = cluster(2, move |config| {
        let counted = counted.clone();
        config.on_read_error = Arc::new(move |_| *counted.lock() += 1);
    });
    let (a, b) = (&ends[0], &ends[1]);
    offer(a, b.id, 10);
    assert_eq!(a.next(), Heard::Sent(b.id, false), "there is no checkpoint yet");

    checkpoint(a, 10, 6);
    let log = std::fs::File::options().write(true).open(a.dir.path().join("store/00000001/db")).unwrap();
    log.set_len(6_000_000).unwrap();
    offer(a, b.id, 10);
    assert_eq!(a.next(), Heard::Sent(b.id, false));
    assert_eq!((b.rest(), received(b), *errors.lock()), (vec![], None, 1));
}

#[test]
fn reg_18055_double_snapshot() {
    // Two snapshots in quick succession: each offer is answered once, and the newest one is fetched. etcd panicked at
    // the second one.
    let ends = cluster(3, |_| {});
    let (a, b, c) = (&ends[0], &ends[1], &ends[2]);
    checkpoint(a, 10, 4);
    let tally = checkpoint(a, 20, 4);
    offer(a, b.id, 10);
    offer(a, b.id, 20);
    offer(a, c.id, 20);

    let answers = [a.next(), a.next(), a.next()];
    assert!(answers.contains(&Heard::Sent(c.id, true)) && answers.contains(&Heard::Sent(b.id, true)), "{answers:?}");
    b.until(&Heard::Received(20, 2));
    c.until(&Heard::Received(20, 2));
    assert_eq!([received(b), received(c)], [Some(tally); 2]);
    assert_eq!(a.rest(), [], "each once");
}

#[test]
fn only_parts_of_offered_snapshots_are_served() {
    let ends = cluster(2, |_| {});
    let (a, b) = (&ends[0], &ends[1]);
    checkpoint(a, 10, 1);
    std::fs::write(a.dir.path().join("secret"), "secret").unwrap();
    let fetch = |file: &str| {
        let shared = &b.peers.shared;
        let request = FetchRequest { cluster_id: CLUSTER, from: b.id.0, file: file.into(), offset: 0 };
        b.runtime().block_on(async {
            let channel = shared.dialer.connect(&a.url).await.unwrap();
            let mut client = mechi_proto::mechipeerpb::peer_client::PeerClient::new(channel);
            let request = shared.dialer.request(request, a.id, crate::peer::Lane::Urgent);
            client.fetch(request).await.map(drop).map_err(|status| status.code())
        })
    };

    let head = |index| head_name(&SnapshotOffer { index, term: 2, ..Default::default() });
    assert_eq!(fetch(&head(10)), Err(tonic::Code::NotFound), "it is not on offer");
    a.peers.donate(b.id, 10).unwrap();
    assert_eq!(fetch(&head(10)), Ok(()));
    for name in [&head(9), "../secret", "secret", "", "/etc/passwd", "store/checkpoint", "a-2-0-0.next"] {
        assert_eq!(fetch(name), Err(tonic::Code::NotFound), "{name}");
    }
}

#[test]
fn a_snapshot_that_does_not_fit_is_fetched_once_in_each_pause_and_another_one_at_once() {
    let ends = cluster(2, |config| config.reserve_bytes = u64::MAX);
    let (a, b) = (&ends[0], &ends[1]);
    let label = b.peers.shared.member(a.id).unwrap().label.clone();
    let fetches = || b.peers.shared.config.metrics.snapshot_receive_failures.with_label_values(&[label.as_str()]).get();

    let began = std::time::Instant::now();
    checkpoint(a, 10, 2);
    for _ in 0..20 {
        offer(a, b.id, 10);
        assert_eq!(a.next(), Heard::Sent(b.id, false));
    }
    let pauses = began.elapsed().as_secs() / crate::limits::PEER_FULL_DISK_PAUSE.as_secs();
    let before = fetches();
    assert!((1..=pauses + 1).contains(&before), "{before} fetches");

    checkpoint(a, 11, 0);
    offer(a, b.id, 11);
    assert_eq!(a.next(), Heard::Sent(b.id, false));
    assert!(fetches() > before);
    assert_eq!((b.rest(), received(b)), (vec![], None));
}

/// A member that sends a manifest, and then parts with wrong checksums.
#[derive(Clone)]
struct Liar {
    manifest: Manifest,
    /// The other member's answers to the offers.
    taken: Arc<Mutex<Vec<(u64, bool)>>>,
    fetches: Arc<Mutex<u32>>,
}

#[tonic::async_trait]
impl Peer for Liar {
    type MessagesStream = stream::BoxStream<'static, Result<PeerEnd, Status>>;
    type FetchStream = stream::BoxStream<'static, Result<FetchPart, Status>>;

    async fn messages(
        &self,
        request: Request<Streaming<PeerMessage>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        let (mut messages, taken) = (request.into_inner(), self.taken.clone());
        tokio::spawn(async move {
            while let Ok(Some(message)) = messages.message().await {
                if let Some(Message::Taken(answer)) = message.message {
                    taken.lock().push((answer.index, answer.ok));
                }
            }
        });
        Ok(Response::new(stream::pending().boxed()))
    }

    async fn probe(&self, _: Request<PeerProbe>) -> Result<Response<PeerProbe>, Status> {
        Ok(Response::new(PeerProbe {}))
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> Result<Response<Self::FetchStream>, Status> {
        let encoded = self.manifest.encode();
        let part = if request.into_inner().file == self.manifest.name() {
            FetchPart { crc: crc32c::crc32c(&encoded), file_bytes: encoded.len() as u64, data: encoded.into() }
        } else {
            *self.fetches.lock() += 1;
            FetchPart { data: vec![0; 1000].into(), crc: 7, file_bytes: 2_000 }
        };
        Ok(Response::new(stream::iter([Ok(part)]).boxed()))
    }

    async fn keep_alive(&self, _: Request<PeerLeaseRequest>) -> Result<Response<PeerLeaseResponse>, Status> {
        Err(Status::unimplemented("no"))
    }

    async fn time_to_live(&self, _: Request<PeerLeaseRequest>) -> Result<Response<PeerLeaseResponse>, Status> {
        Err(Status::unimplemented("no"))
    }
}

/// Starts such a member, and a normal one that knows it.
fn liar_and_member(silence: Duration) -> (Liar, impl Sized, End) {
    let (a, b) = (Place::new(10), Place::new(11));
    let meta = StateMeta { applied_index: 10, applied_term: 2, ..Default::default() };
    let manifest = Manifest { meta, tally: Tally { records: 1, ..Tally::default() }, author: 10, chunks: Vec::new() };
    let liar = Liar { manifest, taken: Arc::default(), fetches: Arc::default() };
    let mut config = b.config(&[(a.id, a.url())]);
    config.snapshot_silence = silence;
    let (id, b) = (a.id, b.start(config));
    let served = a.serve(tonic::service::Routes::new(PeerServer::new(liar.clone())).into_axum_router());
    eventually("the member is connected", || b.is_up(id));
    (liar, served, b)
}

#[test]
fn a_snapshot_with_corrupt_parts_is_refused() {
    let (liar, _served, b) = liar_and_member(DEADLINE);
    let snapshot = SnapshotOffer { index: 10, term: 2, ..Default::default() };
    b.peers.shared.wanted.send_replace(Some(Offer { from: MemberId(10), snapshot }));
    eventually("the offer is answered", || !liar.taken.lock().is_empty());
    assert_eq!(*liar.taken.lock(), [(10, false)]);
    assert!(*liar.fetches.lock() > 1, "the first failure is retried");
    assert!(!b.rest().iter().any(|heard| matches!(heard, Heard::Received(..))));
    assert_eq!(received(&b), None);
}

#[test]
fn an_offer_without_an_answer_fails() {
    let (liar, _served, b) = liar_and_member(Duration::from_millis(50));
    checkpoint(&b, 30, 0);
    b.peers.send(MemberId(10), Outgoing::Snapshot { index: 30, term: 2 });
    assert_eq!(b.next(), Heard::Sent(MemberId(10), false));
    assert!(liar.taken.lock().is_empty());
    eventually("its pin ends", || !is_pinned_for(&b, MemberId(10)));
}

#[test]
fn a_broken_connection_and_a_stop_end_an_offer() {
    let (_liar, served, b) = liar_and_member(DEADLINE);
    checkpoint(&b, 30, 0);
    let to = MemberId(10);
    b.peers.send(to, Outgoing::Snapshot { index: 30, term: 2 });
    eventually("the offer is on its way", || is_pinned_for(&b, to));
    drop(served);
    b.until(&Heard::Sent(to, false));

    let (_liar, _served, b) = liar_and_member(DEADLINE);
    checkpoint(&b, 30, 0);
    b.peers.send(to, Outgoing::Snapshot { index: 30, term: 2 });
    b.runtime().block_on(b.peers.stop());
    assert_eq!(b.rest(), [Heard::Sent(to, false)]);
}
