//! The rules of pod specs that concern several fields, and those of a pod's updates.

use super::formats::{self, consists_of, passes};
use super::place::{Check, Place, except};
use crate::json::Json;
use crate::limits::CONTAINERS_MAX;
use crate::rules::table::by_name;
use crate::rules::{names, prepare, quantities};
use serde_json::Value;
use std::collections::HashSet;

pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    pod_only pod_annotations pod_update containers host_ports host_namespaces operating_system pod_resources
    search_domains variable_name variable_source variables_source variable_field file_field resource_field amounts
    container_amounts container_resource requests_and_limits header_name privilege_escalation sysctl_name trimmed
    windows_user toleration label_values_of_term node_requirement node_field label_keys
    overhead
};

const HUGE_PAGES: &str = "hugepages-";

pub(super) fn all_containers<'a>(spec: &'a Place<'a>) -> impl Iterator<Item = Place<'a>> {
    spec.each("containers").chain(spec.each("initContainers"))
}

/// The rules that a pod has, and a template does not.
fn pod_only(pod: &Place<'_>) {
    let spec = pod.field("spec");
    all_containers(&spec).for_each(|container| trimmed(&container.field("image")));
    for volume in spec.each("volumes").filter(|volume| volume.has("image") && !volume.has("image.reference")) {
        volume.field("image.reference").required("");
    }
    let mirror = pod.key("metadata.annotations", "kubernetes.io/config.mirror");
    mirror.must(mirror.is_null() || spec.has("nodeName"), "must set spec.nodeName if mirror pod annotation is set");
}

fn pod_annotations(annotations: &Place<'_>) {
    let cost = annotations.key("", "controller.kubernetes.io/pod-deletion-cost");
    let is_plain = cost.str() == "0" || !cost.str().starts_with(['+', '0']);
    cost.must(cost.is_null() || is_plain && cost.str().parse::<i32>().is_ok(), "must be a 32bit integer");
}

fn pod_update(spec: &Place<'_>) {
    const FIXED: &str = "pod updates may not change fields other than `spec.containers[*].image`,\
        `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing \
        tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
    if !spec.is_changed() {
        return;
    }
    let (deadline, old) = (spec.field("activeDeadlineSeconds"), spec.old);
    let is_kept = deadline.old.is_null() || !deadline.is_null() && deadline.int("") <= deadline.old.int("");
    deadline.must(is_kept, "must be less than or equal to previous value");
    let tolerations = |spec: &Value| -> HashSet<Value> {
        spec.items("tolerations").iter().map(|one| except(one, &["tolerationSeconds"])).collect()
    };
    if !tolerations(old).is_subset(&tolerations(spec)) {
        spec.field("tolerations").forbidden("existing toleration can not be modified except its tolerationSeconds");
    }
    let gates: HashSet<&Value> = old.items("schedulingGates").iter().collect();
    for gate in spec.each("schedulingGates").filter(|gate| !gates.contains(gate.value)) {
        gate.field("name").forbidden("only deletion is allowed, but found new scheduling gate");
    }
    let mut mutable = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];
    if spec.report.subresource == "binding" && !old.has("nodeName") {
        mutable.push("nodeName");
    }
    if !gates.is_empty() {
        only_narrows_nodes(spec);
        mutable.extend(["nodeSelector", "affinity.nodeAffinity"]);
    }
    if fixed_part(spec, &mutable) != fixed_part(old, &mutable) {
        spec.forbidden(FIXED);
    }
}

/// A pod's spec without what may change. A controller may have stored it without what admission adds.
fn fixed_part(spec: &Value, mutable: &[&str]) -> Value {
    let mut pod = Value::from_iter([("spec", spec.clone())]);
    prepare::admit_pod(&mut pod);
    prepare::complete_pod(&mut pod);
    let mut spec = except(&pod["spec"], mutable);
    for list in ["containers", "initContainers"] {
        spec.items_mut(list).iter_mut().for_each(|container| container.set("image", Value::Null));
    }
    if spec.entries("affinity").next().is_none() {
        spec.set("affinity", Value::Null);
    }
    spec
}

/// A pod with scheduling gates may get further constraints on its node.
fn only_narrows_nodes(spec: &Place<'_>) {
    let selector = spec.field("nodeSelector");
    let is_kept = selector.old.entries("").all(|(key, value)| selector[key] == *value);
    selector.must(is_kept, "only additions to spec.nodeSelector are allowed (no mutations or deletions)");
    let terms = spec.field("affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
    let (new, old) = (terms.items(""), terms.old.items(""));
    let extends = |(new, old): (&Value, &Value)| {
        ["matchExpressions", "matchFields"].iter().all(|list| new.items(list).starts_with(old.items(list)))
    };
    let is_kept = old.is_empty() || new.len() == old.len() && new.iter().zip(old).all(extends);
    terms.must(is_kept, "only additions to existing terms are allowed (no mutations or deletions)");
}

/// The rules of containers that depend on their list or on their pod.
fn containers(spec: &Place<'_>) {
    for list in ["containers", "initContainers"].into_iter().filter(|list| spec.items(list).len() > CONTAINERS_MAX) {
        spec.field(list).forbidden(&format!("must have at most {CONTAINERS_MAX} items"));
    }
    let claims: HashSet<&str> = spec.items("resourceClaims").iter().map(|claim| claim.text("name")).collect();
    let mut names = HashSet::new();
    for container in all_containers(spec) {
        container.field("name").once(&mut names, container.value.text("name"));
        for claim in container.each("resources.claims").filter(|claim| !claims.contains(claim.text("name"))) {
            claim.showing(&claim["name"]).not_found();
        }
        for path in
            ["lifecycle.postStart.sleep", "lifecycle.preStop.sleep"].into_iter().filter(|path| container.has(path))
        {
            let sleep = container.field(path);
            formats::range(&sleep.showing(&sleep["seconds"]), 0, spec["terminationGracePeriodSeconds"].as_i64());
        }
        for policy in container.each("resizePolicy").filter(|_| spec["restartPolicy"] == "Never") {
            let policy = policy.field("restartPolicy");
            policy.must(policy.str() == "NotRequired", "must be 'NotRequired' when `restartPolicy` is 'Never'");
        }
    }
    for container in spec.each("initContainers").filter(|container| container["restartPolicy"] != "Always") {
        for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
            if container.has(field) {
                container.field(field).forbidden("may not be set for init containers without restartPolicy=Always");
            }
        }
    }
}

fn host_ports(spec: &Place<'_>) {
    fn check<'a>(container: &Place<'a>, is_on_host: bool, seen: &mut HashSet<[&'a Value; 3]>) {
        let ports = container.each("ports").zip(container.value.items("ports"));
        for (port, value) in ports.filter(|(port, _)| port.has("hostPort")) {
            let number = port.field("hostPort");
            number.once(seen, ["hostPort", "hostIP", "protocol"].map(|field| &value[field]));
            number.must(
                !is_on_host || *number == port["containerPort"],
                "must match `containerPort` when `hostNetwork` is true",
            );
        }
    }
    let mut seen = HashSet::new();
    spec.each("containers").for_each(|container| check(&container, spec.is("hostNetwork"), &mut seen));
    // Init containers run one after the other.
    spec.each("initContainers").for_each(|container| check(&container, false, &mut HashSet::new()));
}

fn host_namespaces(spec: &Place<'_>) {
    let has_own_users = spec["hostUsers"] == false;
    for field in ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| has_own_users && spec.is(field)) {
        spec.field(field).forbidden("when `hostUsers` is false");
    }
    let (pod_process, mut host_processes) = (spec.at("securityContext.windowsOptions.hostProcess"), Vec::new());
    for container in all_containers(spec) {
        let mount = container.field("securityContext.procMount");
        mount.must(has_own_users || mount.str() != "Unmasked", "`hostUsers` must be false to use `Unmasked`");
        if has_own_users && container.has("volumeDevices") {
            container.field("volumeDevices").forbidden("when `hostUsers` is false");
        }
        let process = container.field("securityContext.windowsOptions.hostProcess");
        let agrees = process.is_null() || pod_process.is_null() || *process == *pod_process;
        process.must(agrees, "pod hostProcess value must be identical if both are specified");
        host_processes.push(process.as_bool().unwrap_or(*pod_process == true));
    }
    if host_processes.contains(&true) {
        let detail = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        spec.showing(&Value::Null).must(!host_processes.contains(&false), detail);
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.field("hostNetwork").must(spec.is("hostNetwork"), detail);
    }
    for sysctl in spec.each("securityContext.sysctls") {
        let name = sysctl.text("name").replace('/', ".");
        let is_of = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let is_shared = spec.is("hostNetwork") && is_of(&["net."])
            || spec.is("hostIPC") && is_of(&["kernel.sem", "kernel.shm", "kernel.msg", "fs.mqueue."]);
        sysctl.field("name").must(!is_shared, "may not be specified when the pod shares this namespace with the host");
    }
}

fn operating_system(spec: &Place<'_>) {
    let (of_pod, of_contexts): (&[&str], &[&str]) = match spec.text("os.name") {
        "linux" => (&[], &["windowsOptions"]),
        "windows" => (
            &["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace", "resources"],
            &[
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
            ],
        ),
        _ => return,
    };
    let detail = format!("cannot be set for a {} pod", spec.text("os.name"));
    let forbid = |at: &Place<'_>, fields: &[&str]| {
        fields.iter().filter(|field| at.has(field)).for_each(|field| at.field(field).forbidden(&detail));
    };
    forbid(spec, of_pod);
    all_containers(spec).chain([*spec]).for_each(|owner| forbid(&owner.field("securityContext"), of_contexts));
}

/// The resources of a whole pod cover those of its containers.
fn pod_resources(spec: &Place<'_>) {
    if spec.has("resources.claims") {
        spec.field("resources.claims").forbidden("claims may not be set for Resources at pod-level");
    }
    for (name, amount) in spec.pairs("resources.requests").chain(spec.pairs("resources.limits")) {
        if !name.starts_with(HUGE_PAGES) {
            amount.showing(&name.into()).one_of(&["cpu", "hugepages-", "memory"]);
        }
    }
    for name in ["cpu", "memory"] {
        let request = spec.key("resources.requests", name);
        if let Some(amount) = quantities::parse(&request) {
            let covers = quantities::requested_by_containers(spec, name).is_none_or(|sum| sum <= amount);
            request.must(covers, "must be greater than or equal to aggregate container requests");
        }
        let Some(most) = quantities::parse(&spec.at("resources.limits")[name]) else { continue };
        for container in spec.each("containers") {
            let limit = container.key("resources.limits", name);
            limit.must(
                quantities::parse(&limit).is_none_or(|limit| limit <= most),
                "must be less than or equal to pod limits",
            );
        }
    }
}

fn search_domains(domains: &Place<'_>) {
    let bytes: usize = domains.items("").iter().map(|domain| domain.text("").len() + 1).sum();
    domains.must(bytes <= 2_049, "must not have more than 2048 characters (including spaces) in the search list");
    for domain in domains.each("").filter(|domain| domain.str() != ".") {
        // A label may begin with an underscore, and have more within.
        let labels = domain.str().strip_suffix('.').unwrap_or(domain.str()).split('.');
        let labels: Vec<_> = labels.map(|label| label.strip_prefix('_').unwrap_or(label).replace('_', "-")).collect();
        domain.must(
            passes(&labels.join("."), names::subdomain),
            "must be a lowercase RFC 1123 subdomain, which may have '_'",
        );
    }
}

fn variable_name(at: &Place<'_>) {
    let is_valid = at.str().bytes().all(|at| matches!(at, b' '..=b'~') && at != b'=');
    at.must(
        is_valid,
        "a valid environment variable name must consist only of printable ASCII characters other than '='",
    );
}

fn one_source(at: &Place<'_>, fields: &[&str]) {
    match fields.iter().filter(|field| at.has(field)).count() {
        0 => at.showing(&"".into()).invalid(&format!("must specify one of: `{}`", fields.join("`, `"))),
        1 => {}
        _ => at.showing(&"".into()).invalid("may not have more than one field specified at a time"),
    }
}

fn variable_source(at: &Place<'_>) {
    one_source(at, &["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"]);
}

fn variables_source(at: &Place<'_>) {
    one_source(at, &["configMapRef", "secretRef"]);
}

/// A field of the pod that the kubelet can pass on: one of `known`, or a single label or annotation.
fn downward_field(at: &Place<'_>, known: &[&str]) {
    match at.str().strip_suffix("']").and_then(|rest| rest.split_once("['")) {
        Some(("metadata.labels", key)) => at.check(key, names::qualified),
        Some(("metadata.annotations", key)) => at.check(&key.to_lowercase(), names::qualified),
        Some(_) => at.invalid("does not support subscript"),
        None => at.one_of(known),
    }
}

fn variable_field(at: &Place<'_>) {
    const KNOWN: [&str; 9] = [
        "metadata.name",
        "metadata.namespace",
        "metadata.uid",
        "spec.nodeName",
        "spec.serviceAccountName",
        "status.hostIP",
        "status.hostIPs",
        "status.podIP",
        "status.podIPs",
    ];
    // The oldest name of `spec.nodeName`.
    if at.str() != "spec.host" {
        downward_field(at, &KNOWN);
    }
}

fn file_field(at: &Place<'_>) {
    downward_field(
        at,
        &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"],
    );
}

fn resource_field(selector: &Place<'_>) {
    const KNOWN: [&str; 6] = [
        "limits.cpu",
        "limits.ephemeral-storage",
        "limits.memory",
        "requests.cpu",
        "requests.ephemeral-storage",
        "requests.memory",
    ];
    const OF_BYTES: [&str; 13] = ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
    let (resource, divisor) = (selector.field("resource"), selector.field("divisor"));
    let name = resource.str().strip_prefix("limits.").or(resource.str().strip_prefix("requests."));
    if !name.is_some_and(|name| name.starts_with(HUGE_PAGES)) && !resource.str().is_empty() {
        resource.one_of(&KNOWN);
    }
    let known: &[&str] = if name == Some("cpu") { &["1m", "1"] } else { &OF_BYTES };
    let unit = quantities::parse(&divisor).filter(|unit| unit.milli() != 0);
    if unit.is_some_and(|unit| !known.contains(&&*unit.canonical())) {
        divisor.invalid(&format!("only divisor's values {} are supported with this resource", known.join(", ")));
    }
}

/// Whether a resource is not one of Kubernetes' own.
fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

fn amounts(amounts: &Place<'_>) {
    for (name, amount) in amounts.pairs("") {
        formats::amount(&amount);
        if name == "pods" || is_extended(name) {
            amount.must(
                quantities::parse(&amount)
                    .is_none_or(|amount| amount.milli() % 1_000 == 0 || amount.milli() == i64::MAX),
                "must be an integer",
            );
        }
    }
}

fn container_amounts(all: &Place<'_>) {
    amounts(all);
    for (name, amount) in all.pairs("") {
        container_resource(&amount.showing(&name.into()));
        if let Some(size) = name.strip_prefix(HUGE_PAGES) {
            let size = quantities::parse(&size.into()).map_or(0, |size| size.units());
            let is_whole = size > 0 && quantities::parse(&amount).is_some_and(|amount| amount.units() % size == 0);
            amount.must(is_whole, "is not a positive integer multiple of the size of a page");
        }
    }
}

fn container_resource(at: &Place<'_>) {
    let name = at.str();
    formats::qualified(at);
    let is_standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with(HUGE_PAGES);
    at.must(is_standard || name.contains('/'), "must be a standard resource for containers");
    at.must(!(is_extended(name) && name.starts_with("requests.")), "doesn't follow extended resource name standard");
}

fn requests_and_limits(resources: &Place<'_>) {
    let (requests, limits) = (resources.field("requests"), resources.field("limits"));
    for (name, amount) in requests.entries("") {
        let (request, is_exact) = (quantities::parse(amount), is_extended(name) || name.starts_with(HUGE_PAGES));
        match quantities::parse(&limits[name]) {
            None if is_exact => limits.required("Limit must be set for non overcommitable resources"),
            Some(limit) if is_exact && request.as_ref() != Some(&limit) => {
                requests.showing(amount).invalid(&format!("must be equal to {name} limit of {limit}"));
            }
            Some(limit) if request.is_some_and(|request| request > limit) => {
                requests.showing(amount).invalid(&format!("must be less than or equal to {name} limit of {limit}"));
            }
            _ => {}
        }
    }
    let names = || requests.entries("").chain(limits.entries("")).map(|(name, _)| name);
    if names().any(|name| name.starts_with(HUGE_PAGES)) && !names().any(|name| name == "cpu" || name == "memory") {
        resources.forbidden("HugePages require cpu or memory");
    }
}

/// What a RuntimeClass adds to its pods has the rules of a container's limits.
fn overhead(overhead: &Place<'_>) {
    let resources = serde_json::json!({"limits": overhead["podFixed"]});
    let resources = overhead.showing(&resources);
    container_amounts(&resources.field("limits"));
    requests_and_limits(&resources);
}

fn header_name(at: &Place<'_>) {
    at.must(consists_of(at.str(), "-"), "a valid HTTP header must consist of alphanumeric characters or '-'");
}

fn privilege_escalation(context: &Place<'_>) {
    if context["allowPrivilegeEscalation"] == false {
        context
            .must(!context.is("privileged"), "cannot set `allowPrivilegeEscalation` to false and `privileged` to true");
        let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
        context.must(!context.texts("capabilities.add").contains(&"CAP_SYS_ADMIN"), detail);
    }
}

fn sysctl_name(at: &Place<'_>) {
    let is_valid = passes(&at.str().replace('/', ".").replace('_', "-"), names::subdomain);
    at.must(is_valid, "must have at most 253 characters, and consist of lower case words with '.' or '/' between them");
}

fn trimmed(at: &Place<'_>) {
    at.must(at.str().trim() == at.str(), "must not have leading or trailing whitespace");
}

fn windows_user(at: &Place<'_>) {
    let (domain, user) = at.str().split_once('\\').unwrap_or(("", at.str()));
    let is_user = user.len() <= 104
        && !user.trim_matches(['.', ' ']).is_empty()
        && !user.contains(|at| "\"/\\:;|=,+*?<>@[]".contains(at));
    let is_valid = is_user && domain.len() < 256 && !at.str().contains(char::is_control);
    at.must(is_valid, "must be a Windows user name of at most 104 characters, perhaps after a domain and a backslash");
}

fn toleration(toleration: &Place<'_>) {
    let (operator, effect) = (toleration.field("operator"), toleration.field("effect"));
    if operator.str() == "Exists" {
        operator
            .showing(&toleration["value"])
            .must(!toleration.has("value"), "value must be empty when `operator` is 'Exists'");
    } else {
        operator.check(toleration.text("value"), names::value);
        let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        operator.must(toleration.has("key"), detail);
    }
    let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
    effect.must(effect.str() == "NoExecute" || !toleration.has("tolerationSeconds"), detail);
}

/// Only a required term must have valid values.
fn label_values_of_term(term: &Place<'_>) {
    for requirement in term.each("matchExpressions") {
        requirement.each("values").for_each(|value| formats::label_value(&value));
    }
}

fn node_requirement(requirement: &Place<'_>) {
    formats::qualified(&requirement.field("key"));
    let values = requirement.field("values");
    match (requirement.text("operator"), values.items("").len()) {
        ("In" | "NotIn", 0) => values.required("must be specified when `operator` is 'In' or 'NotIn'"),
        ("In" | "NotIn", _) | ("Exists" | "DoesNotExist", 0) | ("Gt" | "Lt", 1) => {}
        ("Exists" | "DoesNotExist", _) => {
            values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'")
        }
        ("Gt" | "Lt", _) => values.required("must be specified single value when `operator` is 'Lt' or 'Gt'"),
        _ => requirement.field("operator").invalid("not a valid selector operator"),
    }
}

fn node_field(requirement: &Place<'_>) {
    requirement.field("key").must(requirement["key"] == "metadata.name", "not a valid field selector key");
    let operator = requirement.field("operator");
    operator.must(matches!(operator.str(), "In" | "NotIn"), "not a valid selector operator");
    if requirement.items("values").len() != 1 {
        requirement
            .field("values")
            .required("must be only one value when `operator` is 'In' or 'NotIn' for node field selector");
    }
    requirement.each("values").for_each(|name| formats::subdomain(&name));
}

/// A key of `matchLabelKeys` occurs in the selector at most once, which is where a pod's creation adds it.
fn label_keys(term: &Place<'_>) {
    if !term.has("matchLabelKeys") {
        return;
    }
    let mut seen: HashSet<&str> = term.entries("labelSelector.matchLabels").map(|(key, _)| &**key).collect();
    let keys = term.items("labelSelector.matchExpressions").iter().map(|requirement| requirement.text("key"));
    let twice: HashSet<&str> = keys.filter(|key| !seen.insert(key)).collect();
    let mismatched: HashSet<&str> = term.texts("mismatchLabelKeys").into_iter().collect();
    for key in term.each("matchLabelKeys") {
        key.must(!twice.contains(key.str()), "exists in both matchLabelKeys and labelSelector");
        key.must(!mismatched.contains(key.str()), "exists in both matchLabelKeys and mismatchLabelKeys");
    }
}
