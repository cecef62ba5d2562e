//! Validates the schema of a CRD. It must be structural: every value has one type, and `allOf`, `anyOf`, `oneOf` and
//! `not` only restrict values that are declared outside of them.

use super::budget::Budget;
use super::pattern;
use super::rules::{self, ADVICE, Place};
use super::validate::{Node, against_rules, against_schema, quoted};
use crate::limits::SCHEMA_ESTIMATE_MAX;
use mechi_model::json::Json;
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::objects::FieldError;
use mechi_model::objects::schema::{PRESERVE, Path, Schema, decode, size};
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

/// Keywords that describe a value instead of restricting it, so that an alternative may not have them.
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
    let (mut root, path) = (schema.clone(), &Path::Root(path));
    let mut check = Check { errors, budget, estimate: 0, is_in_map: false };
    check.root(schema, path);
    // Rules at the root see a kind and metadata, whether or not the schema says so.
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Field,
    Item,
}

struct Check<'a> {
    errors: &'a mut Vec<FieldError>,
    budget: &'a mut Budget,
    /// The estimated cost of the rules so far.
    estimate: u64,
    /// Whether the check is within the values of a map, where Kubernetes validates no defaults.
    is_in_map: bool,
}

impl Check<'_> {
    fn is_done(&mut self) -> bool {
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
        let (metadata, properties) = (schema.at("properties.metadata"), &Path::Field(path, "properties"));
        let is_name = |(name, _): (&String, _)| matches!(&**name, "name" | "generateName");
        let is_allowed = |(keyword, _): (&String, _)| matches!(&**keyword, "type" | "properties" | "default");
        if !metadata.entries("").all(is_allowed) || !metadata.entries("properties").all(is_name) {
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

    /// Checks a schema outside of any alternative, and those within it.
    fn declared(&mut self, place: &Place<'_>, level: Level) {
        let (&Place { schema, path, count, is_correlated }, known_errors) = (place, self.errors.len());
        if self.is_done() {
            return;
        }
        self.keywords(schema, path);
        self.kind(schema, path, level);
        self.topology(schema, path);
        self.alternatives(schema, schema, path, level);
        for (name, schema) in schema.entries("properties") {
            let properties = Path::Field(path, "properties");
            let path = &Path::Key(&properties, name);
            self.declared(&Place { schema, path, count, is_correlated }, Level::Field);
        }
        for (keyword, bound, level) in
            [("items", "maxItems", Level::Item), ("additionalProperties", "maxProperties", Level::Field)]
        {
            if schema[keyword].is_object() {
                let count = count.zip(schema[bound].as_u64()).map(|(count, bound)| count.saturating_mul(bound));
                let is_correlated = is_correlated && (level == Level::Field || schema[LIST_TYPE] == "map");
                let path = &Path::Field(path, keyword);
                let was_in_map = self.is_in_map;
                self.is_in_map |= level == Level::Field;
                self.declared(&Place { schema: &schema[keyword], path, count, is_correlated }, level);
                self.is_in_map = was_in_map;
            }
        }
        // Rules and defaults mean something only under a valid schema.
        if self.errors.len() == known_errors {
            self.estimate = self.estimate.saturating_add(rules::validate(place, self.errors, self.budget));
        }
        if self.errors.len() == known_errors && schema.has("default") && !self.is_in_map {
            self.default(schema, &Path::Field(path, "default"));
        }
    }

    /// What holds for every schema, also in an alternative.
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
        if let Some(Err(why)) = schema["pattern"].as_str().map(|text| pattern::check(text, self.budget)) {
            self.refuse(schema, path, "pattern", &format!("must be a valid regular expression, but isn't: {why}"));
        }
    }

    /// Checks the type, and the keywords that depend on it.
    fn kind(&mut self, schema: &Value, path: &Path<'_>, level: Level) {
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
    fn topology(&mut self, schema: &Value, path: &Path<'_>) {
        self.one_of(schema, path, LIST_TYPE, &["atomic", "set", "map"]);
        self.one_of(schema, path, MAP_TYPE, &["atomic", "granular"]);
        for (keyword, wanted) in [(LIST_TYPE, "array"), (MAP_TYPE, "object")] {
            if schema.has(keyword) && schema["type"] != wanted {
                self.refuse(schema, path, "type", &format!("must be {wanted} if {keyword} is specified"));
            }
        }
        let (list_type, items, items_path) = (schema.text(LIST_TYPE), &schema["items"], &Path::Field(path, "items"));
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
                self.refuse(
                    items,
                    items_path,
                    "type",
                    "must be object if parent array's x-kubernetes-list-type is map",
                );
            }
            _ => {}
        }
    }

    fn map_keys(&mut self, schema: &Value, path: &Path<'_>) {
        let (keys, fields) = (schema.texts(MAP_KEYS), schema.at("items.properties"));
        let required: HashSet<&str> = schema.texts("items.required").into_iter().collect();
        if keys.is_empty() {
            self.refuse(schema, path, MAP_KEYS, "must not be empty if x-kubernetes-list-type is map");
        } else if keys.iter().any(|key| fields.get(key).is_none()) {
            self.refuse(schema, path, MAP_KEYS, "entries must all be names of item properties");
        } else if keys.iter().collect::<HashSet<_>>().len() < keys.len() {
            self.refuse(schema, path, MAP_KEYS, "must not contain duplicate entries");
        }
        for (key, field) in keys.into_iter().filter_map(|key| Some((key, fields.get(key)?))) {
            let properties = Path::Field(path, "items.properties");
            let path = &Path::Key(&properties, key);
            let because = "this property is in x-kubernetes-list-map-keys, so it";
            if self.is_done() {
                return;
            } else if matches!(field.text("type"), "array" | "object") {
                self.refuse(
                    field,
                    path,
                    "type",
                    "must be a scalar type if parent array's x-kubernetes-list-type is map",
                );
            } else if !required.contains(key) && !field.has("default") {
                self.refuse(
                    field,
                    path,
                    "default",
                    &format!("{because} must have a default or be a required property"),
                );
            } else if field.is("nullable") {
                self.forbid(path, "nullable", &format!("{because} cannot be nullable"));
            }
        }
    }

    /// Checks the alternatives in `schema`, which restrict the value that `declared` describes.
    fn alternatives(&mut self, schema: &Value, declared: &Value, path: &Path<'_>, level: Level) {
        for keyword in ["allOf", "anyOf", "oneOf"].into_iter().filter(|keyword| schema.has(keyword)) {
            // The one form in which alternatives may have types.
            if keyword == "anyOf" && schema[keyword] == json!([{"type": "integer"}, {"type": "string"}]) {
                continue;
            }
            for (n, one) in schema.items(keyword).iter().enumerate() {
                self.alternative(one, declared, &Path::Item(&Path::Field(path, keyword), n), level);
            }
        }
        if schema["not"].is_object() {
            self.alternative(&schema["not"], declared, &Path::Field(path, "not"), level);
        }
    }

    /// `level` is that of the schema whose alternative this is, or is part of.
    fn alternative(&mut self, schema: &Value, declared: &Value, path: &Path<'_>, level: Level) {
        if self.is_done() {
            return;
        }
        if declared.is_null() && level == Level::Root {
            let detail = "must also be specified outside of allOf, anyOf, oneOf and not";
            return self.errors.push(FieldError::required(path.to_string(), detail));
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

    /// A default must be a value that its schema accepts, and would not prune.
    fn default(&mut self, own: &Value, path: &Path<'_>) {
        let (schema, value) = (Schema::new(own), &own["default"]);
        if self.budget.spend_bytes(size(value)).is_err() {
            return;
        }
        let detail = match decode::prune(schema, &mut value.clone()) {
            Ok(unknown) => unknown.first().map(|field| format!("must not have unknown fields, and has {field:?}")),
            Err(why) => Some(why),
        };
        if let Some(detail) = detail {
            return self.errors.push(FieldError::invalid(path.to_string(), quoted(value), &detail));
        }
        let node = Node { schema, value, old: None, path };
        let (mut errors, has_rules) = against_schema(&node, self.budget);
        errors.retain(|error| error.reason() != "FieldValueDuplicate");
        // A default is the value of a new object, and may be both values of an update.
        for old in [None, Some(value)] {
            if errors.is_empty() && has_rules {
                errors = against_rules(&Node { old, ..node }, self.budget);
            }
        }
        self.errors.extend(errors);
    }
}
