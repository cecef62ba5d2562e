//! Splits the bytes in one direction of an HTTP/2 connection into frames (RFC 9113, 4.1 and 6).
//!
//! A read may end anywhere within a frame. [`Frames`] buffers only a frame's header, and returns its payload in the
//! pieces in which it arrives.

// The names are those of the RFC.
#![allow(missing_docs)]

// The kinds of frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PUSH_PROMISE: u8 = 5;
pub const PING: u8 = 6;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

// Their flags.
pub const END_STREAM: u8 = 0x1;
pub const ACK: u8 = 0x1;
pub const END_HEADERS: u8 = 0x4;
pub const PADDED: u8 = 0x8;
pub const PRIORITY: u8 = 0x20;

/// The bytes that a client sends before its first frame.
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const HEADER_BYTES: usize = 9;

/// The bits of a stream id. The highest of its 32 bits is reserved.
const STREAM_ID_MASK: u32 = 0x7fff_ffff;

/// The header of a frame.
#[derive(Clone, Copy, Debug, Default)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    /// Bytes of the payload.
    pub length: usize,
}

impl Frame {
    pub fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Whether a CONTINUATION frame must follow.
    pub fn continues(self) -> bool {
        matches!(self.kind, HEADERS | PUSH_PROMISE | CONTINUATION) && !self.has(END_HEADERS)
    }

    /// Appends the header: three bytes of length, the kind, the flags, and four bytes of stream id.
    pub fn put_header(self, out: &mut Vec<u8>) {
        let [_, high, middle, low] = (self.length as u32).to_be_bytes();
        let [a, b, c, d] = self.stream.to_be_bytes();
        out.extend_from_slice(&[high, middle, low, self.kind, self.flags, a, b, c, d]);
    }

    fn from_header(header: [u8; HEADER_BYTES]) -> Self {
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Self { kind, flags, stream: u32::from_be_bytes(stream) & STREAM_ID_MASK, length }
    }
}

/// Appends a whole frame.
pub fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    Frame { kind, flags, stream, length: payload.len() }.put_header(out);
    out.extend_from_slice(payload);
}

/// A piece of a frame's payload, which may be empty.
pub struct Piece<'a> {
    pub frame: Frame,
    pub payload: &'a [u8],
    pub is_first: bool,
    pub is_last: bool,
}

/// A position in a sequence of frames.
#[derive(Default)]
pub struct Frames {
    /// The header that is arriving.
    header: [u8; HEADER_BYTES],
    /// Received bytes of `header`.
    header_filled: usize,
    /// The last complete header.
    frame: Frame,
    /// Bytes of that frame's payload that have not arrived yet.
    payload_left: usize,
}

impl Frames {
    /// Starts at the beginning of a client's connection. The preface is returned as if it were the rest of a frame's
    /// payload.
    pub fn of_client() -> Self {
        Self { payload_left: PREFACE.len(), ..Self::default() }
    }

    /// Takes the next piece from `bytes`; `None` once they are used up.
    #[inline]
    pub fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> Option<Piece<'a>> {
        let is_first = self.payload_left == 0;
        if is_first {
            self.frame = self.read_header(bytes)?;
            self.payload_left = self.frame.length;
        } else if bytes.is_empty() {
            return None;
        }

        let payload = bytes.split_off(..bytes.len().min(self.payload_left))?;
        self.payload_left -= payload.len();
        Some(Piece { frame: self.frame, payload, is_first, is_last: self.payload_left == 0 })
    }

    /// Takes the missing bytes of a header from `bytes`. Returns `None` if the header is still incomplete.
    #[inline]
    fn read_header(&mut self, bytes: &mut &[u8]) -> Option<Frame> {
        let missing = &mut self.header[self.header_filled..];
        let taken = bytes.split_off(..bytes.len().min(missing.len()))?;
        missing[..taken.len()].copy_from_slice(taken);
        self.header_filled += taken.len();
        if self.header_filled < HEADER_BYTES {
            return None;
        }

        self.header_filled = 0;
        Some(Frame::from_header(self.header))
    }

    /// Whether neither a frame nor a header block is unfinished.
    pub fn is_outside_frame_and_block(&self) -> bool {
        let is_between_frames = self.payload_left == 0 && self.header_filled == 0;
        is_between_frames && !self.frame.continues()
    }
}
