//! Which faults a search tries, and in which order. A search may run out of time, so the likeliest come first.

use crate::explore::random_names::RandomNames;
use crate::limits::PARTNERS_MAX;
use mechi_apiserver::faults::{Fault, Kind, Step, StepClass};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Faults with lower ranks are tried first. The rank grows by one for each earlier step that did the same thing to the
/// same object, up to this limit.
const REPETITION_PENALTY_MAX: usize = 4;

/// Added to the rank of a write that changes nothing.
const IDLE_PENALTY: usize = 3;

/// Added to the rank of a step that only some runs have.
const RARITY_PENALTY: usize = 2;

/// Chooses faults from traces.
pub(super) struct Chooser<'a> {
    /// The kinds of `--faults`; empty for the default ones.
    kinds: &'a [Kind],
    random_names: RandomNames,
}

struct Candidate {
    fault: Fault,
    /// Lower ranks are tried first.
    rank: usize,
    /// The position of its step in the trace.
    position: usize,
}

/// A fault that was harmless alone, and those that could follow it.
pub(super) struct Partners {
    pub(super) first: Fault,
    pub(super) seconds: Vec<Fault>,
}

impl<'a> Chooser<'a> {
    /// Learns the random names from the traces of runs without faults.
    pub(super) fn new(kinds: &'a [Kind], traces: &[&[Step]]) -> Self {
        let names: Vec<BTreeSet<&str>> =
            traces.iter().map(|trace| trace.iter().map(|step| step.object.as_str()).collect()).collect();
        Self { kinds, random_names: RandomNames::learn(&names) }
    }

    /// Every fault that fits a step of these runs.
    pub(super) fn singles(&self, traces: &[&[Step]]) -> Vec<Fault> {
        let mut by_fault = BTreeMap::<Fault, Vec<Candidate>>::new();
        for trace in traces {
            for candidate in self.candidates(&self.repeatable(trace)) {
                by_fault.entry(candidate.fault.clone()).or_default().push(candidate);
            }
        }

        let mut candidates = Vec::new();
        for (fault, of_runs) in by_fault {
            let penalty = if of_runs.len() < traces.len() { RARITY_PENALTY } else { 0 };
            candidates.push(Candidate { fault, rank: of_runs[0].rank + penalty, position: of_runs[0].position });
        }
        in_turns(candidates)
    }

    /// Returns the faults that could follow the one injected in `trace`. Steps soon after it are preferred, since the
    /// program is then still recovering.
    pub(super) fn partners(&self, trace: &[Step]) -> Vec<Fault> {
        let Some(position) = trace.iter().position(|step| step.fault.is_some_and(|kind| !self.is_minor(kind))) else {
            return Vec::new();
        };

        let mut candidates = self.candidates(&self.repeatable(trace)[position + 1..]);
        candidates.retain(|candidate| !self.is_minor(candidate.fault.fault));
        candidates.sort_by_key(|candidate| 2 * candidate.rank + candidate.position);
        candidates.into_iter().take(PARTNERS_MAX).map(|candidate| candidate.fault).collect()
    }

    /// Replaces random object names with their patterns and renumbers the steps, so that a plan can find them in
    /// another run.
    pub(super) fn repeatable(&self, trace: &[Step]) -> Vec<Step> {
        let mut counts = BTreeMap::<(&str, Option<StepClass>), u64>::new();
        let mut steps = Vec::new();
        for step in trace {
            // As in the server, a pattern counts every step that it matches.
            for pattern in self.random_names.matching(&step.object) {
                *counts.entry((pattern, step.class())).or_default() += 1;
            }

            let object = self.random_names.generalize(&step.object);
            let nth = if object == step.object || step.nth == 0 { step.nth } else { counts[&(object, step.class())] };
            steps.push(Step { object: object.to_owned(), nth, ..step.clone() });
        }
        steps
    }

    fn candidates(&self, steps: &[Step]) -> Vec<Candidate> {
        let mut counts = BTreeMap::new();
        let mut seen = BTreeSet::new();
        // For each object, the penalties of the program's changes whose events have not arrived yet.
        let mut unechoed = BTreeMap::<&str, VecDeque<usize>>::new();
        let mut candidates = Vec::new();
        for (position, step) in steps.iter().enumerate().filter(|(_, step)| step.nth > 0) {
            let count: &mut usize = counts.entry((&step.object, &step.what, step.is_change)).or_default();
            let repetitions = *count;
            *count += 1;

            let is_idle = step.class() == Some(StepClass::Write) && !step.is_change;
            let penalty = repetitions.min(REPETITION_PENALTY_MAX) + if is_idle { IDLE_PENALTY } else { 0 };

            let changes = unechoed.entry(step.object.as_str()).or_default();
            if step.class() == Some(StepClass::Write) && step.is_change {
                changes.push_back(penalty);
            }
            let echo_rank = if step.class() == Some(StepClass::Event) { changes.pop_front() } else { None };

            for kind in step.fits.iter().copied().filter(|kind| self.is_wanted(*kind, step, repetitions)) {
                let rank = match echo_rank {
                    // A program whose cache lacks its own write may do the work twice, as after a lost response.
                    Some(rank) if kind == Kind::Delay => rank,
                    _ => base_rank(kind, step) + penalty,
                };
                let fault = Fault { fault: kind, object: step.object.clone(), nth: step.nth };
                // The servers of an envtest suite count separately, so a number can repeat.
                if seen.insert(fault.clone()) {
                    candidates.push(Candidate { fault, rank, position });
                }
            }
        }
        candidates
    }

    fn is_wanted(&self, kind: Kind, step: &Step, repetitions: usize) -> bool {
        match kind {
            // Only a write that changes its object gets a conflict.
            Kind::Conflict if !step.is_change => false,
            _ if !self.kinds.is_empty() => self.kinds.contains(&kind),
            Kind::LostNode => false,
            // Skip the timeout where a restart applies, since a restart also loses the response.
            Kind::Timeout => !step.fits.contains(&Kind::Restart),
            _ => repetitions == 0 || !self.is_minor(kind),
        }
    }

    /// Whether the kind is a refusal with 429 or 500, which most programs treat like 503. Unless `--faults` is given,
    /// these kinds skip repeated steps and are not used in pairs.
    fn is_minor(&self, kind: Kind) -> bool {
        self.kinds.is_empty() && matches!(kind.refusal_code(), Some(429 | 500))
    }
}

/// Orders by rank. Within a rank, each step gets one fault before any gets a second, and the kinds rotate.
fn in_turns(mut candidates: Vec<Candidate>) -> Vec<Fault> {
    let place = |candidate: &Candidate| (candidate.rank, candidate.position);
    candidates.sort_by_key(place);

    let mut ordered = BTreeMap::new();
    for (step_index, of_step) in candidates.chunk_by(|first, second| place(first) == place(second)).enumerate() {
        for turn in 0..of_step.len() {
            let candidate = &of_step[(step_index + turn) % of_step.len()];
            ordered.insert((candidate.rank, turn, step_index), candidate.fault.clone());
        }
    }
    ordered.into_values().collect()
}

/// Lower for faults that break programs more often: those that interrupt a reconcile, and then stale caches.
fn base_rank(kind: Kind, step: &Step) -> usize {
    match kind {
        Kind::Restart | Kind::Timeout | Kind::CrashAfter | Kind::Conflict | Kind::Refuse503 => 0,
        Kind::Lose if step.what == "DELETED" => 0,
        Kind::Lose | Kind::Delay | Kind::Stall => 1,
        // Lists and watches mostly come from a library's informer, and gets from the program's own code.
        Kind::RefuseRead503 if step.what == "get" => 1,
        Kind::CrashBefore | Kind::Compact => 2,
        Kind::Close | Kind::DeadNode | Kind::LostNode | Kind::RefuseRead503 => 3,
        Kind::Refuse429 | Kind::Refuse500 => 4,
        Kind::RefuseRead429 | Kind::RefuseRead500 => 6,
    }
}

/// The pairs of a search, in turns: each first fault with its best partner, then each with its second best.
pub(super) fn pairs(all: &[Partners]) -> impl Iterator<Item = Vec<Fault>> {
    (0..PARTNERS_MAX).flat_map(move |turn| {
        all.iter().filter_map(move |partners| Some(vec![partners.first.clone(), partners.seconds.get(turn)?.clone()]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explore::report::case_name;
    use mechi_apiserver::faults::Source;

    fn write(object: &str, nth: u64, is_change: bool) -> Step {
        let fits = vec![Kind::Restart, Kind::Conflict, Kind::Timeout];
        Step { nth, is_change, fits, ..Step::new(Source::Program, "update", object) }
    }

    fn singles(kinds: &[Kind], traces: &[&[Step]]) -> String {
        case_name(&Chooser::new(kinds, traces).singles(traces)).replace(" at step ", "").replace(" and", "")
    }

    #[test]
    fn first_writes_come_before_repeated_rare_and_idle_ones_and_only_fitting_kinds_are_tried() {
        let usual = [write("a", 1, true), write("a", 2, true), write("a", 3, false), write("b", 1, true)];
        let other = [&usual[..], &[write("rare", 1, true), Step::new(Source::Test, "create", "c")]].concat();

        let expected = "conflict1 of a, restart1 of b, restart1 of a, conflict1 of b, conflict2 of a, restart2 of a, \
                        restart1 of rare, conflict1 of rare, restart3 of a";
        assert_eq!(singles(&[], &[&usual, &other]), expected);
        assert_eq!(singles(&[Kind::Timeout], &[&usual, &other]).matches("timeout").count(), 5);
    }

    #[test]
    fn a_random_name_is_counted_with_all_names_that_its_pattern_matches() {
        let run = |name| [write("r//web-config", 1, true), write(name, 1, true)];
        let found = singles(&[Kind::Restart], &[&run("r//web-x7"), &run("r//web-k2p")]);
        assert_eq!(found, "restart1 of r//web-config, restart2 of r//web-{random}");
    }

    #[test]
    fn a_generated_name_is_random_even_if_only_one_run_shows_it() {
        let run = [write("r//pool-*", 1, true), write("r//pool-l7wf9", 1, false)];
        let found = singles(&[Kind::Restart], &[&run[..1], &run]);
        assert_eq!(found, "restart1 of r//pool-*, restart1 of r//pool-{random}");
    }

    #[test]
    fn the_events_of_the_programs_own_writes_are_delayed_first() {
        let event = |nth| Step { nth, fits: vec![Kind::Delay], ..Step::new(Source::Event, "MODIFIED", "a") };
        let patch = Step { what: "patch".to_owned(), ..write("a", 1, true) };
        let run = [event(1), patch, write("a", 2, true), event(2), event(3), event(4)];
        assert_eq!(singles(&[Kind::Delay], &[&run]), "delay2 of a, delay3 of a, delay1 of a, delay4 of a");
    }

    #[test]
    fn a_fault_is_paired_with_the_steps_of_its_own_recovery() {
        let hit = Step { fault: Some(Kind::Restart), ..write("a", 1, true) };
        let seconds = Chooser::new(&[Kind::Restart], &[]).partners(&[write("b", 1, true), hit, write("a", 2, true)]);
        let first = Fault { fault: Kind::Restart, object: "a".to_owned(), nth: 1 };

        let names: Vec<_> = pairs(&[Partners { first, seconds }]).map(|pair| case_name(&pair)).collect();
        assert_eq!(names, ["restart at step 1 of a, and restart at step 2 of a"]);
    }
}
