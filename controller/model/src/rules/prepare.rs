//! What a write adds to an object beyond its defaults, as Kubernetes' strategies and admission plugins do.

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

/// Prepares an object of a built-in kind that has its name and uid. `old` is `None` for a creation.
pub fn prepare(kind: &str, new: &mut Value, old: Option<&Value>) {
    match (kind, old) {
        ("Pod", None) => {
            admit_pod(new);
            select_by_label_keys(new);
            complete_pod(new);
        }
        ("Pod", Some(old)) => {
            tolerate_lost_nodes(new);
            ["spec.priority", "spec.preemptionPolicy"].iter().for_each(|path| new.fill(path, old.at(path).clone()));
        }
        ("Namespace", None) => add_once(new, "spec.finalizers", NAMESPACE_FINALIZER),
        ("PersistentVolume", None) => add_once(new, FINALIZERS, VOLUME_PROTECTION),
        ("PersistentVolumeClaim", _) => {
            if old.is_none() {
                add_once(new, FINALIZERS, CLAIM_PROTECTION);
            }
            match_data_sources(new, old.unwrap_or(&Value::Null));
        }
        ("Job", _) => {
            if old.is_none() && !new.is("spec.manualSelector") {
                select_own_pods(new);
            }
            new.fill("metadata.labels", new.at("spec.template.metadata.labels").clone());
        }
        ("DaemonSet", _) => count_templates(new, old),
        ("Service", Some(old)) => drop_fields_of_old_type(new, old),
        ("ServiceAccount", _) => {
            for secret in new.items_mut("secrets").iter_mut().filter_map(Value::as_object_mut) {
                secret.retain(|field, _| field == "name");
            }
        }
        ("Secret", _) => {
            let given = new.at_mut("stringData").map(Value::take).unwrap_or_default();
            for (name, text) in given.entries("") {
                new["data"][name] = BASE64_STANDARD.encode(text.text("")).into();
            }
            new.set("stringData", Value::Null);
        }
        _ => {}
    }
    // A generated name is known only now, and a webhook may have added parts that lack their defaults.
    defaults::fill(kind, new);
}

fn add_once(object: &mut Value, list: &str, item: &str) {
    if !object.texts(list).contains(&item) {
        object.push(list, item);
    }
}

/// Gives a job a selector that only its own pods match.
fn select_own_pods(job: &mut Value) {
    let (uid, name) = (job.at("metadata.uid").clone(), job.at("metadata.name").clone());
    let mut add = |path: &str, label: String, value: &Value| {
        let mut labels = job.at(path).as_object().cloned().unwrap_or_default();
        labels.entry(label).or_insert_with(|| value.clone());
        job.set(path, labels);
    };
    for prefix in ["", "batch.kubernetes.io/"] {
        add("spec.template.metadata.labels", format!("{prefix}controller-uid"), &uid);
        add("spec.template.metadata.labels", format!("{prefix}job-name"), &name);
    }
    add("spec.selector.matchLabels", "batch.kubernetes.io/controller-uid".to_owned(), &uid);
}

/// Keeps the annotation that counts the changes of a DaemonSet's template.
fn count_templates(new: &mut Value, old: Option<&Value>) {
    const COUNT: &str = "deprecated.daemonset.template.generation";
    let count = old.unwrap_or(new).at("metadata.annotations")[COUNT].text("").parse::<i64>().unwrap_or(1).max(1);
    let is_changed = old.is_some_and(|old| old.at("spec.template") != new.at("spec.template"));
    new["metadata"]["annotations"][COUNT] = count.saturating_add(is_changed.into()).to_string().into();
}

/// Gives a claim both forms of its data source. The older form ignores sources other than claims and snapshots.
fn match_data_sources(claim: &mut Value, old: &Value) {
    const OLDER: &str = "spec.dataSource";
    const NEWER: &str = "spec.dataSourceRef";
    let source = (claim.text("spec.dataSource.apiGroup"), claim.text("spec.dataSource.kind"));
    let is_known = matches!(source, ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot"));
    if !is_known && !claim.has(NEWER) && !old.has(OLDER) {
        claim.set(OLDER, Value::Null);
    }
    // A claim that was stored with one form keeps it, since its spec is immutable.
    if old.is_null() || old.has(OLDER) == old.has(NEWER) {
        claim.fill(NEWER, claim.at(OLDER).clone());
        if claim.text("spec.dataSourceRef.namespace").is_empty() {
            claim.fill(OLDER, claim.at(NEWER).clone());
            claim.set("spec.dataSource.namespace", Value::Null);
        }
    }
}

/// Removes the unchanged fields that a service's old type needed and its new type forbids.
fn drop_fields_of_old_type(service: &mut Value, old: &Value) {
    type Needs = fn(&Value) -> bool;
    const FIELDS: [(Needs, &[&str]); 4] = [
        (|spec| spec["type"] != "ExternalName", &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]),
        (|spec| spec["type"] == "LoadBalancer", &["allocateLoadBalancerNodePorts", "loadBalancerClass"]),
        (|spec| spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local", &["healthCheckNodePort"]),
        (defaults::is_external, &["externalTrafficPolicy"]),
    ];
    let (Some(spec), old) = (service.get_mut("spec"), &old["spec"]) else { return };
    for (needs, fields) in FIELDS {
        for field in fields {
            if needs(old) && !needs(spec) && spec[field] == old[field] {
                spec.set(field, Value::Null);
            }
        }
    }
    let has_node_ports = |spec: &Value| matches!(spec.text("type"), "NodePort" | "LoadBalancer");
    let numbers =
        |spec: &Value| spec.items("ports").iter().filter_map(|port| port["nodePort"].as_i64()).collect::<HashSet<_>>();
    if has_node_ports(old) && !has_node_ports(spec) && numbers(spec).is_subset(&numbers(old)) {
        spec.items_mut("ports").iter_mut().for_each(|port| port.set("nodePort", Value::Null));
    }
    if old["type"] == "LoadBalancer" && spec["type"] != "LoadBalancer" {
        service.set("status.loadBalancer", json!({}));
    }
}

/// Gives a pod the priority of a built-in class, and its tolerations of lost nodes. Idempotent.
pub fn admit_pod(pod: &mut Value) {
    let class = PRIORITY_CLASSES.iter().find(|(name, _)| *name == pod.text("spec.priorityClassName"));
    pod.fill("spec.priority", class.map_or(0, |(_, priority)| *priority));
    tolerate_lost_nodes(pod);
}

/// Adds the pod's own values of `matchLabelKeys` and `mismatchLabelKeys` to the selectors beside them.
fn select_by_label_keys(pod: &mut Value) {
    if !pod.has("spec.affinity") && !pod.has("spec.topologySpreadConstraints") {
        return;
    }
    let labels = pod.at("metadata.labels").clone();
    let extend = |term: &mut Value| {
        let mut all = term.items("labelSelector.matchExpressions").to_vec();
        for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            // Validation refuses a label that is too long; a copy for each key would multiply it first.
            let own = term.texts(list).into_iter().filter_map(|key| Some((key, labels.get(key)?.as_str()?)));
            let own = own.filter(|(_, value)| value.len() <= WORD_MAX);
            all.extend(own.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})));
        }
        if term.has("labelSelector") && !all.is_empty() {
            term.set("labelSelector.matchExpressions", all);
        }
    };
    pod.items_mut("spec.topologySpreadConstraints").iter_mut().for_each(extend);
    for path in ["spec.affinity.podAffinity", "spec.affinity.podAntiAffinity"] {
        let Some(affinity) = pod.at_mut(path) else { continue };
        affinity.items_mut("requiredDuringSchedulingIgnoredDuringExecution").iter_mut().for_each(extend);
        let preferred = affinity.items_mut("preferredDuringSchedulingIgnoredDuringExecution").iter_mut();
        preferred.filter_map(|term| term.get_mut("podAffinityTerm")).for_each(extend);
    }
}

/// Adds the fields that the built-in controllers and nodes do not write.
pub(super) fn complete_pod(pod: &mut Value) {
    pod.fill("spec.preemptionPolicy", "PreemptLowerPriority");
    pod.fill("status.qosClass", quality_of_service(pod));
    for (one, all) in [("status.podIP", "status.podIPs"), ("status.hostIP", "status.hostIPs")] {
        if pod.has(one) && pod.items(all).first().is_none_or(|first| first["ip"] != *pod.at(one)) {
            pod.set(all, json!([{"ip": pod.at(one)}]));
        }
    }
}

fn tolerate_lost_nodes(pod: &mut Value) {
    for key in [NOT_READY, UNREACHABLE] {
        let covers =
            |one: &Value| ["", key].contains(&one.text("key")) && ["", "NoExecute"].contains(&one.text("effect"));
        if !pod.items("spec.tolerations").iter().any(covers) {
            let toleration = json!({
                "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS,
            });
            pod.push("spec.tolerations", toleration);
        }
    }
}

fn quality_of_service(pod: &Value) -> &'static str {
    // The resources of the whole pod count instead of those of its containers.
    let (containers, others) = match pod.has("spec.resources.requests") || pod.has("spec.resources.limits") {
        true => (std::slice::from_ref(&pod["spec"]), &[][..]),
        false => (pod.items("spec.containers"), pod.items("spec.initContainers")),
    };
    let amounts = containers.iter().chain(others).flat_map(|container| {
        let amount = |path, name| container.at(path).get(name).filter(|amount| *amount != "0");
        ["cpu", "memory"].map(|name| (amount("resources.requests", name), amount("resources.limits", name)))
    });
    if amounts.clone().all(|amounts| amounts == (None, None)) {
        "BestEffort"
    } else if amounts.clone().all(|(request, limit)| limit.is_some() && request == limit) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}
