//! The static types of expressions, with the maximum sizes of their values for cost estimates.

use super::field_names::unescaped;
use crate::limits::BODY_BYTES_MAX;
use mechi_model::json::Json;
use mechi_model::rules::schema::Schema;
use std::rc::Rc;

/// The size of the largest request. It bounds every value whose schema sets no bound.
pub(crate) const BODY_BYTES: u64 = BODY_BYTES_MAX as u64;

/// The maximum content of an unbounded value: a whole request, minus the value's two quotes or brackets.
const CONTENT_BYTES: u64 = BODY_BYTES - 2;

/// The JSON bytes that a list item or a map entry takes in addition to its value.
const ITEM_OVERHEAD_BYTES: u64 = 1;
const ENTRY_OVERHEAD_BYTES: u64 = 6;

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

/// Returns the identifier as a static string if it names a type.
pub(super) fn type_name(identifier: &str) -> Option<&'static str> {
    NAMES.into_iter().find(|name| *name == identifier)
}

/// Whether a dotted name is a type name, such as `net.IP`, or the package `google.protobuf` that precedes a type name.
pub(super) fn is_qualifier(text: &str) -> bool {
    text == "google.protobuf" || type_name(text).is_some()
}

/// The static type of an expression, or `dyn` if the type cannot be inferred.
#[derive(Clone)]
pub(crate) struct Type<'a> {
    /// As in `signatures.txt`, or `object`.
    pub(crate) name: &'static str,
    /// The most items or bytes that a value can have; 0 if that is unknown.
    pub(super) size: u64,
    /// The type of a list's items, a map's values, or an optional's value. If `None`, it is derived from `schema`.
    inner: Option<Rc<Type<'a>>>,
    schema: Option<Schema<'a>>,
    /// Whether the value is the result of a call, or a part of one. The size of such a value is not estimated.
    is_computed: bool,
}

impl<'a> Type<'a> {
    /// Returns a type of which only the name is known.
    pub(super) fn named(name: &'static str) -> Self {
        Self { name, size: 0, inner: None, schema: None, is_computed: false }
    }

    /// Returns the type of the container `name` whose elements have the type `inner`.
    ///
    /// Only two levels of element types are kept, so that an expression cannot build an arbitrarily deep type.
    pub(crate) fn container(name: &'static str, mut inner: Self) -> Self {
        inner.inner = inner.inner.filter(|content| content.inner.is_none());
        Self { inner: Some(Rc::new(inner)), ..Self::named(name) }
    }

    /// Returns the type of a schema's values.
    pub(crate) fn of(schema: Schema<'a>) -> Self {
        let values = schema.get("additionalProperties");

        let (name, size) = match (schema.text("type"), schema.text("format")) {
            _ if schema.get("x-kubernetes-int-or-string") == true => ("dyn", 0),
            ("string", "byte") => ("bytes", schema.get("maxLength").as_u64().unwrap_or(CONTENT_BYTES)),
            ("string", "duration") => ("duration", 1),
            ("string", "date" | "date-time") => ("timestamp", 1),
            ("string", _) => ("string", string_bytes_max(schema)),
            ("array", _) => ("list", items_max(schema)),
            ("object", _) if values.is_object() => ("map", entries_max(schema, Schema::new(values))),
            ("object", _) => ("object", 0),
            ("boolean", _) => ("bool", 0),
            ("integer", _) => ("int", 0),
            ("number", _) => ("double", 0),
            _ => ("dyn", 0),
        };
        Self { name, size, inner: None, schema: Some(schema), is_computed: false }
    }

    /// Marks the type as the result of a call, and discards its size.
    pub(super) fn computed(self) -> Self {
        Self { size: 0, is_computed: true, ..self }
    }

    /// Marks the type of a field or an item as computed if its container, `self`, is computed.
    fn inherit_computed(&self, part: Self) -> Self {
        if self.is_computed { part.computed() } else { part }
    }

    /// Returns the type of a list's items, a map's values, or an optional's value.
    pub(super) fn inner(&self) -> Self {
        let inner = match (&self.inner, self.schema, self.name) {
            (Some(inner), ..) => Self::clone(inner),
            (None, Some(schema), "list") => Self::of(schema.item()),
            (None, Some(schema), "map") => Self::of(Schema::new(schema.get("additionalProperties"))),
            _ => Self::named("dyn"),
        };
        self.inherit_computed(inner)
    }

    /// Returns the type of a map's keys or a list's indexes.
    pub(super) fn key(&self) -> Self {
        match self.name {
            "list" => Self::named("int"),
            "map" if self.schema.is_some() => Self::named("string"),
            _ => Self::named("dyn"),
        }
    }

    /// Returns the type of an object's field, or `None` if there is no such field.
    pub(super) fn field(&self, name: &str) -> Option<Self> {
        // The only object without a schema is a resource's metadata, in which a rule can access just two fields.
        let Some(schema) = self.schema else {
            return matches!(name, "name" | "generateName").then(|| Self::named("string"));
        };

        let declared = schema.get("properties").get(unescaped(name));
        let is_resource = schema.get("x-kubernetes-embedded-resource") == true;
        match name {
            "apiVersion" | "kind" if is_resource => Some(Self::named("string")),
            "metadata" if is_resource => {
                // If the schema declares metadata fields beyond `name` and `generateName`, allow any field.
                let declares_more = declared.is_some_and(|metadata| metadata.entries("properties").count() > 2);
                Some(Self::named(if declares_more { "dyn" } else { "object" }))
            }
            _ => declared.map(|field| self.inherit_computed(Self::of(Schema::new(field)))),
        }
    }

    /// Whether a value might have both types.
    pub(super) fn may_be(&self, other: &Self) -> bool {
        self.name == other.name || self.matches_any() || other.matches_any()
    }

    pub(super) fn may_be_bool(&self) -> bool {
        self.may_be(&Self::named("bool"))
    }

    fn matches_any(&self) -> bool {
        matches!(self.name, "dyn" | "null_type")
    }
}

fn string_bytes_max(schema: Schema<'_>) -> u64 {
    if let Some(characters) = schema.get("maxLength").as_u64() {
        // A character has up to four bytes.
        return characters.saturating_mul(4);
    }

    // With an empty path, `texts` reads the value itself instead of one of its fields.
    let longest_of_enum = schema.get("enum").texts("").iter().map(|text| text.len() as u64).max();
    longest_of_enum.unwrap_or(CONTENT_BYTES)
}

fn items_max(list: Schema<'_>) -> u64 {
    let declared = list.get("maxItems").as_u64();
    declared.unwrap_or_else(|| CONTENT_BYTES / (size_min(list.item()) + ITEM_OVERHEAD_BYTES))
}

fn entries_max(map: Schema<'_>, values: Schema<'_>) -> u64 {
    let declared = map.get("maxProperties").as_u64();
    declared.unwrap_or_else(|| CONTENT_BYTES / (size_min(values) + ENTRY_OVERHEAD_BYTES))
}

/// Returns the JSON size in bytes of a schema's smallest value, as Kubernetes counts it. For example, a boolean takes 4
/// (`true`), and a date 12 (`"2000-01-01"`).
pub(crate) fn size_min(schema: Schema<'_>) -> u64 {
    match (schema.text("type"), schema.text("format")) {
        ("boolean", _) => 4,
        ("string", "duration") => 3,
        ("string", "date") => 12,
        ("string", "date-time") => 21,
        ("string" | "array", _) => 2,
        ("object", _) => object_size_min(schema),
        _ => 1,
    }
}

/// Returns the size of the smallest valid object: two braces, plus the required fields that have no default.
fn object_size_min(schema: Schema<'_>) -> u64 {
    let mut required = schema.get("required").texts("");
    required.sort_unstable();
    required.dedup();

    let mut bytes = 2;
    for name in required {
        if let Some(field) = schema.get("properties").get(name)
            && !field.has("default")
        {
            // Each field also has two quotes, a colon and a comma.
            bytes += name.len() as u64 + size_min(Schema::new(field)) + 4;
        }
    }
    bytes
}
