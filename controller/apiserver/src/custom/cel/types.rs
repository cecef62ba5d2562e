//! The types of expressions, as far as they can be told without values, and the signatures of functions.

use super::kubernetes::FORMATS;
use super::value::unescaped;
use crate::limits::BODY_BYTES_MAX;
use mechi_model::json::Json;
use mechi_model::objects::schema::Schema;
use serde_json::Value;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::LazyLock;

/// What limits a value whose schema does not.
pub(crate) const BODY_BYTES: u64 = BODY_BYTES_MAX as u64;

/// The types that an expression can name.
const NAMES: [&str; 15] = [
    "bool",
    "bytes",
    "double",
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
    "int",
    "list",
    "map",
    "net.CIDR",
    "net.IP",
    "null_type",
    "optional_type",
    "string",
    "type",
    "uint",
];

/// The types of a function's arguments, each with its alternatives, and of its result.
pub(super) type Signature = (Vec<&'static str>, &'static str);

static SIGNATURES: LazyLock<HashMap<String, Vec<Signature>>> = LazyLock::new(|| {
    let mut all: HashMap<_, _> = FORMATS.map(|name| (format!("format.{name}"), vec![(vec![], "format")])).into();
    let lines = include_str!("signatures.txt").lines().filter(|line| !line.starts_with('#'));
    for (call, result) in lines.filter_map(|line| line.split_once(" : ")) {
        let mut words = call.split(' ');
        for name in words.next().unwrap_or_default().split(',') {
            all.entry(name.to_owned()).or_default().push((words.clone().collect(), result));
        }
    }
    all
});

pub(super) fn signatures(function: &str) -> &'static [Signature] {
    SIGNATURES.get(function).map_or(&[], Vec::as_slice)
}

pub(super) fn is_function(name: &str) -> bool {
    SIGNATURES.contains_key(name)
}

pub(super) fn name(text: &str) -> Option<&'static str> {
    NAMES.into_iter().find(|name| *name == text)
}

/// Whether a text with a dot is the name of a type, or its beginning.
pub(super) fn is_qualifier(text: &str) -> bool {
    text == "google.protobuf" || name(text).is_some()
}

/// A type. It is `dyn` wherever the check cannot tell.
#[derive(Clone)]
pub(crate) struct Type<'a> {
    /// As in `signatures.txt`, or `object`.
    pub(crate) name: &'static str,
    /// The most items or bytes that its schema allows; 0 if the value is computed.
    pub(super) size: u64,
    /// The type of a list's items, a map's values, or an optional's value.
    inner: Option<Rc<Type<'a>>>,
    schema: Option<Schema<'a>>,
    /// Whether it is the result of a call or a part of one, whose size is not estimated.
    is_computed: bool,
}

impl<'a> Type<'a> {
    pub(super) fn named(name: &'static str) -> Self {
        Self { name, size: 0, inner: None, schema: None, is_computed: false }
    }

    /// A container. One within another forgets its content, which bounds the depth of a type.
    pub(crate) fn around(name: &'static str, mut inner: Self) -> Self {
        inner.inner = inner.inner.filter(|content| content.inner.is_none());
        Self { inner: Some(Rc::new(inner)), ..Self::named(name) }
    }

    pub(crate) fn of(schema: Schema<'a>) -> Self {
        let most = |keyword, overhead: u64, part: Schema<'_>| {
            schema.get(keyword).as_u64().unwrap_or_else(|| (BODY_BYTES - 2) / (size_min(part) + overhead))
        };
        let (length, values) = (schema.get("maxLength").as_u64(), schema.get("additionalProperties"));
        let longest = || schema.get("enum").texts("").iter().map(|text| text.len() as u64).max();
        let (name, size) = match (schema.text("type"), schema.text("format")) {
            _ if schema.get("x-kubernetes-int-or-string") == true => ("dyn", 0),
            ("string", "byte") => ("bytes", length.unwrap_or(BODY_BYTES - 2)),
            ("string", "duration") => ("duration", 1),
            ("string", "date" | "date-time") => ("timestamp", 1),
            // A letter has up to four bytes.
            ("string", _) => ("string", length.map(|n| n.saturating_mul(4)).or_else(longest).unwrap_or(BODY_BYTES - 2)),
            ("array", _) => ("list", most("maxItems", 1, schema.item())),
            ("object", _) if values.is_object() => ("map", most("maxProperties", 6, Schema::new(values))),
            ("object", _) => ("object", 0),
            ("boolean", _) => ("bool", 0),
            ("integer", _) => ("int", 0),
            ("number", _) => ("double", 0),
            _ => ("dyn", 0),
        };
        Self { name, size, inner: None, schema: Some(schema), is_computed: false }
    }

    pub(super) fn computed(self) -> Self {
        Self { size: 0, is_computed: true, ..self }
    }

    fn part(&self, part: Self) -> Self {
        if self.is_computed { part.computed() } else { part }
    }

    pub(super) fn inner(&self) -> Self {
        self.part(match (&self.inner, self.schema, self.name) {
            (Some(inner), ..) => Self::clone(inner),
            (None, Some(schema), "list") => Self::of(schema.item()),
            (None, Some(schema), "map") => Self::of(Schema::new(schema.get("additionalProperties"))),
            _ => Self::named("dyn"),
        })
    }

    /// The type of a map's keys or a list's indexes.
    pub(super) fn key(&self) -> Self {
        Self::named(match self.name {
            "list" => "int",
            "map" if self.schema.is_some() => "string",
            _ => "dyn",
        })
    }

    /// The type of an object's field; `None` if it has none of this name.
    pub(super) fn field(&self, name: &str) -> Option<Self> {
        let Some(schema) = self.schema else {
            return matches!(name, "name" | "generateName").then(|| Self::named("string"));
        };
        let declared = schema.get("properties").get(unescaped(name));
        match (schema.get("x-kubernetes-embedded-resource") == true, name) {
            (true, "apiVersion" | "kind") => Some(Self::named("string")),
            // Of the metadata, a rule sees only the name and its prefix, unless the schema declares more.
            (true, "metadata") if declared.is_some_and(|it| it.entries("properties").count() > 2) => {
                Some(Self::named("dyn"))
            }
            (true, "metadata") => Some(Self::named("object")),
            _ => declared.map(|declared| self.part(Self::of(Schema::new(declared)))),
        }
    }

    /// Whether a value might have both types.
    pub(super) fn may_be(&self, other: &Self) -> bool {
        let is_open = |name| matches!(name, "dyn" | "null_type");
        self.name == other.name || is_open(self.name) || is_open(other.name)
    }
}

/// The bytes of the smallest value of a schema, as Kubernetes counts them.
pub(crate) fn size_min(schema: Schema<'_>) -> u64 {
    match (schema.text("type"), schema.text("format")) {
        ("boolean", _) => 4,
        ("string", "duration") => 3,
        ("string", "date") => 12,
        ("string", "date-time") => 21,
        ("string" | "array", _) => 2,
        ("object", _) => {
            let mut required = schema.get("required").texts("");
            required.sort_unstable();
            required.dedup();
            let field = |name: &str| {
                let field: &Value = schema.get("properties").get(name).filter(|field| !field.has("default"))?;
                Some(name.len() as u64 + size_min(Schema::new(field)) + 4)
            };
            2 + required.into_iter().filter_map(field).sum::<u64>()
        }
        _ => 1,
    }
}
