//! The *greeting* of a connection: the TLS handshake, if the URL asks for one, and the detection of the HTTP version.
//!
//! A client that is refused here gets the reason in its own protocol, so that its user sees more than a reset.

use super::http2::frames::{SETTINGS, put_frame};
use super::preface::{Protocol, Rewound, sniff};
use super::remote::Remote;
use crate::auth::certified::CertifiedName;
use crate::config::limits::{FAREWELL_TIMEOUT, HANDSHAKE_TIMEOUT, HEADER_TIMEOUT};
use crate::tls::{Socket, Tls};
use h2::Reason;
use mechi_net::limits::LOOKUP_TIMEOUT;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// A listener's transport security. URLs with the same host and port share a listener, so it may accept both kinds.
#[derive(Clone, Debug)]
pub enum Security {
    /// Plain text.
    Plain,
    /// TLS.
    Tls(Arc<Tls>),
    /// TLS or plain text, depending on the client's first byte.
    Both(Arc<Tls>),
}

impl Security {
    /// Waits until the certificate of `remote` is revoked.
    pub(super) async fn revoked(&self, remote: &Remote) {
        match self {
            Self::Tls(tls) | Self::Both(tls) => tls.revoked(&remote.chain).await,
            Self::Plain => std::future::pending().await,
        }
    }
}

/// A connection after its greeting.
pub(super) struct Greeted {
    pub(super) protocol: Protocol,
    pub(super) io: Io,
    pub(super) remote: Remote,
}

/// A connection in plain text (left) or with TLS (right). Reads begin at the first byte of HTTP.
pub(super) type Io = Either<Rewound<Socket>, Rewound<Box<TlsStream<Rewound<Socket>>>>>;

/// Runs the greeting. It sets `has_spoken` once the client's first bytes have arrived.
///
/// # Errors
///
/// [`io::ErrorKind::InvalidData`] with the reason if one end refuses the other, or an I/O error of the connection.
pub(super) async fn greet(
    socket: Socket,
    remote: Remote,
    security: &Security,
    has_spoken: &AtomicBool,
) -> io::Result<Greeted> {
    let (protocol, io) = sniff(socket, HEADER_TIMEOUT).await?;
    has_spoken.store(true, Relaxed);

    match (protocol, security) {
        (Protocol::Tls, Security::Tls(tls) | Security::Both(tls)) => greet_with_tls(io, remote, tls).await,
        (Protocol::Tls, Security::Plain) => {
            Err(refuse(io, Protocol::Http1, "Client sent a TLS handshake to an HTTP server.").await)
        }
        (Protocol::Http1 | Protocol::Http2, Security::Tls(_)) => {
            Err(refuse(io, protocol, "Client sent an HTTP request to an HTTPS server.").await)
        }
        _ => Ok(Greeted { protocol, io: Either::Left(io), remote }),
    }
}

/// Runs the TLS handshake, checks the client's address against its certificate, and detects the HTTP version.
async fn greet_with_tls(io: Rewound<Socket>, remote: Remote, tls: &Arc<Tls>) -> io::Result<Greeted> {
    let timed_out = |_| io::Error::new(io::ErrorKind::InvalidData, "the TLS handshake took too long");
    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(io)).await.map_err(timed_out)??;

    let name = tls.user(&stream).map(|name| CertifiedName(name.into()));
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().into();
    let is_joiner = tls.is_joiner(&stream);
    let address_check = timeout(LOOKUP_TIMEOUT, tls.check_address(&stream, remote.address))
        .await
        .unwrap_or_else(|_| Err("the lookup of the names in the certificate took too long".into()));

    // Detect the protocol even if the address check has failed, because the refusal must be sent in that protocol.
    let (protocol, io) = sniff(Box::new(stream), HEADER_TIMEOUT).await?;
    if let Err(reason) = address_check {
        return Err(refuse(io, protocol, &reason).await);
    }

    let remote = Remote { name, chain, is_joiner, is_secure: true, ..remote };
    Ok(Greeted { protocol, io: Either::Right(io), remote })
}

/// Tells a client in its own protocol why it is not served. Returns the reason as an error.
async fn refuse(io: impl AsyncRead + AsyncWrite + Unpin, protocol: Protocol, reason: &str) -> io::Error {
    let response = match protocol {
        Protocol::Http2 => {
            let mut frames = Vec::new();
            put_frame(&mut frames, SETTINGS, 0, 0, &[]);
            [frames, goaway(Reason::INADEQUATE_SECURITY, reason)].concat()
        }
        _ => http1_refusal(reason),
    };

    send_and_close(io, &response).await;
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Tells a client of HTTP/2 that none of its requests is processed, and why.
///
/// It gets no SETTINGS frame. gRPC's libraries would take that for a working connection, and send calls through it.
pub async fn turn_away(io: impl AsyncRead + AsyncWrite + Unpin, reason: &str) {
    send_and_close(io, &goaway(Reason::REFUSED_STREAM, reason)).await;
}

async fn send_and_close(mut io: impl AsyncRead + AsyncWrite + Unpin, response: &[u8]) {
    let sending = async {
        io.write_all(response).await?;
        io.shutdown().await?;
        // Closing with unread bytes would send a TCP reset, which may overtake the response.
        tokio::io::copy(&mut io, &mut tokio::io::sink()).await
    };
    // The client may never read, or never close.
    let _ = timeout(FAREWELL_TIMEOUT, sending).await;
}

fn http1_refusal(reason: &str) -> Vec<u8> {
    format!("HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n{reason}\n").into()
}

/// A GOAWAY frame that leaves all streams unprocessed, with the beginning of `reason` (RFC 9113, 6.8).
fn goaway(code: Reason, reason: &str) -> Vec<u8> {
    const GOAWAY: u8 = 7;
    const REASON_BYTES: usize = 200;

    let last_stream = 0_u32;
    let mut payload = last_stream.to_be_bytes().to_vec();
    payload.extend(u32::from(code).to_be_bytes());
    payload.extend(reason.bytes().take(REASON_BYTES));

    let mut frame = Vec::new();
    put_frame(&mut frame, GOAWAY, 0, 0, &payload);
    frame
}
