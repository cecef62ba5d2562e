//! Translates a request from JSON to protobuf, by the rules of Go's `protojson`.
//!
//! The reader of `prost-reflect` cannot be used, because its rules differ: it refuses line breaks in base64 and
//! integers with an exponent, and takes the last value of a field that is given twice.
//!
//! So two serde visitors write the wire form directly while the JSON is parsed. `MessageReader` reads an object, and
//! calls `FieldReader` for the value of each field. `FieldReader` calls `MessageReader` in turn for a nested message.

use super::integers::{parse_integer, with_plain_integers};
use super::json_objects::BYTE_ORDER_MARK;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;
use std::ops::RangeInclusive;
use tonic::Status;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

/// Translates a request.
///
/// An empty text is an empty message. Unknown fields and unknown names of enum values are ignored.
///
/// # Errors
///
/// `InvalidArgument`, with the line and the column of the fault.
pub fn to_protobuf(message_type: MessageDescriptor, text: Bytes) -> Result<Bytes, Status> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&text).trim_ascii();
    if text.is_empty() {
        return Ok(Bytes::new());
    }

    // The reader refuses floats. Requests rarely have any, so only a refused text is searched for them.
    let result = read_message(&message_type, text).or_else(|_| read_message(&message_type, &with_plain_integers(text)));

    match result {
        Ok(message) => Ok(message.into()),
        Err(error) => Err(Status::invalid_argument(format!("the body is no {} in JSON: {error}", message_type.name()))),
    }
}

/// Reads a text that is exactly one object.
fn read_message(message_type: &MessageDescriptor, text: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    let mut parser = serde_json::Deserializer::from_slice(text);
    let message = parser.deserialize_map(MessageReader { message_type })?;
    parser.end()?;
    Ok(message)
}

/// Reads an object, and returns the message in wire form.
struct MessageReader<'a> {
    message_type: &'a MessageDescriptor,
}

impl MessageReader<'_> {
    /// Finds a field by its name in camel case, or by its name in the `.proto` file.
    fn find_field(&self, name: &str) -> Option<FieldDescriptor> {
        self.message_type.get_field_by_json_name(name).or_else(|| self.message_type.get_field_by_name(name))
    }
}

impl<'de> Visitor<'de> for MessageReader<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let mut message = Vec::new();
        let mut seen_fields = Vec::new();
        let mut set_oneofs = Vec::new();

        while let Some(name) = map.next_key::<String>()? {
            let Some(field) = self.find_field(&name) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen_fields.contains(&field.number()) {
                return Err(Error::custom(format_args!("the field {name} is given twice")));
            }
            seen_fields.push(field.number());

            let presence = map.next_value_seed(FieldReader { field: &field, is_element: false, out: &mut message })?;

            if presence == Presence::Set
                && let Some(oneof) = field.containing_oneof()
            {
                if set_oneofs.contains(&oneof) {
                    return Err(Error::custom(format_args!("{name} is a second choice for {}", oneof.name())));
                }
                set_oneofs.push(oneof);
            }
        }
        Ok(message)
    }
}

/// Whether a field of a JSON object has a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Set,
    Null,
}

/// Reads the value of a field, and appends the field to `out` in wire form.
struct FieldReader<'a> {
    field: &'a FieldDescriptor,
    /// Whether the value is one element in the list of a repeated field.
    is_element: bool,
    out: &'a mut Vec<u8>,
}

impl FieldReader<'_> {
    fn expects_list(&self) -> bool {
        self.field.is_list() && !self.is_element
    }

    /// The type that the value must have; `None` if it must be a list.
    fn expected_kind(&self) -> Option<Kind> {
        if self.expects_list() { None } else { Some(self.field.kind()) }
    }

    fn invalid<E: Error>(&self) -> E {
        E::custom(format_args!("invalid value for the field {}", self.field.name()))
    }

    /// Writes `number`, if the field has an integer type that can represent it.
    fn write_integer<E: Error>(self, number: i128) -> Result<Presence, E> {
        let range: RangeInclusive<i128> = match self.expected_kind() {
            Some(Kind::Int32 | Kind::Enum(_)) => i32::MIN.into()..=i32::MAX.into(),
            Some(Kind::Int64) => i64::MIN.into()..=i64::MAX.into(),
            Some(Kind::Uint32) => 0..=u32::MAX.into(),
            Some(Kind::Uint64) => 0..=u64::MAX.into(),
            _ => return Err(self.invalid()),
        };
        if !range.contains(&number) {
            return Err(self.invalid());
        }

        // A negative number is written in two's complement.
        Ok(self.write_varint(number as u64))
    }

    /// Like `write_integer`, for a number as decimal text.
    fn write_decimal<E: Error>(self, text: &str) -> Result<Presence, E> {
        match parse_integer(text) {
            Some(number) => self.write_integer(number),
            None => Err(self.invalid()),
        }
    }

    fn write_varint(self, number: u64) -> Presence {
        encode_key(self.field.number(), WireType::Varint, self.out);
        encode_varint(number, self.out);
        Presence::Set
    }

    fn write_delimited(self, bytes: &[u8]) -> Presence {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
        Presence::Set
    }
}

impl<'de> DeserializeSeed<'de> for FieldReader<'_> {
    type Value = Presence;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Presence, D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldReader<'_> {
    type Value = Presence;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for the field {}", self.field.name())
    }

    /// `null` leaves a field unset, but is not allowed as an element of a list.
    fn visit_unit<E: Error>(self) -> Result<Presence, E> {
        if self.is_element { Err(self.invalid()) } else { Ok(Presence::Null) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Presence, E> {
        if self.expected_kind() != Some(Kind::Bool) {
            return Err(self.invalid());
        }
        Ok(self.write_varint(value.into()))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Presence, E> {
        self.write_integer(number.into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Presence, E> {
        self.write_integer(number.into())
    }

    /// No field holds a fraction, and a float that looks like an integer may have been rounded.
    fn visit_f64<E: Error>(self, _: f64) -> Result<Presence, E> {
        Err(self.invalid())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Presence, E> {
        match self.expected_kind() {
            Some(Kind::String) => Ok(self.write_delimited(text.as_bytes())),
            Some(Kind::Bytes) => match decode_base64(text) {
                Ok(bytes) => Ok(self.write_delimited(&bytes)),
                Err(error) => {
                    Err(E::custom(format_args!("invalid base64 in the field {}: {error}", self.field.name())))
                }
            },
            Some(Kind::Enum(values)) => match values.get_value_by_name(text) {
                Some(value) => self.write_integer(value.number().into()),
                // An unknown name is ignored.
                None => Ok(Presence::Set),
            },
            _ => self.write_decimal(text),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Presence, A::Error> {
        if !self.expects_list() {
            return Err(self.invalid());
        }

        loop {
            let element = FieldReader { field: self.field, is_element: true, out: &mut *self.out };
            if list.next_element_seed(element)?.is_none() {
                return Ok(Presence::Set);
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Presence, A::Error> {
        let Some(Kind::Message(message_type)) = self.expected_kind() else { return Err(self.invalid()) };
        let message = MessageReader { message_type: &message_type }.visit_map(map)?;
        Ok(self.write_delimited(&message))
    }
}

/// Decodes base64 of either alphabet, with or without padding and line breaks.
fn decode_base64(text: &str) -> Result<Vec<u8>, base64::DecodeError> {
    let engine = if text.contains('-') || text.contains('_') { URL_SAFE } else { STANDARD };
    if text.contains('\n') || text.contains('\r') {
        engine.decode(text.replace(['\r', '\n'], ""))
    } else {
        engine.decode(text)
    }
}
