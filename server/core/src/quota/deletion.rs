//! Recognises the puts that Kubernetes makes while it deletes an object.
//!
//! kube-apiserver deletes an object that has finalizers by first adding a `deletionTimestamp` to it. If a quota refused
//! that put, a prefix that has reached its quota could never be emptied.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The first bytes of an object in Kubernetes' protobuf encoding. A `runtime.Unknown` message follows.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

/// The first bytes of an object in CBOR.
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";

/// The first bytes of an encrypted value, and of a compressed one.
const OPAQUE_MAGICS: [&[u8]; 2] = [b"k8s:enc:", b"\0k8s"];

// The numbers of the protobuf fields on the way from `runtime.Unknown` to the timestamp.
const UNKNOWN_RAW: u32 = 2;
const OBJECT_METADATA: u32 = 1;
const METADATA_DELETION_TIMESTAMP: u32 = 9;

/// The timestamp's name in JSON and CBOR.
const TIMESTAMP_NAME: &[u8] = b"deletionTimestamp";

/// Whether a value may be an object that is being deleted. Encrypted and compressed values cannot be inspected, so they
/// always qualify.
pub(super) fn may_be_terminating(value: &[u8]) -> bool {
    if let Some(unknown) = value.strip_prefix(PROTOBUF_MAGIC) {
        return deletion_timestamp(unknown).is_some();
    }
    if value.starts_with(b"{") || value.starts_with(CBOR_MAGIC) {
        return value.windows(TIMESTAMP_NAME.len()).any(|window| window == TIMESTAMP_NAME);
    }
    OPAQUE_MAGICS.iter().any(|magic| value.starts_with(magic))
}

/// The encoded `deletionTimestamp` of the object in a `runtime.Unknown` message.
fn deletion_timestamp(unknown: &[u8]) -> Option<&[u8]> {
    let object = field(unknown, UNKNOWN_RAW)?;
    let metadata = field(object, OBJECT_METADATA)?;
    field(metadata, METADATA_DELETION_TIMESTAMP)
}

/// The content of the first length-delimited field of `message` with the `wanted` number.
fn field(mut message: &[u8], wanted: u32) -> Option<&[u8]> {
    loop {
        let (number, kind) = decode_key(&mut message).ok()?;
        if (number, kind) == (wanted, WireType::LengthDelimited) {
            let length = decode_varint(&mut message).ok()?;
            return message.get(..usize::try_from(length).ok()?);
        }
        skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
    }
}
