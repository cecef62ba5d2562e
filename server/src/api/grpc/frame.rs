//! gRPC's framing: reads the messages of a request, and frames those of a response.
//!
//! A *frame* is one message, preceded by a prefix of five bytes: a flag for compression, and the message's length.
//! HTTP/2 may cut the frames of a request anywhere, so [`Messages`] joins their fragments.
//!
//! A client controls these bytes. So the length in a prefix is checked before the message is buffered, decompression
//! stops at the same limit, and an incomplete frame counts against the member's budget for incomplete input.

use crate::admission::request_budget::{Abandoned, CLIENTS, Unfinished};
use crate::api::grpc::limits::RESPONSE_BYTES_MAX;
use crate::api::grpc::metadata::{ENCODING, Kind};
use crate::api::grpc::origin::Origin;
use crate::api::grpc::status::Status;
use crate::config::limits::UNFINISHED_SMALL_BYTES;
use crate::telemetry::metrics::grpc::Method;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::read::MultiGzDecoder;
use h2::{Reason, RecvStream};
use http::HeaderMap;
use mechi_core::auth::access::Accesses;
use mechi_proto::PREFIX_BYTES;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use std::io::Read;
use std::sync::Arc;

/// The flag in the prefix of a plain message.
const UNCOMPRESSED: u8 = 0;

/// The flag in the prefix of a compressed message.
const COMPRESSED: u8 = 1;

/// The source of a request's bytes.
pub enum Body {
    /// A client's HTTP/2 stream.
    Stream(RecvStream),
    /// Chunks that are already in memory, from a test or a fuzzer.
    Chunks(std::collections::VecDeque<Bytes>),
}

impl Body {
    /// Waits for the next bytes, and releases their flow-control capacity. Returns `None` at the end.
    async fn next(&mut self) -> Option<Result<Bytes, h2::Error>> {
        match self {
            Self::Stream(stream) => match stream.data().await? {
                Ok(data) => {
                    // An error is harmless: a stream that was closed meanwhile has given its window back.
                    let _ = stream.flow_control().release_capacity(data.len());
                    Some(Ok(data))
                }
                // A reset with NO_ERROR is a normal end of the stream.
                Err(error) if error.reason() == Some(Reason::NO_ERROR) => None,
                Err(error) => Some(Err(error)),
            },
            Self::Chunks(chunks) => chunks.pop_front().map(Ok),
        }
    }
}

/// The messages of one request, in order.
///
/// A message that arrived in one piece is a slice of the connection's read buffer; only a fragmented one is copied.
pub struct Messages {
    body: Body,
    /// The unconsumed part of the bytes that were received last.
    chunk: Bytes,
    /// The beginning of a fragmented frame; empty between frames.
    partial: BytesMut,
    /// The limit of one message, both before and after decompression.
    bytes_max: usize,
    /// The compression that the call's headers name. Only gzip is supported.
    encoding: Option<String>,
    /// Whether the call is a streaming call, for which grpc-go uses different error texts.
    is_streaming: bool,
    /// Whether the client may be silent between messages for as long as it likes.
    may_idle: bool,
    /// Applies the deadline and the budget of incomplete input.
    unfinished: Unfinished,
    /// Counts the messages in the metrics.
    method: Option<Arc<Method>>,
    /// Logs refusals, and counts abandoned calls.
    origin: Option<Arc<Origin>>,
}

impl Messages {
    /// Reads `body`, with a limit of `bytes_max` for each message. `headers` name the compression.
    pub fn new(kind: Kind, headers: &HeaderMap, body: Body, bytes_max: usize) -> Self {
        let encoding = headers.get(ENCODING).and_then(|value| value.to_str().ok()).map(str::to_owned);
        Self {
            body,
            chunk: Bytes::new(),
            partial: BytesMut::new(),
            bytes_max,
            encoding,
            is_streaming: kind != Kind::Unary,
            may_idle: kind == Kind::BidiStream,
            unfinished: Unfinished::within(&CLIENTS),
            method: None,
            origin: None,
        }
    }

    /// Counts the messages in `method`, and reports a refused or abandoned call to `origin`.
    pub fn counted_by(self, method: Option<Arc<Method>>, origin: Arc<Origin>) -> Self {
        Self { method, origin: Some(origin), ..self }
    }

    /// Waits for the next message. Returns `None` once the client has sent its last message. This method is cancel
    /// safe.
    ///
    /// # Errors
    ///
    /// The message exceeds the limit, has an unknown compression, or is cut short. It is also an error if the rest of a
    /// message stalls or exceeds the request budget, or if the stream is reset.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.take_message().map_err(|status| self.log_refusal(status))? {
                self.unfinished.finish();
                return Ok(Some(message));
            }

            let waited = if self.may_idle && self.partial.is_empty() {
                Ok(self.body.next().await)
            } else {
                self.unfinished.wait_for(self.body.next(), self.partial.len()).await
            };
            let received = waited.map_err(|why| self.abandon(why))?;

            match received {
                Some(Ok(data)) => {
                    debug_assert!(self.chunk.is_empty(), "take_message() has used up the last chunk");
                    self.chunk = data;
                }
                // The client has reset the stream, or its connection has broken.
                Some(Err(_)) => return Err(Status::canceled()),
                None if self.partial.is_empty() => return Ok(None),
                None => return Err(self.log_refusal(Status::cut_message(self.is_streaming))),
            }
        }
    }

    /// Waits for the next message and decodes it.
    pub async fn decode<M: Message + Default + Accesses>(&mut self) -> Result<Option<M>, Status> {
        match self.next().await? {
            Some(message) => self.parse(message).map(Some),
            None => Ok(None),
        }
    }

    /// Waits for the only message of a call. Returns it both decoded and in wire form.
    pub async fn only<M: Message + Default + Accesses>(&mut self) -> Result<(M, Bytes), Status> {
        let Some(encoded) = self.next().await? else {
            return Err(self.log_refusal(Status::missing_message(self.is_streaming)));
        };
        let message = self.parse(encoded.clone())?;
        Ok((message, encoded))
    }

    fn parse<M: Message + Default>(&self, message: Bytes) -> Result<M, Status> {
        M::decode(message).map_err(|_| self.log_refusal(Status::malformed_message(self.is_streaming)))
    }

    /// Logs `status` as the refusal of this call, and returns it.
    fn log_refusal(&self, status: Status) -> Status {
        if let Some(origin) = &self.origin {
            origin.log_refusal(&status);
        }
        status
    }

    /// Frees the incomplete frame, and returns the status that ends the call.
    fn abandon(&mut self, why: Abandoned) -> Status {
        let is_small = self.partial.len() <= UNFINISHED_SMALL_BYTES;
        self.partial = BytesMut::new();

        if is_small && let Some(origin) = &self.origin {
            origin.count_abandoned();
        }
        self.log_refusal(why.into())
    }

    /// Takes the next message from the received bytes. If it is incomplete, moves the received bytes to `partial`.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.chunk.is_empty() {
            // A frame that lies within the chunk needs no copy.
            if self.partial.is_empty()
                && let Some(frame_bytes) = self.check_prefix(&self.chunk)?
                && frame_bytes <= self.chunk.len()
            {
                let frame = self.chunk.split_to(frame_bytes);
                return self.unframe(frame).map(Some);
            }

            // Any other frame is gathered in `partial`: first its prefix, and then as much as the prefix announces.
            let wanted_bytes = self.check_prefix(&self.partial)?.unwrap_or(PREFIX_BYTES);
            let missing_bytes = wanted_bytes - self.partial.len();
            let fragment = self.chunk.split_to(missing_bytes.min(self.chunk.len()));
            self.partial.extend_from_slice(&fragment);

            let is_complete = self.check_prefix(&self.partial)? == Some(self.partial.len());
            if is_complete {
                let frame = std::mem::take(&mut self.partial).freeze();
                return self.unframe(frame).map(Some);
            }
        }
        Ok(None)
    }

    /// Checks the prefix at the start of `frame`, and returns the size of the whole frame, prefix included. Returns
    /// `None` if the prefix is incomplete.
    fn check_prefix(&self, mut frame: &[u8]) -> Result<Option<usize>, Status> {
        if frame.len() < PREFIX_BYTES {
            return Ok(None);
        }

        match frame.get_u8() {
            UNCOMPRESSED => {}
            COMPRESSED if self.encoding.as_deref() == Some("gzip") => {}
            COMPRESSED => return Err(Status::unsupported_compression(self.encoding.as_deref())),
            flag => return Err(Status::unknown_frame_flag(flag)),
        }

        let message_bytes = frame.get_u32() as usize;
        if message_bytes > self.bytes_max {
            return Err(Status::message_too_large(message_bytes as u64, self.bytes_max as u64));
        }
        Ok(Some(PREFIX_BYTES + message_bytes))
    }

    /// Returns the message of a complete frame whose prefix has been checked, and counts it in the metrics.
    fn unframe(&self, mut frame: Bytes) -> Result<Bytes, Status> {
        let is_compressed = frame[0] == COMPRESSED;
        frame.advance(PREFIX_BYTES);

        if let Some(method) = &self.method {
            method.received(frame.len());
        }
        if is_compressed { decompress(&frame, self.bytes_max) } else { Ok(frame) }
    }
}

/// Decompresses gzip, and stops after `bytes_max + 1` bytes: a small message may be a decompression bomb.
///
/// grpc-go does the same in `decompress` of `rpc_util.go`.
fn decompress(compressed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    let mut reader = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1);
    reader.read_to_end(&mut message).map_err(|error| Status::malformed_gzip(&error))?;

    if message.len() > bytes_max {
        return Err(Status::decompressed_too_large(bytes_max));
    }
    Ok(message.into())
}

/// Writes the prefix of a message whose size is `bytes`.
///
/// # Errors
///
/// The message is larger than gRPC's clients accept.
pub fn put_prefix(buffer: &mut impl BufMut, bytes: u64) -> Result<(), Status> {
    match u32::try_from(bytes) {
        Ok(length) if bytes <= RESPONSE_BYTES_MAX => {
            buffer.put_u8(UNCOMPRESSED);
            buffer.put_u32(length);
            Ok(())
        }
        _ => Err(Status::response_too_large(bytes)),
    }
}

/// Encodes a message with its prefix.
pub fn encode<M: Message>(message: &M) -> Result<Bytes, Status> {
    let bytes = message.encoded_len();
    let mut buffer = Vec::with_capacity(PREFIX_BYTES + bytes);
    put_prefix(&mut buffer, bytes as u64)?;
    put_message(&mut buffer, message, bytes);
    Ok(buffer.into())
}

/// Appends a message whose encoded size is `bytes`.
pub fn put_message(buffer: &mut Vec<u8>, message: &impl Message, bytes: usize) {
    // Encode into a slice, because a growable buffer may call `memcpy` for each byte of a varint.
    let start = buffer.len();
    buffer.resize(start + bytes, 0);
    let mut unwritten = &mut buffer[start..];
    message.encode_raw(&mut unwritten);

    debug_assert!(unwritten.is_empty(), "`bytes` is the message's size");
}

/// Encodes a message with its prefix, and appends `value` as the field with the number `field`.
///
/// The message must leave that field empty. This copies a large value once, instead of first into the message.
pub fn encode_with_field(message: &impl Message, field: u32, value: &[u8]) -> Result<Bytes, Status> {
    let field_bytes = key_len(field) + encoded_len_varint(value.len() as u64) + value.len();
    let message_bytes = message.encoded_len() + field_bytes;

    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + message_bytes);
    put_prefix(&mut buffer, message_bytes as u64)?;
    message.encode_raw(&mut buffer);

    encode_key(field, WireType::LengthDelimited, &mut buffer);
    encode_varint(value.len() as u64, &mut buffer);
    buffer.extend_from_slice(value);
    Ok(buffer.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::status::Code;
    use futures_util::FutureExt;
    use mechi_proto::etcdserverpb as pb;
    use proptest::prelude::*;
    use std::io::Write;

    fn messages(chunks: Vec<Bytes>, bytes_max: usize) -> Messages {
        Messages::new(Kind::Unary, &HeaderMap::new(), Body::Chunks(chunks.into()), bytes_max)
    }

    fn framed(message: &[u8]) -> Vec<u8> {
        let mut frame = vec![0];
        frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
        frame.extend_from_slice(message);
        frame
    }

    fn next(messages: &mut Messages) -> Result<Option<Bytes>, Status> {
        messages.next().now_or_never().expect("everything has arrived")
    }

    proptest! {
        #[test]
        fn messages_come_whole_however_the_bytes_are_cut(
            sent in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..6),
            cuts in prop::collection::vec(1_usize..12, 1..60),
        ) {
            let mut rest = Bytes::from(sent.iter().flat_map(|message| framed(message)).collect::<Vec<_>>());
            let mut chunks = Vec::new();
            for cut in cuts.iter().cycle() {
                if rest.is_empty() { break }
                chunks.push(rest.split_to(rest.len().min(*cut)));
            }
            let mut messages = messages(chunks, 40);
            for message in &sent {
                let read = next(&mut messages).unwrap();
                prop_assert_eq!(read.as_deref(), Some(&message[..]));
            }
            prop_assert_eq!(next(&mut messages).unwrap(), None);
        }
    }

    #[test]
    fn a_message_above_the_limit_is_refused_by_its_length_alone() {
        let prefix = Bytes::copy_from_slice(&framed(&[0; 41])[..5]);
        let refused = next(&mut messages(vec![prefix], 40)).unwrap_err();
        assert_eq!(refused.text(), "grpc: received message larger than max (41 vs. 40)");
        assert_eq!(refused.code(), Code::ResourceExhausted);
    }

    #[test]
    fn a_message_at_the_limit_passes() {
        assert_eq!(next(&mut messages(vec![framed(&[7; 40]).into()], 40)).unwrap().unwrap().len(), 40);
    }

    #[test]
    fn a_message_of_an_unknown_compression_is_refused() {
        let mut frame = framed(b"x");
        frame[0] = 1;
        let mut plain = messages(vec![frame.clone().into()], 40);
        assert_eq!(next(&mut plain).unwrap_err().code(), Code::Internal);
        let mut snappy = messages(vec![frame.into()], 40);
        snappy.encoding = Some("snappy".into());
        let refused = next(&mut snappy).unwrap_err();
        assert_eq!(refused.text(), "grpc: Decompressor is not installed for grpc-encoding \"snappy\"");
        assert_eq!(refused.code(), Code::Unimplemented);
    }

    /// A frame whose message is packed with gzip, as it comes in two pieces.
    fn gzip(message: &[u8], bytes_max: usize) -> Messages {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        encoder.write_all(message).unwrap();
        let mut frame = framed(&encoder.finish().unwrap());
        frame[0] = COMPRESSED;
        let rest = frame.split_off(7);
        let mut messages = messages(vec![frame.into(), rest.into()], bytes_max);
        messages.encoding = Some("gzip".into());
        messages
    }

    #[test]
    fn a_message_packed_with_gzip_is_unpacked() {
        assert_eq!(next(&mut gzip(b"hello", 100)).unwrap().unwrap(), "hello");
        assert_eq!(next(&mut gzip(b"", 100)).unwrap().unwrap(), "");
    }

    #[test]
    fn a_gzip_bomb_is_refused_at_the_limit() {
        assert_eq!(next(&mut gzip(&[7; 100_000], 100_000)).unwrap().unwrap().len(), 100_000);
        let refused = next(&mut gzip(&[7; 100_001], 100_000)).unwrap_err();
        assert_eq!(refused.text(), "grpc: received message after decompression larger than max 100000");
        assert_eq!(refused.code(), Code::ResourceExhausted);
    }

    #[test]
    fn invalid_gzip_is_refused() {
        let mut frame = framed(b"not packed");
        frame[0] = COMPRESSED;
        let mut messages = messages(vec![frame.into()], 40);
        messages.encoding = Some("gzip".into());
        assert_eq!(next(&mut messages).unwrap_err().code(), Code::Internal);
    }

    #[test]
    fn a_cut_message_is_an_error_and_not_the_end() {
        let cut = Bytes::copy_from_slice(&framed(b"hello")[..7]);
        for (streaming, code) in [(false, Code::Unknown), (true, Code::Internal)] {
            let mut messages = messages(vec![cut.clone()], 40);
            messages.is_streaming = streaming;
            let refused = next(&mut messages).unwrap_err();
            assert_eq!((refused.code(), refused.text()), (code, "unexpected EOF"));
        }
    }

    #[test]
    fn invalid_protobuf_is_refused_with_grpc_gos_error() {
        let mut broken = messages(vec![framed(&[0xff]).into()], 40);
        let refused = broken.only::<pb::PutRequest>().now_or_never().unwrap().unwrap_err();
        assert_eq!(refused.text(), "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data");
    }

    #[test]
    fn encoded_messages_are_read_back() {
        let sent = pb::PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..Default::default() };
        let mut messages = messages(vec![encode(&sent).unwrap()], 40);
        assert_eq!(messages.only::<pb::PutRequest>().now_or_never().unwrap().unwrap().0, sent);
    }
}
