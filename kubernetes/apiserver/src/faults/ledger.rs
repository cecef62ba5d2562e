//! Counts the steps of a run, and decides which of them get a fault. It does no I/O.

use super::plan::Fitting;
use super::trace::Trace;
use super::{Fault, Injected, Kind, Plan, Source, Step, StepClass, pattern};
use crate::limits::{FAULT_OBJECTS_MAX, TRACE_READS_MAX};
use mechi_model::kv::Revision;
use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

#[derive(Default)]
pub(super) struct Ledger {
    /// By the name of an object, or by a pattern of the plan.
    counters: HashMap<String, Counter>,
    pub(super) injected: Vec<Injected>,
    pub(super) last_injection: Option<Instant>,
    pub(super) trace: Trace,
    pub(super) requests: Requests,
    /// The keys of the Leases that the program has written.
    pub(super) leases: BTreeSet<String>,
}

/// The requests of the program under test so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// The number of requests for any resource.
    pub all: u64,
    /// The watches among them.
    pub watches: u64,
}

#[derive(Default)]
struct Counter {
    steps: HashMap<StepClass, u64>,
    /// The revision of the last event.
    revision: Revision,
    /// The fault chosen for each event at `revision`, by the object's uid, so that other watches get the same fault.
    /// There can be several events, because objects with the same `generateName` share a counter.
    chosen: HashMap<String, Option<Kind>>,
}

/// An event, as far as the choice of its fault depends on it.
pub(super) struct Event<'a> {
    pub(super) r#type: &'a str,
    pub(super) object: &'a str,
    pub(super) uid: &'a str,
    pub(super) revision: Revision,
    pub(super) is_on_node: bool,
}

impl Ledger {
    /// Counts an event when the first watch reaches it, and records its fault.
    pub(super) fn decide_event(&mut self, plan: &Plan, event: &Event<'_>) -> Option<Kind> {
        let counter = self.counter(event.object).filter(|counter| counter.revision <= event.revision)?;
        if counter.revision < event.revision {
            counter.revision = event.revision;
            counter.chosen.clear();
        }
        if let Some(chosen) = counter.chosen.get(event.uid) {
            // A client may resume at an older version, and must get past the event at which its watch was closed.
            return chosen.filter(|kind| matches!(kind, Kind::Delay | Kind::Lose | Kind::Compact));
        }

        let has_killed_node = self.injected.iter().any(|earlier| earlier.fault.fault.kills_node());
        let mut step = Step { is_change: true, ..Step::new(Source::Event, event.r#type, event.object) };
        let fault = self.count(plan, &mut step, &Fitting::event(event.is_on_node && !has_killed_node));

        let kind = self.record(step, fault);
        self.counter(event.object)?.chosen.insert(event.uid.to_owned(), kind);
        kind
    }

    /// Counts a get, list or watch, and records its fault.
    pub(super) fn decide_read(&mut self, plan: &Plan, verb: &str, object: &str) -> Option<Kind> {
        let mut step = Step::new(Source::Program, verb, object);
        let fault = self.count(plan, &mut step, &Fitting::read());

        let is_poll = step.nth > TRACE_READS_MAX && verb != "watch";
        if is_poll && fault.is_none() {
            return None;
        }
        self.record(step, fault)
    }

    /// Counts a write, and returns its index in the trace and its planned fault. Recording the fault is left to the
    /// caller, since injecting it may turn out to be impossible.
    pub(super) fn decide_write(
        &mut self,
        plan: &Plan,
        mut step: Step,
        fitting: &Fitting,
    ) -> (Option<usize>, Option<Fault>) {
        let fault = self.count(plan, &mut step, fitting);
        (self.trace.push(step), fault)
    }

    pub(super) fn record_injection(&mut self, fault: Fault, step: &str) {
        self.injected.push(Injected { fault, step: step.to_owned() });
        self.last_injection = Some(Instant::now());
    }

    fn record(&mut self, mut step: Step, fault: Option<Fault>) -> Option<Kind> {
        if let Some(fault) = fault {
            step.fault = Some(fault.fault);
            step.code = fault.fault.refusal_code();
            self.record_injection(fault, &step.what);
        }

        let kind = step.fault;
        self.trace.push(step);
        kind
    }

    /// Numbers a step under its object and under each matching pattern, and returns the plan's fault for it.
    fn count(&mut self, plan: &Plan, step: &mut Step, fitting: &Fitting) -> Option<Fault> {
        step.fits.clone_from(&fitting.kinds);
        step.nth = self.next_number(&step.object, fitting.class)?;
        let mut fault = plan.choose(&step.object, step.nth, fitting);

        let names = plan.listed().iter().map(|listed| listed.object.as_str());
        let patterns: BTreeSet<&str> =
            names.filter(|name| *name != step.object && pattern::matches(name, &step.object)).collect();
        for pattern in patterns {
            let nth = self.next_number(pattern, fitting.class)?;
            fault = fault.or_else(|| plan.choose(pattern, nth, fitting));
        }
        fault
    }

    fn next_number(&mut self, name: &str, class: StepClass) -> Option<u64> {
        let count = self.counter(name)?.steps.entry(class).or_default();
        *count += 1;
        Some(*count)
    }

    fn counter(&mut self, name: &str) -> Option<&mut Counter> {
        if self.counters.len() >= FAULT_OBJECTS_MAX {
            return self.counters.get_mut(name);
        }
        Some(self.counters.entry(name.to_owned()).or_default())
    }
}
