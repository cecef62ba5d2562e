//! Validates a single container: its environment variables, its use of the downward API, and its security context.

use super::formats::consists_of;
use super::place::{Check, Place};
use super::requests::HUGE_PAGES;
use crate::json::Json;
use crate::rules::table::by_name;
use crate::rules::{names, quantities};

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    variable_name variable_source variables_source variable_field file_field resource_field header_name
    privilege_escalation trimmed windows_user
};

/// The pod fields that the downward API can expose as an environment variable.
const VARIABLE_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// The pod fields that the downward API can expose as a file in a volume.
const FILE_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// The requests and limits that the downward API can expose, in addition to huge pages.
const RESOURCE_FIELDS: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const CPU_DIVISORS: &[&str] = &["1m", "1"];
const BYTE_DIVISORS: &[&str] = &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

fn variable_name(name: &Place<'_>) {
    let is_printable = name.str().bytes().all(|byte| matches!(byte, b' '..=b'~'));
    let detail = "a valid environment variable name must consist only of printable ASCII characters other than '='";
    name.must(is_printable && !name.str().contains('='), detail);
}

/// The source of one variable: `valueFrom`.
fn variable_source(source: &Place<'_>) {
    one_source(source, &["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"]);
}

/// The source of many variables: an item of `envFrom`.
fn variables_source(source: &Place<'_>) {
    one_source(source, &["configMapRef", "secretRef"]);
}

fn one_source(source: &Place<'_>, fields: &[&str]) {
    let detail = match fields.iter().filter(|field| source.has(field)).count() {
        0 => format!("must specify one of: `{}`", fields.join("`, `")),
        1 => return,
        _ => "may not have more than one field specified at a time".to_owned(),
    };
    // The error shows an empty value, and not the whole source.
    source.with_value(&"".into()).invalid(&detail);
}

fn variable_field(path: &Place<'_>) {
    // `spec.host` is a legacy alias of `spec.nodeName`. It is accepted, but errors do not list it as supported.
    if path.str() != "spec.host" {
        downward_field(path, VARIABLE_FIELDS);
    }
}

fn file_field(path: &Place<'_>) {
    downward_field(path, FILE_FIELDS);
}

/// A field of the pod that the kubelet can pass on: one of `supported`, or a single label or annotation, such as
/// `metadata.labels['app']`.
fn downward_field(path: &Place<'_>, supported: &[&str]) {
    match path.str().strip_suffix("']").and_then(|rest| rest.split_once("['")) {
        Some(("metadata.labels", key)) => path.check(key, names::qualified),
        Some(("metadata.annotations", key)) => path.check(&key.to_lowercase(), names::qualified),
        Some(_) => path.invalid("does not support subscript"),
        None => path.one_of(supported),
    }
}

/// Validates a `resourceFieldRef`: the request or limit to expose, and the divisor that sets its unit.
fn resource_field(selector: &Place<'_>) {
    let resource = selector.field("resource");
    let name = resource.str().strip_prefix("limits.").or(resource.str().strip_prefix("requests.")).unwrap_or_default();
    if !name.starts_with(HUGE_PAGES) && !resource.str().is_empty() {
        resource.one_of(RESOURCE_FIELDS);
    }

    // Go writes an unset divisor as zero.
    let divisor = selector.field("divisor");
    let Some(unit) = quantities::parse(&divisor).filter(|unit| unit.milli() != 0) else { return };
    let supported = if name == "cpu" { CPU_DIVISORS } else { BYTE_DIVISORS };
    if !supported.contains(&unit.canonical().as_str()) {
        divisor.invalid(&format!("only divisor's values {} are supported with this resource", supported.join(", ")));
    }
}

fn header_name(name: &Place<'_>) {
    name.must(consists_of(name.str(), "-"), "a valid HTTP header must consist of alphanumeric characters or '-'");
}

/// A container that disables privilege escalation must not be privileged or add `CAP_SYS_ADMIN`.
fn privilege_escalation(context: &Place<'_>) {
    if context["allowPrivilegeEscalation"] != false {
        return;
    }
    if context.is("privileged") {
        context.invalid("cannot set `allowPrivilegeEscalation` to false and `privileged` to true");
    }
    if context.texts("capabilities.add").contains(&"CAP_SYS_ADMIN") {
        context.invalid("cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN");
    }
}

pub(super) fn trimmed(text: &Place<'_>) {
    text.must(text.str().trim() == text.str(), "must not have leading or trailing whitespace");
}

fn windows_user(name: &Place<'_>) {
    const RESERVED_CHARACTERS: &str = "\"/\\:;|=,+*?<>@[]";

    let (domain, user) = name.str().split_once('\\').unwrap_or(("", name.str()));
    let is_blank = user.trim_matches(['.', ' ']).is_empty();
    let is_user = user.len() <= 104 && !is_blank && !user.contains(|c| RESERVED_CHARACTERS.contains(c));
    let is_valid = is_user && domain.len() < 256 && !name.str().contains(char::is_control);

    let detail = "must be a Windows user name of at most 104 characters, perhaps after a domain and a backslash";
    name.must(is_valid, detail);
}
