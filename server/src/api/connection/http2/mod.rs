//! Translates the HTTP/2 that grpc-go accepts into the HTTP/2 that the crate `h2` accepts.
//!
//! `h2` enforces all of RFC 9113, and has no lenient mode. gRPC clients, however, send violations that grpc-go
//! tolerates. So the `Translator` stands between the socket and `h2`, without doing any I/O itself:
//!
//! - It drops the frames that grpc-go ignores.
//! - It rewrites each header block (see `head`), and resets the streams of malformed requests.
//! - It logs the streams that it or `h2` resets.
//! - It pauses reading after a fixed number of frames, a *turn*. Without the pause, `h2` would read for as long as
//!   bytes arrive, and end the connection once too many of its streams wait to be accepted.
//!
//! The output does not depend on how the client's bytes are cut into reads. A *fault* is an error that ends the
//! connection; the translator then ignores all further input.

pub mod frames;
pub mod huffman;
pub mod hpack;
mod head;

use super::refusals::Ended;
use super::remote::Remote;
use crate::api::grpc::limits::HEADER_BYTES_MAX;
use crate::config::limits::{PAYLOAD_BYTES_MAX, TURN_FRAMES_MAX};
use frames::*;
use h2::Reason;
use head::Head;
use std::collections::VecDeque;

/// Bytes of one setting in a SETTINGS frame: its id, and its value.
const SETTING_BYTES: usize = 6;

/// Bytes of the priority fields in a HEADERS frame.
const PRIORITY_BYTES: usize = 5;

/// The translator of one connection.
pub(super) struct Translator {
    remote: Remote,

    /// The position in the client's frames.
    received: Frames,
    /// What happens to the frame that is arriving.
    action: Action,
    /// The bytes received so far of an incomplete header block or SETTINGS frame.
    collected: Vec<u8>,
    /// The HEADERS frame that began the unfinished header block.
    block_start: Option<Frame>,
    decoder: hpack::Decoder,
    /// The streams on which `h2` expects DATA, ascending. `--max-concurrent-streams` bounds them.
    open_streams: VecDeque<u32>,
    /// The newest stream that `h2` knows.
    last_stream: u32,
    has_settings_ack: bool,
    /// Frames received in this turn.
    turn_frames: usize,
    fault: Option<&'static str>,

    /// The position in the frames that `h2` sends.
    sent: Frames,
    /// The error code of the RST_STREAM frame that `h2` is sending.
    sent_reset_code: u32,
    /// Bytes of dropped DATA frames. The client has deducted them from the connection's flow-control window. `h2` never
    /// sees them, so the translator must send the WINDOW_UPDATE for them.
    dropped_data_bytes: usize,
    /// Encoded RST_STREAM frames for malformed requests, until they can be sent.
    resets: Vec<u8>,
}

/// What the translator does with a frame of the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Passes it to `h2` unchanged.
    Pass,
    Drop,
    /// Collects its payload, and rewrites that when it is complete.
    Collect,
}

impl Action {
    fn pass_if(condition: bool) -> Self {
        if condition { Self::Pass } else { Self::Drop }
    }
}

impl Translator {
    pub(super) fn new(remote: Remote) -> Self {
        Self {
            remote,
            received: Frames::of_client(),
            action: Action::Pass,
            collected: Vec::new(),
            block_start: None,
            decoder: hpack::Decoder::default(),
            open_streams: VecDeque::new(),
            last_stream: 0,
            has_settings_ack: false,
            turn_frames: 0,
            fault: None,
            sent: Frames::default(),
            sent_reset_code: 0,
            dropped_data_bytes: 0,
            resets: Vec::new(),
        }
    }

    /// Translates bytes of the client, and appends the result to `out`.
    pub(super) fn receive(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) {
        while self.fault.is_none()
            && let Some(piece) = self.received.next(&mut bytes)
        {
            if let Err(fault) = self.translate(&piece, out) {
                self.fault = Some(fault);
                // A CONTINUATION without a header block makes `h2` send GOAWAY, and end the connection.
                put_frame(out, CONTINUATION, 0, 1, &[]);
            }
        }
    }

    /// Why the translator has ended the connection, if it has.
    pub(super) fn fault(&self) -> Option<&'static str> {
        self.fault
    }

    /// Whether the turn is over. The caller must then not read until [`Self::resume`] has begun the next one.
    pub(super) fn is_paused(&self) -> bool {
        self.turn_frames >= TURN_FRAMES_MAX
    }

    /// Begins a new turn, after the server has accepted the new streams. Returns whether that has ended a pause.
    ///
    /// No turn begins while resets are unsent, so a client that does not read cannot make them pile up.
    pub(super) fn resume(&mut self) -> bool {
        if !self.resets.is_empty() {
            return false;
        }

        let was_paused = self.is_paused();
        self.turn_frames = 0;
        was_paused
    }

    /// Follows the bytes that `h2` sends, because `h2` reports its resets in no other way.
    pub(super) fn observe_sent(&mut self, mut bytes: &[u8]) {
        while let Some(Piece { frame, payload, is_last, .. }) = self.sent.next(&mut bytes) {
            if frame.kind != RST_STREAM {
                continue;
            }

            // The four bytes of the code may come in pieces. They shift the previous code out.
            for byte in payload {
                self.sent_reset_code = (self.sent_reset_code << 8) | u32::from(*byte);
            }
            if is_last {
                self.close_stream(frame.stream);
                self.log_reset_by_h2(self.sent_reset_code.into());
            }
        }
    }

    /// Takes the translator's own frames for the client. Returns `None` if none is due, or if `h2` is in the middle of
    /// a frame or header block.
    pub(super) fn take_frames(&mut self) -> Option<Vec<u8>> {
        let is_due = !self.resets.is_empty() || self.dropped_data_bytes >= PAYLOAD_BYTES_MAX;
        if !is_due || !self.sent.is_outside_frame_and_block() {
            return None;
        }

        let mut frames = std::mem::take(&mut self.resets);
        if self.dropped_data_bytes > 0 {
            let increment = std::mem::take(&mut self.dropped_data_bytes).min(i32::MAX as usize) as u32;
            put_frame(&mut frames, WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
        }
        Some(frames)
    }

    fn translate(&mut self, piece: &Piece<'_>, out: &mut Vec<u8>) -> Result<(), &'static str> {
        if piece.is_first {
            self.turn_frames += 1;
            self.action = self.begin_frame(piece.frame)?;
            if self.action == Action::Pass {
                piece.frame.put_header(out);
            }
        }

        match self.action {
            Action::Pass => out.extend_from_slice(piece.payload),
            Action::Drop => {}
            Action::Collect => self.collect(piece, out)?,
        }
        Ok(())
    }

    /// Decides by its header what happens to a frame.
    fn begin_frame(&mut self, frame: Frame) -> Result<Action, &'static str> {
        let is_in_order = match self.block_start {
            Some(start) => frame.kind == CONTINUATION && frame.stream == start.stream,
            None => frame.kind != CONTINUATION,
        };
        if !is_in_order {
            return Err("a CONTINUATION frame is missing or misplaced");
        }

        if matches!(frame.kind, HEADERS | CONTINUATION) {
            if self.collected.len() + frame.length > HEADER_BYTES_MAX as usize {
                return Err(hpack::TOO_LARGE);
            }
            self.block_start.get_or_insert(frame);
            return Ok(Action::Collect);
        }
        if frame.length > PAYLOAD_BYTES_MAX {
            return Err("a frame is larger than the 16 KiB of the settings");
        }

        let action = match frame.kind {
            DATA | RST_STREAM if frame.stream == 0 => return Err("a DATA or RST_STREAM frame has no stream id"),
            DATA => self.begin_data(frame),
            RST_STREAM => {
                self.close_stream(frame.stream);
                Action::pass_if(self.is_known_to_h2(frame.stream))
            }
            WINDOW_UPDATE => Action::pass_if(frame.stream == 0 || self.is_known_to_h2(frame.stream)),
            SETTINGS if frame.has(ACK) => {
                let is_first_ack = !self.has_settings_ack;
                self.has_settings_ack = true;
                Action::pass_if(is_first_ack)
            }
            SETTINGS => Action::Collect,
            PING => Action::Pass,
            _ => Action::Drop,
        };
        Ok(action)
    }

    /// Drops a DATA frame that arrives after its stream was closed, or is empty without ending its stream. `h2` counts
    /// such frames over the whole life of a connection, and ends the connection at a bound.
    fn begin_data(&mut self, frame: Frame) -> Action {
        let is_expected = if frame.has(END_STREAM) {
            self.close_stream(frame.stream)
        } else {
            frame.length > 0 && self.open_streams.binary_search(&frame.stream).is_ok()
        };

        if !is_expected {
            self.dropped_data_bytes += frame.length;
        }
        Action::pass_if(is_expected)
    }

    /// Collects a piece of the settings or of a header block, and rewrites them once they are complete.
    fn collect(&mut self, piece: &Piece<'_>, out: &mut Vec<u8>) -> Result<(), &'static str> {
        let Piece { frame, payload, is_first, is_last } = *piece;
        let is_complete = is_last && !frame.continues();

        // A payload that arrives in one piece needs no copy.
        let is_only_piece = is_first && is_complete && self.collected.is_empty();
        if is_only_piece {
            return self.rewrite(frame, unpadded(frame, payload)?, out);
        }

        self.collected.extend_from_slice(payload);
        if is_last && frame.kind == HEADERS {
            self.collected = unpadded(frame, &self.collected)?.to_vec();
        }
        if is_complete {
            let collected = std::mem::take(&mut self.collected);
            self.rewrite(frame, &collected, out)?;
        }
        Ok(())
    }

    /// Rewrites the complete settings or header block that `last_frame` ends.
    fn rewrite(&mut self, last_frame: Frame, payload: &[u8], out: &mut Vec<u8>) -> Result<(), &'static str> {
        match self.block_start.take() {
            Some(start) => self.rewrite_header_block(start, payload, out),
            None => {
                rewrite_settings(last_frame, payload, out);
                Ok(())
            }
        }
    }

    fn rewrite_header_block(&mut self, start: Frame, block: &[u8], out: &mut Vec<u8>) -> Result<(), &'static str> {
        let head = head::read(&mut self.decoder, block)?;
        let stream = start.stream;
        if !is_client_stream(stream) {
            return Err("a request has an even stream id");
        }

        let is_new = stream > self.last_stream;
        match head {
            Head::Request(rewritten) if is_new => {
                self.last_stream = stream;
                if !start.has(END_STREAM) {
                    self.open_streams.push_back(stream);
                }
                put_header_block(out, start, &rewritten);
            }
            Head::Malformed(why) if is_new => self.reset_stream(stream, &why),
            Head::Trailers if is_new => self.reset_stream(stream, "the request has no pseudo-headers"),
            // No handler reads the trailers of a request, so `h2` gets only the end of the stream.
            Head::Trailers if start.has(END_STREAM) => {
                let was_open = self.close_stream(stream);
                if was_open {
                    put_frame(out, DATA, END_STREAM, stream, &[]);
                }
            }
            _ => return Err("a request has the id of an earlier stream"),
        }
        Ok(())
    }

    /// Whether `h2` considers this stream to have been opened by the client. The stream may have been closed since.
    fn is_known_to_h2(&self, stream: u32) -> bool {
        is_client_stream(stream) && stream <= self.last_stream
    }

    /// Notes that `h2` expects no more DATA on a stream. Returns whether the stream was open.
    fn close_stream(&mut self, stream: u32) -> bool {
        let Ok(position) = self.open_streams.binary_search(&stream) else { return false };
        self.open_streams.remove(position);
        true
    }

    /// Refuses a malformed request, which `h2` never sees.
    fn reset_stream(&mut self, stream: u32, why: &str) {
        put_frame(&mut self.resets, RST_STREAM, 0, stream, &u32::from(Reason::PROTOCOL_ERROR).to_be_bytes());
        self.remote.log_refusal(Ended::Stream, &why);
    }

    fn log_reset_by_h2(&self, reason: Reason) {
        match reason {
            // These codes do not indicate a refusal: the server has ended the call itself, or has already reset the
            // stream.
            Reason::NO_ERROR | Reason::CANCEL | Reason::INTERNAL_ERROR | Reason::STREAM_CLOSED => {}
            Reason::REFUSED_STREAM => {
                self.remote.log_refusal(Ended::Stream, &"the connection has --max-concurrent-streams open streams");
            }
            _ => self.remote.log_refusal(Ended::Stream, &format_args!("{reason:?}: {reason}")),
        }
    }
}

/// Clients open the streams with odd ids (RFC 9113, 5.1.1).
fn is_client_stream(stream: u32) -> bool {
    stream % 2 == 1
}

/// Appends a header block as one HEADERS frame and as many CONTINUATION frames as it needs. `start` is the client's
/// HEADERS frame.
fn put_header_block(out: &mut Vec<u8>, start: Frame, block: &[u8]) {
    debug_assert!(!block.is_empty(), "a request has at least its pseudo-headers");
    let frame_count = block.len().div_ceil(PAYLOAD_BYTES_MAX);

    for (position, part) in block.chunks(PAYLOAD_BYTES_MAX).enumerate() {
        let (kind, mut flags) = if position == 0 { (HEADERS, start.flags & END_STREAM) } else { (CONTINUATION, 0) };
        if position + 1 == frame_count {
            flags |= END_HEADERS;
        }
        put_frame(out, kind, flags, start.stream, part);
    }
}

/// Strips the padding and the priority from the payload of a HEADERS frame. Other payloads stay as they are.
fn unpadded(frame: Frame, mut payload: &[u8]) -> Result<&[u8], &'static str> {
    const TOO_SHORT: &str = "a HEADERS frame is shorter than its padding";

    if frame.kind != HEADERS {
        return Ok(payload);
    }

    let padding_bytes = if frame.has(PADDED) { *payload.split_off_first().ok_or(TOO_SHORT)? } else { 0 };
    let start = if frame.has(PRIORITY) { PRIORITY_BYTES } else { 0 };
    let end = payload.len().checked_sub(usize::from(padding_bytes)).ok_or(TOO_SHORT)?;
    payload.get(start..end).ok_or(TOO_SHORT)
}

/// Appends a SETTINGS frame without the settings that only `h2` would refuse.
fn rewrite_settings(frame: Frame, payload: &[u8], out: &mut Vec<u8>) {
    let mut settings = Vec::new();
    for setting in payload.chunks(SETTING_BYTES) {
        if !is_ignored_setting(setting) {
            settings.extend_from_slice(setting);
        }
    }
    put_frame(out, SETTINGS, frame.flags, frame.stream, &settings);
}

/// Whether a setting is one that grpc-go does not read, and has an invalid value.
fn is_ignored_setting(setting: &[u8]) -> bool {
    const ENABLE_PUSH: u8 = 2;
    const MAX_FRAME_SIZE: u8 = 5;
    const ENABLE_CONNECT_PROTOCOL: u8 = 8;

    let &[0, id, a, b, c, d] = setting else { return false };
    let value = u32::from_be_bytes([a, b, c, d]) as usize;
    match id {
        ENABLE_PUSH | ENABLE_CONNECT_PROTOCOL => value > 1,
        MAX_FRAME_SIZE => !(PAYLOAD_BYTES_MAX..1 << 24).contains(&value),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
