//! The operator, and the steps that its procedures share.

use super::judge::Judge;
use super::site::{FORCE, MUST_MAX, Site};
use super::{Plan, Procedure};
use crate::litter::Litter;
use anyhow::{Context, Result, ensure};
use mechi_harness::rng::Rng;
use mechi_harness::wait;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// The machines of a site.
const MACHINES: usize = 5;

/// How long the operator waits for a member that may never serve.
const PATIENCE: Duration = Duration::from_secs(4);

pub(super) struct Operator {
    pub(super) site: Site,
    pub(super) judge: Judge,
    pub(super) rng: Rng,
    /// The machines of the cluster's members, with their ids. All of them serve when a procedure begins.
    pub(super) members: Vec<(usize, u64)>,
    /// The commands of the manual that the present procedure has run: their sections and positions.
    pub(super) typed: BTreeSet<(String, usize)>,
    /// The files that the operator has left in the folders of members.
    pub(super) litter: Vec<Litter>,
    /// Counts the names and tokens that were given out.
    named: usize,
}

impl Operator {
    pub(super) fn new(plan: &Plan, program: &Path) -> Result<Self> {
        let mut site = Site::secured(MACHINES, plan.conditions, program)?;
        // etcd replicates a request only within its own limit, and deletes foreign files.
        let is_mechi = plan.steps[0].0 != Procedure::Import;
        site.limits = is_mechi.then(|| Rng::new(plan.seed.rotate_left(32)));
        let (judge, members, typed, litter) = Default::default();
        Ok(Self { site, judge, rng: Rng::new(!plan.seed), members, typed, litter, named: MACHINES })
    }

    pub(super) fn follow(&mut self, plan: &Plan) -> Result<()> {
        self.move_in(plan)?;
        for (step, (procedure, slip)) in plan.steps.iter().copied().enumerate() {
            self.tidy()?;
            self.check_litter()?;
            if self.site.limits.is_some() {
                self.scatter_litter();
                if step == 1 {
                    self.send_large_request()?;
                }
            }
            if self.rng.chance(30) {
                self.compact()?;
            }
            self.site.note(format!("--- {procedure:?} with slip {slip:?} on {:x?}", self.members));
            match procedure {
                Procedure::Add => self.add(slip),
                Procedure::Remove => self.remove(slip),
                Procedure::Replace => self.replace(slip),
                Procedure::Copy => self.copy(slip),
                Procedure::Restart => self.restart(slip),
                Procedure::Recover => self.recover(slip),
                Procedure::Force => self.force(slip),
                Procedure::Restore => self.restore(slip),
                Procedure::Import => self.import(slip),
                Procedure::Upgrade => self.upgrade_release(),
                Procedure::Manual(name) => self.follow_manual(name),
                Procedure::TakeOver | Procedure::Outage(_) => unreachable!("it is a sequence of its own"),
            }?;
        }
        self.tidy()?;
        self.check_litter()
    }

    /// Ends a procedure: starts the members that are down, and removes those that do not serve then.
    pub(super) fn tidy(&mut self) -> Result<()> {
        let via = self.judge.check_quorum(&self.site)?[0];
        let listed = self.site.members(via)?;
        for (n, id) in &listed {
            if self.site.has_data(*n) {
                self.site.start(*n)?;
            }
            if *n == via || self.site.serves_within(*n, PATIENCE) {
                continue;
            }
            self.site.kill(*n)?;
            let remove = || {
                let removed = self.site.mechictl(via, &["member", "remove", &format!("{id:x}")]);
                ensure!(!self.site.members(via)?.contains(&(*n, *id)), "{}", removed.said);
                Ok(())
            };
            if self.site.members(via)?.contains(&(*n, *id)) {
                wait::blocking_within(MUST_MAX, remove).context("a stopped member cannot be removed")?;
            }
        }
        self.judge.check_quorum(&self.site)?;
        self.members = self.site.members(via)?;
        self.judge.load.iter().try_for_each(|_| self.check_rights(via))?;
        self.others().into_iter().filter(|n| self.site.runs(*n)).try_for_each(|n| self.site.kill(n))
    }

    /// The machines of the members.
    pub(super) fn machines(&self) -> Vec<usize> {
        self.members.iter().map(|(n, _)| *n).collect()
    }

    /// The machine of a random member.
    pub(super) fn any(&mut self) -> usize {
        *self.rng.pick(&self.machines())
    }

    /// The machines of `N` different members.
    pub(super) fn some<const N: usize>(&mut self) -> Result<[usize; N]> {
        self.shuffled(self.machines()).first_chunk().copied().context("too few members")
    }

    /// The machines without a member.
    pub(super) fn others(&self) -> Vec<usize> {
        (0..MACHINES).filter(|n| !self.machines().contains(n)).collect()
    }

    /// These machines in a random order.
    pub(super) fn shuffled(&mut self, mut machines: Vec<usize>) -> Vec<usize> {
        machines.sort_by_cached_key(|_| self.rng.next_u64());
        machines
    }

    /// A word that no name or token has had.
    pub(super) fn new_name(&mut self) -> String {
        self.named += 1;
        format!("m{}", self.named)
    }

    /// The id of the member on machine `n`, as commands take it.
    pub(super) fn id(&self, n: usize) -> String {
        self.members.iter().filter(|(at, _)| *at == n).map(|(_, id)| format!("{id:x}")).collect()
    }

    /// Kills machine `n`, and removes its data directory.
    pub(super) fn wipe(&mut self, n: usize) -> Result<()> {
        self.judge.forget(n);
        self.site.kill(n)?;
        self.site.wipe(n)
    }

    /// Takes `--force-new-cluster` out of machine `n`'s unit.
    pub(super) fn unforce(&mut self, n: usize) {
        self.site.machines[n].flags.retain(|flag| flag != FORCE && !flag.starts_with(super::site::ASSUME_LOST));
    }

    /// Starts machines that may refuse or wait for ever, and checks the site; returns the machines that accept writes.
    pub(super) fn try_start(&mut self, machines: &[usize]) -> Result<Vec<usize>> {
        machines.iter().try_for_each(|n| self.site.start(*n))?;
        let deadline = Instant::now() + PATIENCE;
        for n in machines {
            self.site.serves_within(*n, deadline.saturating_duration_since(Instant::now()));
        }
        self.judge.check(&self.site)
    }

    /// Adds machine `n` under a new name, as the manual says.
    pub(super) fn grow(&mut self, via: usize, n: usize) -> Result<()> {
        self.judge.forget(n);
        self.site.machines[n].name = self.new_name();
        self.site.grow(via, n)
    }
}
