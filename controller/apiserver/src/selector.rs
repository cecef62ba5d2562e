//! The label and field selectors of lists, watches and deletions.

use super::call::Call;
use mechi_model::json::{self, Json};
use mechi_model::kv::KeyValue;
use mechi_model::objects::resources::Resource;
use mechi_model::objects::status::{Result, Status};
use mechi_model::types::selector::{LabelSelector, Labels, Requirement};
use serde::Deserialize;
use serde_json::Value;

/// One requirement of a label selector, with the comma after it.
const REQUIREMENT: &str = r"(?x) ^\ *
    (?: !\ *([-./0-9A-Z_a-z]+)
      | ([-./0-9A-Z_a-z]+) (?: \ *(==|=|!=|<|>)\ *([-.0-9A-Z_a-z]*) | \ +(in|notin)\ *\(([-.,\ 0-9A-Z_a-z]*)\) )?
    ) \ *(?:,|$)";

/// Selects objects.
pub(crate) struct Selector {
    labels: LabelSelector,
    /// A path, a value, and whether the two must be equal.
    fields: Vec<(String, String, bool)>,
    is_custom: bool,
    /// Whether an object's labels are those in the store: a webhook may change them, and a namespace gets one.
    has_stored_labels: bool,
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
    pub(crate) fn of(call: &Call) -> Result<Self> {
        let match_expressions = requirements(call.query.get("labelSelector"))?;
        let terms = call.query.get("fieldSelector").split(',').filter(|term| !term.is_empty());
        let mut fields = terms.map(|term| field(&call.resource, term)).collect::<Result<Vec<_>>>()?;
        if !call.name.is_empty() {
            fields.push(("metadata.name".to_owned(), call.name.clone(), true));
        }
        let crd = call.resource.custom.as_ref().map(|custom| &*custom.definition);
        let is_converted = crd.is_some_and(|crd| crd.text("spec.conversion.strategy") == "Webhook");
        let has_stored_labels = !is_converted && call.resource.builtin_kind() != "Namespace";
        let labels = LabelSelector { match_expressions, ..Default::default() };
        Ok(Self { labels, fields, is_custom: crd.is_some(), has_stored_labels })
    }

    /// The value that a field must have.
    pub(crate) fn required(&self, path: &str) -> Option<&str> {
        self.fields.iter().find(|(field, _, is_equal)| field == path && *is_equal).map(|(_, value, _)| &**value)
    }

    /// False only if the object at this key is not selected.
    pub(crate) fn may_match_key(&self, key: &[u8]) -> bool {
        self.required("metadata.name").is_none_or(|name| key.rsplit(|at| *at == b'/').next() == Some(name.as_bytes()))
    }

    /// False only if a stored object is not selected. This costs a fraction of decoding it.
    pub(crate) fn may_match(&self, item: &KeyValue) -> bool {
        if self.is_empty() {
            return true;
        }
        let Ok(text) = std::str::from_utf8(&item.value) else { return true };
        // These fields have no default, and their valid values need no escapes in JSON.
        let is_plain = |value: &&str| value.bytes().all(|at| at.is_ascii_alphanumeric() || b"-.".contains(&at));
        let mut literal = ["spec.nodeName", "involvedObject.name", "involvedObject.uid"]
            .into_iter()
            .filter(|_| !self.is_custom)
            .filter_map(|path| self.required(path).filter(is_plain));
        let has_labels = || match serde_json::from_str::<Labelled>(text) {
            Ok(object) => self.labels.matches(&object.metadata.labels),
            Err(_) => true,
        };
        self.may_match_key(&item.key)
            && literal.all(|value| text.contains(value))
            && (self.labels.is_empty() || !self.has_stored_labels || has_labels())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    pub(crate) fn matches(&self, object: &Value) -> bool {
        let holds = |(path, wanted, is_equal): &(String, String, bool)| {
            // Go leaves out false and 0.
            let is_omitted = !object.has(path) && matches!(&**wanted, "false" | "0");
            (json::shown(object.at(path)) == *wanted || is_omitted) == *is_equal
        };
        self.fields.iter().all(holds) && (self.labels.is_empty() || self.labels.matches(&labels(object)))
    }
}

fn labels(object: &Value) -> Labels {
    Labels::deserialize(object.at("metadata.labels")).unwrap_or_default()
}

/// Whether an object's labels match a selector within another object. An empty or missing selector matches all.
pub(crate) fn selects(selector: &Value, object: &Value) -> bool {
    LabelSelector::deserialize(selector).unwrap_or_default().matches(&labels(object))
}

fn requirements(selector: &str) -> Result<Vec<Requirement>> {
    let (mut all, mut rest) = (Vec::new(), selector.trim());
    while !rest.is_empty() {
        let malformed = || Status::bad_request(format!("unable to parse requirement: {rest:?} of the label selector"));
        static PATTERN: std::sync::LazyLock<regex::Regex> =
            std::sync::LazyLock::new(|| regex::Regex::new(REQUIREMENT).expect("the pattern is valid"));
        let found = PATTERN.captures(rest).ok_or_else(malformed)?;
        let part = |one, other| found.get(one).or(found.get(other)).map_or("", |part| part.as_str());
        let operator = match part(3, 5) {
            "" if found.get(1).is_some() => "DoesNotExist",
            "" => "Exists",
            "!=" | "notin" => "NotIn",
            "<" => "Lt",
            ">" => "Gt",
            _ => "In",
        };
        let values = part(4, 6).split(',').map(|value| value.trim().to_owned()).collect();
        all.push(Requirement {
            key: part(1, 2).to_owned(),
            operator: operator.to_owned(),
            values,
            ..Default::default()
        });
        rest = &rest[found[0].len()..];
    }
    Ok(all)
}

fn field(resource: &Resource, term: &str) -> Result<(String, String, bool)> {
    let malformed = || Status::bad_request(format!("invalid selector: {term:?} has no operator"));
    let (name, value) = term.split_once('=').ok_or_else(malformed)?;
    let (is_equal, name) = (!name.ends_with('!'), name.trim_end_matches('!'));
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
    let mut custom = resource.custom.iter().flat_map(|custom| custom.version.items("selectableFields"));
    let is_known = matches!(name, "metadata.name" | "metadata.namespace")
        || selectable.split_whitespace().any(|known| known == name || known.ends_with('.') && name.starts_with(known))
        || custom.any(|field| field.text("jsonPath").trim_start_matches('.') == name);
    if !is_known {
        return Err(Status::bad_request(format!("field label not supported: {name}")));
    }
    let path = if name == "source" { "source.component" } else { name };
    Ok((path.to_owned(), value.strip_prefix('=').unwrap_or(value).to_owned(), is_equal))
}

/// A selector within an object as text. It is a `LabelSelector`, or just labels.
pub(crate) fn shown(selector: &Value) -> String {
    let labels = selector.entries("matchLabels").chain(selector.entries("").filter(|(_, value)| value.is_string()));
    let expression = |expression: &Value| {
        let (key, values) = (expression.text("key"), expression.texts("values").join(","));
        match expression.text("operator") {
            "Exists" => key.to_owned(),
            "DoesNotExist" => format!("!{key}"),
            operator => format!("{key} {} ({values})", operator.to_lowercase()),
        }
    };
    let labels = labels.map(|(name, value)| format!("{name}={}", json::shown(value)));
    labels.chain(selector.items("matchExpressions").iter().map(expression)).collect::<Vec<_>>().join(",")
}
