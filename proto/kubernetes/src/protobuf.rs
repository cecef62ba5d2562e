//! Turns an object in Kubernetes' protobuf into the JSON that its API would serve.

use crate::{Form, META, Message};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::{Map, Value, json};

/// The first bytes of an object in protobuf.
pub const MAGIC: &[u8] = b"k8s\0";

/// Messages within each other; a deeper object counts as malformed.
const DEPTH_MAX: usize = 64;

/// Decodes the envelope that follows [`MAGIC`].
///
/// - Errors: the reason, in one line.
pub fn decode(envelope: &[u8]) -> Result<Value, String> {
    const MALFORMED: &str = "malformed protobuf";
    let envelope = Field { bytes: envelope, ..Field::default() };
    let name = |number| envelope.part(1)?.part(number)?.text();
    let (version, kind) = name(1).zip(name(2)).ok_or(MALFORMED)?;
    let name = format!("{version}.{kind}");
    // Options of requests come with the version of the resource.
    let schema = Message::named(&name).or_else(|| Message::named(&format!("{META}.{kind}")));
    let schema = schema.ok_or_else(|| format!("unknown kind {name:?}"))?;
    let mut object = envelope.part(2).and_then(|raw| message(schema, raw, 0)).ok_or(MALFORMED)?;
    object.extend([("apiVersion".into(), version.into()), ("kind".into(), kind.into())]);
    Ok(object.into())
}

/// One field on the wire: an integer or bytes.
#[derive(Clone, Copy, Default)]
struct Field<'a> {
    number: u32,
    integer: i64,
    bytes: &'a [u8],
}

impl<'a> Field<'a> {
    /// The fields of the message in this field; `None` if it is malformed.
    fn parts(self) -> Option<Vec<Self>> {
        let (mut parts, mut rest) = (Vec::new(), self.bytes);
        while !rest.is_empty() {
            let (number, wire) = decode_key(&mut rest).ok()?;
            let (integer, length) = match wire {
                WireType::Varint => (decode_varint(&mut rest).ok()? as i64, 0),
                WireType::LengthDelimited => (0, usize::try_from(decode_varint(&mut rest).ok()?).ok()?),
                WireType::SixtyFourBit => (0, 8),
                WireType::ThirtyTwoBit => (0, 4),
                WireType::StartGroup | WireType::EndGroup => return None,
            };
            parts.push(Self { number, integer, bytes: rest.split_off(..length)? });
        }
        Some(parts)
    }

    /// One of these fields; a missing one is zero.
    fn part(self, number: u32) -> Option<Self> {
        Some(self.parts()?.into_iter().rfind(|part| part.number == number).unwrap_or_default())
    }

    fn text(self) -> Option<&'a str> {
        str::from_utf8(self.bytes).ok()
    }
}

fn message(schema: Message, message: Field<'_>, depth: usize) -> Option<Map<String, Value>> {
    let (mut object, known) = (Map::new(), schema.fields().collect::<Vec<_>>());
    for field in message.parts().filter(|_| depth < DEPTH_MAX)? {
        let unknown = format!("unknownField{}", field.number);
        let (name, form, kind) = match known.iter().find(|known| known.number == field.number) {
            Some(known) => (known.name, known.form, known.kind),
            None if field.bytes.is_empty() => (&*unknown, Form::UnlessZero, "int64"),
            None => (&*unknown, Form::List, "bytes"),
        };
        let decode = |field| value(kind, field, depth);
        match form {
            Form::List => object.entry(name).or_insert(json!([])).as_array_mut()?.push(decode(field)?),
            Form::Map => {
                let map = object.entry(name).or_insert(json!({})).as_object_mut()?;
                map.insert(field.part(1)?.text()?.into(), decode(field.part(2)?)?);
            }
            _ if name.is_empty() => object.append(decode(field)?.as_object_mut()?),
            Form::UnlessZero if field.integer == 0 && field.bytes.is_empty() => {}
            Form::Optional if kind == "Time" && field.bytes.is_empty() => {}
            _ => drop(object.insert(name.into(), decode(field)?)),
        }
    }
    Some(object)
}

fn value(kind: &str, field: Field<'_>, depth: usize) -> Option<Value> {
    const SCHEMA: &str = "apiextensions.k8s.io/v1.JSONSchemaProps";
    let time = |format| {
        let time = jiff::Timestamp::new(field.part(1)?.integer, field.part(2)?.integer as i32).ok()?;
        Some(time.strftime(format).to_string())
    };
    Some(match kind {
        "string" => field.text()?.into(),
        "bytes" => BASE64_STANDARD.encode(field.bytes).into(),
        "bool" => (field.integer != 0).into(),
        "int32" | "int64" => field.integer.into(),
        "double" => f64::from_le_bytes(field.bytes.try_into().ok()?).into(),
        "Time" | "MicroTime" | "FieldsV1" | "RawExtension" | "JSON" if field.bytes.is_empty() => Value::Null,
        "Time" => time("%FT%TZ")?.into(),
        "MicroTime" => time("%FT%T%.6fZ")?.into(),
        "Quantity" => field.part(1)?.text()?.into(),
        "IntOrString" if field.part(1)?.integer == 0 => field.part(2)?.integer.into(),
        "IntOrString" => field.part(3)?.text()?.into(),
        "FieldsV1" | "RawExtension" | "JSON" => {
            let raw = field.part(1)?.bytes;
            serde_json::from_slice(raw).unwrap_or_else(|_| BASE64_STANDARD.encode(raw).into())
        }
        "ExtraValue" => field.parts()?.into_iter().map(Field::text).collect::<Option<_>>()?,
        "JSONSchemaPropsOrBool" if field.part(2)?.bytes.is_empty() => (field.part(1)?.integer != 0).into(),
        "JSONSchemaPropsOrBool" => value(SCHEMA, field.part(2)?, depth)?,
        // The other forms of these two are not allowed in a definition.
        "JSONSchemaPropsOrArray" | "JSONSchemaPropsOrStringArray" => value(SCHEMA, field.part(1)?, depth)?,
        name => message(Message::named(name)?, field, depth + 1)?.into(),
    })
}
