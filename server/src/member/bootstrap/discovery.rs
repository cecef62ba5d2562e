//! `--discovery-srv`: takes the members of a first start from DNS.

use crate::config::urls::Url;
use crate::config::{Config, Discovery, addresses};
use anyhow::{Context, Error, Result, bail, ensure};
use mechi_core::limits::MEMBERS_MAX;
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};

/// Returns `config` with the initial cluster that the SRV records name. Blocks.
pub(super) fn resolve(config: Config) -> Result<Config> {
    let Some(Discovery { domain, suffix }) = &config.discovery else { return Ok(config) };
    let found = mechi_net::discovery::urls("etcd-server", suffix, domain).map_err(Error::from_boxed);
    let found = found.with_context(|| format!("--discovery-srv={domain}"))?;
    let own: Vec<SocketAddr> = config.advertise_peer_urls.iter().flat_map(socket_addresses).collect();
    let mut cluster = BTreeMap::new();
    for text in &found {
        let url = Url::parse(text).map_err(Error::msg)?;
        // DNS is not authenticated, so a record must not turn TLS off.
        ensure!(
            url.is_secure() == config.peer_tls.is_some(),
            "--discovery-srv={domain} names {url}: a member with TLS between members needs https records, and one without needs http"
        );
        let is_own = config.advertise_peer_urls.contains(&url) || socket_addresses(&url).any(|at| own.contains(&at));
        // The others publish their names when they start.
        let name = if is_own { &config.name } else { text };
        // The other members would treat two records as two members.
        ensure!(cluster.insert(name.clone(), vec![url]).is_none(), "--discovery-srv={domain} names this member twice");
    }
    if !cluster.contains_key(&config.name) {
        let (name, own, found) = (&config.name, addresses::join(&config.advertise_peer_urls), found.join(","));
        bail!("cannot find local etcd member {name:?} in SRV records: it advertises {own}, and they name {found}");
    }
    let members = cluster.len();
    ensure!(members <= MEMBERS_MAX, "--discovery-srv={domain} names {members} members, and the limit is {MEMBERS_MAX}");
    Ok(Config { initial_cluster: Ok(cluster), ..config })
}

/// The addresses of a URL; none if its host is not in DNS yet.
fn socket_addresses(url: &Url) -> impl Iterator<Item = SocketAddr> + use<> {
    (url.host(), url.port()).to_socket_addrs().into_iter().flatten()
}
