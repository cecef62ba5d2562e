//! The schemas of all kinds, in OpenAPI's form.
//!
//! A custom resource brings its schema in its CRD, and `builtin` makes schemas of the same form for Kubernetes' own
//! kinds. So one mechanism, `decode`, prunes and completes all objects. `growth` bounds what defaults may add.

pub mod builtin;
pub mod decode;
pub mod growth;

use crate::limits::PATH_NAME_BYTES_MAX;
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

/// Marks a value whose fields are kept, whatever they are.
pub const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

static ANY: LazyLock<Value> = LazyLock::new(|| json!({PRESERVE: true}));
static TEXT: LazyLock<Value> = LazyLock::new(|| json!({"type": "string"}));

/// The schema of a value.
#[derive(Clone, Copy, Debug)]
pub struct Schema<'a> {
    /// The schema's own keywords, which take precedence.
    own: &'a Value,
    /// The keywords of the built-in type that `$ref` names; null without one.
    target: &'a Value,
}

impl<'a> Schema<'a> {
    pub fn new(own: &'a Value) -> Self {
        let target = own["$ref"].as_str().and_then(builtin::message);
        Self { own, target: target.unwrap_or(&Value::Null) }
    }

    /// The value of a keyword.
    pub fn get(self, keyword: &str) -> &'a Value {
        self.own.get(keyword).unwrap_or_else(|| &self.target[keyword])
    }

    /// The value of a keyword as a string. Empty if it is missing or not a string.
    pub fn text(self, keyword: &str) -> &'a str {
        self.get(keyword).as_str().unwrap_or_default()
    }

    /// The schema of an object's field or a map's value; `None` if the field is unknown.
    pub fn field(self, name: &str) -> Option<Self> {
        if self.get("x-kubernetes-embedded-resource") == true {
            match name {
                "metadata" => return Some(builtin::schema("meta.k8s.io/v1.ObjectMeta")),
                "apiVersion" | "kind" => return Some(Self::new(&TEXT)),
                _ => {}
            }
        }

        if let Some(declared) = self.get("properties").get(name) {
            return Some(Self::new(declared));
        }
        let additional = self.get("additionalProperties");
        if additional.is_object() {
            return Some(Self::new(additional));
        }

        // Forbidden fields are not pruned either: they must reach validation, which reports them.
        let keeps_unknown = additional == true || self.get(PRESERVE) == true || self.allows_no_fields();
        keeps_unknown.then(Self::any)
    }

    /// Whether the schema forbids all fields. Any field is then a validation error, instead of being pruned as unknown.
    pub fn allows_no_fields(self) -> bool {
        self.get("additionalProperties") == false && self.get("properties").is_null()
    }

    /// Like [`Schema::field`], but an unknown field may have any value.
    pub fn field_or_any(self, name: &str) -> Self {
        self.field(name).unwrap_or_else(Self::any)
    }

    /// The fields that an object's schema declares, with their own keywords.
    fn properties(self) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.get("properties").as_object().into_iter().flatten()
    }

    /// The schema of a list's items.
    pub fn item(self) -> Self {
        let items = self.get("items");
        if items.is_object() { Self::new(items) } else { Self::any() }
    }

    /// A schema that accepts any value.
    pub fn any() -> Self {
        Self::new(&ANY)
    }

    fn is_any(self) -> bool {
        std::ptr::eq(self.own, &*ANY)
    }

    /// What identifies an item of this list: its key fields, or in a set the item itself. `None` if the list is only
    /// replaced as a whole.
    pub fn identity(self, item: &Value) -> Option<Value> {
        match self.text("x-kubernetes-list-type") {
            "set" => Some(item.clone()),
            "map" => self.key_fields(item),
            _ => None,
        }
    }

    /// The key fields of an item of this list. If the item lacks a key field, the field's default is used.
    fn key_fields(self, item: &Value) -> Option<Value> {
        let mut fields = Map::new();
        for name in self.get("x-kubernetes-list-map-keys").as_array()?.iter().filter_map(Value::as_str) {
            let value = item.get(name).unwrap_or_else(|| self.item().field_or_any(name).get("default"));
            if !value.is_null() {
                fields.insert(name.to_owned(), value.clone());
            }
        }
        Some(fields.into())
    }
}

/// The path of a value, for error messages. Each step links to its parent, so a string is only built for an error.
#[derive(Clone, Copy)]
pub enum Path<'a> {
    Root(&'a str),
    Field(&'a Path<'a>, &'a str),
    Key(&'a Path<'a>, &'a str),
    Item(&'a Path<'a>, usize),
}

impl Path<'_> {
    /// The path of a field of this value, as text.
    pub fn join(&self, name: &str) -> String {
        Path::Field(self, name).to_string()
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Root(name) | Self::Field(Self::Root(""), name) => f.write_str(&cut(name, PATH_NAME_BYTES_MAX)),
            Self::Field(parent, name) => write!(f, "{parent}.{}", cut(name, PATH_NAME_BYTES_MAX)),
            Self::Key(parent, key) => write!(f, "{parent}[{}]", cut(key, PATH_NAME_BYTES_MAX)),
            Self::Item(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

/// Truncates a text to `bytes_max` bytes for an error message, and appends an ellipsis if it was longer.
pub fn cut(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let end = (0..=bytes_max).rev().find(|index| text.is_char_boundary(*index)).unwrap_or_default();
    format!("{}…", &text[..end]).into()
}

/// Estimates the bytes of a value as JSON. The estimate is never too high.
pub fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 2,
        Value::Array(items) => 1 + items.iter().map(|item| size(item) + 1).sum::<usize>(),
        Value::Object(fields) => 1 + fields.iter().map(|(name, value)| name.len() + size(value) + 4).sum::<usize>(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 1,
    }
}

/// The name of a value's type in OpenAPI.
pub fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() == 0.0) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
