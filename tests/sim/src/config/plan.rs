//! A plan omits some faults and operations from a seed's run, to reproduce a failure with a smaller run.
//!
//! A plan does not change the seed's draws: a fault or an operation that is left out is still drawn, and keeps its
//! number. The rest of the run may differ, since it reacts to what happens.

use super::fault_kind::FaultKind;
use super::number_set::NumberSet;
use super::options::{BACKGROUND_FAULTS, Options};
use std::collections::BTreeSet;
use std::fmt;

/// The parts of a run that happen. The default plan leaves nothing out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Classes of faults that are left out.
    pub without: BTreeSet<&'static str>,
    /// Faults begin only after this time, in milliseconds.
    pub from_ms: Option<u64>,
    /// Faults and operations begin only before this time, in milliseconds.
    pub until_ms: Option<u64>,
    /// The numbers of the faults that happen; `None` for all.
    pub faults: Option<NumberSet>,
    /// The numbers of the operations that happen; `None` for all.
    pub operations: Option<NumberSet>,
}

impl Plan {
    /// Whether nothing is left out.
    pub fn omits_nothing(&self) -> bool {
        *self == Self::default()
    }

    /// The names of all classes of faults.
    pub fn classes() -> Vec<&'static str> {
        FaultKind::ALL.iter().map(|kind| kind.name()).collect()
    }

    /// Looks up a class of faults case-insensitively, and returns its canonical name.
    ///
    /// # Errors
    ///
    /// Fails if there is no such class. The message lists all classes.
    pub fn parse_class(name: &str) -> Result<&'static str, String> {
        let all = [Self::classes(), BACKGROUND_FAULTS.to_vec()].concat();
        let found = all.iter().copied().find(|known| known.eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("there are {}", all.join(", ")))
    }

    /// Switches off the background faults that the plan leaves out.
    pub(crate) fn disable_background_faults(&self, options: &mut Options) {
        // These are in the order of `BACKGROUND_FAULTS`.
        let amounts = [
            &mut options.operator_pause_timeouts,
            &mut options.loss_per_mille,
            &mut options.duplicates_per_mille,
            &mut options.reordered_per_mille,
            &mut options.skew_ppm,
        ];
        for (name, amount) in BACKGROUND_FAULTS.iter().zip(amounts) {
            if self.without.contains(name) {
                *amount = 0;
            }
        }
    }

    /// Whether the plan includes this fault, which would begin at `now` (in microseconds).
    pub(crate) fn has_fault(&self, number: u64, kind: FaultKind, now: u64) -> bool {
        !self.without.contains(kind.name())
            && self.from_ms.is_none_or(|from| now >= from * 1_000)
            && !self.is_over(now)
            && self.faults.as_ref().is_none_or(|faults| faults.contains(number))
    }

    /// Whether an operation happens.
    pub(crate) fn has_operation(&self, number: u64) -> bool {
        self.operations.as_ref().is_none_or(|operations| operations.contains(number))
    }

    /// Whether `now` (in microseconds) is too late for new faults and operations.
    pub(crate) fn is_over(&self, now: u64) -> bool {
        self.until_ms.is_some_and(|until| now > until * 1_000)
    }
}

impl fmt::Display for Plan {
    /// The command line arguments for this plan, each after a space.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.without.is_empty() {
            write!(f, " --without {}", self.without.iter().copied().collect::<Vec<_>>().join(","))?;
        }
        if let Some(from) = self.from_ms {
            write!(f, " --from {from}")?;
        }
        if let Some(until) = self.until_ms {
            write!(f, " --until {until}")?;
        }
        if let Some(faults) = &self.faults {
            write!(f, " --faults {faults}")?;
        }
        if let Some(operations) = &self.operations {
            write!(f, " --ops {operations}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_written_as_arguments() {
        let plan = Plan {
            without: [Plan::parse_class("powercut").unwrap(), Plan::parse_class("Loss").unwrap()].into(),
            until_ms: Some(700),
            faults: Some("3".parse().unwrap()),
            ..Plan::default()
        };
        assert_eq!(plan.to_string(), " --without Loss,PowerCut --until 700 --faults 3");
        assert!(Plan::default().omits_nothing() && Plan::default().to_string().is_empty());
        assert!(Plan::parse_class("Meteor").unwrap_err().contains("PowerCut"));
    }
}
