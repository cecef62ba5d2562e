//! Pods: the part of their fields that the control plane uses.

use super::meta::{Condition, ObjectMeta, holds};
use super::object::object;
use super::quantity::Quantity;
use super::selector::Requirement;
use super::time::Time;
use std::collections::BTreeMap;

/// Amounts by the name of the resource.
pub type Resources = BTreeMap<String, Quantity>;

// The brackets after a struct's name list the fields that Kubernetes defines, but that the struct keeps unparsed.
object! {
    /// A pod.
    Pod [] {
        /// `v1`.
        api_version: String = "apiVersion",
        /// `Pod`.
        kind: String = "kind",
        /// The metadata.
        metadata: ObjectMeta = "metadata",
        /// The desired state.
        spec: PodSpec = "spec",
        /// The observed state.
        status: PodStatus = "status",
    }

    /// The desired state of a pod.
    PodSpec [
        "activeDeadlineSeconds", "automountServiceAccountToken", "dnsConfig", "dnsPolicy", "enableServiceLinks",
        "ephemeralContainers", "hostAliases", "hostIPC", "hostNetwork", "hostPID", "hostUsers", "hostname",
        "imagePullSecrets", "os", "overhead", "readinessGates", "resourceClaims", "resources",
        "runtimeClassName", "securityContext", "serviceAccount", "serviceAccountName", "setHostnameAsFQDN",
        "shareProcessNamespace", "subdomain", "topologySpreadConstraints", "volumes",
    ] {
        /// Containers that run to completion, one after the other, before the others start.
        init_containers: Vec<Container> = "initContainers",
        /// The containers.
        containers: Vec<Container> = "containers",
        /// Always, OnFailure or Never.
        restart_policy: String = "restartPolicy",
        /// The default grace period in seconds.
        termination_grace_period_seconds: Option<i64> = "terminationGracePeriodSeconds",
        /// The node that the scheduler has bound the pod to; empty until then.
        node_name: String = "nodeName",
        /// Labels that the node must have.
        node_selector: BTreeMap<String, String> = "nodeSelector",
        /// Further constraints on the node.
        affinity: Option<Affinity> = "affinity",
        /// The tolerated taints.
        tolerations: Vec<Toleration> = "tolerations",
        /// The priority. Higher ones are scheduled first, and may preempt lower ones.
        priority: Option<i32> = "priority",
        /// The name of a built-in priority.
        priority_class_name: String = "priorityClassName",
        /// PreemptLowerPriority, the default, or Never.
        preemption_policy: String = "preemptionPolicy",
        /// The scheduler that binds it.
        scheduler_name: String = "schedulerName",
        /// The pod is not scheduled until all of these gates are removed.
        scheduling_gates: Vec<SchedulingGate> = "schedulingGates",
    }

    /// A scheduling gate.
    SchedulingGate [] {
        /// Its name.
        name: String = "name",
    }

    /// A container.
    Container [
        "envFrom", "imagePullPolicy", "lifecycle", "resizePolicy", "restartPolicy", "securityContext", "stdin",
        "stdinOnce", "terminationMessagePath", "terminationMessagePolicy", "tty", "volumeDevices", "volumeMounts",
    ] {
        /// Unique within the pod.
        name: String = "name",
        /// The image.
        image: String = "image",
        /// The entry point.
        command: Vec<String> = "command",
        /// Its arguments.
        args: Vec<String> = "args",
        /// The working directory.
        working_dir: String = "workingDir",
        /// The ports.
        ports: Vec<ContainerPort> = "ports",
        /// The environment variables.
        env: Vec<EnvVar> = "env",
        /// Requests and limits.
        resources: ResourceRequirements = "resources",
        /// Decides whether the container is restarted.
        liveness_probe: Option<Probe> = "livenessProbe",
        /// Decides whether the pod is ready.
        readiness_probe: Option<Probe> = "readinessProbe",
        /// Decides whether the container has started.
        startup_probe: Option<Probe> = "startupProbe",
    }

    /// A port.
    ContainerPort ["hostIP"] {
        /// Its name.
        name: String = "name",
        /// The port in the container.
        container_port: i32 = "containerPort",
        /// The port on the node, which only one pod can have.
        host_port: i32 = "hostPort",
        /// TCP, UDP or SCTP.
        protocol: String = "protocol",
    }

    /// An environment variable.
    EnvVar ["valueFrom"] {
        /// Its name.
        name: String = "name",
        /// Its value.
        value: String = "value",
    }

    /// A container's requests and limits.
    ResourceRequirements ["claims"] {
        /// The most it may use.
        limits: Resources = "limits",
        /// What the scheduler reserves for it.
        requests: Resources = "requests",
    }

    /// A health check.
    Probe ["grpc", "terminationGracePeriodSeconds"] {
        /// Runs a command.
        exec: Option<ExecAction> = "exec",
        /// Sends an HTTP request.
        http_get: Option<HttpGetAction> = "httpGet",
        /// Opens a TCP connection.
        tcp_socket: Option<TcpSocketAction> = "tcpSocket",
        /// Seconds before the first check.
        initial_delay_seconds: i32 = "initialDelaySeconds",
        /// The timeout in seconds.
        timeout_seconds: i32 = "timeoutSeconds",
        /// The interval in seconds.
        period_seconds: i32 = "periodSeconds",
        /// Successes in a row after which the check passes.
        success_threshold: i32 = "successThreshold",
        /// Failures in a row after which the check fails.
        failure_threshold: i32 = "failureThreshold",
    }

    /// A command.
    ExecAction [] {
        /// The program and its arguments.
        command: Vec<String> = "command",
    }

    /// An HTTP request.
    HttpGetAction ["host", "httpHeaders", "scheme"] {
        /// The path.
        path: String = "path",
        /// A port's number or name.
        port: super::percent::IntOrPercent = "port",
    }

    /// A TCP connection.
    TcpSocketAction ["host"] {
        /// A port's number or name.
        port: super::percent::IntOrPercent = "port",
    }

    /// Constraints on a pod's node.
    Affinity ["podAffinity", "podAntiAffinity"] {
        /// Constraints on the node's labels.
        node_affinity: Option<NodeAffinity> = "nodeAffinity",
    }

    /// Constraints on the node's labels.
    NodeAffinity ["preferredDuringSchedulingIgnoredDuringExecution"] {
        /// The required terms.
        required: Option<NodeSelector> = "requiredDuringSchedulingIgnoredDuringExecution",
    }

    /// Matches a node that matches any of the terms.
    NodeSelector [] {
        /// The terms.
        node_selector_terms: Vec<NodeSelectorTerm> = "nodeSelectorTerms",
    }

    /// Matches a node that meets all requirements.
    NodeSelectorTerm ["matchFields"] {
        /// The requirements.
        match_expressions: Vec<Requirement> = "matchExpressions",
    }

    /// Tolerates taints.
    Toleration [] {
        /// The taint's key. With the operator `Exists`, an empty key matches all taints.
        key: String = "key",
        /// Equal, the default, or Exists.
        operator: String = "operator",
        /// The taint's value, for `Equal`.
        value: String = "value",
        /// The taint's effect; empty for all.
        effect: String = "effect",
        /// How long a NoExecute taint is tolerated; by default for ever.
        toleration_seconds: Option<i64> = "tolerationSeconds",
    }

    /// The observed state of a pod.
    PodStatus [
        "ephemeralContainerStatuses", "hostIPs", "observedGeneration", "podIPs", "qosClass", "resize",
        "resourceClaimStatuses",
    ] {
        /// Pending, Running, Succeeded, Failed or Unknown.
        phase: String = "phase",
        /// The reason for the phase, for programs.
        reason: String = "reason",
        /// The message, for users.
        message: String = "message",
        /// PodScheduled, Initialized, ContainersReady, Ready.
        conditions: Vec<Condition> = "conditions",
        /// The states of the init containers.
        init_container_statuses: Vec<ContainerStatus> = "initContainerStatuses",
        /// The states of the containers.
        container_statuses: Vec<ContainerStatus> = "containerStatuses",
        /// The node's address.
        host_ip: String = "hostIP",
        /// The pod's address.
        pod_ip: String = "podIP",
        /// When the node accepted the pod.
        start_time: Option<Time> = "startTime",
        /// The node that is reserved for this pod, for example while preempted pods stop there.
        nominated_node_name: String = "nominatedNodeName",
    }

    /// The state of a container.
    ContainerStatus [
        "allocatedResources", "allocatedResourcesStatus", "resources", "stopSignal", "user", "volumeMounts",
    ] {
        /// The container's name.
        name: String = "name",
        /// The current state.
        state: ContainerState = "state",
        /// The state before the last restart.
        last_state: ContainerState = "lastState",
        /// Whether it is ready.
        ready: bool = "ready",
        /// Whether it has started.
        started: Option<bool> = "started",
        /// The number of restarts.
        restart_count: i32 = "restartCount",
        /// The image.
        image: String = "image",
        /// The image's id.
        image_id: String = "imageID",
        /// The container's id.
        container_id: String = "containerID",
    }

    /// A container's state: one of the fields is set.
    ContainerState [] {
        /// It is not running yet.
        waiting: Option<Waiting> = "waiting",
        /// It is running.
        running: Option<Running> = "running",
        /// It has ended.
        terminated: Option<Terminated> = "terminated",
    }

    /// A container that is not running yet.
    Waiting [] {
        /// The reason, for programs.
        reason: String = "reason",
        /// The message, for users.
        message: String = "message",
    }

    /// A running container.
    Running [] {
        /// The time of the start.
        started_at: Option<Time> = "startedAt",
    }

    /// A terminated container.
    Terminated [] {
        /// The exit code.
        exit_code: i32 = "exitCode",
        /// The signal that ended it.
        signal: i32 = "signal",
        /// The reason, for programs.
        reason: String = "reason",
        /// The message, for users.
        message: String = "message",
        /// The time of the start.
        started_at: Option<Time> = "startedAt",
        /// The time of the end.
        finished_at: Option<Time> = "finishedAt",
        /// The container's id.
        container_id: String = "containerID",
    }
}

impl Pod {
    /// Whether it has ended (Succeeded or Failed), so that it uses no resources any more.
    pub fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Whether the pod counts towards its owner's replicas: it has not ended and is not terminating.
    pub fn is_active(&self) -> bool {
        !self.has_ended() && !self.metadata.is_terminating()
    }

    /// Whether the condition Ready is True.
    pub fn is_ready(&self) -> bool {
        holds(&self.status.conditions, "Ready")
    }

    /// Since when the pod is ready; `None` if it is not.
    pub fn ready_since(&self) -> Option<Time> {
        let ready = self.status.conditions.iter().find(|condition| condition.r#type == "Ready")?;
        if ready.status == "True" { ready.last_transition_time } else { None }
    }

    /// Whether any of its containers is running, according to its status.
    pub fn is_running(&self) -> bool {
        let mut containers = self.status.container_statuses.iter();
        self.status.phase == "Running" && containers.any(|container| container.state.running.is_some())
    }

    /// The largest restart count of its containers.
    pub fn restarts(&self) -> i32 {
        self.status.container_statuses.iter().map(|status| status.restart_count).max().unwrap_or(0)
    }
}

impl Toleration {
    /// Whether this toleration covers a taint. An empty effect matches all effects, and an empty key all keys.
    pub fn tolerates(&self, taint: &super::node::Taint) -> bool {
        let matches_effect = self.effect.is_empty() || self.effect == taint.effect;
        let matches_key = self.key.is_empty() || self.key == taint.key;
        let matches_value = match self.operator.as_str() {
            "Exists" => true,
            "" | "Equal" => !self.key.is_empty() && self.value == taint.value,
            _ => false,
        };
        matches_effect && matches_key && matches_value
    }
}
