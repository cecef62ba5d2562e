//! The start of a cluster: the members' ids, the check whether this member is new, and the first entries.

pub(crate) mod advice;
pub mod auto;
mod claims;
mod discovery;
mod join;
mod known;
pub(super) mod moved;
pub(crate) mod notes;
pub mod outdated;
pub(super) mod succession;

use crate::config::Config;
use crate::config::urls::Url;
use crate::member::handle::MemberHandle;
use crate::member::{identity, survey};
use crate::peer::Removal;
use crate::peer::hello::Expecting;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{self, founders};
use crate::tls::Tls;
use anyhow::{Result, bail};
use mechi_core::apply::state::State;
use mechi_core::auth::Caller;
use mechi_core::effect::RoleKind;
use mechi_core::limits::MEMBERS_MAX;
use mechi_core::outcome::Error;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{ClusterInit, MemberPublish};
use moved::Addresses;
use notes::Note;
use outdated::Position;
use std::time::{Duration, Instant};

/// Time between two checks whether the cluster knows its members.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Time before a failed proposal is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two warnings that the cluster is not ready.
const COMPLAIN_INTERVAL: Duration = Duration::from_secs(5);

/// The identity of this member and the first members of its cluster: from the data directory, or from the flags if that
/// is empty.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    /// This member's and its cluster's ids.
    pub identity: Identity,
    /// The first members by ascending id, with peer URLs and without names. Empty if neither the data directory nor the
    /// flags have them. They are used only until the cluster's first entry.
    pub members: Vec<pb::Member>,
}

impl Bootstrap {
    /// Takes the ids from the data directory. Without data, a member of a new cluster computes them from the flags, as etcd
    /// does, and one that joins a cluster asks it. With data, the flags of a first start (`--initial-cluster`, its state
    /// and its token) are ignored.
    ///
    /// - Errors: the data directory cannot be read; the peer URLs belong to another member; at a first start two members
    ///   have one id, or the cluster to join does not expect this member.
    pub async fn find(config: &Config, tls: Option<&Tls>) -> Result<Self> {
        if let Some(identity) = recovery::owner(&config.data_dir)? {
            return Self::again(config, identity);
        }
        let config = config.clone();
        let config = tokio::task::spawn_blocking(move || discovery::resolve(config)).await??;
        if config.joins { Self::join(&config, tls).await } else { Self::from_flags(&config) }
    }

    /// Uses a data directory of this identity.
    fn again(config: &Config, identity: Identity) -> Result<Self> {
        let (cluster, member) = (format!("{:x}", identity.cluster_id), format!("{:x}", identity.member_id));
        tracing::info!(
            cluster,
            member,
            "the data directory says which member of which cluster this is: --initial-cluster, --initial-cluster-state and \
             --initial-cluster-token are ignored"
        );
        claims::check_founder(config, &identity)?;
        let stored = founders::load(&RealDisk::new(&config.data_dir), identity.cluster_id).unwrap_or_else(|error| {
            // The log has the members, unless the cluster never applied its first entry.
            tracing::warn!(error = format!("{error:#}"), "the stored first members cannot be read");
            None
        });
        let from_flags = || {
            let flags = Self::from_flags(config).ok()?;
            (flags.identity.cluster_id == identity.cluster_id).then_some(flags.members)
        };
        let members = match stored.or_else(from_flags) {
            Some(members) => members,
            None if identity.voters == [identity.member_id] => {
                let peer_ur_ls = texts(&config.advertise_peer_urls);
                vec![pb::Member { id: identity.member_id, peer_ur_ls, ..Default::default() }]
            }
            None => Vec::new(),
        };
        Ok(Self { identity, members })
    }

    /// Makes the ids from the members' peer URLs and the token.
    pub fn from_flags(config: &Config) -> Result<Self> {
        let initial_cluster = config.initial_cluster.as_ref().map_err(|reason| anyhow::anyhow!("{reason}"))?;
        assert!(initial_cluster.len() <= MEMBERS_MAX, "the configuration refuses more");
        let mut members = Vec::new();
        let mut own = None;
        for (name, urls) in initial_cluster {
            let peer_ur_ls = texts(urls);
            let id = identity::member_id(&peer_ur_ls, &config.cluster_token, None);
            if id.0 == 0 {
                bail!("cannot use {:x} as member id", id.0);
            }
            if members.iter().any(|member: &pb::Member| member.id == id.0) {
                bail!("member exists with identical ID {:x}", id.0);
            }
            if *name == config.name {
                own = Some(id);
            }
            members.push(pb::Member { id: id.0, peer_ur_ls, ..Default::default() });
        }
        let own = own.expect("the configuration holds the own name");
        members.sort_by_key(|member| member.id);
        let ids: Vec<_> = members.iter().map(|member| mechi_core::types::MemberId(member.id)).collect();
        let identity = Identity {
            cluster_id: identity::cluster_id(&ids),
            member_id: own.0,
            token: config.cluster_token.clone(),
            voters: ids.iter().map(|id| id.0).collect(),
        };
        Ok(Self { identity, members })
    }

    /// Checks the flags against the members in the log, before this one takes part.
    ///
    /// - Errors: this member was removed, the name or a peer URL belongs to another one, or the members' URLs are unknown.
    pub fn check(&self, config: &Config, state: &State) -> Result<()> {
        let (own, members) = (self.identity.member_id, &state.members);
        if ![0, self.identity.cluster_id].contains(&state.cluster_id) {
            bail!(
                "a recovery of data directory {0} was interrupted: run `mechi recover --data-dir={0} --new-cluster` again",
                config.data_dir.display()
            );
        }
        if state.left(MemberId(own)) || Note::Removed.is_in(&config.data_dir)? {
            log_removal();
            bail!(
                "member {own:x} was removed from its cluster, and cannot take part again. To add this machine again, {}",
                advice::add_again(config)
            );
        }
        if members.is_empty() && self.members.is_empty() {
            bail!(
                "data directory {} was begun by an earlier version, and its cluster never finished its first entry: start \
                 this member once more with the --initial-cluster and --initial-cluster-token of its first start",
                config.data_dir.display()
            );
        }
        claims::check_restored(config, state)?;
        claims::check_members(config, own, state, &self.members)
    }

    /// Asks the members of this cluster and of its predecessor whether this one may take part with `state`, before raft
    /// starts. `caller` returns a member that has called meanwhile. Returns its removal, if another cluster has replaced its own.
    ///
    /// - Errors: the directory is a copy or outdated, or another cluster serves the same data; with what to do.
    pub async fn consult(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        state: &State,
        own: Position,
        caller: impl Fn() -> Option<Expecting>,
    ) -> Result<Option<Removal>> {
        let addresses = Addresses::new(config);
        let others = self.peers(state).map(|member| (member, addresses.of(member)));
        let former = state.members.get(&self.identity.member_id).map(|own| (own, moved::former_urls(config, own)));
        let (replies, mut predecessors, calling) = tokio::join!(
            survey::survey(others.chain(former), config, tls),
            self.survey_predecessors(config, tls, state),
            self.survey_caller(config, tls, state, caller)
        );
        predecessors.extend(calling);
        let mut infos = replies.iter().chain(&predecessors).filter_map(survey::Reply::info);
        if let Some(successor) = infos.find(|info| info.succeeds(self.identity.cluster_id)) {
            return Ok(Some(Removal::Replaced { by: successor.cluster_id }));
        }
        self.refuse_rivals(config, state, &replies, &predecessors)?;
        self.refuse_twin(config, &replies)?;
        self.refuse_outdated(config, tls, &replies, own).await?;
        Ok(None)
    }

    /// The other members: as the cluster knows them now, or as they were known at the first start. A new member's list is
    /// old until it has applied the newest entries.
    pub fn peers<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a pb::Member> {
        let is_known = |id| state.members.contains_key(id) || state.members_removed.contains(id);
        let earlier = self.members.iter().filter(move |member| !is_known(&member.id));
        earlier.chain(state.members.values()).filter(|member| member.id != self.identity.member_id)
    }

    /// The other first members.
    pub fn others(&self) -> impl Iterator<Item = &pb::Member> {
        self.members.iter().filter(|member| member.id != self.identity.member_id)
    }

    /// Waits until the cluster knows its members and this member's name and URLs, and until this member has applied a
    /// read point of this boot: then its reads see every write acknowledged before its start.
    ///
    /// - Errors: the member was stopped. Without a quorum it waits, and logs a warning from time to time.
    pub async fn settle(&self, handle: &MemberHandle, config: &Config) -> Result<()> {
        let ready = self.publish(handle, config);
        tokio::pin!(ready);
        loop {
            tokio::select! {
                done = &mut ready => return done,
                () = tokio::time::sleep(COMPLAIN_INTERVAL) => {
                    let leader = handle.driver().role().leader;
                    let waits_for = match (leader.is_some(), handle.members().is_empty()) {
                        (false, _) => "a quorum to elect a leader",
                        (true, true) => "the cluster's first entries",
                        (true, false) => "a read point: what was acknowledged before this start",
                    };
                    let leader = leader.map(|leader| leader.to_string());
                    tracing::warn!(leader, members = self.members.len(), waits_for, "clients are not served yet");
                }
            }
        }
    }

    /// Makes this member's name and URLs known to the cluster, then reads once.
    async fn publish(&self, handle: &MemberHandle, config: &Config) -> Result<()> {
        self.wait_for_members(handle).await?;
        let own = self.identity.member_id;
        let client_urls = texts(&config.advertise_client_urls);
        let known = handle.members().into_iter().find(|member| member.id == own);
        let new_urls = known.as_ref().and_then(|known| self.new_urls(config, &known.peer_ur_ls));
        // Also without a change: the cluster then knows of this start, and refuses an older copy of the directory.
        let publish = MemberPublish { member_id: own, name: config.name.clone(), client_urls };
        retried(handle, Request::MemberPublish(publish)).await?;
        let is_told = match new_urls {
            None => true,
            Some(peer_ur_ls) => {
                tracing::info!(urls = peer_ur_ls.join(","), "this member has new peer URLs, and publishes them");
                let update = Request::MemberUpdate(pb::MemberUpdateRequest { id: own, peer_ur_ls });
                // Right after an upgrade, the leader is about to raise the feature level.
                let deadline = Instant::now() + config.election_timeout * 2;
                loop {
                    let is_applied = propose_once(handle, update.clone()).await?;
                    if is_applied || Instant::now() >= deadline {
                        break is_applied;
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        };
        if is_told {
            moved::note(config)?;
        }
        // An operator who finds a new member ready counts on its vote.
        let _ = tokio::time::timeout(config.election_timeout * 2, handle.has_its_part(own)).await;
        // etcd's suites wait for these two lines too.
        tracing::info!(cluster_version = crate::config::CLUSTER_VERSION, "enabled capabilities for version");
        tracing::info!(name = config.name, "published local member to cluster through raft");
        loop {
            match handle.driver().read().await {
                Ok(_) => return Ok(()),
                Err(Error::Stopped) => bail!(Error::Stopped),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until the replicated state has the members; a leader proposes them. Another leader may propose them again,
    /// since only the first such entry has an effect.
    async fn wait_for_members(&self, handle: &MemberHandle) -> Result<()> {
        let mut roles = handle.driver().role_changes();
        while handle.members().is_empty() {
            let role = *roles.borrow_and_update();
            if role.kind == RoleKind::Leader && role.settled {
                let members = self.members.clone();
                let init = ClusterInit { cluster_id: self.identity.cluster_id, members };
                propose_once(handle, Request::ClusterInit(init)).await?;
            }
            if tokio::time::timeout(LOOK_INTERVAL, roles.changed()).await.is_ok_and(|changed| changed.is_err()) {
                bail!(Error::Stopped);
            }
        }
        Ok(())
    }
}

/// Logs the line by which start scripts for etcd learn that they must add the member again.
pub(crate) fn log_removal() {
    tracing::warn!(error = "the member has been permanently removed from the cluster", "server error");
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

/// Proposes an idempotent request until it is applied.
async fn retried(handle: &MemberHandle, request: Request) -> Result<()> {
    while !propose_once(handle, request.clone()).await? {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Proposes; returns whether it was applied. Errors: the member was stopped.
async fn propose_once(handle: &MemberHandle, request: Request) -> Result<bool> {
    match handle.driver().propose(&Caller::Member, request).await {
        Ok(_) => Ok(true),
        Err(Error::Stopped) => bail!(Error::Stopped),
        Err(error) => {
            tracing::warn!(%error, "the cluster's first entries are not applied yet");
            Ok(false)
        }
    }
}

#[cfg(test)]
mod tests;
