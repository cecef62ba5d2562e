//! Reads the identity and the owners of a stored object of Kubernetes, in any encoding, and replaces the owners.

use bytes::Bytes;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_kubernetes::{MAGIC, stored};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use serde_json::Value;
use std::hash::{DefaultHasher, Hash, Hasher};

// The numbers of fields in Kubernetes' protobuf. A stored value is an envelope with the object's type and its bytes.
const ENVELOPE_TYPE: u32 = 1;
const ENVELOPE_OBJECT: u32 = 2;
const TYPE_API_VERSION: u32 = 1;
const TYPE_KIND: u32 = 2;
const OBJECT_METADATA: u32 = 1;
const METADATA_NAMESPACE: u32 = 3;
const METADATA_UID: u32 = 5;
const METADATA_DELETION_TIMESTAMP: u32 = 9;
const METADATA_LABELS: u32 = 11;
const METADATA_OWNERS: u32 = 13;
const OWNER_UID: u32 = 4;
const ENTRY_KEY: u32 = 1;
const ENTRY_VALUE: u32 = 2;
const KMS_KEY_ID: u32 = 2;

/// The labels with which Helm marks its record of a release before it deletes the first object.
const UNINSTALLING: [(&str, &str); 2] = [("owner", "helm"), ("status", "uninstalling")];

/// The beginning of an encrypted value. The provider, its version and the key's name follow, each with a colon.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// What an undo needs to know of an object. Its uid and those of its owners are hashed, to save memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) namespace: Vec<u8>,
    pub(super) uid: u64,
    pub(super) owners: Vec<u64>,
    /// Its deletion has begun: it has a `deletionTimestamp`, or it is the record of a release that Helm uninstalls.
    pub(super) is_terminating: bool,
}

impl Object {
    /// Parses a stored value; `None` if it is not a Kubernetes object or cannot be decoded.
    pub(super) fn read(value: &[u8]) -> Option<Self> {
        let value = stored::unwrap(value).ok()?;
        match value.strip_prefix(MAGIC) {
            Some(envelope) => Self::from_protobuf(envelope),
            None => Self::from_json(&value),
        }
    }

    /// Whether `record` holds an object with the same uid that has not begun terminating since this version.
    pub(super) fn is_stored_in(&self, record: Option<&KeyValue>) -> bool {
        let Some(stored) = record.and_then(|record| Self::read(&record.value)) else { return false };

        let has_begun_terminating = stored.is_terminating && !self.is_terminating;
        stored.uid == self.uid && !has_begun_terminating
    }

    /// Whether `record` holds this object, and that is terminating.
    pub(super) fn is_terminating_in(&self, record: &KeyValue) -> bool {
        Self::read(&record.value).is_some_and(|stored| stored.uid == self.uid && stored.is_terminating)
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.kind == "Namespace"
    }

    fn from_protobuf(envelope: &[u8]) -> Option<Self> {
        let type_meta = field(envelope, ENVELOPE_TYPE)?;
        let api_version = field(type_meta, TYPE_API_VERSION).unwrap_or_default();
        let kind = field(type_meta, TYPE_KIND)?;
        let metadata = metadata(envelope)?;
        let uid = field(metadata, METADATA_UID).filter(|uid| !uid.is_empty())?;
        let owner_uids = owner_references(metadata)?.into_iter().filter_map(|owner| field(owner, OWNER_UID));

        let labels = Vec::from_iter(fields(metadata)?.into_iter().filter(|field| field.number == METADATA_LABELS));
        let has_label = |(key, value): (&str, &str)| {
            let entry = labels.iter().find(|entry| field(entry.payload, ENTRY_KEY) == Some(key.as_bytes()));
            entry.is_some_and(|entry| field(entry.payload, ENTRY_VALUE) == Some(value.as_bytes()))
        };
        let has_timestamp = field(metadata, METADATA_DELETION_TIMESTAMP).is_some_and(|time| !time.is_empty());

        Some(Self {
            api_version: String::from_utf8_lossy(api_version).into_owned(),
            kind: String::from_utf8_lossy(kind).into_owned(),
            namespace: field(metadata, METADATA_NAMESPACE).unwrap_or_default().to_vec(),
            uid: hash(uid),
            owners: owner_uids.map(hash).collect(),
            is_terminating: has_timestamp || UNINSTALLING.into_iter().all(has_label),
        })
    }

    fn from_json(value: &[u8]) -> Option<Self> {
        if !value.starts_with(b"{") {
            return None;
        }
        let object: Value = serde_json::from_slice(value).ok()?;
        let metadata = &object["metadata"];
        let uid = |of: &Value| Some(hash(of["uid"].as_str()?.as_bytes()));
        let has_label = |(key, value): (&str, &str)| metadata["labels"][key] == value;

        Some(Self {
            api_version: object["apiVersion"].as_str().unwrap_or_default().to_owned(),
            kind: object["kind"].as_str()?.to_owned(),
            namespace: metadata["namespace"].as_str().unwrap_or_default().into(),
            uid: uid(metadata)?,
            owners: metadata["ownerReferences"].as_array().into_iter().flatten().filter_map(uid).collect(),
            is_terminating: !metadata["deletionTimestamp"].is_null() || UNINSTALLING.into_iter().all(has_label),
        })
    }
}

/// Whether a value that cannot be read as an [`Object`] still comes from Kubernetes. It may be encrypted, or have a
/// newer encoding.
pub(super) fn is_opaque(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(b"/registry/") || stored::is_encoded(value)
}

/// Whether a value is an object of Kubernetes, be it encrypted.
pub(super) fn is_object(value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED) || Object::read(value).is_some()
}

/// The whole object, as the API would serve it; `None` if it is encrypted, or of an unknown kind.
pub(super) fn json(value: &[u8]) -> Option<Value> {
    let value = stored::unwrap(value).ok()?;
    match value.strip_prefix(MAGIC) {
        Some(envelope) => mechi_kubernetes::decode(envelope).ok(),
        None => serde_json::from_slice(&value).ok().filter(Value::is_object),
    }
}

/// For an encrypted value, what identifies its key: the provider, the key's name, and with KMS v2 the remote key's id.
pub(super) fn encryption_key(value: &[u8]) -> Option<Vec<u8>> {
    let mut parts = value.strip_prefix(ENCRYPTED)?.splitn(4, |byte| *byte == b':');
    let [provider, version, name, payload] = std::array::from_fn(|_| parts.next().unwrap_or_default());

    let has_key_id = provider == b"kms" && version == b"v2";
    let key_id = if has_key_id { field(payload, KMS_KEY_ID).unwrap_or(payload) } else { b"" };
    Some([provider, version, name, key_id].join(&b':'))
}

/// Whether this is one of the bitmaps from which kube-apiserver allocates addresses.
pub(super) fn is_bitmap(key: &[u8], value: &[u8]) -> bool {
    let has_its_kind = || json(value).is_some_and(|object| object["kind"] == "RangeAllocation");
    folder(key) == b"ranges" && (value.starts_with(ENCRYPTED) || has_its_kind())
}

/// Whether a value is an object whose deletion has begun.
pub(super) fn is_terminating(value: &[u8]) -> bool {
    Object::read(value).is_some_and(|object| object.is_terminating)
}

/// The last part of a key, which is the name of its object.
pub(super) fn name(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

/// The second to last part of a key. For a namespaced object, this is its namespace.
pub(super) fn folder(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default()
}

/// Whether this is a Kubernetes Event. An Event's lease only makes it expire, and does not mean that a client holds the
/// key.
pub(super) fn is_event(key: &[u8], value: &[u8]) -> bool {
    match Object::read(value) {
        Some(object) => object.kind == "Event",
        None => is_opaque(key, value) && key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"events"),
    }
}

/// Replaces the owner references of the object `value` with those of the object `owners_from`, or removes them if
/// `owners_from` is `None`. All other fields are kept. The result is plain protobuf or JSON, which every kube-apiserver
/// reads.
pub(super) fn with_owners(value: &[u8], owners_from: Option<&[u8]>) -> Option<Bytes> {
    let value = stored::unwrap(value).ok()?;
    let owners_from = owners_from.map(stored::unwrap).transpose().ok()?;

    match value.strip_prefix(MAGIC) {
        Some(envelope) => protobuf_with_owners(envelope, owners_from.as_deref()),
        None => json_with_owners(&value, owners_from.as_deref()),
    }
}

fn json_with_owners(value: &[u8], owners_from: Option<&[u8]>) -> Option<Bytes> {
    let mut object: Value = serde_json::from_slice(value).ok()?;
    let metadata = object.get_mut("metadata")?.as_object_mut()?;

    metadata.remove("ownerReferences");
    if let Some(owners_from) = owners_from {
        let owners_from: Value = serde_json::from_slice(owners_from).ok()?;
        metadata.insert("ownerReferences".to_owned(), owners_from["metadata"]["ownerReferences"].clone());
    }
    Some(object.to_string().into())
}

fn protobuf_with_owners(envelope: &[u8], owners_from: Option<&[u8]>) -> Option<Bytes> {
    let owners = match owners_from {
        Some(owners_from) => owner_references(metadata(owners_from.strip_prefix(MAGIC)?)?)?,
        None => Vec::new(),
    };

    // Each message contains the length of the next inner one, so they are rebuilt from the inside out.
    let new_metadata = replace(metadata(envelope)?, METADATA_OWNERS, owners)?;
    let new_object = replace(field(envelope, ENVELOPE_OBJECT)?, OBJECT_METADATA, [&new_metadata[..]])?;
    let new_envelope = replace(envelope, ENVELOPE_OBJECT, [&new_object[..]])?;
    Some([MAGIC, &new_envelope[..]].concat().into())
}

/// A field of a message in protobuf.
struct Field<'a> {
    number: u32,
    /// The field's complete encoding, including its tag.
    whole: &'a [u8],
    /// The contents of a length-delimited field, such as a string or a message; empty for other fields.
    payload: &'a [u8],
}

/// Splits a message into its fields; `None` if it is malformed.
fn fields(mut rest: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let begin = rest;
        let (number, wire) = decode_key(&mut rest).ok()?;
        let length = match wire {
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            _ => skip_field(wire, number, &mut rest, DecodeContext::default()).map(|()| 0).ok()?,
        };

        let payload = rest.split_off(..length)?;
        fields.push(Field { number, whole: &begin[..begin.len() - rest.len()], payload });
    }
    Some(fields)
}

/// The payload of the field with this number. If it occurs more than once, the last occurrence wins, as in protobuf.
fn field(message: &[u8], number: u32) -> Option<&[u8]> {
    Some(fields(message)?.into_iter().rfind(|field| field.number == number)?.payload)
}

fn metadata(envelope: &[u8]) -> Option<&[u8]> {
    field(field(envelope, ENVELOPE_OBJECT)?, OBJECT_METADATA)
}

fn owner_references(metadata: &[u8]) -> Option<Vec<&[u8]>> {
    let owners = fields(metadata)?.into_iter().filter(|field| field.number == METADATA_OWNERS);
    Some(owners.map(|field| field.payload).collect())
}

/// Replaces all occurrences of the field `number` with `payloads`. Keeps the fields in ascending order, in which
/// Kubernetes writes them.
fn replace<'a>(message: &[u8], number: u32, payloads: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let fields = fields(message)?;

    let mut out = Vec::new();
    for field in fields.iter().filter(|field| field.number < number) {
        out.extend_from_slice(field.whole);
    }
    for payload in payloads {
        encode_key(number, WireType::LengthDelimited, &mut out);
        encode_varint(payload.len() as u64, &mut out);
        out.extend_from_slice(payload);
    }
    for field in fields.iter().filter(|field| field.number > number) {
        out.extend_from_slice(field.whole);
    }
    Some(out)
}

/// Hashes a uid or a key. We keep such hashes instead of the full bytes to save memory.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROTOBUF: &[u8] = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\
        \x12\x18\x0a\x14\x1a\x02ns\x2a\x01u\x38\x07\x6a\x03\x22\x01o\x72\x04hold\x12\x00";
    const JSON: &[u8] =
        br#"{"apiVersion":"v1","kind":"Pod","metadata":{"namespace":"ns","ownerReferences":[{"uid":"o"}],"uid":"u"}}"#;

    #[test]
    fn owners_are_taken_away_and_given_back() {
        for value in [PROTOBUF, JSON] {
            let (api_version, kind, uid) = (String::from("v1"), String::from("Pod"), hash(b"u"));
            let whole =
                Object { api_version, kind, namespace: "ns".into(), uid, owners: vec![], is_terminating: false };
            let pod = |owners| Some(Object { owners, ..whole.clone() });
            assert_eq!(Object::read(value), pod(vec![hash(b"o")]));
            let orphan = with_owners(value, None).unwrap();
            assert_eq!(Object::read(&orphan), pod(Vec::new()));
            let adopted = with_owners(&orphan, Some(value)).unwrap();
            assert_eq!(Object::read(&adopted), pod(vec![hash(b"o")]));
            assert!(value == JSON || adopted == value);
        }
    }

    #[test]
    fn a_truncated_object_is_none() {
        for value in [PROTOBUF, JSON] {
            assert!((0..value.len()).all(|length| Object::read(&value[..length]).is_none()));
        }
    }

    #[test]
    fn encrypted_values_have_the_same_key_only_with_the_same_provider_name_and_remote_key() {
        let key = |value: &[u8]| encryption_key(value).unwrap();
        assert_eq!(key(b"k8s:enc:aescbc:v1:a:x:y"), key(b"k8s:enc:aescbc:v1:a:z"));
        assert_ne!(key(b"k8s:enc:aescbc:v1:a:x"), key(b"k8s:enc:aescbc:v1:b:x"));
        assert_ne!(key(b"k8s:enc:aescbc:v1:a:x"), key(b"k8s:enc:aesgcm:v1:a:x"));
        assert_eq!(key(b"k8s:enc:kms:v2:a:\x0a\x01x\x12\x011"), key(b"k8s:enc:kms:v2:a:\x0a\x01y\x12\x011"));
        assert_ne!(key(b"k8s:enc:kms:v2:a:\x0a\x01x\x12\x011"), key(b"k8s:enc:kms:v2:a:\x0a\x01x\x12\x012"));
        assert_eq!(encryption_key(PROTOBUF), None);
    }
}
