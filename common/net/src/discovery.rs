//! DNS queries for data that the system resolver does not provide: SRV records, and all names of an address.
//!
//! They go to hickory's pool of name servers. Its `Resolver` would take a failure for an absence and try the next
//! search domain, and would answer for `127.0.0.0/8` by itself.

use hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer, RetryDnsHandle};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Hosts, NameServerPool, PoolContext, TlsConfig, system_conf};
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The environment variable that overrides the system's name servers, in the form `ADDRESS:PORT`.
const SERVER_VARIABLE: &str = "MECHI_NAME_SERVER";

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Returns the sorted URLs of `service` (`etcd-server` or `etcd-client`) in `domain`, from the SRV records that etcd
/// uses. `suffix` tells the clusters of one domain apart, and may be empty.
///
/// # Errors
///
/// Fails if there is no record, or if any query gets no answer: a part of the members would found another cluster.
pub async fn urls(service: &str, suffix: &str, domain: &str) -> Result<Vec<String>> {
    let resolver = Resolver::from_system()?;
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let with_tls = format!("_{service}-ssl{suffix}._tcp");
    let without_tls = format!("_{service}{suffix}._tcp");

    for candidate in resolver.candidate_names(domain) {
        let mut urls = Vec::new();
        for (scheme, label) in [("https", &with_tls), ("http", &without_tls)] {
            let name = Name::from_str_relaxed(format!("{label}.{candidate}"))?.append_domain(&Name::root())?;
            for target in resolver.look_up(Query::query(name, RecordType::SRV)).await? {
                urls.push(format!("{scheme}://{target}"));
            }
        }

        if !urls.is_empty() {
            urls.sort();
            urls.dedup();
            return Ok(urls);
        }
    }
    Err(format!("DNS has no SRV record {with_tls}.{domain} or {without_tls}.{domain}").into())
}

/// Returns the host names of an address, from `/etc/hosts` or else from its PTR records. Empty if the lookup fails.
///
/// We cannot use the C library, which returns only one name: a Kubernetes pod has a name for each of its services.
pub async fn names_of(address: IpAddr) -> Vec<String> {
    let query = Query::query(address.into(), RecordType::PTR);
    if let Some(listed) = Hosts::from_system().unwrap_or_default().lookup_static_host(&query) {
        return targets(listed.answers());
    }

    let Ok(resolver) = Resolver::from_system() else { return Vec::new() };
    resolver.look_up(query).await.unwrap_or_default()
}

struct Resolver {
    servers: RetryDnsHandle<NameServerPool<TokioRuntimeProvider>>,
    /// The domains that complete a relative name.
    search_domains: Vec<Name>,
}

impl Resolver {
    fn from_system() -> Result<Self> {
        let (config, options) = match std::env::var(SERVER_VARIABLE) {
            Ok(text) => {
                let address = text.parse().map_err(|_| format!("{SERVER_VARIABLE}={text} is not ADDRESS:PORT"))?;
                (ResolverConfig::from_name_servers(vec![name_server(address)]), ResolverOpts::default())
            }
            Err(_) => system_conf::read_system_conf().map_err(|why| format!("find the name servers: {why}"))?,
        };

        let attempts = options.attempts;
        let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
        let pool = NameServerPool::from_config(config.name_servers, context, TokioRuntimeProvider::default());
        Ok(Self { servers: RetryDnsHandle::new(pool, attempts), search_domains: config.search })
    }

    /// The names to try for `name`: first `name` itself, then, unless it ends with a dot, `name` in each search domain.
    fn candidate_names(&self, name: &str) -> Vec<String> {
        let mut candidates = vec![name.to_owned()];
        if !name.ends_with('.') {
            candidates.extend(self.search_domains.iter().map(|parent| format!("{name}.{parent}")));
        }
        candidates
    }

    /// Returns the [`targets`] of the answer. A name that does not exist has none.
    async fn look_up(&self, query: Query) -> Result<Vec<String>> {
        match self.servers.lookup(query.clone(), DnsRequestOptions::default()).first_answer().await {
            Ok(response) => Ok(targets(&response.answers)),
            Err(error) if error.is_no_records_found() => Ok(Vec::new()),
            Err(error) => Err(format!("look up {}: {error}", query.name()).into()),
        }
    }
}

fn name_server(address: SocketAddr) -> NameServerConfig {
    let mut server = NameServerConfig::udp_and_tcp(address.ip());
    for connection in &mut server.connections {
        connection.port = address.port();
    }
    server
}

/// The targets of SRV records as `HOST:PORT`, and those of PTR records as `HOST`.
fn targets(records: &[Record]) -> Vec<String> {
    let host = |name: &Name| name.to_ascii().trim_end_matches('.').to_owned();
    let target = |record: &Record| match &record.data {
        RData::PTR(name) => Some(host(name)),
        RData::SRV(service) => Some(format!("{}:{}", host(&service.target), service.port)),
        _ => None,
    };
    records.iter().filter_map(target).collect()
}
