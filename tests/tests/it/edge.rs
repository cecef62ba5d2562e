//! Unusual HTTP and gRPC requests get etcd's answers.

use http::{Method, Request};
use mechi_harness::process::Server;
use mechi_harness::wait::until;
use mechi_harness::wire::{self, metric};
use mechi_proto::etcdserverpb as pb;
use prost::Message;
use tokio::net::TcpStream;
use tonic::{Code, Status};

/// Longer than any request takes, so that none is logged as slow.
const PATIENT: [&str; 1] = ["--warning-unary-request-duration=1h"];

/// Sends an HTTP/2 request without a body; returns its HTTP and gRPC status.
async fn ask(server: &Server, method: Method, path: &str, headers: &[(&str, &str)]) -> (u16, Code, String) {
    let tcp = TcpStream::connect(server.endpoint()).await.expect("connects");
    let (send, connection) = h2::client::handshake(tcp).await.expect("speaks HTTP/2");
    tokio::spawn(connection);
    let mut send = send.ready().await.expect("takes a request");
    let mut request = Request::builder().method(method).uri(format!("http://{}{path}", server.endpoint()));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let (response, _) = send.send_request(request.body(()).expect("well formed"), true).expect("sends");
    let response = response.await.expect("answers");
    let status = Status::from_header_map(response.headers()).expect("a gRPC status");
    (response.status().as_u16(), status.code(), status.message().to_owned())
}

/// The answers of etcd 3.7.5.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_grpc_requests_are_refused_like_by_grpc_go() {
    let server = Server::mechi(&PATIENT).started();
    let range = "/etcdserverpb.KV/Range";
    let (get, post, grpc) = (Method::GET, Method::POST, ("content-type", "application/grpc"));
    let no_type = "invalid gRPC request content-type \"\"";
    let json = "invalid gRPC request content-type \"application/json\"";
    let not_post = "Received a HEADERS frame with :method \"GET\" which should be POST";
    let timeout = "malformed grpc-timeout: transport: timeout unit is not recognized: \"5x\"";
    let encoding = "grpc: Decompressor is not installed for grpc-encoding \"snappy\"";
    for (method, path, headers, http, code, text) in [
        (&get, "/version", &[][..], 415, Code::InvalidArgument, no_type),
        (&post, "/v3/kv/range", &[("content-type", "application/json")], 415, Code::InvalidArgument, json),
        (&get, range, &[grpc], 405, Code::Internal, not_post),
        (&post, range, &[grpc, ("grpc-timeout", "5x")], 400, Code::Internal, timeout),
        (&post, range, &[grpc, ("grpc-encoding", "snappy")], 200, Code::Unimplemented, encoding),
        (&post, range, &[grpc], 200, Code::Unknown, "EOF"),
    ] {
        let answer = ask(&server, method.clone(), path, headers).await;
        assert_eq!(answer, (http, code, text.to_owned()), "{method} {path} {headers:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_of_megabytes_is_served() {
    let server = Server::mechi(&PATIENT).started();
    let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let call = async |bytes: usize| {
        let io = TcpStream::connect(server.endpoint()).await.expect("connects");
        let baggage = "b".repeat(bytes);
        let message = wire::frame(&range.encode_to_vec(), false);
        wire::call(io, "/etcdserverpb.KV/Range", &[("baggage", &baggage)], message).await
    };
    for bytes in [17 << 10, 1 << 20, 9 << 20] {
        wire::finish(call(bytes).await.expect("is taken")).await.expect("reads");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_request_is_logged_without_its_value() {
    let (server, mut client) = Server::mechi(&["--warning-unary-request-duration=1ns"]).connected().await;
    client.put("visible", "hunter2").await.expect("puts");
    client.get("visible").await.expect("reads");
    let line = async |method: &str| {
        let poll = async || {
            let log = server.log();
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
            lines.find(|line| line["msg"] == "request stats" && line["response type"] == method)
        };
        until("the line of the request", poll).await
    };
    let put = line("/etcdserverpb.KV/Put").await;
    assert_eq!((&put["level"], &put["request count"], &put["response count"]), (&"warn".into(), &1.into(), &0.into()));
    assert_eq!(put["request content"], "key:\"visible\" value_size:7");
    assert!(put["request size"].as_i64() > Some(16) && put["response size"].as_i64() > Some(0), "{put}");
    assert!(put["remote"].as_str().is_some_and(|remote| remote.starts_with("127.0.0.1:")), "{put}");
    assert!(put["start time"].is_string() && put["time spent"].is_string(), "{put}");
    let range = line("/etcdserverpb.KV/Range").await;
    assert_eq!((&range["request content"], &range["response count"]), (&"key:\"visible\"".into(), &1.into()));
    server.stop().expect("it stops");
    server.never_logged("hunter2");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_slow_requests_are_logged() {
    let (server, mut client) = Server::mechi(&PATIENT).connected().await;
    let at = server.endpoint();
    client.put("k", "v").await.expect("puts");
    client.put("", "v").await.expect_err("no key");
    let future = pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() };
    client.kv.range(future).await.expect_err("future");
    for (labels, count) in [("success=\"true\",type=\"Put\"", 1.0), ("success=\"false\",type=\"Range\"", 1.0)] {
        let line = format!("etcd_server_request_duration_seconds_count{{{labels}}}");
        wire::counts(&at, &line, count).await;
    }
    for there in ["process_network_receive_bytes_total", "process_network_transmit_bytes_total"] {
        assert!(metric(&at, there) > Some(0.0), "{there}");
    }
    assert!(metric(&at, "promhttp_metric_handler_requests_total{code=\"200\"}") > Some(0.0));
    server.stop().expect("it stops");
    server.never_logged("request stats");
}

#[test]
fn a_stop_logs_the_connections_that_it_closes_with_an_open_request() {
    use std::io::{Read, Write};
    let server = Server::mechi(&[]).started();
    let mut socket = std::net::TcpStream::connect(server.endpoint()).expect("connects");
    let head = "POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: 10\r\nexpect: 100-continue\r\n\r\n";
    socket.write_all(head.as_bytes()).expect("sends");
    let mut status = [0; 12];
    socket.read_exact(&mut status).expect("responds");
    assert_eq!(&status, b"HTTP/1.1 100");
    server.must_stop();
    assert!(server.log().contains("connections did not end within 2s"), "{}", server.log());
}
