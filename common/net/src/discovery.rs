//! Direct DNS queries for data that the system resolver does not provide: SRV records, and all names of an address.
//!
//! All functions here block.

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

/// The environment variable that overrides the system's name servers, in the form `ADDRESS:PORT`.
const SERVER_VARIABLE: &str = "MECHI_NAME_SERVER";

/// How long to wait for a name server before trying the next.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How many times each name server is asked.
const ATTEMPTS: usize = 2;

/// The length of the header of a DNS message.
const HEADER_BYTES: usize = 12;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Returns the sorted URLs of `service` (`etcd-server` or `etcd-client`) in `domain`, from the SRV records that etcd
/// uses. `suffix` tells the clusters of one domain apart, and may be empty.
///
/// # Errors
///
/// Fails if no name server answers, or if there is no record.
pub fn urls(service: &str, suffix: &str, domain: &str) -> Result<Vec<String>> {
    let resolver = Resolver::from_system()?;
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let with_tls = format!("_{service}-ssl{suffix}._tcp");
    let without_tls = format!("_{service}{suffix}._tcp");

    for candidate in resolver.candidate_names(domain) {
        let mut urls = Vec::new();
        for (scheme, label) in [("https", &with_tls), ("http", &without_tls)] {
            for target in resolver.look_up(&format!("{label}.{candidate}"), TYPE::SRV)? {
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
pub fn names_of(address: IpAddr) -> Vec<String> {
    let names = names_in_hosts_file(address);
    if !names.is_empty() {
        return names;
    }

    let Ok(resolver) = Resolver::from_system() else { return Vec::new() };
    resolver.look_up(&reverse_name(address), TYPE::PTR).unwrap_or_default()
}

fn names_in_hosts_file(address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in std::fs::read_to_string("/etc/hosts").unwrap_or_default().lines() {
        let without_comment = line.split('#').next().unwrap_or_default();
        let mut words = without_comment.split_whitespace();
        if words.next().and_then(|word| word.parse().ok()) == Some(address) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

/// The DNS name for a reverse lookup: the address's bytes (IPv4) or nibbles (IPv6) in reverse order.
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let labels: String = address.octets().iter().rev().map(|byte| format!("{byte}.")).collect();
            labels + "in-addr.arpa"
        }
        IpAddr::V6(address) => {
            let nibbles = |byte: &u8| format!("{:x}.{:x}.", byte & 0xf, byte >> 4);
            let labels: String = address.octets().iter().rev().map(nibbles).collect();
            labels + "ip6.arpa"
        }
    }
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
            search_domains: config.get_last_search_or_domain().cloned().collect(),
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

    /// The targets of a name as `HOST:PORT` (SRV) or `HOST` (PTR), from the first server that answers.
    fn look_up(&self, name: &str, kind: TYPE) -> Result<Vec<String>> {
        let mut last_error = String::new();
        for server in self.servers.repeat(ATTEMPTS) {
            match ask(server, name, kind) {
                Ok(targets) => return Ok(targets),
                Err(error) => last_error = format!("look up {name} at {server}: {error}"),
            }
        }
        Err(last_error.into())
    }
}

/// Sends one query to one server. A name that does not exist has no targets.
fn ask(server: SocketAddr, name: &str, kind: TYPE) -> Result<Vec<String>> {
    let random_id = RandomState::new().hash_one(()) as u16;
    let mut query = Packet::new_query(random_id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new(name)?, kind.into(), CLASS::IN.into(), false));
    let sent = query.build_bytes_vec()?;

    // If the answer is truncated, repeat the query over TCP. A partial member list would bootstrap a different cluster.
    let mut received = over_udp(server, &sent)?;
    if simple_dns::header_buffer::has_flags(&received, PacketFlag::TRUNCATION)? {
        received = over_tcp(server, &sent)?;
    }

    let answer = Packet::parse(&received)?;
    if answer.id() != query.id() {
        return Err("the response belongs to another query".into());
    }
    if !matches!(answer.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(format!("the server answers {:?}", answer.rcode()).into());
    }

    let targets = answer.answers.iter().filter_map(|record| match &record.rdata {
        RData::PTR(ptr) if kind == TYPE::PTR => Some(ptr.0.to_string()),
        RData::SRV(srv) => Some(format!("{}:{}", srv.target, srv.port)),
        _ => None,
    });
    Ok(targets.collect())
}

fn over_udp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(query)?;

    let mut answer = vec![0; u16::MAX.into()];
    let received_bytes = socket.recv(&mut answer)?;
    // Keep at least a whole header, padded with zeros, because the caller reads its flags without checking the length.
    answer.truncate(received_bytes.max(HEADER_BYTES));
    Ok(answer)
}

fn over_tcp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;

    // Over TCP, each message has a two-byte length prefix.
    let query_length = u16::try_from(query.len())?.to_be_bytes();
    stream.write_all(&[&query_length, query].concat())?;

    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer)?;
    Ok(answer)
}
