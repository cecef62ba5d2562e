//! The encodings in which kube-apiserver stores an object.

use crate::limits::STORED_BYTES_MAX;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ciborium::Value as Cbor;
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::io::Read;

/// The prefix of an encrypted value. Only kube-apiserver has its key.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// The prefix of a compressed value. The algorithm (1 byte), a CRC-32C (4 bytes) and a DEFLATE stream follow it.
const COMPRESSED: &[u8] = b"\0k8s";
const COMPRESSED_HEADER_BYTES: usize = 5;

/// The tag "self-described CBOR".
const CBOR: &[u8] = b"\xd9\xd9\xf7";

/// The CBOR tag for a byte string that becomes base64 in JSON. Untagged byte strings contain text.
const BASE64_TAG: u64 = 22;

/// Whether a value starts with the prefix of one of Kubernetes' non-JSON encodings.
pub fn is_encoded(value: &[u8]) -> bool {
    [crate::MAGIC, ENCRYPTED, COMPRESSED, CBOR].iter().any(|prefix| value.starts_with(prefix))
}

/// Removes compression, and turns CBOR into JSON. Any other value is returned as it is.
///
/// # Errors
///
/// Fails if the value is encrypted, damaged or too large.
pub fn unwrap(value: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if value.starts_with(ENCRYPTED) {
        return Err("encrypted by the kube-apiserver".into());
    }

    let plain = match value.strip_prefix(COMPRESSED) {
        Some(rest) => Cow::Owned(inflate(rest.get(COMPRESSED_HEADER_BYTES..).unwrap_or_default())?),
        None => Cow::Borrowed(value),
    };

    let Some(cbor) = plain.strip_prefix(CBOR) else { return Ok(plain) };
    let json = ciborium::from_reader(cbor).ok().and_then(cbor_to_json);
    let json = json.ok_or("CBOR that is malformed, or has no JSON form")?;
    Ok(Cow::Owned(json.to_string().into()))
}

fn inflate(stream: &[u8]) -> Result<Vec<u8>, String> {
    // Read at most one byte more than the limit. This detects an oversized value without inflating all of it.
    let mut decoder = flate2::read::DeflateDecoder::new(stream).take(STORED_BYTES_MAX as u64 + 1);
    let mut plain = Vec::new();
    match decoder.read_to_end(&mut plain) {
        Ok(0) | Err(_) => Err("compressed by the kube-apiserver, but not with DEFLATE, or damaged".into()),
        Ok(1..=STORED_BYTES_MAX) => Ok(plain),
        Ok(_) => Err(format!("compressed, and larger than {STORED_BYTES_MAX} bytes")),
    }
}

/// Converts a value; `None` if JSON cannot represent it. The CBOR parser limits nesting, which bounds this recursion.
fn cbor_to_json(cbor: Cbor) -> Option<Value> {
    Some(match cbor {
        Cbor::Null => Value::Null,
        Cbor::Bool(flag) => flag.into(),
        Cbor::Integer(number) => i64::try_from(number).ok()?.into(),
        Cbor::Float(number) => serde_json::Number::from_f64(number)?.into(),
        Cbor::Text(text) => text.into(),
        Cbor::Bytes(text) => String::from_utf8(text).ok()?.into(),
        Cbor::Tag(BASE64_TAG, bytes) => BASE64_STANDARD.encode(bytes.as_bytes()?).into(),
        Cbor::Tag(_, tagged) => cbor_to_json(*tagged)?,
        Cbor::Array(items) => items.into_iter().map(cbor_to_json).collect::<Option<_>>()?,
        Cbor::Map(fields) => {
            let mut object = Map::new();
            for (name, value) in fields {
                object.insert(cbor_to_json(name)?.as_str()?.to_owned(), cbor_to_json(value)?);
            }
            object.into()
        }
        _ => return None,
    })
}
