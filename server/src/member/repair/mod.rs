//! Repairs a member from its peers when its own files cannot start it.
//!
//! The member takes no part in raft meanwhile. It finds a donor, which commits a barrier without it, and fetches a
//! snapshot that covers the barrier. Only then are the damaged files moved aside.

pub mod donor;

use super::bootstrap::Bootstrap;
use super::bootstrap::notes::Note;
use super::peer_info::ClusterInfo;
use super::peer_probe::{self, Reply};
use super::{peer_client, settings};
use crate::config::Config;
use crate::limits::{CALLERS_WAIT, REPAIR_ATTEMPTS_MAX, REPAIR_MAJORITY_WAIT_MAX, REPAIR_SNAPSHOT_WAIT_MAX};
use crate::peer::hello::Expecting;
use crate::peer::{Peers, PeersConfig, Timeouts, Transport, peers};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::free_space::{Freed, free_ballast, free_evidence};
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::replace::{self, DAMAGED_DIR, FETCHED_DIR, Remains};
use crate::storage::recovery::{self, folder};
use crate::storage::space;
use crate::telemetry::metrics::Metrics;
use crate::tls::Tls;
use anyhow::{Context, Result, anyhow, bail, ensure};
use donor::{Donation, Request};
use mechi_core::disk::{self, join};
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::snapshot::read_manifest;
use mechi_core::types::{Index, MemberId, Term};
use mechi_proto::etcdserverpb as pb;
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
    /// Returns the member that has called this process last.
    pub caller: F,
}

/// A member that has committed a barrier.
struct Donor {
    reply: Reply,
    info: ClusterInfo,
    request: Request,
}

impl<F: Fn() -> Option<Expecting>> Repair<'_, F> {
    /// Replaces the damaged files, and opens the directory once to check the result.
    ///
    /// - Errors: why the others cannot repair this member.
    pub async fn run(&self) -> Result<()> {
        let Config { data_dir, wal_dir, .. } = self.config;
        ensure!(!Note::Removed.is_in(data_dir)?, "it was removed from its cluster");
        ensure!(!self.config.forces_new_cluster || Note::Forced.is_in(data_dir)?, "--force-new-cluster is given");
        let disk = RealDisk::new(data_dir).with_log_in(wal_dir.clone());
        let (remains, locks) = replace::examine(&disk)?;
        let mut attempts = 0;
        let (donor, snapshot) = loop {
            let donor = self.find_donor(&remains).await?;
            attempts += 1;
            match self.fetch(&disk, &donor).await {
                Ok(snapshot) => break (donor, snapshot),
                Err(error) if attempts >= REPAIR_ATTEMPTS_MAX => return Err(error),
                Err(error) => tracing::warn!(why = format!("{error:#}"), "the repair begins again"),
            }
        };
        let Donor { info, request: Request { cluster_id, member_id, .. }, .. } = donor;
        let token = self.config.cluster_token.clone();
        let identity = remains.identity.unwrap_or(Identity { cluster_id, member_id, token, voters: info.founders });
        let bootstrap = Bootstrap { identity, members: info.members.into_iter().map(Into::into).collect() };
        let (settings, index, aside) =
            (settings(self.config, &bootstrap)?, snapshot.index(), disk.resolve(DAMAGED_DIR));
        let install = move || {
            replace::install(&disk, &settings, &snapshot).context("replace the damaged files")?;
            drop(locks);
            recovery::open(&settings).map(drop)
        };
        tokio::task::spawn_blocking(install).await??;
        tracing::warn!(index, aside = %aside.display(), "repaired this member from its peers: check the disk");
        Ok(())
    }

    /// Finds a member of this one's cluster that commits a barrier.
    async fn find_donor(&self, remains: &Remains) -> Result<Donor> {
        let cluster_id = remains.cluster_id.context("no intact file says which cluster this member belongs to")?;
        let (began, patience) = (Instant::now(), REPAIR_MAJORITY_WAIT_MAX + self.config.election_timeout * 2);
        loop {
            let peers = self.peers(remains, cluster_id);
            let places = peers.iter().map(|member| (member, peer_probe::listed_urls(member)));
            let replies = peer_probe::survey(places, self.config, self.tls.as_deref()).await;
            let mut said = Vec::new();
            for reply in replies {
                match reply.info().filter(|info| info.has_leader).cloned() {
                    None => said.push(reply.to_string()),
                    Some(info) => match self.ask_for_barrier(remains, cluster_id, &reply, &info).await {
                        Ok(request) => return Ok(Donor { reply, info, request }),
                        Err(error) => said.push(format!("{} at {}: {error:#}", reply.label(), reply.url)),
                    },
                }
            }
            ensure!(!peers.is_empty() || began.elapsed() < CALLERS_WAIT, "it knows no other member");
            if began.elapsed() >= patience {
                bail!(
                    "they have no healthy majority ({}). If they can have one, start them and then this member, which repairs \
                     itself",
                    said.join("; ")
                );
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The other members that files and flags name, and the one that has called; each address once.
    fn peers(&self, remains: &Remains, cluster_id: u64) -> Vec<pb::Member> {
        let texts = |urls: &[_]| -> Vec<String> { urls.iter().map(crate::config::urls::Url::to_string).collect() };
        let member =
            |id, name: &str, urls| pb::Member { id, name: name.into(), peer_ur_ls: urls, ..Default::default() };
        let named = self.config.initial_cluster.iter().flatten().filter(|(name, _)| **name != self.config.name);
        let caller = (self.caller)().filter(|caller| caller.cluster == cluster_id);
        let own = remains.identity.as_ref().map(|identity| identity.member_id);
        let mut peers: Vec<_> = named.map(|(name, urls)| member(0, name, texts(urls))).collect();
        peers.extend(remains.members.iter().filter(|member| Some(member.id) != own).cloned());
        peers.extend(caller.map(|caller| member(caller.member.0, "", texts(&caller.urls))));
        let mut seen = texts(&self.config.advertise_peer_urls);
        peers.retain_mut(|peer| {
            peer.peer_ur_ls.retain(|url| !seen.contains(url));
            seen.extend_from_slice(&peer.peer_ur_ls);
            !peer.peer_ur_ls.is_empty()
        });
        peers
    }

    /// Checks that the cluster in `info` is the one of the damaged files, and asks that member for a barrier.
    async fn ask_for_barrier(
        &self,
        remains: &Remains,
        cluster_id: u64,
        reply: &Reply,
        info: &ClusterInfo,
    ) -> Result<Request> {
        ensure!(info.cluster_id == cluster_id, "it is of cluster {:x}, not of {cluster_id:x}", info.cluster_id);
        ensure!([0, info.founding].contains(&remains.founding), "its cluster was founded again, without this data");
        let here = info.member_at(&self.config.advertise_peer_urls).await.map(|member| member.id);
        let member_id = match (remains.identity.as_ref().map(|identity| identity.member_id), here) {
            (Some(own), Some(here)) if own != here => {
                bail!("the flags are those of member {here:x}, and the data directory is that of member {own:x}")
            }
            (own, here) => own.or(here).context("it lists no member at --initial-advertise-peer-urls")?,
        };
        let request = Request { cluster_id, member_id, barrier: None };
        Ok(Request { barrier: Some(self.ask(reply, request).await?.barrier), ..request })
    }

    async fn ask(&self, donor: &Reply, request: Request) -> Result<Donation> {
        let stream = Transport::brief(self.config, self.tls.as_deref()).dial(&donor.url, b"http/1.1").await?;
        let (body, patience) =
            (serde_json::to_string(&request)?, REPAIR_MAJORITY_WAIT_MAX + self.config.election_timeout);
        match timeout(patience, peer_client::exchange(stream, donor::PATH, &body)).await.context("no response")?? {
            (200, body) => Ok(serde_json::from_slice(&body)?),
            (404, _) => bail!("its version repairs no other member"),
            (_, body) => bail!("{}", String::from_utf8_lossy(&body).trim().escape_debug()),
        }
    }

    /// Waits for the donor's snapshot and fetches it, with a log line from time to time.
    async fn fetch(&self, disk: &RealDisk, donor: &Donor) -> Result<Manifest> {
        // The manifest says how much room the chunks need, but must fit itself.
        let (total, free) = space::disk_bytes(disk.root()).context("query the disk's free space")?;
        if free < space::part_bytes(total) && free_evidence(disk)? == 0 {
            free_ballast(disk)?;
        }
        disk::ensure_dir(disk, FETCHED_DIR).with_context(|| format!("create {FETCHED_DIR}"))?;
        let from = donor.reply.label();
        tracing::info!(from, barrier = donor.request.barrier, "a majority is healthy: fetching a snapshot");
        let fetched = async {
            let made = timeout(REPAIR_SNAPSHOT_WAIT_MAX, self.wait_for_snapshot(donor)).await;
            let (index, term) = made.context("it has made no snapshot")??;
            let id = MemberId(donor.info.member_id);
            Peers::fetch_donated(self.peers_config(disk, donor)?, id, index, term).await.map_err(|why| anyhow!(why))?;
            anyhow::Ok(read_manifest(disk, &join(FETCHED_DIR, &manifest::name(index, term)))?)
        };
        tokio::pin!(fetched);
        let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                done = &mut fetched => return done.with_context(|| format!("fetch a snapshot from {from}")),
                _ = ticks.tick() => {
                    tracing::info!(from, bytes = folder::bytes(&disk.resolve(FETCHED_DIR)), "the repair is under way");
                }
            }
        }
    }

    async fn wait_for_snapshot(&self, donor: &Donor) -> Result<(Index, Term)> {
        loop {
            match self.ask(&donor.reply, donor.request).await?.snapshot {
                Some(snapshot) => return Ok(snapshot),
                None => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    fn peers_config(&self, disk: &RealDisk, donor: &Donor) -> Result<PeersConfig> {
        let election_timeout = self.config.election_timeout;
        let (total, _) = space::disk_bytes(disk.root()).context("query the disk's size")?;
        // The damaged files themselves stay until the snapshot is complete.
        let own = disk.clone();
        let free_spare = move |_| {
            free_evidence(&own).is_ok_and(|bytes| bytes > 0) || matches!(free_ballast(&own), Ok(Freed::Ballast(_)))
        };
        Ok(PeersConfig {
            cluster_id: donor.request.cluster_id,
            own: MemberId(donor.request.member_id),
            own_urls: Vec::new(),
            others: vec![(MemberId(donor.info.member_id), vec![donor.reply.url.clone()])],
            removed: Default::default(),
            tls: self.tls.clone(),
            source: self.config.peer_source,
            disk: disk.clone(),
            snapshots: FETCHED_DIR.to_owned(),
            pins: Default::default(),
            repair: Arc::new(|_| {}),
            applied: Arc::new(|| 0),
            election_timeout,
            message_bytes_max: peers::message_bytes_max(),
            snapshot_silence: Timeouts::snapshot_silence(election_timeout),
            reserve_bytes: space::part_bytes(total),
            free_spare: Arc::new(free_spare),
            metrics: self.metrics.network.clone(),
        })
    }
}
