//! What etcd serves on the wire, a member serves; what a member refuses, it logs and counts.

mod calls;
pub(crate) mod connection;
mod encoder;

use connection::{Connection, Outcome, frame};
use mechi_harness::certificates::Authority;
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{command, oracle, size, wire};
use mechi_proto::etcdserverpb as pb;
use mechi_server::api::connection::http2::frames::*;
use prost::Message;
use std::io::{Read, Write};

/// Calls on each connection, which share its HPACK table.
const CALLS: usize = 5;

const STREAMS: &str = r#"mechi_protocol_errors_total{ended="stream"}"#;
const CONNECTIONS: &str = r#"mechi_protocol_errors_total{ended="connection"}"#;

/// The header block of an ordinary call, with more fields in HPACK.
fn block(method: &str, more: &[u8]) -> Vec<u8> {
    let path = format!("/etcdserverpb.{method}");
    [b"\x83\x86\x01\x01a\x04", &[path.len() as u8][..], path.as_bytes(), b"\x0f\x10\x10application/grpc", more].concat()
}

fn put(stream: u32, more: &[u8]) -> Vec<u8> {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let data = frame(DATA, END_STREAM, stream, &wire::frame(&put.encode_to_vec(), false));
    [frame(HEADERS, END_HEADERS, stream, &block("KV/Put", more)), data].concat()
}

fn puts(connection: &mut Connection, stream: u32) {
    connection.send(&put(stream, b""));
    assert_eq!(connection.outcome(stream, false), Outcome::Served(Vec::new()));
}

#[test]
fn a_call_with_odd_headers_and_frames_that_etcd_serves_is_served_alike() {
    let authority = Authority::new("ca");
    let start = |kind, is_secure| {
        let mut server = Server::temporary(kind, &NO_ELECTIONS).expect("a folder");
        server.program = Some(oracle::newest(kind));
        if is_secure {
            server.certify(&authority, &["127.0.0.1"]);
        }
        server.spawn().expect("it starts");
        let endpoints = format!("--endpoints={}", server.client_url());
        let flags = [&endpoints[..], "--insecure-skip-tls-verify", "--command-timeout=60s"];
        command::run(oracle::mechictl(), [&flags[..], &["put", "k", "v"]].concat()).ok();
        server
    };
    // With TLS, etcd reads the calls with Go's HTTP server, and without it with grpc-go's own.
    let pairs = [false, true].map(|is_secure| [Kind::Etcd, Kind::Mechi].map(|kind| start(kind, is_secure)));
    let (mut sent, mut served, mut wrong) = (0, 0, Vec::new());
    for seed in size::seeds(150, 1_000) {
        let (settings, calls) = calls::draw(seed, CALLS);
        let [etcd, mechi] = pairs[seed as usize % 2].each_ref().map(|server| {
            let (mut connection, mut is_closed) = (Connection::open(server, Some(&authority), &settings), false);
            let outcomes = calls.iter().map(|call| {
                call.bytes.chunks(call.cut).for_each(|piece| connection.send(piece));
                let outcome = if is_closed { Outcome::Closed } else { connection.outcome(call.stream, call.is_watch) };
                is_closed = outcome == Outcome::Closed;
                outcome
            });
            outcomes.collect::<Vec<_>>()
        });
        for ((call, etcd), mechi) in calls.iter().zip(etcd).zip(mechi) {
            let is_served = matches!(etcd, Outcome::Served(_));
            (sent, served) = (sent + 1, served + usize::from(is_served));
            if (is_served && mechi != etcd) || mechi == Outcome::Silent {
                wrong
                    .push(format!("seed {seed}, stream {}, {:?}: {mechi:?}, not {etcd:?}", call.stream, call.oddities));
            }
        }
    }
    println!("etcd served {served} of {sent} calls");
    assert!(wrong.is_empty(), "{} calls:\n{}", wrong.len(), wrong.join("\n"));
    assert!(served > sent / 3 || !size::has_usual_seeds(), "no verdict: etcd served {served} of {sent} calls");
}

#[test]
fn an_http_1_request_with_large_headers_or_a_half_close_is_served() {
    let server = Server::mechi(&[]).started();
    let many: String = (0..500).map(|n| format!("X-{n}: a\r\n")).collect();
    for headers in [String::new(), many, format!("Cookie: {}\r\n", "a".repeat(600_000))] {
        let (mut socket, mut response) =
            (std::net::TcpStream::connect(server.endpoint()).expect("connects"), String::new());
        socket.write_all(format!("GET /version HTTP/1.0\r\n{headers}\r\n").as_bytes()).expect("sends");
        socket.shutdown(std::net::Shutdown::Write).and_then(|()| socket.read_to_string(&mut response)).expect("reads");
        assert!(response.contains("etcdserver"), "{} bytes of headers: {response}", headers.len());
    }
}

#[test]
fn a_connection_outlives_any_number_of_refused_calls_whose_data_comes_late() {
    let server = Server::mechi(&[]).started();
    let mut connection = Connection::open(&server, None, &[]);
    // As at a member without a leader, each call is refused before its message arrives. Together they exceed the
    // window.
    let (mut streams, mut window) = ((1..).step_by(2), 65_535_i64);
    for _ in 0..100 {
        let refused: Vec<u32> = streams.by_ref().take(250).collect();
        refused.iter().for_each(|stream| connection.send(&frame(HEADERS, END_HEADERS, *stream, &block("KV/No", b""))));
        let mut resets = 0;
        while resets < refused.len() || window < 50_000 {
            let (received, payload, _) = connection.receive().expect("the connection stays open");
            resets += usize::from(received.kind == RST_STREAM);
            if (received.kind, received.stream) == (WINDOW_UPDATE, 0) {
                window += i64::from(u32::from_be_bytes(payload.try_into().expect("an increment")));
            }
        }
        refused.iter().for_each(|stream| connection.send(&frame(DATA, 0, *stream, &[0; 200])));
        window -= 50_000;
    }
    puts(&mut connection, streams.next().expect("an id"));
}

#[test]
fn a_connection_outlives_thousands_of_calls_that_were_canceled_while_the_member_was_paused() {
    let server = Server::mechi(&[]).started();
    let mut connection = Connection::open(&server, None, &[]);
    // The first call puts its path and content type into the HPACK table, so that all fit into the sockets' buffers.
    connection.send(&frame(HEADERS, END_HEADERS, 1, b"\x83\x44\x19/etcdserverpb.Watch/Watch\x5f\x10application/grpc"));
    let canceled = |stream| {
        [frame(HEADERS, END_HEADERS, stream, b"\x83\x86\xbf\xbe"), frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])]
    };
    server.freeze().expect("it runs");
    connection.send(&(3..10_000).step_by(2).flat_map(canceled).flatten().collect::<Vec<_>>());
    server.thaw().expect("it runs");
    puts(&mut connection, 10_001);
}

#[test]
fn a_burst_of_small_messages_on_one_stream_is_served() {
    let server = Server::mechi(&[]).started();
    let mut connection = Connection::open(&server, None, b"\0\x04\x7f\xff\xff\xff");
    let renewal = wire::frame(&pb::LeaseKeepAliveRequest { id: i64::MAX }.encode_to_vec(), false);
    connection.send(&frame(HEADERS, END_HEADERS, 1, &block("Lease/LeaseKeepAlive", b"")));
    connection.send(&[frame(DATA, 0, 1, &renewal).repeat(30_000), frame(DATA, END_STREAM, 1, &[])].concat());
    assert!(matches!(connection.outcome(1, false), Outcome::Served(_)));
}

#[test]
fn each_stream_and_connection_that_a_member_ends_is_logged_with_client_and_cause_and_counted() {
    let server = Server::mechi(&["--max-concurrent-streams=1"]).started();
    let is_logged = |what: &str, cause: &str| {
        let log = server.log_with(cause);
        let line = log.lines().find(|line| line.contains(cause)).expect("it is there");
        let message = format!("rejected {what} on client endpoint");
        assert!(line.contains(&message) && line.contains(r#""remote":"127.0.0.1:"#), "{line}");
    };
    let watch = frame(HEADERS, END_HEADERS, 1, &block("Watch/Watch", b""));
    let streams = [
        (put(3, b"\x04\x01/"), r#"\":path\" is repeated"#),
        (put(3, b"\0\x05token\x07secret\n"), r#"\"token\" has a control character"#),
        (put(3, b"\0\x0cgrpc-timeout\x025x"), "malformed grpc-timeout"),
        (frame(HEADERS, END_HEADERS, 3, b"\x83\x84"), "invalid gRPC request content-type"),
        (frame(HEADERS, END_HEADERS, 3, &block("KV/No", b"")), "unknown method No"),
        ([&put(3, b"")[..9 + block("KV/Put", b"").len()], &frame(DATA, 0, 3, &[9; 5])].concat(), "payload format 9"),
        ([watch.clone(), put(3, b"")].concat(), "--max-concurrent-streams"),
    ];
    for (bytes, cause) in &streams {
        let mut connection = Connection::open(&server, None, &[]);
        connection.send(bytes);
        assert!(matches!(connection.outcome(3, false), Outcome::Reset | Outcome::Refused(_)), "{cause}");
        is_logged("stream", cause);
    }
    let connections = [
        (frame(HEADERS, END_HEADERS, 1, b"\xff\x70"), "HPACK index is outside the table"),
        (frame(CONTINUATION, 0, 1, b""), "CONTINUATION frame is missing or misplaced"),
        ([watch, frame(DATA, 0, 1, &[0; 20_000])].concat(), "larger than the 16 KiB"),
        (frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff]), "flow-control protocol violated"),
    ];
    for (bytes, cause) in &connections {
        let mut connection = Connection::open(&server, None, &[]);
        connection.send(bytes);
        assert_eq!(connection.outcome(1, false), Outcome::Closed, "{cause}");
        is_logged("connection", cause);
    }
    let mut socket = std::net::TcpStream::connect(server.endpoint()).expect("connects");
    socket.write_all(b"GET / HTTP/1.1\r\nno header\r\n\r\n").expect("sends");
    is_logged("connection", "invalid HTTP header");
    let chunked =
        "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n";
    assert_eq!(mechi_harness::process::http(&server.endpoint(), chunked).expect("responds").0, 400);
    is_logged("stream", "chunk size");
    // A client that leaves is no refusal, and a flood is counted in full and logged in part.
    let mut connection = Connection::open(&server, None, &[]);
    connection.send(&(1..200).step_by(2).flat_map(|stream| put(stream, b"\x04\x01/")).collect::<Vec<_>>());
    puts(&mut connection, 201);
    assert_eq!([STREAMS, CONNECTIONS].map(|name| server.metric(name) as usize), [streams.len() + 101, 5]);
    assert!(server.log().matches("rejected stream").count() <= 10);
    server.never_logged("secret");
}
