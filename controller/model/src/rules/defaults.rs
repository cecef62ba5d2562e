//! The defaults of built-in kinds that their schemas do not state: `defaults.txt`, and the functions that it names.

use super::quantities;
use super::resources::RBAC;
use super::table::{Row, Step, Table, by_name};
use crate::json::Json;
use crate::types::quantity::Quantity;
use mechi_kubernetes::{Field, Form};
use serde_json::{Value, json};
use std::sync::LazyLock;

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

static TABLE: LazyLock<Table<Rule>> = LazyLock::new(|| Table::new(&[include_str!("defaults.txt")], parse));

type Function = fn(&mut Value);

const FUNCTIONS: &[(&str, Function)] = by_name! {
    pod_only service_account image_pull_policy volume_pull_policy thousandths empty_dir template_labels traffic
    target_port name_label node claim_kinds job policy_types role_group custom_names no_topology
};

enum Rule {
    Value {
        value: Value,
        /// A field, and the text that it must have.
        condition: Option<(&'static str, &'static str)>,
        /// Go writes this field even without a value, as an empty text.
        is_written: bool,
    },
    Function(Function),
}

fn parse(text: &'static str, field: Option<Field>) -> Option<Rule> {
    if let Some((_, function)) = FUNCTIONS.iter().find(|(name, _)| *name == text) {
        return Some(Rule::Function(*function));
    }
    let (condition, value) = text.strip_prefix("if=").and_then(|rest| rest.split_once(' ')).unwrap_or(("", text));
    let is_written = field?.form == Form::Always;
    Some(Rule::Value { value: serde_json::from_str(value).ok()?, condition: condition.split_once(':'), is_written })
}

/// Sets the missing values of an object. Idempotent.
pub fn fill(kind: &str, object: &mut Value) {
    apply(TABLE.of_kind(kind, object), object);
}

/// Like [`fill`], for a part of an object, such as a `v1.Probe`.
pub fn fill_message(name: &str, part: &mut Value) {
    apply(TABLE.of_message(name), part);
}

fn apply(rows: &[Row<Rule>], message: &mut Value) {
    if !message.is_object() {
        return;
    }
    for Row { path, step } in rows {
        match step {
            Step::Rule(Rule::Value { value, condition, is_written }) => {
                let is_missing = !message.has(path) || *is_written && message.at(path) == "";
                if is_missing && condition.is_none_or(|(other, text)| message.text(other) == text) {
                    message.set(path, value.clone());
                }
            }
            Step::Rule(Rule::Function(function)) => message.at_mut(path).into_iter().for_each(function),
            Step::Within(rows) => match message.at_mut(path) {
                Some(Value::Array(items)) => items.iter_mut().for_each(|item| apply(rows, item)),
                Some(part) => apply(rows, part),
                None => {}
            },
        }
    }
}

/// The defaults that a pod's spec gets, and a template's does not.
fn pod_only(spec: &mut Value) {
    let is_on_host = spec.is("hostNetwork");
    for list in ["initContainers", "containers"] {
        for container in spec.items_mut(list) {
            request_limits(container);
            for port in
                container.items_mut("ports").iter_mut().filter(|port| is_on_host && port.int("containerPort") != 0)
            {
                port.fill("hostPort", port.int("containerPort"));
            }
        }
    }
    if spec.has("resources.limits") {
        for name in ["cpu", "memory"] {
            let requested = quantities::requested_by_containers(spec, name);
            spec.fill(&format!("resources.requests.{name}"), requested.map(|sum| sum.canonical()));
        }
        request_limits(spec);
    }
    if spec.int("terminationGracePeriodSeconds") < 0 {
        spec.set("terminationGracePeriodSeconds", 1);
    }
}

/// Requests the limit of each resource that has no request.
pub fn request_limits(container: &mut Value) {
    if let Some(mut requests) = container.at("resources.limits").as_object().cloned() {
        requests.extend(container.entries("resources.requests").map(|(name, amount)| (name.clone(), amount.clone())));
        container.set("resources.requests", requests);
    }
}

fn service_account(spec: &mut Value) {
    spec.fill("serviceAccountName", spec["serviceAccount"].clone());
    spec.set("serviceAccount", spec["serviceAccountName"].clone());
}

fn image_pull_policy(container: &mut Value) {
    container.fill("imagePullPolicy", pull_policy(container.text("image")));
}

fn volume_pull_policy(source: &mut Value) {
    source.fill("pullPolicy", pull_policy(source.text("reference")));
}

/// An image is always pulled if its tag is `latest`, or if it has neither tag nor digest. A malformed one has no tag.
fn pull_policy(image: &str) -> &'static str {
    const NAME_BYTES_MAX: usize = 255;
    let (image, digest) = image.split_once('@').unwrap_or((image, ""));
    let (name, tag) = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, "latest"));
    let is_host = |host: &str| host.contains(['.', ':']) && !host.contains([' ', '_']) && !host.starts_with(['.', '-']);
    let path = name.split_once('/').filter(|(host, _)| is_host(host)).map_or(name, |(_, path)| path);
    let is_plain = |at: char| at.is_ascii_lowercase() || at.is_ascii_digit();
    let is_part = |part: &str| {
        let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|at| at == b'-');
        part.starts_with(is_plain) && part.ends_with(is_plain) && part.split(is_plain).all(is_separator)
    };
    let is_latest = tag == "latest" && (digest.is_empty() || name != image);
    if is_latest && path.len() <= NAME_BYTES_MAX && path.split('/').all(is_part) { "Always" } else { "IfNotPresent" }
}

/// Rounds amounts up to thousandths.
fn thousandths(amounts: &mut Value) {
    let all = amounts.as_object_mut().into_iter().flat_map(|amounts| amounts.values_mut());
    for amount in all.filter(|amount| amount.text("").ends_with(['n', 'u'])) {
        if let Some(exact) = quantities::parse(amount) {
            *amount = Quantity::thousandths(exact.milli()).canonical().into();
        }
    }
}

fn empty_dir(volume: &mut Value) {
    if volume.entries("").all(|(name, _)| name == "name") {
        volume.set("emptyDir", json!({}));
    }
}

fn template_labels(controller: &mut Value) {
    for path in ["spec.selector", "metadata.labels"] {
        controller.fill(path, controller.at("spec.template.metadata.labels").clone());
    }
}

/// Whether a service takes traffic from outside of the cluster.
pub(super) fn is_external(spec: &Value) -> bool {
    matches!(spec.text("type"), "NodePort" | "LoadBalancer") || spec["type"] == "ClusterIP" && spec.has("externalIPs")
}

fn traffic(spec: &mut Value) {
    if spec["sessionAffinity"] == "None" {
        spec.set("sessionAffinityConfig", Value::Null);
    }
    spec.fill("externalTrafficPolicy", is_external(spec).then_some("Cluster"));
    match spec.text("type") {
        "ExternalName" => spec.set("internalTrafficPolicy", Value::Null),
        _ => spec.fill("internalTrafficPolicy", "Cluster"),
    }
}

fn target_port(port: &mut Value) {
    if port.int("targetPort") == 0 && port.text("targetPort").is_empty() {
        port.set("targetPort", port.int("port"));
    }
}

fn name_label(namespace: &mut Value) {
    if !namespace.name().is_empty() {
        namespace["metadata"]["labels"][NAMESPACE_NAME] = namespace.name().into();
    }
}

fn node(node: &mut Value) {
    node.fill("status.allocatable", node.at("status.capacity").clone());
    // The older field for one network wins.
    let (one, first) = (node.at("spec.podCIDR").clone(), node.at("spec.podCIDRs")[0].clone());
    if one.is_null() {
        node.set("spec.podCIDR", first);
    } else if one != first {
        node.set("spec.podCIDRs", json!([one]));
    }
}

fn claim_kinds(templates: &mut Value) {
    for claim in templates.items_mut("") {
        claim.set("apiVersion", "v1");
        claim.set("kind", "PersistentVolumeClaim");
    }
}

fn job(spec: &mut Value) {
    spec.fill("completions", (!spec.has("parallelism")).then_some(1));
    spec.fill("backoffLimit", if spec.has("backoffLimitPerIndex") { i32::MAX } else { 6 });
    spec.fill("podReplacementPolicy", if spec.has("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" });
}

fn policy_types(spec: &mut Value) {
    spec.fill("policyTypes", if spec.has("egress") { &["Ingress", "Egress"][..] } else { &["Ingress"] });
}

fn role_group(binding: &mut Value) {
    if binding.text("roleRef.apiGroup").is_empty() {
        binding.set("roleRef.apiGroup", RBAC);
    }
}

fn custom_names(names: &mut Value) {
    names.fill("singular", names.text("kind").to_lowercase());
    names.fill("listKind", format!("{}List", names.text("kind")));
}

/// Only a version that is no longer served could write this field.
fn no_topology(endpoint: &mut Value) {
    endpoint.set("deprecatedTopology", Value::Null);
}
