//! Translates a response to JSON while it arrives, so that a large response never has to be in memory as a whole.
//!
//! A field of up to [`JSON_STEP_BYTES_MAX`] is translated whole, by [`json::from_protobuf`]. If a larger field is a
//! nested message, its fields are translated one by one. If it is of type `bytes`, it is encoded as base64 piece by
//! piece. The result is the text that `from_protobuf` gives for the whole response, provided that fields come in the
//! order of their numbers, as the server writes them.

use super::json;
use crate::limits::JSON_STEP_BYTES_MAX;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

/// The translation of one message.
pub(super) struct Transcoder {
    /// The protobuf bytes that have arrived, and have not been translated yet.
    input: BytesMut,
    /// The stack of nested messages that are being translated, with the outermost first.
    open: Vec<Object>,
    /// The number of bytes that remain to be translated in the current large `bytes` field; 0 outside of such a field.
    blob_bytes: usize,
    text: String,
}

/// A message whose JSON object has been opened, and not closed yet.
struct Object {
    kind: MessageDescriptor,
    /// The encoded size of the fields whose translation has not begun.
    bytes_left: usize,
    /// The field that was written most recently.
    last: Option<FieldDescriptor>,
}

/// The extent of a field in wire form.
struct Field {
    number: u32,
    /// The bytes of its tag and length.
    head_bytes: usize,
    bytes: usize,
}

impl Transcoder {
    /// Starts to translate a message of type `kind` whose encoded size is `bytes`.
    pub(super) fn new(kind: MessageDescriptor, bytes: usize) -> Self {
        let open = vec![Object { kind, bytes_left: bytes, last: None }];
        Self { input: BytesMut::new(), open, blob_bytes: 0, text: "{".to_owned() }
    }

    /// Takes the next part of the message.
    pub(super) fn push(&mut self, part: &[u8]) -> Result<(), Status> {
        self.input.extend_from_slice(part);
        while self.step()? {}
        Ok(())
    }

    /// Whether the whole message is translated.
    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// The bytes of the text that was not taken yet.
    pub(super) fn text_bytes(&self) -> usize {
        self.text.len()
    }

    pub(super) fn take_text(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    /// Translates what comes next; returns false if that needs more input.
    fn step(&mut self) -> Result<bool, Status> {
        if self.blob_bytes > 0 {
            return Ok(self.step_blob());
        }
        let Some(object) = self.open.last_mut() else { return Ok(false) };
        if object.bytes_left == 0 {
            object.end_field(&mut self.text);
            self.text.push('}');
            self.open.pop();
            return Ok(true);
        }

        let arrived = &self.input[..self.input.len().min(object.bytes_left)];
        let Some(field) = Field::read(arrived) else { return Ok(false) };
        let descriptor = match object.kind.get_field(field.number) {
            Some(descriptor) if field.bytes <= object.bytes_left => descriptor,
            _ => return Err(Status::internal("encode the response as JSON: a malformed field")),
        };
        if field.bytes > JSON_STEP_BYTES_MAX && matches!(descriptor.kind(), Kind::Message(_) | Kind::Bytes) {
            object.bytes_left -= field.bytes;
            object.begin_value(&descriptor, &mut self.text);
            self.input.advance(field.head_bytes);
            self.open_value(descriptor.kind(), field.bytes - field.head_bytes);
            return Ok(true);
        }
        if field.bytes > arrived.len() {
            return Ok(false);
        }

        // If the field is a list, translate all the elements that have arrived in one go.
        let run_bytes = field.run_bytes(arrived);
        object.bytes_left -= run_bytes;
        if descriptor.kind().as_message().is_some_and(|kind| kind.full_name() == "mvccpb.KeyValue") {
            let run = self.input.split_to(run_bytes);
            let mut rest = &run[..];
            while let Some(field) = Field::read(rest) {
                object.begin_value(&descriptor, &mut self.text);
                json::push_key_value(&rest[field.head_bytes..field.bytes], &mut self.text)?;
                rest = &rest[field.bytes..];
            }
            return Ok(true);
        }

        let whole = json::from_protobuf(object.kind.clone(), self.input.split_to(run_bytes).freeze())?;
        // Extract the value from the JSON, which has the form `{"name":value}` or `{"name":[values]}`. A field with its
        // default value gives `{}`, and is skipped.
        if let Some((_, value)) = whole.split_once(':') {
            let (opening, closing) = if descriptor.is_list() { ("[", "]}") } else { ("", "}") };
            object.begin_value(&descriptor, &mut self.text);
            self.text.push_str(&value[opening.len()..value.len() - closing.len()]);
        }
        Ok(true)
    }

    fn open_value(&mut self, kind: Kind, bytes: usize) {
        if let Kind::Message(kind) = kind {
            self.text.push('{');
            self.open.push(Object { kind, bytes_left: bytes, last: None });
        } else {
            self.text.push('"');
            self.blob_bytes = bytes;
        }
    }

    /// Encodes the available part of a large `bytes` field, and returns whether the field is complete. Every step but
    /// the last encodes a multiple of three bytes, because base64 would otherwise add padding in the middle.
    fn step_blob(&mut self) -> bool {
        let is_last = self.input.len() >= self.blob_bytes;
        let bytes = if is_last { self.blob_bytes } else { self.input.len() / 3 * 3 };
        BASE64_STANDARD.encode_string(self.input.split_to(bytes), &mut self.text);
        self.blob_bytes -= bytes;
        if is_last {
            self.text.push('"');
        }
        is_last
    }
}

impl Object {
    /// Writes what precedes a value of `field`.
    fn begin_value(&mut self, field: &FieldDescriptor, text: &mut String) {
        if self.last.as_ref() == Some(field) {
            text.push(',');
            return;
        }
        if self.last.is_some() {
            self.end_field(text);
            text.push(',');
        }
        text.extend(["\"", field.name(), "\":", if field.is_list() { "[" } else { "" }]);
        self.last = Some(field.clone());
    }

    fn end_field(&self, text: &mut String) {
        if self.last.as_ref().is_some_and(FieldDescriptor::is_list) {
            text.push(']');
        }
    }
}

impl Field {
    /// Reads the first field of `input`; `None` if its head is not complete.
    fn read(input: &[u8]) -> Option<Self> {
        let mut rest = input;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let payload_bytes = match wire_type {
            WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let head_bytes = input.len() - rest.len();
        Some(Self { number, head_bytes, bytes: head_bytes.checked_add(payload_bytes)? })
    }

    /// The total size of this field, which is at the start of `input`, and of the complete fields with the same number
    /// that directly follow it.
    fn run_bytes(&self, input: &[u8]) -> usize {
        let mut bytes = self.bytes;
        while let Some(next) = Self::read(&input[bytes..])
            && next.number == self.number
            && next.bytes <= input.len() - bytes
        {
            bytes += next.bytes;
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::super::paths;
    use super::*;
    use mechi_proto::etcdserverpb as pb;
    use mechi_proto::mvccpb::KeyValue;
    use pb::response_op::Response;
    use proptest::prelude::*;
    use prost::Message;

    fn range(sizes: &[usize]) -> pb::RangeResponse {
        let kv = |(version, bytes): (i64, &usize)| KeyValue {
            key: "k:\"".into(),
            version,
            value: (0..*bytes).map(|at| at as u8).collect(),
            lease: -(version % 2),
            create_revision: version % 3,
            mod_revision: version << 40,
        };
        let (header, kvs) = (Some(pb::ResponseHeader::default()), (0..).zip(sizes).map(kv).collect());
        pb::RangeResponse { header, kvs, more: sizes.len() == 2, count: sizes.len() as i64 }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn a_response_has_the_same_text_whole_and_in_parts(
            lists in prop::collection::vec(
                prop::collection::vec(
                    prop_oneof![0..300_usize, JSON_STEP_BYTES_MAX - 20..JSON_STEP_BYTES_MAX + 20],
                    0..6,
                ),
                0..4,
            ),
            part_bytes in prop_oneof![1..9_usize, 1..40_000_usize],
        ) {
            let done = |response| pb::ResponseOp { response: Some(response) };
            let ranges: Vec<_> = lists.iter().map(|sizes| done(Response::ResponseRange(range(sizes)))).collect();
            let nested = pb::TxnResponse { header: None, succeeded: true, responses: ranges.clone() };
            let responses = [ranges, vec![pb::ResponseOp::default(), done(Response::ResponseTxn(nested))]].concat();
            let message = pb::TxnResponse { responses, ..Default::default() }.encode_to_vec();

            let kind = paths::find("kv/txn").unwrap().method.output();
            let (mut transcoder, mut text) = (Transcoder::new(kind.clone(), message.len()), String::new());
            for part in message.chunks(part_bytes) {
                prop_assert!(!transcoder.is_done());
                transcoder.push(part).unwrap();
                prop_assert!(transcoder.input.len() <= JSON_STEP_BYTES_MAX);
                text += &transcoder.take_text();
            }
            prop_assert!(transcoder.is_done());
            prop_assert_eq!(text, json::from_protobuf(kind, message.into()).unwrap());
        }
    }
}
