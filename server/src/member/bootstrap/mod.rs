//! The start of a member: which member of which cluster it is, and whether it may take part.
//!
//! Raft is safe only if each member id belongs to one process, and that process remembers its votes and entries. An
//! operator can break this with an empty, copied or outdated data directory. Raft cannot notice that in time, so a
//! start takes these steps:
//!
//! 1. [`Bootstrap::find`] gets the ids from the data directory, from the flags, or from the cluster to join.
//! 2. [`Bootstrap::refuse_known`] makes sure that a founder without data has not taken part before.
//! 3. [`Bootstrap::check`] compares the flags with the members in the log.
//! 4. [`Bootstrap::consult`] compares the data directory with what the other members know.
//! 5. Raft starts, and [`Bootstrap::settle`] waits until the member can serve clients.

pub(crate) mod advice;
pub mod auto;
mod claims;
mod discovery;
mod join;
mod known;
pub(super) mod moved;
pub(crate) mod notes;
pub mod outdated;
pub mod predict;
mod settle;
pub(super) mod succession;

use crate::config::Config;
use crate::config::urls::Url;
use crate::member::{identity, peer_probe};
use crate::peer::Removal;
use crate::peer::hello::CallingPeer;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{self, founders};
use crate::tls::Tls;
use anyhow::{Result, anyhow, bail};
use mechi_core::apply::state::State;
use mechi_core::limits::MEMBERS_MAX;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use moved::Addresses;
use notes::Note;
use outdated::Position;
use std::time::Duration;

/// Time before a failed proposal or survey is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two warnings that the cluster is not ready.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The identity of this member, and the first members of its cluster.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    /// This member's and its cluster's ids.
    pub identity: Identity,
    /// The members at this member's first start: a founder has the founders, sorted by id and without names, and a
    /// member that joined has the list that it joined. The list is empty if neither the data directory nor the flags
    /// provide it.
    pub members: Vec<pb::Member>,
}

impl Bootstrap {
    /// Finds out which member of which cluster this is.
    ///
    /// A member with data takes the ids from its directory, and ignores `--initial-cluster`, its state and its token.
    /// Without data, a founder computes the ids from those flags, as etcd does, and a joining member asks its cluster.
    ///
    /// # Errors
    ///
    /// The data directory cannot be read, or the peer URLs belong to another member. At a first start also: two members
    /// have the same id, or the cluster to join does not expect this member.
    pub async fn find(config: &Config, tls: Option<&Tls>) -> Result<Self> {
        if let Some(identity) = recovery::owner(&config.data_dir)? {
            return Self::from_directory(config, identity);
        }

        let config = discovery::resolve(config.clone()).await?;
        if config.joins { Self::join(&config, tls).await } else { Self::from_flags(&config) }
    }

    /// Continues as the member that the data directory belongs to.
    fn from_directory(config: &Config, identity: Identity) -> Result<Self> {
        tracing::info!(
            cluster = format!("{:x}", identity.cluster_id),
            member = format!("{:x}", identity.member_id),
            "the data directory says which member of which cluster this is: --initial-cluster only adds addresses to \
             dial, and --initial-cluster-state and --initial-cluster-token are ignored"
        );
        claims::check_founder(config, &identity)?;

        let members = Self::first_members(config, &identity);
        Ok(Self { identity, members })
    }

    /// The first members of the cluster that the data directory belongs to, from the best source that has them.
    fn first_members(config: &Config, identity: &Identity) -> Vec<pb::Member> {
        match founders::load(&RealDisk::new(&config.data_dir), identity.cluster_id) {
            Ok(Some(stored)) => return stored,
            Ok(None) => {}
            // This is not fatal: the log also contains the members, unless the cluster never applied its first entry.
            Err(error) => tracing::warn!(error = format!("{error:#}"), "the stored first members cannot be read"),
        }

        // The cluster's id is a hash of its founders' ids, so flags that give the same id list the same founders.
        if let Ok(from_flags) = Self::from_flags(config)
            && from_flags.identity.cluster_id == identity.cluster_id
        {
            return from_flags.members;
        }

        if identity.voters == [identity.member_id] {
            let peer_ur_ls = url_texts(&config.advertise_peer_urls);
            return vec![pb::Member { id: identity.member_id, peer_ur_ls, ..Default::default() }];
        }
        Vec::new()
    }

    /// Computes the ids from the members' peer URLs and the token.
    ///
    /// # Errors
    ///
    /// `--initial-cluster` is invalid, or gives a member the id 0 or the id of another one.
    pub fn from_flags(config: &Config) -> Result<Self> {
        let initial_cluster = config.initial_cluster.as_ref().map_err(|reason| anyhow!("{reason}"))?;
        assert!(initial_cluster.len() <= MEMBERS_MAX, "the configuration refuses more");

        let mut members: Vec<pb::Member> = Vec::new();
        let mut own_id = None;
        for (name, urls) in initial_cluster {
            let peer_ur_ls = url_texts(urls);
            let MemberId(id) = identity::member_id(&peer_ur_ls, &config.cluster_token, None);
            if id == 0 {
                bail!("cannot use {id:x} as member id");
            }
            if members.iter().any(|member| member.id == id) {
                bail!("member exists with identical ID {id:x}");
            }

            if *name == config.name {
                own_id = Some(id);
            }
            members.push(pb::Member { id, peer_ur_ls, ..Default::default() });
        }
        members.sort_by_key(|member| member.id);

        let ids: Vec<MemberId> = members.iter().map(|member| MemberId(member.id)).collect();
        let identity = Identity {
            cluster_id: identity::cluster_id(&ids),
            member_id: own_id.expect("the configuration holds the own name"),
            token: config.cluster_token.clone(),
            voters: ids.iter().map(|id| id.0).collect(),
        };
        Ok(Self { identity, members })
    }

    /// Checks the flags against the members in the log, before this member takes part.
    ///
    /// # Errors
    ///
    /// A recovery was interrupted, this member was removed, the members' URLs are unknown, or the name or a peer URL
    /// belongs to another member.
    pub fn check(&self, config: &Config, state: &State) -> Result<()> {
        let own_id = self.identity.member_id;

        // A recovery writes the new cluster id to the identity file first, and then to the log. So the ids differ if
        // it was interrupted. They also differ if the snapshots are another cluster's.
        if state.cluster_id != 0 && state.cluster_id != self.identity.cluster_id {
            bail!(
                "a recovery of data directory {0} was interrupted: run `mechi recover --data-dir={0} --new-cluster` \
                 again. If nobody has run it here, do not: the directory then mixes the files of two clusters, so put \
                 this member's own back",
                config.data_dir.display()
            );
        }

        if state.has_left(MemberId(own_id)) || Note::Removed.is_in(&config.data_dir)? {
            log_removal();
            bail!(
                "member {own_id:x} was removed from its cluster, and cannot take part again. To add this machine \
                 again, {}",
                advice::add_again(config)
            );
        }

        if state.members.is_empty() && self.members.is_empty() {
            bail!(
                "data directory {} was begun by an earlier version, and its cluster never finished its first entry: \
                 start this member once more with the --initial-cluster and --initial-cluster-token of its first start",
                config.data_dir.display()
            );
        }

        claims::check_restored(config, own_id, state)?;
        claims::check_members(config, own_id, state, &self.members)
    }

    /// Asks the members of this cluster and of its predecessors whether this member may take part with `state`.
    ///
    /// Returns a [`Removal`] if another cluster has replaced this member's cluster. Raft must not have started yet.
    /// `incoming_peer` returns a member that has tried to connect to this process, if there is one.
    ///
    /// # Errors
    ///
    /// The directory is a copy or outdated, or another cluster serves the same data. The message says what to do.
    pub async fn consult(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        state: &State,
        own: Position,
        incoming_peer: impl Fn() -> Option<CallingPeer>,
    ) -> Result<Option<Removal>> {
        let addresses = Addresses::new(config);
        let mut targets: Vec<_> = self.peers(state).map(|member| (member, addresses.of(member))).collect();
        // If this directory is a copy, the original may still run at the member's former URLs.
        if let Some(listed) = state.members.get(&self.identity.member_id) {
            targets.push((listed, moved::former_urls(config, listed)));
        }

        self.await_joiners(config, tls, state).await?;
        let (peer_replies, mut predecessor_replies, caller_replies) = tokio::join!(
            peer_probe::survey(targets, config, tls),
            self.survey_predecessors(config, tls, state),
            self.survey_caller(config, tls, state, incoming_peer),
        );
        predecessor_replies.extend(caller_replies);

        for reply in peer_replies.iter().chain(&predecessor_replies) {
            if let Some(info) = reply.info()
                && info.succeeds(self.identity.cluster_id)
            {
                return Ok(Some(Removal::Replaced { by: info.cluster_id }));
            }
        }

        self.refuse_rivals(config, state, &peer_replies, &predecessor_replies)?;
        self.refuse_twin(config, &peer_replies)?;
        self.refuse_outdated(config, tls, &peer_replies, own).await?;
        Ok(None)
    }

    /// Returns all other known members, from `state` and from `self.members`, except for removed ones.
    ///
    /// A member that has just joined needs both sources, because its state is still behind.
    pub fn peers<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a pb::Member> {
        let is_known = |id| state.members.contains_key(id) || state.members_removed.contains(id);
        let not_yet_known = self.members.iter().filter(move |member| !is_known(&member.id));
        not_yet_known.chain(state.members.values()).filter(|member| member.id != self.identity.member_id)
    }

    /// The cluster's founders, with their first peer URLs. The list is empty if this member joined later, since it has
    /// never seen those URLs.
    pub(super) fn known_founders(&self) -> Vec<pb::Member> {
        let is_founder = self.identity.voters.contains(&self.identity.member_id);
        if is_founder { self.members.clone() } else { Vec::new() }
    }

    /// The other first members.
    pub fn others(&self) -> impl Iterator<Item = &pb::Member> {
        self.members.iter().filter(|member| member.id != self.identity.member_id)
    }

    /// Asks each of the other first members once what runs at its peer URLs.
    async fn survey_others(&self, config: &Config, tls: Option<&Tls>) -> Vec<peer_probe::Reply> {
        let targets: Vec<_> = self.others().map(|other| (other, peer_probe::listed_urls(other))).collect();
        peer_probe::survey(targets, config, tls).await
    }
}

/// Logs etcd's message for a removed member. Start scripts look for it, and then add the member again.
pub(crate) fn log_removal() {
    tracing::warn!(error = "the member has been permanently removed from the cluster", "server error");
}

fn url_texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

/// The value that a flag has if it is not set.
fn flag_default(name: &str) -> &'static str {
    crate::config::table::find(name).map_or("", |flag| flag.default)
}

#[cfg(test)]
mod tests;
