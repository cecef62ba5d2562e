//! What happened in a run: the writes, reads and watch events, each with the faults that would fit it.
//!
//! A search learns its faults from the trace of a run without any, and a report shows the steps around a fault. The
//! trace has no bodies, which may hold a Secret's data.

use super::plan::is_kubernetes_event;
use super::{Kind, StepClass};
use crate::limits::TRACE_STEPS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Instant;

/// Where a step comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Source {
    /// A request of the program under test.
    Program,
    /// A watch event for that program.
    Event,
    /// A write of another user.
    Test,
    /// Something else that the reader of a report should know.
    Note,
}

/// One line of a trace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Milliseconds since the API server's start.
    pub ms: u64,
    /// Where it comes from.
    pub source: Source,
    /// The verb of a request, the type of an event, or the text of a note.
    pub what: String,
    /// As in a [`Fault`](super::Fault).
    pub object: String,
    /// Its number among the object's steps of its class; 0 for a step that no fault can name.
    pub nth: u64,
    /// The status of a write that has ended.
    pub code: Option<u16>,
    /// Whether it is an event, or a write that changed its object.
    pub is_change: bool,
    /// The faults that could have hit it.
    pub fits: Vec<Kind>,
    /// The fault that was injected at this step.
    pub fault: Option<Kind>,
}

impl Step {
    /// A step that no fault can name.
    pub fn new(source: Source, what: &str, object: &str) -> Self {
        Self {
            ms: 0,
            source,
            what: what.to_owned(),
            object: object.to_owned(),
            nth: 0,
            code: None,
            is_change: false,
            fits: Vec::new(),
            fault: None,
        }
    }

    /// `None` for a step that no fault can name.
    pub fn class(&self) -> Option<StepClass> {
        self.fits.first().map(|kind| kind.class())
    }
}

/// Why a search cannot give a fault to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Exemption {
    /// Its object is an Event or a Lease. Their writes depend on timing, so their steps differ from run to run.
    EventOrLease,
    /// It changes nothing.
    DryRun,
    /// It came with a ServiceAccount's token, and not as the tested user.
    ServiceAccount,
    /// The trace was full.
    TooMany,
}

/// The number of writes with each exemption.
pub type ExemptWrites = BTreeMap<Exemption, usize>;

pub(super) struct Trace {
    begun: Instant,
    pub(super) steps: Vec<Step>,
    pub(super) exempt_writes: ExemptWrites,
}

impl Default for Trace {
    fn default() -> Self {
        Self { begun: Instant::now(), steps: Vec::new(), exempt_writes: ExemptWrites::new() }
    }
}

impl Trace {
    /// Appends a step, and returns its index. A write that is left out is still counted.
    pub(super) fn push(&mut self, step: Step) -> Option<usize> {
        let exemption = if is_event_or_lease(&step.object) && step.fault.is_none() {
            Exemption::EventOrLease
        } else if self.steps.len() >= TRACE_STEPS_MAX {
            Exemption::TooMany
        } else {
            self.steps.push(Step { ms: self.begun.elapsed().as_millis() as u64, ..step });
            return Some(self.steps.len() - 1);
        };

        if step.class() == Some(StepClass::Write) {
            self.count_exempt(exemption);
        }
        None
    }

    pub(super) fn count_exempt(&mut self, exemption: Exemption) {
        *self.exempt_writes.entry(exemption).or_default() += 1;
    }
}

fn is_event_or_lease(object: &str) -> bool {
    is_kubernetes_event(object) || object.starts_with("leases.coordination.k8s.io/")
}
