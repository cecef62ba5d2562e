//! Enforces the Pod Security Standard that a namespace's label names, in its latest version.

use crate::json::Json;
use serde_json::Value;

/// The label of a namespace that names its level.
pub const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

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

/// The places of a container where the kubelet connects to an address.
const HANDLERS: [&str; 5] =
    ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle.postStart", "lifecycle.preStop"];

/// A rule of a standard.
struct Rule {
    /// How the message names a violation.
    violation: &'static str,
    /// Whether a pod's spec breaks the rule.
    is_broken: fn(&Value) -> bool,
}

const BASELINE: [Rule; 12] = [
    Rule { violation: "forbidden AppArmor profile", is_broken: disables_app_armor },
    Rule { violation: "non-default capabilities", is_broken: adds_capabilities },
    Rule { violation: "host namespaces", is_broken: shares_host_namespaces },
    Rule { violation: "hostPath volumes", is_broken: mounts_host_path },
    Rule { violation: "hostPort", is_broken: opens_host_port },
    Rule { violation: "probe or lifecycle host", is_broken: probes_other_host },
    Rule { violation: "privileged", is_broken: is_privileged },
    Rule { violation: "procMount", is_broken: unmasks_proc_for_host_users },
    Rule { violation: "seLinuxOptions", is_broken: sets_selinux_label },
    Rule { violation: "unconfined seccompProfile", is_broken: disables_seccomp },
    Rule { violation: "forbidden sysctls", is_broken: sets_unsafe_sysctl },
    Rule { violation: "hostProcess", is_broken: is_host_process },
];

/// The rules that the level `restricted` adds to [`BASELINE`].
const RESTRICTED: [Rule; 7] = [
    Rule { violation: "allowPrivilegeEscalation != false", is_broken: allows_privilege_escalation },
    Rule { violation: "unrestricted capabilities (each container must drop \"ALL\")", is_broken: keeps_capabilities },
    Rule { violation: "unmasked procMount", is_broken: unmasks_proc },
    Rule { violation: "restricted volume types", is_broken: has_restricted_volume },
    Rule { violation: "runAsNonRoot != true", is_broken: may_run_as_root },
    Rule { violation: "runAsUser=0", is_broken: runs_as_root },
    Rule {
        violation: "seccompProfile (its type must be \"RuntimeDefault\" or \"Localhost\")",
        is_broken: lacks_seccomp,
    },
];

/// Checks a new pod against the level of its namespace.
///
/// # Errors
///
/// Returns a message with all rules that the pod breaks.
pub fn enforce(level: Option<&str>, pod: &Value) -> Result<(), String> {
    let (level, further_rules): (&str, &[Rule]) = match level {
        None | Some("privileged") => return Ok(()),
        Some("baseline") => ("baseline", &[]),
        // An unknown level counts as the strictest.
        Some(_) => ("restricted", &RESTRICTED),
    };

    let broken = BASELINE.iter().chain(further_rules).filter(|rule| (rule.is_broken)(&pod["spec"]));
    let violations: Vec<&str> = broken.map(|rule| rule.violation).collect();
    if violations.is_empty() {
        return Ok(());
    }
    Err(format!("violates PodSecurity \"{level}:latest\": {}", violations.join(", ")))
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

/// Whether a container is left without a setting: neither its own context nor the pod's has it.
fn any_container_lacks(spec: &Value, setting: &str) -> bool {
    !spec["securityContext"].has(setting) && container_contexts(spec).any(|context| !context.has(setting))
}

/// Whether the pod has a user namespace, in which root is not the host's root.
fn has_own_users(spec: &Value) -> bool {
    spec["hostUsers"] == false
}

fn is_linux(spec: &Value) -> bool {
    spec.text("os.name") != "windows"
}

fn disables_app_armor(spec: &Value) -> bool {
    all_contexts(spec).any(|context| context.at("appArmorProfile.type") == "Unconfined")
}

fn adds_capabilities(spec: &Value) -> bool {
    all_contexts(spec).flat_map(|context| context.texts("capabilities.add")).any(|name| !is_among(CAPABILITIES, name))
}

fn shares_host_namespaces(spec: &Value) -> bool {
    spec.is("hostNetwork") || spec.is("hostPID") || spec.is("hostIPC")
}

fn mounts_host_path(spec: &Value) -> bool {
    spec.items("volumes").iter().any(|volume| volume.has("hostPath"))
}

fn opens_host_port(spec: &Value) -> bool {
    containers(spec).flat_map(|container| container.items("ports")).any(|port| port.has("hostPort"))
}

fn probes_other_host(spec: &Value) -> bool {
    let mut handlers = containers(spec).flat_map(|container| HANDLERS.map(|path| container.at(path)));
    handlers.any(|handler| handler.has("httpGet.host") || handler.has("tcpSocket.host"))
}

fn is_privileged(spec: &Value) -> bool {
    all_contexts(spec).any(|context| context.is("privileged"))
}

fn unmasks_proc_for_host_users(spec: &Value) -> bool {
    !has_own_users(spec) && all_contexts(spec).any(|context| context["procMount"] == "Unmasked")
}

fn sets_selinux_label(spec: &Value) -> bool {
    let mut options = all_contexts(spec).flat_map(|context| context.entries("seLinuxOptions"));
    options.any(|(name, value)| match name.as_str() {
        "level" => false,
        "type" => !is_among(SELINUX_TYPES, value.text("")),
        _ => true,
    })
}

fn disables_seccomp(spec: &Value) -> bool {
    all_contexts(spec).any(|context| context.at("seccompProfile.type") == "Unconfined")
}

fn sets_unsafe_sysctl(spec: &Value) -> bool {
    spec.items("securityContext.sysctls").iter().any(|sysctl| !is_among(SYSCTLS, sysctl.text("name")))
}

fn is_host_process(spec: &Value) -> bool {
    all_contexts(spec).any(|context| context.is("windowsOptions.hostProcess"))
}

fn allows_privilege_escalation(spec: &Value) -> bool {
    is_linux(spec) && container_contexts(spec).any(|context| context["allowPrivilegeEscalation"] != false)
}

fn keeps_capabilities(spec: &Value) -> bool {
    let is_restricted = |context: &Value| {
        context.texts("capabilities.drop").contains(&"ALL")
            && context.texts("capabilities.add").iter().all(|name| *name == "NET_BIND_SERVICE")
    };
    is_linux(spec) && !container_contexts(spec).all(is_restricted)
}

fn unmasks_proc(spec: &Value) -> bool {
    container_contexts(spec).any(|context| context["procMount"] == "Unmasked")
}

fn has_restricted_volume(spec: &Value) -> bool {
    spec.items("volumes").iter().flat_map(|volume| volume.entries("")).any(|(name, _)| !is_among(VOLUME_FIELDS, name))
}

fn may_run_as_root(spec: &Value) -> bool {
    let allows_root = all_contexts(spec).any(|context| context["runAsNonRoot"] == false);
    !has_own_users(spec) && (allows_root || any_container_lacks(spec, "runAsNonRoot"))
}

fn runs_as_root(spec: &Value) -> bool {
    !has_own_users(spec) && all_contexts(spec).any(|context| context["runAsUser"] == 0)
}

fn lacks_seccomp(spec: &Value) -> bool {
    is_linux(spec) && any_container_lacks(spec, "seccompProfile")
}
