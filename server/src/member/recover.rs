//! Begins a new cluster with the data of one member, after a majority of the old one was lost for good.
//!
//! The member's log gets one more entry, and counts as committed up to there. Entries behind its commit index may be
//! acknowledged writes, so they are kept.

use crate::backup::RESTORE_BUMP;
use crate::config::Config;
use crate::limits::KNOWN_CONNECT_TIMEOUT;
use crate::member::bootstrap::{Bootstrap, ask};
use crate::member::cluster::PATH;
use crate::member::{identity, settings};
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{self, Opened, founders};
use crate::tls::{Sides, Tls};
use anyhow::{Context, Result, ensure};
use mechi_core::command;
use mechi_core::effect::{Entry, EntryKind, HardState};
use mechi_core::feature;
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::record::Record;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Batch, ClusterReset, Command, FeatureLevel, command::Request};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A stopped member's data directory.
pub struct Stopped {
    identity: Identity,
    opened: Opened,
}

/// How far a member's log reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The term of the last entry.
    pub term: Term,
    /// The last entry.
    pub last: Index,
    /// The last entry that is known to be committed.
    pub committed: Index,
}

impl Stopped {
    /// Opens the directory; no member can use it meanwhile.
    ///
    /// - Errors: it is in use, damaged, or holds no member.
    pub fn open(config: &Config, bootstrap: &Bootstrap) -> Result<Self> {
        let opened = recovery::open(&settings(config, bootstrap)?)?;
        ensure!(
            !opened.state.members.is_empty(),
            "data directory {} holds no cluster's data",
            config.data_dir.display()
        );
        Ok(Self { identity: bootstrap.identity.clone(), opened })
    }

    /// How far its log reaches.
    pub fn reach(&self) -> Reach {
        let (committed, term) = self.opened.applied;
        let last = self.opened.tail.entries.last().map_or((committed, term), |entry| (entry.index, entry.term));
        Reach { term: last.1, last: last.0, committed }
    }

    /// The members of its cluster, without this one.
    pub fn others(&self) -> Vec<pb::Member> {
        let others = self.opened.state.listed().filter(|member| member.id != self.identity.member_id);
        others.cloned().collect()
    }

    /// Whether this member is already a quorum by itself.
    pub fn is_alone(&self) -> bool {
        self.opened.state.conf.decides_alone(MemberId(self.identity.member_id))
    }

    /// Whether the members that answer are a quorum together with this one: then nothing is lost, and the cluster goes on
    /// once this member is started.
    pub async fn would_have_quorum(&self, tls: Option<&Arc<Tls>>) -> Result<bool> {
        let mut asked = JoinSet::new();
        for member in self.others() {
            let tls = tls.cloned();
            asked.spawn(async move {
                for url in &member.peer_ur_ls {
                    let asked = timeout(KNOWN_CONNECT_TIMEOUT * 2, ask::once(url, tls.as_deref(), PATH)).await;
                    if matches!(asked, Ok(Ok(_))) {
                        return Some(MemberId(member.id));
                    }
                }
                None
            });
        }
        let mut running = BTreeSet::from([MemberId(self.identity.member_id)]);
        while let Some(answer) = asked.join_next().await {
            running.extend(answer.context("ask the other members")?);
        }
        Ok(self.opened.state.conf.has_quorum(|member| running.contains(&member)))
    }

    /// Makes this member the only one of a new cluster. Returns the cluster's id.
    ///
    /// An interrupted call can be repeated: the directory belongs to the new cluster first, and then gets its entry.
    pub fn begin_anew(self, bump_revision: i64) -> Result<u64> {
        let reach = self.reach();
        let Self { identity: old, opened } = self;
        let Opened { disk, mut wal, state, boot, tail, locks, .. } = opened;
        let member = old.member_id;
        let last = i64::try_from(reach.last).unwrap_or(i64::MAX);
        let cluster_id = identity::imported_cluster_id(old.cluster_id, last, state.chain_digest);
        let own = state.members.get(&member).cloned().unwrap_or_default();
        founders::store(&disk, cluster_id, &[own])?;
        Identity { cluster_id, voters: vec![member], ..old }.store(&disk)?;

        let raise = Request::FeatureLevel(FeatureLevel { level: feature::LEVEL });
        let reset = Request::ClusterReset(ClusterReset { cluster_id, member_id: member, bump_revision });
        let commands =
            [raise, reset].map(|request| Command { internal: true, request: Some(request), ..Command::default() });
        let batch = Batch { member, boot, number: 1, commands: commands.into(), ..Batch::default() };
        let term = tail.hard_state.term.max(reach.term) + 1;
        let entry = Entry { index: reach.last + 1, term, kind: EntryKind::Normal, data: command::encode(&batch) };
        let hard_state = HardState { term, vote: 0, commit: entry.index };
        wal.append(&[Record::Entry(entry), Record::HardState(hard_state)])?;
        wal.sync()?;
        wal.mark()?;
        drop(locks);
        Ok(cluster_id)
    }
}

/// Does what `--force-new-cluster` asks for, unless this member is alone already or the others run. Returns how the member
/// starts then.
pub async fn forced(config: &Config, bootstrap: Bootstrap, tls: &Sides) -> Result<Bootstrap> {
    if recovery::is_blank(&config.data_dir)? {
        return Ok(bootstrap);
    }
    let stopped = Stopped::open(config, &bootstrap)?;
    if stopped.is_alone() {
        return Ok(bootstrap);
    }
    if stopped.would_have_quorum(tls.peers.as_ref()).await? {
        tracing::warn!("--force-new-cluster is ignored: with the members that run, this one is part of a majority");
        return Ok(bootstrap);
    }
    let cluster = stopped.begin_anew(RESTORE_BUMP)?;
    tracing::warn!(cluster = format!("{cluster:x}"), "--force-new-cluster: began a new cluster with this member alone");
    Bootstrap::find(config, tls.peers.as_deref()).await
}
