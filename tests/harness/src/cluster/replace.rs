//! Replaces a member with a new one at the same URL, as an operator would after the loss of its machine.

use super::Cluster;
use crate::wait;
use anyhow::{Context, Result};
use mechi_proto::etcdserverpb as pb;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// How long the cluster may take to accept a change of its members while there are faults.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

impl Cluster {
    /// Removes member `n` from the cluster, and adds a new member with the same URL. The old member must be stopped,
    /// and its data directory empty. The caller then starts the new member.
    ///
    /// # Errors
    ///
    /// Fails if the other members do not accept the changes in time.
    pub async fn replace(&self, n: usize) -> Result<()> {
        let url = &self.members[n].peer_url();
        self.joins[n].store(true, Ordering::Relaxed);

        let replaced =
            wait::within(CHANGE_TIMEOUT, || async move { self.try_replace(n, url).await.unwrap_or(false) }).await;
        replaced.with_context(|| format!("{} was not replaced:\n{}", self.name(n), self.logs()))
    }

    /// Takes the next step of the replacement: removes the old member at `url`, or adds the new one. The request goes
    /// to the first peer that answers. Returns whether the new member is listed.
    async fn try_replace(&self, n: usize, url: &str) -> Result<bool> {
        let others = (0..self.len()).filter(|other| *other != n);
        for other in others {
            let Ok(client) = self.connect(other).await else { continue };
            let mut cluster = client.cluster;
            let listing = cluster.member_list(pb::MemberListRequest { linearizable: true });
            let Ok(Ok(listed)) = timeout(REQUEST_TIMEOUT, listing).await else { continue };

            let at_url = listed.into_inner().members.into_iter().find(|member| member.peer_ur_ls == [url]);
            return match at_url {
                // This is the new member: it has not started yet, and so has no client URLs.
                Some(new) if new.client_ur_ls.is_empty() => Ok(true),
                Some(old) => {
                    let removed = cluster.member_remove(pb::MemberRemoveRequest { id: old.id });
                    timeout(REQUEST_TIMEOUT, removed).await??;
                    Ok(false)
                }
                None => {
                    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: false };
                    timeout(REQUEST_TIMEOUT, cluster.member_add(request)).await??;
                    Ok(true)
                }
            };
        }
        Ok(false)
    }
}
