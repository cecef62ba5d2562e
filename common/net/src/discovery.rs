//! DNS queries for data that the system resolver does not provide: SRV records, and all names of an address.
//!
//! hickory exchanges the messages, but we choose the servers and the names. Its `Resolver` races the name servers,
//! takes a failure for an absence when it tries the next search domain, and refuses a `resolv.conf` that Go reads.

use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Hosts, NameServerPool, PoolContext, TlsConfig};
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
            let text = format!("{label}.{candidate}");
            let mut name = Name::from_ascii(&text).map_err(|why| format!("{text:?} is not a name in DNS: {why}"))?;
            name.set_fqdn(true);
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
    servers: Vec<SocketAddr>,
    /// The domains that complete a relative name.
    search_domains: Vec<String>,
}

impl Resolver {
    fn from_system() -> Result<Self> {
        if let Ok(server) = std::env::var(SERVER_VARIABLE) {
            let server = server.parse().map_err(|_| format!("{SERVER_VARIABLE}={server} is not ADDRESS:PORT"))?;
            return Ok(Self { servers: vec![server], search_domains: Vec::new() });
        }

        let text = std::fs::read("/etc/resolv.conf").map_err(|error| format!("read /etc/resolv.conf: {error}"))?;
        // The C library skips lines that it does not understand, too.
        let (config, _) = resolv_conf::Config::parse_with_errors(&text);
        Ok(Self {
            servers: config.get_nameservers_or_local().into_iter().map(|ip| SocketAddr::new(ip.into(), 53)).collect(),
            search_domains: config
                .get_last_search_or_domain()
                .filter(|name| Name::from_ascii(name).is_ok())
                .cloned()
                .collect(),
        })
    }

    /// The names to try for `name`: first `name` itself, then, unless it ends with a dot, `name` in each search domain.
    fn candidate_names(&self, name: &str) -> Vec<String> {
        let mut candidates = vec![name.to_owned()];
        if !name.ends_with('.') {
            candidates.extend(self.search_domains.iter().map(|parent| format!("{name}.{parent}")));
        }
        candidates
    }

    /// Returns the [`targets`] from the first server that answers. A name that does not exist has none.
    async fn look_up(&self, query: Query) -> Result<Vec<String>> {
        let mut failures = Vec::new();

        // The second round also reaches a server that cuts a long answer over UDP in the middle of a record.
        for protocols in [NameServerConfig::udp_and_tcp, NameServerConfig::tcp] {
            for server in &self.servers {
                match ask(protocols(server.ip()), server.port(), query.clone()).await {
                    Ok(targets) => return Ok(targets),
                    Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
                    Err(error) => failures.push(format!("at {server}: {error}")),
                }
            }
        }
        Err(format!("look up {} {}", query.name(), failures.join("; ")).into())
    }
}

/// Asks one server, and waits for 5 s.
async fn ask(mut server: NameServerConfig, port: u16, query: Query) -> std::result::Result<Vec<String>, NetError> {
    for connection in &mut server.connections {
        connection.port = port;
    }
    let context = Arc::new(PoolContext::new(ResolverOpts::default(), TlsConfig::new()?));
    let pool = NameServerPool::from_config([server], context, TokioRuntimeProvider::default());

    // Some servers refuse EDNS.
    let mut options = DnsRequestOptions::default();
    options.use_edns = false;
    Ok(targets(&pool.lookup(query, options).first_answer().await?.answers))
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

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::rdata::SRV;
    use tokio::net::UdpSocket;

    /// A server that gives this code to all queries over UDP. With `NoError`, it names the target `m1.test:2380`.
    async fn server(code: ResponseCode) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
                let mut reply = Message::from_vec(&bytes[..length]).unwrap().into_response();
                reply.metadata.response_code = code;
                if code == ResponseCode::NoError {
                    let target = RData::SRV(SRV::new(0, 0, 2380, "m1.test.".parse().unwrap()));
                    reply.add_answer(Record::from_rdata(reply.queries[0].name().clone(), 1, target));
                }
                socket.send_to(&reply.to_vec().unwrap(), from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn the_first_server_that_answers_decides_and_a_failure_is_no_absence() {
        let knows = server(ResponseCode::NoError).await;
        let denies = server(ResponseCode::NXDomain).await;
        let fails = server(ResponseCode::ServFail).await;
        let look_up = async |servers| {
            let query = Query::query("_etcd-server._tcp.test.".parse().unwrap(), RecordType::SRV);
            Resolver { servers, search_domains: Vec::new() }.look_up(query).await
        };

        assert_eq!(look_up(vec![fails, knows, denies]).await.unwrap(), ["m1.test:2380"]);
        assert!(look_up(vec![denies, knows]).await.unwrap().is_empty());
        let failure = look_up(vec![fails]).await.unwrap_err().to_string();
        assert!(failure.contains(&format!("at {fails}")), "{failure}");
    }
}
