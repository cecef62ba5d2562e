//! Validates a CRD: its names, its versions, and what each version has besides its schema.

use super::budget::Budget;
use super::formats::dns1035_label;
use super::url::Url;
use super::validate::quoted;
use super::{rules, structural};
use crate::limits::{DEPRECATION_BYTES_MAX, JSON_PATH_BYTES_MAX, OBJECT_COST_MAX, SELECTABLE_FIELDS_MAX};
use mechi_model::json::Json;
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::objects::schema::Schema;
use mechi_model::objects::{FieldError, names, resources};
use serde_json::Value;
use std::collections::HashSet;

const SCHEMA: &str = "schema.openAPIV3Schema";
const APPROVAL: &str = "api-approved.kubernetes.io";
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

/// The keywords that a schema's root may have if the subresource `status` exists, whose updates are checked alone.
const BESIDE_STATUS: &str = "description type format title maximum exclusiveMaximum minimum exclusiveMinimum maxLength \
                             minLength pattern maxItems minItems uniqueItems multipleOf required items properties \
                             externalDocs example x-kubernetes-preserve-unknown-fields x-kubernetes-validations";

/// Validates a new CRD, or an update. What an update leaves as it is stays valid, so a stored CRD can be deleted.
pub(crate) fn validate(definition: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    let is_changed = |path| old.is_none_or(|old| old.at(path) != definition.at(path));
    if is_changed("spec") {
        validate_names(definition, errors);
        validate_conversion(definition, errors);
        validate_versions(definition, errors);
        errors.extend(Budget::run(OBJECT_COST_MAX, |budget| validate_schemas(definition, old, budget)));
    }
    if old.is_none() {
        validate_approval(definition, errors);
    }
    if is_changed("spec.versions") || is_changed("status.storedVersions") {
        let known: HashSet<&Value> = definition.items("spec.versions").iter().map(|version| &version["name"]).collect();
        let stored = definition.items("status.storedVersions").iter().enumerate();
        for (n, name) in stored.filter(|(_, name)| !known.contains(name)) {
            let detail = "missing from spec.versions; it was a storage version, and must remain there until no \
                          object is stored in it and it is removed from status.storedVersions";
            errors.push(FieldError::invalid(format!("status.storedVersions[{n}]"), name, detail));
        }
    }
}

/// Validates a field that must be a lower case RFC 1035 label; a kind is one in mixed case.
fn label(path: &str, text: &str, errors: &mut Vec<FieldError>) {
    match text {
        _ if errors.len() >= FIELD_ERRORS_MAX => {}
        "" => errors.push(FieldError::required(path, "")),
        _ if path.ends_with("ind") => dns1035_label(path, &text.to_lowercase(), errors),
        _ => dns1035_label(path, text, errors),
    }
}

fn validate_names(definition: &Value, errors: &mut Vec<FieldError>) {
    let (name, group, names) = (definition.name(), definition.text("spec.group"), definition.at("spec.names"));
    let is_same_kind = names.has("listKind") && names["kind"] == names["listKind"];
    let preserves =
        "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
    for (is_wrong, path, detail) in [
        (
            name != format!("{}.{group}", names.text("plural")),
            "metadata.name",
            "must be spec.names.plural+\".\"+spec.group",
        ),
        (resources::find_builtin(name).is_some(), "metadata.name", "is the name of a built-in resource"),
        (!group.contains('.'), "spec.group", "should be a domain with at least one dot"),
        (is_same_kind, "spec.names.listKind", "kind and listKind may not be the same"),
        (definition.is("spec.preserveUnknownFields"), "spec.preserveUnknownFields", preserves),
    ] {
        errors.extend(is_wrong.then(|| FieldError::invalid(path, quoted(definition.at(path)), detail)));
    }
    names::subdomain("spec.group", group, errors);
    for field in ["plural", "singular", "kind", "listKind"] {
        label(&format!("spec.names.{field}"), names.text(field), errors);
    }
    for field in ["shortNames", "categories"] {
        for (n, text) in names.texts(field).into_iter().enumerate() {
            label(&format!("spec.names.{field}[{n}]"), text, errors);
        }
    }
    one_of("spec.scope", definition.text("spec.scope"), &["Cluster", "Namespaced"], errors);
}

fn one_of(path: &str, text: &str, known: &[&str], errors: &mut Vec<FieldError>) {
    match text {
        "" => errors.push(FieldError::required(path, "")),
        _ if known.contains(&text) => {}
        _ => errors.push(FieldError::unsupported(path, text, known)),
    }
}

/// The groups of Kubernetes' own domains need a note on who has approved them.
fn validate_approval(definition: &Value, errors: &mut Vec<FieldError>) {
    let group = format!(".{}", definition.text("spec.group"));
    let note = definition.at("metadata.annotations")[APPROVAL].as_str().unwrap_or_default();
    let is_valid = note.starts_with("unapproved") || Url::of_request(note).is_some_and(|url| !url.host.is_empty());
    if (group.ends_with(".k8s.io") || group.ends_with(".kubernetes.io")) && !is_valid {
        let detail = format!(
            "protected groups must have approval annotation {APPROVAL:?} with either a URL or a reason starting with \
             \"unapproved\""
        );
        errors.push(FieldError::required(format!("metadata.annotations[{APPROVAL}]"), &detail));
    }
}

fn validate_conversion(definition: &Value, errors: &mut Vec<FieldError>) {
    let (strategy, webhook) = (definition.text("spec.conversion.strategy"), definition.at("spec.conversion.webhook"));
    let (client, path) = (&webhook["clientConfig"], "spec.conversion.webhookClientConfig");
    one_of("spec.conversion.strategy", strategy, &["None", "Webhook"], errors);
    if strategy != "Webhook" {
        if client.is_object() || webhook.has("conversionReviewVersions") {
            errors.push(FieldError::forbidden(path, "should not be set when strategy is not set to Webhook"));
        }
        return;
    }
    let is_plain =
        |url: Url<'_>| url.scheme == "https" && !url.host.is_empty() && url.user.is_none() && url.query.is_empty();
    if client.has("url") == client.has("service") {
        errors.push(FieldError::required(path, "exactly one of url or service is required"));
    } else if client["url"].as_str().is_some_and(|url| url.contains('#') || !Url::parse(url).is_some_and(is_plain)) {
        let detail = "must be https://host[/path], without user information, query and fragment";
        errors.push(FieldError::forbidden(format!("{path}.url"), detail));
    }
    for field in ["name", "namespace"].into_iter().filter(|field| client["service"][field] == "") {
        errors.push(FieldError::required(format!("{path}.service.{field}"), ""));
    }
    let (port, prefix) = (client.at("service.port"), client.at("service.path"));
    if port.as_i64().is_some_and(|port| !(1..=u16::MAX.into()).contains(&port)) {
        errors.push(FieldError::invalid(
            format!("{path}.service.port"),
            port,
            "must be between 1 and 65535, inclusive",
        ));
    }
    if prefix.as_str().is_some_and(|prefix| !prefix.is_empty() && !prefix.starts_with('/')) {
        errors.push(FieldError::invalid(format!("{path}.service.path"), quoted(prefix), "must start with a '/'"));
    }
    if !webhook.texts("conversionReviewVersions").iter().any(|version| matches!(*version, "v1" | "v1beta1")) {
        let detail = "must include at least one of v1, v1beta1";
        errors.push(FieldError::required("spec.conversion.conversionReviewVersions", detail));
    }
}

/// The path of a version's field. Kubernetes reports one that all versions share once, as a field of `spec`.
fn paths<'a>(versions: &'a [Value], field: &'a str, shared: &'a str) -> impl Iterator<Item = (&'a Value, String)> {
    let is_shared = versions.iter().all(|version| version[field] == versions[0][field]);
    let path = move |n| if is_shared { format!("spec.{shared}") } else { format!("spec.versions[{n}].{field}") };
    versions.iter().enumerate().take(if is_shared { 1 } else { usize::MAX }).map(move |(n, version)| (version, path(n)))
}

fn validate_versions(definition: &Value, errors: &mut Vec<FieldError>) {
    let versions = definition.items("spec.versions");
    if versions.iter().filter(|version| version.is("storage")).count() != 1 {
        errors.push(FieldError::invalid(
            "spec.versions",
            "[…]",
            "must have exactly one version marked as storage version",
        ));
    }
    if versions.iter().map(|version| &version["name"]).collect::<HashSet<_>>().len() < versions.len() {
        errors.push(FieldError::invalid("spec.versions", "[…]", "must contain unique version names"));
    }
    for (n, version) in versions.iter().enumerate() {
        label(&format!("spec.versions[{n}].name"), version.text("name"), errors);
        if !version.has(SCHEMA) {
            errors.push(FieldError::required(format!("spec.versions[{n}].{SCHEMA}"), ""));
        }
        if version.has("deprecationWarning") && !version.is("deprecated") {
            let (path, warning) = (format!("spec.versions[{n}].deprecationWarning"), &version["deprecationWarning"]);
            errors.push(FieldError::invalid(path, quoted(warning), "can only be set for deprecated versions"));
        }
        if version.text("deprecationWarning").len() > DEPRECATION_BYTES_MAX {
            errors.push(FieldError::too_long(format!("spec.versions[{n}].deprecationWarning"), DEPRECATION_BYTES_MAX));
        }
        let is_allowed = |keyword: &str| BESIDE_STATUS.split(' ').any(|known| known == keyword);
        let other = version.entries(SCHEMA).find(|(keyword, _)| !is_allowed(keyword));
        if let Some((keyword, _)) = other.filter(|_| version.has("subresources.status")) {
            let detail = "not allowed at the root of the schema if the status subresource is enabled";
            errors.push(FieldError::forbidden(format!("spec.versions[{n}].{SCHEMA}.{keyword}"), detail));
        }
        validate_selectable(version, &format!("spec.versions[{n}].selectableFields"), errors);
    }
    for (version, path) in paths(versions, "subresources", "subresources") {
        validate_scale(version.at("subresources.scale"), &format!("{path}.scale"), errors);
    }
    for (version, path) in paths(versions, "additionalPrinterColumns", "additionalPrinterColumns") {
        for (n, column) in version.items("additionalPrinterColumns").iter().enumerate() {
            validate_column(column, &format!("{path}[{n}]"), errors);
        }
    }
}

fn validate_schemas(definition: &Value, old: Option<&Value>, budget: &mut Budget) -> Vec<FieldError> {
    let old_versions = old.map_or(&[][..], |old| old.items("spec.versions"));
    let (stored, mut errors) = (old_versions.iter().map(|old| old.at(SCHEMA)).collect::<HashSet<_>>(), Vec::new());
    for (version, path) in paths(definition.items("spec.versions"), "schema", "validation") {
        if version.has(SCHEMA) && !stored.contains(version.at(SCHEMA)) {
            structural::validate(version.at(SCHEMA), &format!("{path}.openAPIV3Schema"), &mut errors, budget);
        }
        if budget.is_spent() {
            let detail = format!("checking the patterns, rules and defaults costs more than {OBJECT_COST_MAX}");
            return vec![FieldError::forbidden(path, &detail)];
        }
    }
    errors
}

fn validate_scale(scale: &Value, path: &str, errors: &mut Vec<FieldError>) {
    for (field, parents) in [
        ("specReplicasPath", &[".spec"][..]),
        ("statusReplicasPath", &[".status"]),
        ("labelSelectorPath", &[".spec", ".status"]),
    ] {
        let is_below = |parent: &&str| scale.text(field).starts_with(&format!("{parent}."));
        match scale[field].as_str() {
            Some("") if parents.len() == 1 => errors.push(FieldError::required(format!("{path}.{field}"), "")),
            Some(text) if !text.is_empty() && !parents.iter().any(is_below) => {
                let detail = format!("should be a json path under {}", parents.join(" or "));
                errors.push(FieldError::invalid(format!("{path}.{field}"), quoted(&scale[field]), &detail));
            }
            _ => {}
        }
    }
}

fn validate_column(column: &Value, path: &str, errors: &mut Vec<FieldError>) {
    if column.text("name").is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }
    one_of(&format!("{path}.type"), column.text("type"), &COLUMN_TYPES, errors);
    if column.has("format") {
        one_of(&format!("{path}.format"), column.text("format"), &COLUMN_FORMATS, errors);
    }
    let (path, text) = (format!("{path}.JSONPath"), column.text("jsonPath"));
    let invalid = |detail: &str| FieldError::invalid(&path, quoted(&column["jsonPath"]), detail);
    errors.extend(match text {
        "" => Some(FieldError::required(&path, "")),
        _ if text.len() > JSON_PATH_BYTES_MAX => Some(FieldError::too_long(&path, JSON_PATH_BYTES_MAX)),
        _ if !text.starts_with('.') => Some(invalid("must be a simple json path starting with .")),
        _ => None,
    });
}

fn validate_selectable(version: &Value, path: &str, errors: &mut Vec<FieldError>) {
    let (fields, mut seen) = (version.items("selectableFields"), HashSet::new());
    if fields.len() > SELECTABLE_FIELDS_MAX {
        let message = format!("Too many: {}: must have at most {SELECTABLE_FIELDS_MAX} items", fields.len());
        return errors.push(FieldError::other(path, "FieldValueTooMany", message));
    }
    for (n, field) in fields.iter().enumerate() {
        let (path, text) = (format!("{path}[{n}].jsonPath"), field.text("jsonPath"));
        let found = rules::field_at(Schema::new(version.at(SCHEMA)), text).filter(|_| !text.contains('['));
        let detail = match found.map(|(_, schema)| schema.text("type")) {
            None => "is an invalid path: does not refer to a valid field",
            _ if text.starts_with(".metadata.") => "must not point to fields in metadata",
            Some("string" | "boolean" | "integer") if seen.insert(text) => continue,
            Some("string" | "boolean" | "integer") => "must not occur twice",
            Some(_) => "must point to a field of type string, boolean or integer",
        };
        errors.push(FieldError::invalid(path, quoted(&field["jsonPath"]), detail));
    }
}
