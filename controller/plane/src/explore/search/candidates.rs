//! Which faults a search tries, and in which order. A search may run out of time, so the likeliest come first.

use crate::limits::PARTNERS_MAX;
use mechi_apiserver::faults::{Fault, Kind, Source, Step};
use std::collections::{BTreeMap, BTreeSet};

/// Chooses faults from traces.
#[derive(Clone, Copy)]
pub(super) struct Chooser<'a> {
    /// The kinds of `--faults`; empty for the default ones.
    pub(super) kinds: &'a [Kind],
}

impl Chooser<'_> {
    /// Every fault that fits a step of a run without faults. Steps that only some of the runs have come later.
    pub(super) fn singles(self, traces: &[&[Step]]) -> Vec<Fault> {
        let mut found = BTreeMap::<Fault, ((usize, usize), usize)>::new();
        for trace in traces {
            for (rank, fault) in self.ranked(trace) {
                found.entry(fault).or_insert((rank, 0)).1 += 1;
            }
        }
        let mut all: Vec<_> = found.into_iter().collect();
        all.sort_by_key(|(_, ((rank, position), seen))| (rank + 2 * usize::from(*seen < traces.len()), *position));
        all.into_iter().map(|(fault, _)| fault).collect()
    }

    /// The faults that fit the steps behind the fault of a run: first those that hit its recovery.
    pub(super) fn partners(self, trace: &[Step]) -> Vec<Fault> {
        let behind = trace.iter().position(|step| step.fault.is_some()).map_or(&[][..], |at| &trace[at + 1..]);
        let mut all = self.ranked(behind);
        all.sort_by_key(|((rank, position), _)| 2 * rank + position);
        all.into_iter().take(PARTNERS_MAX).map(|(_, fault)| fault).collect()
    }

    /// Each fitting fault with its rank and its step's position. The first step of each sort outranks its repetitions.
    fn ranked(self, trace: &[Step]) -> Vec<((usize, usize), Fault)> {
        let (mut sorts, mut seen, mut all) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for (position, step) in trace.iter().enumerate().filter(|(_, step)| step.nth > 0) {
            let earlier: &mut usize = sorts.entry((&step.object, &step.what, step.is_change)).or_default();
            let lateness = std::mem::replace(earlier, *earlier + 1).min(4) + if step.is_change { 0 } else { 3 };
            for kind in step.fits.iter().copied().filter(|kind| self.is_wanted(*kind, step)) {
                let fault = Fault { fault: kind, object: step.object.clone(), nth: step.nth };
                // The servers of an envtest suite count separately.
                if seen.insert(fault.clone()) {
                    all.push(((lateness + tier(kind, step), position), fault));
                }
            }
        }
        all
    }

    fn is_wanted(self, kind: Kind, step: &Step) -> bool {
        let is_default = match kind {
            Kind::LostNode => false,
            // A restart loses the response, too.
            Kind::Timeout => !step.fits.contains(&Kind::Restart),
            _ => true,
        };
        // Only a write that changes its object gets a conflict.
        (step.is_change || kind != Kind::Conflict)
            && if self.kinds.is_empty() { is_default } else { self.kinds.contains(&kind) }
    }
}

/// Lower for faults that break programs more often: those that interrupt a reconcile, and then stale caches.
fn tier(kind: Kind, step: &Step) -> usize {
    match kind {
        Kind::Restart | Kind::Timeout | Kind::CrashAfter | Kind::Conflict => 0,
        Kind::Lose if step.source == Source::Event && step.what == "DELETED" => 0,
        Kind::Lose | Kind::Delay | Kind::Stall => 1,
        Kind::CrashBefore | Kind::Compact => 2,
        Kind::Close | Kind::DeadNode | Kind::LostNode => 3,
    }
}

/// The objects that only one of several runs has. Their names are random, so no plan would reach them.
pub(super) fn random_names<'a>(traces: &[&'a [Step]]) -> BTreeSet<&'a str> {
    let mut runs = BTreeMap::<&str, usize>::new();
    for trace in traces.iter().filter(|_| traces.len() > 2) {
        let objects: BTreeSet<&str> = trace.iter().filter(|step| step.nth > 0).map(|step| &*step.object).collect();
        objects.into_iter().for_each(|object| *runs.entry(object).or_default() += 1);
    }
    runs.into_iter().filter_map(|(object, count)| (count == 1).then_some(object)).collect()
}

/// The pairs of a search, in turns: each first fault with its best partner, then each with its second best.
pub(super) fn pairs(partners: &[(Fault, Vec<Fault>)]) -> impl Iterator<Item = Vec<Fault>> {
    let turn = move |at| partners.iter().filter_map(move |(first, all): &(_, Vec<Fault>)| Some([first, all.get(at)?]));
    (0..PARTNERS_MAX).flat_map(turn).map(|pair: [&Fault; 2]| pair.map(Clone::clone).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::test::report::case_name;

    fn write(object: &str, nth: u64, is_change: bool) -> Step {
        let fits = vec![Kind::Restart, Kind::Conflict, Kind::Timeout];
        Step { nth, is_change, fits, ..Step::new(Source::Program, "update", object) }
    }

    #[test]
    fn first_writes_come_before_repeated_rare_and_idle_ones_and_only_fitting_kinds_are_tried() {
        let all = [write("a", 1, true), write("a", 2, true), write("a", 3, false), write("b", 1, true)];
        let other = [&all[..], &[write("rare", 1, true), Step::new(Source::Test, "create", "c")]].concat();
        let order = |kinds| case_name(&Chooser { kinds }.singles(&[&all, &other])).replace(" at step ", "");
        let expected = "conflict1 of a, restart1 of a, conflict1 of b, restart1 of b, conflict2 of a, restart2 of a, \
                        conflict1 of rare, restart1 of rare, restart3 of a";
        assert_eq!(random_names(&[&all, &all, &other]), ["rare"].into());
        assert_eq!(order(&[]).replace(" and", ""), expected);
        assert_eq!(order(&[Kind::Timeout]).matches("timeout").count(), 5);
    }

    #[test]
    fn a_fault_is_paired_with_the_steps_of_its_own_recovery() {
        let hit = Step { fault: Some(Kind::Restart), ..write("a", 1, true) };
        let partners = Chooser { kinds: &[Kind::Restart] }.partners(&[write("b", 1, true), hit, write("a", 2, true)]);
        let first = Fault { fault: Kind::Restart, object: "a".to_owned(), nth: 1 };
        let all: Vec<_> = pairs(&[(first, partners)]).map(|pair| case_name(&pair)).collect();
        assert_eq!(all, ["restart at step 1 of a, and restart at step 2 of a"]);
    }
}
