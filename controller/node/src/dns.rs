//! The pods' name server. It answers for the cluster from mirrors, so also while the API is down, and forwards other
//! queries to the machine's name servers.

use super::client::Mirror;
use super::layout::{DNS_PORT, DOMAIN, LOCAL_ADDRESS, Network, POD_NETWORK};
use super::limits::{
    ALIASES_MAX, DATAGRAM_BYTES_MAX, DNS_CONNECTION_MAX, FORWARD_MAX, FORWARDED_MAX, NAME_SERVERS_MAX, QUERIES_MAX,
    QUERY_BYTES_MAX, RETRY_PAUSE,
};
use super::names::{self, Record, Records, Zone};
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

const TTL_SECONDS: u32 = 5;

pub(super) fn machine_config() -> Result<resolv_conf::Config> {
    let text = match std::fs::read("/etc/resolv.conf") {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        text => text.context("read /etc/resolv.conf")?,
    };
    // The C library skips lines that it does not understand, too.
    Ok(resolv_conf::Config::parse_with_errors(&text).0)
}

/// The file is read for each query, since a laptop's name servers change.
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
    servers: Box<dyn Fn() -> Result<Vec<SocketAddr>> + Send + Sync>,
    forwarded: Semaphore,
}

impl Resolver {
    pub(super) fn new(
        services: Mirror,
        slices: Mirror,
        service_network: Network,
        servers: impl Fn() -> Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let (servers, forwarded) = (Box::new(servers), Semaphore::new(FORWARDED_MAX));
        Arc::new(Self { services, slices, service_network, servers, forwarded })
    }

    pub(super) async fn serve_udp(self: Arc<Self>, socket: UdpSocket) {
        let (socket, mut queries, mut query) = (Arc::new(socket), JoinSet::new(), [0; QUERY_BYTES_MAX]);
        loop {
            tokio::select! {
                Some(_) = queries.join_next() => {}
                received = socket.recv_from(&mut query), if queries.len() < QUERIES_MAX => {
                    let Ok((bytes, client)) = received else {
                        sleep(RETRY_PAUSE).await;
                        continue;
                    };
                    let (resolver, socket, query) = (self.clone(), socket.clone(), query[..bytes].to_vec());
                    // What is no query gets no response.
                    queries.spawn(async move {
                        anyhow::Ok(socket.send_to(&resolver.respond(&query, Transport::Udp).await?, client).await?)
                    });
                }
            }
        }
    }

    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        network::accept(listener, QUERIES_MAX, |stream| timeout(DNS_CONNECTION_MAX, self.clone().converse(stream)))
            .await;
    }

    async fn converse(self: Arc<Self>, mut stream: TcpStream) -> Result<()> {
        loop {
            let query = read_message(&mut stream, QUERY_BYTES_MAX).await?;
            write_message(&mut stream, &self.respond(&query, Transport::Tcp).await?).await?;
        }
    }

    async fn respond(&self, bytes: &[u8], transport: Transport) -> Result<Vec<u8>> {
        let query = Packet::parse(bytes)?;
        ensure!(!query.has_flags(PacketFlag::RESPONSE), "it is no query");
        let mut response = Packet::new_reply(query.id());
        response.set_flags(PacketFlag::RECURSION_AVAILABLE);
        if query.has_flags(PacketFlag::RECURSION_DESIRED) {
            response.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        response.questions.extend(query.questions.first().cloned());
        let code = match &query.questions[..] {
            _ if query.opcode() != OPCODE::StandardQuery => RCODE::NotImplemented,
            [question] if self.is_own(&question.qname) => {
                response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
                self.answer(question, query.id(), &mut response.answers).await.unwrap_or(RCODE::ServerFailure)
            }
            [_] => match self.forward(bytes, transport).await {
                Ok(response) => return Ok(response),
                Err(_) => RCODE::ServerFailure,
            },
            _ => RCODE::FormatError,
        };
        *response.rcode_mut() = code;
        let bytes_max = if transport == Transport::Udp { DATAGRAM_BYTES_MAX } else { u16::MAX.into() };
        loop {
            let bytes = response.build_bytes_vec_compressed()?;
            if bytes.len() <= bytes_max || response.answers.is_empty() {
                return Ok(bytes);
            }
            response.answers.truncate(response.answers.len() * 3 / 4);
            response.set_flags(PacketFlag::TRUNCATION);
        }
    }

    fn is_own(&self, name: &Name<'_>) -> bool {
        let name = name.to_string().to_ascii_lowercase();
        let is_own_address = |address| POD_NETWORK.has(address) || self.service_network.has(address);
        format!(".{name}").ends_with(&format!(".{DOMAIN}")) || names::reversed(&name).is_some_and(is_own_address)
    }

    fn records(&self, name: &Name<'_>) -> Result<Records> {
        let (services, slices) = (self.services.borrow(), self.slices.borrow());
        // That a name does not exist is known only after the first list.
        let (services, slices) = services.as_ref().zip(slices.as_ref()).context("the mirrors are empty")?;
        Ok(Zone { services, slices }.records(&name.to_string().to_ascii_lowercase()))
    }

    /// Follows aliases, since a pod's resolver does not.
    async fn answer(&self, question: &Question<'_>, id: u16, answers: &mut Vec<ResourceRecord<'_>>) -> Result<RCODE> {
        let named = |name: &str| Name::new_unchecked(name).into_owned();
        let mut name = question.qname.clone().into_owned();
        for _ in 0..ALIASES_MAX {
            if !self.is_own(&name) {
                let mut query = Packet::new_query(id);
                query.set_flags(PacketFlag::RECURSION_DESIRED);
                query.questions.push(Question::new(name, question.qtype, question.qclass, false));
                let response = self.forward(&query.build_bytes_vec()?, Transport::Udp).await?;
                let response = Packet::parse(&response)?;
                answers.extend(response.answers.iter().cloned().map(ResourceRecord::into_owned));
                return Ok(response.rcode());
            }
            let (records, mut alias) = (self.records(&name)?, None);
            for record in &records {
                let data = match record {
                    Record::A(address) => RData::A((*address).into()),
                    Record::Cname(target) => RData::CNAME(CNAME(alias.insert(named(target)).clone())),
                    Record::Srv(port, target) => {
                        RData::SRV(SRV { priority: 0, weight: 100, port: *port, target: named(target) })
                    }
                    Record::Ptr(target) => RData::PTR(PTR(named(target))),
                };
                let record = ResourceRecord::new(name.clone(), CLASS::IN, TTL_SECONDS, data);
                if alias.is_some() || record.match_qtype(question.qtype) {
                    answers.push(record);
                }
            }
            match alias {
                Some(alias) => name = alias,
                None => return Ok(if records.is_empty() { RCODE::NameError } else { RCODE::NoError }),
            }
        }
        bail!("there are more than {ALIASES_MAX} aliases")
    }

    async fn forward(&self, query: &[u8], transport: Transport) -> Result<Vec<u8>> {
        let (_permit, mut refusal) = (self.forwarded.try_acquire()?, None);
        for server in (self.servers)()?.into_iter().take(NAME_SERVERS_MAX) {
            let Ok(Ok(response)) = timeout(FORWARD_MAX, ask(server, query, transport)).await else { continue };
            match header_buffer::rcode(&response)? {
                RCODE::ServerFailure | RCODE::Refused => refusal = Some(response),
                _ => return Ok(response),
            }
        }
        refusal.context("no name server responds")
    }
}

async fn ask(server: SocketAddr, query: &[u8], transport: Transport) -> Result<Vec<u8>> {
    let response = if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, query).await?;
        read_message(&mut stream, u16::MAX.into()).await?
    } else {
        let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let (socket, mut response) = (UdpSocket::bind((any, 0)).await?, Vec::with_capacity(u16::MAX.into()));
        socket.connect(server).await?;
        socket.send(query).await?;
        socket.recv_buf(&mut response).await?;
        response
    };
    // The header has twelve bytes, and begins with the id.
    ensure!(response.len() >= 12 && response.get(..2) == query.get(..2), "the response belongs to another query");
    Ok(response)
}

async fn read_message(stream: &mut TcpStream, bytes_max: usize) -> Result<Vec<u8>> {
    let bytes = stream.read_u16().await?.into();
    ensure!(bytes <= bytes_max, "the message has more than {bytes_max} bytes");
    let mut message = vec![0; bytes];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> Result<()> {
    Ok(stream.write_all(&[&u16::try_from(message.len())?.to_be_bytes(), message].concat()).await?)
}

#[cfg(test)]
mod tests;
