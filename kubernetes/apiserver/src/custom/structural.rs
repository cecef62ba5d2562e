//! Validates the schema of a CRD. It must be structural: every value has one type, and `allOf`, `anyOf`, `oneOf` and
//! `not` only restrict values that are declared outside of them.
//!
//! The subschemas of those four keywords are called *alternatives* here. All other schemas are *declared*.

use super::budget::Budget;
use super::pattern;
use super::rules::{self, ADVICE, Place};
use super::validate::{Node, against_rules, against_schema, quoted};
use crate::limits::SCHEMA_ESTIMATE_MAX;
use mechi_model::json::Json;
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::rules::FieldError;
use mechi_model::rules::schema::{PRESERVE, Path, Schema, decode, size};
use serde_json::{Value, json};
use std::collections::HashSet;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";

/// Keywords of JSON Schema that no CRD may use.
const UNSUPPORTED: [&str; 7] =
    ["$ref", "$schema", "additionalItems", "definitions", "dependencies", "id", "patternProperties"];

/// Keywords that describe a value instead of restricting it. They are forbidden in alternatives.
const DESCRIBING: [&str; 13] = [
    "type",
    "additionalProperties",
    "default",
    "title",
    "description",
    "nullable",
    PRESERVE,
    EMBEDDED,
    INT_OR_STRING,
    LIST_TYPE,
    MAP_KEYS,
    MAP_TYPE,
    rules::KEYWORD,
];

/// Validates the schema of one version.
pub(super) fn validate(schema: &Value, path: &str, errors: &mut Vec<FieldError>, budget: &mut Budget) {
    let path = &Path::Root(path);
    let mut check = Check { errors, budget, estimate: 0, is_in_map: false };
    check.root(schema, path);

    // Rules at the root can always access `kind` and `metadata`, so treat the root as an embedded resource.
    let mut root = schema.clone();
    root.set(EMBEDDED, true);
    check.declared(&Place { schema: &root, path, count: Some(1), is_correlated: true }, Level::Root);

    if check.estimate > SCHEMA_ESTIMATE_MAX {
        let detail = format!(
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema exceeds budget of \
             {SCHEMA_ESTIMATE_MAX} ({ADVICE})"
        );
        errors.push(FieldError::forbidden(path.to_string(), &detail));
    }
}

/// What a schema describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Field,
    Item,
}

/// A walk through a schema. Most methods are named after the part of a schema that they check.
struct Check<'a> {
    errors: &'a mut Vec<FieldError>,
    budget: &'a mut Budget,
    /// The estimated cost of the rules so far.
    estimate: u64,
    /// Whether the check is within the values of a map, where Kubernetes validates no defaults.
    is_in_map: bool,
}

impl Check<'_> {
    /// Pays for one more schema, and returns whether the walk has to stop.
    fn charge_and_should_stop(&mut self) -> bool {
        self.errors.len() >= FIELD_ERRORS_MAX || self.budget.spend(10).is_err()
    }

    fn forbid(&mut self, path: &Path<'_>, keyword: &str, detail: &str) {
        self.errors.push(FieldError::forbidden(path.join(keyword), detail));
    }

    /// Reports a keyword as missing or as invalid.
    fn refuse(&mut self, schema: &Value, path: &Path<'_>, keyword: &str, detail: &str) {
        self.errors.push(match &schema[keyword] {
            Value::Null => FieldError::required(path.join(keyword), detail),
            value => FieldError::invalid(path.join(keyword), quoted(value), detail),
        });
    }

    fn one_of(&mut self, schema: &Value, path: &Path<'_>, keyword: &str, known: &[&str]) {
        if let Some(other) = schema[keyword].as_str().filter(|value| !known.contains(value)) {
            self.errors.push(FieldError::unsupported(path.join(keyword), other, known));
        }
    }

    fn root(&mut self, schema: &Value, path: &Path<'_>) {
        if schema.has("type") && schema["type"] != "object" {
            self.refuse(schema, path, "type", "must be object at the root");
        }
        if schema.has("additionalProperties") {
            self.forbid(path, "additionalProperties", "must not be used at the root");
        }
        if schema.is("nullable") {
            self.forbid(path, "nullable", "nullable cannot be true at the root");
        }

        self.root_fields(schema, &Path::Field(path, "properties"));
    }

    /// Checks the root's schemas for `apiVersion`, `kind` and `metadata`.
    fn root_fields(&mut self, schema: &Value, properties: &Path<'_>) {
        let metadata = schema.at("properties.metadata");
        // With an empty path, `entries` reads the value itself instead of one of its fields.
        let has_other_keyword =
            metadata.entries("").any(|(keyword, _)| !matches!(keyword.as_str(), "type" | "properties" | "default"));
        let has_other_field =
            metadata.entries("properties").any(|(name, _)| !matches!(name.as_str(), "name" | "generateName"));
        if has_other_keyword || has_other_field {
            let detail =
                "must not specify anything other than name and generateName, but metadata is implicitly specified";
            self.errors.push(FieldError::forbidden(Path::Key(properties, "metadata").to_string(), detail));
        }

        for name in ["apiVersion", "kind", "metadata"] {
            let field = &schema["properties"][name];
            if field.has("default") || field.entries("properties").any(|(_, inner)| inner.has("default")) {
                self.forbid(&Path::Key(properties, name), "default", &format!("must not be set in top-level {name}"));
            }
        }
    }

    /// Checks a declared schema, and recursively all schemas nested in it.
    fn declared(&mut self, place: &Place<'_>, level: Level) {
        if self.charge_and_should_stop() {
            return;
        }

        let &Place { schema, path, .. } = place;
        let earlier_error_count = self.errors.len();
        self.keywords(schema, path);
        self.type_keywords(schema, path, level);
        self.merge_strategy(schema, path);
        self.alternatives(schema, schema, path, level);
        self.nested_schemas(place);

        // Rules and defaults can be checked only if the schema itself is valid.
        if self.errors.len() == earlier_error_count {
            self.estimate = self.estimate.saturating_add(rules::validate(place, self.errors, self.budget));
        }
        if self.errors.len() == earlier_error_count && schema.has("default") && !self.is_in_map {
            self.default_value(schema, &Path::Field(path, "default"));
        }
    }

    /// Checks the schemas of an object's fields, of a list's items, and of a map's values.
    fn nested_schemas(&mut self, place: &Place<'_>) {
        let &Place { schema, path, count, is_correlated } = place;
        // Each value here holds up to `bound` nested values. `None` means that their number is unbounded.
        let nested_count = |bound: &str| Some(count?.saturating_mul(schema[bound].as_u64()?));

        let properties = Path::Field(path, "properties");
        for (name, field) in schema.entries("properties") {
            let path = &Path::Key(&properties, name);
            self.declared(&Place { schema: field, path, count, is_correlated }, Level::Field);
        }

        if schema["items"].is_object() {
            let items = Place {
                schema: &schema["items"],
                path: &Path::Field(path, "items"),
                count: nested_count("maxItems"),
                is_correlated: is_correlated && schema[LIST_TYPE] == "map",
            };
            self.declared(&items, Level::Item);
        }

        if schema["additionalProperties"].is_object() {
            let values = Place {
                schema: &schema["additionalProperties"],
                path: &Path::Field(path, "additionalProperties"),
                count: nested_count("maxProperties"),
                is_correlated,
            };
            let was_in_map = std::mem::replace(&mut self.is_in_map, true);
            self.declared(&values, Level::Field);
            self.is_in_map = was_in_map;
        }
    }

    /// Checks the restrictions that apply to declared schemas and alternatives alike.
    fn keywords(&mut self, schema: &Value, path: &Path<'_>) {
        for keyword in UNSUPPORTED.into_iter().filter(|keyword| schema.has(keyword)) {
            self.forbid(path, keyword, &format!("{keyword} is not supported"));
        }

        if schema.is("uniqueItems") {
            let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
            self.forbid(path, "uniqueItems", detail);
        }
        if schema.has("items") && !schema["items"].is_object() {
            self.forbid(path, "items", "items must be a schema object and not an array");
        }
        if schema.has("properties") && schema.has("additionalProperties") && !schema.is("additionalProperties") {
            self.forbid(path, "additionalProperties", "additionalProperties and properties are mutual exclusive");
        }
        if schema[PRESERVE] == false {
            self.refuse(schema, path, PRESERVE, "must be true or undefined");
        }

        if let Some(text) = schema["pattern"].as_str()
            && let Err(why) = pattern::check(text, self.budget)
        {
            self.refuse(schema, path, "pattern", &format!("must be a valid regular expression, but isn't: {why}"));
        }
    }

    /// Checks the type, and the keywords that depend on it.
    fn type_keywords(&mut self, schema: &Value, path: &Path<'_>, level: Level) {
        self.one_of(schema, path, "type", &TYPES);

        let is_embedded = schema.is(EMBEDDED) && level != Level::Root;
        match schema.text("type") {
            other if is_embedded && other != "object" => {
                self.refuse(schema, path, "type", "must be object if x-kubernetes-embedded-resource is true");
            }
            "" if !schema.is(PRESERVE) && !schema.is(INT_OR_STRING) => {
                let place = match level {
                    Level::Root => "at the root",
                    Level::Field => "for specified object fields",
                    Level::Item => "for specified array items",
                };
                self.refuse(schema, path, "type", &format!("must not be empty {place}"));
            }
            "array" if !schema.has("items") => self.refuse(schema, path, "items", "must be specified"),
            _ => {}
        }

        if schema.is(INT_OR_STRING) && schema.is(PRESERVE) {
            self.refuse(schema, path, PRESERVE, "must be false if x-kubernetes-int-or-string is true");
        }
        if is_embedded && schema.has("additionalProperties") {
            self.forbid(path, "additionalProperties", "must not be used if x-kubernetes-embedded-resource is set");
        }
        if is_embedded && !schema.is(PRESERVE) && !schema.has("properties") {
            let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
                          x-kubernetes-preserve-unknown-fields";
            self.refuse(schema, path, "properties", detail);
        }

        for (name, wanted) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
            let field = &schema["properties"][name];
            if schema.is(EMBEDDED) && field.is_object() && field["type"] != wanted {
                let properties = Path::Field(path, "properties");
                let path = &Path::Key(&properties, name);
                self.refuse(field, path, "type", &format!("must be {wanted}"));
            }
        }
    }

    /// Checks how a list or a map is merged.
    fn merge_strategy(&mut self, schema: &Value, path: &Path<'_>) {
        self.one_of(schema, path, LIST_TYPE, &["atomic", "set", "map"]);
        self.one_of(schema, path, MAP_TYPE, &["atomic", "granular"]);
        for (keyword, wanted) in [(LIST_TYPE, "array"), (MAP_TYPE, "object")] {
            if schema.has(keyword) && schema["type"] != wanted {
                self.refuse(schema, path, "type", &format!("must be {wanted} if {keyword} is specified"));
            }
        }

        let list_type = schema.text(LIST_TYPE);
        let items = &schema["items"];
        let items_path = &Path::Field(path, "items");
        if schema.has(MAP_KEYS) && list_type != "map" {
            self.refuse(schema, path, LIST_TYPE, "must be map if x-kubernetes-list-map-keys is non-empty");
        }
        if matches!(list_type, "set" | "map") && items.is("nullable") {
            self.forbid(items_path, "nullable", &format!("cannot be nullable when {LIST_TYPE} is {list_type}"));
        }

        let atomic = "must be atomic as item of a list with x-kubernetes-list-type=set";
        match (list_type, items.text("type")) {
            ("set", "object") if items[MAP_TYPE] != "atomic" => self.refuse(items, items_path, MAP_TYPE, atomic),
            ("set", "array") if items.has(LIST_TYPE) && items[LIST_TYPE] != "atomic" => {
                self.refuse(items, items_path, LIST_TYPE, atomic);
            }
            ("map", "object") => self.map_keys(schema, path),
            ("map", _) => {
                let detail = "must be object if parent array's x-kubernetes-list-type is map";
                self.refuse(items, items_path, "type", detail);
            }
            _ => {}
        }
    }

    /// Checks the keys of a list of the type `map`, and the fields that they name.
    fn map_keys(&mut self, schema: &Value, path: &Path<'_>) {
        let keys = schema.texts(MAP_KEYS);
        let fields = schema.at("items.properties");
        if keys.is_empty() {
            self.refuse(schema, path, MAP_KEYS, "must not be empty if x-kubernetes-list-type is map");
        } else if keys.iter().any(|key| fields.get(key).is_none()) {
            self.refuse(schema, path, MAP_KEYS, "entries must all be names of item properties");
        } else if keys.iter().collect::<HashSet<_>>().len() < keys.len() {
            self.refuse(schema, path, MAP_KEYS, "must not contain duplicate entries");
        }

        let required: HashSet<&str> = schema.texts("items.required").into_iter().collect();
        let properties = Path::Field(path, "items.properties");
        for key in keys {
            let Some(field) = fields.get(key) else { continue };
            if self.charge_and_should_stop() {
                return;
            }
            self.key_field(field, &Path::Key(&properties, key), required.contains(key));
        }
    }

    /// Checks a field named in `x-kubernetes-list-map-keys`: it must be a scalar, and present in every item.
    fn key_field(&mut self, field: &Value, path: &Path<'_>, is_required: bool) {
        let because = "this property is in x-kubernetes-list-map-keys, so it";
        if matches!(field.text("type"), "array" | "object") {
            self.refuse(field, path, "type", "must be a scalar type if parent array's x-kubernetes-list-type is map");
        } else if !is_required && !field.has("default") {
            self.refuse(field, path, "default", &format!("{because} must have a default or be a required property"));
        } else if field.is("nullable") {
            self.forbid(path, "nullable", &format!("{because} cannot be nullable"));
        }
    }

    /// Checks the alternatives in `schema`, which restrict the value that `declared` describes.
    fn alternatives(&mut self, schema: &Value, declared: &Value, path: &Path<'_>, level: Level) {
        for keyword in ["allOf", "anyOf", "oneOf"].into_iter().filter(|keyword| schema.has(keyword)) {
            // This int-or-string idiom is the only case in which alternatives may specify types.
            if keyword == "anyOf" && schema[keyword] == json!([{"type": "integer"}, {"type": "string"}]) {
                continue;
            }
            for (index, alternative) in schema.items(keyword).iter().enumerate() {
                self.alternative(alternative, declared, &Path::Item(&Path::Field(path, keyword), index), level);
            }
        }

        if schema["not"].is_object() {
            self.alternative(&schema["not"], declared, &Path::Field(path, "not"), level);
        }
    }

    /// Checks an alternative, or a schema nested in one. `level` is the level of the declared schema that contains the
    /// outermost alternative.
    fn alternative(&mut self, schema: &Value, declared: &Value, path: &Path<'_>, level: Level) {
        if self.charge_and_should_stop() {
            return;
        }
        if declared.is_null() && level == Level::Root {
            let detail = "must also be specified outside of allOf, anyOf, oneOf and not";
            self.errors.push(FieldError::required(path.to_string(), detail));
            return;
        }

        self.keywords(schema, path);
        for keyword in DESCRIBING.into_iter().filter(|keyword| schema.has(keyword) && schema[keyword] != false) {
            self.forbid(path, keyword, "must be empty to be structural");
        }
        if schema.has("properties.metadata") && level == Level::Root && declared.is(EMBEDDED) {
            self.forbid(path, "properties[metadata]", "must not be specified in a nested context");
        }

        self.alternatives(schema, declared, path, level);
        for (name, field) in schema.entries("properties") {
            let properties = Path::Field(path, "properties");
            let path = &Path::Key(&properties, name);
            self.alternative(field, &declared["properties"][name], path, level);
        }
        if schema["items"].is_object() {
            self.alternative(&schema["items"], &declared["items"], &Path::Field(path, "items"), level);
        }
    }

    /// Checks that a default is a value that its schema accepts, and would not prune.
    fn default_value(&mut self, keywords: &Value, path: &Path<'_>) {
        let schema = Schema::new(keywords);
        let value = &keywords["default"];
        if self.budget.spend_bytes(size(value)).is_err() {
            return;
        }

        let detail = match decode::prune(schema, &mut value.clone()) {
            Ok(unknown) => unknown.first().map(|field| format!("must not have unknown fields, and has {field:?}")),
            Err(why) => Some(why),
        };
        if let Some(detail) = detail {
            self.errors.push(FieldError::invalid(path.to_string(), quoted(value), &detail));
            return;
        }

        let node = Node { schema, value, old: None, path };
        let (mut errors, has_rules) = against_schema(&node, self.budget);
        errors.retain(|error| error.reason() != "FieldValueDuplicate");

        // The rules must accept the default both on creation and in an update that leaves it unchanged.
        for old in [None, Some(value)] {
            if errors.is_empty() && has_rules {
                errors = against_rules(&Node { old, ..node }, self.budget);
            }
        }
        self.errors.extend(errors);
    }
}
