//! `--auto-join`: a member without data either founds its cluster, or asks the running cluster to add it.
//!
//! With this flag, every member has the same flags at every start, so the flags cannot say whether the cluster exists.
//! The member therefore surveys the others until one of two things happens:
//!
//! - A running cluster with a leader adds it. If that cluster knows an earlier member at the same URLs, it removes the
//!   earlier member first, so a member that has lost its data never returns under its old id.
//! - Every member of `--initial-cluster` is about to found the same cluster. A majority is not enough: the member that
//!   does not respond may hold the only copy of the data.
//!
//! A removed member deletes its data only after its cluster has added it again.

use super::notes::Note;
use super::{Bootstrap, WARNING_INTERVAL, join, url_texts};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::JOIN_TIMEOUT;
use crate::member::handle::MemberHandle;
use crate::member::peer_client;
use crate::member::peer_probe::{Found, Reply};
use crate::peer::Transport;
use crate::storage::disk::RealDisk;
use crate::storage::recovery;
use crate::tls::Tls;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::auth::Caller;
use mechi_core::disk::Disk;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::types::MemberId;
use mechi_proto::mechipb::command::Request;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The path on a peer URL that adds a member. The request is the list of its peer URLs, in JSON.
pub const ENROLL_PATH: &str = "/mechi/enroll";

/// The path on a peer URL at which a waiting member names the id of the cluster that it would found.
pub const FOUNDING_PATH: &str = "/mechi/founding";

/// The name of a removed member's folder while it is being deleted.
const DISCARDED: &str = "discarded";

/// Time between two surveys of the other members.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// A member whose data directory is empty, or is that of a removed member.
#[derive(Debug)]
pub struct Newcomer<'a> {
    config: &'a Config,
    /// The cluster that the flags describe.
    planned: Bootstrap,
    /// The id of the cluster from which the member was removed; `None` if the directory is empty.
    removed_from: Option<u64>,
}

impl<'a> Newcomer<'a> {
    /// Checks whether this member is a newcomer. Returns `None` if `--auto-join` is off, or if the directory is left to
    /// the normal start, which opens, repairs or refuses it.
    ///
    /// # Errors
    ///
    /// `--initial-cluster` is invalid, or the directory cannot be read.
    pub fn find(config: &'a Config) -> Result<Option<Self>> {
        if !config.auto_join {
            return Ok(None);
        }

        let removed_from = match recovery::owner(&config.data_dir) {
            Ok(None) => None,
            // With `--wal-dir` the data is in two folders, which cannot be discarded atomically.
            Ok(Some(old)) if config.wal_dir.is_none() && Note::Removed.is_in(&config.data_dir)? => Some(old.cluster_id),
            Ok(Some(_)) | Err(_) => return Ok(None),
        };
        Ok(Some(Self { config, planned: Bootstrap::from_flags(config)?, removed_from }))
    }

    /// The id of the cluster that this member would found; `None` if it only joins.
    pub fn cluster_to_found(&self) -> Option<u64> {
        let may_found = !self.config.joins && self.removed_from.is_none();
        may_found.then_some(self.planned.identity.cluster_id)
    }

    /// Waits until a cluster expects this member, or all members agree to found one. Returns the configuration with
    /// which the member then starts.
    ///
    /// The caller must serve [`Newcomer::cluster_to_found`] at [`FOUNDING_PATH`] meanwhile.
    ///
    /// # Errors
    ///
    /// A removed member's directory cannot be deleted.
    pub async fn wait(&self, tls: Option<&Tls>) -> Result<Config> {
        let config = self.config;
        let transport = Transport::brief(config, tls);
        let mut warned_at = Instant::now();

        // An earlier start may have crashed before it had deleted the whole discarded folder.
        self.delete_discarded();
        if self.planned.others().next().is_none() {
            return Ok(config.clone());
        }

        loop {
            let replies = self.planned.survey_others(config, tls).await;
            let cluster_id = join::newest(config, &replies).await.map(|newest| newest.info.cluster_id);
            let mut obstacles = Vec::new();

            // If the cluster runs, any of its members that knows a leader can add this one.
            for reply in &replies {
                let can_add = reply.info().is_some_and(|info| info.has_leader && Some(info.cluster_id) == cluster_id);
                if !can_add {
                    continue;
                }
                // The member was removed from a different cluster than the running one, so its directory may hold
                // writes that the running cluster lacks. Keep the data, and let the normal start refuse it.
                if self.removed_from.is_some() && self.removed_from != cluster_id {
                    return Ok(config.clone());
                }

                match self.enroll(&reply.url, transport).await {
                    Ok(()) => {
                        self.discard()?;
                        return Ok(Config { joins: true, ..config.clone() });
                    }
                    Err(error) => obstacles.push(format!("{}: {error:#}", reply.url)),
                }
            }

            // No obstacle so far means that no member was asked, because none knows a leader. The cluster may then be
            // founded, if all members agree.
            if obstacles.is_empty() {
                obstacles = self.obstacles_to_founding(&replies, transport).await;
                if obstacles.is_empty() && self.cluster_to_found().is_some() {
                    return Ok(config.clone());
                }
            }

            if warned_at.elapsed() >= WARNING_INTERVAL {
                warned_at = Instant::now();
                let waits_for = "a cluster with a quorum to add this member, or all members of --initial-cluster to be \
                                 without data and to have the same flags. After the loss of a majority, see `mechi \
                                 recover --help`";
                tracing::warn!(waits_for, replies = obstacles.join("; "), "clients are not served yet");
            }
            sleep(SURVEY_INTERVAL).await;
        }
    }

    /// Describes each reply whose sender is not about to found the same cluster as this member.
    async fn obstacles_to_founding(&self, replies: &[Reply], transport: Transport<'_>) -> Vec<String> {
        let mut obstacles = Vec::new();
        for reply in replies {
            if !self.is_cofounder(reply, transport).await {
                obstacles.push(reply.to_string());
            }
        }
        obstacles
    }

    /// Whether the member that has replied is about to found the same cluster as this one, or has begun to.
    async fn is_cofounder(&self, reply: &Reply, transport: Transport<'_>) -> bool {
        let its_cluster_id = match &reply.found {
            Found::Blank => peer_client::json(&reply.url, transport, FOUNDING_PATH).await,
            Found::Member(info) if info.members.is_empty() => Some(info.cluster_id),
            _ => None,
        };
        its_cluster_id.is_some() && its_cluster_id == self.cluster_to_found()
    }

    /// Asks the member at `url` to add this one to its cluster.
    async fn enroll(&self, url: &Url, transport: Transport<'_>) -> Result<()> {
        let request = serde_json::to_string(&url_texts(&self.config.advertise_peer_urls))?;
        let exchange = async {
            let stream = transport.dial(url, b"http/1.1").await?;
            peer_client::exchange(stream, ENROLL_PATH, &request).await
        };
        let response =
            timeout(JOIN_TIMEOUT, exchange).await.with_context(|| format!("no response within {JOIN_TIMEOUT:?}"))??;

        match response {
            (200, _) => Ok(()),
            (404, _) => bail!("that member runs without --auto-join"),
            (_, reason) => bail!("{}", String::from_utf8_lossy(&reason)),
        }
    }

    /// Deletes a removed member's data. The rename makes that atomic: no crash leaves a part of a member.
    fn discard(&self) -> Result<()> {
        if self.removed_from.is_none() {
            return Ok(());
        }

        let folder = &self.config.data_dir;
        let disk = RealDisk::new(folder);
        let _lock = disk.lock(recovery::LOCK)?;
        std::fs::rename(folder.join("member"), folder.join(DISCARDED))
            .and_then(|()| disk.sync_dir(""))
            .with_context(|| format!("rename member/ in {}", folder.display()))?;
        tracing::warn!("this member was removed, and its cluster has added it again: its former data is deleted");

        self.delete_discarded();
        Ok(())
    }

    /// Deletes the discarded folder, but keeps the files in it that Mechi has not made.
    fn delete_discarded(&self) {
        let data_dir = &self.config.data_dir;
        recovery::folder::return_foreign(Folder::Member, &data_dir.join(DISCARDED), &data_dir.join("member"));
        own_files::remove(&RealDisk::new(data_dir), Folder::Data, "", DISCARDED);
    }
}

impl MemberHandle {
    /// Adds a new member at `peer_urls`, for a process without data. If a member at these URLs has taken part before,
    /// it is removed first, because the process has forgotten that member's votes. Repeating the call changes nothing.
    ///
    /// # Errors
    ///
    /// The member at these URLs still responds, or the removal or the addition fails.
    pub async fn enroll(&self, peer_urls: Vec<String>) -> Result<()> {
        let is_learner = false;
        let add = self.new_member(peer_urls.clone(), is_learner)?;
        let urls: Vec<Url> = peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
        let peer_urls = peer_urls.join(",");

        self.linearize().await?;
        let info = self.cluster_info();
        if let Some(old) = info.member_at(&urls).await {
            // The cluster expects a new member there already.
            if !old.has_taken_part() {
                return Ok(());
            }

            let is_running = old.id == info.member_id
                || timeout(self.0.election_timeout, self.0.peers.responds(MemberId(old.id))).await.is_ok();
            ensure!(!is_running, "member {:x} runs at {peer_urls}", old.id);

            self.remove_member(&Caller::Member, old.id).await?;
            tracing::warn!(member = format!("{:x}", old.id), peer_urls, "removed a member that has lost its data");
        }

        self.propose(&Caller::Member, Request::MemberAdd(add)).await?;
        tracing::info!(peer_urls, "added a member with --auto-join");
        Ok(())
    }
}
