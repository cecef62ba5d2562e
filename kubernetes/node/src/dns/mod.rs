//! The pods' name server.
//!
//! It answers queries for the cluster's names from *mirrors*, local copies of the Services and EndpointSlices, so pods
//! can find each other even while the API is down. The module `zone` computes those records.
//!
//! All other queries are forwarded to the machine's name servers. Pods often cannot query those servers directly,
//! because the servers listen on the machine's loopback address.

mod zone;

pub(super) use zone::{SERVICE_FIELDS, SLICE_FIELDS};

use super::layout::{DNS_PORT, DOMAIN, LOCAL_ADDRESS, Network, POD_NETWORK};
use super::limits::{
    ALIASES_MAX, DATAGRAM_BYTES_MAX, DNS_CONNECTION_TIMEOUT, FORWARDED_MAX, NAME_SERVERS_MAX, QUERIES_MAX,
    QUERY_BYTES_MAX, RETRY_PAUSE, UPSTREAM_QUERY_TIMEOUT,
};
use super::mirror::Mirror;
use super::network;
use anyhow::{Context as _, Result, bail, ensure};
use simple_dns::rdata::{CNAME, PTR, RData, SRV};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, Question, RCODE, ResourceRecord, header_buffer};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zone::{Record, Records, Zone};

const TTL_SECONDS: u32 = 5;

/// The size of a message's header, which begins with the two bytes of its id.
const HEADER_BYTES: usize = 12;

/// Reads the machine's `resolv.conf`. A missing one counts as empty.
pub(super) fn machine_config() -> Result<resolv_conf::Config> {
    let text = match std::fs::read("/etc/resolv.conf") {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        text => text.context("read /etc/resolv.conf")?,
    };

    // The C library skips lines that it does not understand, too.
    let (config, _errors) = resolv_conf::Config::parse_with_errors(&text);
    Ok(config)
}

/// Returns the machine's name servers, excluding our own address. Called for each forwarded query, because the servers
/// change when a laptop switches networks.
pub(super) fn machine_servers() -> Result<Vec<SocketAddr>> {
    let servers = machine_config()?.get_nameservers_or_local().into_iter().map(IpAddr::from);
    Ok(servers.filter(|server| *server != LOCAL_ADDRESS).map(|server| (server, DNS_PORT).into()).collect())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Udp,
    Tcp,
}

pub(super) struct Resolver {
    services: Mirror,
    slices: Mirror,
    service_network: Network,
    /// Returns the name servers to which other queries are forwarded.
    upstream_servers: Box<dyn Fn() -> Result<Vec<SocketAddr>> + Send + Sync>,
    /// Limits concurrent forwarded queries, so that an unresponsive upstream cannot block queries for cluster names.
    forward_permits: Semaphore,
}

impl Resolver {
    pub(super) fn new(
        services: Mirror,
        slices: Mirror,
        service_network: Network,
        upstream_servers: impl Fn() -> Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            services,
            slices,
            service_network,
            upstream_servers: Box::new(upstream_servers),
            forward_permits: Semaphore::new(FORWARDED_MAX),
        })
    }

    /// Serves each datagram in a task. At [`QUERIES_MAX`], further ones wait in the kernel's queue.
    pub(super) async fn serve_udp(self: Arc<Self>, socket: UdpSocket) {
        let socket = Arc::new(socket);
        let mut tasks = JoinSet::new();
        let mut buffer = [0; QUERY_BYTES_MAX];
        loop {
            tokio::select! {
                Some(_) = tasks.join_next() => {}
                received = socket.recv_from(&mut buffer), if tasks.len() < QUERIES_MAX => match received {
                    Ok((bytes, client)) => {
                        tasks.spawn(self.clone().serve_datagram(socket.clone(), buffer[..bytes].to_vec(), client));
                    }
                    Err(_) => sleep(RETRY_PAUSE).await,
                },
            }
        }
    }

    /// Answers one datagram. A datagram that is not a valid query gets no response.
    async fn serve_datagram(self: Arc<Self>, socket: Arc<UdpSocket>, query: Vec<u8>, client: SocketAddr) -> Result<()> {
        let response = self.respond(&query, Transport::Udp).await?;
        socket.send_to(&response, client).await?;
        Ok(())
    }

    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let serve = |stream| timeout(DNS_CONNECTION_TIMEOUT, self.clone().serve_connection(stream));
        network::accept(listener, QUERIES_MAX, serve).await;
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream) -> Result<()> {
        loop {
            let query = read_message(&mut stream, QUERY_BYTES_MAX).await?;
            let response = self.respond(&query, Transport::Tcp).await?;
            write_message(&mut stream, &response).await?;
        }
    }

    /// Returns the response to a message.
    ///
    /// # Errors
    ///
    /// Fails if the message is malformed, or is a response itself.
    async fn respond(&self, message: &[u8], transport: Transport) -> Result<Vec<u8>> {
        let query = Packet::parse(message)?;
        ensure!(!query.has_flags(PacketFlag::RESPONSE), "it is no query");

        let mut response = empty_response(&query);
        if query.opcode() != OPCODE::StandardQuery {
            *response.rcode_mut() = RCODE::NotImplemented;
            return encode_to_fit(response, transport);
        }

        let code = match &query.questions[..] {
            [question] if self.is_authoritative_for(&question.qname) => {
                response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
                self.answer(question, query.id(), &mut response.answers).await.unwrap_or(RCODE::ServerFailure)
            }
            [_] => match self.forward(message, transport).await {
                Ok(upstream_response) => return Ok(upstream_response),
                Err(_) => RCODE::ServerFailure,
            },
            _ => RCODE::FormatError,
        };
        *response.rcode_mut() = code;

        encode_to_fit(response, transport)
    }

    /// Whether a name is in the cluster's domain, or is the reverse name of one of its addresses.
    fn is_authoritative_for(&self, name: &Name<'_>) -> bool {
        let name = name.to_string().to_ascii_lowercase();
        let is_in_domain = name == DOMAIN || name.ends_with(&format!(".{DOMAIN}"));
        let is_own_address = |address| POD_NETWORK.contains(&address) || self.service_network.contains(&address);
        is_in_domain || zone::address_of_reverse_name(&name).is_some_and(is_own_address)
    }

    fn records(&self, name: &Name<'_>) -> Result<Records> {
        let services = self.services.borrow();
        let slices = self.slices.borrow();

        // Fail the query until the mirrors are loaded. Answering "no such name" could be wrong, and clients would cache
        // it.
        let (Some(services), Some(slices)) = (&*services, &*slices) else { bail!("the mirrors are empty") };
        Ok(Zone { services, slices }.records(&name.to_string().to_ascii_lowercase()))
    }

    /// Resolves one of the cluster's names, and appends its records to `answers`. It follows aliases, since a pod's
    /// resolver does not.
    async fn answer(&self, question: &Question<'_>, id: u16, answers: &mut Vec<ResourceRecord<'_>>) -> Result<RCODE> {
        let mut name = question.qname.clone().into_owned();
        for _ in 0..ALIASES_MAX {
            if !self.is_authoritative_for(&name) {
                let unicast_response = false;
                let question = Question::new(name, question.qtype, question.qclass, unicast_response);
                return self.answer_from_upstream(question, id, answers).await;
            }

            let records = self.records(&name)?;
            let resource_record = |record| ResourceRecord::new(name.clone(), CLASS::IN, TTL_SECONDS, rdata(record));

            // An alias is the only record of its name, and answers every type of question.
            if let Some(alias @ Record::Cname(target)) = records.first() {
                answers.push(resource_record(alias));
                name = owned_name(target);
                continue;
            }

            answers.extend(records.iter().map(resource_record).filter(|record| record.match_qtype(question.qtype)));
            return Ok(if records.is_empty() { RCODE::NameError } else { RCODE::NoError });
        }
        bail!("there are more than {ALIASES_MAX} aliases")
    }

    /// Adds the answers of the machine's name servers, for an alias that leads out of the cluster.
    async fn answer_from_upstream(
        &self,
        question: Question<'_>,
        id: u16,
        answers: &mut Vec<ResourceRecord<'_>>,
    ) -> Result<RCODE> {
        let mut query = Packet::new_query(id);
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(question);

        let message = self.forward(&query.build_bytes_vec()?, Transport::Udp).await?;
        let response = Packet::parse(&message)?;
        answers.extend(response.answers.iter().cloned().map(ResourceRecord::into_owned));
        Ok(response.rcode())
    }

    /// Tries the machine's name servers in order, and returns the first response other than SERVFAIL or REFUSED. If
    /// there is none, returns the last response received.
    async fn forward(&self, query: &[u8], transport: Transport) -> Result<Vec<u8>> {
        let _permit = self.forward_permits.try_acquire()?;

        let mut last_refusal = None;
        for server in (self.upstream_servers)()?.into_iter().take(NAME_SERVERS_MAX) {
            let Ok(Ok(response)) = timeout(UPSTREAM_QUERY_TIMEOUT, ask(server, query, transport)).await else {
                continue;
            };
            match header_buffer::rcode(&response)? {
                RCODE::ServerFailure | RCODE::Refused => last_refusal = Some(response),
                _ => return Ok(response),
            }
        }
        last_refusal.context("no name server responds")
    }
}

/// A response that repeats a query's first question, and has no answers yet.
fn empty_response<'a>(query: &Packet<'a>) -> Packet<'a> {
    let mut response = Packet::new_reply(query.id());
    response.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        response.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if let Some(question) = query.questions.first() {
        response.questions.push(question.clone());
    }
    response
}

/// Encodes a response. If it is too long for its transport, drops answers until it fits and marks it as truncated.
fn encode_to_fit(mut response: Packet<'_>, transport: Transport) -> Result<Vec<u8>> {
    let bytes_max = match transport {
        Transport::Udp => DATAGRAM_BYTES_MAX,
        Transport::Tcp => u16::MAX.into(),
    };
    loop {
        let bytes = response.build_bytes_vec_compressed()?;
        if bytes.len() <= bytes_max || response.answers.is_empty() {
            return Ok(bytes);
        }
        response.answers.truncate(response.answers.len() * 3 / 4);
        response.set_flags(PacketFlag::TRUNCATION);
    }
}

fn rdata(record: &Record) -> RData<'static> {
    match record {
        Record::A(address) => RData::A((*address).into()),
        Record::Cname(target) => RData::CNAME(CNAME(owned_name(target))),
        Record::Srv { port, target } => {
            RData::SRV(SRV { priority: 0, weight: 100, port: *port, target: owned_name(target) })
        }
        Record::Ptr(target) => RData::PTR(PTR(owned_name(target))),
    }
}

fn owned_name(name: &str) -> Name<'static> {
    Name::new_unchecked(name).into_owned()
}

/// Sends a query to one name server, and returns its response.
async fn ask(server: SocketAddr, query: &[u8], transport: Transport) -> Result<Vec<u8>> {
    let response = match transport {
        Transport::Tcp => ask_over_tcp(server, query).await?,
        Transport::Udp => ask_over_udp(server, query).await?,
    };

    let has_same_id = response.get(..2) == query.get(..2);
    ensure!(response.len() >= HEADER_BYTES && has_same_id, "the response belongs to another query");
    Ok(response)
}

async fn ask_over_tcp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, query).await?;
    read_message(&mut stream, u16::MAX.into()).await
}

async fn ask_over_udp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let any_address: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any_address, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut response = Vec::with_capacity(u16::MAX.into());
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

/// Reads a DNS message from TCP, where each message is prefixed with a two-byte length.
async fn read_message(stream: &mut TcpStream, bytes_max: usize) -> Result<Vec<u8>> {
    let bytes = stream.read_u16().await?.into();
    ensure!(bytes <= bytes_max, "the message has more than {bytes_max} bytes");

    let mut message = vec![0; bytes];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> Result<()> {
    let length = u16::try_from(message.len())?.to_be_bytes();
    stream.write_all(&[&length, message].concat()).await?;
    Ok(())
}

#[cfg(test)]
mod tests;
