//! The rules of webhook configurations.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names::{self, passes};
use crate::rules::table::by_name;
use serde_json::Value;
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] =
    by_name!(webhook_name review_versions webhook_url webhook_path wildcard_alone wildcard_resources);

fn webhook_name(name: &Place<'_>) {
    formats::subdomain(name);
    name.must(name.str().split('.').count() >= 3, "should be a domain with at least three segments separated by dots");
}

fn review_versions(versions: &Place<'_>) {
    let has_known = versions.as_items().iter().any(|version| version == "v1" || version == "v1beta1");
    versions.must(has_known, "must include at least one of v1, v1beta1");

    for version in versions.each_item() {
        version.must(!version.str().starts_with(|c: char| c.is_ascii_digit()), "must start with a letter");
    }
}

fn webhook_url(url: &Place<'_>) {
    let (scheme, rest) = url.str().split_once("://").unwrap_or_default();
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let is_https = scheme.eq_ignore_ascii_case("https");
    let has_host = !host.is_empty() && !host.contains(' ');
    let has_query_or_fragment = rest.trim_end_matches(['?', '#']).contains(['?', '#']);

    // The URL may contain a password, so no error shows it.
    let blank = Value::from("");
    let url = url.with_value(&blank);
    url.must(is_https, "'https' is the only allowed URL scheme; desired format: https://host[/path]");
    url.must(has_host, "host must be specified; desired format: https://host[/path]");
    url.must(!host.contains('@'), "user information is not permitted in the URL");
    url.must(!has_query_or_fragment, "query parameters and fragments are not permitted in the URL");
}

fn webhook_path(place: &Place<'_>) {
    let path = place.str();
    if matches!(path, "" | "/") {
        return;
    }
    place.must(path.starts_with('/'), "must start with a '/'");

    let relative = path.strip_prefix('/').unwrap_or(path);
    let mut segments = relative.strip_suffix('/').unwrap_or(relative).split('/');
    let is_valid = segments.all(|segment| passes(segment, names::subdomain));
    place.must(is_valid, "each segment must be a lowercase RFC 1123 subdomain");
}

fn wildcard_alone(list: &Place<'_>) {
    if list.as_texts().contains(&"*") {
        list.must(list.as_items().len() == 1, "if '*' is present, must not specify other values");
    }
}

/// A resource must not be listed after a wildcard that covers it. As in Kubernetes, it may be listed before the
/// wildcard.
fn wildcard_resources(list: &Place<'_>) {
    let resources = list.as_texts();
    if resources.contains(&"*/*") {
        list.must(resources.len() == 1, "if '*/*' is present, must not specify other resources");
    }
    if resources.contains(&"*") {
        let last_without_subresource = resources.iter().rfind(|name| !name.contains('/') && !name.is_empty());
        let detail = "if '*' is present, must not specify other resources without subresources";
        list.must(last_without_subresource == Some(&"*"), detail);
    }

    let mut earlier = HashSet::new();
    for item in list.each_item() {
        let Some((resource, subresource)) = item.str().split_once('/') else { continue };
        let is_covered = earlier.contains(&(resource, "*")) || earlier.contains(&("*", subresource));
        item.must(!is_covered, "an earlier resource with a wildcard covers it");
        earlier.insert((resource, subresource));
    }
}
