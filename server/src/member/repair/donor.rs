//! The side of a repair that runs on the *donor*, the healthy member from which a damaged member fetches a snapshot.
//!
//! The donor first commits a *barrier*: an entry without effect, which proves that the cluster has a majority without
//! the damaged member. It then makes a checkpoint that includes the barrier, and offers its snapshot.

use crate::member::handle::MemberHandle;
use anyhow::{Result, ensure};
use mechi_core::auth::Caller;
use mechi_core::types::{Index, MemberId, Term};
use mechi_proto::mechipb::ClusterInit;
use mechi_proto::mechipb::command::Request as Command;
use serde::{Deserialize, Serialize};

/// The path of [`Request`] on peer URLs.
pub const PATH: &str = "/mechi/repair";

/// A damaged member's request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Request {
    /// Its cluster.
    pub cluster_id: u64,
    /// Its id.
    pub member_id: u64,
    /// The barrier from the donor's first response; `None` in the first request.
    pub barrier: Option<Index>,
}

/// The donor's response.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Donation {
    /// The index that the snapshot must reach: that of the barrier entry, or a later index.
    pub barrier: Index,
    /// The index and term of a snapshot that includes the barrier; `None` until the donor has made one.
    pub snapshot: Option<(Index, Term)>,
    /// The estimated size of that snapshot, if the donor streams it. 0.4.0 does not.
    #[serde(default)]
    pub streamed_bytes: Option<u64>,
}

impl MemberHandle {
    /// Responds to a damaged member.
    ///
    /// The first request gets a barrier. The member repeats its request with that barrier until a snapshot covers it.
    ///
    /// # Errors
    ///
    /// The sender is not a member, another process with its id is connected, or the barrier cannot be committed.
    pub async fn donate(&self, Request { cluster_id, member_id, barrier }: Request) -> Result<Donation> {
        let is_listed = self.members().iter().any(|member| member.id == member_id);
        let is_other_member = cluster_id == self.0.cluster_id && member_id != self.0.member_id && is_listed;
        ensure!(is_other_member, "cluster {:x} has no other member {member_id:x}", self.0.cluster_id);

        // The barrier must be committed without the damaged member, so no process with its id may take part in raft.
        let is_running = self.0.peers.active_since(MemberId(member_id)).is_some();
        ensure!(!is_running, "another process of member {member_id:x} is connected");

        let barrier = match barrier {
            Some(barrier) => barrier,
            None => self.commit_barrier(member_id).await?,
        };
        let offer = self.0.peers.donate(MemberId(member_id), barrier);
        let snapshot = offer.map(|offer| (offer.index, offer.term));
        Ok(Donation { barrier, snapshot, streamed_bytes: offer.and_then(|offer| offer.streamed_bytes) })
    }

    /// Commits an entry without effect, and asks for a snapshot that covers it. Returns its index or a later one.
    async fn commit_barrier(&self, member_id: u64) -> Result<Index> {
        // `ClusterInit` serves as a no-op: it has an effect only the first time, and every version understands it.
        self.driver().propose(&Caller::Member, Command::ClusterInit(ClusterInit::default())).await?;
        let barrier = self.reads().state.read().applied_index;

        self.0.keeper.want_checkpoint();
        tracing::warn!(member = format!("{member_id:x}"), barrier, "a damaged member repairs itself from this one");
        Ok(barrier)
    }
}
