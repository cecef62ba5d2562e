//! The endpoints controller: lists the pods of a Service in its EndpointSlices, and in the older kind Endpoints.
//!
//! For a Service without a selector, the user writes the Endpoints. The controller then mirrors them into slices, since
//! kube-proxy reads only slices.
//!
//! # Stale caches and crashes
//!
//! Each reconcile computes all objects anew, and writes those that differ. Their names follow from the Service and its
//! ports, so two controllers create the same ones, and the store refuses the duplicates. Pods, nodes and slices only
//! advise: a list from a stale cache is corrected when their change arrives. Surplus slices are deleted last, so no
//! endpoint is missing if the writes take several steps.

use super::fields::{self, OWNERS};
use super::step::Step;
use super::{Now, Plan};
use crate::limits::{ENDPOINTS_ADDRESSES_MAX, SLICE_ENDPOINTS_MAX};
use mechi_model::cache::{Cache, View};
use mechi_model::digest::{fnv, letters, mix};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules;
use mechi_model::rules::delete::{FOREGROUND, ORPHAN};
use mechi_model::rules::resources::{self, ENDPOINTS, SLICES};
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The label that names the Service of a slice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The label that names the controller of a slice.
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

/// The value of [`MANAGED_BY`] in slices that list pods.
const POD_MANAGER: &str = "endpointslice-controller.k8s.io";

/// The value of [`MANAGED_BY`] in slices that mirror a user's Endpoints.
const MIRROR_MANAGER: &str = "endpointslicemirroring-controller.k8s.io";

/// The fields that an endpoint of a slice has in common with an address of Endpoints.
const SHARED_FIELDS: [&str; 3] = ["hostname", "nodeName", "targetRef"];

/// Reconciles a Service.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::run(cache, key, now, reconcile_service)
}

fn reconcile_service(step: &mut Step<'_>) {
    let service = step.owner;

    // While the garbage collector deletes or orphans the dependents, new ones would keep it from finishing.
    let finalizers = service.texts("metadata.finalizers");
    if service.is_terminating() && (finalizers.contains(&ORPHAN) || finalizers.contains(&FOREGROUND)) {
        return;
    }

    if service.text("spec.type") == "ExternalName" {
        sync_slices(step, POD_MANAGER, &Groups::default());
    } else if service.has("spec.selector") {
        let groups = Groups::of_pods(step.cache, &service);
        sync_slices(step, POD_MANAGER, &groups);
        create_or_update(step, ENDPOINTS, desired_endpoints(step, &groups));
    } else {
        let groups = Groups::of_user_endpoints(step.cache, &service);
        sync_slices(step, MIRROR_MANAGER, &groups);
    }
}

/// Whether a pod is an endpoint of a Service. It need not be ready.
fn is_endpoint_of(service: &Value, pod: &Pod) -> bool {
    if pod.status.pod_ip.is_empty() || pod.has_ended() || !service.has("spec.selector") {
        return false;
    }
    let labels = &pod.metadata.labels;
    service.entries("spec.selector").all(|(name, required)| labels.get(name).is_some_and(|value| required == value))
}

/// The endpoints of a Service, grouped by what one slice can hold: one type of address, and one list of ports.
#[derive(Default)]
struct Groups {
    by_key: BTreeMap<GroupKey, Group>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    address_type: &'static str,
    /// The ports as JSON, since a `Value` has no order.
    ports_text: String,
}

#[derive(Default)]
struct Group {
    ports: Value,
    endpoints: Vec<Value>,
}

impl Groups {
    /// The endpoints of the pods that a Service selects. There is always at least one group.
    fn of_pods(cache: &Cache, service: &Value) -> Self {
        let families = service.texts("spec.ipFamilies");

        let mut groups = Self::default();
        let label = service.entries("spec.selector").find_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
        for pod in cache.labelled::<Pod>(service.namespace(), label).filter(|pod| is_endpoint_of(service, pod)) {
            let endpoint = pod_endpoint(cache, service, pod);
            let ports: Value = service.items("spec.ports").iter().filter_map(|port| resolve_port(port, pod)).collect();
            for address in pod_addresses(pod) {
                if families.is_empty() || families.contains(&address_type(address)) {
                    groups.add(address, &ports, endpoint.clone());
                }
            }
        }

        // A Service without pods gets an empty slice, so that clients can see that it has been reconciled.
        if groups.by_key.is_empty() {
            let address_type = if families.first() == Some(&"IPv6") { "IPv6" } else { "IPv4" };
            groups.by_key.insert(GroupKey { address_type, ports_text: String::new() }, Group::default());
        }
        groups
    }

    /// The endpoints that a user has listed in the Endpoints object with the same name as the Service.
    fn of_user_endpoints(cache: &Cache, service: &Value) -> Self {
        let mut groups = Self::default();
        let Some(source) = cache.view_named(ENDPOINTS, service.namespace(), service.name()) else { return groups };
        if fields::label(&source, "endpointslice.kubernetes.io/skip-mirror") == "true" {
            return groups;
        }

        for subset in source.items("subsets") {
            let mut ports = subset["ports"].clone();
            for port in ports.as_array_mut().into_iter().flatten() {
                port.fill("name", "");
            }

            for (list, is_ready) in [("addresses", true), ("notReadyAddresses", false)] {
                for address in subset.items(list) {
                    let mut endpoint = json!({"conditions": {"ready": is_ready}});
                    for field in SHARED_FIELDS {
                        endpoint.copy(field, address);
                    }
                    groups.add(address.text("ip"), &ports, endpoint);
                }
            }
        }
        groups
    }

    fn add(&mut self, address: &str, ports: &Value, mut endpoint: Value) {
        endpoint.set("addresses", json!([address]));

        let key = GroupKey { address_type: address_type(address), ports_text: ports.to_string() };
        let group = self.by_key.entry(key).or_insert_with(|| Group { ports: ports.clone(), endpoints: Vec::new() });
        group.endpoints.push(endpoint);
    }
}

fn address_type(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

/// A pod's addresses, the primary one first.
fn pod_addresses(pod: &Pod) -> Vec<&str> {
    let primary = pod.status.pod_ip.as_str();
    let listed = pod.status.extra.get("podIPs").and_then(|list| list.as_array()).map_or(&[][..], Vec::as_slice);

    let mut addresses = vec![primary];
    addresses.extend(listed.iter().map(|entry| entry.text("ip")).filter(|address| *address != primary));
    addresses
}

/// A pod as an endpoint of a slice, still without its address.
fn pod_endpoint(cache: &Cache, service: &Value, pod: &Pod) -> Value {
    let meta = &pod.metadata;
    let is_ready = service.is("spec.publishNotReadyAddresses") || (pod.is_ready() && !meta.is_terminating());
    let mut endpoint = json!({
        "conditions": {"ready": is_ready, "serving": pod.is_ready(), "terminating": meta.is_terminating()},
        "targetRef": {"kind": "Pod", "namespace": meta.namespace, "name": meta.name, "uid": meta.uid},
    });

    if let Some(node) = cache.advice().get::<Node>("", &pod.spec.node_name) {
        endpoint.set("nodeName", node.metadata.name.as_str());
        endpoint.set("zone", node.metadata.labels.get("topology.kubernetes.io/zone").cloned());
    }

    // A pod has a DNS name only under the Service that it names as its subdomain.
    if pod.spec.extra.get("subdomain").is_some_and(|subdomain| subdomain == service.name()) {
        endpoint.set("hostname", pod.spec.extra.get("hostname").cloned());
    }
    endpoint
}

/// A Service's port with the number that it has in a pod; `None` if the pod has no port of that name.
fn resolve_port(service_port: &Value, pod: &Pod) -> Option<Value> {
    let number = service_port["targetPort"].as_i64().or_else(|| find_named_port(service_port, pod))?;

    let mut port = json!({"name": service_port.text("name"), "port": number});
    port.copy("protocol", service_port);
    port.copy("appProtocol", service_port);
    Some(port)
}

fn find_named_port(service_port: &Value, pod: &Pod) -> Option<i64> {
    let sidecars = pod.spec.init_containers.iter().filter(|container| container.extra.get("restartPolicy").is_some());
    let mut ports = pod.spec.containers.iter().chain(sidecars).flat_map(|container| &container.ports);

    let port =
        ports.find(|port| service_port["targetPort"] == port.name && service_port["protocol"] == port.protocol)?;
    Some(port.container_port.into())
}

/// Writes the slices of these groups, and then deletes the Service's other slices.
fn sync_slices(step: &mut Step<'_>, manager: &str, groups: &Groups) {
    let desired = desired_slices(step, manager, groups);
    let mut surplus = existing_slices(step);
    surplus.retain(|slice| !slice.is_terminating() && !desired.contains_key(slice.name()));

    for slice in desired.into_values() {
        if !create_or_update(step, SLICES, slice) {
            return;
        }
    }
    for slice in surplus {
        if !step.delete(slice.key) {
            return;
        }
    }
}

/// The slices that this controller has made for the Service. That includes slices orphaned by a deleted Service of the
/// same name: proxies find slices by the Service's name, and would keep sending traffic to their outdated addresses.
fn existing_slices<'a>(step: &Step<'a>) -> Vec<View<'a>> {
    let service = step.owner;
    (step.dependents(SLICES).into_iter())
        .chain(step.cache.orphan_views(SLICES, service.key.namespace()))
        .filter(|slice| matches!(fields::label(slice, MANAGED_BY), POD_MANAGER | MIRROR_MANAGER))
        .filter(|slice| step.controls(slice.meta) || fields::label(slice, SERVICE_NAME) == service.name())
        .collect()
}

/// The slices that a Service should have, by name.
fn desired_slices(step: &Step<'_>, manager: &str, groups: &Groups) -> BTreeMap<String, Value> {
    let service = step.owner;

    let mut slices = BTreeMap::new();
    for (key, group) in &groups.by_key {
        let mut chunks: Vec<&[Value]> = group.endpoints.chunks(SLICE_ENDPOINTS_MAX).collect();
        if chunks.is_empty() {
            chunks.push(&[]);
        }

        for (position, endpoints) in chunks.into_iter().enumerate() {
            let name = slice_name(service, key, position);
            let mut slice = new_dependent(step, &name);
            // As in Kubernetes, this tells clients that the end of the name is arbitrary.
            slice.set("metadata.generateName", format!("{}-", service.name()));
            fields::set_label(&mut slice, SERVICE_NAME, service.name());
            fields::set_label(&mut slice, MANAGED_BY, manager);
            slice.set("addressType", key.address_type);
            slice.set("ports", group.ports.clone());
            slice.set("endpoints", endpoints);
            slices.insert(name, slice);
        }
    }
    slices
}

/// The name of a group's slice at this position. Every replica derives the same name, whichever endpoints the slice
/// holds.
fn slice_name(service: View<'_>, group: &GroupKey, position: usize) -> String {
    let identity = format!("{} {} {} {position}", service.meta.uid, group.address_type, group.ports_text);
    format!("{}-{}", service.name(), letters(mix(fnv(identity.bytes())), 8))
}

/// The Endpoints that a Service should have. They hold only addresses of its primary IP family, and no terminating
/// pods.
fn desired_endpoints(step: &Step<'_>, groups: &Groups) -> Value {
    let mut object = new_dependent(step, step.owner.name());
    fields::set_label(&mut object, "endpoints.kubernetes.io/managed-by", "endpoint-controller");

    let primary_type = step.owner.texts("spec.ipFamilies").first().copied().unwrap_or("IPv4");
    let mut room = ENDPOINTS_ADDRESSES_MAX;
    for (_, group) in groups.by_key.iter().filter(|(key, _)| key.address_type == primary_type) {
        let is_listed = |endpoint: &&Value| endpoint.is("conditions.ready") || !endpoint.is("conditions.terminating");
        let listed: Vec<&Value> = group.endpoints.iter().filter(is_listed).take(room).collect();
        room -= listed.len();

        if !listed.is_empty() {
            object.push("subsets", subset(&listed, &group.ports));
        }
    }
    object
}

/// Converts endpoints of a slice into a subset of Endpoints.
fn subset(endpoints: &[&Value], ports: &Value) -> Value {
    let mut ready = Vec::new();
    let mut not_ready = Vec::new();
    for endpoint in endpoints {
        let mut address = json!({"ip": endpoint["addresses"][0]});
        for field in SHARED_FIELDS {
            address.copy(field, endpoint);
        }

        if endpoint.is("conditions.ready") {
            ready.push(address);
        } else {
            not_ready.push(address);
        }
    }
    json!({"addresses": ready, "notReadyAddresses": not_ready, "ports": ports})
}

/// An empty object that the Service controls, with the Service's labels.
fn new_dependent(step: &Step<'_>, name: &str) -> Value {
    let mut object = json!({"metadata": {"name": name, "ownerReferences": [step.owner_reference()]}});
    object.copy("metadata.labels", &step.owner);
    if step.owner.text("spec.clusterIP") == "None" {
        fields::set_label(&mut object, "service.kubernetes.io/headless", "");
    }
    object
}

/// Creates an object, or makes the existing one equal to it. Returns whether it is as desired after this step.
fn create_or_update(step: &mut Step<'_>, resource: &str, mut desired: Value) -> bool {
    let Some(existing) = step.cache.advice().view_named(resource, step.owner.namespace(), desired.name()) else {
        return step.create(resource, desired);
    };

    // The cached object has all defaults, so the comparison needs them on both sides.
    rules::complete(&resources::named(resource), &mut desired);
    let mut paths = vec!["metadata.labels", "endpoints", "ports", "subsets"];
    // Take ownership only of an object without owners. A user or an earlier Service may have set other owners.
    if existing.meta.owner_references.is_empty() {
        paths.push(OWNERS);
    }
    paths.retain(|path| existing.at(path) != desired.at(path));
    if paths.is_empty() {
        return true;
    }

    step.edit(existing.key, |object| {
        for path in paths {
            object.copy(path, &desired);
        }
    })
}
