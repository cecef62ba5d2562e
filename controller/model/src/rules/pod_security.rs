//! Checks pods against the latest Pod Security Standards, at the level that their namespace's labels select.
//!
//! The label `enforce` rejects new pods that violate its level. The label `warn` only produces warnings. It also
//! applies to the pod templates of workloads, because the user would not see a warning about a pod that a controller
//! creates later. Existing pods are never removed: if `enforce` is tightened, the response warns about the pods that
//! violate it.

use crate::json::Json;
use serde_json::Value;
use std::collections::BTreeMap;

/// The namespace label that selects the enforced level. New pods that violate the level are rejected.
pub const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

/// The namespace label that selects the warning level. Pods and templates that violate the level get a warning.
const WARN: &str = "pod-security.kubernetes.io/warn";

/// The capabilities that the level `baseline` lets a container add.
const CAPABILITIES: &str =
    "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";

/// The sysctls that affect only the pod itself.
const SYSCTLS: &str = "kernel.shm_rmid_forced net.ipv4.ip_local_port_range net.ipv4.ip_local_reserved_ports \
    net.ipv4.ip_unprivileged_port_start net.ipv4.ping_group_range net.ipv4.tcp_syncookies \
    net.ipv4.tcp_keepalive_time net.ipv4.tcp_fin_timeout net.ipv4.tcp_keepalive_intvl net.ipv4.tcp_keepalive_probes \
    net.ipv4.tcp_rmem net.ipv4.tcp_wmem";

const SELINUX_TYPES: &str = "container_t container_init_t container_kvm_t container_engine_t";

/// The fields that the level `restricted` allows in a volume.
const VOLUME_FIELDS: &str =
    "name configMap csi downwardAPI emptyDir ephemeral image persistentVolumeClaim projected secret";

/// The container fields that can make the kubelet connect to an address.
const HANDLERS: [&str; 5] =
    ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle.postStart", "lifecycle.preStop"];

/// The standards, from the most permissive to the strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    /// Reads the value of a label. Without the label everything is allowed, and an unknown level is the strictest.
    fn from_label(label: Option<&str>) -> Self {
        match label {
            None | Some("privileged") => Self::Privileged,
            Some("baseline") => Self::Baseline,
            Some(_) => Self::Restricted,
        }
    }

    /// The level with its version, as messages name it.
    fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged:latest",
            Self::Baseline => "baseline:latest",
            Self::Restricted => "restricted:latest",
        }
    }

    /// Returns the rules of this level that a pod or a template breaks.
    fn broken_rules(self, pod: &Value) -> Vec<&'static Rule> {
        let mut rules: Vec<&'static Rule> = Vec::new();
        if self >= Self::Baseline {
            rules.extend(&BASELINE);
        }
        if self == Self::Restricted {
            rules.extend(&RESTRICTED);
        }

        rules.retain(|rule| (rule.is_broken)(pod));
        rules
    }

    /// Names this level and the rules that a pod or a template breaks. Returns `None` if it breaks none.
    fn describe_violations(self, pod: &Value) -> Option<String> {
        let violations: Vec<String> = self.broken_rules(pod).into_iter().map(Rule::describe).collect();
        if violations.is_empty() {
            return None;
        }
        Some(format!("PodSecurity {:?}: {}", self.name(), violations.join(", ")))
    }
}

/// A rule of a standard.
struct Rule {
    /// How the message names a violation.
    violation: &'static str,
    /// Whether a pod breaks the rule.
    is_broken: fn(&Value) -> bool,
    /// Explains what the rule requires, if `violation` does not make it obvious.
    hint: Option<&'static str>,
}

impl Rule {
    const fn new(violation: &'static str, is_broken: fn(&Value) -> bool) -> Self {
        Self { violation, is_broken, hint: None }
    }

    const fn with_hint(self, hint: &'static str) -> Self {
        Self { hint: Some(hint), ..self }
    }

    fn describe(&self) -> String {
        match self.hint {
            Some(hint) => format!("{} ({hint})", self.violation),
            None => self.violation.to_owned(),
        }
    }
}

static BASELINE: [Rule; 12] = [
    Rule::new("forbidden AppArmor profile", disables_app_armor),
    Rule::new("non-default capabilities", adds_capabilities),
    Rule::new("host namespaces", shares_host_namespaces),
    Rule::new("hostPath volumes", mounts_host_path),
    Rule::new("hostPort", opens_host_port),
    Rule::new("probe or lifecycle host", probes_other_host),
    Rule::new("privileged", is_privileged),
    Rule::new("procMount", unmasks_proc_for_host_users),
    Rule::new("seLinuxOptions", sets_selinux_label),
    Rule::new("unconfined seccompProfile", disables_seccomp),
    Rule::new("forbidden sysctls", sets_unsafe_sysctl),
    Rule::new("hostProcess", is_host_process),
];

/// The rules that the level `restricted` adds to [`BASELINE`].
static RESTRICTED: [Rule; 7] = [
    Rule::new("allowPrivilegeEscalation != false", allows_privilege_escalation),
    Rule::new("unrestricted capabilities", keeps_capabilities).with_hint("each container must drop \"ALL\""),
    Rule::new("unmasked procMount", unmasks_proc),
    Rule::new("restricted volume types", has_restricted_volume),
    Rule::new("runAsNonRoot != true", may_run_as_root),
    Rule::new("runAsUser=0", runs_as_root),
    Rule::new("seccompProfile", lacks_seccomp).with_hint("its type must be \"RuntimeDefault\" or \"Localhost\""),
];

/// Checks a pod against the level of its namespace.
///
/// # Errors
///
/// Returns a message with all rules that the pod breaks.
pub fn enforce(level: Option<&str>, pod: &Value) -> Result<(), String> {
    match Level::from_label(level).describe_violations(pod) {
        Some(violations) => Err(format!("violates {violations}")),
        None => Ok(()),
    }
}

/// Returns the warning for a pod, or for a template of pods, that is written to a namespace.
///
/// As in Kubernetes, a namespace without the label `warn` warns at the level that it enforces.
pub fn warning(namespace: &Value, pod: &Value) -> Option<String> {
    let level = Level::from_label(label(namespace, WARN).or(label(namespace, ENFORCE)));
    let violations = level.describe_violations(pod)?;
    Some(format!("would violate {violations}"))
}

/// Whether an update of a namespace raises the level that it enforces.
pub fn is_tightened(old: &Value, new: &Value) -> bool {
    Level::from_label(label(new, ENFORCE)) > Level::from_label(label(old, ENFORCE))
}

/// Returns the warnings about the existing pods that a namespace would now refuse: a heading, and then one warning for
/// each group of pods that break the same rules.
pub fn warnings_about_existing(namespace: &Value, pods: &[Value]) -> Vec<String> {
    let level = Level::from_label(label(namespace, ENFORCE));

    let mut names_by_violations: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in pods {
        let violations: Vec<&str> = level.broken_rules(pod).iter().map(|rule| rule.violation).collect();
        if !violations.is_empty() {
            names_by_violations.entry(violations.join(", ")).or_default().push(pod.name());
        }
    }
    if names_by_violations.is_empty() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for (violations, names) in &names_by_violations {
        warnings.push(format!("{}: {violations}", describe_group(names)));
    }
    warnings.sort();

    let name = namespace.name();
    let heading =
        format!("existing pods in namespace {name:?} violate the new PodSecurity enforce level {:?}", level.name());
    warnings.insert(0, heading);
    warnings
}

/// Names the first of a group of pods, and counts the others.
fn describe_group(names: &[&str]) -> String {
    let first = names.iter().min().expect("a group begins with a pod");
    match names.len() - 1 {
        0 => (*first).to_owned(),
        1 => format!("{first} (and 1 other pod)"),
        others => format!("{first} (and {others} other pods)"),
    }
}

/// Returns the value of a namespace's label.
pub fn label<'a>(namespace: &'a Value, name: &str) -> Option<&'a str> {
    namespace.at("metadata.labels")[name].as_str()
}

/// Whether a list of words contains a name.
fn is_among(words: &str, name: &str) -> bool {
    words.split(' ').any(|word| word == name)
}

fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    spec.items("initContainers").iter().chain(spec.items("containers"))
}

/// The security contexts of the containers.
fn container_contexts(spec: &Value) -> impl Iterator<Item = &Value> {
    containers(spec).map(|container| &container["securityContext"])
}

/// The security contexts of the containers and of the pod.
fn all_contexts(spec: &Value) -> impl Iterator<Item = &Value> {
    container_contexts(spec).chain([&spec["securityContext"]])
}

/// Whether any container lacks a setting in its own security context, and does not inherit it from the pod either.
fn any_container_lacks(spec: &Value, setting: &str) -> bool {
    !spec["securityContext"].has(setting) && container_contexts(spec).any(|context| !context.has(setting))
}

/// Whether the pod has a user namespace, in which root is not the host's root.
fn has_user_namespace(spec: &Value) -> bool {
    spec["hostUsers"] == false
}

fn is_linux(spec: &Value) -> bool {
    spec.text("os.name") != "windows"
}

fn disables_app_armor(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let is_confined = |profile: &str| matches!(profile, "" | "runtime/default") || profile.starts_with("localhost/");
    all_contexts(spec).any(|context| context.at("appArmorProfile.type") == "Unconfined")
        || app_armor_annotations(pod).any(|(_, profile)| !profile.as_str().is_some_and(is_confined))
}

/// The annotations that choose the AppArmor profiles of containers.
pub fn app_armor_annotations(pod: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let annotations = pod.at("metadata.annotations").as_object().into_iter().flatten();
    annotations.filter(|(name, _)| name.starts_with("container.apparmor.security.beta.kubernetes.io/"))
}

fn adds_capabilities(pod: &Value) -> bool {
    let spec = &pod["spec"];
    all_contexts(spec).flat_map(|context| context.texts("capabilities.add")).any(|name| !is_among(CAPABILITIES, name))
}

fn shares_host_namespaces(pod: &Value) -> bool {
    let spec = &pod["spec"];
    spec.is("hostNetwork") || spec.is("hostPID") || spec.is("hostIPC")
}

fn mounts_host_path(pod: &Value) -> bool {
    let spec = &pod["spec"];
    spec.items("volumes").iter().any(|volume| volume.has("hostPath"))
}

fn opens_host_port(pod: &Value) -> bool {
    let spec = &pod["spec"];
    containers(spec).flat_map(|container| container.items("ports")).any(|port| port.has("hostPort"))
}

fn probes_other_host(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let mut handlers = containers(spec).flat_map(|container| HANDLERS.map(|path| container.at(path)));
    handlers.any(|handler| handler.has("httpGet.host") || handler.has("tcpSocket.host"))
}

fn is_privileged(pod: &Value) -> bool {
    let spec = &pod["spec"];
    all_contexts(spec).any(|context| context.is("privileged"))
}

fn unmasks_proc_for_host_users(pod: &Value) -> bool {
    let spec = &pod["spec"];
    !has_user_namespace(spec) && all_contexts(spec).any(|context| context["procMount"] == "Unmasked")
}

fn sets_selinux_label(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let mut options = all_contexts(spec).flat_map(|context| context.entries("seLinuxOptions"));
    options.any(|(name, value)| match name.as_str() {
        "level" => false,
        "type" => !is_among(SELINUX_TYPES, value.as_text()),
        _ => true,
    })
}

fn disables_seccomp(pod: &Value) -> bool {
    let spec = &pod["spec"];
    all_contexts(spec).any(|context| context.at("seccompProfile.type") == "Unconfined")
}

fn sets_unsafe_sysctl(pod: &Value) -> bool {
    let spec = &pod["spec"];
    spec.items("securityContext.sysctls").iter().any(|sysctl| !is_among(SYSCTLS, sysctl.text("name")))
}

fn is_host_process(pod: &Value) -> bool {
    let spec = &pod["spec"];
    all_contexts(spec).any(|context| context.is("windowsOptions.hostProcess"))
}

fn allows_privilege_escalation(pod: &Value) -> bool {
    let spec = &pod["spec"];
    is_linux(spec) && container_contexts(spec).any(|context| context["allowPrivilegeEscalation"] != false)
}

fn keeps_capabilities(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let is_restricted = |context: &Value| {
        context.texts("capabilities.drop").contains(&"ALL")
            && context.texts("capabilities.add").iter().all(|name| *name == "NET_BIND_SERVICE")
    };
    is_linux(spec) && !container_contexts(spec).all(is_restricted)
}

fn unmasks_proc(pod: &Value) -> bool {
    let spec = &pod["spec"];
    container_contexts(spec).any(|context| context["procMount"] == "Unmasked")
}

fn has_restricted_volume(pod: &Value) -> bool {
    let spec = &pod["spec"];
    spec.items("volumes").iter().flat_map(|volume| volume.as_entries()).any(|(name, _)| !is_among(VOLUME_FIELDS, name))
}

fn may_run_as_root(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let allows_root = all_contexts(spec).any(|context| context["runAsNonRoot"] == false);
    !has_user_namespace(spec) && (allows_root || any_container_lacks(spec, "runAsNonRoot"))
}

fn runs_as_root(pod: &Value) -> bool {
    let spec = &pod["spec"];
    !has_user_namespace(spec) && all_contexts(spec).any(|context| context["runAsUser"] == 0)
}

fn lacks_seccomp(pod: &Value) -> bool {
    let spec = &pod["spec"];
    is_linux(spec) && any_container_lacks(spec, "seccompProfile")
}
