//! Joins a running cluster, and takes this member's identity from its member list.

use super::{Bootstrap, COMPLAIN_INTERVAL, RETRY_INTERVAL, advice, texts};
use crate::config::Config;
use crate::limits::KNOWN_ANSWER_TIMEOUT;
use crate::member::cluster::ClusterInfo;
use crate::member::survey::{self, Found, Reply};
use crate::storage::recovery::identity::Identity;
use crate::tls::Tls;
use anyhow::{Result, anyhow, bail};
use mechi_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep};

impl Bootstrap {
    /// Takes this member's identity from the cluster that the other members of `--initial-cluster` belong to.
    ///
    /// It asks all of them, since one may lag. While none has a leader it waits: each of them may lack the entry that says
    /// that this member has taken part before.
    ///
    /// - Errors: no member responds; the cluster does not expect this one, or has known it before.
    pub(super) async fn join(config: &Config, tls: Option<&Tls>) -> Result<Self> {
        let listed = config.initial_cluster.as_ref().map_err(|reason| anyhow!("{reason}"))?;
        let others = listed.iter().filter(|(name, _)| **name != config.name);
        let others: Vec<_> =
            others.map(|(name, urls)| (pb::Member { name: name.clone(), ..Default::default() }, urls)).collect();
        if others.is_empty() {
            bail!(
                "--initial-cluster-state=existing needs other members to join: name them, and this one, in \
                 --initial-cluster. Data directory {} is empty: if this member had data, correct --data-dir or mount its \
                 volume; if it was the only member and its data is lost, use `mechictl snapshot restore`",
                config.data_dir.display()
            );
        }
        let (began, mut complained) = (Instant::now(), Instant::now());
        loop {
            let replies =
                survey::survey(others.iter().map(|(member, urls)| (member, urls.to_vec())), config, tls).await;
            let said = survey::describe(&replies);
            let refusal = match newest(config, &replies).await {
                // An older version does not say whether it has a leader.
                Some((info, has_leader)) if has_leader || info.member_id == 0 => {
                    match Self::listed(config, info.clone()).await {
                        Ok(found) => return Ok(found),
                        Err(refusal) => Some(refusal),
                    }
                }
                Some(_) => None,
                None => Some(match replies.iter().find(|reply| matches!(reply.found, Found::Etcd)) {
                    Some(reply) => anyhow!(advice::beside_etcd(config, &reply.url)),
                    None => anyhow!("cannot join: no member of --initial-cluster answers ({said})"),
                }),
            };
            // The members may not have applied the newest change of the list yet.
            let is_late = replies.iter().any(Reply::may_respond_soon);
            let patience = (config.election_timeout * 2).max(KNOWN_ANSWER_TIMEOUT * u32::from(is_late));
            match refusal {
                Some(refusal) if began.elapsed() >= patience => return Err(refusal),
                None if complained.elapsed() >= COMPLAIN_INTERVAL => {
                    complained = Instant::now();
                    let waits_for = "a leader of the cluster that this member joins";
                    tracing::warn!(waits_for, replies = said, "clients are not served yet");
                }
                _ => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Finds this member in the cluster's list.
    async fn listed(config: &Config, info: ClusterInfo) -> Result<Self> {
        let urls = texts(&config.advertise_peer_urls);
        let Some(own) = info.member_at(&config.advertise_peer_urls).await else {
            bail!("cluster {:x} expects no member at {}: {}", info.cluster_id, urls.join(","), advice::add(config));
        };
        if own.has_taken_part() {
            bail!(
                "member {:x} has already taken part in cluster {:x}, but its data directory {} is empty. It may have voted for \
                 and acknowledged what it does not know any more. {}",
                own.id,
                info.cluster_id,
                config.data_dir.display(),
                advice::replace(config, own.id)
            );
        }
        let identity = Identity {
            cluster_id: info.cluster_id,
            member_id: own.id,
            token: config.cluster_token.clone(),
            voters: info.founders.clone(),
        };
        tracing::info!(
            cluster = format!("{:x}", info.cluster_id),
            member = format!("{:x}", own.id),
            "joins a cluster that runs"
        );
        Ok(Self { identity, members: info.members.into_iter().map(Into::into).collect() })
    }
}

/// The newest list of members among the replies, and whether its cluster has a leader. A cluster that was replaced does not
/// count, and one that lists this member goes before others.
pub(super) async fn newest<'a>(config: &Config, replies: &'a [Reply]) -> Option<(&'a ClusterInfo, bool)> {
    let infos = || replies.iter().filter_map(Reply::info).filter(|info| info.cluster_id != 0);
    let mut current = Vec::new();
    for info in infos().filter(|info| !infos().any(|other| other.succeeds(info.cluster_id))) {
        current.push((info, info.member_at(&config.advertise_peer_urls).await.is_some()));
    }
    let expects = |cluster: u64| current.iter().any(|(info, lists)| *lists && info.cluster_id == cluster);
    let (newest, _) = *current.iter().max_by_key(|(info, lists)| (expects(info.cluster_id), info.applied, *lists))?;
    Some((newest, infos().any(|info| info.cluster_id == newest.cluster_id && info.has_leader)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::cluster::Known;

    fn info(client_urls: &[&str]) -> ClusterInfo {
        let known = |id, url: &str, client_urls: &[&str]| Known {
            id,
            peer_urls: vec![url.into()],
            client_urls: client_urls.iter().map(ToString::to_string).collect(),
            ..Known::default()
        };
        let members = vec![
            known(1, "http://127.0.0.1:1", &["http://127.0.0.1:2379"]),
            known(2, "http://127.0.0.1:2", client_urls),
        ];
        ClusterInfo { cluster_id: 7, founders: vec![1], members, ..ClusterInfo::default() }
    }

    fn joined(own: &str, client_urls: &[&str]) -> Result<Bootstrap> {
        let flags = [
            "--name=b".to_owned(),
            format!("--initial-advertise-peer-urls={own}"),
            format!("--initial-cluster=a=http://127.0.0.1:1,b={own}"),
        ];
        let config = crate::config::testing::of_flags(&flags);
        tokio::runtime::Builder::new_current_thread().build()?.block_on(Bootstrap::listed(&config, info(client_urls)))
    }

    #[test]
    fn a_member_is_found_in_the_list_by_its_urls() {
        let joined = joined("http://127.0.0.1:2", &[]).unwrap();
        assert_eq!((joined.identity.cluster_id, joined.identity.member_id, joined.identity.voters), (7, 2, vec![1]));
        assert_eq!(joined.members.len(), 2);
    }

    #[test]
    fn an_unexpected_member_or_one_that_lost_its_data_is_refused_with_advice() {
        let unknown = joined("http://127.0.0.1:3", &[]).unwrap_err().to_string();
        assert!(unknown.contains("mechictl member add b --peer-urls=http://127.0.0.1:3"), "{unknown}");
        let known = joined("http://127.0.0.1:2", &["http://127.0.0.1:2380"]).unwrap_err().to_string();
        assert!(known.contains("mechictl member replace 2"), "{known}");
    }
}
