//! Messages, handshakes, breaks and leases.

use super::rig::*;
use crate::peer::{Outgoing, PeersConfig};
use bytes::Bytes;
use mechi_core::outcome::Error;
use mechi_core::types::{LeaseId, MemberId};

fn unchanged(_: &mut PeersConfig) {}

fn text(text: impl Into<String>) -> Bytes {
    Bytes::from(text.into())
}

#[test]
fn three_members_hear_each_other_in_order() {
    let ends = cluster(3, unchanged);
    let (a, b, c) = (&ends[0], &ends[1], &ends[2]);
    for number in 0..500 {
        a.raft(b, &format!("to b {number}"), number % 2 == 0);
        a.raft(c, &format!("to c {number}"), false);
    }
    a.peers.send(b.id, Outgoing::Batch(text("batch")));
    c.peers.send(b.id, Outgoing::Digest { index: 1024, chain: 0xabc });
    c.peers.send(b.id, Outgoing::Refused { boot: 3, number: 4, why: "it does not begin as a batch does".to_owned() });
    b.raft(c, "from b", true);
    let heard: Vec<Heard> = (0..=500).map(|_| c.next()).collect();
    let (from_b, from_a): (Vec<_>, Vec<_>) = heard.into_iter().partition(|heard| *heard == Heard::Raft(text("from b")));
    assert_eq!(from_b.len(), 1);
    let wanted: Vec<Heard> = (0..500).map(|number| Heard::Raft(text(format!("to c {number}")))).collect();
    assert_eq!(from_a, wanted);
    // Each lane keeps the order; the lanes are independent.
    let mut lanes = [0, 1];
    let (mut batch, mut digest, mut refused) = (false, false, false);
    while !(batch && digest && refused && lanes == [500, 501]) {
        match b.next() {
            Heard::Raft(message) => {
                let lane = lanes.iter().position(|next| message == text(format!("to b {next}")));
                lanes[lane.expect("the next of its lane")] += 2;
            }
            Heard::Batch(from, bytes) => {
                assert_eq!((from, bytes, lanes[1]), (a.id, text("batch"), 501));
                batch = true;
            }
            Heard::Digest(from, index, chain) => {
                assert_eq!((from, index, chain), (c.id, 1024, 0xabc));
                digest = true;
            }
            Heard::Refused(boot, number) => {
                assert_eq!((boot, number), (3, 4));
                refused = true;
            }
            other => panic!("{other:?}"),
        }
    }
    for end in &ends {
        assert_eq!(end.rest(), []);
    }
}

#[test]
fn urgent_messages_do_not_wait_behind_batches() {
    let ends = cluster(2, unchanged);
    let (a, b) = (&ends[0], &ends[1]);
    b.gate.set(true);
    let large = Bytes::from(vec![7; 1 << 20]);
    // More than all windows and buffers on the way take.
    for _ in 0..40 {
        a.peers.send(b.id, Outgoing::Batch(large.clone()));
    }
    for number in 0..10 {
        a.raft(b, &format!("heartbeat {number}"), true);
        assert_eq!(b.next(), Heard::Raft(text(format!("heartbeat {number}"))));
    }
    b.gate.set(false);
    for _ in 0..40 {
        assert_eq!(b.next(), Heard::Batch(a.id, large.clone()));
    }
}

#[test]
fn a_full_queue_drops_and_reports_the_oldest_append() {
    let ends = cluster(2, unchanged);
    let (a, b) = (&ends[0], &ends[1]);
    b.gate.set(true);
    a.peers.send(b.id, Outgoing::Batch(text("holds up the rest")));
    let large = vec![7; 1 << 20];
    let send = |number: u8| {
        let mut message = large.clone();
        message[0] = number;
        a.peers.send(b.id, Outgoing::Raft { message: message.into(), urgent: false });
    };
    (0..120).for_each(send);
    let dropped = a.rest();
    assert!(!dropped.is_empty() && dropped.iter().all(|heard| *heard == Heard::Unreachable(b.id)), "{dropped:?}");
    b.gate.set(false);
    let mut numbers = Vec::new();
    while numbers.last() != Some(&119) {
        if let Heard::Raft(message) = b.next() {
            numbers.push(message[0]);
        }
    }
    assert!(numbers.is_sorted(), "{numbers:?}");
    assert_eq!(numbers.len() + dropped.len(), 120, "each one was delivered or reported");
}

#[test]
fn a_killed_member_is_reported_once_and_connected_again_after_its_restart() {
    let mut ends = cluster(3, unchanged);
    let c = ends.pop().unwrap();
    let id = c.id;
    let urls: Vec<_> = ends.iter().map(|end| (end.id, end.url.clone())).collect();
    let (url, dir) = c.kill();
    for end in &ends {
        end.until(&Heard::Reset(id));
        eventually("both connections are given up", || {
            let member = end.peers.shared.member(id).expect("it knows the member");
            !member.urgent.is_open() && !member.bulk.is_open()
        });
        end.peers.send(id, Outgoing::Raft { message: text("lost"), urgent: true });
        end.peers.send(id, Outgoing::Snapshot { index: 1, term: 1 });
        end.until(&Heard::Sent(id, false));
        assert!(!end.rest().contains(&Heard::Reset(id)), "told once");
        assert_eq!(end.peers.active_since(id), None);
    }
    let place = Place::at(&url.to_string(), id.0, dir);
    let config = place.config(&urls);
    ends.push(place.start(config));
    connected(&ends);
    ends[0].raft(&ends[2], "again", true);
    ends[2].until(&Heard::Raft(text("again")));
    ends.pop().unwrap().kill();
    ends[0].until(&Heard::Reset(id));
}

#[test]
fn an_orderly_stop_delivers_waiting_messages_and_is_no_reset() {
    let mut ends = cluster(2, unchanged);
    let (b, a) = (ends.pop().unwrap(), ends.pop().unwrap());
    a.raft(&b, "last", true);
    let id = a.id;
    a.stop();
    // Each lane ends by itself.
    let heard = [b.next(), b.next(), b.next()];
    assert!(heard.contains(&Heard::Raft(text("last"))), "{heard:?}");
    assert_eq!(heard.iter().filter(|heard| **heard == Heard::Unreachable(id)).count(), 2, "{heard:?}");
    assert_eq!(b.rest(), []);
}

#[test]
fn a_member_that_never_ran_is_unreachable_but_not_reset() {
    let place = Place::new(10);
    let nobody = Place::new(11);
    let url = nobody.url();
    drop(nobody);
    let config = place.config(&[(MemberId(11), url)]);
    let a = place.start(config);
    for _ in 0..3 {
        a.peers.send(MemberId(11), Outgoing::Raft { message: text("hello"), urgent: true });
        assert_eq!(a.next(), Heard::Unreachable(MemberId(11)));
    }
    a.peers.send(MemberId(11), Outgoing::Batch(text("its author sends it again")));
    a.peers.send(MemberId(12), Outgoing::Raft { message: text("to a stranger"), urgent: true });
    assert_eq!(a.next(), Heard::Unreachable(MemberId(12)));
    let asked = a.runtime().block_on(a.peers.keep_alive(MemberId(11), LeaseId(7)));
    assert_eq!(asked, Err(Error::NoLeader));
    assert_eq!(a.rest(), []);
}

/// Returns the text with which member a refuses a caller.
fn refusal(change: impl Fn(&mut PeersConfig), protocol: u64) -> String {
    let (a, b) = (Place::new(10), Place::new(11));
    let (to_a, to_b) = (a.url(), b.url());
    let config = a.config(&[(b.id, to_b)]);
    let a = a.start(config);
    let mut config = b.config(&[(a.id, to_a.clone())]);
    change(&mut config);
    let addressee = config.others[0].0;
    let b = b.start_as(config, protocol);
    let shared = &b.peers.shared;
    let answer = b.runtime().block_on(async {
        let channel = shared.dialer.connect(&to_a).await.unwrap();
        let mut client = mechi_proto::mechipeerpb::peer_client::PeerClient::new(channel);
        let feed = futures_util::stream::empty();
        client.messages(shared.dialer.request(feed, addressee, crate::peer::Lane::Urgent)).await
    });
    let status = answer.expect_err("it is refused");
    assert_eq!(status.code(), tonic::Code::FailedPrecondition);
    assert!(!b.is_up(addressee));
    assert!(!a.rest().contains(&Heard::Reset(b.id)), "a refused caller is not reported");
    status.message().to_owned()
}

#[test]
fn a_wrong_handshake_is_refused_with_a_reason() {
    let elsewhere = refusal(|config| config.cluster_id = 0xc2, 1);
    assert_eq!(elsewhere, "member b belongs to cluster c2, member a to cluster c1");
    let mistaken = refusal(|config| config.others[0].0 = MemberId(12), 1);
    assert_eq!(mistaken, "member b means to reach member c, but this is member a");
    let unknown = refusal(|config| config.own = MemberId(13), 1);
    assert_eq!(unknown, "member d is not among the members that member a knows");
    let newer = refusal(unchanged, 2);
    assert!(newer.starts_with("member b (version ") && newer.ends_with(" protocol 1"), "{newer}");
}

#[test]
fn a_message_that_is_too_large_is_refused_on_both_sides() {
    let (a, b) = (Place::new(10), Place::new(11));
    let (mut to_a, to_b) = (b.config(&[(a.id, a.url())]), a.config(&[(b.id, b.url())]));
    // b accepts smaller messages than a assumes.
    to_a.message_bytes_max = 1000;
    let ends = [a.start(to_b), b.start(to_a)];
    connected(&ends);
    let [a, b] = &ends;
    b.raft(a, &"x".repeat(2000), true);
    assert_eq!(b.next(), Heard::Unreachable(a.id));
    a.raft(b, &"x".repeat(2000), true);
    a.until(&Heard::Unreachable(b.id));
    // b does not decode it, and a connects again.
    eventually("a is connected again", || a.is_up(b.id));
    a.raft(b, "small", true);
    let before = b.until(&Heard::Raft(text("small")));
    assert!(!before.iter().any(|heard| matches!(heard, Heard::Raft(..))), "{before:?}");
}

#[test]
fn the_leader_answers_questions_about_leases() {
    let ends = cluster(2, unchanged);
    let (a, b) = (&ends[0], &ends[1]);
    a.runtime().block_on(async {
        assert_eq!(a.peers.keep_alive(b.id, LeaseId(7)).await, Ok(60));
        assert_eq!(a.peers.keep_alive(b.id, LeaseId(8)).await, Err(Error::NotLeader));
        let left = a.peers.time_to_live(b.id, LeaseId(7)).await.unwrap().unwrap();
        assert_eq!((left.ttl, left.granted_ttl), (0, 60), "the lease is overdue and exists");
        assert_eq!(a.peers.time_to_live(b.id, LeaseId(8)).await, Ok(None));
    });
}

#[test]
fn connections_are_counted_under_etcds_names() {
    let ends = cluster(2, unchanged);
    let (a, b) = (&ends[0], &ends[1]);
    let metrics = &a.peers.shared.config.metrics;
    let round_trips = metrics.peer_round_trip_time_seconds.with_label_values(&["b"]);
    eventually("the round trip is measured", || round_trips.get_sample_count() > 0);
    assert_eq!(metrics.active_peers.with_label_values(&["a", "b"]).get(), 1);
    assert!(a.peers.status().iter().all(|status| status.active_since.is_some()));
    a.raft(b, "0123456789", true);
    b.until(&Heard::Raft(text("0123456789")));
    assert_eq!(metrics.peer_sent_bytes_total.with_label_values(&["b"]).get(), 12);
    assert_eq!(b.peers.shared.config.metrics.peer_received_bytes_total.with_label_values(&["a"]).get(), 12);
    a.peers.send(b.id, Outgoing::Raft { message: vec![0; 16 << 20].into(), urgent: false });
    assert_eq!(metrics.peer_sent_failures_total.with_label_values(&["b"]).get(), 1);
}

#[test]
fn unix_sockets_and_the_second_url_serve_too() {
    let dir = std::sync::Arc::new(tempfile::tempdir().unwrap());
    let socket = format!("unix://{}", dir.path().join("peer").display());
    let (a, b) = (Place::new(10), Place::at(&socket, 11, dir));
    let nobody = Place::new(12);
    let wrong = nobody.url();
    drop(nobody);
    let (to_a, mut to_b) = (b.config(&[(a.id, a.url())]), a.config(&[(b.id, b.url())]));
    to_b.others[0].1.insert(0, wrong);
    let ends = [a.start(to_b), b.start(to_a)];
    connected(&ends);
    ends[0].raft(&ends[1], "over a socket file", true);
    assert_eq!(ends[1].next(), Heard::Raft(text("over a socket file")));
}

#[test]
fn a_connection_without_answers_is_broken() {
    // The frozen link still accepts connections, so only pings notice it.
    let (a, b) = (Place::new(10), Place::new(11));
    let link = Link::new(&b.url(), u64::MAX);
    let mut config = a.config(&[(b.id, link.url.clone())]);
    config.election_timeout = std::time::Duration::from_millis(200);
    let back = b.config(&[(a.id, a.url())]);
    let ends = [a.start(config), b.start(back)];
    connected(&ends);
    link.freeze();
    ends[0].until(&Heard::Reset(ends[1].id));
}
