//! An operator as a fault: sequences of the documented procedures on a cluster that has been lived in. The operator
//! follows the manual to the letter, or makes a slip.
//!
//! These rules hold after every step. After a slip, a refusal is always allowed.
//!
//! - O1: only one cluster accepts writes, and no member runs twice.
//! - O2: no cluster appears that no command has announced.
//! - O3: no acknowledged write is lost, unless a command has announced it.
//! - O4: no successful command has cost the quorum.
//! - O5: once Mechi has taken over, etcd neither starts nor accepts a write.
//! - O6: no member ends by itself in a takeover.
//! - O7: a watcher gets every acknowledged write, once and in order.
//! - O8: no user, permission or lease is lost.
//! - O13: the files that the operator has left in the folders of a member are unchanged.
//! - O14: a member whose rehearsal has passed starts and accepts writes, and no etcd fails because of a takeover.
//!
//! And these after a procedure of the [`manual`]:
//!
//! - O9: within [`site::MUST_MAX`], every member has caught up and accepts writes. A repair may take longer.
//! - O10: no member logs an error that the page does not name.
//! - O11: no shipped alert fires that the page does not name.
//! - O12: every command of the page succeeds.
//!
//! In reading order: [`Plan`], [`site`] and `conditions`, `life` and `load` (the cluster's past and its clients),
//! [`judge`] and `audit`, `operator` and `habits` (common steps), [`manual`], `members` and `clusters` (procedures with
//! slips), [`outage`] (firewalls, unmounted volumes and unequal disks), `takeover`, `past`, `history` and `rehearsal`
//! (from a running etcd to Mechi), [`mutants`].

mod audit;
mod clusters;
mod conditions;
mod habits;
mod history;
pub mod judge;
mod life;
mod load;
pub mod manual;
mod members;
pub mod mutants;
mod operator;
pub mod outage;
mod past;
mod rehearsal;
pub mod site;
mod takeover;

use anyhow::Result;
pub use conditions::Conditions;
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
    /// The operator meets an outage, and overrides no refusal; it is a whole sequence.
    Outage(outage::Outage),
    /// A cluster of the last release is upgraded and downgraded; only at the beginning of a sequence with backups.
    Upgrade,
    /// The script of this name in [`manual::SCRIPTS`]; it has no slip.
    Manual(&'static str),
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
    /// What the site is like.
    pub conditions: Conditions,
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
        let (is_grown, conditions) = (rng.chance(30) && !is_etcd, Conditions::draw(&mut rng));
        let mut procedures: Vec<Procedure> = is_etcd.then_some(Import).into_iter().collect();
        procedures.extend(
            (0..STEPS).map(|_| *rng.pick(&[Add, Remove, Remove, Replace, Recover, Force, Restore, Copy, Restart])),
        );
        let slips = [Slip::None, FlagForgotten, FlagLeftIn, StepRepeated, WrongMember, NoPause];
        let step = |procedure| match procedure != Import && rng.chance(60) {
            true => (Procedure::Manual(rng.pick(manual::SCRIPTS).name), Slip::None),
            false => (procedure, *rng.pick(&slips)),
        };
        let steps = procedures.into_iter().map(step).collect();
        Self { seed, members, is_grown, conditions, steps }.fitted()
    }

    /// Draws the conditions and the order in which three members go through these scripts.
    pub fn draw_manual(seed: u64, scripts: impl Iterator<Item = &'static str>) -> Self {
        let mut rng = Rng::new(seed);
        let mut steps: Vec<_> = scripts.map(|name| (Procedure::Manual(name), Slip::None)).collect();
        steps.sort_by_cached_key(|_| rng.next_u64());
        Self { seed, members: 3, is_grown: false, conditions: Conditions::draw(&mut rng), steps }.fitted()
    }

    /// Adapts the conditions to the steps.
    fn fitted(mut self) -> Self {
        let has = |procedure| self.steps.iter().any(|step| step.0 == procedure);
        self.conditions.has_small_disks |= has(Procedure::Manual(manual::FULL_DISK));
        // The slips of an import copy only data directories.
        self.conditions.has_wal_mounts &= !has(Procedure::Import);
        self
    }

    /// Draws the takeover of an etcd cluster.
    pub fn draw_takeover(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let members = *rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5]);
        let has_diverged = members > 2 && rng.chance(30);
        let has_small_disks = !has_diverged && members <= 3 && rng.chance(40);
        let conditions = Conditions { has_diverged, has_small_disks, ..Conditions::default() };
        Self { seed, members, is_grown: false, conditions, steps: vec![(Procedure::TakeOver, Slip::None)] }
    }

    /// Runs it with this build of `mechi`; returns the number of acknowledged writes.
    ///
    /// - Errors: the violation, which begins with its rule, or another failure; with the plan and all steps.
    pub fn run(&self, program: &Path) -> Result<u64> {
        if self.steps[0].0 == Procedure::TakeOver {
            let run = if self.conditions.has_small_disks { rehearsal::run } else { takeover::run };
            return run(self, program);
        }
        if let Procedure::Outage(outage) = self.steps[0].0 {
            return outage::run(self, outage, program);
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
