//! Stops the members of a cluster that this one has replaced, so that only one of the two accepts writes.
//!
//! An old member that calls is refused with its removal. After a recovery, or a restore at an old address, the members also
//! call the old addresses, since the old members may not know theirs. If such a call finds a second successor, the one with
//! fewer members stops.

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
    /// The addresses to call, each with the member that was there.
    pub addresses: Vec<(MemberId, Url)>,
}

/// Handles a call between a cluster and its successor, in either direction; other calls pass.
///
/// - Errors: the refusal of such a call.
pub(super) fn check(shared: &Shared, metadata: &MetadataMap) -> Result<(), Status> {
    let own = shared.config.cluster_id;
    let Some((cluster, from)) = hello::sender(metadata).filter(|(cluster, _)| *cluster != own) else { return Ok(()) };
    let fence = (shared.local.fence)().unwrap_or_default();
    if fence.clusters.contains(&cluster) {
        return Err(Removal::Replaced { by: own }.refusal(from));
    }
    let replaced = hello::replaced_clusters(metadata);
    if replaced.contains(&own) {
        (shared.local.removed)(Removal::Replaced { by: cluster });
    } else if !replaced.iter().any(|old| fence.clusters.contains(old)) {
        return Ok(());
    } else if (fence.members as u64, own) > (hello::members(metadata), cluster) {
        return Err(hello::outranking(own));
    } else {
        (shared.local.outranked)(cluster);
    }
    Err(Status::unavailable(format!("this member stops, since cluster {cluster:x} continues instead of its own")))
}

/// Calls the addresses of the replaced clusters until this member stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let calling = async {
        let mut pause = PEER_DIAL_PAUSE_MIN;
        // A slow address is not called twice at once, and does not delay the others.
        let (mut calls, mut open) = (FuturesUnordered::new(), BTreeSet::new());
        while let Some(Fence { clusters, members, addresses }) = (shared.local.fence)() {
            for address in addresses {
                if !clusters.is_empty() && open.insert(address.clone()) {
                    calls.push(
                        call(&shared, clusters.clone(), members, address.0, address.1.clone()).map(move |()| address),
                    );
                }
            }
            let mut paused = pin!(sleep(pause));
            loop {
                tokio::select! {
                    Some(address) = calls.next() => open.remove(&address),
                    () = &mut paused => break,
                };
            }
            pause = (pause * 2).min(FENCE_PAUSE_MAX);
        }
    };
    tokio::select! {
        () = shared.stopped() => {}
        () = calling => {}
    }
}

/// Names the replaced `clusters` to one address. A failure does not matter: the call is repeated.
async fn call(shared: &Shared, clusters: Vec<u64>, members: usize, member: MemberId, url: Url) {
    let Ok(channel) = shared.dialer.connect(&url).await else { return };
    let request = hello::replacing(shared.dialer.request(PeerProbe {}, member, Lane::Urgent), &clusters, members);
    let called = timeout(shared.dialer.timeouts.first_response(&url), PeerClient::new(channel).probe(request)).await;
    if let Some(rival) = called.ok().and_then(Result::err).as_ref().and_then(hello::rival) {
        (shared.local.outranked)(rival);
    }
}
