//! Serves the discovery documents, which list the API's groups, versions and resources. Aggregated discovery returns
//! all of them in a single response.

use mechi_model::rules::resources::Resource;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::sync::Arc;

/// The media type of the aggregated form.
pub(crate) const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The resources of one version of a group. The slice is never empty, so `version[0]` supplies the group and version.
pub(crate) type Version<'a> = &'a [Arc<Resource>];

/// The answer to `/version`: the release whose API is served.
pub(crate) fn version() -> Value {
    let platform = format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH);
    json!({
        "major": "1",
        "minor": "37",
        "gitVersion": concat!("v1.37.2+mechi-", env!("CARGO_PKG_VERSION")),
        "gitCommit": "",
        "gitTreeState": "",
        "buildDate": "",
        "goVersion": "",
        "compiler": "rustc",
        "platform": platform,
    })
}

/// Splits resources into group versions. Built-in groups come first, and each group starts with its preferred version.
pub(crate) fn by_version(resources: &mut [Arc<Resource>]) -> Vec<Version<'_>> {
    resources.sort_by_cached_key(|resource| {
        let Resource { group, version, .. } = &**resource;
        let is_extension = group.contains('.') && !group.ends_with(".k8s.io");
        (is_extension, group.clone(), Reverse(rank(version)), version.clone())
    });

    resources.chunk_by(|first, second| first.group == second.group && first.version == second.version).collect()
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stability {
    Alpha,
    Beta,
    Stable,
}

/// The priority of a version such as `v2beta1`. The fields are compared in order, and the greater rank is preferred.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    stability: Stability,
    major: u32,
    minor: u32,
}

/// Ranks a version. A name of another form gets `None`, which is below every rank.
fn rank(version: &str) -> Option<Rank> {
    let numbers = version.strip_prefix('v')?;
    let (stability, major, minor) = if let Some((major, minor)) = numbers.split_once("beta") {
        (Stability::Beta, major, minor)
    } else if let Some((major, minor)) = numbers.split_once("alpha") {
        (Stability::Alpha, major, minor)
    } else {
        (Stability::Stable, numbers, "0")
    };

    Some(Rank { stability, major: major.parse().ok()?, minor: minor.parse().ok()? })
}

/// Answers a path below `/api` or `/apis`. Returns `None` if there is no such group or version.
pub(crate) fn answer(versions: &[Version<'_>], path: &[&str], is_aggregated: bool) -> Option<Value> {
    // `/api` serves only the core group, whose name is empty. `/apis` serves all other groups.
    let wants_core = path[0] == "api";
    let mut groups = versions
        .chunk_by(|first, second| first[0].group == second[0].group)
        .filter(|group| group_name(group).is_empty() == wants_core);

    let document = match path {
        [_] if is_aggregated => json!({
            "kind": "APIGroupDiscoveryList",
            "apiVersion": "apidiscovery.k8s.io/v2",
            "metadata": {},
            "items": groups.map(aggregated_group).collect::<Value>(),
        }),
        ["api"] => json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []}),
        ["apis"] => {
            let groups: Value = groups.map(api_group).collect();
            json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
        }
        ["apis", name] => api_group(groups.find(|group| group_name(group) == *name)?),
        _ => {
            let api_version = path[1..].join("/");
            let version = groups.flatten().find(|version| version[0].api_version() == api_version)?;
            let resources: Value = version.iter().flat_map(|resource| api_resources(resource)).collect();
            json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api_version, "resources": resources})
        }
    };
    Some(document)
}

fn group_name<'a>(group: &[Version<'a>]) -> &'a str {
    &group[0][0].group
}

fn api_group(group: &[Version<'_>]) -> Value {
    let versions: Vec<Value> = group
        .iter()
        .map(|version| json!({"groupVersion": version[0].api_version(), "version": version[0].version}))
        .collect();

    json!({
        "kind": "APIGroup",
        "apiVersion": "v1",
        "name": group_name(group),
        "preferredVersion": versions[0],
        "versions": versions,
    })
}

/// Returns the entries of a resource and of its subresources in an `APIResourceList`.
fn api_resources(resource: &Resource) -> Vec<Value> {
    let mut entries = vec![json!({
        "name": resource.plural,
        "singularName": resource.singular,
        "namespaced": resource.is_namespaced,
        "kind": resource.kind,
        "verbs": verbs(resource),
        "shortNames": resource.short_names,
        "categories": resource.categories,
    })];

    for subresource in &resource.subresources {
        let kind = response_kind(resource, subresource);
        entries.push(json!({
            "name": format!("{}/{subresource}", resource.plural),
            "singularName": "",
            "namespaced": resource.is_namespaced,
            "group": kind["group"],
            "version": kind["version"],
            "kind": kind["kind"],
            "verbs": subresource_verbs(subresource),
        }));
    }
    entries
}

fn aggregated_group(group: &[Version<'_>]) -> Value {
    let mut versions = Vec::new();
    for version in group {
        let resources: Value = version.iter().map(|resource| aggregated_resource(resource)).collect();
        versions.push(json!({"version": version[0].version, "freshness": "Current", "resources": resources}));
    }

    json!({"metadata": {"name": group_name(group)}, "versions": versions})
}

fn aggregated_resource(resource: &Resource) -> Value {
    let mut subresources = Vec::new();
    for subresource in &resource.subresources {
        subresources.push(json!({
            "subresource": subresource,
            "responseKind": response_kind(resource, subresource),
            "verbs": subresource_verbs(subresource),
        }));
    }

    json!({
        "resource": resource.plural,
        "singularResource": resource.singular,
        "responseKind": response_kind(resource, ""),
        "scope": if resource.is_namespaced { "Namespaced" } else { "Cluster" },
        "verbs": verbs(resource),
        "shortNames": resource.short_names,
        "categories": resource.categories,
        "subresources": subresources,
    })
}

/// Returns the group, version and kind of a subresource's objects. The empty name stands for the resource itself.
fn response_kind(resource: &Resource, subresource: &str) -> Value {
    let (group, version, kind) = match subresource {
        "scale" => ("autoscaling", "v1", "Scale"),
        "binding" => ("", "v1", "Binding"),
        "eviction" => ("policy", "v1", "Eviction"),
        "token" => ("authentication.k8s.io", "v1", "TokenRequest"),
        _ => (&*resource.group, &*resource.version, &*resource.kind),
    };
    json!({"group": group, "version": version, "kind": kind})
}

fn verbs(resource: &Resource) -> &'static [&'static str] {
    if resource.is_review {
        &["create"]
    } else if resource.builtin_kind() == "Namespace" {
        &["create", "delete", "get", "list", "patch", "update", "watch"]
    } else {
        &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"]
    }
}

fn subresource_verbs(subresource: &str) -> &'static [&'static str] {
    match subresource {
        "binding" | "eviction" | "token" => &["create"],
        _ => &["get", "patch", "update"],
    }
}
