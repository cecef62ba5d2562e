//! The defaults of built-in kinds that their schemas do not state.

use super::resources::RBAC;
use crate::json::Json;
use serde_json::{Value, json};

/// The scheduler of pods that name none.
pub const SCHEDULER: &str = "default-scheduler";

/// Seconds that a pod stays on a node that is not ready or unreachable.
pub const TOLERATION_SECONDS: i64 = 300;

/// The taint of a node whose condition Ready is False.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// The taint of a node whose condition Ready is Unknown.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// The label that holds a namespace's name.
pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The finalizer that keeps a namespace until it is empty.
pub const NAMESPACE_FINALIZER: &str = "kubernetes";

/// The built-in priority classes.
pub const PRIORITY_CLASSES: [(&str, i32); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

/// Sets the missing values of an object. Idempotent.
pub(crate) fn fill(kind: &str, object: &mut Value) {
    let rolling = json!({"type": "RollingUpdate"});
    let defaults = match kind {
        "Deployment" => {
            json!({"spec": {"replicas": 1, "revisionHistoryLimit": 10, "progressDeadlineSeconds": 600, "strategy": rolling}})
        }
        "ReplicaSet" | "ReplicationController" => json!({"spec": {"replicas": 1}}),
        "DaemonSet" => json!({"spec": {"revisionHistoryLimit": 10, "updateStrategy": rolling}}),
        "StatefulSet" => json!({"spec": {
            "replicas": 1, "revisionHistoryLimit": 10, "podManagementPolicy": "OrderedReady", "updateStrategy": rolling,
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain", "whenScaled": "Retain"},
        }}),
        "Job" => json!({"spec": {
            "completions": (!object.has("spec.parallelism")).then_some(1), "parallelism": 1, "backoffLimit": 6,
            "completionMode": "NonIndexed", "suspend": false, "manualSelector": false,
            "podReplacementPolicy": if object.has("spec.podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" },
        }}),
        "CronJob" => json!({"spec": {
            "concurrencyPolicy": "Allow", "suspend": false, "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1,
        }}),
        "Pod" => json!({"spec": {"enableServiceLinks": true}, "status": {"phase": "Pending"}}),
        "Service" => json!({"spec": {"type": "ClusterIP", "sessionAffinity": "None"}}),
        "Secret" => json!({"type": "Opaque"}),
        "Namespace" => json!({"status": {"phase": "Active"}}),
        "Node" => json!({"status": {"allocatable": object.at("status.capacity")}}),
        "PersistentVolumeClaim" | "PersistentVolume" => {
            json!({"spec": {"volumeMode": "Filesystem"}, "status": {"phase": "Pending"}})
        }
        "HorizontalPodAutoscaler" => json!({"spec": {"minReplicas": 1}}),
        "PriorityClass" => json!({"preemptionPolicy": "PreemptLowerPriority"}),
        "CustomResourceDefinition" => {
            let kind = object.text("spec.names.kind");
            let names = json!({"singular": kind.to_lowercase(), "listKind": format!("{kind}List")});
            json!({"spec": {"names": names, "conversion": {"strategy": "None"}}})
        }
        _ => Value::Null,
    };
    fill_from(object, &defaults);
    fill_parts(kind, object);
}

/// Copies the values that an object lacks.
fn fill_from(object: &mut Value, defaults: &Value) {
    for (name, default) in defaults.entries("") {
        match object.get_mut(name) {
            Some(part) if part.is_object() => fill_from(part, default),
            Some(part) if !part.is_null() => {}
            // A name may have dots.
            _ if !default.is_null() => object[name] = default.clone(),
            _ => {}
        }
    }
}

fn fill_each(object: &mut Value, list: &str, defaults: &Value) {
    object.items_mut(list).iter_mut().for_each(|item| fill_from(item, defaults));
}

/// Sets the defaults that depend on other values, and those within lists.
fn fill_parts(kind: &str, object: &mut Value) {
    let mut rolling = |path: &str, bounds: Value| {
        if let Some(strategy) = object.at_mut(path).filter(|strategy| strategy["type"] == "RollingUpdate") {
            fill_from(strategy, &json!({"rollingUpdate": bounds}));
        }
    };
    match kind {
        "Deployment" => rolling("spec.strategy", json!({"maxSurge": "25%", "maxUnavailable": "25%"})),
        "DaemonSet" => rolling("spec.updateStrategy", json!({"maxSurge": 0, "maxUnavailable": 1})),
        "StatefulSet" => rolling("spec.updateStrategy", json!({"partition": 0, "maxUnavailable": 1})),
        "Namespace" if !object.name().is_empty() => object["metadata"]["labels"][NAMESPACE_NAME] = object.name().into(),
        "Service" => {
            for port in object.items_mut("spec.ports").iter_mut().filter(|port| port["targetPort"] == 0) {
                port["targetPort"] = port["port"].clone();
            }
        }
        "RoleBinding" | "ClusterRoleBinding" => {
            if object.text("roleRef.apiGroup").is_empty() {
                object.set("roleRef.apiGroup", RBAC);
            }
            let people = object.items_mut("subjects").iter_mut().filter(|subject| subject["kind"] != "ServiceAccount");
            people.for_each(|subject| subject.fill("apiGroup", RBAC));
        }
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            let defaults = json!({
                "failurePolicy": "Fail", "matchPolicy": "Equivalent", "timeoutSeconds": 10, "namespaceSelector": {},
                "objectSelector": {}, "reinvocationPolicy": kind.starts_with("Mutating").then_some("Never"),
            });
            fill_each(object, "webhooks", &defaults);
            object.items_mut("webhooks").iter_mut().for_each(|hook| fill_each(hook, "rules", &json!({"scope": "*"})));
        }
        _ => {}
    }
    let pod_spec = match kind {
        "Pod" => "spec",
        "PodTemplate" => "template.spec",
        "CronJob" => "spec.jobTemplate.spec.template.spec",
        "Deployment" | "ReplicaSet" | "ReplicationController" | "DaemonSet" | "StatefulSet" | "Job" => {
            "spec.template.spec"
        }
        _ => return,
    };
    if let Some(spec) = object.at_mut(pod_spec) {
        fill_pod_spec(spec, kind == "Pod");
    }
}

fn fill_pod_spec(spec: &mut Value, is_pod: bool) {
    let defaults = json!({
        "restartPolicy": "Always", "dnsPolicy": "ClusterFirst", "schedulerName": SCHEDULER, "securityContext": {},
        "terminationGracePeriodSeconds": 30, "serviceAccountName": spec["serviceAccount"],
    });
    fill_from(spec, &defaults);
    spec.set("serviceAccount", spec["serviceAccountName"].clone());
    for list in ["initContainers", "containers"] {
        spec.items_mut(list).iter_mut().for_each(|container| fill_container(container, is_pod));
    }
    for volume in spec.items_mut("volumes") {
        for source in ["configMap", "secret", "downwardAPI", "projected"] {
            volume.at_mut(source).into_iter().for_each(|source| source.fill("defaultMode", 0o644));
        }
    }
}

fn fill_container(container: &mut Value, is_pod: bool) {
    let image = container.text("image").rsplit('/').next().unwrap_or_default();
    let is_pinned = image.contains(':') && !image.ends_with(":latest");
    let defaults = json!({
        "imagePullPolicy": if is_pinned { "IfNotPresent" } else { "Always" },
        "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
        // Without a request the limit is requested.
        "resources": {"requests": is_pod.then_some(container.at("resources.limits"))},
    });
    fill_from(container, &defaults);
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = container.at_mut(name) else { continue };
        fill_from(
            probe,
            &json!({"timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3}),
        );
        probe.at_mut("httpGet").into_iter().for_each(|get| fill_from(get, &json!({"path": "/", "scheme": "HTTP"})));
    }
    let references = container.items_mut("env").iter_mut().filter_map(|variable| variable.at_mut("valueFrom.fieldRef"));
    references.for_each(|reference| reference.fill("apiVersion", "v1"));
}
