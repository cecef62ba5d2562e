//! The rules of nodes, ConfigMaps, Secrets, roles, classes, webhooks and Leases that concern several fields.

use super::formats::{self, passes};
use super::place::{Check, Place};
use crate::json::Json;
use crate::limits::{DATA_BYTES_MAX, PARAMETERS_BYTES_MAX, PARAMETERS_MAX};
use crate::rules::defaults::PRIORITY_CLASSES;
use crate::rules::table::by_name;
use crate::rules::{FieldError, names};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};
use std::collections::HashSet;

pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    node_update security_levels data secret_type resources_or_urls same_role subject_namespace provisioner parameters
    priority_class webhook_name review_versions webhook_url webhook_path wildcard_alone wildcard_resources
    lease_strategy json_object
};

fn node_update(spec: &Place<'_>) {
    for name in
        ["podCIDRs", "providerID"].into_iter().filter(|name| spec.old.has(name) && spec.field(name).is_changed())
    {
        spec.field(name).forbidden(&format!("node updates may not change {name} except from \"\" to valid"));
    }
}

fn security_levels(labels: &Place<'_>) {
    for (_, level) in labels.pairs("").filter(|(name, _)| {
        matches!(name.strip_prefix("pod-security.kubernetes.io/"), Some("enforce" | "audit" | "warn"))
    }) {
        level.must(
            matches!(level.str(), "privileged" | "baseline" | "restricted"),
            "must be one of privileged, baseline, restricted",
        );
    }
}

/// Validates a ConfigMap or a Secret. No message has one of their values.
fn data(object: &Place<'_>) {
    let mut bytes = 0;
    for (field, is_encoded) in [("data", object.report.kind == "Secret"), ("binaryData", true)] {
        for (key, entry) in object.pairs(field) {
            let name = Value::from(key);
            formats::config_key(&entry.showing(&name));
            entry
                .showing(&name)
                .must(field == "data" || object["data"].get(key).is_none(), "duplicate of key present in data");
            bytes += if is_encoded { entry.str().trim_end_matches('=').len() * 3 / 4 } else { entry.str().len() };
        }
    }
    if bytes > DATA_BYTES_MAX {
        object.field("data").fail(|path| FieldError::too_long(path, DATA_BYTES_MAX));
    }
    for field in ["data", "binaryData", "immutable"].map(|name| object.field(name)) {
        if object.old.is("immutable") && field.is_changed() {
            field.forbidden("field is immutable when `immutable` is set");
        }
    }
}

/// A Secret has the keys that its type promises.
fn secret_type(secret: &Place<'_>) {
    let require = |key: &str| {
        let entry = secret.key("data", key);
        if entry.is_null() {
            entry.required("");
        }
    };
    let require_json = |key: &str| {
        require(key);
        let entry = secret.key("data", key);
        let bytes = BASE64_STANDARD.decode(entry.str()).unwrap_or_default();
        let is_valid = entry.is_null() || serde_json::from_slice::<Option<Map<String, Value>>>(&bytes).is_ok();
        entry.showing(&"<secret contents redacted>".into()).must(is_valid, "must be an object in JSON");
    };
    let require_text = |entry: Place<'_>| {
        if entry.str().is_empty() {
            entry.required("");
        }
    };
    match secret.text("type") {
        "kubernetes.io/tls" => ["tls.crt", "tls.key"].into_iter().for_each(require),
        "kubernetes.io/dockercfg" => require_json(".dockercfg"),
        "kubernetes.io/dockerconfigjson" => require_json(".dockerconfigjson"),
        "kubernetes.io/basic-auth" if !secret.has("data.username") && !secret.has("data.password") => {
            ["username", "password"].into_iter().for_each(require);
        }
        "kubernetes.io/ssh-auth" => require_text(secret.key("data", "ssh-privatekey")),
        "kubernetes.io/service-account-token" => {
            require_text(secret.key("metadata.annotations", "kubernetes.io/service-account.name"))
        }
        _ => {}
    }
}

fn resources_or_urls(rule: &Place<'_>) {
    let urls = rule.field("nonResourceURLs");
    if !urls.is_null() {
        urls.must(rule.report.kind != "Role", "namespaced rules cannot apply to non-resource URLs");
        let is_alone = !["apiGroups", "resources", "resourceNames"].iter().any(|field| rule.has(field));
        urls.must(is_alone, "rules cannot apply to both regular resources and non-resource URLs");
    }
}

fn same_role(reference: &Place<'_>) {
    reference.must(!reference.is_changed(), "cannot change roleRef");
}

fn subject_namespace(subject: &Place<'_>) {
    if subject["kind"] == "ServiceAccount" && !subject.has("namespace") {
        subject.field("namespace").required("");
    }
}

fn provisioner(at: &Place<'_>) {
    at.check(&at.str().to_lowercase(), names::qualified);
}

fn parameters(all: &Place<'_>) {
    let (count, bytes) = all
        .entries("")
        .fold((0, 0), |(count, bytes), (key, value)| (count + 1, bytes + key.len() + value.text("").len()));
    all.showing(&"".into()).must(all.get("").is_none(), "field can not be empty.");
    if count > PARAMETERS_MAX {
        all.fail(|path| FieldError::too_many(path, count, PARAMETERS_MAX));
    }
    if bytes > PARAMETERS_BYTES_MAX {
        all.fail(|path| FieldError::too_long(path, PARAMETERS_BYTES_MAX));
    }
}

fn priority_class(class: &Place<'_>) {
    let is_builtin = PRIORITY_CLASSES.iter().any(|(name, value)| class.name() == *name && class["value"] == *value);
    if class.name().starts_with("system-") {
        if !is_builtin || class.is("globalDefault") {
            class
                .field("metadata.name")
                .forbidden("priority class names with 'system-' prefix are reserved for system use only");
        }
    } else if class.int("value") > 1_000_000_000 {
        class.field("value").forbidden("maximum allowed value of a user defined priority is 1000000000");
    }
}

fn webhook_name(at: &Place<'_>) {
    formats::subdomain(at);
    at.must(at.str().split('.').count() >= 3, "should be a domain with at least three segments separated by dots");
}

fn review_versions(versions: &Place<'_>) {
    let has_known = versions.items("").iter().any(|version| version == "v1" || version == "v1beta1");
    versions.must(has_known, "must include at least one of v1, v1beta1");
    for version in versions.each("") {
        version.must(!version.str().starts_with(|at: char| at.is_ascii_digit()), "must start with a letter");
    }
}

/// No message has the URL, which may contain a password.
fn webhook_url(url: &Place<'_>) {
    let (scheme, rest) = url.str().split_once("://").unwrap_or_default();
    let (host, hidden) = (rest.split(['/', '?', '#']).next().unwrap_or_default(), Value::from(""));
    let at = url.showing(&hidden);
    at.must(
        scheme.eq_ignore_ascii_case("https"),
        "'https' is the only allowed URL scheme; desired format: https://host[/path]",
    );
    at.must(!host.is_empty() && !host.contains(' '), "host must be specified; desired format: https://host[/path]");
    at.must(!host.contains('@'), "user information is not permitted in the URL");
    at.must(
        !rest.trim_end_matches(['?', '#']).contains(['?', '#']),
        "query parameters and fragments are not permitted in the URL",
    );
}

fn webhook_path(at: &Place<'_>) {
    if !matches!(at.str(), "" | "/") {
        at.must(at.str().starts_with('/'), "must start with a '/'");
        let path = at.str().strip_prefix('/').unwrap_or(at.str());
        let is_valid = path.strip_suffix('/').unwrap_or(path).split('/').all(|part| passes(part, names::subdomain));
        at.must(is_valid, "each segment must be a lowercase RFC 1123 subdomain");
    }
}

fn wildcard_alone(list: &Place<'_>) {
    list.must(
        list.items("").len() == 1 || !list.texts("").contains(&"*"),
        "if '*' is present, must not specify other values",
    );
}

/// No resource follows a wildcard that covers it.
fn wildcard_resources(list: &Place<'_>) {
    let all = list.texts("");
    list.must(all.len() == 1 || !all.contains(&"*/*"), "if '*/*' is present, must not specify other resources");
    let last_plain = all.iter().rfind(|name| !name.contains('/') && !name.is_empty());
    let is_covered = all.contains(&"*") && last_plain != Some(&"*");
    list.must(!is_covered, "if '*' is present, must not specify other resources without subresources");
    let mut seen = HashSet::new();
    for item in list.each("") {
        let Some((resource, subresource)) = item.str().split_once('/') else { continue };
        let is_covered = seen.contains(&(resource, "*")) || seen.contains(&("*", subresource));
        item.must(!is_covered, "an earlier resource with a wildcard covers it");
        seen.insert((resource, subresource));
    }
}

fn lease_strategy(at: &Place<'_>) {
    if at.str().contains('/') { formats::qualified(at) } else { at.one_of(&["OldestEmulationVersion"]) }
}

/// A field whose content Kubernetes does not interpret.
fn json_object(at: &Place<'_>) {
    if !at.is_object() {
        at.required("must be a JSON object");
    }
}
