//! etcd's messages as EDN maps. Fields with their default value are omitted; of a header, only the revision is kept.

use crate::edn::Edn;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::compare::TargetUnion;

/// A value that can be written to a history and read back.
pub trait Codec: Sized {
    /// Writes it.
    fn write(&self) -> Edn;

    /// Reads it.
    fn read(edn: &Edn) -> Result<Self, String>;
}

macro_rules! scalars {
    ($($type:ty, $wanted:literal, $write:expr, $read:expr;)*) => {$(
        impl Codec for $type {
            fn write(&self) -> Edn {
                $write(self.clone())
            }

            fn read(edn: &Edn) -> Result<Self, String> {
                $read(edn).ok_or_else(|| format!("is {edn}, wanted {}", $wanted))
            }
        }
    )*};
}

scalars! {
    i64, "an integer", Edn::from, Edn::int;
    i32, "an integer of 32 bits", |int| i64::from(int).write(), |edn: &Edn| edn.int()?.try_into().ok();
    bool, "true or false", Edn::Bool, |edn| [false, true].into_iter().find(|flag| &flag.write() == edn);
    String, "a text", Edn::Str, |edn: &Edn| edn.name().map(str::to_owned);
    pb::ResponseHeader, "an integer", |it: Self| it.revision.write(), |edn: &Edn| super::store::header(edn.int()?);
}

/// Text if it is UTF-8, otherwise `{:hex "..."}`.
impl Codec for Bytes {
    fn write(&self) -> Edn {
        match std::str::from_utf8(self) {
            Ok(text) => Edn::text(text),
            Err(_) => Edn::map([("hex", Edn::Str(self.iter().map(|byte| format!("{byte:02x}")).collect()))]),
        }
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        if let Edn::Str(text) = edn {
            return Ok(Bytes::copy_from_slice(text.as_bytes()));
        }
        let hex = edn.get("hex").name().filter(|hex| hex.is_ascii() && hex.len() % 2 == 0);
        let bytes = hex.and_then(|hex| {
            (0..hex.len())
                .step_by(2)
                .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).ok())
                .collect::<Option<Vec<u8>>>()
        });
        bytes.map(Bytes::from).ok_or_else(|| format!("{edn} is neither a text nor {{:hex \"...\"}}"))
    }
}

impl<T: Codec> Codec for Option<T> {
    fn write(&self) -> Edn {
        self.as_ref().map_or(Edn::Nil, T::write)
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        (*edn != Edn::Nil).then(|| T::read(edn)).transpose()
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn write(&self) -> Edn {
        Edn::Vector(self.iter().map(T::write).collect())
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        edn.items().ok_or_else(|| format!("is {edn}, wanted a vector"))?.iter().map(T::read).collect()
    }
}

fn is_default(edn: &Edn) -> bool {
    [Edn::Nil, Edn::from(0_i64), Edn::Bool(false), Edn::text(""), Edn::Vector(Vec::new())].contains(edn)
}

fn field<T: Codec + Default>(map: &Edn, name: &str) -> Result<T, String> {
    Ok(Option::read(map.get(name)).map_err(|why| format!(":{name} {why}"))?.unwrap_or_default())
}

/// Maps the fields of each message to keys.
macro_rules! messages {
    ($($type:ty { $($field:ident: $key:literal),* })*) => {$(
        impl Codec for $type {
            fn write(&self) -> Edn {
                let fields = [$((Edn::keyword($key), self.$field.write())),*];
                Edn::Map(fields.into_iter().filter(|(_, value)| !is_default(value)).collect())
            }

            fn read(edn: &Edn) -> Result<Self, String> {
                Ok(Self { $($field: field(edn, $key)?),* })
            }
        }
    )*};
}

messages! {
    KeyValue { key: "key", value: "value", create_revision: "create", mod_revision: "mod", version: "version", lease: "lease" }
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

/// An operation of a transaction is `[:put {...}]`, or nil.
macro_rules! operations {
    ($type:ty, $field:ident, $oneof:ty { $($variant:ident: $name:literal),* }) => {
        impl Codec for $type {
            fn write(&self) -> Edn {
                type Oneof = $oneof;
                match &self.$field {
                    None => Edn::Nil,
                    $(Some(Oneof::$variant(it)) => Edn::Vector(vec![Edn::keyword($name), it.write()]),)*
                }
            }

            fn read(edn: &Edn) -> Result<Self, String> {
                let $field = match edn.items() {
                    None if *edn == Edn::Nil => None,
                    $(Some([f, it]) if f.name() == Some($name) => Some(<$oneof>::$variant(Codec::read(it)?)),)*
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

impl Codec for TargetUnion {
    fn write(&self) -> Edn {
        Edn::map([match self {
            Self::Version(it) => ("version", it.write()),
            Self::CreateRevision(it) => ("create", it.write()),
            Self::ModRevision(it) => ("mod", it.write()),
            Self::Lease(it) => ("lease", it.write()),
            Self::Value(it) => ("value", it.write()),
        }])
    }

    fn read(edn: &Edn) -> Result<Self, String> {
        let first = if let Edn::Map(map) = edn { map.iter().next() } else { None };
        match first.map(|(name, value)| (name.name(), value)) {
            Some((Some("version"), it)) => Codec::read(it).map(Self::Version),
            Some((Some("create"), it)) => Codec::read(it).map(Self::CreateRevision),
            Some((Some("mod"), it)) => Codec::read(it).map(Self::ModRevision),
            Some((Some("lease"), it)) => Codec::read(it).map(Self::Lease),
            Some((Some("value"), it)) => Codec::read(it).map(Self::Value),
            _ => Err(format!("{edn} cannot be compared")),
        }
    }
}
