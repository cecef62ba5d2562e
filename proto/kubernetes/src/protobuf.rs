//! Turns an object in Kubernetes' protobuf into the JSON that its API would serve.
//!
//! Protobuf's wire format identifies fields only by number, so we look up their names and types in `messages.txt`. A
//! few types, such as times and quantities, are messages on the wire but scalars in JSON. A field that is missing from
//! the table is kept as `unknownField<number>`, so that objects from a newer Kubernetes can still be shown.

use crate::limits::PROTOBUF_DEPTH_MAX;
use crate::{Form, META, Message};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::{Map, Value, json};

/// The first bytes of an object in protobuf.
pub const MAGIC: &[u8] = b"k8s\0";

const MALFORMED: &str = "malformed protobuf";

/// Decodes the envelope that follows [`MAGIC`].
///
/// # Errors
///
/// Fails with a reason of one line if the bytes are malformed, or if the kind is unknown.
pub fn decode(envelope: &[u8]) -> Result<Value, String> {
    let envelope = Envelope::parse(envelope).ok_or(MALFORMED)?;

    // Request options such as `DeleteOptions` are sent with the API version of their resource, but are defined only in
    // the shared meta group. Fall back to that group.
    let name = format!("{}.{}", envelope.api_version, envelope.kind);
    let message = Message::named(&name).or_else(|| Message::named(&format!("{META}.{}", envelope.kind)));
    let message = message.ok_or_else(|| format!("unknown kind {name:?}"))?;

    let mut object = decode_message(message, envelope.object, 0).ok_or(MALFORMED)?;
    object.insert("apiVersion".into(), envelope.api_version.into());
    object.insert("kind".into(), envelope.kind.into());
    Ok(object.into())
}

/// Kubernetes' `runtime.Unknown`, which wraps every object and names its type.
struct Envelope<'a> {
    api_version: &'a str,
    kind: &'a str,
    object: WireField<'a>,
}

impl<'a> Envelope<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let envelope = WireField { bytes, ..WireField::default() };
        let type_meta = envelope.field(1)?;
        Some(Self {
            api_version: type_meta.field(1)?.text()?,
            kind: type_meta.field(2)?.text()?,
            object: envelope.field(2)?,
        })
    }
}

/// One field on the wire. A varint is stored in `integer`, and any other value in `bytes`.
#[derive(Clone, Copy, Default)]
struct WireField<'a> {
    number: u32,
    integer: i64,
    bytes: &'a [u8],
}

impl<'a> WireField<'a> {
    /// The fields of the message in this field; `None` if it is malformed.
    fn fields(self) -> Option<Vec<Self>> {
        let mut fields = Vec::new();
        let mut rest = self.bytes;
        while !rest.is_empty() {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let (integer, length) = match wire_type {
                WireType::Varint => (decode_varint(&mut rest).ok()? as i64, 0),
                WireType::LengthDelimited => (0, usize::try_from(decode_varint(&mut rest).ok()?).ok()?),
                WireType::SixtyFourBit => (0, 8),
                WireType::ThirtyTwoBit => (0, 4),
                WireType::StartGroup | WireType::EndGroup => return None,
            };
            fields.push(Self { number, integer, bytes: rest.split_off(..length)? });
        }
        Some(fields)
    }

    /// Parses this field as a message, and returns its field `number`. As protobuf specifies, the last occurrence wins,
    /// and a missing field is zero.
    fn field(self, number: u32) -> Option<Self> {
        Some(self.fields()?.into_iter().rfind(|field| field.number == number).unwrap_or_default())
    }

    fn text(self) -> Option<&'a str> {
        str::from_utf8(self.bytes).ok()
    }

    fn is_zero(self) -> bool {
        self.integer == 0 && self.bytes.is_empty()
    }
}

/// Decodes the fields of a message; `None` if it is malformed.
fn decode_message(message: Message, wire: WireField<'_>, depth: usize) -> Option<Map<String, Value>> {
    if depth >= PROTOBUF_DEPTH_MAX {
        return None;
    }

    let known_fields: Vec<_> = message.fields().collect();
    let mut object = Map::new();
    for field in wire.fields()? {
        // An unknown field may be repeated, so we collect its values in a list, unless it is a plain integer.
        let unknown_name = format!("unknownField{}", field.number);
        let (name, form, kind) = match known_fields.iter().find(|known| known.number == field.number) {
            Some(known) => (known.name, known.form, known.kind),
            None if field.bytes.is_empty() => (unknown_name.as_str(), Form::UnlessZero, "int64"),
            None => (unknown_name.as_str(), Form::List, "bytes"),
        };

        match form {
            Form::List => {
                let list = object.entry(name).or_insert(json!([])).as_array_mut()?;
                list.push(decode_value(kind, field, depth)?);
            }
            // Each entry of a map is a message with the key and the value.
            Form::Map => {
                let map = object.entry(name).or_insert(json!({})).as_object_mut()?;
                let key = field.field(1)?.text()?;
                map.insert(key.into(), decode_value(kind, field.field(2)?, depth)?);
            }
            // JSON shows the fields of an embedded message inline.
            _ if name.is_empty() => object.append(decode_value(kind, field, depth)?.as_object_mut()?),
            Form::UnlessZero if field.is_zero() => {}
            // An empty time is unset.
            Form::Optional if kind == "Time" && field.bytes.is_empty() => {}
            Form::Always | Form::UnlessZero | Form::Optional => {
                object.insert(name.into(), decode_value(kind, field, depth)?);
            }
        }
    }
    Some(object)
}

/// Decodes one value of a type that the table names; `None` if it is malformed.
fn decode_value(kind: &str, wire: WireField<'_>, depth: usize) -> Option<Value> {
    const SCHEMA: &str = "apiextensions.k8s.io/v1.JSONSchemaProps";

    Some(match kind {
        "string" => wire.text()?.into(),
        "bytes" => BASE64_STANDARD.encode(wire.bytes).into(),
        "bool" => (wire.integer != 0).into(),
        "int32" | "int64" => wire.integer.into(),
        "double" => f64::from_le_bytes(wire.bytes.try_into().ok()?).into(),

        "Time" | "MicroTime" | "FieldsV1" | "RawExtension" | "JSON" if wire.bytes.is_empty() => Value::Null,
        "Time" => decode_time(wire, "%FT%TZ")?,
        "MicroTime" => decode_time(wire, "%FT%T%.6fZ")?,
        "FieldsV1" | "RawExtension" | "JSON" => {
            let raw = wire.field(1)?.bytes;
            serde_json::from_slice(raw).unwrap_or_else(|_| BASE64_STANDARD.encode(raw).into())
        }

        "Quantity" => wire.field(1)?.text()?.into(),
        "IntOrString" => {
            let is_string = wire.field(1)?.integer != 0;
            if is_string { wire.field(3)?.text()?.into() } else { wire.field(2)?.integer.into() }
        }
        "ExtraValue" => wire.fields()?.into_iter().map(WireField::text).collect::<Option<_>>()?,

        "JSONSchemaPropsOrBool" => {
            let schema = wire.field(2)?;
            if schema.bytes.is_empty() {
                (wire.field(1)?.integer != 0).into()
            } else {
                decode_value(SCHEMA, schema, depth)?
            }
        }
        // These types hold a schema or a list, but a valid CRD never uses the list form.
        "JSONSchemaPropsOrArray" | "JSONSchemaPropsOrStringArray" => decode_value(SCHEMA, wire.field(1)?, depth)?,

        name => decode_message(Message::named(name)?, wire, depth + 1)?.into(),
    })
}

fn decode_time(wire: WireField<'_>, format: &str) -> Option<Value> {
    let seconds = wire.field(1)?.integer;
    let nanoseconds = wire.field(2)?.integer as i32;
    let time = jiff::Timestamp::new(seconds, nanoseconds).ok()?;
    Some(time.strftime(format).to_string().into())
}
