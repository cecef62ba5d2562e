//! Plans, and the faults that fit each step.
//!
//! A seed picks a fault by its index among the kinds that apply to a step. Seeds must inject the same faults as in
//! released versions. So append a new kind to the `named` list, and for a new type of step, put the existing kinds in
//! `unseeded`.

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
        /// The kinds of faults to inject. If empty, the default kinds are used.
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
    /// A seed injects these by default.
    usual: Vec<Kind>,
    /// A seed injects these only if `--faults` names them.
    named: Vec<Kind>,
    /// No seed injects these.
    unseeded: Vec<Kind>,
}

impl Fitting {
    pub(super) fn event(may_kill_node: bool) -> Self {
        let mut usual = vec![Kind::Delay, Kind::Lose, Kind::Close, Kind::Compact];
        let mut named = Vec::new();
        if may_kill_node {
            usual.push(Kind::DeadNode);
            named.push(Kind::LostNode);
        }
        Self { class: StepClass::Event, usual, named, unseeded: Vec::new() }
    }

    /// A write is conditional if it names a resource version.
    pub(super) fn write(program: Program, is_conditional: bool) -> Self {
        let (lost_response, mut named) = match program {
            Program::Command => (Kind::Restart, vec![Kind::Timeout]),
            Program::Operator => (Kind::Restart, vec![Kind::Timeout, Kind::CrashBefore, Kind::CrashAfter]),
            // A restart would close the connections of the suite's assertions, too.
            Program::Suite => (Kind::Timeout, vec![]),
        };
        named.extend([Kind::Refuse429, Kind::Refuse500, Kind::Refuse503]);

        let mut usual = vec![Kind::Stall, lost_response];
        if is_conditional {
            usual.push(Kind::Conflict);
        }
        Self { class: StepClass::Write, usual, named, unseeded: Vec::new() }
    }

    pub(super) fn deletion_of_collection(program: Program) -> Self {
        let unseeded = Self::write(program, false).all();
        Self { class: StepClass::Write, usual: Vec::new(), named: Vec::new(), unseeded }
    }

    pub(super) fn read() -> Self {
        let named = vec![Kind::RefuseRead429, Kind::RefuseRead500, Kind::RefuseRead503];
        Self { class: StepClass::Read, usual: Vec::new(), named, unseeded: Vec::new() }
    }

    pub(super) fn all(&self) -> Vec<Kind> {
        [&self.usual[..], &self.named, &self.unseeded].concat()
    }

    fn for_seed(&self, kinds: &[Kind]) -> Vec<Kind> {
        if kinds.is_empty() {
            return self.usual.clone();
        }
        self.usual.iter().chain(&self.named).copied().filter(|kind| kinds.contains(kind)).collect()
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
            return at_step.find(|listed| fitting.all().contains(&listed.fault)).cloned();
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
