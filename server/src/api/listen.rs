//! Listening: TCP and unix sockets, with TLS or without, and one port for gRPC and for HTTP's routes.
//!
//! The connection's first bytes select the version of HTTP, as in etcd's multiplexer. In plain text HTTP/2 is gRPC; with TLS
//! each request's content type decides.

mod backlog;
mod bind;
mod gathered;
mod greet;
mod greetings;
mod header_blocks;
pub mod http2;
mod library;
mod metered;
mod slots;
mod preface;
mod refusals;
pub mod routes;
pub mod streams;

pub use backlog::Backlog;
pub use greet::{Remote, Security};
pub use library::Upgrades;
pub use refusals::Ended;
pub use slots::Slots;

use crate::config::limits::{ACCEPT_RETRY, SHUTDOWN_GRACE, STREAMS_MAX, TCP_KEEPALIVE};
use crate::config::urls::Url;
use crate::config::{Config, Keepalive, SocketOptions};
use crate::limits::JOIN_TIMEOUT;
use crate::telemetry::metrics::process::PROTOCOL_ERRORS;
use crate::tls::Socket as Connection;
use anyhow::{Context, bail};
use axum::Router;
use greetings::Greetings;
use preface::Protocol;
use refusals::Refusals;
use slots::{Counted, LogThrottle, Slot};
use socket2::{SockRef, TcpKeepalive};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::either::Either;

/// A socket that accepts connections. A unix socket's file is removed on drop.
#[derive(Debug)]
pub struct Listener {
    socket: Accept,
    address: String,
    slots: Slots,
    security: Security,
    joiners: Router,
    /// `client` or `peer`, for the log.
    callers: &'static str,
    // Held only to be dropped with the listener.
    _file: Option<SocketFile>,
}

#[derive(Debug)]
enum Accept {
    Tcp(TcpListener),
    Unix(UnixListener),
}

#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A file that stays is removed by the next start.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Listener {
    /// Binds the URL's address or socket file; needs a tokio runtime.
    ///
    /// - Errors: the address is in use or cannot be bound, with the URL.
    pub fn bind(url: &Url, options: SocketOptions) -> anyhow::Result<Self> {
        Self::open(url, options).with_context(|| format!("listen on {url}"))
    }

    fn open(url: &Url, options: SocketOptions) -> anyhow::Result<Self> {
        if let Some(path) = url.socket_path() {
            remove_stale(&path)?;
            let listener = UnixListener::bind(&path)?;
            let address = path.display().to_string();
            let (socket, file) = (Accept::Unix(listener), SocketFile(path));
            return Ok(Self::new(socket, address, Some(file)));
        }
        let ip = url.bind_ip().map_err(anyhow::Error::msg)?.context("the URL has neither an address nor a file")?;
        let listener = bind::tcp(SocketAddr::new(ip, url.port()), options)?;
        let address = SocketAddr::new(ip, listener.local_addr()?.port()).to_string();
        Ok(Self::new(Accept::Tcp(listener), address, None))
    }

    fn new(socket: Accept, address: String, file: Option<SocketFile>) -> Self {
        Self {
            socket,
            address,
            slots: Slots::default(),
            security: Security::Plain,
            joiners: Router::new(),
            callers: "client",
            _file: file,
        }
    }

    /// Sets the pool of connection slots, which other listeners may share.
    #[must_use]
    pub fn within(self, slots: Slots) -> Self {
        Self { slots, ..self }
    }

    /// Sets the transport security; the default is plain text.
    #[must_use]
    pub fn secured(self, security: Security) -> Self {
        Self { security, ..self }
    }

    /// Makes it a listener for members; `joiners` are the routes for machines that have no certificate and ask to join.
    #[must_use]
    pub fn with_joiners(self, joiners: Router) -> Self {
        Self { joiners, callers: "peer", ..self }
    }

    /// The transport security.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// The bound address with its real port, or the socket's file.
    pub fn address(&self) -> &str {
        &self.address
    }

    async fn accept(&self) -> io::Result<(Connection, Option<SocketAddr>)> {
        match &self.socket {
            Accept::Tcp(listener) => {
                let (stream, mut remote) = listener.accept().await?;
                // A socket for both families shows IPv4 clients as ::ffff:a.b.c.d.
                remote.set_ip(remote.ip().to_canonical());
                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(TCP_KEEPALIVE))?;
                Ok((Either::Left(stream), Some(remote)))
            }
            Accept::Unix(listener) => Ok((Either::Right(listener.accept().await?.0), None)),
        }
    }
}

/// Removes the socket file of a server that is gone, and nothing else.
fn remove_stale(path: &Path) -> anyhow::Result<()> {
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return Ok(()) };
    if !metadata.file_type().is_socket() {
        bail!("{} exists and is not a socket", path.display());
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        bail!("address already in use: another server answers on {}", path.display());
    }
    std::fs::remove_file(path).with_context(|| format!("remove the stale socket {}", path.display()))
}

/// The handlers of a listener: HTTP/1 requests go to `http`, HTTP/2 connections to `http2`; a protocol without a
/// handler is not served. With TLS, `http` also gets the HTTP/2 requests that are not gRPC.
#[derive(Clone, Debug)]
pub struct Handlers<S> {
    /// For HTTP/1.
    pub http: Option<Router>,
    /// For HTTP/2.
    pub http2: Option<S>,
}

/// How an HTTP/2 connection is served.
pub trait Http2: Clone + Send + Sync + 'static {
    /// Serves a connection until its client leaves, or until its streams have ended after `shutdown` turned true. Each
    /// request has the remote's name in its extensions.
    fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        remote: Remote,
        limits: Limits,
        shutdown: watch::Receiver<bool>,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// The same service, except that `routes` answers the requests that are not gRPC.
    #[must_use]
    fn beside(self, routes: Router) -> Self;
}

/// The error that ended a connection.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The limits of each connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Streams that one HTTP/2 connection may have open.
    pub max_concurrent_streams: u32,
    /// The server's pings.
    pub keepalive: Keepalive,
}

impl Limits {
    /// Takes them from the configuration.
    pub fn new(config: &Config) -> Self {
        Self { max_concurrent_streams: config.max_concurrent_streams.min(STREAMS_MAX), keepalive: config.keepalive }
    }
}

/// Serves a listener until `shutdown` turns true (or its sender is gone), then lets open calls end for a moment; the
/// handle ends when every connection has.
pub fn serve<S: Http2>(
    listener: Listener,
    handlers: Handlers<S>,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
) -> JoinHandle<()> {
    tokio::spawn(accept_loop(listener, handlers, limits, shutdown))
}

async fn accept_loop<S: Http2>(
    listener: Listener,
    handlers: Handlers<S>,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
) {
    let slots = listener.slots.clone();
    let (mut crowds, mut greedy, mut failures) =
        (LogThrottle::default(), LogThrottle::default(), LogThrottle::default());
    let mut connections = JoinSet::new();
    let common = Common {
        handlers,
        limits,
        shutdown: shutdown.clone(),
        security: listener.security.clone(),
        joiners: listener.joiners.clone(),
        greetings: slots.greetings.clone(),
        refusals: Arc::new(Refusals::new(listener.callers, listener.address.clone())),
    };
    let common = Arc::new(common);
    // An accepted connection that waits for a free slot. Later ones wait in the listen backlog.
    let mut waiting = None;
    let mut stop = shutdown.clone();
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            Some(_) = connections.join_next() => {}
            slot = slots.take(), if waiting.is_some() => {
                if let Some((socket, remote, counted)) = waiting.take() {
                    connections.spawn(common.clone().serve(socket, remote, (slot, counted)));
                }
            }
            accepted = listener.accept(), if waiting.is_none() => match accepted {
                Ok((socket, remote)) => match (slots.count(remote), slots.take_now()) {
                    (None, _) => {
                        PROTOCOL_ERRORS.with_label_values(&["connection"]).inc();
                        if greedy.may_log() {
                            let (remote, address) = (remote.map(|remote| remote.to_string()), listener.address());
                            tracing::warn!(remote, address, "this client has too many connections: further ones are closed");
                        }
                    }
                    (Some(counted), Some(slot)) => {
                        connections.spawn(common.clone().serve(socket, remote, (slot, counted)));
                    }
                    (Some(counted), None) => {
                        waiting = Some((socket, remote, counted));
                        if crowds.may_log() {
                            let (connections, address) = (slots.all(), listener.address());
                            tracing::warn!(connections, address, "no more connections are served: further ones wait");
                        }
                    }
                },
                Err(error) => {
                    // The client is gone again, or the process has no file descriptor left: others may still be served.
                    if failures.may_log() {
                        tracing::warn!(%error, address = listener.address(), "failed to accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            },
        }
    }
    let address = listener.address().to_owned();
    drop((listener, waiting));
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_GRACE, drained).await.is_err() {
        let open = connections.len();
        tracing::warn!(address, open, "connections did not end within {SHUTDOWN_GRACE:?}, and are closed");
        connections.shutdown().await;
    }
}

async fn stopped(shutdown: &mut watch::Receiver<bool>) {
    // A dropped sender also means shutdown.
    let _ = shutdown.wait_for(|stop| *stop).await;
}

/// What the connections of one listener share.
struct Common<S> {
    handlers: Handlers<S>,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
    security: Security,
    joiners: Router,
    greetings: Greetings,
    refusals: Arc<Refusals>,
}

impl<S: Http2> Common<S> {
    /// Serves a connection from its first byte to its end, and then frees its slot.
    async fn serve(self: Arc<Self>, socket: Connection, address: Option<SocketAddr>, _held: (Slot, Counted)) {
        // On the heap, since a handshake needs more room than the connection does afterwards.
        let has_spoken = Arc::<AtomicBool>::default();
        let greeting = Box::pin(self.greet(socket, address, &has_spoken));
        let mut shutdown = self.shutdown.clone();
        let greeted = tokio::select! {
            greeted = self.greetings.run(has_spoken.clone(), greeting) => greeted,
            () = stopped(&mut shutdown) => return,
        };
        let served = match greeted {
            Ok(None) => Ok(()),
            Ok(Some((protocol, io, remote))) => tokio::select! {
                biased;
                served = self.answer(protocol, io, remote.clone()) => served,
                () = self.security.revoked(&remote) => Err("its certificate was revoked".into()),
            },
            Err(error) => Err(error.into()),
        };
        let Err(error) = served else { return };
        match refusals::reason(&*error) {
            Some(reason) => self.refusals.log(Ended::Connection, address, &reason),
            None => tracing::debug!(%error, "connection ended"),
        }
    }

    /// Greets a client. A machine that asks to join is answered here (`None`): it is not authenticated, so the bounds of
    /// handshakes hold for its whole connection.
    async fn greet(
        &self,
        socket: Connection,
        address: Option<SocketAddr>,
        has_spoken: &AtomicBool,
    ) -> io::Result<Option<(Protocol, greet::Io, Remote)>> {
        let remote = Remote { address, refusals: self.refusals.clone(), ..Remote::default() };
        let (protocol, io, remote) = greet::greet(socket, remote, &self.security, has_spoken).await?;
        if !remote.is_joiner {
            return Ok(Some((protocol, io, remote)));
        }
        let served = Box::pin(library::http1(io, remote, self.joiners.clone(), self.shutdown.clone()));
        tokio::time::timeout(JOIN_TIMEOUT, served).await?.map_err(io::Error::other)?;
        Ok(None)
    }

    async fn answer(&self, protocol: Protocol, io: greet::Io, remote: Remote) -> Result<(), Error> {
        let (Handlers { http, http2 }, shutdown) = (self.handlers.clone(), self.shutdown.clone());
        let is_secure = matches!(io, Either::Right(_));
        match (protocol, http, http2) {
            (Protocol::Http1, Some(http), _) => library::http1(io, remote, http, shutdown).await,
            (Protocol::Http2, http, Some(mut http2)) => {
                if let Some(http) = http.filter(|_| is_secure) {
                    http2 = http2.beside(http);
                }
                http2.serve(io, remote, self.limits, shutdown).await
            }
            (Protocol::Http2, Some(http), None) if is_secure => {
                Box::pin(routes::serve(io, remote, http, self.limits, shutdown)).await
            }
            (Protocol::Http1, ..) => Err("this URL serves only gRPC, and the client speaks HTTP/1".into()),
            (Protocol::Http2, ..) => Err("this URL serves no gRPC, and the client speaks HTTP/2".into()),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

#[cfg(test)]
mod tests;
