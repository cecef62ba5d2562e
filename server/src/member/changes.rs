//! Checks of membership changes that depend on liveness and replication progress. Checks of the member list run when
//! the change is applied.

use crate::config::urls::Url;
use crate::limits::KNOWN_ANSWER_TIMEOUT;
use crate::member::bootstrap::ask;
use crate::member::cluster::{Progress, REACHED_PATH};
use crate::member::handle::MemberHandle;
use crate::member::identity;
use mechi_core::outcome::Error;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::MemberAdd;
use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::time::timeout;

/// The part of the leader's log, in percent, that a learner must have to be promoted (etcd: 90).
const READY_PERCENT: u64 = 90;

impl MemberHandle {
    /// Makes a new member with these peer URLs.
    ///
    /// - Errors: `MemberUrlsInvalid`.
    pub fn new_member(&self, peer_urls: Vec<String>, is_learner: bool) -> Result<MemberAdd, Error> {
        if !self.are_peer_urls(&peer_urls) {
            return Err(Error::MemberUrlsInvalid);
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let id = identity::member_id(&peer_urls, "", Some(now)).0;
        let member = pb::Member { id, peer_ur_ls: peer_urls, is_learner, ..Default::default() };
        Ok(MemberAdd { member: Some(member), learners_max: self.0.learners_max })
    }

    /// Whether `urls` is not empty and all of them are valid peer URLs.
    pub fn are_peer_urls(&self, urls: &[String]) -> bool {
        let usable = |url: &String| Url::parse(url).is_ok_and(|url| !url.is_secure() || self.0.peer_tls.is_some());
        !urls.is_empty() && urls.iter().all(usable)
    }

    /// Refuses to remove a running member if the remaining running members would not form a quorum.
    ///
    /// - Errors: `UnhealthyCluster`, unless `--strict-reconfig-check` is off.
    pub fn check_removal(&self, id: u64) -> Result<(), Error> {
        let voters: BTreeSet<MemberId> = self.0.reads.state.read().conf.all_voters().collect();
        let runs = |member: MemberId| member.0 == self.0.member_id || self.0.peers.active_since(member).is_some();
        let removed = MemberId(id);
        // A member that does not run is no part of the quorum that decides now.
        if !self.0.strict_changes || !voters.contains(&removed) || !runs(removed) {
            return Ok(());
        }
        let left: Vec<MemberId> = voters.into_iter().filter(|voter| *voter != removed).collect();
        let running = left.iter().filter(|voter| runs(**voter)).count();
        // Removing the last member passes here; apply refuses it with a more specific error.
        if left.is_empty() || 2 * running > left.len() { Ok(()) } else { Err(Error::UnhealthyCluster) }
    }

    /// Refuses to promote a learner that lacks much of the log.
    ///
    /// - Errors: `LearnerNotReady`; `NoLeader` if the leader does not answer.
    pub async fn check_promotion(&self, id: u64) -> Result<(), Error> {
        let is_learner = |member: &pb::Member| member.id == id && member.is_learner;
        if !self.members().iter().any(is_learner) {
            // Apply refuses the command with a more specific error.
            return Ok(());
        }
        let Progress { member, leader, .. } = self.ask_how_far(id).await?;
        let is_ready = member.is_some_and(|member| member * 100 >= leader * READY_PERCENT);
        if is_ready { Ok(()) } else { Err(Error::LearnerNotReady) }
    }

    /// Asks the leader for a member's replication progress.
    async fn ask_how_far(&self, id: u64) -> Result<Progress, Error> {
        let leader = self.driver().role().leader.ok_or(Error::NoLeader)?;
        if leader.0 == self.0.member_id {
            return self.reached(id).await;
        }
        let urls = self.members().into_iter().find(|member| member.id == leader.0).map(|member| member.peer_ur_ls);
        let path = format!("{REACHED_PATH}/{id}");
        for url in urls.unwrap_or_default() {
            let asked = timeout(KNOWN_ANSWER_TIMEOUT, ask::once(&url, self.0.peer_tls.as_deref(), &path)).await;
            if let Ok(Ok(answer)) = asked
                && let Ok(progress) = serde_json::from_slice(&answer)
            {
                return Ok(progress);
            }
        }
        Err(Error::NoLeader)
    }
}
