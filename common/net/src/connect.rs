//! Connects to a host name, using whichever of its addresses accepts the connection first (RFC 8305).

use crate::limits::{ADDRESSES_MAX, FALLBACK_DELAY, LOOKUP_TIMEOUT};
use crate::lookup;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use std::convert::Infallible;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::{ServiceExt, service_fn};

/// Opens TCP connections.
#[derive(Clone, Copy, Debug)]
pub struct Connector {
    /// How long the lookup of a name may take.
    pub lookup_timeout: Duration,
    /// How long the addresses may take to accept.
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
    /// The lookup has failed, the time is up, or all addresses have failed. The error is then the earliest of theirs.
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

    async fn race(&self, addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
        let addresses = addresses.into_iter().take(ADDRESSES_MAX);
        let resolver = service_fn(move |_| std::future::ready(Ok::<_, Infallible>(addresses.clone())));
        let mut connector = HttpConnector::new_with_resolver(resolver);
        connector.set_connection_attempt_delay(Some(FALLBACK_DELAY));
        connector.set_nodelay(true);

        // With a local address of only one family, the connector would skip the addresses of the other.
        match self.source.filter(|source| UdpSocket::bind((*source, 0)).is_ok()) {
            Some(IpAddr::V4(source)) => connector.set_local_addresses(source, Ipv6Addr::UNSPECIFIED),
            Some(IpAddr::V6(source)) => connector.set_local_addresses(Ipv4Addr::UNSPECIFIED, source),
            None => {}
        }

        match timeout(self.connect_timeout, connector.oneshot(Uri::from_static("http://resolved"))).await {
            Ok(Ok(stream)) => Ok(stream.into_inner()),
            Ok(Err(error)) => Err(system_error(&error)),
            Err(_) => Err(timed_out(format!("no connection within {:?}", self.connect_timeout))),
        }
    }
}

/// The cause of a connector's error, whose own text only says that it has failed.
fn system_error(error: &dyn Error) -> io::Error {
    match error.source().and_then(|cause| cause.downcast_ref::<io::Error>()) {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error.to_string()),
    }
}

fn timed_out(text: String) -> io::Error {
    io::Error::new(ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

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
    async fn a_refusal_does_not_hide_an_address_that_is_silent() {
        let ((dropped, _listener), (refused, _socket)) = (dropping().await, refusing());
        let kind = async |time, addresses| Connector::new(time).race(addresses).await.unwrap_err().kind();
        assert_eq!(kind(LONG, vec![refused, refused]).await, ErrorKind::ConnectionRefused);
        assert_eq!(kind(FALLBACK_DELAY, vec![refused, dropped]).await, ErrorKind::TimedOut);
        assert_eq!(kind(FALLBACK_DELAY, vec![dropped, refused]).await, ErrorKind::TimedOut);
    }

    #[cfg(target_os = "linux")] // Others have only one IPv4 address for loopback.
    #[tokio::test]
    async fn the_source_is_bound_if_this_machine_has_it_and_its_family_fits() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (source, bound) in [("127.0.0.7", "127.0.0.7"), ("192.0.2.1", "127.0.0.1"), ("::1", "127.0.0.1")] {
            let connector = Connector { source: source.parse().ok(), ..Connector::new(LONG) };
            let stream = connector.race(vec![listener.local_addr().unwrap()]).await.unwrap();
            assert_eq!(stream.local_addr().unwrap().ip().to_string(), bound, "{source}");
        }
    }
}
