//! The columns that `kubectl get` shows for built-in kinds.

use super::cells::{AroundAge, Cells, cells, joined, nonempty_or, selector_or_none, template};
use super::{age, autoscaler_columns, more_columns, network_columns, pod_columns, rare_columns};
use mechi_model::json::{Json, shown};
use mechi_model::rules::resources::Resource;
use serde_json::Value;

/// Returns the cells of an object's row. The titles depend only on the resource, not on the object.
pub(super) fn of(resource: &Resource, object: &Value) -> Cells {
    let created = object.at("metadata.creationTimestamp");
    let AroundAge { before, after } = match resource.builtin_kind() {
        // These kinds do not have the usual columns.
        "Event" => return event(object),
        "Role" | "ClusterRole" | "LimitRange" => {
            return cells![("Name", object.name()), ("Created At", shown(created))];
        }
        "CustomResourceDefinition" => return crd(object),
        "StorageClass" => return storage_class(object),
        "IngressClass" => return network_columns::ingress_class(object),
        "IPAddress" => return network_columns::ip_address(object),
        "PodTemplate" => return rare_columns::pod_template(object),
        "ClusterTrustBundle" => return rare_columns::trust_bundle(object),
        "PodCertificateRequest" => return rare_columns::pod_certificate_request(object),
        "CSIStorageCapacity" => return rare_columns::storage_capacity(object),
        "StorageVersionMigration" => return rare_columns::migration(object),

        "Pod" => pod_columns::pod(object),
        "HorizontalPodAutoscaler" => autoscaler_columns::autoscaler(object),
        "Ingress" => network_columns::ingress(object),
        "NetworkPolicy" => network_columns::policy(object),
        "ServiceCIDR" => network_columns::service_cidr(object),
        "Node" => node(object),
        "Service" => service(object),
        "Namespace" => AroundAge::before(cells![("Status", object.text("status.phase"))]),
        "ConfigMap" => AroundAge::before(cells![("Data", data_count(object))]),
        "Secret" => AroundAge::before(cells![("Type", object.text("type")), ("Data", data_count(object))]),
        "Lease" => AroundAge::before(cells![("Holder", object.text("spec.holderIdentity"))]),
        "Deployment" => deployment(object),
        "ReplicaSet" | "ReplicationController" => replica_set(object),
        "StatefulSet" => AroundAge { before: cells![("Ready", ready_replicas(object))], after: template(object) },
        "APIService" => api_service(object),
        "RoleBinding" | "ClusterRoleBinding" => {
            let role = format!("{}/{}", object.text("roleRef.kind"), object.text("roleRef.name"));
            AroundAge::before(cells![("Role", role)])
        }
        kind => more_columns::of(kind, object).or_else(|| rare_columns::of(kind, object)).unwrap_or_default(),
    };

    [cells![("Name", object.name())], before, cells![("Age", age(created))], after].concat()
}

fn data_count(object: &Value) -> usize {
    object.entries("data").count() + object.entries("binaryData").count()
}

fn ready_replicas(workload: &Value) -> String {
    format!("{}/{}", workload.int("status.readyReplicas"), workload.int("spec.replicas"))
}

fn deployment(deployment: &Value) -> AroundAge {
    let before = cells![
        ("Ready", ready_replicas(deployment)),
        ("Up-to-date", deployment.int("status.updatedReplicas")),
        ("Available", deployment.int("status.availableReplicas")),
    ];
    AroundAge { before, after: template(deployment) }
}

fn replica_set(set: &Value) -> AroundAge {
    let before = cells![
        ("Desired", set.int("spec.replicas")),
        ("Current", set.int("status.replicas")),
        ("Ready", set.int("status.readyReplicas")),
    ];
    AroundAge { before, after: template(set) }
}

fn api_service(api_service: &Value) -> AroundAge {
    let service = match api_service.at("spec.service") {
        Value::Null => "Local".to_owned(),
        service => format!("{}/{}", service.text("namespace"), service.text("name")),
    };

    let condition = api_service.condition("Available");
    let available = match condition.text("status") {
        "False" => format!("False ({})", condition.text("reason")),
        status => nonempty_or(status, "Unknown").to_owned(),
    };
    AroundAge::before(cells![("Service", service), ("Available", available)])
}

fn crd(crd: &Value) -> Cells {
    let versions = crd.items("spec.versions").iter().map(|version| {
        let mark = if version.is("storage") { "(storage)" } else { "" };
        format!("{}{mark}", version.text("name"))
    });

    cells![
        ("Name", crd.name()),
        ("Scope", crd.text("spec.scope")),
        ("Versions", joined(versions)),
        ("Created At", shown(crd.at("metadata.creationTimestamp")))
    ]
}

fn storage_class(class: &Value) -> Cells {
    let is_default = class.at("metadata.annotations")["storageclass.kubernetes.io/is-default-class"] == "true";
    let mark = if is_default { " (default)" } else { "" };

    cells![
        ("Name", format!("{}{mark}", class.name())),
        ("Provisioner", class.text("provisioner")),
        ("ReclaimPolicy", class.text("reclaimPolicy")),
        ("VolumeBindingMode", class.text("volumeBindingMode")),
        ("AllowVolumeExpansion", class.is("allowVolumeExpansion")),
        ("Age", age(class.at("metadata.creationTimestamp"))),
    ]
}

fn node(node: &Value) -> AroundAge {
    let ready = match node.condition("Ready").text("status") {
        "" => "Unknown",
        "True" => "Ready",
        _ => "NotReady",
    };
    let mark = if node.is("spec.unschedulable") { ",SchedulingDisabled" } else { "" };
    let roles = node.entries("metadata.labels").filter_map(|(label, _)| label.strip_prefix("node-role.kubernetes.io/"));
    let info = node.at("status.nodeInfo");

    AroundAge {
        before: cells![("Status", format!("{ready}{mark}")), ("Roles", joined(roles))],
        after: cells![
            ("Version", info.text("kubeletVersion")),
            wide("Internal-IP", node_addresses(node, "InternalIP")),
            wide("External-IP", node_addresses(node, "ExternalIP")),
            wide("OS-Image", nonempty_or(info.text("osImage"), "<unknown>")),
            wide("Kernel-Version", nonempty_or(info.text("kernelVersion"), "<unknown>")),
            wide("Container-Runtime", nonempty_or(info.text("containerRuntimeVersion"), "<unknown>")),
        ],
    }
}

fn node_addresses(node: &Value, r#type: &str) -> String {
    let of_type = node.items("status.addresses").iter().filter(|address| address.text("type") == r#type);
    joined(of_type.map(|address| address.text("address")))
}

fn service(service: &Value) -> AroundAge {
    let ports = service.items("spec.ports").iter().map(|port| {
        let node_port = port.get("nodePort").map(|number| format!(":{number}")).unwrap_or_default();
        format!("{}{node_port}/{}", port["port"], port.text("protocol"))
    });

    AroundAge {
        before: cells![
            ("Type", service.text("spec.type")),
            ("Cluster-IP", nonempty_or(service.text("spec.clusterIP"), "<none>")),
            ("External-IP", external_addresses(service)),
            ("Port(s)", joined(ports)),
        ],
        after: cells![wide("Selector", selector_or_none(service.at("spec.selector")))],
    }
}

fn external_addresses(service: &Value) -> String {
    let ingresses = service.items("status.loadBalancer.ingress").iter();
    let addresses = ingresses
        .map(|ingress| nonempty_or(ingress.text("ip"), ingress.text("hostname")))
        .chain(service.texts("spec.externalIPs"))
        .chain(service.at("spec.externalName").as_str());

    let text = joined(addresses);
    if service.text("spec.type") == "LoadBalancer" && text == "<none>" { "<pending>".to_owned() } else { text }
}

/// Returns the cells of an Event from the core group or from `events.k8s.io`. The groups name most fields differently.
fn event(event: &Value) -> Cells {
    let first_of =
        |paths: &[&str]| paths.iter().map(|path| event.at(path)).find(|value| !value.is_null()).unwrap_or(&Value::Null);

    let object = first_of(&["involvedObject", "regarding"]);
    let first_seen = first_of(&["firstTimestamp", "deprecatedFirstTimestamp", "eventTime"]);
    let last_seen = first_of(&["series.lastObservedTime", "lastTimestamp", "deprecatedLastTimestamp", "eventTime"]);
    let source = first_of(&["source.component", "reportingComponent", "reportingController"]);
    let count = first_of(&["series.count", "count", "deprecatedCount"]).as_i64().unwrap_or(1);

    cells![
        ("Last Seen", age(last_seen)),
        ("Type", event.text("type")),
        ("Reason", event.text("reason")),
        ("Object", format!("{}/{}", object.text("kind").to_lowercase(), object.text("name"))),
        wide("Subobject", object.text("fieldPath")),
        wide("Source", shown(source)),
        ("Message", shown(first_of(&["message", "note"]))),
        wide("First Seen", age(first_seen)),
        wide("Count", count),
        wide("Name", event.name()),
    ]
}
