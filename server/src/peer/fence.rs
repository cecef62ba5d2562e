//! The *fence* stops the members of a cluster that this cluster has replaced, so that only one of the two accepts
//! writes.
//!
//! If an old member calls a new member, the refusal tells it that it was removed. But the old members may not know the
//! new addresses. So after a recovery, or a restore at an old address, the new members also call the old addresses. If
//! such a call reaches another successor of the old cluster, the successor with fewer members stops.

use super::hello::{self, Lane, Removal};
use super::shared::Shared;
use crate::config::urls::Url;
use crate::limits::{FENCE_PAUSE_MAX, PEER_DIAL_PAUSE_MIN};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use mechi_core::types::MemberId;
use mechi_proto::mechipeerpb::PeerProbe;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;

/// The clusters that this one has replaced.
#[derive(Clone, Debug, Default)]
pub struct Fence {
    /// Their ids.
    pub clusters: Vec<u64>,
    /// The number of this cluster's members.
    pub members: usize,
    /// The addresses to call, each with the id of the old member that used it.
    pub addresses: Vec<(MemberId, Url)>,
}

/// Refuses a call from a predecessor of this cluster, from a successor, or from a cluster with a common predecessor.
/// All other calls pass.
///
/// # Errors
///
/// The status with which to refuse the call. If the caller's cluster takes precedence, the local member is also told to
/// stop.
pub(super) fn check(shared: &Shared, metadata: &MetadataMap) -> Result<(), Status> {
    let own = shared.config.cluster_id;
    let Some((cluster, from)) = hello::sender(metadata) else { return Ok(()) };
    if cluster == own {
        return Ok(());
    }

    // This cluster has replaced the caller's.
    let fence = (shared.local.fence)().unwrap_or_default();
    if fence.clusters.contains(&cluster) {
        return Err(Removal::Replaced { by: own }.refusal(from));
    }

    // The caller's cluster has replaced this one.
    let replaced_by_caller = hello::replaced_clusters(metadata);
    if replaced_by_caller.contains(&own) {
        (shared.local.removed)(Removal::Replaced { by: cluster });
        return Err(giving_way_to(cluster));
    }

    let has_common_predecessor = replaced_by_caller.iter().any(|old| fence.clusters.contains(old));
    if !has_common_predecessor {
        return Ok(());
    }

    // Both clusters have replaced the same predecessor. The cluster with more members continues, and the higher id
    // breaks a tie.
    let own_rank = (fence.members as u64, own);
    let caller_rank = (hello::member_count(metadata), cluster);
    if own_rank > caller_rank {
        return Err(hello::outranked_refusal(own));
    }
    (shared.local.outranked)(cluster);
    Err(giving_way_to(cluster))
}

fn giving_way_to(cluster: u64) -> Status {
    Status::unavailable(format!("this member stops, since cluster {cluster:x} continues instead of its own"))
}

/// Calls the addresses of the replaced clusters until this member stops.
pub(super) async fn run(shared: Arc<Shared>) {
    tokio::select! {
        () = shared.stopped() => {}
        () = call_in_rounds(&shared) => {}
    }
}

/// Calls every address once per round, with growing pauses between the rounds. Ends if there is no fence.
async fn call_in_rounds(shared: &Shared) {
    let mut pause = PEER_DIAL_PAUSE_MIN;
    // A round does not wait for its calls, so that a slow address does not delay the others. `being_called` keeps later
    // rounds from calling an address whose previous call is still running.
    let mut calls = FuturesUnordered::new();
    let mut being_called = BTreeSet::new();

    while let Some(Fence { clusters, members, addresses }) = (shared.local.fence)() {
        for address in addresses {
            if !clusters.is_empty() && being_called.insert(address.clone()) {
                let (member, url) = address.clone();
                calls.push(call(shared, clusters.clone(), members, member, url).map(move |()| address));
            }
        }

        let mut round_end = pin!(sleep(pause));
        loop {
            tokio::select! {
                Some(address) = calls.next() => being_called.remove(&address),
                () = &mut round_end => break,
            };
        }
        pause = (pause * 2).min(FENCE_PAUSE_MAX);
    }
}

/// Tells one address that the `clusters` were replaced. A failure does not matter: the call is repeated.
async fn call(shared: &Shared, clusters: Vec<u64>, members: usize, member: MemberId, url: Url) {
    let Ok(channel) = shared.dialer.connect(&url).await else { return };

    let request = hello::with_fence(shared.dialer.request(PeerProbe {}, member, Lane::Urgent), &clusters, members);
    let answer = timeout(shared.dialer.timeouts.first_response(&url), PeerClient::new(channel).probe(request)).await;

    if let Ok(Err(refusal)) = answer
        && let Some(rival) = hello::rival(&refusal)
    {
        (shared.local.outranked)(rival);
    }
}
