//! Values of CEL. A copy shares its content, and a container knows its weight, so work can be paid for in advance.

use super::Result;
use super::kubernetes::Extension;
use crate::custom::budget::Budget;
use crate::custom::formats;
use crate::limits::RULE_DEPTH_MAX;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, FixedOffset, NaiveTime, TimeDelta};
use mechi_model::objects::schema::Schema;
use serde_json::Value as Json;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Deref;
use std::sync::Arc;

/// Words of CEL that a rule may write as `__word__` to name a field.
const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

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
    Position,
    Itself,
    Keys(Arc<[Key]>),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Bool(bool),
    Int(i64),
    Uint(u64),
    String(Arc<str>),
}

/// The content of a container.
pub(crate) struct Weighed<T> {
    content: T,
    weight: usize,
    depth: usize,
}

impl<T> Deref for Weighed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.content
    }
}

/// `measure` is the weight and the depth of all parts.
fn weighed<T>((weight, depth): (usize, usize), content: T) -> Result<Arc<Weighed<T>>> {
    if depth >= RULE_DEPTH_MAX {
        return Err(format!("a value has more than {RULE_DEPTH_MAX} levels"));
    }
    Ok(Arc::new(Weighed { content, weight: weight.saturating_add(2), depth: depth + 1 }))
}

fn add((weight, depth): (usize, usize), (more, other): (usize, usize)) -> (usize, usize) {
    (weight.saturating_add(more), depth.max(other))
}

impl Value {
    pub(super) fn list(items: Vec<Self>) -> Result<Self> {
        Self::list_with(Identity::Position, items)
    }

    pub(super) fn list_with(identity: Identity, items: Vec<Self>) -> Result<Self> {
        Ok(Self::List(weighed(items.iter().map(Self::measure).fold((0, 0), add), items)?, identity))
    }

    pub(super) fn map(entries: BTreeMap<Key, Self>) -> Result<Self> {
        let parts = entries.iter().map(|(key, value)| add(Self::from(key).measure(), value.measure()));
        Ok(Self::Map(weighed(parts.fold((0, 0), add), entries)?))
    }

    pub(crate) fn optional(value: Option<Self>) -> Result<Self> {
        Ok(Self::Optional(weighed(value.as_ref().map_or((0, 0), Self::measure), value)?))
    }

    /// Gives a value the type that its schema has in CEL.
    pub(crate) fn of(schema: Schema<'_>, json: &Json, budget: &mut Budget) -> Result<Self> {
        budget.spend_bytes(json.as_str().map_or(0, str::len))?;
        match json {
            Json::Null => Ok(Self::Null),
            Json::Bool(value) => Ok(Self::Bool(*value)),
            Json::Number(number) => Ok(match (schema.text("type"), number.as_i64(), number.as_f64().unwrap_or(0.0)) {
                ("number", _, number) => Self::Double(number),
                (_, Some(whole), _) => Self::Int(whole),
                ("integer", None, number) => Self::Int(number as i64),
                (_, None, number) => Self::Double(number),
            }),
            Json::String(text) => Ok(Self::formatted(schema.text("format"), text).unwrap_or_else(|| (&**text).into())),
            Json::Array(items) => {
                let keys = schema.get("x-kubernetes-list-map-keys").as_array().map_or(&[][..], Vec::as_slice);
                budget.spend(keys.iter().filter_map(Json::as_str).map(|key| 1 + key.len() as u64 / 10).sum())?;
                let key = |name| Key::String(escaped(name).into());
                let identity = match schema.text("x-kubernetes-list-type") {
                    "set" => Identity::Itself,
                    "map" => Identity::Keys(keys.iter().filter_map(Json::as_str).map(key).collect()),
                    _ => Identity::Position,
                };
                let schema = schema.item();
                Self::list_with(
                    identity,
                    items.iter().map(|item| Self::of(schema, item, budget)).collect::<Result<_>>()?,
                )
            }
            Json::Object(fields) => {
                let mut entries = BTreeMap::new();
                for (name, json) in fields {
                    budget.spend_bytes(name.len())?;
                    let key = match schema.get("properties").get(name) {
                        Some(_) if json.is_null() => continue,
                        Some(_) => escaped(name).into(),
                        None => (&**name).into(),
                    };
                    entries.insert(Key::String(key), Self::of(schema.field_or_any(name), json, budget)?);
                }
                Self::map(entries)
            }
        }
    }

    fn formatted(format: &str, text: &str) -> Option<Self> {
        Some(match format {
            "byte" => Self::Bytes(BASE64_STANDARD.decode(text).ok()?.into()),
            "date" => Self::Timestamp(formats::date(text)?.and_time(NaiveTime::MIN).and_utc().fixed_offset()),
            "date-time" => Self::Timestamp(DateTime::parse_from_rfc3339(text).ok()?),
            "duration" => Self::Duration(TimeDelta::nanoseconds(formats::duration(text)?)),
            _ => return None,
        })
    }

    fn measure(&self) -> (usize, usize) {
        match self {
            Self::String(text) => (2 + text.len(), 0),
            Self::Bytes(bytes) => (2 + bytes.len(), 0),
            Self::List(items, _) => (items.weight, items.depth),
            Self::Map(entries) => (entries.weight, entries.depth),
            Self::Optional(value) => (value.weight, value.depth),
            Self::Extension(value) => (2 + value.bytes(), 0),
            _ => (2, 0),
        }
    }

    /// About its bytes as JSON, with shared parts counted each time.
    pub(super) fn weight(&self) -> usize {
        self.measure().0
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

    pub(super) fn key(&self) -> Result<Key> {
        Ok(match self {
            Self::Bool(value) => Key::Bool(*value),
            Self::Int(value) => Key::Int(*value),
            Self::Uint(value) => i64::try_from(*value).map_or(Key::Uint(*value), Key::Int),
            Self::String(text) => Key::String(text.clone()),
            other => return Err(format!("unsupported key type: {}", other.type_name())),
        })
    }

    /// The order of two numbers, or of two other values of one ordered type.
    pub(super) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Int(one), Self::Int(other)) => one.partial_cmp(other),
            (Self::Uint(one), Self::Uint(other)) => one.partial_cmp(other),
            (Self::Int(one), Self::Uint(other)) => i128::from(*one).partial_cmp(&i128::from(*other)),
            (Self::Uint(one), Self::Int(other)) => i128::from(*one).partial_cmp(&i128::from(*other)),
            (Self::String(one), Self::String(other)) => one.partial_cmp(other),
            (Self::Bool(one), Self::Bool(other)) => one.partial_cmp(other),
            (Self::Bytes(one), Self::Bytes(other)) => one.partial_cmp(other),
            (Self::Duration(one), Self::Duration(other)) => one.partial_cmp(other),
            (Self::Timestamp(one), Self::Timestamp(other)) => one.partial_cmp(other),
            _ => self.number()?.partial_cmp(&other.number()?),
        }
    }

    fn number(&self) -> Option<f64> {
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
        self.equals_paid(other, budget)
    }

    fn equals_paid(&self, other: &Self, budget: &mut Budget) -> Result<bool> {
        let pairs: Vec<(&Self, &Self)> = match (self, other) {
            (Self::List(one, _), Self::List(other, _)) if one.len() != other.len() => return Ok(false),
            (Self::List(one, Identity::Position), Self::List(other, _)) => one.iter().zip(other.iter()).collect(),
            (Self::List(one, _), Self::List(other, _)) => {
                budget.spend_bytes(one.weight.saturating_add(other.weight))?;
                let mut both = [one, other].map(|items| items.iter().collect::<Vec<_>>());
                both.iter_mut().for_each(|items| items.sort_by_cached_key(|item| item.fingerprint()));
                let [one, other] = both;
                one.into_iter().zip(other).collect()
            }
            (Self::Map(one), Self::Map(other)) if one.keys().eq(other.keys()) => {
                one.values().zip(other.values()).collect()
            }
            (Self::Optional(one), Self::Optional(other)) if one.is_some() == other.is_some() => {
                one.iter().zip(other.iter()).collect()
            }
            (Self::Null, Self::Null) => return Ok(true),
            (Self::Type(one), Self::Type(other)) => return Ok(one == other),
            (Self::Extension(one), Self::Extension(other)) => return Ok(one == other),
            _ => return Ok(self.compare(other) == Some(Ordering::Equal)),
        };
        for (one, other) in pairs {
            if !one.equals_paid(other, budget)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A hash that equal values share.
    pub(super) fn fingerprint(&self) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        match self {
            Self::Bool(value) => hasher.hash_one(value),
            Self::String(text) => hasher.hash_one(text),
            Self::Bytes(bytes) => hasher.hash_one(bytes),
            Self::Duration(duration) => hasher.hash_one(duration),
            Self::Timestamp(time) => hasher.hash_one(time),
            Self::List(items, _) => hasher.hash_one(items.iter().map(Self::fingerprint).fold(0, u64::wrapping_add)),
            Self::Map(entries) => entries
                .iter()
                .map(|(key, value)| hasher.hash_one((key, value.fingerprint())))
                .fold(0, u64::wrapping_add),
            // Adding zero makes a negative zero positive.
            other => hasher.hash_one(other.number().map(|number| (number + 0.0).to_bits())),
        }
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

/// The name by which a rule refers to a field.
fn escaped(name: &str) -> String {
    if !name.contains(['_', '.', '-', '/']) {
        return name.to_owned();
    }
    name.replace("__", "__underscores__").replace('.', "__dot__").replace('-', "__dash__").replace('/', "__slash__")
}

/// The key of a field that a rule names: a reserved word may stand with or without its underscores.
pub(super) fn field_key(name: &str) -> &str {
    let word = name.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    word.filter(|word| RESERVED.contains(word)).unwrap_or(name)
}

/// The name in the schema of a field that a rule names.
pub(super) fn unescaped(name: &str) -> String {
    let (mut rest, mut plain) = (field_key(name), String::new());
    while let Some(letter) = rest.chars().next() {
        let escapes = [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];
        let same = &rest[..letter.len_utf8()];
        let (from, to) = escapes.into_iter().find(|(from, _)| rest.starts_with(from)).unwrap_or((same, same));
        plain.push_str(to);
        rest = &rest[from.len()..];
    }
    plain
}
