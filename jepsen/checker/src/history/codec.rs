//! Converts etcd's messages to EDN maps, and back.
//!
//! A map omits the fields that have their default value, and keeps only the revision of a header.

use crate::edn::Edn;
use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::compare::TargetUnion;

/// A value that can be written to a history and read back.
pub trait Codec: Sized {
    /// Converts the value to EDN.
    fn write(&self) -> Edn;

    /// Converts EDN to a value, or says what is wrong with it.
    fn read(edn: &Edn) -> Result<Self, String>;
}

fn mismatch(edn: &Edn, wanted: &str) -> String {
    format!("is {edn}, wanted {wanted}")
}

impl Codec for i64 {
    fn write(&self) -> Edn {
        Edn::from(*self)
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        edn.int().ok_or_else(|| mismatch(edn, "an integer"))
    }
}

impl Codec for i32 {
    fn write(&self) -> Edn {
        Edn::from(i64::from(*self))
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        edn.int().and_then(|int| int.try_into().ok()).ok_or_else(|| mismatch(edn, "an integer of 32 bits"))
    }
}

impl Codec for bool {
    fn write(&self) -> Edn {
        Edn::Bool(*self)
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        match edn {
            Edn::Bool(flag) => Ok(*flag),
            _ => Err(mismatch(edn, "true or false")),
        }
    }
}

impl Codec for String {
    fn write(&self) -> Edn {
        Edn::text(self)
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        edn.name().map(str::to_owned).ok_or_else(|| mismatch(edn, "a text"))
    }
}

impl Codec for pb::ResponseHeader {
    fn write(&self) -> Edn {
        self.revision.write()
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        Ok(Self { revision: i64::read(edn)?, ..Self::default() })
    }
}

/// Bytes are a text if they are UTF-8, and `{:hex "..."}` otherwise.
impl Codec for Bytes {
    fn write(&self) -> Edn {
        if let Ok(text) = std::str::from_utf8(self) {
            return Edn::text(text);
        }
        Edn::map([("hex", Edn::Str(HEXLOWER.encode(self)))])
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        if let Edn::Str(text) = edn {
            return Ok(Bytes::copy_from_slice(text.as_bytes()));
        }
        let bytes = edn.get("hex").name().and_then(decode_hex);
        bytes.ok_or_else(|| format!("{edn} is neither a text nor {{:hex \"...\"}}"))
    }
}

/// Decodes pairs of hexadecimal digits.
pub fn decode_hex(hex: &str) -> Option<Bytes> {
    HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok().map(Bytes::from)
}

impl<T: Codec> Codec for Option<T> {
    fn write(&self) -> Edn {
        self.as_ref().map_or(Edn::Nil, T::write)
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        match edn {
            Edn::Nil => Ok(None),
            _ => T::read(edn).map(Some),
        }
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn write(&self) -> Edn {
        Edn::Vector(self.iter().map(T::write).collect())
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        let items = edn.items().ok_or_else(|| mismatch(edn, "a vector"))?;
        items.iter().map(T::read).collect()
    }
}

fn is_default(edn: &Edn) -> bool {
    [Edn::Nil, Edn::from(0_i64), Edn::Bool(false), Edn::text(""), Edn::Vector(Vec::new())].contains(edn)
}

/// Reads one field of a message. A missing key means the default value.
fn read_field<T: Codec + Default>(map: &Edn, key: &str) -> Result<T, String> {
    let value = Option::<T>::read(map.get(key)).map_err(|error| format!(":{key} {error}"))?;
    Ok(value.unwrap_or_default())
}

/// Implements [`Codec`] for messages, given the map's key for each field.
macro_rules! messages {
    ($($type:ty { $($field:ident: $key:literal),* })*) => {$(
        impl Codec for $type {
            fn write(&self) -> Edn {
                let fields = [$((Edn::keyword($key), self.$field.write())),*];
                Edn::Map(fields.into_iter().filter(|(_, value)| !is_default(value)).collect())
            }

            fn read(edn: &Edn) -> Result<Self, String> {
                Ok(Self { $($field: read_field(edn, $key)?),* })
            }
        }
    )*};
}

messages! {
    KeyValue {
        key: "key", value: "value", create_revision: "create", mod_revision: "mod", version: "version", lease: "lease"
    }
    pb::RangeRequest {
        key: "key", range_end: "end", limit: "limit", revision: "revision", sort_order: "sort-order",
        sort_target: "sort-target", serializable: "serializable", keys_only: "keys-only", count_only: "count-only",
        min_mod_revision: "min-mod", max_mod_revision: "max-mod", min_create_revision: "min-create",
        max_create_revision: "max-create"
    }
    pb::RangeResponse { header: "revision", kvs: "kvs", more: "more", count: "count" }
    pb::PutRequest {
        key: "key", value: "value", lease: "lease", prev_kv: "prev-kv", ignore_value: "ignore-value",
        ignore_lease: "ignore-lease"
    }
    pb::PutResponse { header: "revision", prev_kv: "prev" }
    pb::DeleteRangeRequest { key: "key", range_end: "end", prev_kv: "prev-kv" }
    pb::DeleteRangeResponse { header: "revision", deleted: "deleted", prev_kvs: "prev" }
    pb::Compare { key: "key", range_end: "end", result: "result", target: "target", target_union: "to" }
    pb::TxnRequest { compare: "if", success: "then", failure: "else" }
    pb::TxnResponse { header: "revision", succeeded: "succeeded", responses: "responses" }
    pb::CompactionRequest { revision: "revision", physical: "physical" }
    pb::CompactionResponse { header: "revision" }
    pb::LeaseGrantRequest { id: "id", ttl: "ttl" }
    pb::LeaseGrantResponse { header: "revision", id: "id", ttl: "ttl", error: "error" }
    pb::LeaseRevokeRequest { id: "id" }
    pb::LeaseRevokeResponse { header: "revision" }
    pb::LeaseKeepAliveRequest { id: "id" }
    pb::LeaseKeepAliveResponse { header: "revision", id: "id", ttl: "ttl" }
    pb::LeaseTimeToLiveRequest { id: "id", keys: "keys" }
    pb::LeaseTimeToLiveResponse { header: "revision", id: "id", ttl: "ttl", granted_ttl: "granted", keys: "keys" }
}

/// Implements [`Codec`] for an operation of a transaction. It is written like `[:put {...}]`, or as nil if it is empty.
macro_rules! operations {
    ($type:ty, $field:ident, $oneof:ty { $($variant:ident: $name:literal),* }) => {
        impl Codec for $type {
            fn write(&self) -> Edn {
                type Oneof = $oneof;
                match &self.$field {
                    None => Edn::Nil,
                    $(Some(Oneof::$variant(message)) => Edn::Vector(vec![Edn::keyword($name), message.write()]),)*
                }
            }

            fn read(edn: &Edn) -> Result<Self, String> {
                let $field = match edn.items() {
                    None if *edn == Edn::Nil => None,
                    $(Some([name, message]) if name.name() == Some($name) => {
                        Some(<$oneof>::$variant(Codec::read(message)?))
                    })*
                    _ => return Err(format!("{edn} is no operation of a transaction")),
                };
                Ok(Self { $field })
            }
        }
    };
}

operations!(
    pb::RequestOp,
    request,
    pb::request_op::Request {
        RequestRange: "range",
        RequestPut: "put",
        RequestDeleteRange: "delete",
        RequestTxn: "txn"
    }
);
operations!(
    pb::ResponseOp,
    response,
    pb::response_op::Response {
        ResponseRange: "range",
        ResponsePut: "put",
        ResponseDeleteRange: "delete",
        ResponseTxn: "txn"
    }
);

/// The operand of a comparison is a map with one entry, like `{:version 3}`.
impl Codec for TargetUnion {
    fn write(&self) -> Edn {
        let entry = match self {
            Self::Version(version) => ("version", version.write()),
            Self::CreateRevision(revision) => ("create", revision.write()),
            Self::ModRevision(revision) => ("mod", revision.write()),
            Self::Lease(lease) => ("lease", lease.write()),
            Self::Value(value) => ("value", value.write()),
        };
        Edn::map([entry])
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        let invalid = || format!("{edn} cannot be compared");
        let Edn::Map(map) = edn else { return Err(invalid()) };
        let (target, operand) = map.first_key_value().ok_or_else(invalid)?;

        match target.name() {
            Some("version") => Codec::read(operand).map(Self::Version),
            Some("create") => Codec::read(operand).map(Self::CreateRevision),
            Some("mod") => Codec::read(operand).map(Self::ModRevision),
            Some("lease") => Codec::read(operand).map(Self::Lease),
            Some("value") => Codec::read(operand).map(Self::Value),
            _ => Err(invalid()),
        }
    }
}
