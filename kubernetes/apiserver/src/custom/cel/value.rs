//! The values of CEL.
//!
//! A short rule can build a huge value, for example by repeatedly putting two copies of a list into a new list. Copying
//! such a value is cheap, because copies share their content, but comparing it is not. So each container records its
//! *weight*: its approximate size as JSON, with a shared part counted wherever it occurs. An operation is charged
//! according to the weight before it starts.
//!
//! Invariant: no value is nested more than [`RULE_DEPTH_MAX`] levels deep, so functions may recurse over values.

use super::Result;
use super::field_names::escaped;
use crate::custom::budget::Budget;
use crate::custom::formats;
use crate::limits::RULE_DEPTH_MAX;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, FixedOffset, NaiveTime, TimeDelta};
use ipnet::IpNet;
use mechi_model::rules::schema::Schema;
use semver::Version;
use serde_json::Value as Json;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

/// The weight that every value has in addition to its content, like the quotes or brackets in JSON.
const BASE_WEIGHT: usize = 2;

/// A value. Its clones share their content.
#[derive(Clone)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
    Duration(TimeDelta),
    Timestamp(DateTime<FixedOffset>),
    List(Arc<Weighed<Vec<Value>>>, Identity),
    Map(Arc<Weighed<BTreeMap<Key, Value>>>),
    Optional(Arc<Weighed<Option<Value>>>),
    Type(&'static str),
    Extension(Extension),
}

/// What identifies an item of a list: its `x-kubernetes-list-type`.
#[derive(Clone)]
pub(crate) enum Identity {
    /// The type `atomic`, and any list that has no type.
    Position,
    /// The type `set`.
    Itself,
    /// The type `map`, with the fields that identify an item.
    Keys(Arc<[Key]>),
}

/// The key of a map.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Bool(bool),
    Int(i64),
    Uint(u64),
    String(Arc<str>),
}

/// A value of a type that Kubernetes adds to CEL.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Extension {
    Ip(IpAddr),
    Cidr(IpNet),
    /// An amount in billionths. Its arithmetic saturates.
    Quantity(i128),
    /// A valid URL.
    Url(Arc<str>),
    /// A version without its build metadata.
    Semver(Arc<Version>),
    /// The name of a format of strings.
    Format(&'static str),
}

impl Extension {
    fn type_name(&self) -> &'static str {
        match self {
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
        }
    }

    /// The length of the value's variable-sized text; 0 for types of fixed size.
    fn text_bytes(&self) -> usize {
        match self {
            Self::Url(text) => text.len(),
            Self::Semver(version) => version.pre.len(),
            _ => 0,
        }
    }
}

/// The weight of a value, and how many levels of containers it has.
#[derive(Clone, Copy, Default)]
struct Size {
    weight: usize,
    depth: usize,
}

impl Size {
    fn scalar(content_bytes: usize) -> Self {
        Self { weight: BASE_WEIGHT + content_bytes, depth: 0 }
    }

    /// The combined size of two elements of the same container.
    fn plus(self, other: Self) -> Self {
        Self { weight: self.weight.saturating_add(other.weight), depth: self.depth.max(other.depth) }
    }
}

/// The content of a container, with its size.
pub(crate) struct Weighed<T> {
    content: T,
    size: Size,
}

impl<T> Weighed<T> {
    /// Wraps the content of a container. `parts` is the combined size of its elements. Fails if it is nested too
    /// deeply.
    fn shared(content: T, parts: Size) -> Result<Arc<Self>> {
        if parts.depth >= RULE_DEPTH_MAX {
            return Err(format!("a value has more than {RULE_DEPTH_MAX} levels"));
        }

        let size = Size { weight: parts.weight.saturating_add(BASE_WEIGHT), depth: parts.depth + 1 };
        Ok(Arc::new(Self { content, size }))
    }
}

impl<T> Deref for Weighed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.content
    }
}

impl Value {
    pub(super) fn list(items: Vec<Self>) -> Result<Self> {
        Self::list_with(Identity::Position, items)
    }

    pub(super) fn list_with(identity: Identity, items: Vec<Self>) -> Result<Self> {
        let parts = items.iter().map(Self::size).fold(Size::default(), Size::plus);
        Ok(Self::List(Weighed::shared(items, parts)?, identity))
    }

    pub(super) fn map(entries: BTreeMap<Key, Self>) -> Result<Self> {
        let mut parts = Size::default();
        for (key, value) in &entries {
            parts = parts.plus(Self::from(key).size()).plus(value.size());
        }
        Ok(Self::Map(Weighed::shared(entries, parts)?))
    }

    pub(crate) fn optional(value: Option<Self>) -> Result<Self> {
        let parts = value.as_ref().map(Self::size).unwrap_or_default();
        Ok(Self::Optional(Weighed::shared(value, parts)?))
    }

    /// Converts JSON to the type that its schema has in CEL.
    pub(crate) fn of(schema: Schema<'_>, json: &Json, budget: &mut Budget) -> Result<Self> {
        budget.spend_bytes(json.as_str().map_or(0, str::len))?;

        match json {
            Json::Null => Ok(Self::Null),
            Json::Bool(value) => Ok(Self::Bool(*value)),
            Json::Number(number) => Ok(Self::from_number(schema.text("type"), number)),
            Json::String(text) => {
                Ok(Self::from_formatted(schema.text("format"), text).unwrap_or_else(|| text.as_str().into()))
            }
            Json::Array(items) => Self::from_array(schema, items, budget),
            Json::Object(fields) => Self::from_object(schema, fields, budget),
        }
    }

    fn from_number(schema_type: &str, number: &serde_json::Number) -> Self {
        let double = number.as_f64().unwrap_or(0.0);
        match (schema_type, number.as_i64()) {
            ("number", _) => Self::Double(double),
            (_, Some(whole)) => Self::Int(whole),
            ("integer", None) => Self::Int(double as i64),
            (_, None) => Self::Double(double),
        }
    }

    /// Parses a string whose format maps to another CEL type, such as a timestamp. Returns `None` for other formats,
    /// and for a malformed text.
    fn from_formatted(format: &str, text: &str) -> Option<Self> {
        let value = match format {
            "byte" => Self::Bytes(BASE64_STANDARD.decode(text).ok()?.into()),
            "date" => Self::Timestamp(formats::date(text)?.and_time(NaiveTime::MIN).and_utc().fixed_offset()),
            "date-time" => Self::Timestamp(DateTime::parse_from_rfc3339(text).ok()?),
            "duration" => Self::Duration(TimeDelta::nanoseconds(formats::duration(text)?)),
            _ => return None,
        };
        Some(value)
    }

    fn from_array(schema: Schema<'_>, items: &[Json], budget: &mut Budget) -> Result<Self> {
        let map_keys = schema.get("x-kubernetes-list-map-keys").as_array();
        let key_names = map_keys.into_iter().flatten().filter_map(Json::as_str);
        budget.spend(key_names.clone().map(|name| 1 + name.len() as u64 / 10).sum())?;

        let identity = match schema.text("x-kubernetes-list-type") {
            "set" => Identity::Itself,
            "map" => Identity::Keys(key_names.map(|name| Key::String(escaped(name).into())).collect()),
            _ => Identity::Position,
        };

        let item_schema = schema.item();
        let values = items.iter().map(|item| Self::of(item_schema, item, budget)).collect::<Result<_>>()?;
        Self::list_with(identity, values)
    }

    fn from_object(schema: Schema<'_>, fields: &serde_json::Map<String, Json>, budget: &mut Budget) -> Result<Self> {
        let mut entries = BTreeMap::new();
        for (name, field) in fields {
            budget.spend_bytes(name.len())?;

            // A field declared in `properties` is escaped, and counts as absent if it is null. Any other name is a map
            // key, and is kept unchanged.
            let is_declared = schema.get("properties").get(name).is_some();
            if is_declared && field.is_null() {
                continue;
            }
            let key: Arc<str> = if is_declared { escaped(name).into() } else { name.as_str().into() };

            entries.insert(Key::String(key), Self::of(schema.field_or_any(name), field, budget)?);
        }
        Self::map(entries)
    }

    fn size(&self) -> Size {
        match self {
            Self::String(text) => Size::scalar(text.len()),
            Self::Bytes(bytes) => Size::scalar(bytes.len()),
            Self::List(items, _) => items.size,
            Self::Map(entries) => entries.size,
            Self::Optional(value) => value.size,
            Self::Extension(value) => Size::scalar(value.text_bytes()),
            _ => Size::scalar(0),
        }
    }

    /// Returns the value's approximate size as JSON, with a shared part counted wherever it occurs.
    pub(super) fn weight(&self) -> usize {
        self.size().weight
    }

    /// Returns the text of a string, and `None` for any other value.
    pub(super) fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(..) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Extension(value) => value.type_name(),
        }
    }

    /// Converts the value to the key of a map. An `int` and a `uint` that are equal become the same key.
    pub(super) fn key(&self) -> Result<Key> {
        Ok(match self {
            Self::Bool(value) => Key::Bool(*value),
            Self::Int(value) => Key::Int(*value),
            Self::Uint(value) => i64::try_from(*value).map_or(Key::Uint(*value), Key::Int),
            Self::String(text) => Key::String(text.clone()),
            other => return Err(format!("unsupported key type: {}", other.type_name())),
        })
    }

    /// Orders two numbers, or two other values of one ordered type. Returns `None` for any other pair.
    pub(super) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Int(left), Self::Int(right)) => left.partial_cmp(right),
            (Self::Uint(left), Self::Uint(right)) => left.partial_cmp(right),
            (Self::Int(left), Self::Uint(right)) => i128::from(*left).partial_cmp(&i128::from(*right)),
            (Self::Uint(left), Self::Int(right)) => i128::from(*left).partial_cmp(&i128::from(*right)),
            (Self::String(left), Self::String(right)) => left.partial_cmp(right),
            (Self::Bool(left), Self::Bool(right)) => left.partial_cmp(right),
            (Self::Bytes(left), Self::Bytes(right)) => left.partial_cmp(right),
            (Self::Duration(left), Self::Duration(right)) => left.partial_cmp(right),
            (Self::Timestamp(left), Self::Timestamp(right)) => left.partial_cmp(right),
            _ => self.as_double()?.partial_cmp(&other.as_double()?),
        }
    }

    fn as_double(&self) -> Option<f64> {
        match *self {
            Self::Int(number) => Some(number as f64),
            Self::Uint(number) => Some(number as f64),
            Self::Double(number) => Some(number),
            _ => None,
        }
    }

    /// Whether two values are equal. In a list of the type `set` or `map`, order does not matter.
    pub(super) fn equals(&self, other: &Self, budget: &mut Budget) -> Result<bool> {
        budget.spend_bytes(self.weight().min(other.weight()))?;
        self.equals_prepaid(other, budget)
    }

    /// Compares two values, after the caller has paid for reading the smaller one.
    fn equals_prepaid(&self, other: &Self, budget: &mut Budget) -> Result<bool> {
        match (self, other) {
            (Self::List(left, _), Self::List(right, _)) if left.len() != right.len() => Ok(false),
            (Self::List(left, Identity::Position), Self::List(right, _)) => {
                are_all_equal(left.iter().zip(right.iter()), budget)
            }
            (Self::List(left, _), Self::List(right, _)) => {
                budget.spend_bytes(self.weight().saturating_add(other.weight()))?;
                are_all_equal(sorted_by_fingerprint(left).into_iter().zip(sorted_by_fingerprint(right)), budget)
            }
            (Self::Map(left), Self::Map(right)) if left.keys().eq(right.keys()) => {
                are_all_equal(left.values().zip(right.values()), budget)
            }
            (Self::Optional(left), Self::Optional(right)) if left.is_some() == right.is_some() => {
                are_all_equal(left.iter().zip(right.iter()), budget)
            }
            (Self::Null, Self::Null) => Ok(true),
            (Self::Type(left), Self::Type(right)) => Ok(left == right),
            (Self::Extension(left), Self::Extension(right)) => Ok(left == right),
            _ => Ok(self.compare(other) == Some(Ordering::Equal)),
        }
    }

    /// Returns a hash that is the same for equal values. A list's hash does not depend on the order of its items.
    pub(super) fn fingerprint(&self) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        match self {
            Self::Bool(value) => hasher.hash_one(value),
            Self::String(text) => hasher.hash_one(text),
            Self::Bytes(bytes) => hasher.hash_one(bytes),
            Self::Duration(duration) => hasher.hash_one(duration),
            Self::Timestamp(time) => hasher.hash_one(time),
            Self::List(items, _) => hasher.hash_one(items.iter().map(Self::fingerprint).fold(0, u64::wrapping_add)),
            Self::Map(entries) => {
                let hashes = entries.iter().map(|(key, value)| hasher.hash_one((key, value.fingerprint())));
                hashes.fold(0, u64::wrapping_add)
            }
            // Numbers of different types can be equal, so all are hashed as doubles. Adding zero turns -0.0 into 0.0.
            other => hasher.hash_one(other.as_double().map(|number| (number + 0.0).to_bits())),
        }
    }
}

fn are_all_equal<'a>(pairs: impl Iterator<Item = (&'a Value, &'a Value)>, budget: &mut Budget) -> Result<bool> {
    for (left, right) in pairs {
        if !left.equals_prepaid(right, budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Orders items by their fingerprints, so that the equal items of two unordered lists line up.
fn sorted_by_fingerprint(items: &[Value]) -> Vec<&Value> {
    let mut sorted: Vec<&Value> = items.iter().collect();
    sorted.sort_by_cached_key(|item| item.fingerprint());
    sorted
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::String(text.into())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

impl From<&Key> for Value {
    fn from(key: &Key) -> Self {
        match key {
            Key::Bool(value) => Self::Bool(*value),
            Key::Int(value) => Self::Int(*value),
            Key::Uint(value) => Self::Uint(*value),
            Key::String(text) => Self::String(text.clone()),
        }
    }
}
