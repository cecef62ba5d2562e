//! The connections to another member: a task for each lane, which reconnects when its connection breaks.
//!
//! The task dials the member's URLs, and starts the streaming call that carries both the handshake and the messages.
//! The call reads directly from the lane's queue, so the task then only waits for the call to end.
//!
//! The pause between attempts doubles up to a limit. It is reset only after a connection has stayed up for a while, so
//! that a member that accepts and then drops connections does not cause a busy loop.

use super::dial::explain;
use super::hello::{self, Lane, Removal};
use super::shared::{Loss, Member, Shared};
use crate::config::urls::Url;
use crate::limits::{PEER_DIAL_PAUSE_MAX, PEER_DIAL_PAUSE_MIN, PEER_PROBE_INTERVAL, PEER_STABLE_TIME, PEER_STOP_GRACE};
use crate::telemetry::troubles::{self, Kind};
use futures_util::StreamExt;
use mechi_core::input::Input;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use mechi_proto::mechipeerpb::{PeerEnd, PeerProbe};
use std::sync::Arc;
use std::time::Instant;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

/// Keeps one lane to `member` connected, until the local member stops or `member` leaves the cluster.
pub(super) async fn run(shared: Arc<Shared>, member: Arc<Member>, lane: Lane) {
    let member = &*member;
    let mut pause = PEER_DIAL_PAUSE_MIN;
    loop {
        let opened = tokio::select! {
            biased;
            () = shared.stopped_or_gone(member) => return,
            opened = open(&shared, member, lane) => opened,
        };

        match opened {
            Ok(connection) => {
                let began = Instant::now();
                keep_open(&shared, member, lane, connection).await;
                if began.elapsed() >= PEER_STABLE_TIME {
                    pause = PEER_DIAL_PAUSE_MIN;
                    continue;
                }
            }
            Err(why) => report_dial_failure(member, lane, &why),
        }

        tokio::select! {
            biased;
            () = shared.stopped_or_gone(member) => return,
            () = sleep(pause) => {}
        }
        pause = (pause * 2).min(PEER_DIAL_PAUSE_MAX);
    }
}

fn report_dial_failure(member: &Member, lane: Lane, why: &str) {
    if lane == Lane::Urgent {
        why.clone_into(&mut member.loss.lock().why);
    }

    if member.dial_errors[lane as usize].may_log(why) {
        // etcd logs this value in the field `error`, and start scripts look for it.
        let error = why.contains(hello::OTHER_CLUSTER).then_some("cluster ID mismatch");
        tracing::warn!(member = member.label, lane = lane.name(), why, error, "cannot talk to another member");
    }
}

/// A connection whose handshake the other member has accepted.
struct Connection {
    channel: Channel,
    /// The response of the call that carries the messages. It yields only when that call ends.
    end: Streaming<PeerEnd>,
}

/// Tries the member's URLs until one accepts the handshake. A connection alone is not enough, because a different
/// member may now listen at a URL.
async fn open(shared: &Shared, member: &Member, lane: Lane) -> Result<Connection, String> {
    let mut reasons = Vec::new();
    let mut channels = shared.dialer.connect_each(member.urls());
    while let Some((url, connected)) = channels.next().await {
        let opened = match connected {
            Ok(channel) => handshake(shared, member, lane, &url, channel).await,
            Err(why) => Err(why),
        };
        match opened {
            Ok(connection) => {
                member.note_reached_at(url);
                return Ok(connection);
            }
            Err(why) => reasons.push(why),
        }
    }
    Err(if reasons.is_empty() { "the member has no peer URL".into() } else { reasons.join("; ") })
}

/// Begins the call that carries the lane's messages, and waits until the other member accepts it.
async fn handshake(
    shared: &Shared,
    member: &Member,
    lane: Lane,
    url: &Url,
    channel: Channel,
) -> Result<Connection, String> {
    let feed = member.queue(lane).begin();
    let history = (shared.local.history)(member.id);
    let request = history.add_to(shared.dialer.request(feed, member.id, lane));

    let mut client = PeerClient::new(channel.clone());
    let patience = shared.dialer.timeouts.first_response(url);
    let Ok(answer) = timeout(patience, client.messages(request)).await else {
        return Err(format!("{url}: no response to the handshake within {patience:?}"));
    };

    match answer {
        Ok(response) => Ok(Connection { channel, end: response.into_inner() }),
        Err(refusal) => {
            if let Some(removal) = Removal::of(&refusal) {
                shared.is_removed.send_modify(|is_removed| *is_removed |= removal == Removal::Removed);
                (shared.local.removed)(removal);
            }
            Err(explain(&refusal))
        }
    }
}

/// Lets the lane's messages flow until the connection ends, and reports that end.
async fn keep_open(shared: &Shared, member: &Member, lane: Lane, connection: Connection) {
    let Connection { channel, mut end } = connection;
    mark_up(shared, member, lane, &channel);

    // Wait for the connection to end. The result is `None` if this member has ended it.
    let end_by_peer = tokio::select! {
        biased;
        () = shared.stopped_or_gone(member) => {
            // Send the queued messages first, so that the other member sees a clean end.
            member.queue(lane).close();
            let _ = timeout(PEER_STOP_GRACE, end.message()).await;
            None
        }
        ended = end.message() => Some(ended),
        () = measure_round_trips(shared, member, lane, channel.clone()) => None,
    };
    if lane == Lane::Urgent {
        *member.loss.lock() = Loss { has_left: matches!(end_by_peer, Some(Ok(_))), ..Loss::now() };
    }
    mark_down(shared, member, lane);

    let Some(end_by_peer) = end_by_peer else { return };
    (shared.local.input)(Input::Unreachable(member.id));
    match end_by_peer {
        Ok(_) => tracing::info!(member = member.label, lane = lane.name(), "the other member ended the connection"),
        Err(status) => {
            let why = status.message();
            tracing::warn!(member = member.label, lane = lane.name(), why, "lost the connection with another member");
            if lane == Lane::Urgent {
                troubles::note(Kind::LostPeer, &member.label, &why);
            }
            shared.report_reset(member);
        }
    }
}

/// Opens the lane's queue. The member counts as active while its urgent lane is up.
fn mark_up(shared: &Shared, member: &Member, lane: Lane, channel: &Channel) {
    member.note_alive();
    member.queue(lane).mark_connected();

    if lane == Lane::Urgent {
        *member.channel.lock() = Some((channel.clone(), Instant::now()));
        let own = shared.dialer.hello.own.to_string();
        shared.config.metrics.active_peers.with_label_values(&[own.as_str(), member.label.as_str()]).set(1);
    }

    // This is etcd's log message, which start scripts wait for.
    tracing::info!(member = member.label, lane = lane.name(), "established TCP streaming connection with remote peer");
}

/// Undoes [`mark_up`], and drops the messages that still wait.
fn mark_down(shared: &Shared, member: &Member, lane: Lane) {
    member.queue(lane).mark_disconnected();

    match lane {
        Lane::Urgent => {
            *member.channel.lock() = None;
            let own = shared.dialer.hello.own.to_string();
            let labels = [own.as_str(), member.label.as_str()];
            shared.config.metrics.active_peers.with_label_values(&labels).set(0);
            shared.config.metrics.disconnected_peers_total.with_label_values(&labels).inc();
        }
        Lane::Bulk => member.bulk_breaks.send_modify(|breaks| *breaks += 1),
    }
}

/// Measures the round-trip time of the urgent lane periodically; never ends.
async fn measure_round_trips(shared: &Shared, member: &Member, lane: Lane, channel: Channel) {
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
