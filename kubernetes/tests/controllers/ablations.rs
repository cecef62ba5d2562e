//! The guards of the controllers and of the API, each with the rules that detect its removal.

use super::Controllers;
use super::simulation::{Ablation, Without, ablation::ablations, run};
use super::workloads::Workloads;
use mechi_controller::keys::Kind;

/// The guards of the controllers and of the API.
const ABLATIONS: &[Ablation] = &[
    Ablation {
        name: "ReplicaSet: the stamp of its pods",
        rules: &["S5", "surplus", "S6"],
        why: "too many pods are created or deleted",
        without: Without::Guard(|part| part.by == "replicaset" && part.is_stamp()),
    },
    Ablation {
        name: "ReplicaSet: its own version",
        rules: &["S8", "S4", "S5", "S7"],
        why: "an old object overwrites the desired state, or appears again after its deletion",
        without: Without::Guard(|part| part.is("replicaset", "seen", Kind::ReplicaSet)),
    },
    Ablation {
        name: "ReplicaSet: the namespace's version, when it creates pods",
        rules: &["S4"],
        why: "pods are created in a terminating namespace",
        without: Without::Guard(|part| part.is("replicaset", "seen", Kind::Namespace)),
    },
    Ablation {
        name: "ReplicaSet: the absence of a new pod's name",
        rules: &["S1", "S7"],
        why: "another pod is overwritten",
        without: Without::Guard(|part| part.is("replicaset", "absent", Kind::Pod)),
    },
    Ablation {
        name: "API: the touch of a stamp",
        rules: &["surplus", "S5", "S6"],
        why: "a ReplicaSet deletes a pod as surplus although a user has deleted another",
        without: Without::Write(|part| part.by == "user" && part.is_stamp()),
    },
    Ablation {
        name: "ReplicaSet: the version of a pod that it deletes or adopts",
        rules: &["S1", "S4", "S7"],
        why: "an old state of the pod is written",
        without: Without::Guard(|part| part.is("replicaset", "seen", Kind::Pod) && part.writes()),
    },
    Ablation {
        name: "Deployment: its own version",
        rules: &["S8", "S4", "S7"],
        why: "an old object overwrites the desired state, or appears again after its deletion",
        without: Without::Guard(|part| part.is("deployment", "seen", Kind::Deployment)),
    },
    Ablation {
        name: "Deployment: the stamp and the versions of its ReplicaSets",
        rules: &["S6", "S8", "S4", "S7"],
        why: "an old state of a ReplicaSet is written, or there are more pods than `maxSurge` allows",
        without: Without::Guard(|part| {
            part.guards("deployment", "seen") && (part.is_stamp() || part.kind() == Some(Kind::ReplicaSet))
        }),
    },
    Ablation {
        name: "Deployment: the namespace's version, when it creates a ReplicaSet",
        rules: &["S4"],
        why: "a ReplicaSet is created in a terminating namespace",
        without: Without::Guard(|part| part.is("deployment", "seen", Kind::Namespace)),
    },
    Ablation {
        name: "Deployment: the absence of a new ReplicaSet's name",
        rules: &["S7", "S8"],
        why: "another ReplicaSet is overwritten",
        without: Without::Guard(|part| part.is("deployment", "absent", Kind::ReplicaSet)),
    },
    Ablation {
        name: "Namespace: the versions of the objects that it deletes",
        rules: &["S1", "S4", "S7", "S8"],
        why: "an old state is written, or an object appears again in a terminating namespace",
        without: Without::Guard(|part| part.guards("namespace", "seen") && part.kind() != Some(Kind::Namespace)),
    },
    Ablation {
        name: "Namespace: its own version, when its finalizer is removed",
        rules: &["S7"],
        why: "a new namespace of the same name is deleted with its contents",
        without: Without::Guard(|part| part.is("namespace", "seen", Kind::Namespace) && part.writes()),
    },
    Ablation {
        name: "Namespace: its own version, when it creates the default ServiceAccount",
        rules: &["S4"],
        why: "the account outlives its terminating namespace, and a new namespace of that name inherits it",
        without: Without::Guard(|part| part.is("namespace", "seen", Kind::Namespace) && !part.writes()),
    },
    Ablation {
        name: "Garbage collector: the version of an object that it writes",
        rules: &["S1", "S4", "S7", "S8"],
        why: "an old state is written, marked as terminating or without its owner",
        without: Without::Guard(|part| part.guards("collector", "seen") && part.kind().is_some()),
    },
    Ablation {
        name: "API: the absence of a new object's name",
        rules: &["S1", "S7", "S8", "S4"],
        why: "an existing object is overwritten",
        without: Without::Guard(|part| part.guards("user", "absent")),
    },
    Ablation {
        name: "API: the namespace's version, when an object is created",
        rules: &["S4"],
        why: "an object is created in a terminating namespace",
        without: Without::Guard(|part| part.is("user", "seen", Kind::Namespace) && !part.writes()),
    },
    Ablation {
        name: "API: the CRD's version, when a custom resource is created",
        rules: &["S4"],
        why: "a custom resource outlives its CRD",
        without: Without::Guard(|part| part.guards("user", "seen") && part.is_crd() && !part.writes()),
    },
    Ablation {
        name: "API: the existence of a new object's owner",
        rules: &["S4"],
        why: "an object is created for a deleted owner",
        without: Without::Guard(|part| part.guards("user", "alive")),
    },
    Ablation {
        name: "API: the version of an updated or deleted object",
        rules: &["S1", "S4", "S7", "S8"],
        why: "an old state is written, or a deleted object appears again",
        without: Without::Guard(|part| part.guards("user", "seen") && part.writes()),
    },
    Ablation {
        name: "Node: its own version, when it is written",
        rules: &["L1", "S12"],
        why: "an old state with a NoExecute taint is written, or a deleted node appears again",
        without: Without::Guard(|part| part.is("node", "seen", Kind::Node) && part.writes()),
    },
    Ablation {
        name: "Node: the absence of the heartbeat",
        rules: &["S12"],
        why: "a node that has returned is marked Unknown",
        without: Without::Guard(|part| part.by == "node" && part.is_heartbeat()),
    },
    Ablation {
        name: "Node: the version of a pod that is evicted or marked not ready",
        rules: &["S1", "S4", "S7"],
        why: "an old state of the pod is written, or a deleted pod appears again",
        without: Without::Guard(|part| part.is("node", "seen", Kind::Pod)),
    },
    Ablation {
        name: "Node: its own version, when it evicts pods",
        rules: &["S12"],
        why: "a pod is evicted for a taint that was removed",
        without: Without::Guard(|part| part.is("node", "seen", Kind::Node) && !part.writes()),
    },
    Ablation {
        name: "Node: its absence, when the pods of a deleted node are deleted",
        rules: &[],
        why: "a pod is deleted although its node has returned, and its owner replaces it like any lost pod",
        without: Without::Guard(|part| part.is("node", "absent", Kind::Node)),
    },
    Ablation {
        name: "Node: the version of its zone's brake",
        rules: &["S12", "L1"],
        why: "two nodes are tainted in one interval, or an old state of the zone is written",
        without: Without::Guard(|part| part.by == "node" && part.is_brake()),
    },
    Ablation {
        name: "Node: the write of its allocation key",
        rules: &[],
        why: "its controller changes only taints, and a pod that is bound despite one is evicted again",
        without: Without::Write(|part| part.by == "node" && part.is_placement()),
    },
];

/// The guards of the controllers whose kinds have no struct.
const OF_WORKLOADS: &[Ablation] = &[
    Ablation {
        name: "Job: the stamp of its pods, and its own version",
        rules: &["S17", "S4", "S7", "L1"],
        why: "two controllers create the same pods twice, or an old state is written",
        without: Without::Guard(|part| part.by == "job" && (part.is_stamp() || part.is_of("jobs.batch"))),
    },
    Ablation {
        name: "CronJob: the stamp of its Jobs, and its own version",
        rules: &["S17", "S4", "S7", "L1"],
        why: "a Job starts against the concurrency policy, or an old state is written",
        without: Without::Guard(|part| part.by == "cronjob" && (part.is_stamp() || part.is_of("cronjobs.batch"))),
    },
    Ablation {
        name: "StatefulSet: its own version",
        rules: &["S16", "S4", "S7", "L1"],
        why: "an old state is written, or a deleted set appears again",
        without: Without::Guard(|part| part.by == "statefulset" && part.is_of("statefulsets.apps")),
    },
    Ablation {
        name: "StatefulSet: the absence of a new pod's name",
        rules: &["S16", "S1", "S7"],
        why: "a second pod takes the identity of one that still runs",
        without: Without::Guard(|part| part.is("statefulset", "absent", Kind::Pod)),
    },
    Ablation {
        name: "DaemonSet: the stamp of its pods",
        rules: &["S18"],
        why: "a node gets two pods",
        without: Without::Guard(|part| part.by == "daemonset" && part.is_stamp()),
    },
    Ablation {
        name: "Volumes: the version of a volume",
        rules: &["S19", "S7", "L1"],
        why: "two claims get one volume, or an old state is written",
        without: Without::Guard(|part| part.by == "volumes" && part.is_of("persistentvolumes")),
    },
];

#[test]
fn ablations_of_the_workload_controllers_are_detected() {
    ablations("Workloads and volumes", run::<Workloads>, OF_WORKLOADS);
}

/// `MECHI_UPDATE=1` updates the table in docs/internals/ablations.md.
#[test]
fn ablations_of_the_controllers_are_detected() {
    ablations("Controllers and clients", run::<Controllers>, ABLATIONS);
}
