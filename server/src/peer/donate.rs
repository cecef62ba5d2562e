//! Transfers a snapshot for the repair of a damaged member.
//!
//! The damaged member takes no part in raft, so it receives no snapshot offers. Instead a healthy member, the *donor*,
//! pins a snapshot on request, and the damaged member fetches it.

use super::hello::{History, PROTOCOL};
use super::offered::Offer;
use super::peers::{Peers, PeersConfig};
use super::{LocalMember, offer, receive};
use futures_util::FutureExt;
use futures_util::future::ready;
use mechi_core::outcome::Error;
use mechi_core::recovery::repair;
use mechi_core::types::{Index, MemberId};
use mechi_proto::mechipeerpb::SnapshotOffer;

impl Peers {
    /// Lets the member `to` fetch the snapshot of the newest checkpoint, if that includes the entry at `barrier`.
    pub fn donate(&self, to: MemberId, barrier: Index) -> Option<SnapshotOffer> {
        let offered = offer::pin(&self.shared, &*self.shared.member(to)?)?;
        repair::covers(offered.checkpoint(), barrier).then(|| offered.offer())
    }

    /// Fetches a `snapshot` that `donor`, one of `config.others`, has pinned. Opens no other connection.
    pub async fn fetch_donated(config: PeersConfig, donor: MemberId, snapshot: SnapshotOffer) -> Result<u64, String> {
        let urls = config.others.iter().filter(|(id, _)| *id == donor).flat_map(|(_, urls)| urls.clone()).collect();
        let peers = Self::idle(config, no_member(), PROTOCOL);
        peers.shared.add_idle_member(donor, urls);

        // A fetch aborts as soon as `wanted` differs from its own offer, so store the offer there first.
        let offer = Offer { from: donor, snapshot };
        peers.shared.wanted.send_replace(Some(offer.clone()));
        receive::run(&peers.shared, &offer).await.map_err(|error| error.to_string())
    }
}

/// Returns placeholder callbacks for a member that is not open. A fetch calls none of them.
fn no_member() -> LocalMember {
    LocalMember {
        input: Box::new(drop),
        snapshot_received: Box::new(|_, _| {}),
        removed: Box::new(drop),
        fence: Box::new(|| None),
        outranked: Box::new(drop),
        history: Box::new(|_| History::default()),
        check_history: Box::new(|_| Ok(())),
        keep_alive: Box::new(|_| ready(Err(Error::Stopped)).boxed()),
        time_to_live: Box::new(|_| ready(Err(Error::Stopped)).boxed()),
    }
}
