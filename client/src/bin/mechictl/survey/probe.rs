//! Finds out how a port is protected: whether it speaks plain HTTP/2, TLS, or old versions of TLS. No request is sent.

use mechi_client::AnyServer;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::ResolvesClientCert;
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{ProtocolVersion, SignatureScheme};

/// HTTP/2's first bytes and an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The length of a frame's header, whose fourth byte is the type.
const FRAME_HEADER_BYTES: usize = 9;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

// The types of a TLS record, and of the handshake's messages in it.
const HANDSHAKE: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_HELLO: u8 = 2;

// TLS versions in their wire format.
const TLS_1_0: [u8; 2] = [3, 1];
const TLS_1_1: [u8; 2] = [3, 2];

/// How a port serves TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Secure {
    pub(crate) version: &'static str,
    /// The server's own certificate, as DER.
    pub(crate) certificate: Vec<u8>,
    /// Whether the server asks for a client certificate.
    pub(crate) asks_for_certificate: bool,
    /// Whether it serves clients without a certificate.
    pub(crate) serves_anyone: bool,
}

/// What a connection without TLS reveals about a port.
pub(crate) struct Plain {
    pub(crate) speaks_http2: bool,
    pub(crate) is_loopback: bool,
}

/// Connects to `address` without TLS, and sends the HTTP/2 preface.
///
/// # Errors
///
/// The port takes no connection.
pub(crate) async fn plain(address: &str, time_limit: Duration) -> io::Result<Plain> {
    let mut stream = connect(address, time_limit).await?;
    let is_loopback = stream.peer_addr().is_ok_and(|address| address.ip().is_loopback());
    Ok(Plain { speaks_http2: speaks_http2(&mut stream, time_limit).await, is_loopback })
}

/// Makes a TLS connection without checking the certificate, and without a client certificate.
///
/// # Errors
///
/// The port takes no connection, or does not speak TLS.
pub(crate) async fn secure(address: &str, host: &str, time_limit: Duration) -> io::Result<Secure> {
    let stream = connect(address, time_limit).await?;

    let verifier = Arc::new(AnyServer::new(Arc::new(mechi_pki::provider())));
    let resolver = Arc::new(NoCertificate::default());
    let mut config = mechi_pki::client_builder()
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(resolver.clone());
    config.alpn_protocols = vec![b"h2".to_vec()];

    let name = mechi_pki::server_name(host).map_err(io::Error::other)?;
    let connected = timeout(time_limit, TlsConnector::from(Arc::new(config)).connect(name, stream)).await?;
    let asks_for_certificate = resolver.was_asked.load(Ordering::Relaxed);

    let (version, serves_anyone) = match connected {
        Ok(mut stream) => {
            let version = match stream.get_ref().1.protocol_version() {
                Some(ProtocolVersion::TLSv1_3) => "TLS 1.3",
                _ => "TLS 1.2",
            };
            // With TLS 1.3 a server refuses a missing certificate after the handshake.
            (version, speaks_http2(&mut stream, time_limit).await)
        }
        // With TLS 1.2 it does so within the handshake.
        Err(_) if asks_for_certificate => ("TLS 1.2", false),
        Err(why) => return Err(why),
    };

    Ok(Secure {
        version,
        certificate: verifier.certificate().unwrap_or_default().to_vec(),
        asks_for_certificate,
        serves_anyone,
    })
}

/// Whether the port accepts TLS 1.1 or 1.0. rustls does not speak them, so the first message is written by hand.
///
/// # Errors
///
/// The port takes no connection.
pub(crate) async fn accepts_old_tls(address: &str, time_limit: Duration) -> io::Result<bool> {
    let mut stream = connect(address, time_limit).await?;
    stream.write_all(&old_hello()).await?;

    // The first 11 bytes are the record's header (5), the message's type and length (4), and the version that the
    // server has chosen (2).
    let mut answer = [0; 11];
    let is_answered = matches!(timeout(time_limit, stream.read_exact(&mut answer)).await, Ok(Ok(_)));
    Ok(is_answered && is_old_hello(&answer))
}

/// A ClientHello that offers TLS 1.1, with the cipher suites that are common for that version.
fn old_hello() -> Vec<u8> {
    // A fixed "random" number is fine, since this handshake is never completed.
    const RANDOM: [u8; 32] = [7; 32];
    const NO_SESSION: [u8; 1] = [0];
    const SUITES: [u8; 12] = [0xc0, 0x13, 0xc0, 0x14, 0xc0, 0x09, 0xc0, 0x0a, 0x00, 0x2f, 0x00, 0x35];
    const NO_COMPRESSION: [u8; 2] = [1, 0];
    // The curves P-256 and P-384, and uncompressed points.
    const EXTENSIONS: [u8; 16] = [0, 10, 0, 6, 0, 4, 0, 23, 0, 24, 0, 11, 0, 2, 1, 0];

    let body = [&TLS_1_1[..], &RANDOM, &NO_SESSION, &with_length(&SUITES), &NO_COMPRESSION, &with_length(&EXTENSIONS)]
        .concat();
    // The length of a message has three bytes, of which the first is 0 here.
    let message = [&[CLIENT_HELLO, 0][..], &with_length(&body)].concat();
    [&[HANDSHAKE][..], &TLS_1_0, &with_length(&message)].concat()
}

/// Prefixes `bytes` with their length, as a big-endian 16-bit number.
fn with_length(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).expect("the parts are short");
    [&length.to_be_bytes()[..], bytes].concat()
}

/// Whether a server's first bytes are a ServerHello with TLS 1.1 or older.
fn is_old_hello(answer: &[u8; 11]) -> bool {
    let [record_type, _, _, _, _, message_type, _, _, _, major, minor] = *answer;
    let is_server_hello = record_type == HANDSHAKE && message_type == SERVER_HELLO;
    is_server_hello && major == TLS_1_1[0] && minor <= TLS_1_1[1]
}

/// Connects over TCP.
pub(crate) async fn connect(address: &str, time_limit: Duration) -> io::Result<TcpStream> {
    mechi_net::Connector::new(time_limit).connect_to(address).await
}

/// Whether the server answers the HTTP/2 preface and keeps the connection open. A server that requires TLS may answer
/// too, but then sends GOAWAY.
async fn speaks_http2(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), time_limit: Duration) -> bool {
    let exchange = async {
        stream.write_all(HTTP2_PREFACE).await?;
        stream.flush().await?;

        let mut header = [0; FRAME_HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        if header[3] != SETTINGS {
            return Ok(false);
        }
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        tokio::io::copy(&mut (&mut *stream).take(length.into()), &mut tokio::io::sink()).await?;

        // The next frame acknowledges the settings that the server got, or ends the connection.
        stream.read_exact(&mut header).await?;
        io::Result::Ok(header[3] != GOAWAY)
    };
    matches!(timeout(time_limit, exchange).await, Ok(Ok(true)))
}

/// Offers no client certificate, and notes whether the server asks for one.
#[derive(Debug, Default)]
struct NoCertificate {
    was_asked: AtomicBool,
}

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_asked.store(true, Ordering::Relaxed);
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    const PATIENCE: Duration = Duration::from_secs(10);

    /// A server that answers one connection's first bytes with `answer`; returns its address.
    async fn server(answer: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let _ = stream.read(&mut [0; 512]).await;
            let _ = stream.write_all(answer).await;
        });
        address
    }

    #[tokio::test]
    async fn old_versions_of_tls_are_recognised_by_the_servers_hello() {
        for (answer, is_old) in [
            (&[22, 3, 2, 0, 80, 2, 0, 0, 76, 3, 2][..], true),
            (&[22, 3, 1, 0, 80, 2, 0, 0, 76, 3, 1], true),
            (&[22, 3, 3, 0, 80, 2, 0, 0, 76, 3, 3], false),
            // An alert: protocol version.
            (&[21, 3, 2, 0, 2, 2, 70], false),
            (b"HTTP/1.1 400 Bad Request", false),
            (b"", false),
        ] {
            let found = accepts_old_tls(&server(answer).await, PATIENCE).await.expect("connects");
            assert_eq!(found, is_old, "{answer:?}");
        }
    }

    #[tokio::test]
    async fn plain_http2_is_recognised_by_its_settings() {
        for (answer, is_plain) in [
            (&b"\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0"[..], true),
            (b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0", false),
            (&[21, 3, 3, 0, 2, 2, 10], false),
            (b"HTTP/1.0 400 Bad Request\r\n\r\n", false),
            (b"", false),
        ] {
            let port = plain(&server(answer).await, PATIENCE).await.expect("connects");
            assert_eq!((port.speaks_http2, port.is_loopback), (is_plain, true), "{answer:?}");
        }
    }
}
