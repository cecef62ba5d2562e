//! Queries the members to find out which one leads, which ones serve, and whether all have the same data.

use super::{Cluster, LATE};
use crate::client::Client;
use crate::process::Kind;
use crate::wait;
use anyhow::{Context, Result, ensure};
use mechi_proto::etcdserverpb as pb;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::timeout;

/// How long an election, a restart or catching up may take on a busy machine.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout of a request to a member that is expected to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The short timeout of a request to a member that may be paused or cut off.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);

/// What a member did after its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It answers linearizable reads.
    Serves,
    /// It has ended by itself.
    Ended(ExitStatus),
    /// It has neither served nor ended within the time limit.
    Late,
}

/// What a member has applied. Healthy members with the same applied index agree in all fields.
#[derive(Debug, PartialEq, Eq)]
struct Fingerprint {
    applied_index: u64,
    revision: i64,
    /// The result of HashKV.
    kv_hash: u32,
    /// The hash of the whole state. It is 0 for etcd, whose hash covers its bbolt file, and so differs between members.
    state_hash: u32,
}

impl Cluster {
    /// A connection to member `n`, without a proxy.
    pub async fn connect(&self, n: usize) -> Result<Client> {
        timeout(PROBE_TIMEOUT, Client::connect(&self.members[n].endpoint())).await?
    }

    /// The status of member `n`.
    pub async fn status(&self, n: usize) -> Result<pb::StatusResponse> {
        self.status_within(n, REQUEST_TIMEOUT).await
    }

    async fn status_within(&self, n: usize, max: Duration) -> Result<pb::StatusResponse> {
        let endpoint = self.members[n].endpoint();
        let asked = async { Ok(Client::connect(&endpoint).await?.status().await?) };
        timeout(max, asked).await?
    }

    /// Asks all members once, and returns the leader. If several claim to lead, the highest term wins.
    pub async fn leader_now(&self) -> Option<usize> {
        let requests = (0..self.len()).map(|n| self.status_within(n, PROBE_TIMEOUT));
        let statuses = futures_util::future::join_all(requests).await;

        let answered = statuses.iter().enumerate().filter_map(|(n, status)| Some((n, status.as_ref().ok()?)));
        let leaders = answered.filter(|(_, status)| status.leader != 0 && status.leader == own_id(status));
        leaders.max_by_key(|(_, status)| status.raft_term).map(|(n, _)| n)
    }

    /// Waits until one of `among` leads and a majority of all members agree on it; returns its number.
    pub async fn wait_for_leader(&self, among: &[usize]) -> Result<usize> {
        let leader = wait::within(CONVERGE_TIMEOUT, || self.agreed_leader(among)).await;
        leader.with_context(|| format!("no leader among {among:?}:\n{}", self.logs()))
    }

    /// Finds a leader that a majority of the whole cluster follows in the leader's term. Only the members in `among`
    /// are asked.
    async fn agreed_leader(&self, among: &[usize]) -> Option<usize> {
        let mut statuses = Vec::new();
        for &n in among {
            if let Ok(status) = self.status(n).await {
                statuses.push((n, status));
            }
        }

        for (n, candidate) in &statuses {
            let id = own_id(candidate);
            let follows = |other: &pb::StatusResponse| other.leader == id && other.raft_term == candidate.raft_term;
            let follower_count = statuses.iter().filter(|(_, other)| follows(other)).count();
            if candidate.leader == id && follower_count > self.len() / 2 {
                return Some(*n);
            }
        }
        None
    }

    /// Waits until any member leads, and returns its number.
    pub async fn leader(&self) -> Result<usize> {
        self.wait_for_leader(&(0..self.len()).collect::<Vec<_>>()).await
    }

    /// Asks the leader to hand over to member `to`.
    ///
    /// # Errors
    ///
    /// Fails if there is no leader, or it did not hand over in time.
    pub async fn move_leader(&self, to: usize) -> Result<()> {
        let from = self.leader_now().await.context("no member leads")?;
        let target_id = own_id(&self.status_within(to, PROBE_TIMEOUT).await?);
        let mut client = self.connect(from).await?;
        timeout(PROBE_TIMEOUT * 2, client.maintenance.move_leader(pb::MoveLeaderRequest { target_id })).await??;
        Ok(())
    }

    /// Repeats the handover until member `to` leads. Early attempts may fail, since a member that has just started must
    /// catch up first.
    pub async fn make_leader(&self, to: usize) -> Result<()> {
        let poll = || async move {
            let moved = self.move_leader(to).await;
            if self.leader_now().await == Some(to) { Ok(()) } else { Err(moved) }
        };
        wait::within(CONVERGE_TIMEOUT, poll).await.with_context(|| format!("{} does not lead", self.name(to)))
    }

    /// Whether member `n` answers a linearizable read.
    pub async fn serves(&self, n: usize) -> bool {
        let Ok(mut client) = self.connect(n).await else { return false };
        matches!(timeout(PROBE_TIMEOUT, client.get("serves")).await, Ok(Ok(_)))
    }

    /// Waits until member `n` serves or has ended by itself.
    pub async fn serves_within(&self, n: usize, max: Duration) -> Outcome {
        let poll = || async move {
            if let Some(status) = self.ended(n) {
                return Some(Outcome::Ended(status));
            }
            if self.serves(n).await { Some(Outcome::Serves) } else { None }
        };
        wait::within(max, poll).await.unwrap_or(Outcome::Late)
    }

    /// Waits until member `n` ends by itself; returns whether it does within the time limit.
    pub async fn ends_within(&self, n: usize, max: Duration) -> bool {
        wait::within(max, || std::future::ready(!self.is_running(n))).await.is_ok()
    }

    /// Waits until all members serve, after all faults are over.
    ///
    /// # Errors
    ///
    /// Fails if a member has ended or does not serve in time, and also records a violation. The error quotes the end of
    /// the member's log.
    pub async fn wait_until_all_serve(&self) -> Result<()> {
        let waits = (0..self.len()).map(|n| self.serves_within(n, CONVERGE_TIMEOUT));
        let outcomes = futures_util::future::join_all(waits).await;

        let mut failures = Vec::new();
        for (n, outcome) in outcomes.into_iter().enumerate() {
            let what = match outcome {
                Outcome::Serves => continue,
                Outcome::Ended(status) => format!("ended with {status}"),
                Outcome::Late => format!("{LATE} does not serve within {CONVERGE_TIMEOUT:?}"),
            };
            self.violation(n, &format!("{what}, although no fault was left"));
            failures.push(format!("{} {what}; its log:\n{}", self.name(n), self.members[n].log_tail()));
        }

        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    /// Waits until all members have applied the same entries, and then compares HashKV and the hash of the whole state.
    /// Returns the revision.
    pub async fn wait_until_equal(&self) -> Result<i64> {
        let poll = || async move {
            let all = futures_util::future::try_join_all((0..self.len()).map(|n| self.fingerprint(n))).await?;
            let have_converged = all.windows(2).all(|pair| pair[0].applied_index == pair[1].applied_index);
            ensure!(have_converged, "their applied indexes differ: {all:?}");
            Ok(all)
        };
        let all = wait::within(CONVERGE_TIMEOUT, poll).await;
        let all = all.with_context(|| format!("the members do not converge:\n{}", self.logs()))?;

        ensure!(all.windows(2).all(|pair| pair[0] == pair[1]), "the members differ: {all:?}\n{}", self.logs());
        Ok(all[0].revision)
    }

    /// Reads what member `n` has applied.
    ///
    /// # Errors
    ///
    /// Fails if the member does not answer, or applies entries meanwhile.
    async fn fingerprint(&self, n: usize) -> Result<Fingerprint> {
        let before = self.status(n).await?;

        let endpoint = self.members[n].endpoint();
        let hashing = async {
            let mut client = Client::connect(&endpoint).await?;
            let kv_hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner().hash;
            let state_hash = client.maintenance.hash(pb::HashRequest {}).await?.into_inner().hash;
            anyhow::Ok((kv_hash, state_hash))
        };
        let (kv_hash, state_hash) = timeout(REQUEST_TIMEOUT, hashing).await??;

        let after = self.status(n).await?;
        ensure!(before.raft_applied_index == after.raft_applied_index, "it applied entries meanwhile");

        Ok(Fingerprint {
            applied_index: after.raft_applied_index,
            revision: after.header.map_or(0, |header| header.revision),
            kv_hash,
            state_hash: if self.members[n].kind == Kind::Etcd { 0 } else { state_hash },
        })
    }
}

/// The id of the member that has sent this status.
fn own_id(status: &pb::StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}
