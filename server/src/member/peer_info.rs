//! What members tell each other over HTTP on their peer URLs, before raft connects them.

use crate::config::urls::{self, Url};
use crate::member::handle::MemberHandle;
use mechi_core::apply::state::State;
use mechi_core::outcome::Error;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use serde::{Deserialize, Serialize};
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// The path of [`ClusterInfo`].
pub const PATH: &str = "/mechi/cluster";

/// The path at which the leader reports a member's replication progress. The member's id is appended in decimal, after
/// a slash.
pub const REACHED_PATH: &str = "/mechi/reached";

/// A random number that distinguishes this process from other processes with the same member id.
pub static PROCESS: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));

/// A cluster, as one of its members knows it. Fields that another version does not send are 0 or empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterInfo {
    /// Its id.
    pub cluster_id: u64,
    /// The ids of the cluster's first members. A new member needs them, because it applies the log from the first
    /// entry.
    pub founders: Vec<u64>,
    /// Its members now.
    pub members: Vec<Known>,
    /// See [`State::founding`].
    pub founding: u32,
    /// The member that responds.
    pub member_id: u64,
    /// That member's [`PROCESS`].
    pub process: u64,
    /// Its applied index.
    pub applied: u64,
    /// Its revision.
    pub revision: i64,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// The ids of the cluster's predecessors. An id that is not known is 0.
    pub predecessors: Vec<u64>,
    /// The predecessors whose members must stop. There are none before this cluster's first quorum.
    pub fenced: Vec<u64>,
    /// Whether the cluster has a predecessor, and has not had a quorum yet.
    pub is_unproven: bool,
}

impl ClusterInfo {
    /// Describes the cluster as `member_id` knows it from `state`. `has_leader` is left false.
    pub fn new(cluster_id: u64, member_id: u64, founders: &[u64], state: &State) -> Self {
        let known = |member: &pb::Member| {
            let pb::Member { id, name, peer_ur_ls: peer_urls, client_ur_ls: client_urls, is_learner } = member.clone();
            Known { id, name, peer_urls, client_urls, is_learner, boot: state.windows.boot(id) }
        };
        Self {
            cluster_id,
            founders: founders.to_vec(),
            members: state.listed().map(known).collect(),
            founding: state.founding,
            member_id,
            process: *PROCESS,
            applied: state.applied_index,
            revision: state.mvcc.revision(),
            has_leader: false,
            fenced: state.fenced_clusters(),
            predecessors: state.predecessors.iter().map(|predecessor| predecessor.cluster_id).collect(),
            is_unproven: state.is_unproven(),
        }
    }

    /// Whether this cluster has replaced the one with `cluster_id`.
    pub fn succeeds(&self, cluster_id: u64) -> bool {
        self.fenced.contains(&cluster_id)
    }

    /// Finds the member with these peer URLs, or with URLs that resolve to the same addresses.
    pub async fn member_at(&self, urls: &[Url]) -> Option<&Known> {
        let parse_urls =
            |member: &Known| -> Vec<Url> { member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect() };
        let listed: Vec<Vec<Url>> = self.members.iter().map(parse_urls).collect();
        let wanted = urls.to_vec();

        // The comparison of addresses may ask the name server, and so blocks.
        let find = move || {
            let is_equal = |urls: &Vec<Url>| urls.len() == wanted.len() && urls.iter().all(|url| wanted.contains(url));
            let exact = listed.iter().position(is_equal);
            exact.or_else(|| listed.iter().position(|other| urls::name_same_addresses(other, &wanted)))
        };
        let position = tokio::task::spawn_blocking(find).await.ok().flatten()?;
        self.members.get(position)
    }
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
    /// The last entry that the member is known to hold; `None` if the leader is not in contact with the member.
    pub member: Option<u64>,
    /// The leader's last entry.
    pub leader: u64,
    /// The leader's term: a leader of an earlier term may know entries that were replaced since.
    pub term: u64,
}

impl MemberHandle {
    /// The cluster as this member knows it.
    pub fn cluster_info(&self) -> ClusterInfo {
        let info = ClusterInfo::new(self.0.cluster_id, self.0.member_id, &self.0.founders, &self.reads().state.read());
        ClusterInfo { has_leader: self.has_leader(), ..info }
    }

    /// Returns a member's replication progress.
    ///
    /// # Errors
    ///
    /// `NotLeader` if this member does not lead.
    pub async fn reached(&self, member: u64) -> Result<Progress, Error> {
        let reached = self.driver().reached(MemberId(member)).await?;
        Ok(Progress { member: reached.matched, leader: reached.leader_last_index, term: self.driver().role().term })
    }
}
