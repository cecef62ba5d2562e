//! The guards of the scheduler and of its election, each with the rules that detect its removal.

use super::Schedulers;
use super::simulation::{Ablation, Part, Without, ablation::ablations, run};
use super::topology::Topologies;
use mechi_controller::keys::Kind;

/// The guards of the scheduler and of its election.
const ABLATIONS: &[Ablation] = &[
    Ablation {
        name: "Scheduler: the fence",
        rules: &["S3"],
        why: "a former leader binds pods",
        without: Without::Guard(|part| part.guards("scheduler", "fence")),
    },
    Ablation {
        name: "Scheduler: the node's allocation version, in a bind",
        rules: &["S2"],
        why: "pods are bound to a deleted or full node",
        without: Without::Guard(|part| part.by == "scheduler" && part.is_placement()),
    },
    Ablation {
        name: "Scheduler: the pod's version, in a bind",
        rules: &["S1", "S7"],
        why: "a pod is bound twice, or appears again after its deletion",
        without: Without::Guard(|part| part.is("scheduler", "seen", Kind::Pod) && does(part) == Does::Bind),
    },
    Ablation {
        name: "Scheduler: the pod's version, when it writes the condition of an unschedulable pod",
        rules: &["S1", "S7"],
        why: "an old state of the pod is written",
        without: Without::Guard(|part| part.is("scheduler", "seen", Kind::Pod) && does(part) == Does::Wait),
    },
    Ablation {
        name: "API: the write of a node's allocation key, when its resources change",
        rules: &["S2"],
        why: "a bind misses the change",
        without: Without::Write(|part| part.by == "user" && part.is_placement()),
    },
    Ablation {
        name: "Election: the absence of a leader",
        rules: &["L1", "L3", "L4"],
        why: "the winner overwrites another replica's key, and its own fence refuses its writes",
        without: Without::Guard(|part| part.by == "elector"),
    },
    Ablation {
        name: "Scheduler: the event for a new pending pod",
        rules: &["S11"],
        why: "a pending pod is in no queue",
        without: Without::Step("waits"),
    },
];

/// The guards of constraints that span nodes, and of preemptions, which are frequent in the same worlds.
const IN_ZONES: &[Ablation] = &[
    Ablation {
        name: "Scheduler: a victim's version, in a preemption",
        rules: &["S1", "S7"],
        why: "a deleted pod appears again, or an old state of it is written",
        without: Without::Guard(|part| part.is("scheduler", "seen", Kind::Pod) && does(part) == Does::Go),
    },
    Ablation {
        name: "Scheduler: the count of all binds, when it binds a pod whose constraints span nodes",
        rules: &["S15"],
        why: "a pod is bound next to one that it repels",
        without: Without::Guard(|part| part.guard.is_some_and(|guard| guard.key().ends_with(b"/binds/all"))),
    },
    Ablation {
        name: "Scheduler: the count of such binds, when it binds other pods",
        rules: &["S15"],
        why: "a pod is bound next to one that repels it",
        without: Without::Guard(|part| part.guard.is_some_and(|guard| guard.key().ends_with(b"/binds/spanning"))),
    },
];

/// What the scheduler does with a pod that it writes.
#[derive(PartialEq, Eq)]
enum Does {
    Bind,
    Wait,
    Go,
}

fn does(part: &Part<'_>) -> Does {
    let Some(pod) = part.puts() else { return Does::Go };
    let has = |path: &str| pod.pointer(path).is_some();
    match (has("/metadata/deletionTimestamp"), has("/spec/nodeName")) {
        (true, _) => Does::Go,
        (false, true) => Does::Bind,
        (false, false) => Does::Wait,
    }
}

/// `MECHI_UPDATE=1` updates the table in docs/internals/ablations.md.
#[test]
fn ablations_of_the_scheduler_are_detected() {
    ablations("Scheduler", run::<Schedulers>, ABLATIONS);
}

#[test]
fn ablations_of_constraints_that_span_nodes_are_detected() {
    ablations("Preemption, and constraints that span nodes", run::<Topologies>, IN_ZONES);
}
