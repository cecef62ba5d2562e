//! Opens connections to other members.

use super::hello::{Hello, Lane};
use crate::config::urls::{Scheme, Url};
use crate::limits::{PEER_CONNECT_TIMEOUT, PEER_FRAME_BYTES};
use crate::pipeline::eager;
use crate::tls::{Socket, Tls};
use hyper_util::rt::TokioIo;
use mechi_core::types::MemberId;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

/// Opens connections to other members.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    pub(super) hello: Hello,
    /// For URLs that ask for it.
    pub(super) tls: Option<Arc<Tls>>,
    /// The interval of pings, and the time in which one must be answered.
    pub(super) ping: Duration,
}

impl Dialer {
    /// Opens a new connection to the first of these URLs that answers. It does not reconnect, so that the caller
    /// notices when it breaks.
    ///
    /// - Errors: the last URL's.
    pub(super) async fn connect(&self, urls: &[Url]) -> Result<Channel, String> {
        let mut last = String::from("the member has no peer URL");
        for url in urls {
            match self.connect_one(url).await {
                Ok(channel) => return Ok(channel),
                Err(error) => last = format!("{url}: {error}"),
            }
        }
        Err(last)
    }

    async fn connect_one(&self, url: &Url) -> Result<Channel, String> {
        let late = |_| format!("no answer within {PEER_CONNECT_TIMEOUT:?}");
        let dialled = timeout(PEER_CONNECT_TIMEOUT, dial(url, self.tls.as_deref(), b"h2")).await;
        let stream = dialled.map_err(late)?.map_err(|error| error.to_string())?;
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
            .http2_keep_alive_interval(self.ping)
            .keep_alive_timeout(self.ping)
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

/// Connects to a URL of another member; `protocol` is the ALPN protocol name.
///
/// - Errors: of the connection and of the handshake, each with its reason.
pub(crate) async fn dial(url: &Url, tls: Option<&Tls>, protocol: &[u8]) -> io::Result<Connection> {
    let host = if url.host().is_empty() || url.socket_path().is_some() { "localhost" } else { url.host() };
    let socket = match url.socket_path() {
        Some(path) => Either::Right(UnixStream::connect(path).await?),
        None => {
            let stream = connect_tcp(host, url.port()).await?;
            stream.set_nodelay(true)?;
            Either::Left(stream)
        }
    };
    if !url.is_secure() {
        return Ok(Either::Left(socket));
    }
    let needed = "https between members needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file";
    let tls = tls.ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, needed))?;
    Ok(Either::Right(Box::new(tls.connect(host, socket, protocol).await?)))
}

/// Connects to the first address of `host` that accepts.
///
/// - Errors: `ConnectionRefused` only if every address refuses. The guards of a recovery take it as proof that no member
///   listens.
async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut errors = Vec::new();
    for address in tokio::net::lookup_host((host, port)).await? {
        match TcpStream::connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => errors.push((address, error)),
        }
    }
    let doubt = |(address, error): &(SocketAddr, io::Error)| match error.kind() {
        io::ErrorKind::ConnectionRefused => 1,
        // This machine has no IPv6 loopback address, so nothing listens there.
        _ if address.ip().is_loopback() => 0,
        _ => 2,
    };
    let most_doubtful = errors.into_iter().max_by_key(doubt);
    Err(most_doubtful.map_or_else(|| io::Error::other(format!("{host} has no address")), |(_, error)| error))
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
    let mut text = error.to_string();
    for cause in causes.map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
