//! What members tell each other over HTTP on their peer URLs, before raft connects them.

use crate::member::handle::MemberHandle;
use mechi_core::outcome::Error;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use serde::{Deserialize, Serialize};

/// The path of [`ClusterInfo`].
pub const PATH: &str = "/mechi/cluster";

/// The path of a member's replication progress, which only the leader knows. The member's id follows, in decimal
/// digits.
pub const REACHED_PATH: &str = "/mechi/reached";

/// A cluster, as one of its members knows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// Its id.
    pub cluster_id: u64,
    /// The members that it began with: a new member applies the log from its first entry.
    pub founders: Vec<u64>,
    /// Its members now.
    pub members: Vec<Known>,
}

/// One member of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Known {
    /// Its id.
    pub id: u64,
    /// Its name; empty until it has started.
    pub name: String,
    /// Where the other members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it; empty until it has started.
    pub client_urls: Vec<String>,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// Its highest boot counter in the log; 0 if there is none.
    pub boot: u64,
}

impl Known {
    /// Whether the member has been started before.
    pub fn has_taken_part(&self) -> bool {
        self.boot > 0 || !self.client_urls.is_empty()
    }
}

impl From<Known> for pb::Member {
    fn from(known: Known) -> Self {
        let Known { id, name, peer_urls, client_urls, is_learner, boot: _ } = known;
        Self { id, name, peer_ur_ls: peer_urls, client_ur_ls: client_urls, is_learner }
    }
}

/// How far the logs of a member and of the leader reach.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// The last entry that the member is known to hold; `None` if the leader does not hear of it.
    pub member: Option<u64>,
    /// The leader's last entry.
    pub leader: u64,
    /// The leader's term: a leader of an earlier term may know entries that were replaced since.
    pub term: u64,
}

impl MemberHandle {
    /// The cluster as this member knows it.
    pub fn cluster_info(&self) -> ClusterInfo {
        let state = self.reads().state.read();
        let known = |member: &pb::Member| {
            let pb::Member { id, name, peer_ur_ls: peer_urls, client_ur_ls: client_urls, is_learner } = member.clone();
            Known { id, name, peer_urls, client_urls, is_learner, boot: state.windows.boot(id) }
        };
        let members = state.listed().map(known).collect();
        ClusterInfo { cluster_id: self.0.cluster_id, founders: self.0.founders.clone(), members }
    }

    /// Returns a member's replication progress.
    ///
    /// - Errors: `NotLeader` if this member does not lead.
    pub async fn reached(&self, member: u64) -> Result<Progress, Error> {
        let reached = self.driver().reached(MemberId(member)).await?;
        Ok(Progress { member: reached.member, leader: reached.leader, term: self.driver().role().term })
    }
}
