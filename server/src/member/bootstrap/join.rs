//! Joins a running cluster, and takes this member's identity from its member list.

use super::{Bootstrap, RETRY_INTERVAL, ask, texts};
use crate::config::Config;
use crate::config::urls::Url;
use crate::member::cluster::{ClusterInfo, PATH};
use crate::storage::recovery::identity::Identity;
use crate::tls::Tls;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use tokio::time::{Instant, sleep};

impl Bootstrap {
    /// Takes this member's identity from the cluster that the other members of `--initial-cluster` belong to.
    ///
    /// - Errors: no member answers; the cluster does not expect this one, or has known it before.
    pub(super) async fn join(config: &Config, tls: Option<&Tls>) -> Result<Self> {
        let listed = config.initial_cluster.as_ref().map_err(|reason| anyhow::anyhow!("{reason}"))?;
        let others: Vec<&Url> =
            listed.iter().filter(|(name, _)| **name != config.name).flat_map(|(_, urls)| urls).collect();
        if others.is_empty() {
            bail!(
                "--initial-cluster-state=existing needs other members to join: name them, and this one, in --initial-cluster"
            );
        }
        // The member that answers may not have applied the newest change of the list yet.
        let deadline = Instant::now() + config.election_timeout * 2;
        loop {
            match Self::listed(config, ask_any(&others, tls).await?) {
                Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                found => return found,
            }
        }
    }

    /// Finds this member in the cluster's list.
    fn listed(config: &Config, info: ClusterInfo) -> Result<Self> {
        let urls = texts(&config.advertise_peer_urls);
        let set = |urls: &[String]| urls.iter().cloned().collect::<BTreeSet<_>>();
        let Some(own) = info.members.iter().find(|member| set(&member.peer_urls) == set(&urls)) else {
            let (name, urls) = (&config.name, urls.join(","));
            bail!(
                "cluster {:x} expects no member at {urls}: first run `mechictl member add {name} --peer-urls={urls}` on one of \
                 its machines",
                info.cluster_id
            );
        };
        if own.has_taken_part() {
            bail!(
                "member {:x} has already taken part in cluster {:x}, but its data directory {} is empty. It may have voted for \
                 and acknowledged what it does not know any more. Put the newest state of the directory back, or give this \
                 machine a new place in the cluster: `mechictl member replace {:x}`",
                own.id,
                info.cluster_id,
                config.data_dir.display(),
                own.id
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

/// The answer of the first member that gives one.
async fn ask_any(urls: &[&Url], tls: Option<&Tls>) -> Result<ClusterInfo> {
    let mut reasons = Vec::new();
    for url in urls {
        let url = url.to_string();
        match ask::until_answered(&url, tls, PATH).await {
            Ok(answer) => {
                return serde_json::from_slice(&answer).with_context(|| format!("read the answer of {url}"));
            }
            Err(error) => reasons.push(format!("{url}: {error:#}")),
        }
    }
    bail!("cannot join: no member of --initial-cluster answers ({})", reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Action, action};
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
        ClusterInfo { cluster_id: 7, founders: vec![1], members }
    }

    fn joined(own: &str, client_urls: &[&str]) -> Result<Bootstrap> {
        let flags = [
            "--name=b".to_owned(),
            format!("--initial-advertise-peer-urls={own}"),
            format!("--initial-cluster=a=http://127.0.0.1:1,b={own}"),
        ];
        let Action::Run(config, _) = action(&flags, &[]) else { panic!("refused") };
        Bootstrap::listed(&config, info(client_urls))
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
