//! Faults for the program under test. Each belongs to an object's nth event or nth write, not to a time, so a plan
//! hits the same step of a program whose timing differs from run to run.
//!
//! Two rules keep a correct program from being blamed. Every fault is something that Kubernetes can do to a client. And
//! no fault touches the requests or connections of another user: those see only real changes of objects.
//!
//! In reading order: which step gets which fault here, `inject` (what a fault does), `explain` (its sentence).

mod inject;
mod explain;

pub(super) use inject::Peer;

use super::call::Call;
use super::limits::{FAULT_OBJECTS_MAX, FAULT_STEPS_MAX};
use mechi_model::kv::Revision;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// The user whose requests get faults.
pub const TESTED_USER: &str = "admin";

/// One of so many steps gets a fault.
const STEPS_PER_FAULT: u8 = 4;

/// What goes wrong. Each of these also happens to clients of a real cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// An event and those behind it arrive late
    Delay,
    /// An event and those behind it never arrive; the watch ends with 410
    Lose,
    /// After an event the watch ends without an error; also accepted as `repeat`
    #[serde(alias = "repeat")]
    #[value(alias = "repeat")]
    Close,
    /// After an event the watch ends with 410
    Compact,
    /// The node of the event's pod dies, and returns after a second; one node in a run
    DeadNode,
    /// As dead-node, but the node never returns; not among the default kinds
    LostNode,
    /// Another client rewrites the object just before a write with a resource version, which so gets 409
    Conflict,
    /// A write is applied late
    Stall,
    /// A write is applied, and the server closes the program's connections instead of answering
    Restart,
}

impl Kind {
    /// Whether it belongs to a write. The others belong to an event.
    fn is_of_write(self) -> bool {
        matches!(self, Self::Conflict | Self::Stall | Self::Restart)
    }

    fn kills_node(self) -> bool {
        matches!(self, Self::DeadNode | Self::LostNode)
    }
}

/// A fault at one step of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What goes wrong.
    pub fault: Kind,
    /// Resource, namespace and name. A generated name ends with `*` instead of its random letters.
    pub object: String,
    /// The number of the event, or of the write, from 1.
    pub nth: u64,
}

/// A fault that happened. It is displayed as a sentence for the author of the program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Injected {
    /// Its line in a plan.
    pub fault: Fault,
    /// What the step was: the type of the event, or the verb of the write.
    pub step: String,
}

/// Which faults to inject.
#[derive(Clone, Debug)]
pub enum Plan {
    /// Faults at random steps.
    Seeded {
        /// Decides the steps and their faults.
        seed: u64,
        /// Without any, all kinds but [`Kind::LostNode`].
        kinds: Vec<Kind>,
    },
    /// These faults, as far as their steps are reached.
    Listed(Vec<Fault>),
}

/// An order to the simulated nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The node that dies.
    pub node: String,
    /// After how long it returns; `None` for never.
    pub duration: Option<Duration>,
}

/// A plan, and how far a run has come.
pub struct Faults {
    plan: Option<Plan>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    objects: HashMap<String, Steps>,
    injected: Vec<Injected>,
}

#[derive(Default)]
struct Steps {
    writes: u64,
    events: u64,
    /// The revision of the last event.
    revision: Revision,
    /// The faults at that revision by uid, for the other watches. Several objects with one prefix can share a revision.
    chosen: HashMap<String, Option<Kind>>,
}

/// An event, as far as the choice of its fault depends on it.
struct Event<'a> {
    r#type: &'a str,
    uid: &'a str,
    revision: Revision,
    is_of_bound_pod: bool,
}

impl Faults {
    /// Without a plan, no step is counted.
    pub fn new(plan: Option<Plan>) -> Self {
        Self { plan, state: Mutex::default() }
    }

    /// The faults so far, in their order.
    pub fn injected(&self) -> Vec<Injected> {
        self.lock().injected.clone()
    }

    fn apply_to(&self, call: &Call) -> bool {
        self.plan.is_some() && call.user.login == TESTED_USER && !call.is_dry_run()
    }

    /// Counts an event when the first watch reaches it, and records its fault.
    fn for_event(&self, object: String, event: &Event<'_>) -> Option<Kind> {
        let (plan, mut state) = (self.plan.as_ref()?, self.lock());
        let mut possible = vec![Kind::Delay, Kind::Lose, Kind::Close, Kind::Compact];
        if event.is_of_bound_pod && !state.injected.iter().any(|earlier| earlier.fault.fault.kills_node()) {
            possible.extend([Kind::DeadNode, Kind::LostNode]);
        }
        let steps = state.steps(&object).filter(|steps| steps.revision <= event.revision)?;
        if std::mem::replace(&mut steps.revision, event.revision) < event.revision {
            steps.chosen.clear();
        }
        if let Some(chosen) = steps.chosen.get(event.uid) {
            // A client may resume at an older version, and must get past the event at which its watch was closed.
            return chosen.filter(|kind| matches!(kind, Kind::Delay | Kind::Lose | Kind::Compact));
        }
        steps.events += 1;
        let fault = plan.choose("event", object, steps.events, possible);
        let kind = fault.as_ref().map(|fault| fault.fault);
        steps.chosen.insert(event.uid.to_owned(), kind);
        state.injected.extend(fault.map(|fault| Injected { fault, step: event.r#type.to_owned() }));
        kind
    }

    /// Counts a write. The caller records the fault, since a conflict cannot always be caused.
    fn for_write(&self, object: String, is_conditional: bool) -> Option<Fault> {
        let (plan, mut state) = (self.plan.as_ref()?, self.lock());
        let steps = state.steps(&object)?;
        steps.writes += 1;
        let possible = [Kind::Stall, Kind::Restart].into_iter().chain(is_conditional.then_some(Kind::Conflict));
        plan.choose("write", object, steps.writes, possible.collect())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it has the lock")
    }
}

impl State {
    fn steps(&mut self, object: &str) -> Option<&mut Steps> {
        let has_room = self.objects.len() < FAULT_OBJECTS_MAX || self.objects.contains_key(object);
        has_room.then(|| self.objects.entry(object.to_owned()).or_default())
    }
}

impl Plan {
    fn choose(&self, step: &str, object: String, nth: u64, mut possible: Vec<Kind>) -> Option<Fault> {
        let fault = match self {
            Self::Listed(faults) => {
                faults.iter().find(|one| one.object == object && one.nth == nth && possible.contains(&one.fault))?.fault
            }
            Self::Seeded { seed, kinds } => {
                possible.retain(|kind| if kinds.is_empty() { *kind != Kind::LostNode } else { kinds.contains(kind) });
                let hash = digest(&SHA256, format!("{seed} {step} {object} {nth}").as_bytes());
                let is_hit = nth <= FAULT_STEPS_MAX && hash.as_ref()[0].is_multiple_of(STEPS_PER_FAULT);
                possible[usize::from(hash.as_ref()[1]).checked_rem(possible.len()).filter(|_| is_hit)?]
            }
        };
        Some(Fault { fault, object, nth })
    }
}
