//! A listening socket, TCP or unix, with the settings for its connections.

use super::bind;
use super::handshake::Security;
use super::refusals::Callers;
use super::slots::Slots;
use crate::admission::pool::POOL;
use crate::config::SocketOptions;
use crate::config::limits::TCP_KEEPALIVE;
use crate::config::urls::Url;
use crate::platform;
use crate::tls::Socket;
use anyhow::{Context, bail};
use axum::Router;
use socket2::{SockRef, TcpKeepalive};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio_util::either::Either;

/// A socket that accepts connections. Dropping it removes the file of a unix socket.
#[derive(Debug)]
pub struct Listener {
    socket: ListeningSocket,
    address: String,
    pub(super) slots: Slots,
    security: Security,
    /// The routes that serve join requests from machines that have no certificate yet.
    pub(super) join_routes: Router,
    pub(super) callers: Callers,
    _file: Option<SocketFile>,
}

#[derive(Debug)]
enum ListeningSocket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Binds the URL's address or socket file. It needs a tokio runtime.
    ///
    /// # Errors
    ///
    /// The address is in use, or cannot be bound. The error names the URL.
    pub fn bind(url: &Url, options: SocketOptions) -> anyhow::Result<Self> {
        let bound = match url.socket_path() {
            Some(path) => Self::bind_unix(path),
            None => Self::bind_tcp(url, options),
        };
        bound.with_context(|| format!("listen on {url}"))
    }

    fn bind_unix(path: PathBuf) -> anyhow::Result<Self> {
        remove_stale_socket(&path)?;
        let listener = UnixListener::bind(&path)?;

        let address = path.display().to_string();
        Ok(Self::new(ListeningSocket::Unix(listener), address, Some(SocketFile { path })))
    }

    fn bind_tcp(url: &Url, options: SocketOptions) -> anyhow::Result<Self> {
        let ip = url.bind_ip().map_err(anyhow::Error::msg)?.context("the URL has neither an address nor a file")?;
        let listener = bind::tcp(SocketAddr::new(ip, url.port()), options)?;

        let address = SocketAddr::new(ip, listener.local_addr()?.port()).to_string();
        Ok(Self::new(ListeningSocket::Tcp(listener), address, None))
    }

    fn new(socket: ListeningSocket, address: String, file: Option<SocketFile>) -> Self {
        Self {
            socket,
            address,
            slots: Slots::default(),
            security: Security::Plain,
            join_routes: Router::new(),
            callers: Callers::Clients,
            _file: file,
        }
    }

    /// Sets the pool of connection slots, which other listeners may share.
    #[must_use]
    pub fn within(self, slots: Slots) -> Self {
        Self { slots, ..self }
    }

    /// Sets the transport security. The default is plain text.
    #[must_use]
    pub fn secured(self, security: Security) -> Self {
        Self { security, ..self }
    }

    /// Makes this a listener for other members. `join_routes` answer machines that have no certificate yet.
    #[must_use]
    pub fn for_peers(self, join_routes: Router) -> Self {
        Self { join_routes, callers: Callers::Peers, ..self }
    }

    /// The transport security.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// The bound address with its real port, or the socket's file.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Waits for the next connection. Returns it with the remote address, if it came over TCP.
    pub(super) async fn accept(&self) -> io::Result<(Socket, Option<SocketAddr>)> {
        match &self.socket {
            ListeningSocket::Tcp(listener) => {
                let (stream, mut address) = listener.accept().await?;
                // A socket for both families shows IPv4 clients as ::ffff:a.b.c.d.
                address.set_ip(address.ip().to_canonical());

                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(TCP_KEEPALIVE))?;
                // Without a limit, the kernel would buffer megabytes for each client that does not read. Peers are too
                // few to matter.
                if self.callers == Callers::Clients {
                    platform::limit_unsent(&SockRef::from(&stream), POOL.socket_bytes_max());
                }
                Ok((Either::Left(stream), Some(address)))
            }
            ListeningSocket::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Either::Right(stream), None))
            }
        }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

/// Removes the file of a unix socket when it is dropped.
#[derive(Debug)]
struct SocketFile {
    path: PathBuf,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Removes the socket file that an earlier server has left. It refuses to remove a live socket or any other file.
fn remove_stale_socket(path: &Path) -> anyhow::Result<()> {
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return Ok(()) };
    if !metadata.file_type().is_socket() {
        bail!("{} exists and is not a socket", path.display());
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        bail!("address already in use: another server answers on {}", path.display());
    }

    std::fs::remove_file(path).with_context(|| format!("remove the stale socket {}", path.display()))
}
