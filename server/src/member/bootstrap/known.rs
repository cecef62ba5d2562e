//! Refuses to found a cluster that exists already.
//!
//! A member that lost its data directory could vote again in terms in which it has voted, and help to elect a leader
//! that lacks entries which it acknowledged. Members that were meant to join could found a second cluster. So a founder
//! without data asks the other founders whether they know it, and takes part only after all have answered. A majority
//! is not enough: the one that is silent may hold the only copy of the data. If all copies are lost, the cluster's
//! backups still show that it existed.
//!
//! etcd's counterpart is `isMemberBootstrapped` in `server/etcdserver/api/membership/cluster_util.go`.

use super::notes::Note;
use super::{Bootstrap, RETRY_INTERVAL, WARNING_INTERVAL, advice, moved};
use crate::backup;
use crate::config::Config;
use crate::limits::INCOMING_PEER_WAIT;
use crate::member::peer_info::{ClusterInfo, Known};
use crate::member::peer_probe::{self, Found, Reply};
use crate::member::settings;
use crate::peer::hello::CallingPeer;
use crate::storage::recovery;
use crate::tls::Tls;
use anyhow::{Result, anyhow, bail};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// What the other founders have said.
#[derive(Default)]
struct Answers {
    /// Those that have no objection to this start.
    founders: BTreeSet<u64>,
    /// Whether one of them belongs to a cluster that has begun, and waits for this founder.
    has_begun: bool,
}

impl Bootstrap {
    /// Waits for confirmation that the cluster which this member is about to found does not exist yet.
    ///
    /// `incoming_peer` returns a member that has tried to connect to this process, if there is one.
    ///
    /// Call it before opening a member that has no data, or whose directory contains `Note::Unconfirmed`. The process
    /// must already serve its peer URLs, because the founders of a new cluster all ask each other.
    ///
    /// # Errors
    ///
    /// The cluster exists. The message says what to do.
    pub async fn refuse_known(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        backups: Option<&Arc<backup::Setup>>,
        incoming_peer: impl Fn() -> Option<CallingPeer>,
    ) -> Result<()> {
        match self.confirm_new(config, tls, backups, incoming_peer).await {
            Ok(()) => Note::Unconfirmed.remove(&config.data_dir),
            Err(refusal) if Note::Unconfirmed.is_in(&config.data_dir)? => bail!(
                "{refusal:#}. Data directory {} and any --wal-dir hold only the flags of a first start that never took \
                 part: empty them before the next start",
                config.data_dir.display()
            ),
            Err(refusal) => Err(refusal),
        }
    }

    /// Creates the data directory of a founder that is still waiting, and marks it as unconfirmed. This preserves the
    /// flags of the first start, because deployment tools may restart the member with different flags.
    fn store_unconfirmed(&self, config: &Config) -> Result<()> {
        if recovery::is_blank(&config.data_dir)? {
            let _opened = recovery::open(&settings(config, self)?)?;
            Note::Unconfirmed.write(&config.data_dir, "it is not confirmed that this member is new")?;
        }
        Ok(())
    }

    /// Waits until the backups are listed and all other founders have answered, and none of them knows this member.
    async fn confirm_new(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        backups: Option<&Arc<backup::Setup>>,
        incoming_peer: impl Fn() -> Option<CallingPeer>,
    ) -> Result<()> {
        // The flags name no peer to ask, but the cluster may have gained members since it was founded. Such members
        // would keep calling this address, so wait a moment for a call. The default URL or disabled fsyncs suggest a
        // test, which skips the wait.
        let is_alone = self.members.len() == 1;
        if is_alone && moved::advertised(config).is_some() && !config.unsafe_no_fsync {
            sleep(INCOMING_PEER_WAIT).await;
        }

        let mut has_backups = Err(anyhow!("not listed yet"));
        let mut answers = Answers::default();
        let mut warned_at = Instant::now();
        loop {
            // The other founders may begin at any time, and then make backups. Only answers that are newer than the
            // list tell such backups from those of an earlier cluster.
            if has_backups.is_err() {
                has_backups = self.has_backups(backups).await;
                answers = Answers::default();
            }
            let mut replies = self.survey_others(config, tls).await;
            self.take_answers(config, &replies, &mut answers).await?;

            // The founders may all be gone, while their cluster lives on in members that were added later.
            let is_later_member = |caller: &CallingPeer| {
                caller.cluster == self.identity.cluster_id && !self.identity.voters.contains(&caller.member.0)
            };
            refuse_if_called(config, incoming_peer().filter(|caller| is_alone || is_later_member(caller)))?;

            replies.retain(|reply| !answers.founders.contains(&reply.id) && !reply.is_assumed_lost(config));
            let waits_for = match &has_backups {
                _ if !replies.is_empty() => format!(
                    "an answer of every member of --initial-cluster, since one of them may hold the data that this \
                     member lacks. Only if you know that these have none, start with {}",
                    peer_probe::override_flag(config, &replies)
                ),
                _ if answers.has_begun => return Ok(()),
                Ok(false) => return Ok(()),
                Ok(true) => bail!(advice::restore_backups(config, self.identity.cluster_id)),
                Err(error) => format!("--backup-to, which may hold the data that this member lacks: {error:#}"),
            };

            if warned_at.elapsed() >= WARNING_INTERVAL {
                warned_at = Instant::now();
                self.store_unconfirmed(config)?;
                let replies = peer_probe::describe(&replies);
                tracing::warn!(members = self.members.len(), waits_for, replies, "clients are not served yet");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Whether the target of `--backup-to` has backups of a cluster with this id.
    async fn has_backups(&self, backups: Option<&Arc<backup::Setup>>) -> Result<bool> {
        let Some(backups) = backups.cloned() else { return Ok(false) };
        let cluster_id = self.identity.cluster_id;

        // The runtime would wait for a blocking task of its own when it ends, and a target can hang.
        let (sender, found) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().spawn(move || sender.send(backups.has_cluster(cluster_id)))?;
        found.await?
    }

    /// Adds the founders that have no objection to this start to `answers`. Fails at the first objection.
    async fn take_answers(&self, config: &Config, replies: &[Reply], answers: &mut Answers) -> Result<()> {
        for reply in replies {
            match &reply.found {
                Found::Loading | Found::Failed(_) => continue,
                Found::Etcd => bail!(advice::beside_etcd(config, &reply.url)),
                Found::Blank => {}
                Found::Member(info) if is_from_abandoned_cluster(config, info, self.identity.cluster_id) => {}
                Found::Member(info) => {
                    self.check_against(config, reply, info).await?;
                    answers.has_begun |= !info.members.is_empty();
                }
            }
            answers.founders.insert(reply.id);
        }
        Ok(())
    }

    /// Refuses the start unless `info` describes a cluster that has no members yet, or that waits for this founder.
    async fn check_against(&self, config: &Config, reply: &Reply, info: &ClusterInfo) -> Result<()> {
        if info.members.is_empty() {
            return Ok(());
        }

        let own = self.identity.member_id;
        let cluster = info.cluster_id;
        let url = &reply.url;

        let is_own_cluster = cluster == self.identity.cluster_id;
        let by_id = info.members.iter().find(|member| is_own_cluster && member.id == own);
        let listed = match by_id {
            Some(known) => Some(known),
            None => info.member_at(&config.advertise_peer_urls).await,
        };

        match listed {
            // An initial member's id is a hash of its URLs and the token, so another id means another token.
            Some(known) if known.has_taken_part() && known.id != own && info.founders.contains(&known.id) => {
                bail!(advice::other_token(config, info, known.id, url))
            }
            Some(known) if known.has_taken_part() => bail!(
                "member {:x} has already been bootstrapped: its cluster knows it, but its data directory is empty. It \
                 may have voted for and acknowledged what it does not know any more. {}",
                known.id,
                advice::replace(config, known.id)
            ),
            // The cluster waits for the first start of this founder.
            Some(_) if by_id.is_some() => Ok(()),
            Some(known) => bail!(
                "cluster {cluster:x} at {url} exists already, and expects this machine as member {:x}; these flags \
                 would found another cluster: start this member with --initial-cluster-state=existing. If that cluster \
                 was just restored and has no leader yet, restore the same snapshot for this member instead",
                known.id
            ),
            None => bail!(
                "cluster {cluster:x} at {url} exists already, and does not list this member; these flags would found \
                 another cluster beside it. To join it, {}",
                advice::add(config)
            ),
        }
    }
}

/// Whether the reply `info` can be ignored: its sender is not in the cluster `own`, and `--assume-lost` names the
/// sender.
fn is_from_abandoned_cluster(config: &Config, info: &ClusterInfo, own: u64) -> bool {
    let is_named =
        |member: &Known| peer_probe::is_assumed_lost(config, member.id) || config.assumed_lost.contains(&member.name);
    info.cluster_id != own && info.members.iter().any(|member| member.id == info.member_id && is_named(member))
}

/// Refuses to found a cluster if a member of an existing cluster, the `caller`, expects one of its peers at this
/// address.
fn refuse_if_called(config: &Config, caller: Option<CallingPeer>) -> Result<()> {
    match caller {
        Some(CallingPeer { cluster, member, .. }) if !peer_probe::is_assumed_lost(config, member.0) => bail!(
            "member {member} of cluster {cluster:x} expects a member at this address, but data directory {} is empty, \
             and these flags would found another cluster. If --data-dir is wrong or its volume is not mounted, correct \
             that. Otherwise run `mechictl member replace {}` against that cluster, and start this member with the \
             initial cluster and its state as that command prints them. To found a new cluster here all the same, stop \
             that cluster, or name the ids of its members in --assume-lost",
            config.data_dir.display(),
            config.name
        ),
        _ => Ok(()),
    }
}
