//! Finds the members of a cluster in DNS SRV records, under the names that etcd uses, and the names of an address.

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

/// A name server as `ADDRESS:PORT`, which replaces the system's.
const SERVER_VARIABLE: &str = "MECHI_NAME_SERVER";

/// How long a name server may take; then the next one is asked.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How often each name server is asked.
const ATTEMPTS: usize = 2;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Returns the sorted URLs of `service` (`etcd-server` or `etcd-client`) in `domain`. `suffix` tells clusters of one domain
/// apart, and may be empty. Blocks.
///
/// - Errors: no name server answers, or there is no record.
pub fn urls(service: &str, suffix: &str, domain: &str) -> Result<Vec<String>> {
    let (servers, search) = name_servers()?;
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let searched = search.iter().filter(|_| !domain.ends_with('.')).map(|parent| format!("{domain}.{parent}"));
    for domain in std::iter::once(domain.to_owned()).chain(searched) {
        let mut urls = Vec::new();
        for (scheme, ssl) in [("https", "-ssl"), ("http", "")] {
            let targets = look_up(&servers, &format!("_{service}{ssl}{suffix}._tcp.{domain}"), TYPE::SRV)?;
            urls.extend(targets.iter().map(|target| format!("{scheme}://{target}")));
        }
        if !urls.is_empty() {
            urls.sort();
            urls.dedup();
            return Ok(urls);
        }
    }
    Err(format!("DNS has no SRV record _{service}-ssl{suffix}._tcp.{domain} or _{service}{suffix}._tcp.{domain}")
        .into())
}

/// Returns the host names of an address: those in `/etc/hosts`, or else its PTR records; none if that fails. Blocks.
///
/// The C library returns only one name, and a pod in Kubernetes has one for each of its services.
pub fn names_of(address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in std::fs::read_to_string("/etc/hosts").unwrap_or_default().lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        if words.next().and_then(|word| word.parse().ok()) == Some(address) {
            names.extend(words.map(str::to_owned));
        }
    }
    if !names.is_empty() {
        return names;
    }
    let reversed = match address {
        IpAddr::V4(v4) => v4.octets().iter().fold("in-addr.arpa".to_owned(), |rest, byte| format!("{byte}.{rest}")),
        IpAddr::V6(v6) => v6
            .octets()
            .iter()
            .fold("ip6.arpa".to_owned(), |rest, byte| format!("{:x}.{:x}.{rest}", byte & 15, byte >> 4)),
    };
    name_servers().and_then(|(servers, _)| look_up(&servers, &reversed, TYPE::PTR)).unwrap_or_default()
}

/// The name servers, and the domains that complete a relative name.
fn name_servers() -> Result<(Vec<SocketAddr>, Vec<String>)> {
    if let Ok(server) = std::env::var(SERVER_VARIABLE) {
        let server = server.parse().map_err(|_| format!("{SERVER_VARIABLE}={server} is not ADDRESS:PORT"))?;
        return Ok((vec![server], Vec::new()));
    }
    let text = std::fs::read("/etc/resolv.conf").map_err(|error| format!("read /etc/resolv.conf: {error}"))?;
    // The C library skips lines that it does not understand, too.
    let (config, _) = resolv_conf::Config::parse_with_errors(&text);
    let servers = config.get_nameservers_or_local().into_iter().map(|ip| SocketAddr::new(ip.into(), 53));
    Ok((servers.collect(), config.get_last_search_or_domain().cloned().collect()))
}

/// The targets of a name as `HOST:PORT` (SRV) or `HOST` (PTR), from the first server that answers.
fn look_up(servers: &[SocketAddr], name: &str, kind: TYPE) -> Result<Vec<String>> {
    let mut last = String::new();
    for server in servers.repeat(ATTEMPTS) {
        match ask(server, name, kind) {
            Ok(targets) => return Ok(targets),
            Err(error) => last = format!("look up {name} at {server}: {error}"),
        }
    }
    Err(last.into())
}

fn ask(server: SocketAddr, name: &str, kind: TYPE) -> Result<Vec<String>> {
    let mut query = Packet::new_query(RandomState::new().hash_one(()) as u16);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new(name)?, kind.into(), CLASS::IN.into(), false));
    let sent = query.build_bytes_vec()?;
    let mut received = over_udp(server, &sent)?;
    // Retry a truncated answer over TCP: a partial member list would bootstrap a different cluster.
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
    let bytes = socket.recv(&mut answer)?;
    // The header has twelve bytes.
    answer.truncate(bytes.max(12));
    Ok(answer)
}

fn over_tcp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), query].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer)?;
    Ok(answer)
}
