//! A connection to a server.
//!
//! It uses hyper directly and not tonic's channel, which reconnects by itself: the client must know for certain whether
//! a write was sent, and hyper returns requests that it did not send.

use crate::config::Config;
use crate::endpoint::{Address, Endpoint};
use crate::limits;
use crate::tls::{self, Secure};
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mechi_net::Connector;
use mechi_net::limits::LOOKUP_TIMEOUT;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::body::Body;

const USER_AGENT: HeaderValue = HeaderValue::from_static(concat!("mechi-client/", env!("CARGO_PKG_VERSION")));
/// The version of the API that the client reports; etcd has a metric for it.
const API_VERSION: HeaderValue = HeaderValue::from_static("3.7");

/// An established connection.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Body>,
    /// The endpoint.
    pub(crate) endpoint: Arc<Endpoint>,
    /// The endpoint's index in the pool.
    pub(crate) slot: usize,
    /// This machine's end; a unix socket has none.
    pub(crate) local: Option<SocketAddr>,
    scheme: Scheme,
    authority: Authority,
    /// The number of answered requests, including errors: it shows that the server is alive.
    answers: Arc<AtomicU64>,
    /// Why the connection broke; hyper does not pass the reason to the requests in flight.
    broke: watch::Receiver<Option<String>>,
}

/// Why a request has no response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// It was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The server may have received it.
    #[error("{0}")]
    Broken(String),
}

impl Connection {
    /// Connects.
    ///
    /// - Errors: a message; no request was sent.
    pub(crate) async fn dial(
        endpoint: Arc<Endpoint>,
        slot: usize,
        config: Arc<Config>,
        secure: Option<Arc<Secure>>,
    ) -> Result<Self, String> {
        let mut local = None;
        let made = match &endpoint.address {
            Address::Tcp(host, port) => {
                // A call waits for a slow name server as long as for a slow member.
                let lookup_timeout = config.request_timeout.unwrap_or(LOOKUP_TIMEOUT).max(config.dial_timeout);
                let connector = Connector { lookup_timeout, ..Connector::new(config.dial_timeout) };
                let stream = connector.connect(host, *port).await;
                local = stream.as_ref().ok().and_then(|stream| stream.local_addr().ok());
                established(stream, &endpoint, &config, secure).await
            }
            Address::Unix(path) => established(connect_unix(path).await, &endpoint, &config, secure).await,
        };
        let (sender, broke) = made.map_err(|why| format!("connect to {endpoint}: {why}"))?;
        let authority = endpoint.authority().parse().map_err(|why| format!("endpoint {endpoint}: {why}"))?;
        let scheme = if endpoint.is_secure { Scheme::HTTPS } else { Scheme::HTTP };
        Ok(Self { sender, endpoint, slot, local, scheme, authority, answers: Arc::default(), broke })
    }

    /// Whether requests can still be sent.
    pub(crate) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Whether `other` is the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.answers, &other.answers)
    }

    /// How many requests were answered so far.
    pub(crate) fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }
}

/// What sends requests, and why the connection broke.
type Made = (SendRequest<Body>, watch::Receiver<Option<String>>);

/// On Linux, a path that is too long for a socket's address is reached through a descriptor of its folder.
pub(crate) async fn connect_unix(path: &str) -> io::Result<UnixStream> {
    match (UnixStream::connect(path).await, path.rsplit_once('/')) {
        (Err(error), Some((folder, name)))
            if cfg!(target_os = "linux") && error.kind() == io::ErrorKind::InvalidInput =>
        {
            let folder = std::fs::File::open(format!("{folder}/"))?;
            UnixStream::connect(format!("/proc/self/fd/{}/{name}", folder.as_raw_fd())).await
        }
        (connected, _) => connected,
    }
}

/// Runs the handshakes on a new stream, within the dial timeout.
async fn established<S>(
    stream: io::Result<S>,
    endpoint: &Endpoint,
    config: &Config,
    secure: Option<Arc<Secure>>,
) -> Result<Made, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let handshakes = secured(stream.map_err(|why| why.to_string())?, endpoint, config, secure);
    let made = timeout(config.dial_timeout, handshakes).await;
    made.map_err(|_| format!("no handshake within {:?}", config.dial_timeout))?
}

async fn secured<S>(
    stream: S,
    endpoint: &Endpoint,
    config: &Config,
    secure: Option<Arc<Secure>>,
) -> Result<Made, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    if !endpoint.is_secure {
        return handshake(stream, config).await;
    }
    let secure = secure.expect("a client with a secure endpoint has read its certificates");
    let name = secure.name(endpoint.host()).map_err(|why| why.to_string())?;
    let connector = secure.connector().await;
    let stream = connector.connect(name, stream).await.map_err(|why| match tls::advice(&why) {
        Some(advice) => format!("TLS: {why}: {advice}"),
        None if why.kind() == io::ErrorKind::UnexpectedEof => {
            format!("TLS: {why}: if the server has no TLS, use http://")
        }
        None => format!("TLS: {why}"),
    })?;
    if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        return Err("TLS: the server does not offer HTTP/2".to_owned());
    }
    handshake(stream, config).await
}

async fn handshake<S>(stream: S, config: &Config) -> Result<Made, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        // etcd closes a connection that pings without a request in flight.
        .keep_alive_while_idle(false)
        .keep_alive_timeout(config.keep_alive_timeout)
        .keep_alive_interval(config.keep_alive_time.map(|time| time.max(limits::KEEP_ALIVE_TIME_MIN)));
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(|why| explain(&why))?;
    let (tell, broke) = watch::channel(None);
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            let error = explain(&error);
            tracing::debug!(error, "connection ended");
            tell.send_replace(Some(error));
        }
    });
    Ok((sender, broke))
}

/// An error with all its causes, since hyper's own message lacks them.
fn explain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    // With TLS 1.3 a server refuses the client's certificate only after the handshake, and h2 keeps the text alone.
    let is_refused = ["CertificateRequired", "BadCertificate", "UnknownCA"].iter().any(|alert| text.ends_with(alert));
    if is_refused { format!("{text}: {}", tls::CERTIFICATE_NEEDED) } else { text }
}

/// A connection with a user's token, for the generated stubs.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) connection: Connection,
    /// The user's token.
    pub(crate) token: Option<HeaderValue>,
    pub(crate) requires_leader: bool,
    pub(crate) send_bytes_max: usize,
    pub(crate) receive_bytes_max: usize,
}

impl tower_service::Service<Request<Body>> for Link {
    type Response = Response<Incoming>;
    type Error = SendError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, SendError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        // If the connection does not accept the request, `call` returns it as not sent.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let mut parts = std::mem::take(request.uri_mut()).into_parts();
        parts.scheme = Some(self.connection.scheme.clone());
        parts.authority = Some(self.connection.authority.clone());
        *request.uri_mut() = Uri::from_parts(parts).expect("the stubs' paths are whole");
        let headers = request.headers_mut();
        headers.insert(http::header::USER_AGENT, USER_AGENT);
        headers.insert("client-api-version", API_VERSION);
        if let Some(token) = &self.token {
            headers.insert("token", token.clone());
        }
        if self.requires_leader {
            headers.insert("hasleader", HeaderValue::from_static("true"));
        }
        let (answers, mut broke) = (self.connection.answers.clone(), self.connection.broke.clone());
        let is_plain_tcp =
            self.connection.scheme == Scheme::HTTP && matches!(self.connection.endpoint.address, Address::Tcp(..));
        let sent = self.connection.sender.try_send_request(request);
        Box::pin(async move {
            match sent.await {
                Ok(response) => {
                    answers.fetch_add(1, Ordering::Relaxed);
                    Ok(response)
                }
                Err(mut error) => {
                    let given_back = error.take_message().is_some();
                    let error = error.into_error();
                    let mut text = explain(&error);
                    if error.is_canceled()
                        && let Ok(Ok(reason)) = timeout(limits::REASON_TIMEOUT, broke.wait_for(Option::is_some)).await
                        && let Some(reason) = &*reason
                    {
                        text = format!("{text}: {reason}");
                    }
                    if is_plain_tcp && answers.load(Ordering::Relaxed) == 0 {
                        // A server with TLS just closes a connection without it.
                        text.push_str(" (if the server requires TLS, use https://)");
                    }
                    Err(if given_back || is_refused(&error) {
                        SendError::NotSent(text)
                    } else {
                        SendError::Broken(text)
                    })
                }
            }
        })
    }
}

/// Whether the server reported by HTTP/2 that it has not processed the request.
fn is_refused(error: &hyper::Error) -> bool {
    use std::error::Error;
    let reset = error.source().and_then(|source| source.downcast_ref::<h2::Error>());
    reset.is_some_and(|reset| {
        reset.is_reset() && reset.is_remote() && reset.reason() == Some(h2::Reason::REFUSED_STREAM)
    })
}
