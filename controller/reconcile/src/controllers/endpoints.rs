//! The endpoints controller: lists the pods of a Service in its EndpointSlices and its Endpoints. For a Service without
//! a selector it copies the user's Endpoints into slices, since kube-proxy reads only those.

use super::step::{OWNERS, Step, put};
use super::{Now, Plan};
use crate::limits::{ENDPOINTS_ADDRESSES_MAX, SLICE_ENDPOINTS_MAX};
use mechi_model::cache::{Cache, View};
use mechi_model::digest::{fnv, letters, mix};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::objects::resources::{self, ENDPOINTS, SLICES};
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const OF_PODS: &str = "endpointslice-controller.k8s.io";
const MIRRORED: &str = "endpointslicemirroring-controller.k8s.io";

/// The endpoints that have the same type of address and the same ports, by those two as text.
type Groups = BTreeMap<(&'static str, String), (Value, Vec<Value>)>;

pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::guarding(cache, key, now, |step| {
        let service = step.owner;
        // The garbage collector would delete at once what is created for it.
        if service.is_terminating() && service.texts("metadata.finalizers").iter().any(|name| is_collectors(name)) {
            return;
        }
        let (manager, groups) = match service.text("spec.type") {
            "ExternalName" => (OF_PODS, Groups::new()),
            _ if service.has("spec.selector") => (OF_PODS, of_pods(cache, &service)),
            _ => (MIRRORED, mirrored(cache, service)),
        };
        let slices = slices(step, manager, &groups);
        let is_own = |slice: &View<'_>| matches!(slice.at("metadata.labels")[MANAGED_BY].text(""), OF_PODS | MIRRORED);
        let surplus = step.dependents(SLICES).into_iter().filter(|old| is_own(old) && !slices.contains_key(old.name()));
        let surplus: Vec<View<'_>> = surplus.filter(|old| !old.is_terminating()).collect();
        // Slices are removed last, so that no endpoint is missing in between.
        _ = slices.into_values().all(|slice| apply(step, SLICES, slice))
            && surplus.iter().all(|old| step.delete(old.key));
        if manager == OF_PODS && !groups.is_empty() {
            apply(step, ENDPOINTS, endpoints(step, &groups));
        }
    })
}

fn is_collectors(finalizer: &str) -> bool {
    [mechi_model::objects::delete::ORPHAN, mechi_model::objects::delete::FOREGROUND].contains(&finalizer)
}

/// Whether a pod is an endpoint of a Service.
pub(super) fn selects(service: &Value, pod: &Pod) -> bool {
    let has = |(name, value): (&String, &Value)| pod.metadata.labels.get(name).is_some_and(|own| value == own);
    !pod.status.pod_ip.is_empty()
        && !pod.has_ended()
        && service.has("spec.selector")
        && service.entries("spec.selector").all(has)
}

fn family(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

fn add(groups: &mut Groups, address: &str, ports: &Value, mut endpoint: Value) {
    endpoint.set("addresses", [address].as_slice());
    groups.entry((family(address), ports.to_string())).or_insert_with(|| (ports.clone(), Vec::new())).1.push(endpoint);
}

fn of_pods(cache: &Cache, service: &Value) -> Groups {
    let (mut groups, families) = (Groups::new(), service.texts("spec.ipFamilies"));
    for pod in cache.in_namespace::<Pod>(service.namespace()).filter(|pod| selects(service, pod)) {
        let (meta, is_terminating) = (&pod.metadata, pod.metadata.is_terminating());
        let is_ready = service.is("spec.publishNotReadyAddresses") || pod.is_ready() && !is_terminating;
        let mut endpoint = json!({
            "conditions": {"ready": is_ready, "serving": pod.is_ready(), "terminating": is_terminating},
            "targetRef": {"kind": "Pod", "namespace": meta.namespace, "name": meta.name, "uid": meta.uid},
        });
        let node = cache.get::<Node>("", &pod.spec.node_name);
        endpoint.set("nodeName", node.map(|node| &*node.metadata.name));
        endpoint.set("zone", node.and_then(|node| node.metadata.labels.get("topology.kubernetes.io/zone")).cloned());
        let is_named = pod.spec.extra.get("subdomain").is_some_and(|subdomain| subdomain == service.name());
        endpoint.set("hostname", pod.spec.extra.get("hostname").filter(|_| is_named).cloned());
        let ports: Value = service.items("spec.ports").iter().filter_map(|port| resolved(port, pod)).collect();
        let others = pod.status.extra.get("podIPs").into_iter().flat_map(|all| all.items("")).map(|one| one.text("ip"));
        let addresses = [&*pod.status.pod_ip].into_iter().chain(others.filter(|other| *other != pod.status.pod_ip));
        for address in addresses.filter(|address| families.is_empty() || families.contains(&family(address))) {
            add(&mut groups, address, &ports, endpoint.clone());
        }
    }
    if groups.is_empty() {
        // An empty slice tells a Service without pods from one that was not reconciled yet.
        let family = if families.first() == Some(&"IPv6") { "IPv6" } else { "IPv4" };
        groups.insert((family, String::new()), (Value::Null, Vec::new()));
    }
    groups
}

/// A Service's port with the number that it has in a pod; `None` if the pod has no port of that name.
fn resolved(port: &Value, pod: &Pod) -> Option<Value> {
    let sidecars = pod.spec.init_containers.iter().filter(|one| one.extra.get("restartPolicy").is_some());
    let named = || {
        let mut own = pod.spec.containers.iter().chain(sidecars).flat_map(|container| &container.ports);
        let found = own.find(|own| port["targetPort"] == own.name && port["protocol"] == own.protocol)?;
        Some(found.container_port.into())
    };
    let mut resolved = json!({"name": port.text("name"), "port": port["targetPort"].as_i64().or_else(named)?});
    ["protocol", "appProtocol"].iter().for_each(|field| resolved.copy(field, port));
    Some(resolved)
}

fn mirrored(cache: &Cache, service: View<'_>) -> Groups {
    let mut groups = Groups::new();
    let is_mirrored =
        |found: &View<'_>| found.at("metadata.labels")["endpointslice.kubernetes.io/skip-mirror"] != "true";
    let source = cache.view_named(ENDPOINTS, service.namespace(), service.name()).filter(is_mirrored);
    for subset in source.iter().flat_map(|source| source.object.items("subsets")) {
        let mut ports = subset["ports"].clone();
        ports.items_mut("").iter_mut().for_each(|port| port.fill("name", ""));
        for (list, is_ready) in [("addresses", true), ("notReadyAddresses", false)] {
            for address in subset.items(list) {
                let mut endpoint = json!({"conditions": {"ready": is_ready}});
                ["hostname", "nodeName", "targetRef"].iter().for_each(|field| endpoint.copy(field, address));
                add(&mut groups, address.text("ip"), &ports, endpoint);
            }
        }
    }
    groups
}

/// An object for the Service, with its labels.
fn dependent(step: &Step<'_>, name: &str) -> Value {
    let mut object = json!({"metadata": {"name": name, "ownerReferences": [step.reference()]}});
    object.copy("metadata.labels", &step.owner);
    if step.owner.text("spec.clusterIP") == "None" {
        put(&mut object, "metadata.labels", "service.kubernetes.io/headless", "");
    }
    object
}

/// The slices by their names, which follow from their ports and their number. So two controllers create the same ones.
fn slices(step: &Step<'_>, manager: &str, groups: &Groups) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    for ((family, text), (ports, endpoints)) in groups {
        let parts = endpoints.chunks(SLICE_ENDPOINTS_MAX).chain(endpoints.is_empty().then_some(&[][..]));
        for (n, part) in parts.enumerate() {
            let identity = format!("{} {family} {text} {n}", step.owner.meta.uid);
            let name = format!("{}-{}", step.owner.name(), letters(mix(fnv(identity.bytes())), 8));
            let mut slice = dependent(step, &name);
            put(&mut slice, "metadata.labels", "kubernetes.io/service-name", step.owner.name());
            put(&mut slice, "metadata.labels", MANAGED_BY, manager);
            slice.set("addressType", *family);
            slice.set("ports", ports.clone());
            slice.set("endpoints", part);
            all.insert(name, slice);
        }
    }
    all
}

/// The older form, which has only the first type of address, and no terminating pods.
fn endpoints(step: &Step<'_>, groups: &Groups) -> Value {
    let (mut object, mut room) = (dependent(step, step.owner.name()), ENDPOINTS_ADDRESSES_MAX);
    put(&mut object, "metadata.labels", "endpoints.kubernetes.io/managed-by", "endpoint-controller");
    let first = step.owner.texts("spec.ipFamilies").first().copied().unwrap_or("IPv4");
    for (_, (ports, endpoints)) in groups.iter().filter(|((family, _), _)| *family == first) {
        let (mut ready, mut unready) = (Vec::new(), Vec::new());
        let listed = endpoints.iter().filter(|one| one.is("conditions.ready") || !one.is("conditions.terminating"));
        for endpoint in listed.take(room) {
            let mut address = json!({"ip": endpoint["addresses"][0]});
            ["hostname", "nodeName", "targetRef"].iter().for_each(|field| address.copy(field, endpoint));
            if endpoint.is("conditions.ready") { &mut ready } else { &mut unready }.push(address);
        }
        room -= ready.len() + unready.len();
        if !ready.is_empty() || !unready.is_empty() {
            object.push("subsets", json!({"addresses": ready, "notReadyAddresses": unready, "ports": ports}));
        }
    }
    object
}

/// Creates an object, or makes the existing one equal to it. Returns whether it is as wanted after this step.
fn apply(step: &mut Step<'_>, resource: &str, mut wanted: Value) -> bool {
    let Some(old) = step.cache.view_named(resource, step.owner.namespace(), wanted.name()) else {
        return step.create(resource, wanted);
    };
    mechi_model::objects::complete(&resources::named(resource), &mut wanted);
    // Endpoints that a user or an earlier Service has left keep their owners.
    let paths = ["metadata.labels", "endpoints", "ports", "subsets", OWNERS].into_iter();
    let is_free = old.meta.owner_references.is_empty();
    let differing: Vec<&str> =
        paths.filter(|path| old.at(path) != wanted.at(path) && (*path != OWNERS || is_free)).collect();
    differing.is_empty() || step.edit(old.key, |object| differing.iter().for_each(|path| object.copy(path, &wanted)))
}

/// The load balancer controller. There is no device to configure, so a Service's load balancer is its cluster address.
pub(super) fn balance(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::guarding(cache, key, now, |step| {
        let service = step.owner;
        let is_wanted = service.text("spec.type") == "LoadBalancer" && !service.has("spec.loadBalancerClass");
        if is_wanted && !service.is_terminating() && service.has("spec.clusterIP") {
            let ingress = json!([{"ip": service.text("spec.clusterIP"), "ipMode": "Proxy"}]);
            step.new.fill("status.loadBalancer.ingress", ingress);
        }
    })
}
