//! Faults for the program under test. Each belongs to an object's nth event or nth write, not to a time, so a plan
//! hits the same step of a program whose timing differs from run to run.

use super::call::Call;
use crate::apiserver::limits::{FAULT_OBJECTS_MAX, FAULT_STEPS_MAX};
use crate::json::Json;
use crate::kv::Revision;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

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
    /// An event arrives twice
    Repeat,
    /// After an event the watch ends with 410
    Compact,
    /// The node of the event's pod dies; one node in a run
    DeadNode,
    /// A write with a resource version is refused with 409
    Conflict,
    /// A write is applied late
    Stall,
    /// A write is applied, and the server closes all connections instead of answering
    Restart,
}

/// A fault at one step of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub fault: Kind,
    /// Resource, namespace and name. A generated name ends with `*` instead of its random letters.
    pub object: String,
    /// The number of the event, or of the write, from 1.
    pub nth: u64,
}

/// Which faults to inject.
#[derive(Clone, Debug)]
pub enum Plan {
    Seeded { seed: u64, kinds: Vec<Kind> },
    Listed(Vec<Fault>),
}

pub struct Faults {
    plan: Option<Plan>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    objects: HashMap<String, Steps>,
    injected: Vec<Fault>,
}

#[derive(Default)]
struct Steps {
    writes: u64,
    events: u64,
    /// The last event's revision and fault: all watches of an object get the same.
    last: (Revision, Option<Kind>),
}

impl Faults {
    pub fn new(plan: Option<Plan>) -> Self {
        Self { plan, state: Mutex::default() }
    }

    /// The faults so far, in their order.
    pub fn injected(&self) -> Vec<Fault> {
        self.lock().injected.clone()
    }

    pub(crate) fn for_event(&self, call: &Call, object: &Value, revision: Revision) -> Option<Kind> {
        let (plan, name, mut state) = self.begin(call, object)?;
        let State { objects, injected } = &mut *state;
        let steps = objects.entry(name.clone()).or_default();
        if revision > steps.last.0 {
            let mut kinds = vec![Kind::Delay, Kind::Lose, Kind::Repeat, Kind::Compact];
            let is_on_node = call.resource.builtin_kind() == "Pod" && object.has("spec.nodeName");
            if is_on_node && injected.iter().all(|earlier| earlier.fault != Kind::DeadNode) {
                kinds.push(Kind::DeadNode);
            }
            steps.events += 1;
            steps.last = (revision, plan.choose("event", name, steps.events, kinds, injected));
        }
        steps.last.1.filter(|_| steps.last.0 == revision)
    }

    /// `created` is the object of a creation, whose call has no name.
    pub(crate) fn for_write(&self, call: &Call, created: &Value, is_conditional: bool) -> Option<Kind> {
        let (plan, name, mut state) = self.begin(call, created)?;
        let State { objects, injected } = &mut *state;
        let steps = objects.entry(name.clone()).or_default();
        steps.writes += 1;
        let kinds = [Kind::Stall, Kind::Restart].into_iter().chain(is_conditional.then_some(Kind::Conflict));
        plan.choose("write", name, steps.writes, kinds.collect(), injected)
    }

    /// Names the object; `None` if it gets no faults.
    fn begin(&self, call: &Call, object: &Value) -> Option<(&Plan, String, MutexGuard<'_, State>)> {
        let plan = self.plan.as_ref().filter(|_| call.user.login == TESTED_USER && !call.is_dry_run())?;
        let name = match object.text("metadata.generateName") {
            "" if call.name.is_empty() => object.name().to_owned(),
            "" => call.name.clone(),
            prefix => format!("{prefix}*"),
        };
        let namespace = if call.namespace.is_empty() { object.namespace() } else { &call.namespace };
        let (name, state) = (format!("{}/{namespace}/{name}", call.resource.qualified()), self.lock());
        (state.objects.len() < FAULT_OBJECTS_MAX || state.objects.contains_key(&name)).then_some((plan, name, state))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it has the lock")
    }
}

impl Plan {
    fn choose(
        &self,
        step: &str,
        object: String,
        nth: u64,
        mut possible: Vec<Kind>,
        injected: &mut Vec<Fault>,
    ) -> Option<Kind> {
        let fault = match self {
            Self::Listed(faults) => {
                faults.iter().find(|one| one.object == object && one.nth == nth && possible.contains(&one.fault))?.fault
            }
            Self::Seeded { seed, kinds } => {
                possible.retain(|kind| kinds.is_empty() || kinds.contains(kind));
                let hash = digest(&SHA256, format!("{seed} {step} {object} {nth}").as_bytes());
                let is_hit = nth <= FAULT_STEPS_MAX && hash.as_ref()[0].is_multiple_of(STEPS_PER_FAULT);
                possible[usize::from(hash.as_ref()[1]).checked_rem(possible.len()).filter(|_| is_hit)?]
            }
        };
        injected.push(Fault { fault, object, nth });
        Some(fault)
    }
}
