//! The defaults of built-in kinds that their schemas do not state.
//!
//! Most defaults are constants, listed in the table `defaults.txt`. A default that depends on other fields is computed
//! by a function in this file. The table attaches the function to a field, and the function receives that field's
//! value. A *message* is one of Kubernetes' API types, such as `v1.Probe`.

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
    Constant(Constant),
    Function(Function),
}

/// A constant default for an unset field.
struct Constant {
    value: Value,
    condition: Option<Condition>,
    /// Whether an empty string counts as unset. This holds for fields that Go writes even when they are empty.
    is_empty_unset: bool,
}

/// Restricts a constant default to messages whose field at `path` equals `text`.
struct Condition {
    path: &'static str,
    text: &'static str,
}

/// Reads a rule of the table: the name of a function, or JSON, perhaps after `if=PATH:TEXT`.
fn parse(rule: &'static str, field: Option<Field>) -> Option<Rule> {
    if let Some((_, function)) = FUNCTIONS.iter().find(|(name, _)| *name == rule) {
        return Some(Rule::Function(*function));
    }

    let (condition, json) = rule.strip_prefix("if=").and_then(|rest| rest.split_once(' ')).unwrap_or(("", rule));
    Some(Rule::Constant(Constant {
        value: serde_json::from_str(json).ok()?,
        condition: condition.split_once(':').map(|(path, text)| Condition { path, text }),
        is_empty_unset: field?.form == Form::Always,
    }))
}

impl Constant {
    fn apply(&self, message: &mut Value, path: &str) {
        let is_unset = !message.has(path) || (self.is_empty_unset && message.at(path) == "");
        let applies = self.condition.as_ref().is_none_or(|condition| message.text(condition.path) == condition.text);
        if is_unset && applies {
            message.set(path, self.value.clone());
        }
    }
}

/// Sets the missing values of an object. Idempotent.
pub fn fill(kind: &str, object: &mut Value) {
    apply(TABLE.of_kind(kind, object), object);
}

/// Like [`fill`], for a part of an object, such as a `v1.Probe`.
pub fn fill_message(name: &str, part: &mut Value) {
    apply(TABLE.of_message(name), part);
}

/// Applies the table rows for a message, and recursively the rows for its nested messages.
fn apply(rows: &[Row<Rule>], message: &mut Value) {
    if !message.is_object() {
        return;
    }

    for Row { path, step } in rows {
        match step {
            Step::Rule(Rule::Constant(constant)) => constant.apply(message, path),
            Step::Rule(Rule::Function(function)) => {
                if let Some(field) = message.at_mut(path) {
                    function(field);
                }
            }
            Step::Within(inner_rows) => match message.at_mut(path) {
                Some(Value::Array(items)) => {
                    for item in items {
                        apply(inner_rows, item);
                    }
                }
                Some(inner) => apply(inner_rows, inner),
                None => {}
            },
        }
    }
}

/// Fills in the defaults that apply to the spec of a pod, but not of a pod template.
fn pod_only(spec: &mut Value) {
    let is_on_host_network = spec.is("hostNetwork");
    for list in ["initContainers", "containers"] {
        for container in spec.items_mut(list) {
            request_limits(container);
            if is_on_host_network {
                host_ports(container);
            }
        }
    }

    // If there are pod-level limits, each pod-level request defaults to the containers' total request. If no container
    // requests the resource, it defaults to the limit.
    if spec.has("resources.limits") {
        for name in ["cpu", "memory"] {
            if let Some(requested) = quantities::requested_by_containers(spec, name) {
                spec.fill(&format!("resources.requests.{name}"), requested.canonical());
            }
        }
        request_limits(spec);
    }

    if spec.int("terminationGracePeriodSeconds") < 0 {
        spec.set("terminationGracePeriodSeconds", 1);
    }
}

/// On the host's network, each port of a container is also a port of the host.
fn host_ports(container: &mut Value) {
    for port in container.items_mut("ports") {
        let number = port.int("containerPort");
        if number != 0 {
            port.fill("hostPort", number);
        }
    }
}

/// Defaults the request for each resource to its limit.
pub fn request_limits(container: &mut Value) {
    let Some(limits) = container.at("resources.limits").as_object() else { return };

    let mut requests = limits.clone();
    for (name, amount) in container.entries("resources.requests") {
        requests.insert(name.clone(), amount.clone());
    }
    container.set("resources.requests", requests);
}

/// Keeps the older field `serviceAccount` equal to `serviceAccountName`, which wins if both are set.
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

/// An image is always pulled if its tag is `latest`, or if it has neither tag nor digest.
fn pull_policy(image: &str) -> &'static str {
    let (name_and_tag, digest) = image.split_once('@').unwrap_or((image, ""));
    let (name, is_latest) = match name_and_tag.rsplit_once(':') {
        // A colon before a slash belongs to the registry's port.
        Some((name, tag)) if !tag.contains('/') => (name, tag == "latest"),
        _ => (name_and_tag, digest.is_empty()),
    };

    // If Kubernetes cannot parse the image name, it does not assume the tag `latest`.
    if is_latest && is_image_name(name) { "Always" } else { "IfNotPresent" }
}

/// Whether a text is an image's name without tag and digest, such as `example.com:5000/team/web`.
fn is_image_name(name: &str) -> bool {
    const PATH_BYTES_MAX: usize = 255;

    let is_registry =
        |host: &str| host.contains(['.', ':']) && !host.contains([' ', '_']) && !host.starts_with(['.', '-']);
    let path = match name.split_once('/') {
        Some((host, path)) if is_registry(host) => path,
        _ => name,
    };
    path.len() <= PATH_BYTES_MAX && path.split('/').all(is_image_path_component)
}

/// A path component consists of lower-case letters and digits, separated by a dot, one or two underscores, or hyphens.
fn is_image_path_component(component: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    component.starts_with(is_alphanumeric)
        && component.ends_with(is_alphanumeric)
        && component.split(is_alphanumeric).all(is_separator)
}

/// Rounds the amounts in a map up to thousandths.
fn thousandths(amounts: &mut Value) {
    let Some(amounts) = amounts.as_object_mut() else { return };
    for amount in amounts.values_mut() {
        if amount.as_text().ends_with(['n', 'u'])
            && let Some(exact) = quantities::parse(amount)
        {
            *amount = Quantity::thousandths(exact.milli()).canonical().into();
        }
    }
}

/// A volume without a source is an `emptyDir`.
fn empty_dir(volume: &mut Value) {
    if volume.as_entries().all(|(name, _)| name == "name") {
        volume.set("emptyDir", json!({}));
    }
}

/// A ReplicationController's selector and labels default to the labels of its template.
fn template_labels(controller: &mut Value) {
    for path in ["spec.selector", "metadata.labels"] {
        controller.fill(path, controller.at("spec.template.metadata.labels").clone());
    }
}

/// Whether a service takes traffic from outside of the cluster.
pub(super) fn is_external(spec: &Value) -> bool {
    match spec.text("type") {
        "NodePort" | "LoadBalancer" => true,
        "ClusterIP" => spec.has("externalIPs"),
        _ => false,
    }
}

/// Fills in the traffic policies for a service's type, and drops the session affinity settings if affinity is off.
fn traffic(spec: &mut Value) {
    if spec["sessionAffinity"] == "None" {
        spec.set("sessionAffinityConfig", Value::Null);
    }
    if is_external(spec) {
        spec.fill("externalTrafficPolicy", "Cluster");
    }
    match spec.text("type") {
        "ExternalName" => spec.set("internalTrafficPolicy", Value::Null),
        _ => spec.fill("internalTrafficPolicy", "Cluster"),
    }
}

/// A service's `targetPort`, a number or a name, defaults to its `port`.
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

    // `podCIDR` is the older field for the first of `podCIDRs`, and wins if they disagree.
    let single = node.at("spec.podCIDR").clone();
    let first_of_list = node.at("spec.podCIDRs")[0].clone();
    if single.is_null() {
        node.set("spec.podCIDR", first_of_list);
    } else if single != first_of_list {
        node.set("spec.podCIDRs", json!([single]));
    }
}

/// Sets the type of a StatefulSet's claim templates.
fn claim_kinds(templates: &mut Value) {
    for claim in templates.as_items_mut() {
        claim.set("apiVersion", "v1");
        claim.set("kind", "PersistentVolumeClaim");
    }
}

fn job(spec: &mut Value) {
    if !spec.has("parallelism") {
        spec.fill("completions", 1);
    }
    spec.fill("backoffLimit", if spec.has("backoffLimitPerIndex") { i32::MAX } else { 6 });
    spec.fill("podReplacementPolicy", if spec.has("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" });
}

/// A NetworkPolicy restricts egress only if it has rules for that.
fn policy_types(spec: &mut Value) {
    let types = if spec.has("egress") { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
    spec.fill("policyTypes", types);
}

fn role_group(binding: &mut Value) {
    if binding.text("roleRef.apiGroup").is_empty() {
        binding.set("roleRef.apiGroup", RBAC);
    }
}

/// Derives a CRD's optional names from its kind.
fn custom_names(names: &mut Value) {
    names.fill("singular", names.text("kind").to_lowercase());
    names.fill("listKind", format!("{}List", names.text("kind")));
}

/// Drops `deprecatedTopology`, which only an API version that is no longer served could write.
fn no_topology(endpoint: &mut Value) {
    endpoint.set("deprecatedTopology", Value::Null);
}
