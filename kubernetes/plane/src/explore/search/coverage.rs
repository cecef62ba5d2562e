//! Counts how many of the program's writes were tested with a fault.
//!
//! The total includes every write that the program made in the runs without faults, even if the search planned no fault
//! for it. A write that the search cannot reach therefore shows up as a gap in the coverage.

use super::candidates::Chooser;
use crate::explore::run::Run;
use crate::explore::text::short_list;
use mechi_apiserver::faults::{ExemptWrites, Exemption, Fault, StepClass};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Coverage {
    writes: BTreeMap<Write, Stage>,
    /// The writes that cannot get a fault: for each reason, the highest count in any one run.
    exempt: ExemptWrites,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    object: String,
    nth: u64,
}

/// How far the search got with injecting a fault into a write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// No kind of fault in `--faults` applies to the write.
    Unfit,
    Planned,
    /// A run planned a fault for the write, but did not inject it.
    Missed,
    Injected,
}

impl Coverage {
    pub(super) fn new(chooser: &Chooser<'_>, clean: &[Run], planned: &[Fault]) -> Self {
        let mut coverage = Self::default();
        for run in clean {
            for step in chooser.repeatable(&run.trace) {
                if step.class() == Some(StepClass::Write) {
                    coverage.writes.insert(Write { object: step.object, nth: step.nth }, Stage::Unfit);
                }
            }
            for (exemption, count) in &run.exempt_writes {
                let most = coverage.exempt.entry(*exemption).or_default();
                *most = (*most).max(*count);
            }
        }

        for fault in planned {
            coverage.advance(fault, Stage::Planned);
        }
        coverage
    }

    pub(super) fn advance(&mut self, fault: &Fault, reached: Stage) {
        if fault.fault.class() == StepClass::Write
            && let Some(stage) = self.writes.get_mut(&Write { object: fault.object.clone(), nth: fault.nth })
        {
            *stage = reached.max(*stage);
        }
    }

    pub(super) fn has_injected(&self) -> bool {
        self.at(Stage::Injected).next().is_some()
    }

    pub(super) fn has_too_many_steps(&self) -> bool {
        self.exempt.contains_key(&Exemption::TooMany)
    }

    /// Returns "N of M writes got a fault", and a line for each reason why others got none.
    pub(super) fn describe(&self, why_untried: &str, why_missed: &str) -> String {
        let total = self.writes.len() + self.exempt.values().sum::<usize>();
        let mut text = format!("{} of {total} writes got a fault", self.at(Stage::Injected).count());

        for (stage, reason) in
            [(Stage::Missed, why_missed), (Stage::Planned, why_untried), (Stage::Unfit, "no kind in --faults fits")]
        {
            let objects: BTreeSet<String> = self.at(stage).map(|write| write.object.clone()).collect();
            if !objects.is_empty() {
                let objects = short_list(&Vec::from_iter(objects));
                text += &format!("\n  {} got none ({reason}): {objects}", self.at(stage).count());
            }
        }

        for (exemption, count) in &self.exempt {
            let reason = match exemption {
                Exemption::EventOrLease => "Events and Leases follow the clock",
                Exemption::DryRun => "dry runs change nothing",
                Exemption::ServiceAccount => "sent with a ServiceAccount's token instead of KUBECONFIG",
                Exemption::TooMany => "the run has too many steps",
            };
            text += &format!("\n  {count} got none ({reason})");
        }
        text
    }

    fn at(&self, wanted: Stage) -> impl Iterator<Item = &Write> {
        self.writes.iter().filter(move |(_, stage)| **stage == wanted).map(|(write, _)| write)
    }
}
