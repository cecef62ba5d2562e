//! Translates a request from JSON to protobuf, by the rules of Go's `protojson`.
//!
//! The reader of `prost-reflect` has other rules: it refuses line breaks in base64 and integers with an exponent, and takes the
//! last value of a field that is given twice.

use super::objects::BYTE_ORDER_MARK;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;
use tonic::Status;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

/// Translates a request. An empty text is an empty message. Unknown fields and unknown names of enum values are ignored.
///
/// - Errors: `InvalidArgument`, with the place.
pub fn to_protobuf(kind: MessageDescriptor, text: Bytes) -> Result<Bytes, Status> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&text).trim_ascii();
    if text.is_empty() {
        return Ok(Bytes::new());
    }
    let mut reader = serde_json::Deserializer::from_slice(text);
    let message = reader.deserialize_map(Fields(&kind)).and_then(|message| reader.end().map(|()| message.into()));
    message.map_err(|error| Status::invalid_argument(format!("the body is no {} in JSON: {error}", kind.name())))
}

/// Reads an object, and returns the message in wire form.
struct Fields<'a>(&'a MessageDescriptor);

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let (mut out, mut given, mut chosen) = (Vec::new(), Vec::new(), Vec::new());
        while let Some(name) = map.next_key::<String>()? {
            let Some(field) = self.0.get_field_by_json_name(&name).or_else(|| self.0.get_field_by_name(&name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if given.contains(&field.number()) {
                return Err(Error::custom(format_args!("the field {name} is given twice")));
            }
            given.push(field.number());
            let is_set = map.next_value_seed(Value { field: &field, is_element: false, out: &mut out })?;
            if let Some(oneof) = field.containing_oneof().filter(|_| is_set) {
                if chosen.contains(&oneof) {
                    return Err(Error::custom(format_args!("{name} is a second choice for {}", oneof.name())));
                }
                chosen.push(oneof);
            }
        }
        Ok(out)
    }
}

/// Reads the value of a field and appends it to `out`; returns false for `null`.
struct Value<'a> {
    field: &'a FieldDescriptor,
    /// Whether it stands in the field's list.
    is_element: bool,
    out: &'a mut Vec<u8>,
}

impl Value<'_> {
    /// The type of a single value; `None` where a list must stand.
    fn kind(&self) -> Option<Kind> {
        (self.is_element || !self.field.is_list()).then(|| self.field.kind())
    }

    fn invalid<E: Error>(&self) -> E {
        E::custom(format_args!("invalid value for the field {}", self.field.name()))
    }

    fn integer<E: Error>(self, number: Option<i128>) -> Result<bool, E> {
        let range: std::ops::RangeInclusive<i128> = match self.kind() {
            Some(Kind::Int32 | Kind::Enum(_)) => i32::MIN.into()..=i32::MAX.into(),
            Some(Kind::Int64) => i64::MIN.into()..=i64::MAX.into(),
            Some(Kind::Uint32) => 0..=u32::MAX.into(),
            Some(Kind::Uint64) => 0..=u64::MAX.into(),
            _ => return Err(self.invalid()),
        };
        let number = number.filter(|number| range.contains(number)).ok_or_else(|| self.invalid::<E>())?;
        // A negative number is written in two's complement.
        Ok(self.varint(number as u64))
    }

    fn varint(self, number: u64) -> bool {
        encode_key(self.field.number(), WireType::Varint, self.out);
        encode_varint(number, self.out);
        true
    }

    fn delimited(self, bytes: &[u8]) -> bool {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
        true
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<bool, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for the field {}", self.field.name())
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        if self.is_element { Err(self.invalid()) } else { Ok(false) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        if self.kind() == Some(Kind::Bool) { Ok(self.varint(value.into())) } else { Err(self.invalid()) }
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<bool, E> {
        self.integer(Some(number.into()))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<bool, E> {
        self.integer(Some(number.into()))
    }

    /// A number with more digits than a float keeps may have been rounded, and would name another lease or revision.
    fn visit_f64<E: Error>(self, number: f64) -> Result<bool, E> {
        let text = format!("{number:e}");
        let digits = text.bytes().take_while(|byte| *byte != b'e').filter(u8::is_ascii_digit).count();
        self.integer(integer(&text).filter(|_| digits <= f64::DIGITS as usize))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<bool, E> {
        match self.kind() {
            Some(Kind::String) => Ok(self.delimited(text.as_bytes())),
            Some(Kind::Bytes) => match base64(text) {
                Ok(bytes) => Ok(self.delimited(&bytes)),
                Err(error) => {
                    Err(E::custom(format_args!("invalid base64 in the field {}: {error}", self.field.name())))
                }
            },
            Some(Kind::Enum(values)) => match values.get_value_by_name(text) {
                Some(value) => self.integer(Some(value.number().into())),
                None => Ok(true),
            },
            _ => self.integer(integer(text)),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if self.kind().is_some() {
            return Err(self.invalid());
        }
        while list.next_element_seed(Value { field: self.field, is_element: true, out: self.out })?.is_some() {}
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<bool, A::Error> {
        let Some(Kind::Message(kind)) = self.kind() else { return Err(self.invalid()) };
        Ok(self.delimited(&Fields(&kind).visit_map(map)?))
    }
}

/// Decodes base64 of either alphabet, with or without padding and line breaks.
fn base64(text: &str) -> Result<Vec<u8>, base64::DecodeError> {
    let engine = if text.contains('-') || text.contains('_') { URL_SAFE } else { STANDARD };
    if text.contains('\n') || text.contains('\r') {
        engine.decode(text.replace(['\r', '\n'], ""))
    } else {
        engine.decode(text)
    }
}

/// Reads a decimal number whose value is an integer, such as `-7`, `1.0` or `2.5e3`.
fn integer(text: &str) -> Option<i128> {
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let unsigned = whole.strip_prefix(['-', '+']).unwrap_or(whole);
    if [unsigned, fraction].iter().any(|part| part.is_empty() || !part.bytes().all(|byte| byte.is_ascii_digit())) {
        return None;
    }
    let (digits, exponent) = ([unsigned, fraction].concat(), exponent.parse::<i32>().ok()?);
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(0);
    }
    let zeros = i64::from(exponent) + unsigned.len() as i64 - significant.len() as i64;
    let value = significant.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(zeros.try_into().ok()?)?)?;
    Some(if whole.starts_with('-') { -value } else { value })
}
