//! Adjusts an object before it is stored, beyond filling in defaults. In Kubernetes, strategies and admission plugins
//! do this.

use super::FINALIZERS;
use super::defaults::{self, NAMESPACE_FINALIZER, NOT_READY, PRIORITY_CLASSES, TOLERATION_SECONDS, UNREACHABLE};
use super::names::WORD_MAX;
use crate::json::Json;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use std::collections::HashSet;

/// The finalizer that keeps a claim while a pod uses it.
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";

/// The finalizer that keeps a volume while it is bound.
const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";

/// Prepares an object of a built-in kind. Its name and uid must already be set. `old` is `None` for a creation.
pub fn prepare(kind: &str, new: &mut Value, old: Option<&Value>) {
    match (kind, old) {
        ("Pod", None) => {
            admit_pod(new);
            expand_label_keys(new);
            complete_pod(new);
        }
        ("Pod", Some(old)) => {
            // A client may send its original manifest again, which lacks what admission has added.
            tolerate_lost_nodes(new);
            for path in ["spec.priority", "spec.preemptionPolicy"] {
                new.fill(path, old.at(path).clone());
            }
        }
        ("Namespace", None) => add_once(new, "spec.finalizers", NAMESPACE_FINALIZER),
        ("PersistentVolume", None) => add_once(new, FINALIZERS, VOLUME_PROTECTION),
        ("PersistentVolumeClaim", None) => {
            add_once(new, FINALIZERS, CLAIM_PROTECTION);
            sync_data_sources(new, &Value::Null);
        }
        ("PersistentVolumeClaim", Some(old)) => sync_data_sources(new, old),
        ("Job", _) => {
            if old.is_none() && !new.is("spec.manualSelector") {
                generate_job_selector(new);
            }
            new.fill("metadata.labels", new.at("spec.template.metadata.labels").clone());
        }
        ("DaemonSet", _) => update_template_generation(new, old),
        ("Service", Some(old)) => drop_fields_of_old_type(new, old),
        ("ServiceAccount", _) => keep_only_secret_names(new),
        ("Secret", _) => encode_string_data(new),
        _ => {}
    }

    // Fill in the defaults again: some depend on the generated name, and a webhook may have added new parts.
    defaults::fill(kind, new);
}

fn add_once(object: &mut Value, list: &str, item: &str) {
    if !object.texts(list).contains(&item) {
        object.push(list, item);
    }
}

fn keep_only_secret_names(account: &mut Value) {
    for reference in account.items_mut("secrets").iter_mut().filter_map(Value::as_object_mut) {
        reference.retain(|field, _| field == "name");
    }
}

/// Moves a Secret's `stringData` into its `data`.
fn encode_string_data(secret: &mut Value) {
    let string_data = secret.at_mut("stringData").map(Value::take).unwrap_or_default();
    for (name, text) in string_data.as_entries() {
        secret["data"][name] = BASE64_STANDARD.encode(text.as_text()).into();
    }
    secret.set("stringData", Value::Null);
}

/// Gives a job a selector that only its own pods match.
fn generate_job_selector(job: &mut Value) {
    let uid = job.at("metadata.uid").clone();
    let name = job.at("metadata.name").clone();

    for prefix in ["", "batch.kubernetes.io/"] {
        fill_label(job, "spec.template.metadata.labels", &format!("{prefix}controller-uid"), &uid);
        fill_label(job, "spec.template.metadata.labels", &format!("{prefix}job-name"), &name);
    }
    fill_label(job, "spec.selector.matchLabels", "batch.kubernetes.io/controller-uid", &uid);
}

/// Adds a label if it is missing. We cannot use [`Json::fill`], which would treat dots in the name as path separators.
fn fill_label(object: &mut Value, map_path: &str, name: &str, value: &Value) {
    let mut labels = object.at(map_path).as_object().cloned().unwrap_or_default();
    labels.entry(name).or_insert_with(|| value.clone());
    object.set(map_path, labels);
}

/// Updates the annotation that counts the changes to a DaemonSet's template.
fn update_template_generation(new: &mut Value, old: Option<&Value>) {
    const ANNOTATION: &str = "deprecated.daemonset.template.generation";

    let annotations = old.unwrap_or(new).at("metadata.annotations");
    let mut count = annotations[ANNOTATION].as_text().parse::<i64>().unwrap_or(1).max(1);
    if old.is_some_and(|old| old.at("spec.template") != new.at("spec.template")) {
        count = count.saturating_add(1);
    }
    new["metadata"]["annotations"][ANNOTATION] = count.to_string().into();
}

/// Keeps a claim's `dataSource` and its newer equivalent `dataSourceRef` in sync. `old` is null for a new claim.
fn sync_data_sources(claim: &mut Value, old: &Value) {
    const OLDER_FORM: &str = "spec.dataSource";
    const NEWER_FORM: &str = "spec.dataSourceRef";

    // The older form silently ignores sources other than claims and snapshots.
    let source = (claim.text("spec.dataSource.apiGroup"), claim.text("spec.dataSource.kind"));
    let is_supported = matches!(source, ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot"));
    if !is_supported && !claim.has(NEWER_FORM) && !old.has(OLDER_FORM) {
        claim.set(OLDER_FORM, Value::Null);
    }

    // If the stored claim has only one of the two fields, do not add the other: a claim's spec is immutable.
    if old.has(OLDER_FORM) != old.has(NEWER_FORM) {
        return;
    }
    claim.fill(NEWER_FORM, claim.at(OLDER_FORM).clone());

    // The older form cannot name a source in another namespace.
    if claim.text("spec.dataSourceRef.namespace").is_empty() {
        claim.fill(OLDER_FORM, claim.at(NEWER_FORM).clone());
        claim.set("spec.dataSource.namespace", Value::Null);
    }
}

/// When a service changes its type, removes the fields that only the old type allows, unless the client has changed
/// them. The server has set most of them, so a client that changes the type should not have to clear them.
fn drop_fields_of_old_type(service: &mut Value, old: &Value) {
    type NeedsFields = fn(&Value) -> bool;
    const FIELDS_BY_NEED: [(NeedsFields, &[&str]); 4] = [
        (|spec| spec["type"] != "ExternalName", &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]),
        (|spec| spec["type"] == "LoadBalancer", &["allocateLoadBalancerNodePorts", "loadBalancerClass"]),
        (|spec| spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local", &["healthCheckNodePort"]),
        (defaults::is_external, &["externalTrafficPolicy"]),
    ];
    let Some(spec) = service.get_mut("spec") else { return };
    let old_spec = &old["spec"];

    for (needs_fields, fields) in FIELDS_BY_NEED {
        if !needs_fields(old_spec) || needs_fields(spec) {
            continue;
        }
        for field in fields {
            if spec[field] == old_spec[field] {
                spec.set(field, Value::Null);
            }
        }
    }

    let needs_node_ports = |spec: &Value| matches!(spec.text("type"), "NodePort" | "LoadBalancer");
    if needs_node_ports(old_spec) && !needs_node_ports(spec) && node_ports(spec).is_subset(&node_ports(old_spec)) {
        for port in spec.items_mut("ports") {
            port.set("nodePort", Value::Null);
        }
    }

    if old_spec["type"] == "LoadBalancer" && spec["type"] != "LoadBalancer" {
        service.set("status.loadBalancer", json!({}));
    }
}

fn node_ports(service_spec: &Value) -> HashSet<i64> {
    service_spec.items("ports").iter().filter_map(|port| port["nodePort"].as_i64()).collect()
}

/// Sets a pod's priority from a built-in class, and adds the default tolerations for failed nodes. Idempotent.
pub fn admit_pod(pod: &mut Value) {
    let class = PRIORITY_CLASSES.iter().find(|(name, _)| *name == pod.text("spec.priorityClassName"));
    pod.fill("spec.priority", class.map_or(0, |(_, priority)| *priority));
    tolerate_lost_nodes(pod);
}

/// Expands `matchLabelKeys` and `mismatchLabelKeys` in a pod's affinity terms and spread constraints: each key is added
/// to the term's label selector, with the value of the pod's own label.
fn expand_label_keys(pod: &mut Value) {
    if !pod.has("spec.affinity") && !pod.has("spec.topologySpreadConstraints") {
        return;
    }
    let labels = pod.at("metadata.labels").clone();

    for constraint in pod.items_mut("spec.topologySpreadConstraints") {
        add_label_requirements(constraint, &labels);
    }
    for path in ["spec.affinity.podAffinity", "spec.affinity.podAntiAffinity"] {
        let Some(affinity) = pod.at_mut(path) else { continue };
        for term in affinity.items_mut("requiredDuringSchedulingIgnoredDuringExecution") {
            add_label_requirements(term, &labels);
        }
        for preference in affinity.items_mut("preferredDuringSchedulingIgnoredDuringExecution") {
            if let Some(term) = preference.get_mut("podAffinityTerm") {
                add_label_requirements(term, &labels);
            }
        }
    }
}

/// Extends the selector of one term or constraint by a requirement for each label that it names.
fn add_label_requirements(term: &mut Value, labels: &Value) {
    let mut requirements = term.items("labelSelector.matchExpressions").to_vec();
    for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in term.texts(list) {
            // Skip an overlong value, which validation will reject anyway. Copying it for each key could use a lot of
            // memory.
            if let Some(value) = labels[key].as_str()
                && value.len() <= WORD_MAX
            {
                requirements.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }

    if term.has("labelSelector") && !requirements.is_empty() {
        term.set("labelSelector.matchExpressions", requirements);
    }
}

/// Adds the fields that the built-in controllers and nodes do not write.
pub(super) fn complete_pod(pod: &mut Value) {
    pod.fill("spec.preemptionPolicy", "PreemptLowerPriority");
    pod.fill("status.qosClass", quality_of_service(pod));

    // `podIPs` must begin with `podIP`, and `hostIPs` with `hostIP`.
    for (single, list) in [("status.podIP", "status.podIPs"), ("status.hostIP", "status.hostIPs")] {
        let address = pod.at(single);
        if !address.is_null() && pod.at(list)[0]["ip"] != *address {
            pod.set(list, json!([{"ip": address}]));
        }
    }
}

/// Lets a pod stay for a while on a node that is not ready or unreachable, unless it has its own toleration for that.
fn tolerate_lost_nodes(pod: &mut Value) {
    for taint in [NOT_READY, UNREACHABLE] {
        let is_tolerated = pod.items("spec.tolerations").iter().any(|toleration| {
            ["", taint].contains(&toleration.text("key")) && ["", "NoExecute"].contains(&toleration.text("effect"))
        });
        if !is_tolerated {
            let toleration = json!({
                "key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS,
            });
            pod.push("spec.tolerations", toleration);
        }
    }
}

/// A pod is `Guaranteed` if it requests exactly its limits of CPU and memory, and `BestEffort` if it names neither.
fn quality_of_service(pod: &Value) -> &'static str {
    // Pod-level resources, if set, take precedence over the containers' resources.
    let consumers: Vec<&Value> = if pod.has("spec.resources.requests") || pod.has("spec.resources.limits") {
        vec![&pod["spec"]]
    } else {
        pod.items("spec.containers").iter().chain(pod.items("spec.initContainers")).collect()
    };

    let mut has_amounts = false;
    let mut is_guaranteed = true;
    for consumer in consumers {
        for name in ["cpu", "memory"] {
            let amount_in = |path| consumer.at(path).get(name).filter(|amount| *amount != "0");
            let request = amount_in("resources.requests");
            let limit = amount_in("resources.limits");
            has_amounts |= request.is_some() || limit.is_some();
            is_guaranteed &= limit.is_some() && request == limit;
        }
    }

    if !has_amounts {
        "BestEffort"
    } else if is_guaranteed {
        "Guaranteed"
    } else {
        "Burstable"
    }
}
