//! Opens connections to other members.

use super::hello::{Hello, Lane};
use super::timeouts::Timeouts;
use crate::config::Config;
use crate::config::urls::{Scheme, Url};
use crate::eager;
use crate::limits::PEER_FRAME_BYTES;
use crate::tls::{Socket, Tls};
use futures_util::stream::{BoxStream, FuturesUnordered, StreamExt};
use hyper_util::rt::TokioIo;
use mechi_core::types::MemberId;
use mechi_net::Connector;
use mechi_net::limits::FALLBACK_DELAY;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

/// Opens gRPC connections to other members.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    pub(super) hello: Hello,
    /// For URLs that ask for it.
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) source: Option<IpAddr>,
    pub(super) timeouts: Timeouts,
    pub(super) ping_interval: Duration,
}

impl Dialer {
    /// Opens a new connection. It does not reconnect, so that the caller notices when it breaks.
    pub(super) async fn connect(&self, url: &Url) -> Result<Channel, String> {
        self.open(url).await.map_err(|error| format!("{url}: {error}"))
    }

    /// Dials a member's URLs side by side, each a little after the one before. Returns the outcomes as they come.
    pub(super) fn connect_each(&self, urls: Vec<Url>) -> BoxStream<'_, (Url, Result<Channel, String>)> {
        let connect = |(place, url): (u32, Url)| async move {
            if place > 0 {
                sleep(FALLBACK_DELAY * place).await;
            }
            let connected = self.connect(&url).await;
            (url, connected)
        };
        (0..).zip(urls).map(connect).collect::<FuturesUnordered<_>>().boxed()
    }

    async fn open(&self, url: &Url) -> Result<Channel, String> {
        let transport = Transport { tls: self.tls.as_deref(), source: self.source, timeouts: self.timeouts };
        let stream = transport.dial(url, b"h2").await.map_err(|error| error.to_string())?;
        let mut stream = Some(TokioIo::new(stream));
        let connector = tower::service_fn(move |_| {
            let stream = stream.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected));
            async move { stream }
        });
        let endpoint = Endpoint::from_shared(origin(url)).map_err(|error| error.to_string())?;
        let endpoint = endpoint
            .executor(eager::Executor)
            .tcp_nodelay(true)
            // Only the parts of snapshots come back in large messages; each frame costs both sides a system call.
            .max_frame_size(PEER_FRAME_BYTES)
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.timeouts.silence)
            .keep_alive_while_idle(true);
        endpoint.connect_with_connector(connector).await.map_err(|error| explain(&error))
    }

    /// Wraps a message to `to`.
    pub(super) fn request<T>(&self, message: T, to: MemberId, lane: Lane) -> tonic::Request<T> {
        self.hello.request(message, to, lane)
    }
}

/// A connection to another member.
pub(crate) type Connection = Either<Socket, Box<TlsStream<Socket>>>;

/// The settings of all connections from this member to others.
#[derive(Clone, Copy, Debug)]
pub struct Transport<'a> {
    /// For URLs that ask for it.
    pub tls: Option<&'a Tls>,
    /// The local address; `None` leaves it to the system.
    pub source: Option<IpAddr>,
    /// The time limits.
    pub timeouts: Timeouts,
}

impl<'a> Transport<'a> {
    /// The transport for a question to another member.
    pub fn brief(config: &Config, tls: Option<&'a Tls>) -> Self {
        Self { tls, source: config.peer_source, timeouts: Timeouts::brief(config.election_timeout) }
    }

    /// Connects to a URL of another member; `protocol` is the ALPN protocol name.
    ///
    /// - Errors: of the lookup, the connection or the handshake. `ConnectionRefused` only if every address refuses: the
    ///   guards of a recovery take it as proof that no member listens.
    pub(crate) async fn dial(&self, url: &Url, protocol: &[u8]) -> io::Result<Connection> {
        let Timeouts { connect, silence } = self.timeouts;
        let late = |what, time| io::Error::new(ErrorKind::TimedOut, format!("no {what} within {time:?}"));
        let host = host(url);
        let socket = match url.socket_path() {
            Some(path) => {
                let connected = timeout(connect, UnixStream::connect(path)).await;
                Either::Right(connected.map_err(|_| late("connection", connect))??)
            }
            None => {
                let connector = Connector { source: self.source, ..Connector::new(connect) };
                Either::Left(connector.connect(host, url.port()).await?)
            }
        };
        if !url.is_secure() {
            return Ok(Either::Left(socket));
        }
        let needed = "https between members needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file";
        let tls = self.tls.ok_or_else(|| io::Error::new(ErrorKind::Unsupported, needed))?;
        let secured = timeout(silence, tls.connect(host, socket, protocol)).await;
        Ok(Either::Right(Box::new(secured.map_err(|_| late("TLS handshake", silence))??)))
    }
}

/// The host that is looked up for a URL, and that its certificate must name.
pub(crate) fn host(url: &Url) -> &str {
    if url.host().is_empty() || url.socket_path().is_some() { "localhost" } else { url.host() }
}

/// The URL as HTTP/2's `:authority` wants it.
fn origin(url: &Url) -> String {
    match url.scheme() {
        Scheme::Unix | Scheme::Unixs => "http://localhost".into(),
        _ if url.host().contains(':') => format!("http://[{}]:{}", url.host(), url.port()),
        _ if url.host().is_empty() => format!("http://localhost:{}", url.port()),
        _ => format!("http://{}:{}", url.host(), url.port()),
    }
}

/// An error with its causes: the library's own message says only that the connection failed.
pub(super) fn explain(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |cause| (**cause).source());
    // A status displays its causes in debug format.
    let message = error.downcast_ref::<tonic::Status>().map(tonic::Status::message).filter(|text| !text.is_empty());
    let mut text = message.map_or_else(|| error.to_string(), str::to_owned);
    for cause in causes.map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
