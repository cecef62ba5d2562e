//! Opens connections to other members.

use super::hello::{Hello, Lane};
use super::timeouts::Timeouts;
use crate::config::Config;
use crate::config::urls::{Scheme, Url};
use crate::fast_path_tasks;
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
    /// TLS between members, for `https` and `unixs` URLs.
    pub(super) tls: Option<Arc<Tls>>,
    /// The local address; `None` leaves it to the system.
    pub(super) source: Option<IpAddr>,
    pub(super) timeouts: Timeouts,
    pub(super) ping_interval: Duration,
}

impl Dialer {
    /// Opens a new connection. It does not reconnect, so that the caller notices when it breaks.
    pub(super) async fn connect(&self, url: &Url) -> Result<Channel, String> {
        self.open(url).await.map_err(|error| format!("{url}: {error}"))
    }

    /// Dials a member's URLs concurrently, starting each attempt a little after the previous one. Yields the results in
    /// the order in which they complete.
    pub(super) fn connect_each(&self, urls: Vec<Url>) -> BoxStream<'_, (Url, Result<Channel, String>)> {
        let connect = |(position, url): (u32, Url)| async move {
            if position > 0 {
                sleep(FALLBACK_DELAY * position).await;
            }
            let connected = self.connect(&url).await;
            (url, connected)
        };
        (0..).zip(urls).map(connect).collect::<FuturesUnordered<_>>().boxed()
    }

    async fn open(&self, url: &Url) -> Result<Channel, String> {
        let transport = Transport { tls: self.tls.as_deref(), source: self.source, timeouts: self.timeouts };
        let stream = transport.dial(url, b"h2").await.map_err(|error| error.to_string())?;

        // tonic calls the connector again to reconnect. To prevent that, our connector returns the open stream once,
        // and fails afterwards.
        let mut stream = Some(TokioIo::new(stream));
        let connector = tower::service_fn(move |_| {
            let stream = stream.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected));
            async move { stream }
        });

        let endpoint = Endpoint::from_shared(origin(url))
            .map_err(|error| error.to_string())?
            .executor(fast_path_tasks::Executor)
            .tcp_nodelay(true)
            // Large frames speed up snapshot transfers, the only large responses, because each frame costs a system
            // call on both sides.
            .max_frame_size(PEER_FRAME_BYTES)
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.timeouts.silence)
            .keep_alive_while_idle(true);
        endpoint.connect_with_connector(connector).await.map_err(|error| explain(&error))
    }

    /// Makes a request to member `to`, with this member's handshake.
    pub(super) fn request<T>(&self, message: T, to: MemberId, lane: Lane) -> tonic::Request<T> {
        self.hello.request(message, to, lane)
    }
}

/// A connection to another member.
pub(crate) type Connection = Either<Socket, Box<TlsStream<Socket>>>;

/// The settings of all connections from this member to others.
#[derive(Clone, Copy, Debug)]
pub struct Transport<'a> {
    /// TLS between members, for `https` and `unixs` URLs.
    pub tls: Option<&'a Tls>,
    /// The local address; `None` leaves it to the system.
    pub source: Option<IpAddr>,
    /// The time limits.
    pub timeouts: Timeouts,
}

impl<'a> Transport<'a> {
    /// A transport with short timeouts, for a single request to another member.
    pub fn brief(config: &Config, tls: Option<&'a Tls>) -> Self {
        Self { tls, source: config.peer_source, timeouts: Timeouts::brief(config.election_timeout) }
    }

    /// Connects to a URL of another member; `protocol` is the ALPN protocol name.
    ///
    /// # Errors
    ///
    /// The lookup, the connection or the handshake fails.
    pub(crate) async fn dial(&self, url: &Url, protocol: &[u8]) -> io::Result<Connection> {
        let Timeouts { connect, silence } = self.timeouts;
        let timed_out = |what, time| io::Error::new(ErrorKind::TimedOut, format!("no {what} within {time:?}"));
        let host = host(url);

        let socket = match url.socket_path() {
            Some(path) => {
                let connected = timeout(connect, UnixStream::connect(path)).await;
                Either::Right(connected.map_err(|_| timed_out("connection", connect))??)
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
        let handshake = timeout(silence, tls.connect(host, socket, protocol)).await;
        let secured = handshake.map_err(|_| timed_out("TLS handshake", silence))??;
        Ok(Either::Right(Box::new(secured)))
    }
}

/// The host that is looked up for a URL, and that its certificate must name.
pub(crate) fn host(url: &Url) -> &str {
    if url.host().is_empty() || url.socket_path().is_some() { "localhost" } else { url.host() }
}

/// Converts a URL to the form from which tonic derives HTTP/2's `:authority`.
fn origin(url: &Url) -> String {
    match url.scheme() {
        Scheme::Unix | Scheme::Unixs => "http://localhost".into(),
        _ if url.host().contains(':') => format!("http://[{}]:{}", url.host(), url.port()),
        _ if url.host().is_empty() => format!("http://localhost:{}", url.port()),
        _ => format!("http://{}:{}", url.host(), url.port()),
    }
}

/// Formats an error together with its causes, because tonic's own message says only that the connection failed.
pub(super) fn explain(error: &(dyn Error + 'static)) -> String {
    // A status displays its causes in debug format, so only its message is taken.
    let mut text = match error.downcast_ref::<tonic::Status>() {
        Some(status) if !status.message().is_empty() => status.message().to_owned(),
        _ => error.to_string(),
    };

    let causes = std::iter::successors(error.source(), |cause| (**cause).source());
    for cause in causes.map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
