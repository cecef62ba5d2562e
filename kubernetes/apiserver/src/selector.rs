//! The label and field selectors of lists, watches and deletions.

use super::call::Call;
use mechi_model::json::{self, Json};
use mechi_model::kv::KeyValue;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::status::{Result, Status};
use mechi_model::types::selector::{LabelSelector, Labels, Requirement};
use regex::Regex;
use serde::Deserialize;
use serde_json::Value;
use std::sync::LazyLock;

/// One requirement of a label selector, with the comma after it.
static REQUIREMENT: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?x) ^\ *
        (?: !\ * (?<absent_key>[-./0-9A-Z_a-z]+)
          | (?<key>[-./0-9A-Z_a-z]+)
            (?: \ * (?<operator>==|=|!=|<|>) \ * (?<value>[-.0-9A-Z_a-z]*)
              | \ + (?<set_operator>in|notin) \ * \( (?<values>[-.,\ 0-9A-Z_a-z]*) \)
            )?
        ) \ *(?:,|$)";
    Regex::new(pattern).expect("the pattern is valid")
});

/// The selectable fields that have no default value, in any built-in kind. An object can match a value in such a field
/// only if its stored JSON contains that value.
const FIELDS_WITHOUT_DEFAULT: [&str; 3] = ["spec.nodeName", "involvedObject.name", "involvedObject.uid"];

/// Selects objects.
///
/// Decoding an object costs much more than searching its text. So [`Selector::may_match`] first rules out most stored
/// objects, and [`Selector::matches`] checks the remaining objects after they are decoded.
pub(crate) struct Selector {
    labels: LabelSelector,
    fields: Vec<FieldRequirement>,
    is_custom: bool,
    /// Whether decoding leaves the stored labels unchanged. This is false if a conversion webhook may change them, and
    /// for Namespaces, which get a default label.
    decoding_keeps_labels: bool,
}

/// One term of a field selector.
struct FieldRequirement {
    path: String,
    value: String,
    /// True for the operators `=` and `==`, false for `!=`.
    is_equal: bool,
}

/// The part of a stored object that a label selector reads.
#[derive(Deserialize)]
struct Labelled {
    metadata: OnlyLabels,
}

#[derive(Deserialize)]
struct OnlyLabels {
    #[serde(default)]
    labels: Labels,
}

impl Selector {
    /// Parses the selectors in a call's query. The name in its URL counts as one more requirement.
    pub(crate) fn of(call: &Call) -> Result<Self> {
        let match_expressions = parse_label_selector(call.query.get("labelSelector"))?;
        let labels = LabelSelector { match_expressions, ..Default::default() };

        let mut fields = Vec::new();
        for term in call.query.get("fieldSelector").split(',').filter(|term| !term.is_empty()) {
            fields.push(FieldRequirement::parse(&call.resource, term)?);
        }
        if !call.name.is_empty() {
            let path = "metadata.name".to_owned();
            fields.push(FieldRequirement { path, value: call.name.clone(), is_equal: true });
        }

        let crd = call.resource.custom.as_ref().map(|custom| &*custom.definition);
        let is_converted = crd.is_some_and(|crd| crd.text("spec.conversion.strategy") == "Webhook");
        let decoding_keeps_labels = !is_converted && call.resource.builtin_kind() != "Namespace";
        Ok(Self { labels, fields, is_custom: crd.is_some(), decoding_keeps_labels })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// Returns the value that a field must have, if the selector names one.
    pub(crate) fn required(&self, path: &str) -> Option<&str> {
        self.fields.iter().find(|field| field.path == path && field.is_equal).map(|field| field.value.as_str())
    }

    /// Whether a decoded object is selected.
    pub(crate) fn matches(&self, object: &Value) -> bool {
        self.fields.iter().all(|field| field.matches(object))
            && (self.labels.is_empty() || self.labels.matches(&labels(object)))
    }

    /// A cheap prefilter on a stored object: false means that it is certainly not selected, and true that it may be.
    pub(crate) fn may_match(&self, item: &KeyValue) -> bool {
        if self.is_empty() {
            return true;
        }

        let Ok(text) = std::str::from_utf8(&item.value) else { return true };
        self.may_match_key(&item.key) && self.may_match_fields(text) && self.may_match_labels(text)
    }

    /// The prefilter on an object's key, whose last segment is the object's name.
    pub(crate) fn may_match_key(&self, key: &[u8]) -> bool {
        let Some(name) = self.required("metadata.name") else { return true };
        key.rsplit(|byte| *byte == b'/').next() == Some(name.as_bytes())
    }

    /// The prefilter on fields, which searches an object's JSON for the required values.
    fn may_match_fields(&self, text: &str) -> bool {
        if self.is_custom {
            return true;
        }

        FIELDS_WITHOUT_DEFAULT
            .into_iter()
            .filter_map(|path| self.required(path))
            .filter(|value| needs_no_escapes(value))
            .all(|value| text.contains(value))
    }

    /// The prefilter on labels, which parses only the labels in an object's JSON.
    fn may_match_labels(&self, text: &str) -> bool {
        if self.labels.is_empty() || !self.decoding_keeps_labels {
            return true;
        }

        match serde_json::from_str::<Labelled>(text) {
            Ok(object) => self.labels.matches(&object.metadata.labels),
            Err(_) => true,
        }
    }
}

/// Whether a value has only the characters of a valid name, which JSON does not escape.
fn needs_no_escapes(value: &str) -> bool {
    value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

impl FieldRequirement {
    /// Parses `name=value`, `name==value` or `name!=value`.
    fn parse(resource: &Resource, term: &str) -> Result<Self> {
        let Some((name, value)) = term.split_once('=') else {
            return Err(Status::bad_request(format!("invalid selector: {term:?} has no operator")));
        };
        let is_equal = !name.ends_with('!');
        let name = name.trim_end_matches('!');
        let value = value.strip_prefix('=').unwrap_or(value);

        if !is_selectable(resource, name) {
            return Err(Status::bad_request(format!("field label not supported: {name}")));
        }

        let path = if name == "source" { "source.component" } else { name };
        Ok(Self { path: path.to_owned(), value: value.to_owned(), is_equal })
    }

    fn matches(&self, object: &Value) -> bool {
        // Kubernetes' JSON omits fields that are false or 0, so a missing field matches those values.
        let is_omitted = !object.has(&self.path) && matches!(self.value.as_str(), "false" | "0");
        let has_value = is_omitted || json::shown(object.at(&self.path)) == self.value;
        has_value == self.is_equal
    }
}

/// Whether a field selector may name this field.
fn is_selectable(resource: &Resource, name: &str) -> bool {
    if matches!(name, "metadata.name" | "metadata.namespace") {
        return true;
    }

    if let Some(custom) = &resource.custom {
        let fields = custom.version.items("selectableFields");
        return fields.iter().any(|field| field.text("jsonPath").trim_start_matches('.') == name);
    }

    // A name that ends with a dot stands for all fields below it.
    let selectable = match resource.builtin_kind() {
        "Pod" => {
            "spec.nodeName spec.restartPolicy spec.schedulerName spec.serviceAccountName spec.hostNetwork status.phase \
             status.podIP status.nominatedNodeName"
        }
        "Event" => "reason type source reportingComponent reportingController involvedObject. regarding.",
        "Secret" => "type",
        "Service" => "spec.type spec.clusterIP",
        "Namespace" => "status.phase",
        "Node" => "spec.unschedulable",
        "ReplicaSet" | "ReplicationController" => "status.replicas",
        "ResourceSlice" => "spec.nodeName spec.driver",
        "CertificateSigningRequest" => "spec.signerName",
        _ => "",
    };
    selectable.split_whitespace().any(|known| known == name || (known.ends_with('.') && name.starts_with(known)))
}

fn parse_label_selector(selector: &str) -> Result<Vec<Requirement>> {
    let mut requirements = Vec::new();
    let mut rest = selector.trim();
    while !rest.is_empty() {
        let Some(found) = REQUIREMENT.captures(rest) else {
            return Err(Status::bad_request(format!("unable to parse requirement: {rest:?} of the label selector")));
        };
        let either = |first: &str, second: &str| found.name(first).or(found.name(second)).map_or("", |m| m.as_str());

        let operator = match either("operator", "set_operator") {
            "" if found.name("absent_key").is_some() => "DoesNotExist",
            "" => "Exists",
            "!=" | "notin" => "NotIn",
            "<" => "Lt",
            ">" => "Gt",
            _ => "In",
        };
        requirements.push(Requirement {
            key: either("absent_key", "key").to_owned(),
            operator: operator.to_owned(),
            values: either("value", "values").split(',').map(|value| value.trim().to_owned()).collect(),
            ..Default::default()
        });

        rest = &rest[found[0].len()..];
    }
    Ok(requirements)
}

fn labels(object: &Value) -> Labels {
    Labels::deserialize(object.at("metadata.labels")).unwrap_or_default()
}

/// Whether an object's labels match a `LabelSelector` given as JSON. An empty or null selector matches everything.
pub(crate) fn selects(selector: &Value, object: &Value) -> bool {
    LabelSelector::deserialize(selector).unwrap_or_default().matches(&labels(object))
}

/// Formats a selector given as JSON, which is either a `LabelSelector` or a plain map of labels.
pub(crate) fn shown(selector: &Value) -> String {
    let mut terms = Vec::new();

    // With an empty path, `entries` reads the value itself instead of one of its fields.
    let plain_labels = selector.entries("").filter(|(_, value)| value.is_string());
    for (name, value) in selector.entries("matchLabels").chain(plain_labels) {
        terms.push(format!("{name}={}", json::shown(value)));
    }

    for expression in selector.items("matchExpressions") {
        let key = expression.text("key");
        terms.push(match expression.text("operator") {
            "Exists" => key.to_owned(),
            "DoesNotExist" => format!("!{key}"),
            operator => format!("{key} {} ({})", operator.to_lowercase(), expression.texts("values").join(",")),
        });
    }
    terms.join(",")
}
