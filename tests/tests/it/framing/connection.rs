//! An HTTP/2 client that sends any bytes, and reads the responses.

use mechi_harness::certificates::Authority;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::SOON;
use mechi_server::api::connection::http2::frames::*;
use mechi_server::api::connection::http2::hpack::Decoder;
use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::{ClientConnection, RootCertStore, StreamOwned};

pub(crate) const GOAWAY: u8 = 7;

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    put_frame(&mut frame, kind, flags, stream, payload);
    frame
}

/// How a call ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// With this message, less its header.
    Served(Vec<u8>),
    Refused(String),
    Reset,
    Closed,
    /// Not within the connection's patience.
    Silent,
}

trait Socket: Read + Write {}
impl<T: Read + Write> Socket for T {}

pub(super) struct Connection {
    socket: Box<dyn Socket>,
    decoder: Decoder,
    block: Vec<u8>,
}

impl Connection {
    /// Connects, with TLS if the server has it, and exchanges the settings.
    pub(super) fn open(server: &Server, authority: Option<&Authority>, settings: &[u8]) -> Self {
        let port = server.tls_port.as_ref().unwrap_or(&server.client_port).number();
        let tcp = TcpStream::connect(("127.0.0.1", port)).expect("connects");
        // etcd ignores some calls. One that it is merely slow to serve is not compared.
        let patience = if server.kind == Kind::Etcd { Duration::from_secs(3) } else { SOON };
        tcp.set_read_timeout(Some(patience)).and(tcp.set_nodelay(true)).expect("a socket");
        let socket: Box<dyn Socket> = match authority.filter(|_| server.tls_port.is_some()) {
            None => Box::new(tcp),
            Some(authority) => {
                let mut roots = RootCertStore::empty();
                roots.add(authority.der().into()).expect("a certificate");
                let mut config = mechi_pki::client_builder().with_root_certificates(roots).with_no_client_auth();
                config.alpn_protocols = vec![b"grpc-exp".to_vec(), b"h2".to_vec()];
                let tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().expect("an address"));
                Box::new(StreamOwned::new(tls.expect("a configuration"), tcp))
            }
        };
        let mut connection = Self { socket, decoder: Decoder::default(), block: Vec::new() };
        connection.send(&[&PREFACE[..], &frame(SETTINGS, 0, 0, settings)].concat());
        // The server's settings, unless it refuses ours.
        let _ = connection.receive();
        connection
    }

    /// A server that has closed the connection shows that in the next response.
    pub(super) fn send(&mut self, bytes: &[u8]) {
        let _ = self.socket.write_all(bytes).and_then(|()| self.socket.flush());
    }

    /// Reads a frame and acknowledges it. Returns it with its payload, or with its fields if it ends a header block.
    pub(super) fn receive(&mut self) -> io::Result<(Frame, Vec<u8>, HashMap<String, String>)> {
        let mut header = [0; 9];
        self.socket.read_exact(&mut header)?;
        let received = Frames::default().next(&mut &header[..]).expect("a whole header").frame;
        let (mut payload, mut fields) = (vec![0; received.length], HashMap::new());
        self.socket.read_exact(&mut payload)?;
        match received.kind {
            SETTINGS if !received.has(ACK) => self.send(&frame(SETTINGS, ACK, 0, &[])),
            PING if !received.has(ACK) => self.send(&frame(PING, ACK, 0, &payload)),
            DATA if !payload.is_empty() => {
                self.send(&frame(WINDOW_UPDATE, 0, 0, &(payload.len() as u32).to_be_bytes()));
            }
            HEADERS | CONTINUATION => self.block.append(&mut payload),
            _ => {}
        }
        if !received.continues() {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let each = |name: &[u8], value: &[u8]| drop(fields.insert(text(name), text(value)));
            self.decoder.decode(&std::mem::take(&mut self.block), each).expect("the server's HPACK is valid");
        }
        Ok((received, payload, fields))
    }

    /// Waits for the end of a call, or for the first message of one that `is_endless`.
    pub(super) fn outcome(&mut self, stream: u32, is_endless: bool) -> Outcome {
        let mut data = Vec::new();
        loop {
            let (received, payload, fields) = match self.receive() {
                Ok((Frame { kind: GOAWAY, .. }, payload, _)) if payload[4..8] != [0; 4] => return Outcome::Closed,
                Ok(received) if received.0.stream != stream => continue,
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Outcome::Silent,
                Err(_) => return Outcome::Closed,
            };
            match (received.kind, fields.get("grpc-status").map(String::as_str)) {
                (RST_STREAM, _) => return Outcome::Reset,
                (_, Some("0")) => return Outcome::Served(message(&data).expect("a success has a message")),
                (_, Some(_)) => return Outcome::Refused(fields.get("grpc-message").cloned().unwrap_or_default()),
                (DATA | HEADERS, None) if received.has(END_STREAM) => return Outcome::Refused(String::new()),
                (DATA, None) => data.extend(payload),
                _ => {}
            }
            if let Some(message) = message(&data).filter(|_| is_endless) {
                self.send(&frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
                return Outcome::Served(message);
            }
        }
    }
}

/// The first message of a response, if it is whole, without its first field.
fn message(data: &[u8]) -> Option<Vec<u8>> {
    let ([is_packed, length @ ..], rest) = data.split_first_chunk::<5>()?;
    let mut message = rest.get(..u32::from_be_bytes(*length) as usize)?.to_vec();
    if *is_packed == 1 {
        let packed = std::mem::take(&mut message);
        flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut message).ok()?;
    }
    Some(message.split_off(2 + usize::from(*message.get(1)?)))
}
