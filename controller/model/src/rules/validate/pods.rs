//! The rules of a pod's spec that concern several fields: its containers together, the host, and its operating system.

use super::containers::trimmed;
use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::limits::CONTAINERS_MAX;
use crate::rules::account::MIRROR;
use crate::rules::names::{self, passes};
use crate::rules::table::by_name;
use serde_json::Value;
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    pod_only pod_annotations containers host_ports host_namespaces operating_system search_domains sysctl_name
};

/// The fields of a pod's spec that only Linux has.
const LINUX_POD_FIELDS: &[&str] = &["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace", "resources"];

/// The fields of a security context that only Linux has.
const LINUX_CONTEXT_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seLinuxChangePolicy",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
];

pub(super) fn all_containers<'a>(spec: &'a Place<'a>) -> impl Iterator<Item = Place<'a>> {
    spec.each("containers").chain(spec.each("initContainers"))
}

/// The rules that apply to a pod, but not to a pod template.
fn pod_only(pod: &Place<'_>) {
    let spec = pod.field("spec");
    for container in all_containers(&spec) {
        trimmed(&container.field("image"));
    }
    for volume in spec.each("volumes") {
        if volume.has("image") && !volume.has("image.reference") {
            volume.field("image.reference").report_missing();
        }
    }

    let mirror = pod.key("metadata.annotations", MIRROR);
    mirror.must(mirror.is_null() || spec.has("nodeName"), "must set spec.nodeName if mirror pod annotation is set");
}

fn pod_annotations(annotations: &Place<'_>) {
    let cost = annotations.map_entry("controller.kubernetes.io/pod-deletion-cost");
    if cost.is_null() {
        return;
    }
    let has_plus_or_leading_zero = cost.str() != "0" && cost.str().starts_with(['+', '0']);
    cost.must(!has_plus_or_leading_zero && cost.str().parse::<i32>().is_ok(), "must be a 32bit integer");
}

/// The container rules that depend on the other containers or on the pod's spec.
fn containers(spec: &Place<'_>) {
    for list in ["containers", "initContainers"] {
        if spec.items(list).len() > CONTAINERS_MAX {
            spec.field(list).forbidden(&format!("must have at most {CONTAINERS_MAX} items"));
        }
    }

    let claim_names: HashSet<&str> = spec.items("resourceClaims").iter().map(|claim| claim.text("name")).collect();
    let mut container_names = HashSet::new();
    for container in all_containers(spec) {
        container.field("name").must_be_unique(&mut container_names, container.value.text("name"));
        claims_exist(&container, &claim_names);
        sleeps_within_grace_period(&container, spec);
        if spec["restartPolicy"] == "Never" {
            resizes_without_restart(&container);
        }
    }

    for container in spec.each("initContainers") {
        let is_sidecar = container["restartPolicy"] == "Always";
        if !is_sidecar {
            let fields = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];
            forbid_fields(&container, &fields, "may not be set for init containers without restartPolicy=Always");
        }
    }
}

fn claims_exist(container: &Place<'_>, claim_names: &HashSet<&str>) {
    for claim in container.each("resources.claims") {
        if !claim_names.contains(claim.text("name")) {
            claim.with_value(&claim["name"]).not_found();
        }
    }
}

fn sleeps_within_grace_period(container: &Place<'_>, spec: &Value) {
    for path in ["lifecycle.postStart.sleep", "lifecycle.preStop.sleep"] {
        let sleep = container.field(path);
        if !sleep.is_null() {
            formats::range(&sleep.with_value(&sleep["seconds"]), 0, spec["terminationGracePeriodSeconds"].as_i64());
        }
    }
}

fn resizes_without_restart(container: &Place<'_>) {
    for resize_policy in container.each("resizePolicy") {
        let restart = resize_policy.field("restartPolicy");
        restart.must(restart.str() == "NotRequired", "must be 'NotRequired' when `restartPolicy` is 'Never'");
    }
}

/// Reports each of these fields that is set.
fn forbid_fields(message: &Place<'_>, fields: &[&str], detail: &str) {
    for field in fields {
        if message.has(field) {
            message.field(field).forbidden(detail);
        }
    }
}

/// Containers that run at the same time use different ports of the host.
fn host_ports(spec: &Place<'_>) {
    let mut taken = HashSet::new();
    for container in spec.each("containers") {
        take_host_ports(&container, spec.is("hostNetwork"), &mut taken);
    }

    // Init containers run one at a time, so their ports cannot conflict with each other.
    for container in spec.each("initContainers") {
        let must_match_container_port = false;
        take_host_ports(&container, must_match_container_port, &mut HashSet::new());
    }
}

/// Adds a container's host ports to `taken`, each with its address and protocol.
fn take_host_ports(container: &Place<'_>, must_match_container_port: bool, taken: &mut HashSet<[Value; 3]>) {
    for port in container.each("ports") {
        let host_port = port.field("hostPort");
        if host_port.is_null() {
            continue;
        }

        host_port.must_be_unique(taken, ["hostPort", "hostIP", "protocol"].map(|field| port[field].clone()));
        if must_match_container_port {
            let detail = "must match `containerPort` when `hostNetwork` is true";
            host_port.must(*host_port.value == port["containerPort"], detail);
        }
    }
}

/// The kernel namespaces that a pod shares with its host must be compatible with its other settings.
fn host_namespaces(spec: &Place<'_>) {
    let has_user_namespace = spec["hostUsers"] == false;
    for field in ["hostNetwork", "hostPID", "hostIPC"] {
        if has_user_namespace && spec.is(field) {
            spec.field(field).forbidden("when `hostUsers` is false");
        }
    }

    let pod_host_process = spec.at(HOST_PROCESS);
    for container in all_containers(spec) {
        if has_user_namespace {
            forbid_fields(&container, &["volumeDevices"], "when `hostUsers` is false");
        } else {
            let proc_mount = container.field("securityContext.procMount");
            proc_mount.must(proc_mount.str() != "Unmasked", "`hostUsers` must be false to use `Unmasked`");
        }

        let host_process = container.field(HOST_PROCESS);
        if !host_process.is_null() && !pod_host_process.is_null() {
            let detail = "pod hostProcess value must be identical if both are specified";
            host_process.must(host_process.value == pod_host_process, detail);
        }
    }

    host_processes(spec);
    sysctls_of_own_namespaces(spec);
}

/// Makes a Windows container a process of the host. A container's own value overrides that of its pod.
const HOST_PROCESS: &str = "securityContext.windowsOptions.hostProcess";

fn host_processes(spec: &Place<'_>) {
    let is_host_process = |container: Place<'_>| container.at(HOST_PROCESS).as_bool().unwrap_or(spec.is(HOST_PROCESS));
    if !all_containers(spec).any(is_host_process) {
        return;
    }

    let detail = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
    spec.with_value(&Value::Null).must(all_containers(spec).all(is_host_process), detail);
    let detail = "hostNetwork must be true if pod contains any hostProcess containers";
    spec.field("hostNetwork").must(spec.is("hostNetwork"), detail);
}

/// A pod must not set a sysctl in a kernel namespace that it shares with the host.
fn sysctls_of_own_namespaces(spec: &Place<'_>) {
    const IPC_PREFIXES: [&str; 4] = ["kernel.sem", "kernel.shm", "kernel.msg", "fs.mqueue."];

    for sysctl in spec.each("securityContext.sysctls") {
        let name = sysctl.text("name").replace('/', ".");
        let changes_host_network = spec.is("hostNetwork") && name.starts_with("net.");
        let changes_host_ipc = spec.is("hostIPC") && IPC_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if changes_host_network || changes_host_ipc {
            sysctl.field("name").invalid("may not be specified when the pod shares this namespace with the host");
        }
    }
}

/// A Linux pod must not set Windows-only fields, and vice versa.
fn operating_system(spec: &Place<'_>) {
    let system = spec.text("os.name");
    let (pod_fields, context_fields): (&[&str], &[&str]) = match system {
        "linux" => (&[], &["windowsOptions"]),
        "windows" => (LINUX_POD_FIELDS, LINUX_CONTEXT_FIELDS),
        _ => return,
    };

    let detail = format!("cannot be set for a {system} pod");
    forbid_fields(spec, pod_fields, &detail);
    for container in all_containers(spec) {
        forbid_fields(&container.field("securityContext"), context_fields, &detail);
    }
    forbid_fields(&spec.field("securityContext"), context_fields, &detail);
}

fn search_domains(domains: &Place<'_>) {
    // Count a separating space after each domain. The last domain needs none, so the limit is one byte higher.
    let bytes: usize = domains.as_items().iter().map(|domain| domain.as_text().len() + 1).sum();
    domains.must(bytes <= 2_048 + 1, "must not have more than 2048 characters (including spaces) in the search list");

    for domain in domains.each_item() {
        domain.must(is_search_domain(domain.str()), "must be a lowercase RFC 1123 subdomain, which may have '_'");
    }
}

/// A search domain is like a subdomain, except that its labels may begin with or contain underscores.
fn is_search_domain(domain: &str) -> bool {
    if domain == "." {
        return true;
    }
    let labels = domain.strip_suffix('.').unwrap_or(domain).split('.');
    let without_underscores: Vec<String> =
        labels.map(|label| label.strip_prefix('_').unwrap_or(label).replace('_', "-")).collect();
    passes(&without_underscores.join("."), names::subdomain)
}

fn sysctl_name(name: &Place<'_>) {
    let as_subdomain = name.str().replace('/', ".").replace('_', "-");
    let detail = "must have at most 253 characters, and consist of lower case words with '.' or '/' between them";
    name.must(passes(&as_subdomain, names::subdomain), detail);
}
