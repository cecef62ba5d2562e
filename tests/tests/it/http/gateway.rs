//! The JSON gateway beside etcd's: the forms of a request, WebSockets, and web pages.

use mechi_client::Client;
use mechi_harness::fixtures::config;
use mechi_harness::process::{Kind, Server, http};
use mechi_harness::wait::SOON;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;

// RFC 6455, 5.2.
const TEXT: u8 = 0x81;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

pub(crate) fn post(server: &Server, path: &str, body: &str) -> (u16, Value) {
    let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}", body.len());
    let (code, text) = http(&server.endpoint(), &format!("{head}\r\n\r\n{body}")).expect("answers");
    (code, serde_json::from_str(&text).expect("JSON"))
}

/// Reads up to the end of `text`, and returns all that was read.
pub(crate) fn read_through(socket: &mut TcpStream, text: &str) -> String {
    socket.set_read_timeout(Some(SOON)).expect("a socket");
    let (mut read, mut byte) = (Vec::new(), [0]);
    while !read.ends_with(text.as_bytes()) {
        socket.read_exact(&mut byte).expect(text);
        read.extend(byte);
    }
    String::from_utf8_lossy(&read).into_owned()
}

/// Asks for a WebSocket with these further header lines; returns the status code.
pub(crate) fn upgrade(socket: &mut TcpStream, host: &str, path: &str, headers: &str) -> u16 {
    let wish = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13";
    let key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let head = format!("GET /v3/{path} HTTP/1.1\r\nHost: {host}\r\n{wish}\r\n{key}\r\n{headers}\r\n");
    socket.write_all(head.as_bytes()).expect("sends");
    read_through(socket, "\r\n\r\n")[9..12].parse().expect("a status code")
}

/// A client for short messages.
pub(crate) struct WebSocket(TcpStream);

impl WebSocket {
    pub(crate) fn open(endpoint: &str, path: &str) -> Self {
        let mut socket = TcpStream::connect(endpoint).expect("connects");
        assert_eq!(upgrade(&mut socket, endpoint, path, ""), 101);
        Self(socket)
    }

    pub(crate) fn send(&mut self, text: &str) {
        self.write(TEXT, text);
    }

    pub(crate) fn receive(&mut self) -> String {
        self.read(TEXT)
    }

    pub(crate) fn ping(&mut self) {
        self.write(PING, "p");
        assert_eq!(self.read(PONG), "p");
    }

    fn write(&mut self, kind: u8, text: &str) {
        assert!(text.len() < 126);
        self.0.write_all(&[&[kind, 0x80 | text.len() as u8, 0, 0, 0, 0], text.as_bytes()].concat()).expect("sends");
    }

    fn read(&mut self, kind: u8) -> String {
        let mut read = |bytes: usize| {
            let mut read = vec![0; bytes];
            self.0.read_exact(&mut read).expect("a frame");
            read
        };
        let head = read(2);
        assert_eq!(head[0], kind);
        let length = if head[1] < 126 { vec![head[1]] } else { read(2) };
        String::from_utf8(read(length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))).expect("text")
    }
}

/// Checks Mechi, and confirms the expectation with etcd 3.7. The gateway of 3.5 has other rules.
fn check_with_both(check: impl Fn(&Server)) {
    for kind in [Kind::Mechi, Kind::Etcd] {
        check(&Server::newest(kind, &[]).started());
    }
}

#[test]
fn base64_may_have_line_breaks_either_alphabet_and_no_padding() {
    let stored = |server: &Server, value: &str| {
        let (code, _) = post(server, "kv/put", &format!(r#"{{"key":"aw==","value":"{value}"}}"#));
        (code != 400).then(|| post(server, "kv/range", r#"{"key":"aw=="}"#).1["kvs"][0]["value"].clone())
    };
    check_with_both(|server| {
        for (value, wanted) in [
            (r"YWJj\nZGVm\nZ2hp\namts\n", Some("YWJjZGVmZ2hpamts")),
            (r"YWJj\r\nZA==\r\n", Some("YWJjZA==")),
            (r"YWJj\n", Some("YWJj")),
            ("YQ", Some("YQ==")),
            ("-_-_", Some("+/+/")),
            ("YR==", Some("YQ==")),
            ("-/", None),
            ("Y Q", None),
            ("Y", None),
        ] {
            assert_eq!(stored(server, value), wanted.map(Value::from), "{:?}: {value}", server.kind);
        }
        // etcd counts line breaks when it decides whether there is padding, and refuses this one.
        if server.kind == Kind::Mechi {
            assert_eq!(stored(server, r"YQ==\n"), Some("YQ==".into()));
        }
    });
}

#[test]
fn an_integer_may_have_quotes_a_fraction_of_zeros_and_an_exponent() {
    check_with_both(|server| {
        let id = |number: &str| match post(server, "lease/timetolive", &format!(r#"{{"ID":{number}}}"#)) {
            (400, _) => None,
            (_, answer) => Some(answer["ID"].as_str().unwrap_or("0").parse::<i64>().expect("an id")),
        };
        for (number, wanted) in [
            ("1e1", Some(10)),
            ("1.1e1", Some(11)),
            ("12.0", Some(12)),
            ("130e-1", Some(13)),
            ("-1.4E+1", Some(-14)),
            ("-0.0", Some(0)),
            ("1e18", Some(1_000_000_000_000_000_000)),
            ("7587869753501000001.0", Some(7_587_869_753_501_000_001)),
            ("1.000000000000000001e18", Some(1_000_000_000_000_000_001)),
            ("9007199254740993.0", Some(9_007_199_254_740_993)),
            ("1.00000000000000000001", None),
            ("1e-400", None),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("1e19", None),
            ("1.5", None),
            ("1e-1", None),
            ("0x10", None),
            ("", None),
        ] {
            assert_eq!([id(number), id(&format!("\"{number}\""))], [wanted; 2], "{:?}: {number}", server.kind);
        }
    });
}

#[test]
fn a_repeated_field_or_a_wrong_type_is_refused_and_an_unknown_name_is_not() {
    check_with_both(|server| {
        for (fields, wanted) in [
            (r#""key":"bA==""#, 400),
            (r#""range_end":"bA==","rangeEnd":"bQ==""#, 400),
            (r#""version":0,"lease":0"#, 400),
            (r#""version":0,"value":null"#, 200),
            (r#""version":true"#, 400),
            (r#""version":[1]"#, 400),
            (r#""version":{}"#, 400),
            (r#""version":" 1""#, 400),
            (r#""other":[{"a":1}]"#, 200),
            (r#""result":2.0,"target":"VALUE""#, 200),
            (r#""result":"sideways""#, 200),
            (r#""result":4294967296"#, 400),
        ] {
            let (code, answer) = post(server, "kv/txn", &format!(r#"{{"compare":[{{"key":"aw==",{fields}}}]}}"#));
            assert_eq!(code, wanted, "{:?}: {fields}: {answer}", server.kind);
        }
        for (list, wanted) in [("null", 200), ("[]", 200), ("[null]", 400), ("{}", 400), ("[[]]", 400)] {
            assert_eq!(
                post(server, "kv/txn", &format!(r#"{{"compare":{list}}}"#)).0,
                wanted,
                "{:?}: {list}",
                server.kind
            );
        }
    });
}

#[test]
fn every_request_on_a_websocket_is_answered_however_messages_divide_them() {
    check_with_both(|server| {
        let mut socket = WebSocket::open(&server.endpoint(), "lease/keepalive");
        for message in [r#"{"ID":1}{"ID":2} {"ID":"#, "3}", "", r#"{"ID":4}"#] {
            socket.send(message);
        }
        for id in ["1", "2", "3", "4"] {
            let answer: Value = serde_json::from_str(&socket.receive()).expect("JSON");
            assert_eq!(answer["result"]["ID"], id, "{:?}: {answer}", server.kind);
        }
    });
}

#[test]
fn a_malformed_or_oversized_message_on_a_websocket_is_answered_with_an_error() {
    let server = Server::mechi(&[]).started();
    let mut socket = WebSocket::open(&server.endpoint(), "watch");
    socket.send("{} and more");
    assert!(socket.receive().contains("no WatchRequest"));
    let mut socket = WebSocket::open(&server.endpoint(), "watch");
    socket.0.write_all(&[&[TEXT, 0xff][..], &5_000_000_u64.to_be_bytes(), &[0; 4]].concat()).expect("sends");
    assert!(socket.receive().contains("too long"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_from_the_members_own_origin_is_served_under_a_name_that_cannot_be_rebound() {
    for (flags, named) in [(&[][..], 403), (&["--host-whitelist=member,localhost,127.0.0.1,::1"], 101)] {
        let server = Server::mechi(flags).started();
        for (host, code) in [(&*server.endpoint(), 101), ("localhost:1", 101), ("[::1]:1", 101), ("member:1", named)] {
            for origin in [format!("http://{host}"), format!("ws://{host}/"), host.to_owned()] {
                let mut socket = TcpStream::connect(server.endpoint()).expect("connects");
                assert_eq!(upgrade(&mut socket, host, "watch", &format!("Origin: {origin}\r\n")), code, "{origin}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_from_the_members_own_origin_needs_a_valid_token_under_any_other_name() {
    let server = Server::mechi(&["--bcrypt-cost=4"]).started();
    let open = |origin: &str, credentials: &str| {
        let mut socket = TcpStream::connect(server.endpoint()).expect("connects");
        let code = upgrade(&mut socket, "member:1", "kv/put", &format!("Origin: http://{origin}\r\n{credentials}"));
        (code, WebSocket(socket))
    };
    // A page under a rebound name can invent a token, which nothing checks while authentication is disabled.
    let invented = "Sec-WebSocket-Protocol: Bearer, abcdefghijklmnop.1\r\n";
    assert_eq!((open("member:1", "").0, open("member:1", invented).0), (403, 403));
    let client = Client::connect(config([server.endpoint()])).await.expect("answers");
    client.user_add("root".into(), Some("secret".into())).await.expect("adds");
    client.user_grant_role("root".into(), "root".into()).await.expect("grants");
    client.auth_enable().await.expect("enables");
    assert_eq!((open("member:1", "").0, open("member:1", invented).0), (403, 401));
    let (_, login) = post(&server, "auth/authenticate", r#"{"name":"root","password":"secret"}"#);
    let token = login["token"].as_str().expect("a token");
    for form in ["Authorization: ", "Sec-WebSocket-Protocol: Bearer, ", "Cookie: a=b; token="] {
        let credentials = format!("{form}{token}\r\n");
        assert_eq!((open("page:1", &credentials).0, open("member:2", &credentials).0), (403, 403), "{form}");
        let (code, mut socket) = open("member:1", &credentials);
        assert_eq!(code, 101, "{form}");
        socket.send(r#"{"key":"aw=="}"#);
        assert!(socket.receive().contains("revision"), "{form}");
    }
}
