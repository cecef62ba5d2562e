//! Connects to a host name, using whichever of its addresses accepts the connection first.
//!
//! Some addresses of a host may be dead, and trying them in sequence would cost a whole timeout each. The attempts
//! therefore overlap, as in RFC 8305 (Happy Eyeballs), sections 4 and 5. A new attempt starts as soon as an earlier
//! attempt fails or is slow, and the first to succeed wins.

use crate::limits::{ADDRESSES_MAX, FALLBACK_DELAY, LOOKUP_TIMEOUT};
use crate::lookup;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

/// Opens TCP connections.
#[derive(Clone, Copy, Debug)]
pub struct Connector {
    /// How long the lookup of a name may take.
    pub lookup_timeout: Duration,
    /// How long each address may take to accept.
    pub connect_timeout: Duration,
    /// The local address to bind when connecting to an address of the same IP family. It is ignored if it does not
    /// belong to this machine, for example behind NAT.
    pub source: Option<IpAddr>,
}

impl Connector {
    /// A connector that waits [`LOOKUP_TIMEOUT`] for a lookup, and lets the system choose the local address.
    pub fn new(connect_timeout: Duration) -> Self {
        Self { lookup_timeout: LOOKUP_TIMEOUT, connect_timeout, source: None }
    }

    /// Connects to `host`, a name or an IP address. The stream has `TCP_NODELAY`.
    ///
    /// # Errors
    ///
    /// The error is [`ErrorKind::ConnectionRefused`] only if every address refuses, which proves that nothing listens.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let Ok(addresses) = timeout(self.lookup_timeout, lookup(host, port)).await else {
            return Err(timed_out(format!("no address for {host} within {:?}", self.lookup_timeout)));
        };
        self.race(addresses?).await
    }

    /// Like [`Connector::connect`], for `HOST:PORT`. An IPv6 address must be in brackets.
    pub async fn connect_to(&self, authority: &str) -> io::Result<TcpStream> {
        let invalid = || io::Error::other(format!("{authority} is not HOST:PORT"));
        let (host, port) = authority.rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse().map_err(|_| invalid())?;
        self.connect(host.trim_matches(['[', ']']), port).await
    }

    /// Tries the addresses concurrently, starting a new attempt after each failure or after [`FALLBACK_DELAY`].
    async fn race(&self, addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
        let tries_all = addresses.len() <= ADDRESSES_MAX;
        let mut untried = interleave_families(addresses).take(ADDRESSES_MAX);
        let mut attempts = FuturesUnordered::new();
        let mut failures = Vec::new();

        loop {
            let next = untried.next();
            if let Some(address) = next {
                attempts.push(async move { self.attempt(address).await.map_err(|error| Failure { address, error }) });
            }

            tokio::select! {
                biased;
                ended = attempts.next() => match ended {
                    Some(Ok(stream)) => return Ok(stream),
                    Some(Err(failure)) => failures.push(failure),
                    None => break,
                },
                () = sleep(FALLBACK_DELAY), if next.is_some() => {}
            }
        }

        // Callers take `ConnectionRefused` as proof that no server is running. So report the least conclusive failure,
        // and never report a refusal if some addresses were not tried.
        Err(match failures.into_iter().max_by_key(Failure::listener_chance) {
            Some(Failure { error, .. }) if tries_all => error,
            Some(Failure { error, .. }) => {
                io::Error::other(format!("the first {ADDRESSES_MAX} addresses fail: {error}"))
            }
            None => io::Error::other("the name has no address"),
        })
    }

    async fn attempt(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(source) = self.source
            && source.is_ipv4() == address.is_ipv4()
        {
            bind_if_local(&socket, source)?;
        }

        let Ok(stream) = timeout(self.connect_timeout, socket.connect(address)).await else {
            return Err(timed_out(format!("no connection within {:?}", self.connect_timeout)));
        };
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Binds a socket to `source`, if this machine has that address.
fn bind_if_local(socket: &TcpSocket, source: IpAddr) -> io::Result<()> {
    match socket.bind(SocketAddr::new(source, 0)) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Ok(()),
        result => result,
    }
}

/// Interleaves IPv4 and IPv6 addresses, so that we try the second family early if the first is unreachable.
fn interleave_families(addresses: Vec<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
    let first_is_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (mut due, mut other): (VecDeque<_>, VecDeque<_>) =
        addresses.into_iter().partition(|address| address.is_ipv4() == first_is_ipv4);

    std::iter::from_fn(move || {
        let next = due.pop_front().or_else(|| other.pop_front());
        std::mem::swap(&mut due, &mut other);
        next
    })
}

/// The failed attempt on one address.
struct Failure {
    address: SocketAddr,
    error: io::Error,
}

/// Whether a server might still be listening despite a failed attempt, ordered from least to most likely.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ListenerChance {
    /// The address does not exist.
    NoSuchAddress,
    Refused,
    MayListen,
}

impl Failure {
    fn listener_chance(&self) -> ListenerChance {
        match self.error.kind() {
            ErrorKind::ConnectionRefused => ListenerChance::Refused,
            ErrorKind::TimedOut => ListenerChance::MayListen,
            // Any other error at `::1` means that this machine has no IPv6 loopback address.
            _ if self.address.is_ipv6() && self.address.ip().is_loopback() => ListenerChance::NoSuchAddress,
            _ => ListenerChance::MayListen,
        }
    }
}

fn timed_out(text: String) -> io::Error {
    io::Error::new(ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    const LONG: Duration = Duration::from_secs(600);

    /// A port without a listener, held by the socket.
    fn refusing() -> (SocketAddr, TcpSocket) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        (socket.local_addr().unwrap(), socket)
    }

    /// A listener whose backlog is full, so that the system drops further connections.
    async fn dropping() -> (SocketAddr, impl Sized) {
        let (address, socket) = refusing();
        let listener = socket.listen(0).unwrap();
        (address, (listener, TcpStream::connect(address).await.unwrap()))
    }

    #[tokio::test]
    async fn a_live_address_behind_dead_ones_is_reached() {
        let ((dropped, _listener), (refused, _socket)) = (dropping().await, refusing());
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = live.local_addr().unwrap();
        let stream = Connector::new(LONG).race(vec![dropped, refused, address]).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), address);
    }

    #[tokio::test]
    async fn the_connection_counts_as_refused_only_if_every_address_refuses() {
        let ((dropped, _listener), (refused, _socket)) = (dropping().await, refusing());
        let kind = async |time, addresses| Connector::new(time).race(addresses).await.unwrap_err().kind();
        assert_eq!(kind(LONG, vec![refused, refused]).await, ErrorKind::ConnectionRefused);
        assert_eq!(kind(FALLBACK_DELAY, vec![refused, dropped]).await, ErrorKind::TimedOut);
        assert_eq!(kind(FALLBACK_DELAY, vec![dropped, refused]).await, ErrorKind::TimedOut);
        assert_eq!(kind(LONG, vec![refused; ADDRESSES_MAX + 1]).await, ErrorKind::Other);
        assert_eq!(kind(LONG, vec![]).await, ErrorKind::Other);
    }

    #[test]
    fn families_take_turns() {
        let parse = |texts: [&str; 4]| texts.map(|text| text.parse().unwrap()).to_vec();
        let ordered: Vec<_> = interleave_families(parse(["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"])).collect();
        assert_eq!(ordered, parse(["[::1]:1", "127.0.0.1:4", "[::1]:2", "[::1]:3"]));
    }
}
