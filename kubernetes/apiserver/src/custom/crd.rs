//! Validates a CRD: its names, its conversion settings and its versions. Schemas are delegated to `structural`.

use super::budget::Budget;
use super::formats::dns1035_label;
use super::url::Url;
use super::validate::quoted;
use super::{rules, structural};
use crate::limits::{DEPRECATION_BYTES_MAX, JSON_PATH_BYTES_MAX, OBJECT_COST_MAX, SELECTABLE_FIELDS_MAX};
use mechi_model::json::Json;
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::rules::schema::Schema;
use mechi_model::rules::{FieldError, names, resources};
use serde_json::Value;
use std::collections::HashSet;

const SCHEMA: &str = "schema.openAPIV3Schema";
const APPROVAL: &str = "api-approved.kubernetes.io";
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

/// The keywords allowed at a schema's root if the subresource `status` is enabled. A status update is validated against
/// the status schema alone, so the root must not constrain the status in other ways.
const ROOT_KEYWORDS_WITH_STATUS: &str = "description type format title maximum exclusiveMaximum minimum \
    exclusiveMinimum maxLength minLength pattern maxItems minItems uniqueItems multipleOf required items properties \
    externalDocs example x-kubernetes-preserve-unknown-fields x-kubernetes-validations";

/// Validates a new CRD or an update. Unchanged parts are not validated again. Otherwise a stored CRD that breaks a rule
/// could not have its finalizers removed, and so could not be deleted.
pub(crate) fn validate(definition: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    let is_changed = |path| old.is_none_or(|old| old.at(path) != definition.at(path));

    if is_changed("spec") {
        validate_identity(definition, errors);
        validate_names(definition, errors);
        validate_conversion(definition, errors);
        validate_versions(definition, errors);
        errors.extend(Budget::run(OBJECT_COST_MAX, |budget| validate_schemas(definition, old, budget)));
    }
    if old.is_none() {
        validate_approval(definition, errors);
    }
    if is_changed("spec.versions") || is_changed("status.storedVersions") {
        validate_stored_versions(definition, errors);
    }
}

fn validate_stored_versions(definition: &Value, errors: &mut Vec<FieldError>) {
    let defined: HashSet<&Value> = definition.items("spec.versions").iter().map(|version| &version["name"]).collect();

    for (index, name) in definition.items("status.storedVersions").iter().enumerate() {
        if !defined.contains(name) {
            let detail = "missing from spec.versions; it was a storage version, and must remain there until no \
                          object is stored in it and it is removed from status.storedVersions";
            errors.push(FieldError::invalid(format!("status.storedVersions[{index}]"), name, detail));
        }
    }
}

/// Validates a field that must be a lower case RFC 1035 label.
fn validate_label(path: &str, text: &str, errors: &mut Vec<FieldError>) {
    if errors.len() >= FIELD_ERRORS_MAX {
        return;
    }

    if text.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        dns1035_label(path, text, errors);
    }
}

/// Checks that a CRD's name, its group and its kinds fit together, and that it has no legacy option.
fn validate_identity(definition: &Value, errors: &mut Vec<FieldError>) {
    let invalid = |path: &str, detail: &str| FieldError::invalid(path, quoted(definition.at(path)), detail);
    let group = definition.text("spec.group");
    let names = definition.at("spec.names");

    if definition.name() != format!("{}.{group}", names.text("plural")) {
        errors.push(invalid("metadata.name", "must be spec.names.plural+\".\"+spec.group"));
    }
    if resources::find_builtin(definition.name()).is_some() {
        errors.push(invalid("metadata.name", "is the name of a built-in resource"));
    }
    if !group.contains('.') {
        errors.push(invalid("spec.group", "should be a domain with at least one dot"));
    }
    if names.has("listKind") && names["kind"] == names["listKind"] {
        errors.push(invalid("spec.names.listKind", "kind and listKind may not be the same"));
    }

    if definition.is("spec.preserveUnknownFields") {
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(invalid("spec.preserveUnknownFields", detail));
    }
}

/// Checks the form of each name, and the scope.
fn validate_names(definition: &Value, errors: &mut Vec<FieldError>) {
    names::subdomain("spec.group", definition.text("spec.group"), errors);

    let names = definition.at("spec.names");
    for field in ["plural", "singular"] {
        validate_label(&format!("spec.names.{field}"), names.text(field), errors);
    }
    // A kind follows the rules of an RFC 1035 label, except that it may contain upper case letters.
    for field in ["kind", "listKind"] {
        validate_label(&format!("spec.names.{field}"), &names.text(field).to_lowercase(), errors);
    }
    for field in ["shortNames", "categories"] {
        for (index, text) in names.texts(field).into_iter().enumerate() {
            validate_label(&format!("spec.names.{field}[{index}]"), text, errors);
        }
    }

    validate_one_of("spec.scope", definition.text("spec.scope"), &["Cluster", "Namespaced"], errors);
}

fn validate_one_of(path: &str, text: &str, known: &[&str], errors: &mut Vec<FieldError>) {
    match text {
        "" => errors.push(FieldError::required(path, "")),
        _ if known.contains(&text) => {}
        _ => errors.push(FieldError::unsupported(path, text, known)),
    }
}

/// Checks that a CRD in one of Kubernetes' own domains has the approval annotation.
fn validate_approval(definition: &Value, errors: &mut Vec<FieldError>) {
    let group = format!(".{}", definition.text("spec.group"));
    let is_protected = group.ends_with(".k8s.io") || group.ends_with(".kubernetes.io");

    let note = definition.at("metadata.annotations")[APPROVAL].as_str().unwrap_or_default();
    let is_valid = note.starts_with("unapproved") || Url::of_request(note).is_some_and(|url| !url.host.is_empty());
    if is_protected && !is_valid {
        let detail = format!(
            "protected groups must have approval annotation {APPROVAL:?} with either a URL or a reason starting with \
             \"unapproved\""
        );
        errors.push(FieldError::required(format!("metadata.annotations[{APPROVAL}]"), &detail));
    }
}

fn validate_conversion(definition: &Value, errors: &mut Vec<FieldError>) {
    let strategy = definition.text("spec.conversion.strategy");
    validate_one_of("spec.conversion.strategy", strategy, &["None", "Webhook"], errors);

    let webhook = definition.at("spec.conversion.webhook");
    let client = &webhook["clientConfig"];
    let client_path = "spec.conversion.webhookClientConfig";
    if strategy != "Webhook" {
        if client.is_object() || webhook.has("conversionReviewVersions") {
            errors.push(FieldError::forbidden(client_path, "should not be set when strategy is not set to Webhook"));
        }
        return;
    }

    if client.has("url") == client.has("service") {
        errors.push(FieldError::required(client_path, "exactly one of url or service is required"));
    } else if client["url"].as_str().is_some_and(|url| !is_webhook_url(url)) {
        let detail = "must be https://host[/path], without user information, query and fragment";
        errors.push(FieldError::forbidden(format!("{client_path}.url"), detail));
    }
    validate_service(&client["service"], &format!("{client_path}.service"), errors);

    if !webhook.texts("conversionReviewVersions").iter().any(|version| matches!(*version, "v1" | "v1beta1")) {
        let detail = "must include at least one of v1, v1beta1";
        errors.push(FieldError::required("spec.conversion.conversionReviewVersions", detail));
    }
}

fn is_webhook_url(text: &str) -> bool {
    let Some(url) = Url::parse(text) else { return false };
    let has_extras = url.user.is_some() || !url.query.is_empty() || text.contains('#');
    url.scheme == "https" && !url.host.is_empty() && !has_extras
}

/// Validates the Service of a conversion webhook, if it has one.
fn validate_service(service: &Value, path: &str, errors: &mut Vec<FieldError>) {
    for field in ["name", "namespace"] {
        if service[field] == "" {
            errors.push(FieldError::required(format!("{path}.{field}"), ""));
        }
    }

    let port = &service["port"];
    if port.as_i64().is_some_and(|port| !(1..=65_535).contains(&port)) {
        errors.push(FieldError::invalid(format!("{path}.port"), port, "must be between 1 and 65535, inclusive"));
    }

    let url_path = service.text("path");
    if !url_path.is_empty() && !url_path.starts_with('/') {
        errors.push(FieldError::invalid(format!("{path}.path"), quoted(&service["path"]), "must start with a '/'"));
    }
}

/// Returns the versions whose `field` has to be checked, each with the path for its errors.
///
/// If all versions have the same value, Kubernetes reports an error only once, at the path `spec.<shared_name>`.
fn versions_to_check<'a>(versions: &'a [Value], field: &str, shared_name: &str) -> Vec<(&'a Value, String)> {
    if let Some(first) = versions.first()
        && versions.iter().all(|version| version[field] == first[field])
    {
        return vec![(first, format!("spec.{shared_name}"))];
    }

    versions.iter().enumerate().map(|(index, version)| (version, format!("spec.versions[{index}].{field}"))).collect()
}

fn validate_versions(definition: &Value, errors: &mut Vec<FieldError>) {
    let versions = definition.items("spec.versions");
    if versions.iter().filter(|version| version.is("storage")).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.push(FieldError::invalid("spec.versions", "[…]", detail));
    }
    let distinct_names: HashSet<&Value> = versions.iter().map(|version| &version["name"]).collect();
    if distinct_names.len() < versions.len() {
        errors.push(FieldError::invalid("spec.versions", "[…]", "must contain unique version names"));
    }

    for (index, version) in versions.iter().enumerate() {
        validate_version(version, &format!("spec.versions[{index}]"), errors);
    }

    for (version, path) in versions_to_check(versions, "subresources", "subresources") {
        validate_scale(version.at("subresources.scale"), &format!("{path}.scale"), errors);
    }
    for (version, path) in versions_to_check(versions, "additionalPrinterColumns", "additionalPrinterColumns") {
        for (index, column) in version.items("additionalPrinterColumns").iter().enumerate() {
            validate_column(column, &format!("{path}[{index}]"), errors);
        }
    }
}

fn validate_version(version: &Value, path: &str, errors: &mut Vec<FieldError>) {
    validate_label(&format!("{path}.name"), version.text("name"), errors);
    if !version.has(SCHEMA) {
        errors.push(FieldError::required(format!("{path}.{SCHEMA}"), ""));
    }

    let warning = &version["deprecationWarning"];
    if !warning.is_null() && !version.is("deprecated") {
        let detail = "can only be set for deprecated versions";
        errors.push(FieldError::invalid(format!("{path}.deprecationWarning"), quoted(warning), detail));
    }
    if warning.as_str().unwrap_or_default().len() > DEPRECATION_BYTES_MAX {
        errors.push(FieldError::too_long(format!("{path}.deprecationWarning"), DEPRECATION_BYTES_MAX));
    }

    let is_allowed = |keyword: &str| ROOT_KEYWORDS_WITH_STATUS.split(' ').any(|allowed| allowed == keyword);
    if version.has("subresources.status")
        && let Some((keyword, _)) = version.entries(SCHEMA).find(|(keyword, _)| !is_allowed(keyword))
    {
        let detail = "not allowed at the root of the schema if the status subresource is enabled";
        errors.push(FieldError::forbidden(format!("{path}.{SCHEMA}.{keyword}"), detail));
    }

    validate_selectable(version, &format!("{path}.selectableFields"), errors);
}

/// Validates the schemas that the stored CRD does not have already.
fn validate_schemas(definition: &Value, old: Option<&Value>, budget: &mut Budget) -> Vec<FieldError> {
    let old_versions = old.map_or(&[][..], |old| old.items("spec.versions"));
    let stored: HashSet<&Value> = old_versions.iter().map(|version| version.at(SCHEMA)).collect();

    let mut errors = Vec::new();
    for (version, path) in versions_to_check(definition.items("spec.versions"), "schema", "validation") {
        let schema = version.at(SCHEMA);
        if !schema.is_null() && !stored.contains(schema) {
            structural::validate(schema, &format!("{path}.openAPIV3Schema"), &mut errors, budget);
        }

        if budget.is_spent() {
            let detail = format!("checking the patterns, rules and defaults costs more than {OBJECT_COST_MAX}");
            return vec![FieldError::forbidden(path, &detail)];
        }
    }
    errors
}

fn validate_scale(scale: &Value, path: &str, errors: &mut Vec<FieldError>) {
    let parents_by_field: [(&str, &[&str]); 3] = [
        ("specReplicasPath", &[".spec"]),
        ("statusReplicasPath", &[".status"]),
        ("labelSelectorPath", &[".spec", ".status"]),
    ];

    for (field, parents) in parents_by_field {
        let Some(json_path) = scale[field].as_str() else { continue };
        if json_path.is_empty() {
            if field != "labelSelectorPath" {
                errors.push(FieldError::required(format!("{path}.{field}"), ""));
            }
        } else if !parents.iter().any(|parent| json_path.starts_with(&format!("{parent}."))) {
            let detail = format!("should be a json path under {}", parents.join(" or "));
            errors.push(FieldError::invalid(format!("{path}.{field}"), quoted(&scale[field]), &detail));
        }
    }
}

fn validate_column(column: &Value, path: &str, errors: &mut Vec<FieldError>) {
    if column.text("name").is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }
    validate_one_of(&format!("{path}.type"), column.text("type"), &COLUMN_TYPES, errors);
    if column.has("format") {
        validate_one_of(&format!("{path}.format"), column.text("format"), &COLUMN_FORMATS, errors);
    }

    let path = format!("{path}.JSONPath");
    let json_path = column.text("jsonPath");
    if json_path.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if json_path.len() > JSON_PATH_BYTES_MAX {
        errors.push(FieldError::too_long(path, JSON_PATH_BYTES_MAX));
    } else if !json_path.starts_with('.') {
        let detail = "must be a simple json path starting with .";
        errors.push(FieldError::invalid(path, quoted(&column["jsonPath"]), detail));
    }
}

fn validate_selectable(version: &Value, path: &str, errors: &mut Vec<FieldError>) {
    let fields = version.items("selectableFields");
    if fields.len() > SELECTABLE_FIELDS_MAX {
        let message = format!("Too many: {}: must have at most {SELECTABLE_FIELDS_MAX} items", fields.len());
        errors.push(FieldError::other(path, "FieldValueTooMany", message));
        return;
    }

    let mut seen: HashSet<&str> = HashSet::new();
    for (index, field) in fields.iter().enumerate() {
        let json_path = field.text("jsonPath");
        let detail = match why_not_selectable(version.at(SCHEMA), json_path) {
            Some(detail) => detail,
            None if seen.contains(json_path) => "must not occur twice",
            None => {
                seen.insert(json_path);
                continue;
            }
        };
        errors.push(FieldError::invalid(format!("{path}[{index}].jsonPath"), quoted(&field["jsonPath"]), detail));
    }
}

fn why_not_selectable(schema: &Value, json_path: &str) -> Option<&'static str> {
    let field = match rules::field_at(Schema::new(schema), json_path) {
        Some((_, field)) if !json_path.contains('[') => field,
        _ => return Some("is an invalid path: does not refer to a valid field"),
    };

    if json_path.starts_with(".metadata.") {
        return Some("must not point to fields in metadata");
    }
    if !matches!(field.text("type"), "string" | "boolean" | "integer") {
        return Some("must point to a field of type string, boolean or integer");
    }
    None
}
