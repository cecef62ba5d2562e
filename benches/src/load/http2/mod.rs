//! The client's side of an HTTP/2 connection, as far as the two measured servers need it: settings, pings, both
//! flow-control windows and the limit of concurrent streams (RFC 9113).
//!
//! The `h2` crate's client costs more CPU per call than the servers differ by. Two shortcuts save it. Request headers
//! are sent in full once, and then as indexes of the peer's header table. Response headers are not decoded: neither
//! server sends a message with an error, so a unary call succeeded if a whole message arrived before its end.

use super::calls::Listener;
use super::connection::Method;
use super::limits::{CONNECTION_WINDOW_BYTES, RESPONSE_BYTES_MAX, STREAM_WINDOW_BYTES};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::task::Waker;
use std::time::Instant;
use tokio::net::tcp::OwnedWriteHalf;

#[cfg(test)]
mod tests;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The initial size of each flow-control window.
const WINDOW_DEFAULT: i64 = 65_535;
/// The largest payload of a frame: the protocol's default, which neither side changes.
const FRAME_BYTES_MAX: usize = 16_384;
const FRAME_HEAD_BYTES: usize = 9;
const GRPC_HEAD_BYTES: usize = 5;
const READ_BYTES: usize = 64 << 10;

mod kind {
    pub(super) const DATA: u8 = 0;
    pub(super) const HEADERS: u8 = 1;
    pub(super) const RST_STREAM: u8 = 3;
    pub(super) const SETTINGS: u8 = 4;
    pub(super) const PING: u8 = 6;
    pub(super) const GOAWAY: u8 = 7;
    pub(super) const WINDOW_UPDATE: u8 = 8;
}

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const NO_ERROR: [u8; 4] = [0; 4];

const SETTING_TABLE_BYTES: u16 = 1;
const SETTING_STREAMS_MAX: u16 = 3;
const SETTING_WINDOW: u16 = 4;

/// A call in flight.
struct Call {
    client: usize,
    began: Instant,
    /// The received part of an incomplete message.
    partial: Vec<u8>,
    has_message: bool,
    /// Bytes received on this stream since the last WINDOW_UPDATE.
    taken: u32,
    /// Bytes that may be sent on this stream.
    window: i64,
}

/// A call that waits for the flow-control window or for the limit of streams: client, request and start time.
type QueuedCall = (usize, Bytes, Instant);

/// The state of one connection.
pub(super) struct Http2 {
    out: Vec<u8>,
    sent: usize,
    pub(super) input: Box<[u8]>,
    pub(super) filled: usize,
    /// The encoded headers of the first call, and those of all later calls.
    headers: [Vec<u8>; 2],
    next_stream: u32,
    /// The calls of the streams `oldest`, `oldest + 2` and so on; `None` for finished ones.
    calls: VecDeque<Option<Call>>,
    oldest: u32,
    pub(super) open: usize,
    streams_max: usize,
    pub(super) queued: VecDeque<QueuedCall>,
    window: i64,
    stream_window: i64,
    /// Bytes received on this connection since the last WINDOW_UPDATE.
    taken: u32,
    is_streaming: bool,
    pub(super) waker: Option<Waker>,
}

impl Http2 {
    pub(super) fn new(endpoint: &str, method: Method) -> Self {
        let mut state = Self {
            out: PREFACE.to_vec(),
            sent: 0,
            input: vec![0; READ_BYTES].into(),
            filled: 0,
            headers: headers(endpoint, method),
            next_stream: 1,
            calls: VecDeque::new(),
            oldest: 1,
            open: 0,
            streams_max: usize::MAX,
            queued: VecDeque::new(),
            window: WINDOW_DEFAULT,
            stream_window: WINDOW_DEFAULT,
            taken: 0,
            is_streaming: matches!(method, Method::Watch | Method::LeaseKeepAlive),
            waker: None,
        };
        let mut settings = SETTING_WINDOW.to_be_bytes().to_vec();
        settings.extend(STREAM_WINDOW_BYTES.to_be_bytes());
        state.frame(kind::SETTINGS, 0, 0, &settings);
        state.frame(kind::WINDOW_UPDATE, 0, 0, &(CONNECTION_WINDOW_BYTES - WINDOW_DEFAULT as u32).to_be_bytes());
        state
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        self.out.extend_from_slice(&[kind, flags]);
        self.out.extend_from_slice(&stream.to_be_bytes());
        self.out.extend_from_slice(payload);
    }

    pub(super) fn begin(&mut self, call: QueuedCall) {
        let bytes = call.1.len() as i64;
        assert!(call.1.len() <= FRAME_BYTES_MAX, "a prepared request must fit into one frame");
        if !self.queued.is_empty() || self.open >= self.streams_max || bytes > self.window.min(self.stream_window) {
            self.queued.push_back(call);
            return;
        }
        let (client, request, began) = call;
        let stream = self.next_stream;
        self.next_stream += 2;
        let headers = std::mem::take(&mut self.headers[usize::from(stream > 1)]);
        self.frame(kind::HEADERS, END_HEADERS, stream, &headers);
        self.headers[usize::from(stream > 1)] = headers;
        self.frame(kind::DATA, if self.is_streaming { 0 } else { END_STREAM }, stream, &request);
        self.window -= bytes;
        self.open += 1;
        let window = self.stream_window - bytes;
        let call = Call { client, began, partial: Vec::new(), has_message: false, taken: 0, window };
        self.calls.push_back(Some(call));
    }

    pub(super) fn send(&mut self, stream: u32, message: &[u8]) -> Result<()> {
        let bytes = message.len() as i64;
        let call = self.call(stream)?;
        call.window -= bytes;
        let room = call.window;
        self.window -= bytes;
        // A client sends its next message after a response, so the server has read the previous message and returned
        // its bytes to the window.
        ensure!(room.min(self.window) >= 0, "the window of stream {stream} is exhausted");
        self.frame(kind::DATA, 0, stream, message);
        Ok(())
    }

    /// Starts queued calls as far as the limits allow.
    fn start_queued(&mut self) {
        for _ in 0..self.queued.len() {
            let Some(call) = self.queued.pop_front() else { return };
            let rest = std::mem::take(&mut self.queued);
            self.begin(call);
            let blocked = !self.queued.is_empty();
            self.queued.extend(rest);
            if blocked {
                return;
            }
        }
    }

    /// Writes as much as the socket accepts; returns false if something is left.
    pub(super) fn write(&mut self, to: &OwnedWriteHalf) -> Result<bool> {
        while self.sent < self.out.len() {
            match to.try_write(&self.out[self.sent..]) {
                Ok(bytes) => self.sent += bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        self.out.clear();
        self.sent = 0;
        Ok(true)
    }

    /// Handles every complete frame in the input.
    pub(super) fn handle(&mut self, listener: &mut impl Listener) -> Result<()> {
        let input = std::mem::take(&mut self.input);
        let mut data = &input[..self.filled];
        while let Some((head, rest)) = data.split_first_chunk::<FRAME_HEAD_BYTES>() {
            let [a, b, c, kind, flags, stream @ ..] = *head;
            let len = u32::from_be_bytes([0, a, b, c]) as usize;
            ensure!(len <= FRAME_BYTES_MAX, "a frame of {len} bytes");
            let Some((payload, rest)) = rest.split_at_checked(len) else { break };
            self.handle_frame(kind, flags, u32::from_be_bytes(stream) & 0x7fff_ffff, payload, listener)?;
            data = rest;
        }
        let left = data.len();
        let from = self.filled - left;
        self.input = input;
        self.input.copy_within(from..self.filled, 0);
        self.filled = left;
        if self.taken > CONNECTION_WINDOW_BYTES / 2 {
            let taken = std::mem::take(&mut self.taken);
            self.frame(kind::WINDOW_UPDATE, 0, 0, &taken.to_be_bytes());
        }
        Ok(())
    }

    fn handle_frame(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        listener: &mut impl Listener,
    ) -> Result<()> {
        match kind {
            kind::DATA => {
                ensure!(flags & PADDED == 0, "a padded frame");
                self.taken += payload.len() as u32;
                self.data(stream, payload, listener)?;
            }
            kind::HEADERS => {}
            kind::SETTINGS if flags & ACK == 0 => self.settings(payload)?,
            kind::PING if flags & ACK == 0 => self.frame(kind::PING, ACK, 0, payload),
            kind::WINDOW_UPDATE => {
                let more = u32::from_be_bytes(payload.try_into()?) & 0x7fff_ffff;
                if stream == 0 {
                    self.window += i64::from(more);
                    self.start_queued();
                } else if let Ok(call) = self.call(stream) {
                    call.window += i64::from(more);
                }
            }
            // Go's server resets a stream after the trailers if it responded before it read the stream's end.
            kind::RST_STREAM if payload == NO_ERROR && self.call(stream).is_err() => {}
            kind::RST_STREAM => bail!("the server reset a stream: {payload:?}"),
            kind::GOAWAY => bail!("the server sent GOAWAY: {:?}", String::from_utf8_lossy(payload)),
            _ => {}
        }
        if matches!(kind, kind::DATA | kind::HEADERS) && flags & END_STREAM != 0 {
            self.end_stream(stream, listener)?;
        }
        Ok(())
    }

    fn data(&mut self, stream: u32, payload: &[u8], listener: &mut impl Listener) -> Result<()> {
        let is_streaming = self.is_streaming;
        let call = self.call(stream)?;
        let client = call.client;
        let mut partial = std::mem::take(&mut call.partial);
        if !partial.is_empty() {
            partial.extend_from_slice(payload);
        }
        let mut data = if partial.is_empty() { payload } else { &partial };
        ensure!(data.len() <= RESPONSE_BYTES_MAX, "a response of more than {RESPONSE_BYTES_MAX} bytes");
        call.taken += payload.len() as u32;
        let taken = call.taken;
        if is_streaming && taken > STREAM_WINDOW_BYTES / 2 {
            call.taken = 0;
            self.frame(kind::WINDOW_UPDATE, 0, stream, &taken.to_be_bytes());
        }
        while let Some((message, rest)) = split_message(data)? {
            let call = self.call(stream)?;
            ensure!(is_streaming || !call.has_message && rest.is_empty(), "{} bytes after the message", rest.len());
            call.has_message = true;
            if let Some(next) = listener.message(client, message)? {
                self.send(stream, &next)?;
            }
            data = rest;
        }
        if !data.is_empty() {
            // A large message must not be copied again for each of its frames.
            let data = if data.len() == partial.len() { partial } else { data.to_vec() };
            self.call(stream)?.partial = data;
        }
        Ok(())
    }

    fn call(&mut self, stream: u32) -> Result<&mut Call> {
        let place = stream.checked_sub(self.oldest).map(|distance| distance as usize / 2);
        let call = place.and_then(|place| self.calls.get_mut(place)).and_then(Option::as_mut);
        call.with_context(|| format!("stream {stream} is not open"))
    }

    fn end_stream(&mut self, stream: u32, listener: &mut impl Listener) -> Result<()> {
        ensure!(!self.is_streaming, "the server ended stream {stream}");
        let call = self.call(stream)?;
        ensure!(call.has_message, NO_MESSAGE);
        let (client, began) = (call.client, call.began);
        self.calls[(stream - self.oldest) as usize / 2] = None;
        while let Some(None) = self.calls.front() {
            self.calls.pop_front();
            self.oldest += 2;
        }
        self.open -= 1;
        self.start_queued();
        if let Some((request, began)) = listener.done(client, began) {
            self.begin((client, request, began));
        }
        Ok(())
    }

    fn settings(&mut self, payload: &[u8]) -> Result<()> {
        for setting in payload.as_chunks::<6>().0 {
            let (name, value) = setting.split_at(2);
            let value = u32::from_be_bytes(value.try_into().expect("four bytes"));
            match u16::from_be_bytes(name.try_into().expect("two bytes")) {
                SETTING_TABLE_BYTES => ensure!(value >= TABLE_BYTES, "a header table of {value} bytes"),
                SETTING_STREAMS_MAX => self.streams_max = value as usize,
                SETTING_WINDOW => {
                    // RFC 9113, section 6.9.2: the difference also applies to open streams.
                    let more = i64::from(value) - self.stream_window;
                    self.stream_window += more;
                    self.calls.iter_mut().flatten().for_each(|call| call.window += more);
                }
                _ => {}
            }
        }
        self.frame(kind::SETTINGS, ACK, 0, &[]);
        self.start_queued();
        Ok(())
    }
}

/// The error of a call that ended without a message. Its gRPC status is in the headers, which are not decoded.
pub(super) const NO_MESSAGE: &str = "a call ended without a response";

/// The size of the four indexed headers in the peer's table, at most.
const TABLE_BYTES: u32 = 512;

/// The headers of the first call and of all later ones, encoded with HPACK (RFC 7541). Two are in the static table. The
/// first call adds the other four to the peer's table, and later calls refer to them; the newest has the index 62.
fn headers(endpoint: &str, method: Method) -> [Vec<u8>; 2] {
    const METHOD_POST: u8 = 0x80 | 3;
    const SCHEME_HTTP: u8 = 0x80 | 6;
    let (path, authority, content_type) = (0x40 | 4, 0x40 | 1, 0x40 | 31);
    let mut first = vec![METHOD_POST, SCHEME_HTTP];
    let mut text = |head: &[u8], text: &str| {
        first.extend_from_slice(head);
        first.push(u8::try_from(text.len()).ok().filter(|len| *len < 127).expect("a short text"));
        first.extend_from_slice(text.as_bytes());
    };
    text(&[path], method.path());
    text(&[authority], endpoint);
    text(&[content_type], "application/grpc");
    text(&[0x40, 2, b't', b'e'], "trailers");
    [first, vec![METHOD_POST, SCHEME_HTTP, 0x80 | 65, 0x80 | 64, 0x80 | 63, 0x80 | 62]]
}

/// Splits off the first gRPC message, without its prefix; `None` if it is incomplete.
fn split_message(data: &[u8]) -> Result<Option<(&[u8], &[u8])>> {
    let Some((head, body)) = data.split_first_chunk::<GRPC_HEAD_BYTES>() else { return Ok(None) };
    ensure!(head[0] == 0, "a compressed message");
    let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    Ok(body.split_at_checked(len))
}
