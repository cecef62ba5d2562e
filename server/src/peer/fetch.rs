//! Fetches the snapshots that other members offer, one at a time, and answers the offers.
//!
//! The member keeps running while a snapshot [arrives](super::receive), and installs it when it is opened again.

use super::offered::Offer;
use super::pull::FetchError;
use super::receive;
use super::shared::{Member, Shared};
use crate::limits::PEER_FULL_DISK_PAUSE;
use mechi_proto::mechipeerpb::peer_message::Message;
use mechi_proto::mechipeerpb::{SnapshotOffer, SnapshotTaken};
use std::sync::Arc;
use std::time::Instant;

/// A snapshot that did not fit on the disk. Raft offers it again with each heartbeat, and each fetch would pull its
/// manifest and write two log lines. So the member declines it without a fetch for a while.
struct Unfit {
    offer: Offer,
    retry_at: Instant,
}

/// Fetches the most recently offered snapshot whenever an offer arrives, until the member stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut wanted = shared.wanted.subscribe();
    let mut unfit: Option<Unfit> = None;
    loop {
        tokio::select! {
            biased;
            () = shared.stopped() => return,
            _ = wanted.changed() => {}
        }

        let offer = wanted.borrow_and_update().clone();
        let Some(offer) = offer else { continue };
        let Some(member) = shared.member(offer.from) else { continue };
        let SnapshotOffer { index, term, .. } = offer.snapshot;
        let is_needed = (shared.config.applied)() < index;
        let is_paused = unfit.as_ref().is_some_and(|unfit| unfit.offer == offer && Instant::now() < unfit.retry_at);

        let mut ok = !is_needed;
        if is_needed && !is_paused {
            let fetched = fetch_and_report(&shared, &member, &offer).await;
            if let Err(FetchError::Full(_)) = fetched {
                unfit = Some(Unfit { offer: offer.clone(), retry_at: Instant::now() + PEER_FULL_DISK_PAUSE });
            }
            ok = fetched.is_ok();
        }

        // Queue the answer now, before this member stops to install the snapshot. If there is no connection, the answer
        // is lost, and the sender repeats its offer.
        member.bulk.push(Message::Taken(SnapshotTaken { index, ok }));

        if is_needed && ok {
            // Another fetch would remove the received database. The next opening answers all further offers.
            return (shared.local.snapshot_received)(index, term);
        }
    }
}

/// Fetches one snapshot, and reports the result to the log and the metrics.
async fn fetch_and_report(shared: &Arc<Shared>, member: &Member, offer: &Offer) -> Result<(), FetchError> {
    let SnapshotOffer { index, term, .. } = offer.snapshot;
    let metrics = &shared.config.metrics;
    let label = [member.label.as_str()];

    let began = Instant::now();
    tracing::info!(from = member.label, index, term, "receiving database snapshot");
    metrics.snapshot_receive_inflights_total.with_label_values(&label).inc();
    let result = receive::run(shared, offer).await;
    metrics.snapshot_receive_inflights_total.with_label_values(&label).dec();

    match result {
        Ok(bytes) => {
            tracing::info!(from = member.label, index, term, bytes, "received and saved database snapshot");
            metrics.snapshot_receive_success.with_label_values(&label).inc();
            let seconds = began.elapsed().as_secs_f64();
            metrics.snapshot_receive_total_duration_seconds.with_label_values(&label).observe(seconds);
            metrics.snap_db_save_total_duration_seconds.observe(seconds);
            Ok(())
        }
        Err(error) => {
            metrics.snapshot_receive_failures.with_label_values(&label).inc();
            tracing::warn!(from = member.label, index, term, why = %error, "failed to receive a snapshot");
            Err(error)
        }
    }
}
