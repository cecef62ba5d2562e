//! Transfers a snapshot for the repair of a damaged member.
//!
//! The damaged member takes no part in raft, so it receives no snapshot offers. Instead a healthy member, the *donor*,
//! pins a snapshot on request, and the damaged member fetches it.

use super::fetch::{Offer, SnapshotFetch};
use super::hello::{History, PROTOCOL};
use super::peers::{Peers, PeersConfig};
use super::{LocalMember, offer};
use futures_util::FutureExt;
use futures_util::future::ready;
use mechi_core::outcome::Error;
use mechi_core::recovery::repair;
use mechi_core::snapshot;
use mechi_core::types::{Index, MemberId, Term};
use tokio::task::spawn_blocking;

impl Peers {
    /// Makes the newest snapshot available for fetching, if it includes the entry at index `barrier`. Returns the
    /// snapshot's index and term.
    pub async fn donate(&self, barrier: Index) -> Result<Option<(Index, Term)>, String> {
        let shared = self.shared.clone();
        let pin = move || {
            let listed = snapshot::list(&shared.config.disk, &shared.config.snapshots);
            let (snapshots, _) = listed.map_err(|error| error.to_string())?;
            let Some(manifest) = repair::covering(&snapshots, barrier) else { return Ok(None) };

            offer::pin(&shared, manifest.index(), manifest.term()).map(|()| Some((manifest.index(), manifest.term())))
        };
        spawn_blocking(pin).await.map_err(|_| String::from("this member stops"))?
    }

    /// Fetches and verifies a snapshot that `donor`, one of `config.others`, has pinned. Opens no other connection.
    pub async fn fetch_donated(config: PeersConfig, donor: MemberId, index: Index, term: Term) -> Result<u64, String> {
        let urls = config.others.iter().filter(|(id, _)| *id == donor).flat_map(|(_, urls)| urls.clone()).collect();
        let peers = Self::idle(config, no_member(), PROTOCOL);
        let member = peers.shared.add_idle_member(donor, urls);

        // A fetch aborts as soon as `wanted` differs from its own offer, so store the offer there first.
        let offer = Offer { from: donor, index, term, keeps_reserves: false };
        peers.shared.wanted.send_replace(Some(offer.clone()));
        SnapshotFetch::new(peers.shared.clone(), offer).run(&member).await.map_err(|error| error.to_string())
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
