//! Joins a running cluster, and takes this member's identity from its member list.

use super::{Bootstrap, RETRY_INTERVAL, WARNING_INTERVAL, advice, url_texts};
use crate::config::Config;
use crate::limits::SLOW_PEER_WAIT_MAX;
use crate::member::peer_info::ClusterInfo;
use crate::member::peer_probe::{self, Found, Reply};
use crate::storage::recovery::identity::Identity;
use crate::tls::Tls;
use anyhow::{Error, Result, anyhow, bail};
use mechi_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep};

/// The outcome of one attempt to join.
enum Attempt {
    Joined(Bootstrap),
    /// No member responds, or the cluster does not expect this one.
    Refused(Error),
    /// The cluster has no leader, so its members' lists may be outdated.
    NoLeader,
}

impl Bootstrap {
    /// Takes this member's identity from the cluster that the other members of `--initial-cluster` belong to.
    ///
    /// All of those members are asked, because some may lag. The call waits until one of them knows a leader. Without a
    /// leader, they may all lack the entry that shows that this member has taken part before.
    ///
    /// # Errors
    ///
    /// No member responds, the cluster does not expect this member, or this member has taken part before.
    pub(super) async fn join(config: &Config, tls: Option<&Tls>) -> Result<Self> {
        let initial_cluster = config.initial_cluster.as_ref().map_err(|reason| anyhow!("{reason}"))?;
        let mut others = Vec::new();
        for (name, urls) in initial_cluster {
            if *name != config.name {
                others.push((pb::Member { name: name.clone(), ..Default::default() }, urls));
            }
        }
        if others.is_empty() {
            bail!(
                "--initial-cluster-state=existing needs other members to join: name them, and this one, in \
                 --initial-cluster. Data directory {} is empty: if this member had data, correct --data-dir or mount \
                 its volume; if it was the only member and its data is lost, use `mechictl snapshot restore`",
                config.data_dir.display()
            );
        }

        let began = Instant::now();
        let mut warned_at = began;
        loop {
            let targets: Vec<_> = others.iter().map(|(member, urls)| (member, urls.to_vec())).collect();
            let replies = peer_probe::survey(targets, config, tls).await;

            match Self::try_to_join(config, &replies).await {
                Attempt::Joined(bootstrap) => return Ok(bootstrap),
                Attempt::Refused(refusal) => {
                    // Retry for a while before giving up, because the other members may not have applied this member's
                    // addition yet.
                    let mut patience = config.election_timeout * 2;
                    if replies.iter().any(Reply::may_respond_soon) {
                        patience = patience.max(SLOW_PEER_WAIT_MAX);
                    }
                    if began.elapsed() >= patience {
                        return Err(refusal);
                    }
                }
                Attempt::NoLeader => {
                    if warned_at.elapsed() >= WARNING_INTERVAL {
                        warned_at = Instant::now();
                        let waits_for = "a leader of the cluster that this member joins";
                        tracing::warn!(
                            waits_for,
                            replies = peer_probe::describe(&replies),
                            "clients are not served yet"
                        );
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Decides from one round of replies whether this member can join.
    async fn try_to_join(config: &Config, replies: &[Reply]) -> Attempt {
        let Some(Newest { info, has_leader }) = newest(config, replies).await else {
            let refusal = match replies.iter().find(|reply| matches!(reply.found, Found::Etcd)) {
                Some(reply) => anyhow!(advice::beside_etcd(config, &reply.url)),
                None => {
                    anyhow!("cannot join: no member of --initial-cluster answers ({})", peer_probe::describe(replies))
                }
            };
            return Attempt::Refused(refusal);
        };

        if !has_leader {
            return Attempt::NoLeader;
        }

        match Self::from_member_list(config, info.clone()).await {
            Ok(bootstrap) => Attempt::Joined(bootstrap),
            Err(refusal) => Attempt::Refused(refusal),
        }
    }

    /// Finds this member in the cluster's list, by its peer URLs.
    async fn from_member_list(config: &Config, info: ClusterInfo) -> Result<Self> {
        let Some(own) = info.member_at(&config.advertise_peer_urls).await else {
            let urls = url_texts(&config.advertise_peer_urls).join(",");
            bail!("cluster {:x} expects no member at {urls}: {}", info.cluster_id, advice::add(config));
        };
        if own.has_taken_part() {
            bail!(
                "member {:x} has already taken part in cluster {:x}, but its data directory {} is empty. It may have \
                 voted for and acknowledged what it does not know any more. {}",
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

/// The most up-to-date reply from the cluster that this member should join.
pub(super) struct Newest<'a> {
    pub(super) info: &'a ClusterInfo,
    /// Whether any member of that cluster knows a leader.
    has_leader: bool,
}

/// Picks the newest list of members among the replies.
///
/// The replies may come from several clusters. A cluster that another has replaced is ignored, and a cluster that lists
/// this member is preferred.
pub(super) async fn newest<'a>(config: &Config, replies: &'a [Reply]) -> Option<Newest<'a>> {
    struct Candidate<'a> {
        info: &'a ClusterInfo,
        lists_this_member: bool,
    }

    let infos: Vec<&ClusterInfo> = replies.iter().filter_map(Reply::info).collect();

    let mut candidates = Vec::new();
    for &info in &infos {
        let is_replaced = infos.iter().any(|other| other.succeeds(info.cluster_id));
        if !is_replaced {
            let lists_this_member = info.member_at(&config.advertise_peer_urls).await.is_some();
            candidates.push(Candidate { info, lists_this_member });
        }
    }

    let is_expected_by =
        |cluster_id: u64| candidates.iter().any(|other| other.lists_this_member && other.info.cluster_id == cluster_id);
    let best = candidates.iter().max_by_key(|candidate| {
        (is_expected_by(candidate.info.cluster_id), candidate.info.applied, candidate.lists_this_member)
    })?;

    let has_leader = infos.iter().any(|info| info.cluster_id == best.info.cluster_id && info.has_leader);
    Some(Newest { info: best.info, has_leader })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::peer_info::Known;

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
        tokio::runtime::Builder::new_current_thread()
            .build()?
            .block_on(Bootstrap::from_member_list(&config, info(client_urls)))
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
