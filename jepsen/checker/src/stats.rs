//! Decides whether enough happened in a run for the other verdicts to mean something.
//!
//! An idle cluster breaks no rule, and neither does a dead one. So a run needs traffic before its first fault, faults
//! with an effect, service after healing, and a last operation that succeeds. etcd's robustness tests likewise demand
//! a minimum of requests and a successful last one.

use crate::history::{History, Kind, Malformed, Pair, SECOND_NS};
use crate::verdict::{Finding, Verdict};

/// The least activity that a run needs for a verdict.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// The required rate of successful operations before the first fault. It applies to at most [`WARM_UP_SECONDS`].
    pub ok_per_second: u64,
    /// Faults with an effect.
    pub effects: u64,
    /// The longest time without a success after healing.
    pub silence_ns: u64,
    /// How many of a thousand verdicts may be unknown.
    pub unknown_per_mille: u64,
}

impl Default for Wanted {
    fn default() -> Self {
        Self { ok_per_second: 100, effects: 5, silence_ns: 10 * SECOND_NS, unknown_per_mille: 10 }
    }
}

/// Facts from the runner.
#[derive(Clone, Copy, Debug, Default)]
pub struct Run {
    /// Faults with an effect: a leader changed, a member was down, bytes were flipped.
    pub effects: u64,
    /// When all faults were healed.
    pub healed_ns: u64,
    /// When clients stopped.
    pub ended_ns: u64,
    /// Number of verdicts.
    pub judged: u64,
    /// Number of unknown verdicts.
    pub unknown: u64,
}

/// Seconds of load before the first fault; less in a short run.
pub const WARM_UP_SECONDS: u64 = 5;

/// The number of operations with each outcome, and of the nemesis' lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Counts {
    pub ok: u64,
    pub fail: u64,
    pub info: u64,
    pub nemesis: u64,
}

/// Counts the outcomes of a history.
pub fn counts(history: &History) -> Counts {
    let mut counts = Counts { nemesis: history.faults().count() as u64, ..Counts::default() };
    for op in history.client_ops() {
        match op.kind {
            Kind::Invoke => {}
            Kind::Ok => counts.ok += 1,
            Kind::Fail => counts.fail += 1,
            Kind::Info => counts.info += 1,
        }
    }
    counts
}

/// Checks whether enough happened.
pub fn check(history: &History, run: &Run, wanted: &Wanted) -> Result<Verdict, Malformed> {
    let pairs = history.pairs()?;
    let mut successes_ns: Vec<u64> = pairs.iter().filter(|pair| pair.is_ok()).map(Pair::returned_ns).collect();
    successes_ns.sort_unstable();
    let first_fault_ns = history.faults().next().map_or(run.ended_ns, |fault| fault.time_ns);

    let mut findings = Vec::new();
    check_warm_up(&successes_ns, first_fault_ns, wanted, &mut findings);
    if run.effects < wanted.effects {
        findings.push(shortfall(format!("{} faults had an effect, of at least {}", run.effects, wanted.effects)));
    }
    check_service_after_healing(&successes_ns, run, wanted, &mut findings);

    match pairs.last() {
        Some(last) if last.is_ok() => {}
        Some(last) => findings.push(shortfall(format!("the last operation, {}, did not succeed", last.id()))),
        None => findings.push(shortfall("there is no operation".into())),
    }
    if run.unknown * 1_000 > run.judged * wanted.unknown_per_mille {
        findings.push(shortfall(format!("{} of {} verdicts are unknown", run.unknown, run.judged)));
    }

    Ok(Verdict::of(findings))
}

/// Enough operations must succeed before the first fault.
fn check_warm_up(successes_ns: &[u64], first_fault_ns: u64, wanted: &Wanted, findings: &mut Vec<Finding>) {
    let successes = successes_ns.partition_point(|time_ns| *time_ns < first_fault_ns) as u64;

    // On a busy machine, the runner extends the warm-up until enough operations have succeeded. Cap the time, so that
    // the extension does not raise the requirement.
    let counted_ns = first_fault_ns.min(WARM_UP_SECONDS * SECOND_NS);
    if successes == 0 || successes * SECOND_NS < wanted.ok_per_second * counted_ns {
        findings.push(shortfall(format!(
            "{successes} successes in the {} ms before the first fault, of at least {} per second",
            first_fault_ns / 1_000_000,
            wanted.ok_per_second
        )));
    }
}

/// From healing to the end of the run, no gap between two successes may be too long.
fn check_service_after_healing(successes_ns: &[u64], run: &Run, wanted: &Wanted, findings: &mut Vec<Finding>) {
    let after_healing = successes_ns.iter().copied().filter(|time_ns| (run.healed_ns..=run.ended_ns).contains(time_ns));

    let mut previous_ns = run.healed_ns;
    for time_ns in after_healing.chain([run.ended_ns]) {
        if time_ns.saturating_sub(previous_ns) > wanted.silence_ns {
            findings.push(shortfall(format!("no success between {previous_ns} and {time_ns}, after healing")));
        }
        previous_ns = time_ns;
    }
}

fn shortfall(text: String) -> Finding {
    Finding::new("validity", text, [])
}
