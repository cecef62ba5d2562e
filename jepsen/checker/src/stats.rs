//! Checks whether enough happened in a run: traffic, faults with an effect, recovery.
//!
//! - Source: etcd's robustness tests also need a minimum of requests and a successful last one.

use crate::history::{History, Kind, Malformed};
use crate::verdict::{Finding, Verdict};

/// What a run needs.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// Successful operations before the first fault, for each of its first five seconds.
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

const SECOND_NS: u64 = 1_000_000_000;

/// Counts of a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Counts {
    pub ok: u64,
    pub fail: u64,
    pub info: u64,
    pub nemesis: u64,
}

/// Counts outcomes.
pub fn counts(history: &History) -> Counts {
    let mut counts = Counts { nemesis: history.nemesis().count() as u64, ..Counts::default() };
    for op in history.ops().iter().filter(|op| op.process != crate::history::Process::Nemesis) {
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
///
/// - Errors: a malformed history.
pub fn check(history: &History, run: &Run, wanted: &Wanted) -> Result<Verdict, Malformed> {
    let pairs = history.pairs()?;
    let mut findings = Vec::new();
    let mut bad = |text: String| findings.push(Finding::new("validity", text, []));
    let mut ok: Vec<u64> =
        pairs.iter().filter(|pair| pair.done.kind == Kind::Ok).map(|pair| pair.done.time_ns).collect();
    ok.sort_unstable();
    let first = history.nemesis().next().map_or(run.ended_ns, |op| op.time_ns);
    let before = ok.partition_point(|at| *at < first) as u64;
    // On a busy machine, the runner prolongs the warm-up until it has these successes.
    if before * SECOND_NS < wanted.ok_per_second * first.min(WARM_UP_SECONDS * SECOND_NS) || before == 0 {
        bad(format!(
            "{before} successes in the {} ms before the first fault, of at least {} per second",
            first / 1_000_000,
            wanted.ok_per_second
        ));
    }
    if run.effects < wanted.effects {
        bad(format!("{} faults had an effect, of at least {}", run.effects, wanted.effects));
    }
    let after = ok.iter().copied().filter(|at| (run.healed_ns..=run.ended_ns).contains(at)).chain([run.ended_ns]);
    let mut last = run.healed_ns;
    for at in after {
        if at.saturating_sub(last) > wanted.silence_ns {
            bad(format!("no success between {last} and {at}, after healing"));
        }
        last = last.max(at);
    }
    match pairs.iter().max_by_key(|pair| pair.id()) {
        Some(pair) if pair.done.kind != Kind::Ok => {
            bad(format!("the last operation, {}, did not succeed", pair.id()));
        }
        Some(_) => {}
        None => bad("there is no operation".into()),
    }
    if run.unknown * 1_000 > run.judged * wanted.unknown_per_mille {
        bad(format!("{} of {} verdicts are unknown", run.unknown, run.judged));
    }
    Ok(Verdict::of(findings))
}
