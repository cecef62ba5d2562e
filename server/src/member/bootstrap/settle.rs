//! The last step of a start: raft runs, and the member waits until it can serve clients.
//!
//! The leader of a new cluster proposes the first member list. Each member then publishes its name and URLs through the
//! log. These proposals are safe to repeat, so a failed one is sent again. Finally the member waits for a *read point*:
//! it gets a read index from the leader, and applies the log up to there.

use super::{Bootstrap, RETRY_INTERVAL, WARNING_INTERVAL, moved, url_texts};
use crate::config::{CLUSTER_VERSION, Config};
use crate::member::handle::MemberHandle;
use anyhow::{Result, bail};
use mechi_core::auth::Caller;
use mechi_core::effect::RoleKind;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{ClusterInit, MemberPublish};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Time between two checks whether the cluster knows its members.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Bootstrap {
    /// Waits until the cluster knows this member's name and URLs, and this member has reached a read point. Its reads
    /// then see every write that was acknowledged before its start.
    ///
    /// Without a quorum it keeps waiting, and logs a warning from time to time.
    ///
    /// # Errors
    ///
    /// The member was stopped, or its peer URLs cannot be read from or written to the data directory.
    pub async fn settle(&self, handle: &MemberHandle, config: &Config) -> Result<()> {
        let ready = self.become_ready(handle, config);
        tokio::pin!(ready);

        loop {
            tokio::select! {
                result = &mut ready => return result,
                () = sleep(WARNING_INTERVAL) => self.warn_not_ready(handle),
            }
        }
    }

    fn warn_not_ready(&self, handle: &MemberHandle) {
        let leader = handle.driver().role().leader.map(|leader| leader.to_string());
        let waits_for = if leader.is_none() {
            "a quorum to elect a leader"
        } else if handle.members().is_empty() {
            "the cluster's first entries"
        } else {
            "a read point: what was acknowledged before this start"
        };
        tracing::warn!(leader, members = self.members.len(), waits_for, "clients are not served yet");
    }

    async fn become_ready(&self, handle: &MemberHandle, config: &Config) -> Result<()> {
        self.wait_for_members(handle).await?;
        self.publish(handle, config).await?;

        // Once a new member reports that it is ready, an operator will rely on its vote. So wait a little for its
        // promotion.
        let _ = timeout(config.election_timeout * 2, handle.wait_until_voter(self.identity.member_id)).await;

        // etcd's test suites wait for these two lines.
        tracing::info!(cluster_version = CLUSTER_VERSION, "enabled capabilities for version");
        tracing::info!(name = config.name, "published local member to cluster through raft");

        wait_for_read_point(handle).await
    }

    /// Waits until the replicated state contains the member list, and proposes the list if this member leads.
    ///
    /// It is harmless if several leaders propose the list, because only the first such entry has an effect.
    async fn wait_for_members(&self, handle: &MemberHandle) -> Result<()> {
        let mut roles = handle.driver().role_changes();
        while handle.members().is_empty() {
            let role = *roles.borrow_and_update();
            if role.kind == RoleKind::Leader && role.settled {
                let init = ClusterInit { cluster_id: self.identity.cluster_id, members: self.members.clone() };
                propose_once(handle, Request::ClusterInit(init)).await?;
            }

            let has_driver_ended = matches!(timeout(POLL_INTERVAL, roles.changed()).await, Ok(Err(_)));
            if has_driver_ended {
                bail!(Error::Stopped);
            }
        }
        Ok(())
    }

    /// Makes this member's name and URLs known to the cluster.
    async fn publish(&self, handle: &MemberHandle, config: &Config) -> Result<()> {
        let own_id = self.identity.member_id;
        let listed = handle.members().into_iter().find(|member| member.id == own_id);
        let new_peer_urls = match listed {
            Some(listed) => self.new_urls(config, &listed.peer_ur_ls)?,
            None => None,
        };

        // The member publishes even if nothing has changed. The cluster then knows of this start, and refuses an older
        // copy of the directory.
        let client_urls = url_texts(&config.advertise_client_urls);
        let publish = MemberPublish { member_id: own_id, name: config.name.clone(), client_urls };
        while !propose_once(handle, Request::MemberPublish(publish.clone())).await? {
            sleep(RETRY_INTERVAL).await;
        }

        // Record the peer URLs only if the cluster has accepted them. Otherwise the next start must publish them again.
        let is_up_to_date = match new_peer_urls {
            Some(urls) => self.publish_peer_urls(handle, config, urls).await?,
            None => true,
        };
        if is_up_to_date {
            moved::record_advertised(config)?;
        }
        Ok(())
    }

    /// Proposes this member's new peer URLs for two election timeouts at most. Returns whether they were applied.
    async fn publish_peer_urls(&self, handle: &MemberHandle, config: &Config, urls: Vec<String>) -> Result<bool> {
        tracing::info!(urls = urls.join(","), "this member has new peer URLs, and publishes them");
        let update = Request::MemberUpdate(pb::MemberUpdateRequest { id: self.identity.member_id, peer_ur_ls: urls });

        // Right after an upgrade, an attempt may fail because the leader has yet to raise the feature level.
        let deadline = Instant::now() + config.election_timeout * 2;
        while !propose_once(handle, update.clone()).await? {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(true)
    }
}

async fn wait_for_read_point(handle: &MemberHandle) -> Result<()> {
    loop {
        match handle.driver().read().await {
            Ok(_) => return Ok(()),
            Err(Error::Stopped) => bail!(Error::Stopped),
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Proposes `request`, and returns whether it was applied. Only a stopped member is an error.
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
