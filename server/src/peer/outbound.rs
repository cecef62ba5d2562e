//! The connections to another member: a task for each lane, which reconnects when its connection breaks.

use super::dial::explain;
use super::hello::{self, Lane, Removal};
use super::shared::{Member, Shared};
use crate::config::urls::Url;
use crate::limits::{PEER_DIAL_PAUSE_MAX, PEER_DIAL_PAUSE_MIN, PEER_PROBE_INTERVAL, PEER_STEADY, PEER_STOP_GRACE};
use futures_util::StreamExt;
use mechi_core::input::Input;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use mechi_proto::mechipeerpb::{PeerEnd, PeerProbe};
use std::sync::Arc;
use std::time::Instant;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

/// Keeps the connection of one lane to another member until this one stops, or that one has left the cluster.
pub(super) async fn run(shared: Arc<Shared>, member: Arc<Member>, lane: Lane) {
    let member = &*member;
    let mut pause = PEER_DIAL_PAUSE_MIN;
    loop {
        let opened = tokio::select! {
            biased;
            () = shared.over(member) => return,
            opened = open(&shared, member, lane) => opened,
        };
        match opened {
            Ok(open) => {
                let began = Instant::now();
                talk(&shared, member, lane, open).await;
                if began.elapsed() >= PEER_STEADY {
                    pause = PEER_DIAL_PAUSE_MIN;
                    continue;
                }
            }
            Err(why) => {
                if member.dial_errors[lane as usize].may_log(&why) {
                    // Start scripts look for this field of etcd.
                    let error = why.contains(hello::OTHER_CLUSTER).then_some("cluster ID mismatch");
                    tracing::warn!(
                        member = member.label,
                        lane = lane.name(),
                        why,
                        error,
                        "cannot talk to another member"
                    );
                }
            }
        }
        tokio::select! {
            biased;
            () = shared.over(member) => return,
            () = sleep(pause) => {}
        }
        pause = (pause * 2).min(PEER_DIAL_PAUSE_MAX);
    }
}

/// A connection whose handshake the other member accepted.
struct Open {
    channel: Channel,
    answers: Streaming<PeerEnd>,
}

/// Tries all of the member's URLs; another member may have taken over one of them.
async fn open(shared: &Shared, member: &Member, lane: Lane) -> Result<Open, String> {
    let mut reasons = Vec::new();
    let mut connections = shared.dialer.connect_each(member.urls());
    while let Some((url, connected)) = connections.next().await {
        match async { greet(shared, member, lane, &url, connected?).await }.await {
            Ok(open) => {
                member.reached(url);
                return Ok(open);
            }
            Err(why) => reasons.push(why),
        }
    }
    Err(if reasons.is_empty() { "the member has no peer URL".into() } else { reasons.join("; ") })
}

async fn greet(shared: &Shared, member: &Member, lane: Lane, url: &Url, channel: Channel) -> Result<Open, String> {
    let feed = member.queue(lane).begin();
    let mut client = PeerClient::new(channel.clone());
    let request = shared.dialer.request(feed, member.id, lane);
    let call = client.messages((shared.local.history)(member.id).tell(request));
    let patience = shared.dialer.timeouts.first_response(url);
    let late = |_| format!("{url}: no response to the handshake within {patience:?}");
    let answer = timeout(patience, call).await.map_err(late)?;
    let answers = answer.map_err(|status| {
        if let Some(removal) = Removal::of(&status) {
            shared.is_removed.send_modify(|is_removed| *is_removed |= removal == Removal::Removed);
            (shared.local.removed)(removal);
        }
        explain(&status)
    })?;
    let answers = answers.into_inner();
    Ok(Open { channel, answers })
}

/// Sends messages until the connection ends.
async fn talk(shared: &Shared, member: &Member, lane: Lane, open: Open) {
    let Open { channel, mut answers } = open;
    let queue = member.queue(lane);
    let labels = [shared.dialer.hello.own.to_string(), member.label.clone()];
    let labels: [&str; 2] = [&labels[0], &labels[1]];
    let network = &shared.config.metrics;
    member.heard();
    queue.set_up();
    if lane == Lane::Urgent {
        *member.channel.lock() = Some((channel.clone(), Instant::now()));
        network.active_peers.with_label_values(&labels).set(1);
    }
    // Start scripts wait for these words of etcd.
    tracing::info!(member = member.label, lane = lane.name(), "established TCP streaming connection with remote peer");
    let ended = tokio::select! {
        biased;
        () = shared.over(member) => {
            queue.close();
            // Waiting messages still leave, and the other member sees an orderly end.
            let _ = timeout(PEER_STOP_GRACE, answers.message()).await;
            None
        }
        ended = answers.message() => Some(ended),
        () = probe(shared, member, lane, channel.clone()) => None,
    };
    queue.set_down();
    if lane == Lane::Urgent {
        *member.channel.lock() = None;
        network.active_peers.with_label_values(&labels).set(0);
        network.disconnected_peers_total.with_label_values(&labels).inc();
    } else {
        member.bulk_breaks.send_modify(|breaks| *breaks += 1);
    }
    let Some(ended) = ended else { return };
    (shared.local.input)(Input::Unreachable(member.id));
    match ended {
        Ok(_) => tracing::info!(member = member.label, lane = lane.name(), "the other member ended the connection"),
        Err(status) => {
            let why = status.message();
            tracing::warn!(member = member.label, lane = lane.name(), why, "lost the connection with another member");
            shared.broke(member);
        }
    }
}

/// Measures the round-trip time periodically; never ends.
async fn probe(shared: &Shared, member: &Member, lane: Lane, channel: Channel) {
    if lane != Lane::Urgent {
        return std::future::pending().await;
    }
    let times = shared.config.metrics.peer_round_trip_time_seconds.with_label_values(&[&member.label]);
    let mut client = PeerClient::new(channel);
    loop {
        let began = Instant::now();
        if client.probe(shared.dialer.request(PeerProbe {}, member.id, lane)).await.is_ok() {
            times.observe(began.elapsed().as_secs_f64());
        }
        sleep(PEER_PROBE_INTERVAL).await;
    }
}
