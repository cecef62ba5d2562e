//! Measures the controller library and the control plane. This file has the sizes and figures.
//!
//! In reading order: `limits`, `pods` (creates them), `binds` (records their binds), `scenario` (runs all scenarios),
//! `leader_change` (two of them), `widget`, `reconciles` and `operations` (those of the library), `page` (the table).

pub mod limits;
pub mod pods;
pub mod binds;
pub mod scenario;
pub mod leader_change;
pub mod widget;
pub mod reconciles;
mod operations;
pub mod page;

/// The name of kube-rs, with kube-apiserver and etcd, in the results.
pub const KUBE_RS: &str = "kube-rs";

/// The sizes of all scenarios.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// Objects of `reconcile`, `react` and `client`.
    pub objects: usize,
    /// Changes of `react`, at 200 a second.
    pub changes: usize,
    /// Fake nodes, except in `deployment` and `rest`.
    pub nodes: usize,
    /// Pods of `bound` and `owned`.
    pub pods: usize,
    /// Pods of `latency`, created at 500 a second.
    pub paced: usize,
    /// Replicas of `deployment`.
    pub replicas: usize,
    /// Fake nodes of `deployment` and `rest`.
    pub deployment_nodes: usize,
    /// Leaders stopped in one round of `killed` and of `stopped`.
    pub leader_changes: usize,
    /// Seconds of `rest`.
    pub rest_seconds: u64,
    /// Pods of `memory`.
    pub memory_pods: usize,
}

impl Scale {
    /// The sizes of the published figures.
    pub const FULL: Self = Self {
        objects: 10_000,
        changes: 2_000,
        nodes: 5_000,
        pods: 10_000,
        paced: 10_000,
        replicas: 1_000,
        deployment_nodes: 100,
        leader_changes: 5,
        rest_seconds: 10,
        memory_pods: 150_000,
    };

    /// The smallest sizes that give every figure.
    pub const SMOKE: Self = Self {
        objects: 20,
        changes: 10,
        nodes: 5,
        pods: 50,
        paced: 50,
        replicas: 5,
        deployment_nodes: 5,
        leader_changes: 1,
        rest_seconds: 1,
        memory_pods: 50,
    };

    /// Objects of the library's other scenarios.
    pub fn large_objects(&self) -> usize {
        10 * self.objects
    }
}

/// Names of the scenarios, in the order in which they run.
pub const SCENARIOS: [&str; 16] = [
    "reconcile",
    "reconcile_large",
    "react",
    "react_large",
    "client",
    "place",
    "place_mixed",
    "collect",
    "bound",
    "owned",
    "latency",
    "deployment",
    "killed",
    "stopped",
    "rest",
    "memory",
];

/// The scenarios that kube-rs can run.
pub const KUBE_RS_SCENARIOS: &[&str] = SCENARIOS.split_at(4).0;

/// The scenarios that run `mechi-control`.
pub const POD_SCENARIOS: &[&str] = SCENARIOS.split_at(8).1;

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Figure {
    /// Its name in samples, before `_MEMBERS`.
    pub name: &'static str,
    /// Its title in the table, with the unit. `{N}` and `{10N}` stand for the numbers of objects.
    pub title: &'static str,
}

/// All figures in the table's order.
pub const FIGURES: [Figure; 25] = [
    Figure { name: "reconcile", title: "reconciles of {N} objects, 1/s" },
    Figure { name: "reconcile_large", title: "reconciles of {10N} objects, 1/s" },
    Figure { name: "reconcile_loaded", title: "controller started to its first reconcile, {N} objects, ms" },
    Figure { name: "reconcile_large_loaded", title: "controller started to its first reconcile, {10N} objects, ms" },
    Figure { name: "react_p50", title: "user's write to controller's at 200/s, {N} objects, p50, ms" },
    Figure { name: "react_p99", title: "user's write to controller's at 200/s, {N} objects, p99, ms" },
    Figure { name: "react_large_p50", title: "user's write to controller's at 200/s, {10N} objects, p50, ms" },
    Figure { name: "react_large_p99", title: "user's write to controller's at 200/s, {10N} objects, p99, ms" },
    Figure { name: "create", title: "typed client: objects created, 1/s" },
    Figure { name: "update", title: "typed client: objects updated and watched, 1/s" },
    Figure { name: "list", title: "typed client: objects listed, 1/s" },
    Figure { name: "place", title: "jobs placed, of {10N} equal ones, 1/s" },
    Figure { name: "place_mixed", title: "jobs placed, of {10N} different ones, 1/s" },
    Figure { name: "collect", title: "dependents collected, of {10N}, 1/s" },
    Figure { name: "bound", title: "pods bound, 1/s" },
    Figure { name: "bound_all", title: "scheduler started to all pods bound, ms" },
    Figure { name: "owned", title: "pods of a ReplicaSet bound, 1/s" },
    Figure { name: "owned_all", title: "scheduler started to all pods of a ReplicaSet bound, ms" },
    Figure { name: "latency_p50", title: "created to bound at 500/s, p50, ms" },
    Figure { name: "latency_p99", title: "created to bound at 500/s, p99, ms" },
    Figure { name: "deployment", title: "Deployment created to available, ms" },
    Figure { name: "killed", title: "leader killed to the next one's bind, ms" },
    Figure { name: "stopped", title: "leader asked to stop to the next one's bind, ms" },
    Figure { name: "rest", title: "revisions written at rest" },
    Figure { name: "memory", title: "scheduler's memory with all pods bound, MB" },
];
