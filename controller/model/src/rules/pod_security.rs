//! Enforces the Pod Security Standard that a namespace's label names, in its latest version.

use crate::json::Json;
use serde_json::Value;

/// The label of a namespace that names its level.
pub const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

const CAPABILITIES: &str =
    "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";

const SYSCTLS: &str = "kernel.shm_rmid_forced net.ipv4.ip_local_port_range net.ipv4.ip_local_reserved_ports \
    net.ipv4.ip_unprivileged_port_start net.ipv4.ping_group_range net.ipv4.tcp_syncookies \
    net.ipv4.tcp_keepalive_time net.ipv4.tcp_fin_timeout net.ipv4.tcp_keepalive_intvl net.ipv4.tcp_keepalive_probes \
    net.ipv4.tcp_rmem net.ipv4.tcp_wmem";

const SELINUX_TYPES: &str = "container_t container_init_t container_kvm_t container_engine_t";

const VOLUME_FIELDS: &str =
    "name configMap csi downwardAPI emptyDir ephemeral image persistentVolumeClaim projected secret";

const HANDLERS: [&str; 5] =
    ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle.postStart", "lifecycle.preStop"];

/// Checks a new pod against the level of its namespace.
///
/// - Errors: the rules that it breaks.
pub fn enforce(level: Option<&str>, pod: &Value) -> Result<(), String> {
    let (level, mut broken) = match level {
        None | Some("privileged") => return Ok(()),
        Some("baseline") => ("baseline", Vec::new()),
        // An unknown level counts as the strictest.
        Some(_) => ("restricted", restricted(&pod["spec"]).to_vec()),
    };
    broken.splice(..0, baseline(&pod["spec"]));
    let broken: Vec<&str> = broken.into_iter().filter(|(_, is_broken)| *is_broken).map(|(rule, _)| rule).collect();
    if broken.is_empty() {
        Ok(())
    } else {
        Err(format!("violates PodSecurity \"{level}:latest\": {}", broken.join(", ")))
    }
}

fn is_among(list: &str, name: &str) -> bool {
    list.split(' ').any(|one| one == name)
}

fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    spec.items("initContainers").iter().chain(spec.items("containers"))
}

/// Whether the security context of the pod, or of one of its containers, meets a condition.
fn any_context(spec: &Value, holds: impl Fn(&Value) -> bool) -> bool {
    containers(spec).chain([spec]).any(|owner| holds(&owner["securityContext"]))
}

/// Each rule, and whether the pod breaks it.
fn baseline(spec: &Value) -> [(&'static str, bool); 12] {
    let adds = |context: &Value| context.texts("capabilities.add").iter().any(|name| !is_among(CAPABILITIES, name));
    let has_host_port = |container: &Value| container.items("ports").iter().any(|port| port.has("hostPort"));
    let names_host = |container: &Value| {
        HANDLERS.iter().map(|path| container.at(path)).any(|one| one.has("httpGet.host") || one.has("tcpSocket.host"))
    };
    let relabels = |context: &Value| {
        let mut options = context.entries("seLinuxOptions");
        options.any(|(name, value)| name != "level" && !(name == "type" && is_among(SELINUX_TYPES, value.text(""))))
    };
    let is_unsafe = |sysctl: &Value| !is_among(SYSCTLS, sysctl.text("name"));
    let unmasks = spec["hostUsers"] != false && any_context(spec, |context| context["procMount"] == "Unmasked");
    [
        ("forbidden AppArmor profile", any_context(spec, |context| context.at("appArmorProfile.type") == "Unconfined")),
        ("non-default capabilities", any_context(spec, adds)),
        ("host namespaces", ["hostNetwork", "hostPID", "hostIPC"].iter().any(|field| spec.is(field))),
        ("hostPath volumes", spec.items("volumes").iter().any(|volume| volume.has("hostPath"))),
        ("hostPort", containers(spec).any(has_host_port)),
        ("probe or lifecycle host", containers(spec).any(names_host)),
        ("privileged", any_context(spec, |context| context.is("privileged"))),
        ("procMount", unmasks),
        ("seLinuxOptions", any_context(spec, relabels)),
        ("unconfined seccompProfile", any_context(spec, |context| context.at("seccompProfile.type") == "Unconfined")),
        ("forbidden sysctls", spec.items("securityContext.sysctls").iter().any(is_unsafe)),
        ("hostProcess", any_context(spec, |context| context.is("windowsOptions.hostProcess"))),
    ]
}

/// The rules beyond [`baseline`].
fn restricted(spec: &Value) -> [(&'static str, bool); 7] {
    let (is_linux, may_be_root) = (spec.text("os.name") != "windows", spec["hostUsers"] == false);
    let any = |holds: &dyn Fn(&Value) -> bool| containers(spec).any(|container| holds(&container["securityContext"]));
    let lacks = |path: &str| !spec["securityContext"].has(path) && any(&|context| !context.has(path));
    let keeps_capabilities = |context: &Value| {
        !context.texts("capabilities.drop").contains(&"ALL")
            || context.texts("capabilities.add").iter().any(|name| *name != "NET_BIND_SERVICE")
    };
    let is_restricted = |volume: &Value| volume.entries("").any(|(name, _)| !is_among(VOLUME_FIELDS, name));
    let allows_root = lacks("runAsNonRoot") || any_context(spec, |context| context["runAsNonRoot"] == false);
    [
        ("allowPrivilegeEscalation != false", is_linux && any(&|context| context["allowPrivilegeEscalation"] != false)),
        ("unrestricted capabilities (each container must drop \"ALL\")", is_linux && any(&keeps_capabilities)),
        ("unmasked procMount", any(&|context| context["procMount"] == "Unmasked")),
        ("restricted volume types", spec.items("volumes").iter().any(is_restricted)),
        ("runAsNonRoot != true", !may_be_root && allows_root),
        ("runAsUser=0", !may_be_root && any_context(spec, |context| context["runAsUser"] == 0)),
        ("seccompProfile (its type must be \"RuntimeDefault\" or \"Localhost\")", is_linux && lacks("seccompProfile")),
    ]
}
