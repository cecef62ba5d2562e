//! `--discovery-srv`: takes the members of a first start from DNS.

use crate::config::urls::Url;
use crate::config::{Config, Discovery, addresses};
use anyhow::{Context, Error, Result, bail, ensure};
use futures_util::future::join_all;
use mechi_core::limits::MEMBERS_MAX;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Returns `config` with the initial cluster that the SRV records name.
pub(super) async fn resolve(config: Config) -> Result<Config> {
    let Some(Discovery { domain, suffix }) = &config.discovery else { return Ok(config) };

    let records = mechi_net::discovery::urls("etcd-server", suffix, domain)
        .await
        .map_err(Error::from_boxed)
        .with_context(|| format!("--discovery-srv={domain}"))?;
    let own_addresses = join_all(config.advertise_peer_urls.iter().map(socket_addresses)).await.concat();

    let mut cluster = BTreeMap::new();
    for text in &records {
        let url = Url::parse(text).map_err(Error::msg)?;
        // DNS is not authenticated, so a record must not turn TLS off.
        ensure!(
            url.is_secure() == config.peer_tls.is_some(),
            "--discovery-srv={domain} names {url}: a member with TLS between members needs https records, and one \
             without needs http"
        );

        let is_own = config.advertise_peer_urls.contains(&url)
            || socket_addresses(&url).await.iter().any(|address| own_addresses.contains(address));
        // The records contain no member names. Use the URL as another member's name until it publishes its real name.
        let name = if is_own { &config.name } else { text };

        // Refuse a second record for this member, because the other members would count it as a separate member.
        let is_new = cluster.insert(name.clone(), vec![url]).is_none();
        ensure!(is_new, "--discovery-srv={domain} names this member twice");
    }

    if !cluster.contains_key(&config.name) {
        bail!(
            "cannot find local etcd member {:?} in SRV records: it advertises {}, and they name {}",
            config.name,
            addresses::join(&config.advertise_peer_urls),
            records.join(",")
        );
    }
    let members = cluster.len();
    ensure!(members <= MEMBERS_MAX, "--discovery-srv={domain} names {members} members, and the limit is {MEMBERS_MAX}");

    Ok(Config { initial_cluster: Ok(cluster), ..config })
}

/// The addresses of a URL; none if its host is not in DNS yet.
async fn socket_addresses(url: &Url) -> Vec<SocketAddr> {
    mechi_net::lookup(url.host(), url.port()).await.unwrap_or_default()
}
