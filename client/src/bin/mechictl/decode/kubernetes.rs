//! Turns an object in Kubernetes' protobuf into the JSON that its API would serve.

use crate::go::duration;
use crate::limits::DECODE_DEPTH_MAX;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::{Map, Value, json};
use std::collections::HashMap;
use std::sync::LazyLock;

/// The fields of each message. The first lines of the file describe their form.
static MESSAGES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("kubernetes.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap_or((line, ""))).collect()
});

/// Decodes the envelope that follows the magic bytes.
///
/// - Errors: the reason, in one line.
pub(super) fn decode(envelope: &[u8]) -> Result<Value, String> {
    const MALFORMED: &str = "malformed protobuf";
    let envelope = Field { bytes: envelope, ..Field::default() };
    let name = |number| envelope.part(1)?.part(number)?.text();
    let (version, kind) = name(1).zip(name(2)).ok_or(MALFORMED)?;
    let name = format!("{version}.{kind}");
    let fields = MESSAGES.get(&*name).ok_or_else(|| format!("unknown kind {name:?}"))?;
    let mut object = envelope.part(2).and_then(|raw| message(fields, raw, 0)).ok_or(MALFORMED)?;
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

fn message(schema: &str, message: Field<'_>, depth: usize) -> Option<Map<String, Value>> {
    let mut object = Map::new();
    for field in message.parts().filter(|_| depth < DECODE_DEPTH_MAX)? {
        let (prefix, unknown) = (format!("{}:", field.number), format!("unknownField{}", field.number));
        let known = schema.split(' ').find_map(|known| known.strip_prefix(&prefix)?.split_once(':'));
        let (name, kind) = known.unwrap_or((&unknown, if field.bytes.is_empty() { "?int64" } else { "[bytes" }));
        let decode = |field| value(kind.trim_start_matches(['[', '{', '?']), field, depth);
        match kind.chars().next()? {
            '[' => object.entry(name).or_insert(json!([])).as_array_mut()?.push(decode(field)?),
            '{' => {
                let map = object.entry(name).or_insert(json!({})).as_object_mut()?;
                map.insert(field.part(1)?.text()?.into(), decode(field.part(2)?)?);
            }
            _ if name.is_empty() => object.append(decode(field)?.as_object_mut()?),
            '?' if field.integer == 0 && field.bytes.is_empty() => {}
            _ => drop(object.insert(name.into(), decode(field)?)),
        }
    }
    Some(object)
}

fn value(kind: &str, field: Field<'_>, depth: usize) -> Option<Value> {
    let time = |format| {
        let time = jiff::Timestamp::new(field.part(1)?.integer, field.part(2)?.integer as i32).ok()?;
        Some(time.strftime(format).to_string())
    };
    Some(match kind {
        "string" => field.text()?.into(),
        "bytes" => BASE64_STANDARD.encode(field.bytes).into(),
        "bool" => (field.integer != 0).into(),
        "int32" | "int64" => field.integer.into(),
        "Time" | "MicroTime" | "FieldsV1" | "RawExtension" if field.bytes.is_empty() => Value::Null,
        "Time" => time("%FT%TZ")?.into(),
        "MicroTime" => time("%FT%T%.6fZ")?.into(),
        "Duration" => duration::text(field.part(1)?.integer).into(),
        "Quantity" => field.part(1)?.text()?.into(),
        "IntOrString" if field.part(1)?.integer == 0 => field.part(2)?.integer.into(),
        "IntOrString" => field.part(3)?.text()?.into(),
        "FieldsV1" | "RawExtension" => {
            let raw = field.part(1)?.bytes;
            serde_json::from_slice(raw).unwrap_or_else(|_| BASE64_STANDARD.encode(raw).into())
        }
        "ExtraValue" => field.parts()?.into_iter().map(Field::text).collect::<Option<_>>()?,
        name => message(MESSAGES.get(name)?, field, depth + 1)?.into(),
    })
}
