//! Repairs a member from its peers when its own files are too damaged to start from.
//!
//! Such a member may have forgotten its votes and the entries that it has acknowledged, so it takes no part in raft
//! until the repair is complete. [`mechi_core::recovery::repair`] explains when it may take part again. The steps are:
//!
//! 1. The member finds a *donor*: another member of its cluster that knows a leader.
//! 2. The donor commits a *barrier*, an entry that shows that the others have a majority without this member.
//! 3. The member fetches a snapshot that covers the barrier.
//! 4. Only then are the damaged files moved aside, so a repair that fails earlier leaves them for an export.

pub mod donor;

use super::bootstrap::Bootstrap;
use super::bootstrap::notes::Note;
use super::peer_info::ClusterInfo;
use super::peer_probe::{self, Reply};
use super::{peer_client, settings};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::{INCOMING_PEER_WAIT, REPAIR_ATTEMPTS_MAX, REPAIR_MAJORITY_WAIT_MAX, REPAIR_SNAPSHOT_WAIT_MAX};
use crate::peer::hello::CallingPeer;
use crate::peer::{Peers, PeersConfig, Timeouts, Transport, peers};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::free_space::{free_ballast, free_spare};
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::replace::{self, DAMAGED_DIR, Remains};
use crate::storage::recovery::{self, RECEIVED_DIR, folder};
use crate::storage::space;
use crate::telemetry::metrics::Metrics;
use crate::tls::Tls;
use anyhow::{Context, Result, anyhow, bail, ensure};
use donor::{Donation, Request};
use mechi_core::types::{Index, MemberId, Term};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipeerpb::SnapshotOffer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, interval_at, sleep, timeout};

/// Time between two requests while the member waits for a majority or for the snapshot.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two log lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// One repair.
pub struct Repair<'a, F> {
    /// The member's configuration.
    pub config: &'a Config,
    /// TLS between members.
    pub tls: Option<Arc<Tls>>,
    /// Where traffic is counted.
    pub metrics: &'a Metrics,
    /// Returns the peer that most recently tried to connect to this process.
    pub incoming_peer: F,
}

/// A member that has committed a barrier.
struct Donor {
    reply: Reply,
    info: ClusterInfo,
    /// The request that asks it for a snapshot; it names the barrier.
    request: Request,
}

impl<F: Fn() -> Option<CallingPeer>> Repair<'_, F> {
    /// Replaces the damaged files, and opens the directory once to check the result.
    ///
    /// # Errors
    ///
    /// The others cannot repair this member. The message says why.
    pub async fn run(&self) -> Result<()> {
        let Config { data_dir, wal_dir, .. } = self.config;
        ensure!(!Note::Removed.is_in(data_dir)?, "it was removed from its cluster");
        let is_recovery_pending = self.config.forces_new_cluster && !Note::Forced.is_in(data_dir)?;
        ensure!(!is_recovery_pending, "--force-new-cluster is given");

        let disk = RealDisk::new(data_dir).with_wal_dir(wal_dir.clone());
        let (remains, locks) = replace::examine(&disk)?;
        let (donor, snapshot) = self.fetch_from_any_donor(&disk, &remains).await?;

        // If the identity file is lost too, rebuild the identity from the donor's response.
        let identity = remains.identity.unwrap_or(Identity {
            cluster_id: donor.request.cluster_id,
            member_id: donor.request.member_id,
            token: self.config.cluster_token.clone(),
            voters: donor.info.founders,
        });
        let bootstrap = Bootstrap { identity, members: donor.info.members.into_iter().map(Into::into).collect() };
        let settings = settings(self.config, &bootstrap)?;

        let (index, _) = snapshot;
        let aside = disk.resolve(DAMAGED_DIR);
        let install = move || {
            replace::install(&disk, &settings, snapshot).context("replace the damaged files")?;
            drop(locks);
            recovery::open(&settings).map(drop)
        };
        tokio::task::spawn_blocking(install).await??;

        tracing::warn!(index, aside = %aside.display(), "repaired this member from its peers: check the disk");
        Ok(())
    }

    /// Fetches a snapshot. After a failure it begins again with a new barrier, perhaps from another donor.
    async fn fetch_from_any_donor(&self, disk: &RealDisk, remains: &Remains) -> Result<(Donor, (Index, Term))> {
        let mut attempts = 0;
        loop {
            let donor = self.find_donor(remains).await?;
            attempts += 1;
            match self.fetch(disk, &donor).await {
                Ok(snapshot) => return Ok((donor, snapshot)),
                Err(error) if attempts >= REPAIR_ATTEMPTS_MAX => return Err(error),
                Err(error) => tracing::warn!(why = format!("{error:#}"), "the repair begins again"),
            }
        }
    }

    /// Asks the peers in rounds, until one of them commits a barrier.
    async fn find_donor(&self, remains: &Remains) -> Result<Donor> {
        let cluster_id = remains.cluster_id.context("no intact file says which cluster this member belongs to")?;
        let began = Instant::now();
        let patience = REPAIR_MAJORITY_WAIT_MAX + self.config.election_timeout * 2;

        loop {
            let peers = self.peers(remains, cluster_id);
            let targets = peers.iter().map(|member| (member, peer_probe::listed_urls(member)));
            let replies = peer_probe::survey(targets, self.config, self.tls.as_deref()).await;

            let are_files_foreign = are_all_of_another_cluster(remains, cluster_id, &replies);
            let mut failures = Vec::new();
            for reply in replies {
                let Some(info) = reply.info().filter(|info| info.has_leader).cloned() else {
                    failures.push(reply.to_string());
                    continue;
                };
                match self.ask_for_barrier(remains, cluster_id, &reply, &info).await {
                    Ok(request) => return Ok(Donor { reply, info, request }),
                    Err(error) => failures.push(format!("{} at {}: {error:#}", reply.label(), reply.url)),
                }
            }

            // Even if no file or flag names a peer, a running peer would call this member within `INCOMING_PEER_WAIT`.
            // So wait that long before giving up.
            ensure!(!peers.is_empty() || began.elapsed() < INCOMING_PEER_WAIT, "it knows no other member");
            if began.elapsed() < patience {
                sleep(RETRY_INTERVAL).await;
                continue;
            }

            let failures = failures.join("; ");
            if are_files_foreign {
                bail!("this directory has files of another cluster than theirs ({failures})");
            }
            bail!(
                "they have no healthy majority ({failures}). If they can have one, start them and then this member, \
                 which repairs itself"
            );
        }
    }

    /// Lists the possible donors: the other members in the flags, those in the intact files, and the last peer that has
    /// called.
    fn peers(&self, remains: &Remains, cluster_id: u64) -> Vec<pb::Member> {
        let mut peers = Vec::new();
        for (name, urls) in self.config.initial_cluster.iter().flatten() {
            if *name != self.config.name {
                peers.push(pb::Member { name: name.clone(), peer_ur_ls: url_texts(urls), ..Default::default() });
            }
        }

        let own_id = remains.identity.as_ref().map(|identity| identity.member_id);
        peers.extend(remains.members.iter().filter(|member| Some(member.id) != own_id).cloned());

        if let Some(caller) = (self.incoming_peer)()
            && caller.cluster == cluster_id
        {
            peers.push(pb::Member { id: caller.member.0, peer_ur_ls: url_texts(&caller.urls), ..Default::default() });
        }

        // Each URL is asked once, and this member's own URLs are not asked.
        let mut seen = url_texts(&self.config.advertise_peer_urls);
        for peer in &mut peers {
            peer.peer_ur_ls.retain(|url| !seen.contains(url));
            seen.extend_from_slice(&peer.peer_ur_ls);
        }
        peers.retain(|peer| !peer.peer_ur_ls.is_empty());
        peers
    }

    /// Checks that the sender of `reply` belongs to the same cluster as the damaged files, and asks it to commit a
    /// barrier.
    async fn ask_for_barrier(
        &self,
        remains: &Remains,
        cluster_id: u64,
        reply: &Reply,
        info: &ClusterInfo,
    ) -> Result<Request> {
        check_same_cluster(remains, cluster_id, info)?;

        let listed_id = info.member_at(&self.config.advertise_peer_urls).await.map(|member| member.id);
        let stored_id = remains.identity.as_ref().map(|identity| identity.member_id);
        let member_id = match (stored_id, listed_id) {
            (Some(stored), Some(listed)) if stored != listed => {
                bail!("the flags are those of member {listed:x}, and the data directory is that of member {stored:x}")
            }
            _ => stored_id.or(listed_id).context("it lists no member at --initial-advertise-peer-urls")?,
        };

        let request = Request { cluster_id, member_id, barrier: None };
        let donation = self.ask(reply, request).await?;
        Ok(Request { barrier: Some(donation.barrier), ..request })
    }

    /// Sends one request to a donor.
    async fn ask(&self, donor: &Reply, request: Request) -> Result<Donation> {
        let stream = Transport::brief(self.config, self.tls.as_deref()).dial(&donor.url, b"http/1.1").await?;
        let body = serde_json::to_string(&request)?;

        let patience = REPAIR_MAJORITY_WAIT_MAX + self.config.election_timeout;
        let exchange = peer_client::exchange(stream, donor::PATH, &body);
        match timeout(patience, exchange).await.context("no response")?? {
            (200, body) => Ok(serde_json::from_slice(&body)?),
            (404, _) => bail!("its version repairs no other member"),
            (_, body) => bail!("{}", mechi_text::quote::escaped(body.trim_ascii())),
        }
    }

    /// Waits for the donor's snapshot and fetches it, with a log line from time to time.
    async fn fetch(&self, disk: &RealDisk, donor: &Donor) -> Result<(Index, Term)> {
        let from = donor.reply.label();
        tracing::info!(from, barrier = donor.request.barrier, "a majority is healthy: fetching a snapshot");
        let fetched = self.fetch_when_ready(disk, donor);
        tokio::pin!(fetched);

        let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                done = &mut fetched => return done.with_context(|| format!("fetch a snapshot from {from}")),
                _ = ticks.tick() => {
                    tracing::info!(from, bytes = folder::bytes(&disk.resolve(RECEIVED_DIR)), "the repair is under way");
                }
            }
        }
    }

    async fn fetch_when_ready(&self, disk: &RealDisk, donor: &Donor) -> Result<(Index, Term)> {
        let waited = timeout(REPAIR_SNAPSHOT_WAIT_MAX, self.wait_for_snapshot(donor)).await;
        let offer = waited.context("it has made no snapshot")??;

        let config = self.peers_config(disk, donor)?;
        Peers::fetch_donated(config, MemberId(donor.info.member_id), offer).await.map_err(|why| anyhow!(why))?;
        Ok((offer.index, offer.term))
    }

    /// Polls the donor until it offers a snapshot that covers the barrier.
    async fn wait_for_snapshot(&self, donor: &Donor) -> Result<SnapshotOffer> {
        loop {
            let Donation { snapshot, streamed_bytes, .. } = self.ask(&donor.reply, donor.request).await?;
            match snapshot {
                Some((index, term)) => return Ok(SnapshotOffer { index, term, streamed_bytes }),
                None => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// The settings of a connection that only fetches from `donor`.
    fn peers_config(&self, disk: &RealDisk, donor: &Donor) -> Result<PeersConfig> {
        let election_timeout = self.config.election_timeout;
        let (total, _) = space::disk_bytes(disk.root()).context("query the disk's size")?;

        Ok(PeersConfig {
            cluster_id: donor.request.cluster_id,
            own: MemberId(donor.request.member_id),
            own_urls: Vec::new(),
            others: vec![(MemberId(donor.info.member_id), vec![donor.reply.url.clone()])],
            removed: Default::default(),
            tls: self.tls.clone(),
            source: self.config.peer_source,
            disk: disk.clone(),
            database: None,
            on_read_error: Arc::new(|_| {}),
            applied: Arc::new(|| 0),
            election_timeout,
            message_bytes_max: peers::message_bytes_max(),
            snapshot_silence: Timeouts::snapshot_silence(election_timeout),
            reserve_bytes: space::two_segments_bytes(total),
            free_spare: {
                let disk = disk.clone();
                Arc::new(move || free_spare_files(&disk))
            },
            // Without this snapshot the member cannot start, so it takes any that fits.
            budget: Arc::new(Default::default),
            on_declined: Arc::new(|_| {}),
            metrics: self.metrics.network.clone(),
        })
    }
}

/// Deletes the files that were kept from an earlier repair or, if there are none, the ballast. Returns
/// whether any space was freed.
///
/// The files that this repair replaces stay until the snapshot is complete.
fn free_spare_files(disk: &RealDisk) -> bool {
    free_spare(disk).is_ok_and(|bytes| bytes > 0) || free_ballast(disk).unwrap_or(false)
}

fn url_texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// Fails unless the member that sent `info` is of the same cluster as the damaged files, which name `cluster_id`.
fn check_same_cluster(remains: &Remains, cluster_id: u64, info: &ClusterInfo) -> Result<()> {
    ensure!(info.cluster_id == cluster_id, "it is of cluster {:x}, not of {cluster_id:x}", info.cluster_id);

    // `founding` tells apart clusters that were created with the same id. It is 0 if unknown.
    let may_be_same_founding = remains.founding == 0 || remains.founding == info.founding;
    ensure!(may_be_same_founding, "its cluster was founded again, without this data");
    Ok(())
}

/// Whether a peer with a leader has responded, and no such peer is of the same cluster as the damaged files.
fn are_all_of_another_cluster(remains: &Remains, cluster_id: u64, replies: &[Reply]) -> bool {
    let infos: Vec<&ClusterInfo> = replies.iter().filter_map(Reply::info).filter(|info| info.has_leader).collect();
    !infos.is_empty() && infos.iter().all(|info| check_same_cluster(remains, cluster_id, info).is_err())
}
