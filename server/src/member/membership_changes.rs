//! Handles clients' requests to add, remove and promote members.
//!
//! Apply checks a change against the member list, but it cannot know which members are running or how far their logs
//! reach. So this module checks those things before it proposes the change. Applying the change updates only the member
//! list; the leader adjusts raft's configuration afterwards. So a request also waits until raft's configuration has
//! changed.

use crate::config::urls::Url;
use crate::member::handle::MemberHandle;
use crate::member::peer_info::{Progress, REACHED_PATH};
use crate::member::{identity, peer_client, peer_probe};
use crate::peer::{Timeouts, Transport};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mechi_core::apply::state::State;
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{GuardedRemove, MemberAdd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{sleep, timeout};

/// Time between two checks whether a change is in effect.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The minimum time to wait for the members to respond before a removal, however short the election timeout is.
const RESPONSE_PATIENCE_MIN: Duration = Duration::from_secs(1);

/// The part of the leader's log, in percent, that a learner must have to be promoted (etcd: 90).
const READY_PERCENT: u64 = 90;

impl MemberHandle {
    /// Builds the command that adds a member with these peer URLs, under a new id.
    ///
    /// # Errors
    ///
    /// `MemberUrlsInvalid` unless [`MemberHandle::are_peer_urls`] holds.
    pub fn new_member(&self, peer_urls: Vec<String>, is_learner: bool) -> Result<MemberAdd, Error> {
        if !self.are_peer_urls(&peer_urls) {
            return Err(Error::MemberUrlsInvalid);
        }

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let no_token = "";
        let id = identity::member_id(&peer_urls, no_token, Some(now)).0;
        let member = pb::Member { id, peer_ur_ls: peer_urls, is_learner, ..Default::default() };
        Ok(MemberAdd { member: Some(member), learners_max: self.0.learners_max })
    }

    /// Whether `urls` is not empty and all of them are valid peer URLs.
    pub fn are_peer_urls(&self, urls: &[String]) -> bool {
        let usable = |url: &String| Url::parse(url).is_ok_and(|url| !url.is_secure() || self.0.peer_tls.is_some());
        !urls.is_empty() && urls.iter().all(usable)
    }

    /// Waits until `is_done` holds for member `id` in the applied state, and a quorum of the new configuration knows
    /// that the change is committed.
    ///
    /// # Errors
    ///
    /// `Timeout`. The change stays in the list, and takes effect once the cluster has a leader.
    pub async fn wait_until_in_effect(&self, id: u64, is_done: impl Fn(&State, MemberId) -> bool) -> Result<(), Error> {
        let has_left = || self.0.reads.state.read().has_left(MemberId(self.0.member_id));
        let effect = async {
            self.wait_until(|state| is_done(state, MemberId(id))).await;

            // A linearizable read makes the leader send heartbeats, which carry the commit index to a quorum. Skip the
            // read if this member was removed, because it could never succeed.
            while !has_left() && self.driver().read().await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(self.0.request_timeout, effect).await.map_err(|_| Error::Timeout)
    }

    /// Resolves once member `id` is a voter in raft's configuration. Resolves at once if the member list does not
    /// designate it as a voter.
    pub async fn wait_until_voter(&self, id: u64) {
        let id = MemberId(id);
        self.wait_until(|state| state.conf.is_voter(id) || !state.roster().voters.contains(&id)).await;
    }

    /// Polls the applied state until `is_done` holds.
    async fn wait_until(&self, is_done: impl Fn(&State) -> bool) {
        while !is_done(&self.0.reads.state.read()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes a member, and returns once it no longer counts for the quorum.
    ///
    /// # Errors
    ///
    /// `UnhealthyCluster` if the remaining members that respond do not form a quorum, unless `--strict-reconfig-check`
    /// is off. Also the errors of a proposal and of [`MemberHandle::wait_until_in_effect`].
    pub async fn remove_member(&self, caller: &Caller, id: u64) -> Result<(), Error> {
        let removal = async {
            let request = self.removal_request(id).await?;
            self.propose(caller, request).await?;
            self.wait_until_in_effect(id, State::has_left).await
        };

        tokio::select! {
            biased;
            // The others may stop talking to this member before it has applied its own removal.
            () = self.0.peers.told_of_removal(), if id == self.0.member_id => Ok(()),
            removed = removal => removed,
        }
    }

    /// Checks that a quorum remains without member `id`, and makes the command that removes it.
    async fn removal_request(&self, id: u64) -> Result<Request, Error> {
        if !self.0.strict_changes {
            return Ok(Request::MemberRemove(pb::MemberRemoveRequest { id }));
        }

        // The guarded command lets apply repeat the check.
        let running = self.quorum_without(id).await?;
        Ok(Request::GuardedRemove(GuardedRemove { id, running }))
    }

    /// Returns a set of members that respond now, and that form a quorum without member `id`.
    async fn quorum_without(&self, id: u64) -> Result<Vec<u64>, Error> {
        let patience = self.0.election_timeout.max(RESPONSE_PATIENCE_MIN);

        // Let earlier removals finish. If that fails, the check below runs on older state, and apply repeats it.
        let earlier_changes = async {
            let _ = self.driver().read().await;
            self.wait_until(|state| !state.has_removal_under_way()).await;
        };
        let _ = timeout(patience * 2, earlier_changes).await;

        // Call all other members at once.
        let own = self.0.member_id;
        let others: Vec<MemberId> = self.0.reads.state.read().conf.members().filter(|other| other.0 != own).collect();
        let responds = |member: MemberId| async move {
            self.0.peers.responds(member).await;
            member.0
        };
        let mut responses: FuturesUnordered<_> = others.into_iter().map(responds).collect();

        // Collect their responses until they suffice.
        let gather = async {
            let mut running = vec![own];
            while self.0.reads.state.read().check_removal(id, &running).is_err() {
                running.push(responses.next().await?);
            }
            Some(running)
        };
        let gathered = timeout(patience, gather).await.ok().flatten();

        if gathered.is_none() {
            tracing::warn!(
                member = format!("{id:x}"),
                "refused a removal: the members that respond would be no quorum without it, or another removal is \
                 under way. Start or remove the members that are down first; --strict-reconfig-check=false turns the \
                 check off"
            );
        }
        gathered.ok_or(Error::UnhealthyCluster)
    }

    /// Refuses to promote a learner that lacks much of the log.
    ///
    /// # Errors
    ///
    /// `LearnerNotReady`, `NoLeader` if the leader does not answer, and the errors of a read.
    pub async fn check_promotion(&self, id: u64) -> Result<(), Error> {
        self.linearize().await?;
        let is_learner = |member: &pb::Member| member.id == id && member.is_learner;
        if !self.members().iter().any(is_learner) {
            // Apply refuses the command with a more specific error.
            return Ok(());
        }

        let Progress { member: matched_index, leader: leader_index, .. } = self.ask_leader_for_progress(id).await?;
        let is_ready = matched_index.is_some_and(|index| index * 100 >= leader_index * READY_PERCENT);
        if is_ready { Ok(()) } else { Err(Error::LearnerNotReady) }
    }

    /// Asks the leader for a member's replication progress.
    async fn ask_leader_for_progress(&self, id: u64) -> Result<Progress, Error> {
        let leader = self.driver().role().leader.ok_or(Error::NoLeader)?;
        if leader.0 == self.0.member_id {
            return self.reached(id).await;
        }

        let urls = self.members().iter().find(|member| member.id == leader.0).map(peer_probe::listed_urls);
        let timeouts = Timeouts::brief(self.0.election_timeout);
        let transport = Transport { tls: self.0.peer_tls.as_deref(), source: self.0.peer_source, timeouts };
        for url in urls.unwrap_or_default() {
            if let Some(progress) = peer_client::json(&url, transport, &format!("{REACHED_PATH}/{id}")).await {
                return Ok(progress);
            }
        }
        Err(Error::NoLeader)
    }
}
