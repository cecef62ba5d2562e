//! Shrinks the faults of a failed run to those that matter, by delta debugging: it leaves out ever smaller parts.
//!
//! A replay repeats the faults but not the program's timing, so a passing run proves little. Only a failing run
//! therefore changes the result, which guarantees that the resulting faults have failed at least once. Rounds without
//! progress are repeated, and more often if a replay has passed, since the failure is then known to be unreliable.

use crate::limits::{SHRINK_ROUNDS_MAX, SHRINK_RUNS_MAX, SHRINK_UNSTEADY_ROUNDS_MAX};
use anyhow::Result;
use mechi_apiserver::faults::{Fault, Injected};

/// The amounts by which a fault may raise the numbers of later steps: a retry adds one write, and listing the objects
/// again may cause a second.
const SHIFTS: [u64; 2] = [1, 2];

/// The result of a run with some faults.
pub(super) enum Rerun {
    Passed,
    /// Contains the faults that were actually injected.
    Failed(Vec<Injected>),
    Stopped,
}

/// Why the shrinking ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// No run with fewer faults failed.
    Minimal,
    FailsWithoutFaults,
    /// No run failed.
    NotRepeated,
    OutOfRuns,
    Stopped,
}

pub(super) struct Shrunk {
    /// The fewest faults with which a run has failed.
    pub(super) faults: Vec<Injected>,
    /// The number of additional runs with exactly these faults.
    pub(super) replays: u32,
    pub(super) replays_failed: u32,
    pub(super) end: End,
}

pub(super) struct Shrinker<R> {
    rerun: R,
    runs: u32,
    /// The result so far. While shrinking continues, its `end` is [`End::NotRepeated`] or [`End::Minimal`].
    best: Shrunk,
}

impl<R: AsyncFnMut(Vec<Fault>) -> Result<Rerun>> Shrinker<R> {
    pub(super) fn new(faults: Vec<Injected>, rerun: R) -> Self {
        Self { rerun, runs: 0, best: Shrunk { faults, replays: 0, replays_failed: 0, end: End::NotRepeated } }
    }

    pub(super) async fn shrink(mut self) -> Result<Shrunk> {
        let mut idle_rounds = 0;
        let mut rounds_max = SHRINK_ROUNDS_MAX;
        while idle_rounds < rounds_max {
            let count = self.best.faults.len();
            if !self.fails(self.plan()).await? {
                rounds_max = SHRINK_UNSTEADY_ROUNDS_MAX;
            }

            // Shrink only once the failure has been reproduced. Otherwise the attempts would waste all runs.
            if self.best.end == End::Minimal {
                self.leave_out_parts().await?;
            }
            if self.best.end == End::Minimal && self.best.faults.len() == count {
                self.leave_out_shifts().await?;
            }

            // Run without faults to detect a flaky command. If one fault is left, `leave_out_parts` has already done
            // so.
            if self.best.faults.len() > 1 || self.best.end == End::NotRepeated {
                self.fails(Vec::new()).await?;
            }

            idle_rounds = if self.best.faults.len() < count { 0 } else { idle_rounds + 1 };
        }
        Ok(self.best)
    }

    /// Leaves out halves, then quarters, and at last single faults.
    async fn leave_out_parts(&mut self) -> Result<()> {
        let mut size = usize::MAX;
        while size > 1 {
            size = size.min(self.best.faults.len()).div_ceil(2);

            // Start at the end: late faults are the least likely to matter, and removing them renumbers no earlier
            // step.
            let mut end = self.best.faults.len();
            while end > 0 {
                let start = end.saturating_sub(size);
                let mut plan = self.plan();
                plan.drain(start..end);
                self.fails(plan).await?;
                end = start.min(self.best.faults.len());
            }
        }
        Ok(())
    }

    /// Tries to remove a fault that matters only because it adds steps, and thus changes which steps the later faults
    /// hit. The later faults are renumbered to compensate.
    async fn leave_out_shifts(&mut self) -> Result<()> {
        for index in 0..self.best.faults.len() {
            let mut tried = vec![shifted(self.plan(), index, 0, Reach::SameObject)];
            for (by, reach) in SHIFTS.into_iter().flat_map(|by| [(by, Reach::SameObject), (by, Reach::AllObjects)]) {
                let plan = shifted(self.plan(), index, by, reach);
                if !tried.contains(&plan) && self.fails(plan.clone()).await? {
                    return Ok(());
                }
                tried.push(plan);
            }
        }
        Ok(())
    }

    /// Runs a plan unless the search has ended, and keeps its faults if it fails with fewer.
    async fn fails(&mut self, plan: Vec<Fault>) -> Result<bool> {
        if !matches!(self.best.end, End::Minimal | End::NotRepeated) {
            return Ok(false);
        }
        if self.runs == SHRINK_RUNS_MAX {
            self.best.end = End::OutOfRuns;
            return Ok(false);
        }

        self.runs += 1;
        let is_replay = plan == self.plan();
        let rerun = (self.rerun)(plan).await?;
        let has_failed = matches!(rerun, Rerun::Failed(_));

        let best = &mut self.best;
        best.replays += u32::from(is_replay);
        best.replays_failed += u32::from(is_replay && has_failed);
        match rerun {
            Rerun::Passed => {}
            Rerun::Stopped => best.end = End::Stopped,
            Rerun::Failed(faults) if faults.is_empty() => best.end = End::FailsWithoutFaults,
            Rerun::Failed(faults) if faults.len() < best.faults.len() => {
                *best = Shrunk { faults, replays: 0, replays_failed: 0, end: End::Minimal };
            }
            Rerun::Failed(_) => best.end = End::Minimal,
        }
        Ok(has_failed)
    }

    fn plan(&self) -> Vec<Fault> {
        self.best.faults.iter().map(|injected| injected.fault.clone()).collect()
    }
}

/// The objects whose steps a fault moves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    SameObject,
    AllObjects,
}

/// Removes the fault at `index`, and moves the later faults within `reach` to steps that are `by` earlier.
fn shifted(mut plan: Vec<Fault>, index: usize, by: u64, reach: Reach) -> Vec<Fault> {
    let removed = plan.remove(index);
    for fault in plan[index..].iter_mut().filter(|fault| reach == Reach::AllObjects || fault.object == removed.object) {
        fault.nth = fault.nth.saturating_sub(by).max(1);
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_apiserver::faults::Kind;

    /// Shrinks faults at the steps 1 to `count`. `fails` gets the steps of a run and its number; `None` stops.
    async fn shrink(count: u64, mut fails: impl FnMut(&[u64], u32) -> Option<bool>) -> (Vec<u64>, End, u32) {
        let injected = |fault| Injected { fault, step: String::new() };
        let faults = (1..=count).map(|nth| injected(Fault { fault: Kind::Conflict, object: "a".to_owned(), nth }));
        let mut runs = 0;
        let rerun = async |plan: Vec<Fault>| {
            runs += 1;
            Ok(match fails(&plan.iter().map(|fault| fault.nth).collect::<Vec<_>>(), runs) {
                Some(true) => Rerun::Failed(plan.into_iter().map(injected).collect()),
                Some(false) => Rerun::Passed,
                None => Rerun::Stopped,
            })
        };
        let shrunk = Shrinker::new(faults.collect(), rerun).shrink().await.unwrap();
        (shrunk.faults.iter().map(|injected| injected.fault.nth).collect(), shrunk.end, runs)
    }

    fn has_all(steps: &[u64], needed: &[u64]) -> bool {
        needed.iter().all(|step| steps.contains(step))
    }

    #[tokio::test]
    async fn of_forty_faults_exactly_the_needed_ones_remain() {
        for needed in [&[1][..], &[17], &[40], &[3, 38], &[20, 21], &[5, 19, 33]] {
            let (left, end, runs) = shrink(40, |steps, _| Some(has_all(steps, needed))).await;
            assert_eq!((&left[..], end), (needed, End::Minimal));
            assert!(runs <= 25 * needed.len() as u32, "{runs} runs for {needed:?}");
        }
    }

    #[tokio::test]
    async fn a_failure_that_shows_in_half_of_the_runs_is_still_shrunk() {
        let mut exact = 0;
        for seed in 0..100_u64 {
            let mut random = seed;
            let mut coin = || {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                random >> 63 == 1
            };
            let (left, ..) = shrink(20, |steps, _| Some(coin() && has_all(steps, &[7, 15]))).await;
            assert!(has_all(&left, &[7, 15]), "seed {seed}: {left:?}");
            exact += u32::from(left.len() == 2);
        }
        assert!(exact >= 85, "{exact} of 100");
    }

    #[tokio::test]
    async fn a_fault_that_only_moves_the_needed_one_is_left_out() {
        // The bug is in the fourth write, and each fault before it adds a retry.
        let hits = |steps: &[u64]| steps.iter().zip(0..).any(|(step, earlier)| *step == 4 + earlier);
        let faults = [1, 3, 6].map(|nth| Fault { fault: Kind::Conflict, object: "a".to_owned(), nth });
        let injected =
            |plan: Vec<Fault>| plan.into_iter().map(|fault| Injected { fault, step: String::new() }).collect();
        let rerun = async |plan: Vec<Fault>| {
            let steps: Vec<u64> = plan.iter().map(|fault| fault.nth).collect();
            Ok(if hits(&steps) { Rerun::Failed(injected(plan)) } else { Rerun::Passed })
        };
        let shrunk = Shrinker::new(injected(faults.into()), rerun).shrink().await.unwrap();
        assert_eq!(shrunk.faults.iter().map(|injected| injected.fault.nth).collect::<Vec<_>>(), [4]);
    }

    #[tokio::test]
    async fn a_command_that_fails_now_and_then_with_any_faults_blames_none() {
        for period in [1, 3, 4] {
            let (_, end, _) = shrink(12, |_, run| Some(run % period == 0)).await;
            assert_eq!(end, End::FailsWithoutFaults, "every {period}th run fails");
        }
    }

    #[tokio::test]
    async fn a_failure_that_never_shows_again_keeps_its_faults_after_few_runs() {
        let (left, end, runs) = shrink(12, |_, _| Some(false)).await;
        assert_eq!((left.len(), end, runs), (12, End::NotRepeated, 2 * SHRINK_UNSTEADY_ROUNDS_MAX));
    }

    #[tokio::test]
    async fn a_stop_and_the_limit_of_runs_keep_what_was_found() {
        let (left, end, runs) = shrink(16, |steps, run| (run < 3).then(|| steps.contains(&1))).await;
        assert_eq!((left.len(), end, runs), (8, End::Stopped, 3));
        let needed: Vec<u64> = (1..=100).collect();
        let (left, end, runs) = shrink(200, |steps, _| Some(has_all(steps, &needed))).await;
        assert_eq!((left, end, runs), (needed, End::OutOfRuns, SHRINK_RUNS_MAX));
    }
}
