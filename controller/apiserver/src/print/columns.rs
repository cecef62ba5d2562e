//! The columns that `kubectl get` shows for built-in kinds.

use super::age;
use crate::selector;
use mechi_model::json::{Json, shown};
use mechi_model::objects::resources::Resource;
use serde_json::Value;

/// Ends the title of a column that only `-o wide` shows.
pub(super) const WIDE: &str = "\u{0}";

pub(super) type Cells = Vec<(&'static str, Value)>;

/// Lists titles and values; `wide` marks the columns of `-o wide`.
macro_rules! cells {
    (@title wide $title:literal) => { concat!($title, "\u{0}") };
    (@title $title:literal) => { $title };
    ($($($wide:ident)? ($title:literal, $value:expr)),* $(,)?) => { vec![$((cells!(@title $($wide)? $title), Value::from($value))),*] };
}
pub(super) use cells;

/// The title and the value of each column. The titles do not depend on the object.
pub(super) fn of(resource: &Resource, o: &Value) -> Cells {
    let created = o.at("metadata.creationTimestamp");
    let ready = format!("{}/{}", o.int("status.readyReplicas"), o.int("spec.replicas"));
    let entries = o.entries("data").count() + o.entries("binaryData").count();
    let (before_age, after_age) = match resource.builtin_kind() {
        "Event" => return event(o),
        "Pod" => pod(o),
        "Node" => node(o),
        "Service" => service(o),
        "Namespace" => (cells![("Status", o.text("status.phase"))], vec![]),
        "ConfigMap" => (cells![("Data", entries)], vec![]),
        "Secret" => (cells![("Type", o.text("type")), ("Data", entries)], vec![]),
        "Lease" => (cells![("Holder", o.text("spec.holderIdentity"))], vec![]),
        "Deployment" => {
            let (updated, available) = (o.int("status.updatedReplicas"), o.int("status.availableReplicas"));
            (cells![("Ready", ready), ("Up-to-date", updated), ("Available", available)], template(o))
        }
        "ReplicaSet" | "ReplicationController" => {
            let [desired, current, ready] =
                ["spec.replicas", "status.replicas", "status.readyReplicas"].map(|path| o.int(path));
            (cells![("Desired", desired), ("Current", current), ("Ready", ready)], template(o))
        }
        "StatefulSet" => (cells![("Ready", ready)], template(o)),
        "APIService" => {
            let service = match o.at("spec.service") {
                Value::Null => "Local".to_owned(),
                service => format!("{}/{}", service.text("namespace"), service.text("name")),
            };
            let available = match o.condition("Available") {
                condition if condition["status"] == "False" => format!("False ({})", condition.text("reason")),
                condition => or(condition.text("status"), "Unknown").to_owned(),
            };
            (cells![("Service", service), ("Available", available)], vec![])
        }
        "RoleBinding" | "ClusterRoleBinding" => {
            (cells![("Role", format!("{}/{}", o.text("roleRef.kind"), o.text("roleRef.name")))], vec![])
        }
        "Role" | "ClusterRole" => return cells![("Name", o.name()), ("Created At", shown(created))],
        "CustomResourceDefinition" => {
            let name = |version: &Value| {
                version.text("name").to_owned() + if version.is("storage") { "(storage)" } else { "" }
            };
            let versions = joined(o.items("spec.versions").iter().map(name));
            return cells![
                ("Name", o.name()),
                ("Scope", o.text("spec.scope")),
                ("Versions", versions),
                ("Created At", shown(created))
            ];
        }
        "StorageClass" => {
            let is_default = o.at("metadata.annotations")["storageclass.kubernetes.io/is-default-class"] == "true";
            return cells![
                ("Name", format!("{}{}", o.name(), if is_default { " (default)" } else { "" })),
                ("Provisioner", o.text("provisioner")),
                ("ReclaimPolicy", o.text("reclaimPolicy")),
                ("VolumeBindingMode", o.text("volumeBindingMode")),
                ("AllowVolumeExpansion", o.is("allowVolumeExpansion")),
                ("Age", age(created)),
            ];
        }
        kind => super::more_columns::of(kind, o),
    };
    [cells![("Name", o.name())], before_age, cells![("Age", age(created))], after_age].concat()
}

pub(super) fn or<'a>(text: &'a str, other: &'a str) -> &'a str {
    if text.is_empty() { other } else { text }
}

pub(super) fn joined(parts: impl IntoIterator<Item = impl Into<String>>) -> String {
    or(&parts.into_iter().map(Into::into).collect::<Vec<String>>().join(","), "<none>").to_owned()
}

pub(super) fn template(o: &Value) -> Cells {
    let all = |field| joined(o.items("spec.template.spec.containers").iter().map(|container| container.text(field)));
    cells![
        wide("Containers", all("name")),
        wide("Images", all("image")),
        wide("Selector", selector::shown(o.at("spec.selector")))
    ]
}

/// A pod's state in one word.
pub(crate) fn pod_status(pod: &Value) -> String {
    let inits = pod.items("status.initContainerStatuses");
    let is_done = |one: &&Value| {
        let is_sidecar = |spec: &Value| spec["name"] == one["name"] && spec["restartPolicy"] == "Always";
        *one.at("state.terminated.exitCode") == 0
            || one.is("started") && pod.items("spec.initContainers").iter().any(is_sidecar)
    };
    let done = inits.iter().take_while(is_done).count();
    match inits.get(done).filter(|_| pod.condition("Initialized")["status"] != "True" && !pod.is_terminating()) {
        Some(one) => match or(one.text("state.waiting.reason"), one.text("state.terminated.reason")) {
            "" | "PodInitializing" => format!("Init:{done}/{}", inits.len()),
            reason => format!("Init:{reason}"),
        },
        None => containers_status(pod).to_owned(),
    }
}

fn containers_status(pod: &Value) -> &str {
    let containers = pod.items("status.containerStatuses").iter();
    let mut reasons = containers.map(|one| or(one.text("state.waiting.reason"), one.text("state.terminated.reason")));
    match pod.text("status.phase") {
        "Pending" | "Running" if pod.is_terminating() => "Terminating",
        _ if pod.has("spec.schedulingGates") => "SchedulingGated",
        phase => reasons.find(|reason| !reason.is_empty()).unwrap_or(or(pod.text("status.reason"), phase)),
    }
}

fn pod(o: &Value) -> (Cells, Cells) {
    let containers = o.items("status.containerStatuses");
    let ready =
        format!("{}/{}", containers.iter().filter(|one| one.is("ready")).count(), o.items("spec.containers").len());
    let restarts: i64 = containers.iter().map(|one| one.int("restartCount")).sum();
    let restarts =
        match containers.iter().map(|one| one.at("lastState.terminated.finishedAt")).find(|at| at.is_string()) {
            Some(at) if restarts > 0 => format!("{restarts} ({} ago)", age(at)),
            _ => restarts.to_string(),
        };
    let text = |path| or(o.text(path), "<none>");
    let gates = joined(o.items("spec.readinessGates").iter().map(|gate| gate.text("conditionType")));
    (
        cells![("Ready", ready), ("Status", pod_status(o)), ("Restarts", restarts)],
        cells![
            wide("IP", text("status.podIP")),
            wide("Node", text("spec.nodeName")),
            wide("Nominated Node", text("status.nominatedNodeName")),
            wide("Readiness Gates", gates),
        ],
    )
}

fn node(o: &Value) -> (Cells, Cells) {
    let ready = match o.condition("Ready").text("status") {
        "" => "Unknown",
        "True" => "Ready",
        _ => "NotReady",
    };
    let status = joined([ready].into_iter().chain(o.is("spec.unschedulable").then_some("SchedulingDisabled")));
    let roles =
        joined(o.entries("metadata.labels").filter_map(|(label, _)| label.strip_prefix("node-role.kubernetes.io/")));
    let addresses = |kind| {
        joined(o.items("status.addresses").iter().filter(|one| one.text("type") == kind).map(|one| one.text("address")))
    };
    let info = |field| or(o.at("status.nodeInfo").text(field), "<unknown>");
    (
        cells![("Status", status), ("Roles", roles)],
        cells![
            ("Version", o.text("status.nodeInfo.kubeletVersion")),
            wide("Internal-IP", addresses("InternalIP")),
            wide("External-IP", addresses("ExternalIP")),
            wide("OS-Image", info("osImage")),
            wide("Kernel-Version", info("kernelVersion")),
            wide("Container-Runtime", info("containerRuntimeVersion")),
        ],
    )
}

fn service(o: &Value) -> (Cells, Cells) {
    let port = |port: &Value| {
        let on_nodes = port.get("nodePort").map(|number| format!(":{number}")).unwrap_or_default();
        format!("{}{on_nodes}/{}", port["port"], port.text("protocol"))
    };
    let ingress = o.items("status.loadBalancer.ingress").iter().map(|one| or(one.text("ip"), one.text("hostname")));
    let external = joined(ingress.chain(o.texts("spec.externalIPs")).chain(o.at("spec.externalName").as_str()));
    let external = if o.text("spec.type") == "LoadBalancer" && external == "<none>" { "<pending>" } else { &external };
    (
        cells![
            ("Type", o.text("spec.type")),
            ("Cluster-IP", or(o.text("spec.clusterIP"), "<none>")),
            ("External-IP", external),
            ("Port(s)", joined(o.items("spec.ports").iter().map(port))),
        ],
        cells![wide("Selector", or(&selector::shown(o.at("spec.selector")), "<none>"))],
    )
}

/// For the events of both groups.
fn event(o: &Value) -> Cells {
    let any =
        |paths: &[&str]| paths.iter().map(|path| o.at(path)).find(|value| !value.is_null()).unwrap_or(&Value::Null);
    let (object, first) =
        (any(&["involvedObject", "regarding"]), any(&["firstTimestamp", "deprecatedFirstTimestamp", "eventTime"]));
    cells![
        ("Last Seen", age(any(&["series.lastObservedTime", "lastTimestamp", "deprecatedLastTimestamp", "eventTime"]))),
        ("Type", o.text("type")),
        ("Reason", o.text("reason")),
        ("Object", format!("{}/{}", object.text("kind").to_lowercase(), object.text("name"))),
        wide("Subobject", object.text("fieldPath")),
        wide("Source", shown(any(&["source.component", "reportingComponent", "reportingController"]))),
        ("Message", shown(any(&["message", "note"]))),
        wide("First Seen", age(first)),
        wide("Count", any(&["series.count", "count", "deprecatedCount"]).as_i64().unwrap_or(1)),
        wide("Name", o.name()),
    ]
}
