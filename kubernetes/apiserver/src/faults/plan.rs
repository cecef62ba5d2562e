//! Plans, and the faults that fit each step.

use super::{Kind, StepClass};
use crate::limits::FAULT_STEPS_MAX;
use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// On average, a seed injects a fault at one in this many steps.
const STEPS_PER_FAULT: u8 = 4;

/// A fault at one step of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What goes wrong.
    pub fault: Kind,
    /// Resource, namespace and name. A generated name ends with `*` instead of its random letters, and a
    /// collection has an empty name. It may also be a [pattern](super::pattern).
    pub object: String,
    /// The number of the event, write or read, from 1.
    pub nth: u64,
}

/// A fault that happened. It is displayed as a sentence for the author of the program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Injected {
    /// Its line in a plan.
    pub fault: Fault,
    /// What the step was: the type of the event, or the verb of the request.
    pub step: String,
}

/// Which faults to inject.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Plan {
    /// Faults at random steps.
    Seeded {
        /// Decides the steps and their faults.
        seed: u64,
        /// The kinds of faults to inject. If empty, all but [`Kind::LostNode`].
        kinds: Vec<Kind>,
    },
    /// These faults, as far as their steps are reached.
    Listed(Vec<Fault>),
}

/// How the program under test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// Inside the test's command, as [`TESTED_USER`](super::TESTED_USER).
    Command,
    /// As the tested user, in a separate process that the test bed can kill.
    Operator,
    /// Inside an envtest suite, whose assertions share its user and its connections.
    Suite,
}

/// The faults that can hit a step.
pub(super) struct Fitting {
    pub(super) class: StepClass,
    pub(super) kinds: Vec<Kind>,
}

impl Fitting {
    pub(super) fn event(may_kill_node: bool) -> Self {
        let mut kinds = vec![Kind::Delay, Kind::Lose, Kind::Close, Kind::Compact];
        if may_kill_node {
            kinds.extend([Kind::DeadNode, Kind::LostNode]);
        }
        Self { class: StepClass::Event, kinds }
    }

    /// A write is conditional if it names a resource version.
    pub(super) fn write(program: Program, is_conditional: bool) -> Self {
        let mut kinds = vec![Kind::Stall];
        // A restart would close the connections of a suite's assertions, too.
        if program != Program::Suite {
            kinds.push(Kind::Restart);
        }
        if is_conditional {
            kinds.push(Kind::Conflict);
        }
        kinds.push(Kind::Timeout);
        if program == Program::Operator {
            kinds.extend([Kind::CrashBefore, Kind::CrashAfter]);
        }
        kinds.extend([Kind::Refuse429, Kind::Refuse500, Kind::Refuse503]);
        Self { class: StepClass::Write, kinds }
    }

    pub(super) fn read() -> Self {
        Self { class: StepClass::Read, kinds: vec![Kind::RefuseRead429, Kind::RefuseRead500, Kind::RefuseRead503] }
    }

    /// The kinds that a seed chooses from. A lost node has to be named: a correct program may need all nodes.
    fn for_seed(&self, named: &[Kind]) -> Vec<Kind> {
        let is_wanted = |kind: &Kind| if named.is_empty() { *kind != Kind::LostNode } else { named.contains(kind) };
        self.kinds.iter().copied().filter(is_wanted).collect()
    }
}

impl Plan {
    /// A plan without faults. Steps are still counted and traced, which they are not if there is no plan at all.
    pub const CLEAN: Self = Self::Listed(Vec::new());

    /// The faults that it names; none for a seed.
    pub fn listed(&self) -> &[Fault] {
        match self {
            Self::Listed(faults) => faults,
            Self::Seeded { .. } => &[],
        }
    }

    /// Returns the fault for the nth step of an object or a pattern.
    pub(super) fn choose(&self, object: &str, nth: u64, fitting: &Fitting) -> Option<Fault> {
        let Self::Seeded { seed, kinds } = self else {
            let mut at_step = self.listed().iter().filter(|listed| listed.object == object && listed.nth == nth);
            return at_step.find(|listed| fitting.kinds.contains(&listed.fault)).cloned();
        };

        let possible = fitting.for_seed(kinds);
        if possible.is_empty() || nth > FAULT_STEPS_MAX || is_kubernetes_event(object) {
            return None;
        }

        let class = match fitting.class {
            StepClass::Event => "event",
            StepClass::Write => "write",
            StepClass::Read => "read",
        };
        let hash = digest(&SHA256, format!("{seed} {class} {object} {nth}").as_bytes());
        let random = hash.as_ref();
        if !random[0].is_multiple_of(STEPS_PER_FAULT) {
            return None;
        }
        Some(Fault { fault: possible[usize::from(random[1]) % possible.len()], object: object.to_owned(), nth })
    }
}

/// Whether the object is an Event. Clients may drop those at any error, so a fault would prove nothing.
pub(super) fn is_kubernetes_event(object: &str) -> bool {
    matches!(object.split('/').next(), Some("events" | "events.events.k8s.io"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum as _;
    use std::collections::BTreeSet;

    #[test]
    fn seeds_inject_every_kind_by_default_except_a_lost_node() {
        let mut injected = BTreeSet::new();
        for fitting in [Fitting::event(true), Fitting::write(Program::Operator, true), Fitting::read()] {
            for seed in 1..=400 {
                if let Some(chosen) = (Plan::Seeded { seed, kinds: Vec::new() }).choose("pods/a/b", 1, &fitting) {
                    injected.insert(chosen.fault);
                }
            }
        }

        let missing: Vec<_> = Kind::value_variants().iter().filter(|kind| !injected.contains(kind)).collect();
        assert_eq!(missing, [&Kind::LostNode]);
    }
}
