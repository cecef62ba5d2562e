//! Offers snapshots to one member, one after the other, and reports each result once.

use super::shared::{Member, Shared};
use crate::limits::{PEER_DIAL_PAUSE_MIN, PEER_OFFER_REPEAT};
use mechi_core::disk::{self, join};
use mechi_core::input::Input;
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::types::{Index, Term};
use mechi_proto::mechipeerpb::SnapshotOffer;
use mechi_proto::mechipeerpb::peer_message::Message;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, sleep_until};

/// The task's queues: snapshots to offer, and the other member's answers.
pub(super) struct Queues {
    pub(super) offers: mpsc::Receiver<(Index, Term)>,
    pub(super) taken: mpsc::Receiver<(Index, bool)>,
}

/// Offers the requested snapshots until this member stops, or the other one has left the cluster.
pub(super) async fn run(shared: Arc<Shared>, member: Arc<Member>, mut queues: Queues) {
    let (member, id) = (&*member, member.id);
    let network = &shared.config.metrics;
    let label = [member.label.as_str()];
    let mut next = None;
    loop {
        let offer = match next.take() {
            Some(offer) => offer,
            None => tokio::select! {
                biased;
                () = shared.over(member) => break,
                offer = queues.offers.recv() => match offer {
                    Some(offer) => offer,
                    None => break,
                },
            },
        };
        let began = Instant::now();
        network.snapshot_send_inflights_total.with_label_values(&label).inc();
        let result = attempt(&shared, member, offer, &mut queues, &mut next).await;
        network.snapshot_send_inflights_total.with_label_values(&label).dec();
        let (index, term) = offer;
        match &result {
            Ok(()) => {
                tracing::info!(to = member.label, index, term, "sent database snapshot");
                network.snapshot_send_success.with_label_values(&label).inc();
                let took = began.elapsed().as_secs_f64();
                network.snapshot_send_total_duration_seconds.with_label_values(&label).observe(took);
            }
            Err(why) => {
                // raft repeats the offer at once while the other member cannot be reached.
                if member.offer_errors.may_log(why) {
                    tracing::warn!(to = member.label, index, term, why, "failed to send a snapshot");
                }
                network.snapshot_send_failures.with_label_values(&label).inc();
            }
        }
        (shared.local.input)(Input::SnapshotSent { to: id, ok: result.is_ok() });
    }
    queues.offers.close();
    while queues.offers.recv().await.is_some() {
        (shared.local.input)(Input::SnapshotSent { to: id, ok: false });
    }
}

async fn attempt(
    shared: &Arc<Shared>,
    member: &Member,
    (index, term): (Index, Term),
    queues: &mut Queues,
    next: &mut Option<(Index, Term)>,
) -> Result<(), String> {
    let pinning = shared.clone();
    let pinned = spawn_blocking(move || pin(&pinning, index, term)).await;
    pinned.map_err(|_| String::from("this member stops"))??;
    // Drop late answers to earlier offers.
    while queues.taken.try_recv().is_ok() {}
    let mut breaks = member.bulk_breaks.subscribe();
    let offered_at = Instant::now();
    *member.fetched_at.lock() = offered_at;
    let offer = || member.bulk.push(Message::Offer(SnapshotOffer { index, term })).taken;
    let mut generation = offer().ok_or("there is no connection with it")?;
    // Since when the connection that carried the offer is broken.
    let mut broke_at: Option<Instant> = None;
    loop {
        let deadline = *member.fetched_at.lock() + shared.config.snapshot_silence;
        tokio::select! {
            biased;
            () = shared.over(member) => return Err("one of the two members stops".into()),
            Some((taken, ok)) = queues.taken.recv() => {
                if taken == index {
                    return if ok { Ok(()) } else { Err("it could not take it".into()) };
                }
            }
            Some(offer) = queues.offers.recv() => {
                *next = Some(offer);
                return Err("another snapshot takes its place".into());
            }
            _ = breaks.changed() => {
                if !member.bulk.is_up(generation) {
                    if *member.fetched_at.lock() == offered_at {
                        return Err("the connection broke".into());
                    }
                    // The files travel on another connection. Raft would answer a failure with a newer snapshot.
                    broke_at.get_or_insert_with(Instant::now);
                }
            }
            () = sleep(PEER_DIAL_PAUSE_MIN), if broke_at.is_some() => {
                let heard_at = broke_at.unwrap_or(offered_at).max(*member.fetched_at.lock());
                // The other member may have restarted, and forgotten the offer.
                match offer() {
                    Some(new) => (generation, broke_at) = (new, None),
                    None if heard_at.elapsed() < shared.dialer.timeouts.silence => {}
                    None => return Err("the connection broke".into()),
                }
            }
            // The answer is lost if the other member has no connection for it, as while it installs the snapshot.
            () = sleep(PEER_OFFER_REPEAT) => {
                if member.fetched_at.lock().elapsed() >= PEER_OFFER_REPEAT {
                    offer();
                }
            }
            () = sleep_until(deadline.into()) => {
                if *member.fetched_at.lock() + shared.config.snapshot_silence <= Instant::now() {
                    return Err("it has been silent".into());
                }
            }
        }
    }
}

/// Pins the snapshot's files for the other member.
pub(super) fn pin(shared: &Shared, index: Index, term: Term) -> Result<(), String> {
    super::serve::repair_if_damaged(shared, &name(index, term));
    let path = join(&shared.config.snapshots, &name(index, term));
    let bytes = disk::read(&shared.config.disk, &path).map_err(|error| error.to_string())?;
    let manifest = Manifest::decode(&bytes, &path).map_err(|error| error.to_string())?;
    shared.config.pins.offer(&manifest, shared.config.snapshot_silence);
    Ok(())
}

/// The name of a snapshot's manifest.
pub(super) fn name(index: Index, term: Term) -> String {
    manifest::name(index, term)
}
