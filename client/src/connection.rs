//! An HTTP/2 connection to one server.
//!
//! The client must know for certain whether a write was sent. tonic's channel reconnects by itself and hides that, so
//! this module uses hyper directly, which hands back the requests that it did not send. A [`Connection`] never
//! reconnects: the pool replaces it. A [`Link`] adapts it to the stubs that tonic generates.
//!
//! Invariant: a request fails with [`SendError::NotSent`] only if the server cannot have processed it.

use crate::config::Config;
use crate::endpoint::{Address, Endpoint};
use crate::limits;
use crate::tls::{self, TlsContext};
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

/// An established connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) endpoint: Arc<Endpoint>,
    /// The endpoint's index in the pool.
    pub(crate) slot_index: usize,
    /// The local address of a TCP connection; `None` for a unix socket.
    pub(crate) local_address: Option<SocketAddr>,
    scheme: Scheme,
    authority: Authority,
    session: Session,
    /// The number of responses, including errors. While it grows, the server is alive.
    response_count: Arc<AtomicU64>,
}

/// The handles of the task that drives an HTTP/2 connection.
#[derive(Clone)]
struct Session {
    sender: SendRequest<Body>,
    /// Why the connection broke; `None` until then. hyper does not pass the reason to the requests in flight.
    break_reason: watch::Receiver<Option<String>>,
}

/// Why a request has no response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// It was not sent, or the server has declared that it did not process it.
    #[error("{0}")]
    NotSent(String),
    /// The server may have received it.
    #[error("{0}")]
    Broken(String),
}

impl Connection {
    /// Connects to an endpoint.
    ///
    /// # Errors
    ///
    /// A message that names the endpoint. No request was sent.
    pub(crate) async fn dial(
        endpoint: Arc<Endpoint>,
        slot_index: usize,
        config: Arc<Config>,
        tls: Option<Arc<TlsContext>>,
    ) -> Result<Self, String> {
        let mut local_address = None;
        let session = match &endpoint.address {
            Address::Tcp(host, port) => {
                // Give the DNS lookup the whole request timeout, so that a slow name server is tolerated like a slow
                // member.
                let lookup_timeout = config.request_timeout.unwrap_or(LOOKUP_TIMEOUT).max(config.dial_timeout);
                let connector = Connector { lookup_timeout, ..Connector::new(config.dial_timeout) };
                let stream = connector.connect(host, *port).await;
                local_address = stream.as_ref().ok().and_then(|stream| stream.local_addr().ok());
                start_session(stream, &endpoint, &config, tls).await
            }
            Address::Unix(path) => start_session(connect_unix(path).await, &endpoint, &config, tls).await,
        };
        let session = session.map_err(|error| format!("connect to {endpoint}: {error}"))?;

        let authority = endpoint.authority().parse().map_err(|error| format!("endpoint {endpoint}: {error}"))?;
        let scheme = if endpoint.is_secure { Scheme::HTTPS } else { Scheme::HTTP };
        Ok(Self { endpoint, slot_index, local_address, scheme, authority, session, response_count: Arc::default() })
    }

    /// Whether requests can still be sent.
    pub(crate) fn is_open(&self) -> bool {
        !self.session.sender.is_closed()
    }

    /// Whether `other` is a clone of this connection.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.response_count, &other.response_count)
    }

    /// How many requests the server has responded to.
    pub(crate) fn response_count(&self) -> u64 {
        self.response_count.load(Ordering::Relaxed)
    }

    fn is_plain_tcp(&self) -> bool {
        !self.endpoint.is_secure && matches!(self.endpoint.address, Address::Tcp(..))
    }
}

/// Connects to a unix socket. On Linux, a path that is too long for a socket's address is reached through a descriptor
/// of its folder.
pub(crate) async fn connect_unix(path: &str) -> io::Result<UnixStream> {
    let connected = UnixStream::connect(path).await;

    let is_too_long = connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput);
    if cfg!(target_os = "linux")
        && is_too_long
        && let Some((folder, name)) = path.rsplit_once('/')
    {
        let folder = std::fs::File::open(format!("{folder}/"))?;
        return UnixStream::connect(format!("/proc/self/fd/{}/{name}", folder.as_raw_fd())).await;
    }
    connected
}

/// Runs the handshakes on a new stream, within the dial timeout.
async fn start_session<S>(
    stream: io::Result<S>,
    endpoint: &Endpoint,
    config: &Config,
    tls: Option<Arc<TlsContext>>,
) -> Result<Session, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let stream = stream.map_err(|error| error.to_string())?;

    match timeout(config.dial_timeout, handshakes(stream, endpoint, config, tls)).await {
        Ok(session) => session,
        Err(_) => Err(format!("no handshake within {:?}", config.dial_timeout)),
    }
}

/// Runs the TLS handshake if the endpoint uses TLS, and then the HTTP/2 handshake.
async fn handshakes<S>(
    stream: S,
    endpoint: &Endpoint,
    config: &Config,
    tls: Option<Arc<TlsContext>>,
) -> Result<Session, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    if !endpoint.is_secure {
        return http2_handshake(stream, config).await;
    }

    let tls = tls.expect("a client with a secure endpoint has read its certificates");
    let server_name = tls.server_name(endpoint.host()).map_err(|error| error.to_string())?;
    let connector = tls.connector().await;
    let stream = connector.connect(server_name, stream).await.map_err(|error| describe_tls_error(&error))?;

    let (_, tls_session) = stream.get_ref();
    if tls_session.alpn_protocol() != Some(b"h2") {
        return Err("TLS: the server does not offer HTTP/2".to_owned());
    }
    http2_handshake(stream, config).await
}

/// Starts HTTP/2 on a stream, and spawns the task that drives it.
async fn http2_handshake<S>(stream: S, config: &Config) -> Result<Session, String>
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
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(|error| describe(&error))?;

    let (break_reason_tx, break_reason) = watch::channel(None);
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            let error = describe(&error);
            tracing::debug!(error, "connection ended");
            break_reason_tx.send_replace(Some(error));
        }
    });
    Ok(Session { sender, break_reason })
}

/// Describes a failed TLS handshake, with advice where there is some.
fn describe_tls_error(error: &io::Error) -> String {
    match tls::advice(error) {
        Some(advice) => format!("TLS: {error}: {advice}"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            format!("TLS: {error}: if the server has no TLS, use http://")
        }
        None => format!("TLS: {error}"),
    }
}

/// Describes an error with all its causes, since hyper's own message lacks them.
fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }

    // With TLS 1.3, a server refuses the client's certificate only after the handshake. h2 keeps only the text of that
    // error, so the alert is recognised by its name.
    let certificate_alerts = ["CertificateRequired", "BadCertificate", "UnknownCA"];
    if certificate_alerts.iter().any(|alert| text.ends_with(alert)) {
        return format!("{text}: {}", tls::CERTIFICATE_NEEDED);
    }
    text
}

/// A connection with a user's token and the client's settings: the transport of the generated stubs.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) connection: Connection,
    pub(crate) token: Option<HeaderValue>,
    pub(crate) requires_leader: bool,
    pub(crate) send_bytes_max: usize,
    pub(crate) receive_bytes_max: usize,
}

impl Link {
    /// Adds the server's address and the client's headers to a stub's request.
    fn complete_request(&self, request: &mut Request<Body>) {
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(self.connection.scheme.clone());
        uri.authority = Some(self.connection.authority.clone());
        *request.uri_mut() = Uri::from_parts(uri).expect("a stub's request has a path");

        let headers = request.headers_mut();
        headers.insert(http::header::USER_AGENT, USER_AGENT);
        headers.insert("client-api-version", API_VERSION);
        if let Some(token) = &self.token {
            headers.insert("token", token.clone());
        }
        if self.requires_leader {
            headers.insert("hasleader", HeaderValue::from_static("true"));
        }
    }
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
        self.complete_request(&mut request);

        let response_count = self.connection.response_count.clone();
        let mut break_reason = self.connection.session.break_reason.clone();
        let is_plain_tcp = self.connection.is_plain_tcp();
        let sending = self.connection.session.sender.try_send_request(request);

        Box::pin(async move {
            let mut failure = match sending.await {
                Ok(response) => {
                    response_count.fetch_add(1, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            let was_handed_back = failure.take_message().is_some();
            let error = failure.into_error();

            let mut text = describe(&error);
            if error.is_canceled()
                && let Some(reason) = wait_for_break_reason(&mut break_reason).await
            {
                text = format!("{text}: {reason}");
            }
            if is_plain_tcp && response_count.load(Ordering::Relaxed) == 0 {
                // A server that requires TLS closes a plain connection without saying why.
                text.push_str(" (if the server requires TLS, use https://)");
            }

            if was_handed_back || is_refused_stream(&error) {
                Err(SendError::NotSent(text))
            } else {
                Err(SendError::Broken(text))
            }
        })
    }
}

/// Waits briefly until the connection's task has learned why the connection broke.
async fn wait_for_break_reason(break_reason: &mut watch::Receiver<Option<String>>) -> Option<String> {
    let reason = timeout(limits::REASON_TIMEOUT, break_reason.wait_for(Option::is_some)).await.ok()?.ok()?;
    Option::clone(&reason)
}

/// Whether the server has ended the stream or the connection with REFUSED_STREAM, which promises that it did not
/// process the request.
fn is_refused_stream(error: &hyper::Error) -> bool {
    use std::error::Error;

    let Some(cause) = error.source().and_then(|source| source.downcast_ref::<h2::Error>()) else {
        return false;
    };
    cause.is_remote() && cause.reason() == Some(h2::Reason::REFUSED_STREAM)
}
