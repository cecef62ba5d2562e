//! What a write adds to an object beyond its defaults, as Kubernetes' strategies and admission plugins do.

use super::defaults::{self, NAMESPACE_FINALIZER, NOT_READY, PRIORITY_CLASSES, TOLERATION_SECONDS, UNREACHABLE};
use crate::json::Json;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

/// Prepares an object of a built-in kind that has its name and uid. `old` is `None` for a creation.
pub(crate) fn prepare(kind: &str, new: &mut Value, old: Option<&Value>) {
    match kind {
        "Pod" if old.is_none() => {
            let class = PRIORITY_CLASSES.iter().find(|(name, _)| *name == new.text("spec.priorityClassName"));
            new.fill("spec.priority", class.map_or(0, |(_, priority)| *priority));
            tolerate_lost_nodes(new);
            complete_pod(new);
        }
        "Namespace" if old.is_none() && !new.texts("spec.finalizers").contains(&NAMESPACE_FINALIZER) => {
            new.push("spec.finalizers", NAMESPACE_FINALIZER);
        }
        "Job" if old.is_none() && !new.is("spec.manualSelector") => select_own_pods(new),
        "Secret" => {
            let given = new.at_mut("stringData").map(Value::take).unwrap_or_default();
            for (name, text) in given.entries("") {
                new["data"][name] = BASE64_STANDARD.encode(text.text("")).into();
            }
            new.set("stringData", Value::Null);
        }
        _ => {}
    }
    // A generated name is known only now.
    defaults::fill(kind, new);
}

/// Gives a job a selector that only its own pods match.
fn select_own_pods(job: &mut Value) {
    let (uid, name) = (job.at("metadata.uid").clone(), job.at("metadata.name").clone());
    for prefix in ["", "batch.kubernetes.io/"] {
        let labels = &mut job["spec"]["template"]["metadata"]["labels"];
        labels[format!("{prefix}controller-uid")] = uid.clone();
        labels[format!("{prefix}job-name")] = name.clone();
    }
    job["spec"]["selector"]["matchLabels"]["batch.kubernetes.io/controller-uid"] = uid;
    job.fill("metadata.labels", job.at("spec.template.metadata.labels").clone());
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
            let toleration = json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS});
            pod.push("spec.tolerations", toleration);
        }
    }
}

fn quality_of_service(pod: &Value) -> &'static str {
    let containers = pod.items("spec.containers").iter().chain(pod.items("spec.initContainers"));
    let amounts = containers.flat_map(|container| {
        ["cpu", "memory"]
            .map(|name| (container.at("resources.requests").get(name), container.at("resources.limits").get(name)))
    });
    if amounts.clone().all(|amounts| amounts == (None, None)) {
        "BestEffort"
    } else if amounts.clone().all(|(request, limit)| limit.is_some() && request == limit) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}
