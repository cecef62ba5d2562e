//! Unit tests: responses in pieces, failed calls, flow control and header compression.

use super::*;

/// Records responses, and sends `again` further requests.
#[derive(Default)]
struct TestListener {
    messages: Vec<(usize, Vec<u8>)>,
    done: Vec<usize>,
    again: usize,
}

impl Listener for TestListener {
    fn message(&mut self, client: usize, message: &[u8]) -> Result<Option<Bytes>> {
        self.messages.push((client, message.to_vec()));
        Ok((message == b"?").then(|| Bytes::from_static(b"more")))
    }

    fn done(&mut self, client: usize, began: Instant) -> Option<(Bytes, Instant)> {
        self.done.push(client);
        self.again = self.again.checked_sub(1)?;
        Some((Bytes::from_static(b"again"), began))
    }
}

fn http2() -> Http2 {
    let mut http2 = Http2::new("127.0.0.1:1", Method::Put);
    http2.out.clear();
    http2
}

fn begin(http2: &mut Http2, client: usize) {
    http2.begin((client, Bytes::from_static(b"request"), Instant::now()));
}

/// Receives frames of (kind, flags, stream, payload) in pieces of `cut` bytes.
fn receive(http2: &mut Http2, listener: &mut TestListener, frames: &[(u8, u8, u32, &[u8])], cut: usize) -> Result<()> {
    let mut peer = self::http2();
    frames.iter().for_each(|(kind, flags, stream, payload)| peer.frame(*kind, *flags, *stream, payload));
    for piece in peer.out.chunks(cut) {
        http2.input[http2.filled..http2.filled + piece.len()].copy_from_slice(piece);
        http2.filled += piece.len();
        http2.handle(listener)?;
    }
    Ok(())
}

const RESPONSE: [u8; 7] = [0, 0, 0, 0, 2, 8, 9];

#[test]
fn responses_reach_their_clients_in_pieces_of_any_size() {
    for cut in [1, 3, 10, 1_000] {
        let (mut http2, mut listener) = (http2(), TestListener { again: 1, ..Default::default() });
        (0..3).for_each(|client| begin(&mut http2, client));
        let frames = [
            (kind::HEADERS, END_HEADERS, 3, &b"h"[..]),
            (kind::DATA, 0, 3, &RESPONSE[..6]),
            (kind::DATA, 0, 1, &RESPONSE[..]),
            (kind::DATA, 0, 3, &RESPONSE[6..]),
            (kind::HEADERS, END_STREAM | END_HEADERS, 3, &b"t"[..]),
            (kind::HEADERS, END_STREAM | END_HEADERS, 1, &b"t"[..]),
        ];
        receive(&mut http2, &mut listener, &frames, cut).expect("well-formed");
        assert_eq!(listener.messages, [(0, vec![8, 9]), (1, vec![8, 9])]);
        assert_eq!(listener.done, [1, 0]);
        assert_eq!(
            (http2.open, http2.oldest, http2.next_stream),
            (2, 5, 9),
            "one client sent its next request, one still waits"
        );
    }
}

#[test]
fn a_call_without_a_message_fails() {
    let (mut http2, mut listener) = (http2(), TestListener::default());
    begin(&mut http2, 0);
    let only_trailers = [(kind::HEADERS, END_STREAM | END_HEADERS, 1, &b"t"[..])];
    let error = receive(&mut http2, &mut listener, &only_trailers, 100).expect_err("no message came");
    assert_eq!(error.to_string(), NO_MESSAGE);
    for bad in [kind::RST_STREAM, kind::GOAWAY] {
        receive(&mut self::http2(), &mut listener, &[(bad, 0, 0, &[0; 8])], 100).expect_err("the end");
    }
    receive(&mut self::http2(), &mut listener, &[(kind::DATA, 0, 1, &RESPONSE)], 100).expect_err("no such stream");
    assert!(listener.done.is_empty());
}

#[test]
fn a_reset_without_error_is_accepted_after_the_response() {
    let answered = [
        (kind::HEADERS, END_HEADERS, 1, &b"h"[..]),
        (kind::DATA, 0, 1, &RESPONSE[..]),
        (kind::HEADERS, END_STREAM | END_HEADERS, 1, &b"t"[..]),
    ];
    for (response, code, good) in [(true, 0, true), (true, 2, false), (false, 0, false)] {
        let (mut http2, mut listener) = (http2(), TestListener::default());
        begin(&mut http2, 0);
        receive(&mut http2, &mut listener, &answered[..if response { 3 } else { 0 }], 100).expect("well-formed");
        let result = receive(&mut http2, &mut listener, &[(kind::RST_STREAM, 0, 1, &[0, 0, 0, code])], 100);
        assert_eq!(result.is_ok(), good, "answered {response}, code {code}: {result:?}");
    }
}

#[test]
fn a_streaming_call_carries_many_messages() {
    for cut in [1, 4, 1_000] {
        let mut http2 = Http2::new("127.0.0.1:1", Method::Watch);
        let mut listener = TestListener::default();
        begin(&mut http2, 7);
        http2.out.clear();
        let two = [&RESPONSE[..], &[0, 0, 0, 0, 1, b'?', 0, 0]].concat();
        let frames = [(kind::DATA, 0, 1, &two[..]), (kind::DATA, 0, 1, &[0, 0, 1, 5][..])];
        receive(&mut http2, &mut listener, &frames, cut).expect("well-formed");
        assert_eq!(listener.messages, [(7, vec![8, 9]), (7, vec![b'?']), (7, vec![5])]);
        assert!(http2.out.ends_with(b"more"), "the client replied on its stream");
        let end = [(kind::HEADERS, END_STREAM, 1, &b"t"[..])];
        receive(&mut http2, &mut listener, &end, cut).expect_err("a watch does not end by itself");
    }
}

#[test]
fn calls_wait_for_the_window_and_the_stream_limit() {
    let (mut http2, mut listener) = (http2(), TestListener::default());
    let settings = [0, 3, 0, 0, 0, 2];
    receive(&mut http2, &mut listener, &[(kind::SETTINGS, 0, 0, &settings)], 100).expect("well-formed");
    assert_eq!(http2.out[3..5], [kind::SETTINGS, ACK]);
    (0..3).for_each(|client| begin(&mut http2, client));
    assert_eq!((http2.open, http2.queued.len()), (2, 1));
    assert_eq!(http2.calls[0].as_ref().map(|call| call.window), Some(WINDOW_DEFAULT - 7));
    receive(&mut http2, &mut listener, &[(kind::SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0])], 100).expect("well-formed");
    assert_eq!(http2.calls[0].as_ref().map(|call| call.window), Some(65_536 - 7), "the change applies to open streams");
    let end = [(kind::DATA, 0, 1, &RESPONSE[..]), (kind::HEADERS, END_STREAM, 1, &b"t"[..])];
    receive(&mut http2, &mut listener, &end, 100).expect("well-formed");
    assert_eq!((http2.open, http2.queued.len()), (2, 0), "the queued call started");

    let (mut http2, mut listener) = (self::http2(), TestListener::default());
    http2.window = 10;
    (0..3).for_each(|client| begin(&mut http2, client));
    assert_eq!((http2.open, http2.queued.len(), http2.window), (1, 2, 3));
    receive(&mut http2, &mut listener, &[(kind::WINDOW_UPDATE, 0, 0, &[0, 0, 0, 4])], 100).expect("well-formed");
    assert_eq!((http2.open, http2.queued.len(), http2.window), (2, 1, 0));
    receive(&mut http2, &mut listener, &[(kind::PING, 0, 0, &[7; 8])], 100).expect("well-formed");
    assert!(http2.out.ends_with(&[7; 8]), "a ping gets a response");
}

#[test]
fn later_calls_send_indexed_headers() {
    let (mut http2, mut lens) = (http2(), Vec::new());
    for client in 0..3 {
        let before = http2.out.len();
        begin(&mut http2, client);
        lens.push(http2.out.len() - before);
    }
    assert!(lens[0] > 80 && lens[1] == 9 + 6 + 9 + 7 && lens[2] == lens[1], "{lens:?}");
}
