//! Offers snapshots to one member, one after the other.
//!
//! Raft asks for a snapshot to be sent when a member needs entries that the log no longer contains. The leader does not
//! push the data. It pins its checkpoint, and sends a small offer over the bulk lane. The receiver then pulls the
//! chunks over a separate connection (`pull.rs`, `serve.rs`), and answers the offer when it has them.
//!
//! Raft sends no entries to the receiver until it learns the result. So every request for a snapshot ends in exactly
//! one [`Input::SnapshotSent`], even if the answer is lost, the receiver falls silent, or this member stops.

use super::offered::Offered;
use super::shared::{Member, Shared};
use crate::limits::{PEER_DIAL_PAUSE_MIN, PEER_OFFER_REPEAT};
use mechi_core::input::Input;
use mechi_core::types::Index;
use mechi_proto::mechipeerpb::SnapshotOffer;
use mechi_proto::mechipeerpb::peer_message::Message;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

/// The other member's answer to an offer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    /// The last entry of the offered snapshot.
    pub(super) index: Index,
    /// Whether the member has received the snapshot, or no longer needs it.
    pub(super) is_taken: bool,
}

/// The inputs of the task.
pub(super) struct Queues {
    /// The snapshots to offer, each by the index and term of its last entry.
    pub(super) offers: mpsc::Receiver<SnapshotOffer>,
    pub(super) answers: mpsc::Receiver<Answer>,
}

/// Offers the requested snapshots until this member stops, or the other one has left the cluster.
pub(super) async fn run(shared: Arc<Shared>, member: Arc<Member>, mut queues: Queues) {
    let member = &*member;
    let in_flight_gauge =
        || shared.config.metrics.snapshot_send_inflights_total.with_label_values(&[member.label.as_str()]);

    // Holds a request that has interrupted the previous offer, and must be served next.
    let mut next = None;
    loop {
        let request = match next.take() {
            Some(request) => Some(request),
            None => tokio::select! {
                biased;
                () = shared.stopped_or_gone(member) => None,
                request = queues.offers.recv() => request,
                // A member whose offer has failed may still fetch, and so may one that is repaired.
                () = sleep(shared.config.snapshot_silence) => {
                    if member.fetched_at.lock().elapsed() >= shared.config.snapshot_silence {
                        member.offered.lock().take();
                    }
                    continue;
                }
            },
        };
        let Some(request) = request else { break };

        // The checkpoint may be newer than the one that raft has asked for, which does no harm.
        let offered = pin(&shared, member).map(|offered| offered.offer());
        let Some(offer) = offered.filter(|offer| offer.index >= request.index) else {
            report(&shared, member, request, Instant::now(), &Err("there is no such checkpoint".into()));
            continue;
        };

        let began = Instant::now();
        in_flight_gauge().inc();
        let result = attempt(&shared, member, offer, &mut queues, &mut next).await;
        in_flight_gauge().dec();
        if result.is_ok() {
            member.offered.lock().take();
        }

        report(&shared, member, offer, began, &result);
    }

    member.offered.lock().take();
    queues.offers.close();
    while queues.offers.recv().await.is_some() {
        (shared.local.input)(Input::SnapshotSent { to: member.id, ok: false });
    }
}

/// Reports the result of an offer to the log, the metrics and raft.
fn report(shared: &Shared, member: &Member, offer: SnapshotOffer, began: Instant, result: &Result<(), String>) {
    let SnapshotOffer { index, term, .. } = offer;
    let metrics = &shared.config.metrics;
    let label = [member.label.as_str()];

    match result {
        Ok(()) => {
            tracing::info!(to = member.label, index, term, "sent database snapshot");
            metrics.snapshot_send_success.with_label_values(&label).inc();
            let seconds = began.elapsed().as_secs_f64();
            metrics.snapshot_send_total_duration_seconds.with_label_values(&label).observe(seconds);
        }
        Err(why) => {
            // Limit the log lines, because raft retries without a pause while the receiver is unreachable.
            if member.offer_errors.may_log(why) {
                tracing::warn!(to = member.label, index, term, why, "failed to send a snapshot");
            }
            metrics.snapshot_send_failures.with_label_values(&label).inc();
        }
    }
    (shared.local.input)(Input::SnapshotSent { to: member.id, ok: result.is_ok() });
}

/// Offers one snapshot, and waits for the answer. A newer request ends the attempt, and is left in `next`.
async fn attempt(
    shared: &Arc<Shared>,
    member: &Member,
    offer: SnapshotOffer,
    queues: &mut Queues,
    next: &mut Option<SnapshotOffer>,
) -> Result<(), String> {
    // Drop late answers to earlier offers.
    while queues.answers.try_recv().is_ok() {}

    // `serve.rs` updates `fetched_at` whenever the receiver pulls a part. So a change shows that the offer has arrived.
    let mut breaks = member.bulk_breaks.subscribe();
    let offered_at = Instant::now();
    *member.fetched_at.lock() = offered_at;
    let fetched_at = || *member.fetched_at.lock();

    // Returns the generation of the connection that carries the offer.
    let send_offer = || member.bulk.push(Message::Offer(offer)).taken;
    let mut generation = send_offer().ok_or("there is no connection with it")?;
    // The time at which the connection that carried the offer broke; `None` while it is up.
    let mut broke_at: Option<Instant> = None;

    loop {
        let silence_deadline = fetched_at() + shared.config.snapshot_silence;
        tokio::select! {
            biased;
            () = shared.stopped_or_gone(member) => return Err("one of the two members stops".into()),

            Some(answer) = queues.answers.recv() => {
                if answer.index == offer.index {
                    return if answer.is_taken { Ok(()) } else { Err("it could not take it".into()) };
                }
            }

            Some(request) = queues.offers.recv() => {
                *next = Some(request);
                return Err("another snapshot takes its place".into());
            }

            _ = breaks.changed() => {
                if !member.bulk.is_up(generation) {
                    let has_begun_to_fetch = fetched_at() != offered_at;
                    if !has_begun_to_fetch {
                        return Err("the connection broke".into());
                    }
                    // The files travel on another connection, so the fetch may still succeed. Keep waiting: if we
                    // reported a failure, raft would start over with a newer snapshot.
                    broke_at.get_or_insert_with(Instant::now);
                }
            }

            // After a break, the offer is sent again: the other member may have restarted, and forgotten it.
            () = sleep(PEER_DIAL_PAUSE_MIN), if broke_at.is_some() => {
                let heard_at = broke_at.unwrap_or(offered_at).max(fetched_at());
                if let Some(new_generation) = send_offer() {
                    generation = new_generation;
                    broke_at = None;
                } else if heard_at.elapsed() >= shared.dialer.timeouts.silence {
                    return Err("the connection broke".into());
                }
            }

            // Repeat the offer when the receiver has stopped pulling. Its answer may have been lost, for example
            // because it has closed its connections to install the snapshot.
            () = sleep(PEER_OFFER_REPEAT) => {
                if fetched_at().elapsed() >= PEER_OFFER_REPEAT {
                    send_offer();
                }
            }

            () = sleep_until(silence_deadline.into()) => {
                // Check again, because a fetch during the sleep moves the deadline.
                if fetched_at() + shared.config.snapshot_silence <= Instant::now() {
                    return Err("it has been silent".into());
                }
            }
        }
    }
}

/// Pins the newest checkpoint for `member`, in place of an earlier one.
pub(super) fn pin(shared: &Shared, member: &Member) -> Option<Arc<Offered>> {
    let newest = Offered::pin(shared.config.database.as_ref()?, shared.config.own.0)?;
    *member.fetched_at.lock() = Instant::now();

    // An offer of the same checkpoint stays, since it may have its manifest by now.
    let mut offered = member.offered.lock();
    offered.take_if(|earlier| !Arc::ptr_eq(earlier.checkpoint(), newest.checkpoint()));
    Some(offered.get_or_insert_with(|| Arc::new(newest)).clone())
}
