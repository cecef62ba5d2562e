//! Clients that misuse TLS and HTTP/2: the member's memory stays bounded, and other clients are served.

mod unfinished;

use crate::framing::connection::frame;
use mechi_client::{Client, Tls};
use mechi_harness::certificates::Authority;
use mechi_harness::fixtures::config;
use mechi_harness::process::Server;
use mechi_harness::wait::SOON;
use mechi_server::api::connection::http2::frames::*;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

/// The header fields of a watch, in HPACK.
const WATCH: &[u8] = b"\x83\x86\x04\x19/etcdserverpb.Watch/Watch\x0f\x10\x10application/grpc";

/// The first bytes of a TLS handshake.
const HALF_A_HELLO: &[u8] = b"\x16\x03\x01\x02\x00\x01";

/// Opens `count` connections, and sends `bytes` on each as far as the member takes them.
fn flood(endpoint: &str, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let open = |_| {
        // This process may run out of descriptors.
        let mut socket = TcpStream::connect(endpoint).ok()?;
        socket.set_write_timeout(Some(SOON)).expect("a socket");
        socket.set_read_timeout(Some(SOON)).expect("a socket");
        let _ = socket.write_all(bytes);
        Some(socket)
    };
    (0..count).map_while(open).collect()
}

/// Checks that a new client is served, and the peak of the member's memory.
async fn check(server: &Server, client: mechi_client::Config, beside: &str, mib_max: u64) {
    let began = Instant::now();
    // While all pending handshakes are younger than a second, the member closes a new connection, and the client tries again.
    Client::lazy(client).expect("a configuration").put("a", "b").await.expect("it is served");
    let mib = server.memory_mib("VmHWM");
    println!("floods: beside {beside} a client was served after {:.1?}; the peak was {mib} MiB", began.elapsed());
    assert!(mib <= mib_max, "{beside} took {mib} MiB");
}

async fn check_frames(frames: impl Iterator<Item = Vec<u8>>, connections: usize, what: &str) {
    let server = Server::mechi(&[]).started();
    let begin = [PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[])];
    let _open = flood(&server.endpoint(), connections, &begin.into_iter().chain(frames).collect::<Vec<_>>().concat());
    check(&server, config([server.endpoint()]), &format!("{connections} connections with {what}"), 200).await;
}

#[tokio::test]
async fn cve_2023_44487_rapid_resets_take_bounded_memory() {
    let cancel = 8_u32.to_be_bytes();
    let call = |n: u32| [frame(HEADERS, END_HEADERS, 2 * n + 1, WATCH), frame(RST_STREAM, 0, 2 * n + 1, &cancel)];
    check_frames((0..200_000).flat_map(call), 25, "200,000 resets each").await;
}

#[tokio::test]
async fn cve_2023_45288_unfinished_headers_take_bounded_memory() {
    // A field `x` with a value of 127 + 124 × 128 bytes.
    let field = [&b"\x00\x01x\x7f\x80\x7c"[..], &[b'v'; 15_999]].concat();
    let rest = std::iter::repeat_n(frame(CONTINUATION, 0, 1, &field), 500);
    check_frames([frame(HEADERS, 0, 1, WATCH)].into_iter().chain(rest), 100, "8 MB of headers each").await;
}

#[tokio::test]
async fn cve_2026_73500_unfinished_handshakes_are_closed() {
    let (authority, mut server) = (Authority::new("ca"), Server::mechi(&[]));
    server.certify(&authority, &["127.0.0.1"]);
    let endpoint = server.client_url().replace("https://", "");
    server.spawn().expect("it serves");
    // Before the flood, only the deadline can close a connection.
    let ended = flood(&endpoint, 1, HALF_A_HELLO)[0].read_to_end(&mut Vec::new());
    assert!(!ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the handshake has no deadline");
    let mut open = Vec::new();
    for (what, bytes) in [("silent connections", &b""[..]), ("unfinished handshakes", HALF_A_HELLO)] {
        open.clear();
        open = flood(&endpoint, 10_000, bytes);
        let client = config([server.client_url()]).tls(Tls::ca(authority.pem()));
        check(&server, client, &format!("{} {what}", open.len()), 150).await;
    }
}
