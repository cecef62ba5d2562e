//! The requests about leases that do not go through the log: keep-alives, remaining times, and the list.
//!
//! Only the leader's *lessor*, the part of the core that times leases, knows the deadlines. So a follower forwards
//! keep-alives and requests for the remaining time to the leader, and retries if the leader changes before it has
//! answered.

use super::{Inner, MemberHandle};
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_core::types::{LeaseId, MemberId};
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

/// Time before a lessor is asked again (etcd: 50 ms).
const LESSOR_RETRY: Duration = Duration::from_millis(50);

impl MemberHandle {
    /// Renews a lease. The response has a TTL of 0 if the lease does not exist.
    pub async fn lease_keep_alive(&self, caller: &Caller, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        if self.may_refuse(caller) {
            self.permit(caller, &pb::LeaseKeepAliveRequest { id })?;
        }
        let header = self.header(0);

        let lease = LeaseId(id);
        let Inner { driver, peers, .. } = &*self.0;
        let ask = |remote_leader| async move {
            match remote_leader {
                None => driver.keep_alive(lease).await,
                Some(leader) => peers.keep_alive(leader, lease).await,
            }
        };

        // On the leader, the first attempt usually succeeds. Make it outside the retry loop, to avoid the cost of that
        // loop's timer.
        let first_attempt = if self.leads() { driver.keep_alive(lease).await } else { Err(Error::NotLeader) };
        let ttl = match first_attempt {
            Err(Error::NotLeader | Error::NoLeader | Error::LeaderChanged) => Box::pin(self.ask_lessor(ask)).await?,
            renewed => renewed?,
        };

        if ttl > 0 {
            self.0.metrics.lease.renewed_total.inc();
        }
        Ok(pb::LeaseKeepAliveResponse { header: Some(header), id, ttl })
    }

    /// Returns a lease's remaining time. The response has a TTL of -1 if the lease does not exist.
    pub async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        // Another member may just have granted the lease. Catch up first, because only applied leases can be found.
        self.linearize().await?;

        let id = request.id;
        let lease = LeaseId(id);
        let Inner { driver, peers, .. } = &*self.0;
        let ask = |remote_leader| async move {
            match remote_leader {
                None => driver.time_to_live(lease).await,
                Some(leader) => peers.time_to_live(leader, lease).await,
            }
        };
        let remaining = self.ask_lessor(ask).await?;

        let state = self.0.reads.state.read();
        state.permit(caller, &request)?;
        let header = Some(self.header(state.mvcc.revision()));
        let response = match (remaining, state.leases.get(lease)) {
            (Some(remaining), Some(lease)) => pb::LeaseTimeToLiveResponse {
                header,
                id,
                ttl: remaining.ttl,
                granted_ttl: remaining.granted_ttl,
                keys: if request.keys { lease.keys().cloned().collect() } else { Vec::new() },
            },
            _ => pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
        };
        self.unless_store_lost(response)
    }

    /// Calls `ask` until the leader's lessor answers. `ask` gets the leader's id, or `None` if this member leads or
    /// knows no leader.
    ///
    /// # Errors
    ///
    /// `NoLeader` or `Timeout` if there is no answer within the request timeout.
    async fn ask_lessor<T, F>(&self, ask: impl Fn(Option<MemberId>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut roles = self.0.driver.role_changes();
        let attempts = async {
            loop {
                let leader = roles.borrow_and_update().leader;
                let remote_leader = leader.filter(|leader| leader.0 != self.0.member_id);

                // A leader that hangs never answers, so abandon the attempt as soon as another leader is elected.
                let is_replaced =
                    async { roles.wait_for(|role| role.leader.is_some() && role.leader != leader).await.is_ok() };
                let answer = tokio::select! {
                    answer = ask(remote_leader) => answer,
                    true = is_replaced => continue,
                };

                match answer {
                    // Another member may lead by now, or the new leader is not ready.
                    Err(Error::NotLeader | Error::NoLeader | Error::LeaderChanged) => {}
                    // If the remote leader stops, retry with its successor. If this member stops, return the error.
                    Err(Error::Stopped | Error::Timeout) if remote_leader.is_some() => {}
                    answer => return answer,
                }
                tokio::time::sleep(LESSOR_RETRY).await;
            }
        };

        match tokio::time::timeout(self.0.request_timeout, attempts).await {
            Ok(answer) => answer,
            Err(_) if self.0.driver.role().leader.is_some() => Err(Error::Timeout),
            Err(_) => Err(Error::NoLeader),
        }
    }

    /// Lists all leases: soonest to expire first if this member leads, else in the order of their grants.
    pub async fn lease_leases(&self, caller: &Caller) -> Result<pb::LeaseLeasesResponse, Error> {
        self.linearize().await?;
        let mut leases = self.0.driver.leases().await?;

        if self.may_refuse(caller) {
            let state = self.0.reads.state.read();
            state.permit(caller, &pb::LeaseLeasesRequest {})?;
            // The check has covered only the leases that exist now. Leave out any lease that has ended since it was
            // listed, because the caller may have had no access to its keys.
            leases.retain(|id| state.leases.get(*id).is_some());
        }

        let leases = leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
        Ok(pb::LeaseLeasesResponse { header: Some(self.header(0)), leases })
    }
}
