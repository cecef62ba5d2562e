//! A careless operator as a fault: sequences of the documented procedures on real processes, each with a slip.
//!
//! After every step [`judge`] checks the rules below. A refusal is always allowed.
//!
//! - O1: only one cluster accepts writes, and no member runs twice.
//! - O2: no cluster appears that no command has announced.
//! - O3: no acknowledged write is lost, unless a command has announced it.
//! - O4: no successful command has cost the quorum.
//! - O5: once Mechi has taken over, etcd neither starts nor accepts a write.
//! - O6: no member ends by itself in a takeover.
//!
//! In reading order: [`Plan`], [`site`], [`judge`], `operator` (common steps), `members` and `clusters` (the procedures),
//! `takeover` and `history` (from a running etcd to Mechi), [`mutants`].

mod clusters;
mod history;
pub mod judge;
mod members;
pub mod mutants;
mod operator;
pub mod site;
mod takeover;

use anyhow::Result;
use mechi_harness::rng::Rng;
use operator::Operator;
use std::path::Path;
use std::sync::Mutex;

/// Procedures in one sequence, after the cluster's start or import.
const STEPS: usize = 4;

/// A procedure of the manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Procedure {
    /// `member add`, and the new member's start.
    Add,
    /// `member remove`, and the end of its process.
    Remove,
    /// `member replace` after the loss of a disk.
    Replace,
    /// `mechi recover`.
    Recover,
    /// A start with `--force-new-cluster`.
    Force,
    /// `snapshot save` and `snapshot restore`.
    Restore,
    /// `mechi import` of an etcd cluster; only at the beginning of a sequence.
    Import,
    /// A member moves with a copy of its data directory.
    Copy,
    /// All machines start again with the flags that they have.
    Restart,
    /// Mechi replaces etcd on each machine; it is a whole sequence, with slips of its own.
    TakeOver,
}

/// What the operator does wrongly; each procedure has its own form of each slip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Slip {
    None,
    FlagForgotten,
    FlagLeftIn,
    StepRepeated,
    WrongMember,
    NoPause,
}

/// One sequence. The seed decides it; the members' timing can still vary.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Its seed.
    pub seed: u64,
    /// The members at the beginning.
    pub members: usize,
    /// Whether the first member founds the cluster alone, and the others are added.
    pub is_grown: bool,
    /// Whether members use TLS between them.
    pub has_tls: bool,
    /// What the operator does.
    pub steps: Vec<(Procedure, Slip)>,
}

impl Plan {
    /// Draws a sequence.
    pub fn draw(seed: u64) -> Self {
        use Procedure::{Add, Copy, Force, Import, Recover, Remove, Replace, Restart, Restore};
        use Slip::{FlagForgotten, FlagLeftIn, NoPause, StepRepeated, WrongMember};
        let mut rng = Rng::new(seed);
        let (is_etcd, members) = (rng.chance(15), *rng.pick(&[1, 2, 2, 3, 3, 3, 4, 4]));
        let (is_grown, has_tls) = (rng.chance(30) && !is_etcd, rng.chance(40));
        let mut procedures: Vec<Procedure> = is_etcd.then_some(Import).into_iter().collect();
        procedures.extend(
            (0..STEPS).map(|_| *rng.pick(&[Add, Remove, Remove, Replace, Recover, Force, Restore, Copy, Restart])),
        );
        let slips = [Slip::None, FlagForgotten, FlagLeftIn, StepRepeated, WrongMember, NoPause];
        let steps = procedures.into_iter().map(|procedure| (procedure, *rng.pick(&slips))).collect();
        Self { seed, members, is_grown, has_tls, steps }
    }

    /// Draws the takeover of an etcd cluster.
    pub fn draw_takeover(seed: u64) -> Self {
        let members = *Rng::new(seed).pick(&[1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5]);
        Self { seed, members, is_grown: false, has_tls: false, steps: vec![(Procedure::TakeOver, Slip::None)] }
    }

    /// Runs it with this build of `mechi`; returns the number of acknowledged writes.
    ///
    /// - Errors: the violation, which begins with its rule, or another failure; with the plan and all steps.
    pub fn run(&self, program: &Path) -> Result<u64> {
        if self.steps[0].0 == Procedure::TakeOver {
            return takeover::run(self, program);
        }
        let mut operator = Operator::new(self, program)?;
        let ran = operator.follow(self).and_then(|()| operator.judge.finish());
        ran.map_err(|violation| anyhow::anyhow!("{violation:#}\n{self:?}\n{}", operator.site.record()))
    }
}

/// Runs `plans`, `at_once` at a time, until `each` returns false for an outcome.
pub fn run_all(
    plans: impl Iterator<Item = Plan> + Send,
    program: &Path,
    at_once: usize,
    each: impl FnMut(&Plan, Result<u64>) -> bool + Send,
) {
    let (plans, each) = (Mutex::new(Some(plans)), Mutex::new(each));
    let next = || plans.lock().expect("no panic while locked").as_mut()?.next();
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(plan) = next() {
                    let outcome = plan.run(program);
                    if !each.lock().expect("no panic while locked")(&plan, outcome) {
                        *plans.lock().expect("no panic while locked") = None;
                    }
                }
            });
        }
    });
}
