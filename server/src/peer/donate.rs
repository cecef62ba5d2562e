//! Snapshots for a damaged member, which takes no part in raft: the donor pins one, and that member fetches it.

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
    /// Lets other members fetch the newest snapshot if it covers `barrier`; returns its index and term.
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

        // A fetch gives up unless its offer is the wanted one.
        let offer = Offer { from: donor, index, term };
        peers.shared.wanted.send_replace(Some(offer.clone()));
        SnapshotFetch::new(peers.shared.clone(), offer).run(&member).await.map_err(|error| error.to_string())
    }
}

/// Stands for a member that is not open; a fetch calls none of its functions.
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
