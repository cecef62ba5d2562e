//! Draws the settings of a connection, and the headers and frames of its calls.

use super::connection::{GOAWAY, frame};
use super::encoder::{Encoder, Field};
use mechi_harness::rng::Rng;
use mechi_harness::wire;
use mechi_proto::etcdserverpb as pb;
use mechi_server::api::connection::http2::frames::*;
use prost::Message;
use std::io::Write;

/// Headers with values that a client or a proxy may send, rightly or not.
#[rustfmt::skip]
const HEADERS_VARIED: &[(&str, &[&[u8]])] = &[
    (":authority", &[
        b"#initially=[http://127.0.0.1:2379]", b"#initially=[https://a:1;https://b:2]", b"a:2379,b:2379",
        b"127.0.0.1:2379%2C127.0.0.2:2379", b"run%2Fetcd.sock", b"/run/etcd.sock", b"http://127.0.0.1:2379", b"",
        b"unix:///run/etcd.sock", b"::1:2379", b"[::1]:2379", b"[fe80::1%eth0]:1", b"a b", b"user:word@host", b"a:port",
        b"h\xc3\xb6st", b"\xff\xfe", b"client-0c2f/http://a", b"@", b"a\tb", b"a\0b",
    ]),
    (":scheme", &[b"https", b"HTTP", b"unix", b"grpc+tls", b"", b"no scheme"]),
    (":method", &[b"post", b"GET", b"PUT", b"", b"P O"]),
    (":path", &[b"", b"*", b"/", b"/etcdserverpb.KV/Range?a=b", b"/etcdserverpb.KV/ Range", b"/\xff"]),
    (":protocol", &[b"grpc"]),
    (":status", &[b"200"]),
    (":other", &[b"a"]),
    ("host", &[b"other:1", b"#not a host", b""]),
    ("content-type", &[
        b"application/grpc+proto", b"application/grpc+json", b"application/grpc;charset=utf-8", b"application/grpc+",
        b"application/grpc+PROTO", b"application/grpc-web", b"Application/GRPC", b"application/grpc ",
        b"text/plain", b"",
    ]),
    ("te", &[b"", b"Trailers", b"trailers, deflate", b"gzip"]),
    ("content-length", &[b"0", b"1", b"100000", b"-1", b"many", b""]),
    ("connection", &[b"keep-alive"]),
    ("keep-alive", &[b"timeout=5"]),
    ("proxy-connection", &[b"close"]),
    ("transfer-encoding", &[b"chunked"]),
    ("upgrade", &[b"h2c"]),
    ("trailer", &[b"x-sum"]),
    ("cookie", &[b"a=b"]),
    ("grpc-timeout", &[b"99999999H", b"100M", b"00000600S", b"60000000m", b"", b"0S", b"600", b"600s", b"+600S"]),
    ("grpc-encoding", &[b"", b"identity", b"gzip", b"deflate", b"GZIP"]),
    ("grpc-accept-encoding", &[b"", b"identity, deflate, gzip", b"zstd"]),
    ("grpc-message-type", &[b"etcdserverpb.RangeRequest"]),
    ("grpc-status", &[b"0"]),
    ("grpc-previous-rpc-attempts", &[b"1"]),
    ("grpc-trace-bin", &[b"AAAA", b"AA==", b"AA", b"!"]),
    ("traceparent", &[b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", b"none"]),
    ("hasleader", &[b"true", b"false", b" true", b""]),
    ("client-api-version", &[b"3.3", b"", b"\xc3\xa9", b"\xff"]),
    ("user-agent", &[b"", b" grpc-go/1.7.5 ", b"\xff", b"a\tb", b"a\x7fb", b"a\nb"]),
    ("!#$%&'*+-.^_`|~", &[b"a"]),
    ("Upper", &[b"a"]),
    ("with space", &[b"a"]),
];

/// The values that each setting is given, by its id.
const SETTINGS_VARIED: [(u16, &[u32]); 9] = [
    (1, &[0, 100, 65_536]),
    (2, &[0, 1, 2]),
    (3, &[0, u32::MAX]),
    (4, &[0, 1, 1 << 20, 1 << 30]),
    (5, &[0, 16_384, (1 << 24) - 1, u32::MAX]),
    (6, &[8_192, u32::MAX]),
    (8, &[1, 2]),
    (9, &[1]),
    (0xfe03, &[1]),
];

/// The bytes of one call.
pub(super) struct Call {
    pub(super) stream: u32,
    pub(super) is_watch: bool,
    pub(super) bytes: Vec<u8>,
    /// The bytes of each write.
    pub(super) cut: usize,
    /// How it differs from an ordinary call.
    pub(super) oddities: Vec<String>,
}

/// The payload of a connection's SETTINGS frame, and its calls.
pub(super) fn draw(seed: u64, count: usize) -> (Vec<u8>, Vec<Call>) {
    let (mut rng, mut encoder, mut settings, mut stream) = (Rng::new(seed), Encoder::new(), Vec::new(), 1);
    for (id, values) in SETTINGS_VARIED {
        if rng.chance(15) {
            settings.extend([&id.to_be_bytes()[..], &rng.pick(values).to_be_bytes()].concat());
        }
    }
    let calls = (0..count).map(|_| {
        stream += *rng.pick(&[2, 2, 2, 100]);
        call(&mut rng, &mut encoder, stream)
    });
    (settings, calls.collect())
}

fn call(rng: &mut Rng, encoder: &mut Encoder, stream: u32) -> Call {
    let value = vec![b'v'; *rng.pick(&[0, 10, 9_000])].into();
    let (path, message) = match rng.below(3) {
        0 => ("KV/Range", pb::RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec()),
        1 => ("KV/Put", pb::PutRequest { key: "p".into(), value, ..Default::default() }.encode_to_vec()),
        _ => ("Watch/Watch", wire::create(wire::prefix("w")).encode_to_vec()),
    };
    let mut call = Call { stream, is_watch: path == "Watch/Watch", bytes: Vec::new(), cut: 0, oddities: Vec::new() };
    let fields = call.fields(rng, &format!("/etcdserverpb.{path}"));
    let message = if fields.contains(&(b"grpc-encoding".to_vec(), b"gzip".to_vec())) && rng.chance(70) {
        let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        wire::frame(&packer.write_all(&message).and(packer.finish()).expect("packs"), true)
    } else {
        wire::frame(&message, false)
    };
    call.add_other_frames(rng);
    let block = encoder.block(rng, &fields);
    call.add_headers(rng, &block);
    // The settings may have closed the stream's window.
    call.add(WINDOW_UPDATE, 0, stream, &60_000_u32.to_be_bytes());
    call.add_data(rng, &message);
    call.cut = if call.bytes.len() < 1_000 { *rng.pick(&[1, 7, 1_000]) } else { *rng.pick(&[1_000, 1 << 20]) };
    call
}

impl Call {
    fn is_odd(&mut self, rng: &mut Rng, percent: u64, how: &str) -> bool {
        let is_odd = rng.chance(percent);
        self.oddities.extend(is_odd.then(|| how.to_owned()));
        is_odd
    }

    fn add(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.bytes.extend(frame(kind, flags, stream, payload));
    }

    fn fields(&mut self, rng: &mut Rng, path: &str) -> Vec<Field> {
        let names = [":method", ":scheme", ":path", ":authority", "content-type", "te"];
        let values = ["POST", "http", path, "localhost:2379", "application/grpc", "trailers"];
        let mut fields: Vec<Field> =
            names.iter().zip(values).map(|(name, value)| ((*name).into(), value.into())).collect();
        for _ in 0..rng.below(3) {
            let (name, values) = if rng.chance(25) { HEADERS_VARIED[0] } else { *rng.pick(HEADERS_VARIED) };
            let value = rng.pick(values).to_vec();
            self.oddities.push(format!("{name}: {}", value.escape_ascii()));
            fields.retain(|(other, _)| other != name.as_bytes());
            fields.push((name.into(), value));
        }
        if self.is_odd(rng, 10, "a missing header") {
            fields.remove(rng.below(fields.len() as u64) as usize);
        }
        if self.is_odd(rng, 10, "a repeated header") {
            fields.push(rng.pick(&fields).clone());
        }
        if self.is_odd(rng, 10, "every printable byte") {
            fields.push(("x-bytes".into(), (0x21..=0xff).filter(|byte| *byte != 0x7f).collect()));
        }
        if self.is_odd(rng, 5, "large headers") {
            let (count, bytes) = *rng.pick(&[(1, 100_000), (30, 3_000), (2_000, 1)]);
            fields.extend((0..count).map(|n| (format!("x-{n}").into(), vec![b'x'; bytes])));
        }
        let is_late = self.is_odd(rng, 2, "pseudo-headers among the others");
        fields.sort_by_cached_key(|(name, _)| (!is_late && !name.starts_with(b":"), rng.next_u64()));
        fields
    }

    fn add_other_frames(&mut self, rng: &mut Rng) {
        let priority = [&self.stream.to_be_bytes()[..], &[0]].concat();
        let (earlier, idle) = (self.stream - 2, self.stream + 1_000);
        let others: [(&str, u8, u8, u32, &[u8]); 13] = [
            ("an unknown frame", 0x42, 0xff, idle, b"any"),
            ("a priority", 2, 0, idle, &priority),
            ("a priority on itself", 2, 0, self.stream, &priority),
            ("a ping", PING, 0, 0, b"12345678"),
            ("an unasked acknowledgement of a ping", PING, ACK, 0, b"12345678"),
            ("an unasked acknowledgement of settings", SETTINGS, ACK, 0, b""),
            ("more settings", SETTINGS, 0, 0, b"\0\x03\0\0\0\x01\0\x03\0\0\0\x02"),
            ("a reset of an idle stream", RST_STREAM, 0, idle, &[0; 4]),
            ("a window for an idle stream", WINDOW_UPDATE, 0, idle, &[0, 0, 0, 1]),
            ("data for an idle stream", DATA, 0, idle, b"any"),
            ("data for an earlier stream", DATA, 0, earlier, b"any"),
            ("a reset of an earlier stream", RST_STREAM, 0, earlier, &[0xff; 4]),
            ("a GOAWAY", GOAWAY, 0, 0, &[0; 8]),
        ];
        for (how, kind, flags, stream, payload) in others {
            if self.is_odd(rng, 2, how) {
                self.add(kind, flags, stream, payload);
            }
        }
    }

    fn add_headers(&mut self, rng: &mut Rng, block: &[u8]) {
        let is_cut = block.len() < 2_000 && self.is_odd(rng, 20, "small CONTINUATION frames");
        let mut parts: Vec<&[u8]> = block.chunks(if is_cut { 1 + rng.below(20) as usize } else { 16_000 }).collect();
        if self.is_odd(rng, 5, "an empty frame in a header block") {
            parts.insert(rng.below(parts.len() as u64 + 1) as usize, &[]);
        }
        for (n, part) in parts.iter().enumerate() {
            let (mut flags, mut payload) = (if n + 1 == parts.len() { END_HEADERS } else { 0 }, part.to_vec());
            if n == 0 && self.is_odd(rng, 10, "headers with a priority") {
                let parent = *rng.pick(&[0, 1, self.stream]);
                (flags, payload) = (flags | PRIORITY, [&parent.to_be_bytes()[..], &[9], &payload].concat());
            }
            if n == 0 && self.is_odd(rng, 10, "padded headers") {
                (flags, payload) = (flags | PADDED, padded(rng, &payload));
            }
            self.add(if n == 0 { HEADERS } else { CONTINUATION }, flags, self.stream, &payload);
        }
    }

    fn add_data(&mut self, rng: &mut Rng, message: &[u8]) {
        let is_cut = self.is_odd(rng, 20, "small DATA frames");
        let mut parts: Vec<&[u8]> = message.chunks(if is_cut { 1 + rng.below(9) as usize } else { 16_000 }).collect();
        if self.is_odd(rng, 10, "empty DATA frames") {
            let at = rng.below(parts.len() as u64 + 1) as usize;
            parts.splice(at..at, vec![&[][..]; *rng.pick(&[1, 150])]);
        }
        // No entry of the dynamic table is needed for them.
        let has_trailers = self.is_odd(rng, 3, "trailers");
        let stays_open = has_trailers || (self.is_watch && rng.chance(50));
        for (n, part) in parts.iter().enumerate() {
            let flags = if n + 1 == parts.len() && !stays_open { END_STREAM } else { 0 };
            match n == 0 && self.is_odd(rng, 10, "padded data") {
                true => self.add(DATA, flags | PADDED, self.stream, &padded(rng, part)),
                false => self.add(DATA, flags, self.stream, part),
            }
        }
        if has_trailers {
            self.add(HEADERS, END_HEADERS | END_STREAM, self.stream, b"\0\x05x-sum\x011");
        }
    }
}

fn padded(rng: &mut Rng, payload: &[u8]) -> Vec<u8> {
    let padding = *rng.pick(&[0, 1, 255]);
    [&[padding][..], payload, &vec![0; padding.into()]].concat()
}
