//! Clients that stop in the middle of a head, a frame, a body or a message.

use super::{WATCH, frame};
use mechi_harness::client::Client;
use mechi_harness::port::Port;
use mechi_harness::process::Server;
use mechi_harness::wait::{SOON, until};
use mechi_server::api::connection::http2::frames::*;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

/// Twice the least `--memory-limit` and 320 MiB.
const DOCUMENTED_MIB: u64 = 448;

const PUT: &str = "/etcdserverpb.KV/Put";
const PROBE: &str = "/mechipeerpb.Peer/Probe";

/// What a client sends before it stops.
#[derive(Clone, Copy, Debug)]
enum Input {
    Head,
    /// JSON to this path.
    Body(&'static str),
    WebSocket,
    Frame,
    HeaderBlock,
    /// So many calls of this method, each with a part of its message.
    Messages(&'static str, u32),
    /// So many calls without a byte of their message.
    Calls(&'static str, u32),
}

impl Input {
    /// Connects, and sends about `bytes` for each input, as far as the member takes them.
    fn send(self, endpoint: &str, bytes: usize) -> TcpStream {
        let mut socket = TcpStream::connect(endpoint).expect("connects");
        socket.set_read_timeout(Some(SOON)).expect("a socket");
        let filler = vec![b'A'; bytes];
        let sent = match self {
            Self::Head => [b"GET /health HTTP/1.1\r\nCookie: ", &filler[..]].concat(),
            Self::Body(path) => {
                let head = format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 4000000\r\n\r\n{{\"key\":\"");
                [head.as_bytes(), &filler].concat()
            }
            Self::WebSocket => {
                crate::http::gateway::upgrade(&mut socket, "a", "watch", "");
                [&[0x82, 0xff][..], &4_000_000_u64.to_be_bytes(), &[0; 4], &filler].concat()
            }
            Self::Frame => [begin_http2(&mut socket), frame(HEADERS, END_HEADERS, 1, WATCH)[..20].to_vec()].concat(),
            Self::HeaderBlock => {
                // A field `x` with a value of 127 + 124 × 128 bytes.
                let field = [&b"\x00\x01x\x7f\x80\x7c"[..], &[b'v'; 15_999]].concat();
                let rest = frame(CONTINUATION, 0, 1, &field).repeat(bytes / field.len());
                [begin_http2(&mut socket), frame(HEADERS, 0, 1, WATCH), rest].concat()
            }
            Self::Messages(path, count) => {
                let message = [&[0][..], &1_000_000_u32.to_be_bytes(), &filler].concat();
                [begin_http2(&mut socket), calls(path, count, &message)].concat()
            }
            Self::Calls(path, count) => [begin_http2(&mut socket), calls(path, count, &[])].concat(),
        };
        // The member may close the connection meanwhile.
        let _ = socket.write_all(&sent);
        socket
    }

    /// Waits until the member answers the call or closes the connection; false if it does neither.
    fn is_ended(self, socket: &mut TcpStream) -> bool {
        let ended = match self {
            Self::Messages(..) | Self::Calls(..) => await_frame(socket, HEADERS),
            _ => socket.read_to_end(&mut Vec::new()).map(drop),
        };
        !ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

/// Sends the preface and waits for the member's window; returns the acknowledgement of its settings.
fn begin_http2(socket: &mut TcpStream) -> Vec<u8> {
    socket.write_all(&[PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[])].concat()).expect("sends");
    await_frame(socket, WINDOW_UPDATE).expect("speaks HTTP/2");
    frame(SETTINGS, ACK, 0, &[])
}

fn await_frame(socket: &mut TcpStream, wanted: u8) -> std::io::Result<()> {
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header)?;
        socket.read_exact(&mut vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize])?;
        if header[3] == wanted {
            return Ok(());
        }
    }
}

fn calls(path: &str, count: u32, data: &[u8]) -> Vec<u8> {
    let fields = [b"\x83\x86\x04", &[path.len() as u8][..], path.as_bytes(), b"\x0f\x10\x10application/grpc"].concat();
    let mut frames = Vec::new();
    for stream in (0..count).map(|n| 2 * n + 1) {
        frames.push(frame(HEADERS, END_HEADERS, stream, &fields));
        frames.extend(data.chunks(16 << 10).map(|piece| frame(DATA, 0, stream, piece)));
    }
    frames.concat()
}

/// Whether the member has read all that was sent to `endpoint`.
fn is_drained(endpoint: &str) -> bool {
    let port: u16 = endpoint.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let port = format!(":{port:04X}");
    std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets").lines().skip(1).all(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (unsent, unread) = fields[4].split_once(':').expect("two queues");
        (!fields[1].ends_with(&port) || unread == "00000000") && (!fields[2].ends_with(&port) || unsent == "00000000")
    })
}

/// A member with the least memory, and the endpoints for clients, peers and metrics.
fn start() -> (Server, [String; 3], Port) {
    let port = Port::keep();
    let metrics = format!("127.0.0.1:{port}");
    let flags = ["--memory-limit=64MiB", &format!("--listen-metrics-urls=http://{metrics}")];
    let server = Server::mechi(&flags).started();
    let endpoints = [server.endpoint(), format!("127.0.0.1:{}", server.peer_port), metrics];
    (server, endpoints, port)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_unfinished_inputs_stay_within_the_documented_memory_and_keep_no_client_out() {
    let mut too_much = Vec::new();
    // The listeners for peers and metrics serve fewer connections at once.
    for (input, listener, connections, bytes) in [
        (Input::Head, 0, 1_000, 400_000),
        (Input::Body("/v3/kv/put"), 0, 1_000, 500_000),
        (Input::WebSocket, 0, 1_000, 500_000),
        (Input::HeaderBlock, 0, 1_000, 500_000),
        (Input::Messages(PUT, 1), 0, 1_000, 500_000),
        (Input::Calls(PUT, 200), 0, 1_000, 0),
        (Input::Messages(PROBE, 4), 1, 200, 700_000),
    ] {
        let (server, endpoints, _port) = start();
        let _open: Vec<_> = (0..connections).map(|_| input.send(&endpoints[listener], bytes)).collect();
        until("the member has read all", async || is_drained(&endpoints[listener])).await;
        let mut client = server.client().await;
        client.put("small", vec![0; 30_000]).await.expect("a small request is never refused");
        until("a large request is served", async || client.put("large", vec![0; 1_400_000]).await.ok()).await;
        let mib = server.memory_mib("VmHWM");
        println!("floods: beside {connections} connections with {input:?} the peak was {mib} MiB");
        too_much.extend((mib > DOCUMENTED_MIB).then_some((input, mib)));
    }
    assert!(too_much.is_empty(), "{too_much:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_keep_too_much_memory_of_earlier_input_are_closed() {
    let (_server, [clients, ..], _port) = start();
    // More calls than the least budget holds.
    let mut crowded = Input::Calls(PUT, 10_000).send(&clients, 0);
    assert!(Input::Frame.is_ended(&mut crowded), "the connection is open");

    let message = [&[0x82, 0xff][..], &1_000_000_u64.to_be_bytes(), &[0; 4], &vec![b' '; 1_000_000]].concat();
    let open = |_| {
        let mut socket = TcpStream::connect(&clients).expect("connects");
        crate::http::gateway::upgrade(&mut socket, "a", "watch", "");
        let _ = socket.write_all(&message);
        socket
    };
    let mut first = open(0);
    until("the member has read all", async || is_drained(&clients)).await;
    let mut others: Vec<_> = (0..40).map(open).collect();
    first.set_nonblocking(true).expect("a socket");
    until("the oldest WebSocket is closed", async || {
        // While it is young, a newer one gives way.
        others.extend((others.len() < 300).then(|| open(0)));
        Input::WebSocket.is_ended(&mut first)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_input_ends_at_its_deadline_and_an_idle_stream_does_not() {
    let (_server, [clients, peers, metrics], _port) = start();
    let mut client = Client::connect(&clients).await.expect("answers");
    let mut watch = mechi_harness::wire::Watching::on(&mut client, mechi_harness::wire::prefix("k")).await;
    let create = r#"{"create_request":{"key":"aw=="}}"#;
    let mut websocket = crate::http::gateway::WebSocket::open(&clients, "watch");
    websocket.send(create);
    websocket.receive();
    websocket.ping();
    let mut chunked = TcpStream::connect(&clients).expect("connects");
    let head = "POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    write!(chunked, "{head}{:x}\r\n{create}\n", create.len() + 1).expect("sends");
    crate::http::gateway::read_through(&mut chunked, "created");
    chunked.write_all(b"\r\n").expect("sends");

    let inputs = [
        (Input::Head, &clients),
        (Input::Body("/v3/kv/put"), &clients),
        (Input::Body("/v3/watch"), &clients),
        (Input::WebSocket, &clients),
        (Input::Frame, &clients),
        (Input::HeaderBlock, &clients),
        (Input::Messages(PUT, 1), &clients),
        (Input::Calls(PUT, 1), &clients),
        (Input::Head, &peers),
        (Input::Frame, &peers),
        (Input::HeaderBlock, &peers),
        (Input::Messages(PROBE, 1), &peers),
        (Input::Calls(PROBE, 1), &peers),
        (Input::Head, &metrics),
    ];
    let waits = inputs.map(|(input, endpoint)| {
        let mut socket = input.send(endpoint, 100);
        std::thread::spawn(move || input.is_ended(&mut socket))
    });
    let open: Vec<_> =
        inputs.iter().zip(waits).filter_map(|(input, wait)| (!wait.join().expect("ends")).then_some(input)).collect();
    assert!(open.is_empty(), "without a deadline: {open:?}");

    client.put("k", "v").await.expect("puts");
    assert_eq!(watch.events(1).await.len(), 1);
    assert!(websocket.receive().contains("events"));
    crate::http::gateway::read_through(&mut chunked, "events");
}
