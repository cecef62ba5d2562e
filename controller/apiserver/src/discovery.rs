//! Discovery: which groups, versions and resources there are. The aggregated form has all of them in one answer.

use mechi_model::objects::resources::Resource;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::sync::Arc;

/// The media type of the aggregated form.
pub(crate) const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The resources of one version of a group.
pub(crate) type Version<'a> = &'a [Arc<Resource>];

/// The answer to `/version`: the release whose API is served.
pub(crate) fn version() -> Value {
    let platform = format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH);
    json!({
        "major": "1", "minor": "37", "gitVersion": concat!("v1.37.2+mechi-", env!("CARGO_PKG_VERSION")), "gitCommit": "",
        "gitTreeState": "", "buildDate": "", "goVersion": "", "compiler": "rustc", "platform": platform,
    })
}

/// Sorts resources by group, built-in groups first, and then by version, the preferred one first. Returns the versions.
pub(crate) fn by_version(resources: &mut [Arc<Resource>]) -> Vec<Version<'_>> {
    let is_extension = |group: &str| group.contains('.') && !group.ends_with(".k8s.io");
    resources.sort_by_cached_key(|one| {
        (is_extension(&one.group), one.group.clone(), Reverse(rank(&one.version)), one.version.clone())
    });
    resources.chunk_by(|one, next| (&one.group, &one.version) == (&next.group, &next.version)).collect()
}

/// Stable versions rank above betas, those above alphas, and then higher numbers above lower ones.
fn rank(version: &str) -> Option<(u8, u32, u32)> {
    let rest = version.strip_prefix('v')?;
    let split = |(stability, word)| rest.split_once(word).map(|(major, minor)| (stability, major, minor));
    let (stability, major, minor) = [(1, "beta"), (0, "alpha")].into_iter().find_map(split).unwrap_or((2, rest, "0"));
    Some((stability, major.parse().ok()?, minor.parse().ok()?))
}

/// The answer to a path below `/api` or `/apis`; `None` if there is no such group or version.
pub(crate) fn answer(versions: &[Version<'_>], path: &[&str], is_aggregated: bool) -> Option<Value> {
    let groups = versions.chunk_by(|one, next| one[0].group == next[0].group);
    let mut groups = groups.filter(|group| group[0][0].group.is_empty() == (path[0] == "api"));
    Some(match path {
        [_] if is_aggregated => {
            let items: Value = groups.map(aggregated).collect();
            json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items})
        }
        ["api"] => json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []}),
        ["apis"] => json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups.map(group).collect::<Value>()}),
        ["apis", name] => group(groups.find(|group| group[0][0].group == *name)?),
        _ => {
            let name = path[1..].join("/");
            let version = groups.flatten().find(|version| version[0].api_version() == name)?;
            let resources: Value = version.iter().flat_map(|resource| listed(resource)).collect();
            json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": name, "resources": resources})
        }
    })
}

fn group(versions: &[Version<'_>]) -> Value {
    let named: Vec<Value> =
        versions.iter().map(|one| json!({"groupVersion": one[0].api_version(), "version": one[0].version})).collect();
    json!({"kind": "APIGroup", "apiVersion": "v1", "name": versions[0][0].group, "preferredVersion": named[0], "versions": named})
}

fn verbs(resource: &Resource) -> Vec<&'static str> {
    let all = ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
    let is_offered = |verb: &&str| match *verb {
        "create" => true,
        "deletecollection" if resource.builtin_kind() == "Namespace" => false,
        _ => !resource.is_review,
    };
    all.into_iter().filter(is_offered).collect()
}

/// The group, version and kind of a subresource's objects, and its verbs.
fn subresource(resource: &Resource, name: &str) -> (Value, &'static [&'static str]) {
    let (group, version, kind) = match name {
        "scale" => ("autoscaling", "v1", "Scale"),
        "binding" => ("", "v1", "Binding"),
        "eviction" => ("policy", "v1", "Eviction"),
        "token" => ("authentication.k8s.io", "v1", "TokenRequest"),
        _ => (&*resource.group, &*resource.version, &*resource.kind),
    };
    let verbs: &[&str] =
        if matches!(name, "binding" | "eviction" | "token") { &["create"] } else { &["get", "patch", "update"] };
    (json!({"group": group, "version": version, "kind": kind}), verbs)
}

fn listed(resource: &Resource) -> Vec<Value> {
    let mut all = vec![json!({
        "name": resource.plural, "singularName": resource.singular, "namespaced": resource.is_namespaced, "kind": resource.kind,
        "verbs": verbs(resource), "shortNames": resource.short_names, "categories": resource.categories,
    })];
    all.extend(resource.subresources.iter().map(|name| {
        let (kind, verbs) = subresource(resource, name);
        json!({
            "name": format!("{}/{name}", resource.plural), "singularName": "", "namespaced": resource.is_namespaced,
            "group": kind["group"], "version": kind["version"], "kind": kind["kind"], "verbs": verbs,
        })
    }));
    all
}

fn aggregated(versions: &[Version<'_>]) -> Value {
    let resource = |resource: &Arc<Resource>| {
        let part = |name: &String| {
            let (kind, verbs) = subresource(resource, name);
            json!({"subresource": name, "responseKind": kind, "verbs": verbs})
        };
        json!({
            "resource": resource.plural, "singularResource": resource.singular, "responseKind": subresource(resource, "").0,
            "scope": if resource.is_namespaced { "Namespaced" } else { "Cluster" }, "verbs": verbs(resource),
            "shortNames": resource.short_names, "categories": resource.categories,
            "subresources": resource.subresources.iter().map(part).collect::<Value>(),
        })
    };
    let version = |one: &Version<'_>| json!({"version": one[0].version, "freshness": "Current", "resources": one.iter().map(resource).collect::<Value>()});
    json!({"metadata": {"name": versions[0][0].group}, "versions": versions.iter().map(version).collect::<Value>()})
}
