//! Validates and establishes the definitions of custom resources.

use super::rules;
use crate::apiserver::clock;
use crate::json::Json;
use crate::objects::FieldError;
use crate::objects::names;
use crate::objects::resources;
use crate::objects::schema::PRESERVE;
use serde_json::{Value, json};

/// Writes the status. Every request reads its resource's definition, so a definition is served once it is stored.
pub(crate) fn establish(definition: &mut Value) {
    definition.set("status.acceptedNames", definition.at("spec.names").clone());
    let stored = definition.items("spec.versions").iter().find(|version| version.is("storage"));
    let stored = stored.map(|version| version["name"].clone());
    if let Some(name) = stored.filter(|name| !definition.items("status.storedVersions").contains(name)) {
        definition.push("status.storedVersions", name);
    }
    for (r#type, reason, message) in [
        ("NamesAccepted", "NoConflicts", "no conflicts found"),
        ("Established", "InitialNamesAccepted", "the initial names have been accepted"),
    ] {
        if definition.condition(r#type).is_null() {
            let now = clock::now().to_string();
            let condition = json!({"type": r#type, "status": "True", "reason": reason, "message": message, "lastTransitionTime": now});
            definition.push("status.conditions", condition);
        }
    }
}

pub(crate) fn validate(definition: &Value, errors: &mut Vec<FieldError>) {
    let (spec, name) = (&definition["spec"], definition.name());
    let (group, versions) = (spec.text("group"), spec.items("versions"));
    let mut invalid = |path: &str, detail| errors.push(FieldError::invalid(path, definition.at(path), detail));
    if name != format!("{}.{group}", spec.text("names.plural")) {
        invalid("metadata.name", "must be spec.names.plural+\".\"+spec.group");
    }
    if resources::find_builtin(name).is_some() {
        invalid("metadata.name", "is the name of a built-in resource");
    }
    if !group.contains('.') {
        invalid("spec.group", "should be a domain with at least one dot");
    }
    names::label("spec.names.plural", spec.text("names.plural"), errors);
    names::label("spec.names.kind", &spec.text("names.kind").to_lowercase(), errors);
    for (path, known) in [("spec.scope", ["Cluster", "Namespaced"]), ("spec.conversion.strategy", ["None", "Webhook"])]
    {
        if !known.contains(&definition.text(path)) {
            errors.push(FieldError::unsupported(path, definition.text(path), &known));
        }
    }
    if versions.iter().filter(|version| version.is("storage")).count() != 1 {
        errors.push(FieldError::invalid(
            "spec.versions",
            "[…]",
            "must have exactly one version marked as storage version",
        ));
    }
    for (n, version) in versions.iter().enumerate() {
        names::label(&format!("spec.versions[{n}].name"), version.text("name"), errors);
        let path =
            if versions.len() == 1 { "spec.validation".to_owned() } else { format!("spec.versions[{n}].schema") };
        match version.at("schema.openAPIV3Schema") {
            Value::Null => errors.push(FieldError::required(format!("spec.versions[{n}].schema.openAPIV3Schema"), "")),
            schema => validate_schema(schema, &format!("{path}.openAPIV3Schema"), errors),
        }
    }
}

/// Checks that a schema is structural: it gives every value a type.
fn validate_schema(schema: &Value, path: &str, errors: &mut Vec<FieldError>) {
    const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
    match schema.text("type") {
        "" if schema.is(PRESERVE) || schema.is("x-kubernetes-int-or-string") => {}
        "" => {
            errors.push(FieldError::required(format!("{path}.type"), "must not be empty for specified object fields"))
        }
        "array" if !schema["items"].is_object() => {
            errors.push(FieldError::required(format!("{path}.items"), "must be specified"))
        }
        known if TYPES.contains(&known) => {}
        other => errors.push(FieldError::unsupported(format!("{path}.type"), other, &TYPES)),
    }
    if schema.has("$ref") {
        errors.push(FieldError::forbidden(format!("{path}.$ref"), "$ref is not supported"));
    }
    if let Some(Err(why)) = schema["pattern"].as_str().map(rules::pattern) {
        let detail = format!("must be a valid regular expression, but isn't: {why}");
        errors.push(FieldError::invalid(format!("{path}.pattern"), &schema["pattern"], &detail));
    }
    for (n, rule) in schema.items(rules::KEYWORD).iter().enumerate() {
        if let Err(why) = rules::program(rule.text("rule")) {
            let path = format!("{path}.{}[{n}].rule", rules::KEYWORD);
            errors.push(FieldError::invalid(path, &rule["rule"], &format!("compilation failed: {why}")));
        }
    }
    for (name, field) in schema.entries("properties") {
        validate_schema(field, &format!("{path}.properties[{name}]"), errors);
    }
    for keyword in ["items", "additionalProperties"].into_iter().filter(|keyword| schema[keyword].is_object()) {
        validate_schema(&schema[keyword], &format!("{path}.{keyword}"), errors);
    }
}
