//! The procedures that begin a new cluster with the data of an old one.

use super::Slip;
use super::operator::Operator;
use super::site::FORCE;
use anyhow::{Result, ensure};
use mechi_harness::oracle;
use std::path::Path;

impl Operator {
    pub(super) fn recover(&mut self, slip: Slip) -> Result<()> {
        let old = self.shuffled(self.machines());
        let is_partial = slip == Slip::WrongMember || slip == Slip::FlagForgotten && self.rng.chance(70);
        let is_serving = self.take_down(&old, is_partial)?;
        for n in old.iter().take(if slip == Slip::StepRepeated { 2 } else { 1 }) {
            let flags = match slip {
                Slip::FlagForgotten => vec![format!("--data-dir={}", self.site.data_dir(*n).display())],
                _ => self.site.unit_flags(*n),
            };
            if self.site.mechi(&["recover", "--new-cluster", &self.site.lost_flag()], &flags).is_done {
                ensure!(!is_serving, "O1: a recovery has begun a second cluster while the first one serves");
                self.judge.announce_recovery(*n);
            }
        }
        self.go_on(&old, slip)
    }

    pub(super) fn force(&mut self, slip: Slip) -> Result<()> {
        let old = self.shuffled(self.machines());
        let is_serving = self.take_down(&old, slip == Slip::WrongMember)?;
        // With a shared unit, a second machine gets the flag too.
        let forced = &old[..old.len().min(if slip == Slip::StepRepeated { 2 } else { 1 })];
        for n in forced {
            self.unforce(*n);
            let lost = self.site.lost_flag();
            self.site.machines[*n].flags.extend([FORCE.into(), lost]);
            if !is_serving {
                self.judge.announce_recovery(*n);
            }
            let serving = self.try_start(&[*n])?;
            let is_spent = self.site.machines[*n].server.log().contains("has acted at an earlier start");
            ensure!(
                !is_serving || is_spent || !serving.contains(n),
                "O1: a member with {FORCE} serves the old cluster"
            );
            if slip != Slip::FlagLeftIn {
                self.unforce(*n);
            }
        }
        self.go_on(&old, slip)?;
        if slip == Slip::FlagLeftIn {
            let via = self.judge.check_quorum(&self.site)?[0];
            let members: Vec<usize> = self.site.members(via)?.into_iter().map(|(n, _)| n).collect();
            members.iter().try_for_each(|n| self.site.kill(*n))?;
            self.try_start(&old[..1])?;
            self.try_start(&members)?;
        }
        Ok(())
    }

    /// Kills the first machine or all; returns whether the others still serve.
    fn take_down(&mut self, machines: &[usize], is_partial: bool) -> Result<bool> {
        machines[..if is_partial { 1 } else { machines.len() }].iter().try_for_each(|n| self.site.kill(*n))?;
        Ok(is_partial && machines.len() > 2 && !self.judge.check_quorum(&self.site)?.is_empty())
    }

    /// Starts the first of the `old` members, lets the others come back, and adds two of those that have stopped.
    fn go_on(&mut self, old: &[usize], slip: Slip) -> Result<()> {
        // The old members may also come back first.
        self.try_start(if slip == Slip::NoPause && self.rng.clone().chance(50) { &old[1..] } else { &old[..1] })?;
        self.try_start(old)?;
        let via = self.judge.check_quorum(&self.site)?[0];
        let listed = self.site.members(via)?;
        let gone = old.iter().filter(|n| listed.iter().all(|(at, _)| at != *n));
        gone.take(2).try_for_each(|n| self.grow(via, *n))
    }

    pub(super) fn restore(&mut self, slip: Slip) -> Result<()> {
        let (old, backup) = (self.shuffled(self.machines()), self.site.path("backup.db"));
        let keys = self.judge.acknowledged();
        let saved = self.site.mechictl(old[0], &["snapshot", "save", &backup.display().to_string()]);
        ensure!(saved.is_done, "snapshot save fails: {}", saved.said);
        self.judge.check_quorum(&self.site)?;
        let restore = |operator: &mut Self, machines: &[usize], forgets: Option<usize>| {
            let token = operator.new_name();
            for n in machines {
                operator.wipe(*n)?;
                operator.unforce(*n);
                let members = if forgets == Some(*n) { &[] } else { &old[..] };
                if operator.site.restore(*n, &backup, members, &token).is_done {
                    operator.judge.announce(*n, keys.clone());
                }
                if slip == Slip::StepRepeated {
                    operator.site.restore(*n, &backup, members, &token);
                }
                if slip == Slip::NoPause {
                    // Each member is started before the next one is stopped.
                    operator.site.start(*n)?;
                }
            }
            anyhow::Ok(())
        };
        let is_partial = slip == Slip::WrongMember || slip == Slip::FlagForgotten && self.rng.chance(50);
        let machines = &old[..if is_partial { 1 } else { old.len() }];
        if slip != Slip::NoPause {
            self.take_down(&old, is_partial && self.rng.clone().chance(60))?;
        }
        restore(self, machines, (slip == Slip::FlagForgotten).then_some(old[0]))?;
        self.try_start(machines)?;
        if self.try_start(&old)?.is_empty() {
            old.iter().try_for_each(|n| self.site.kill(*n))?;
            restore(self, &old, None)?;
            self.try_start(&old)?;
        }
        Ok(())
    }

    /// Lets all units start etcd.
    pub(super) fn install_etcd(&mut self) {
        let etcd = oracle::etcd_3_7("etcd");
        self.site.machines.iter_mut().for_each(|machine| machine.program.clone_from(&etcd));
    }

    /// Lets all units start the program under test.
    pub(super) fn install_mechi(&mut self) {
        let program = self.site.program.clone();
        self.site.machines.iter_mut().for_each(|machine| machine.program.clone_from(&program));
    }

    pub(super) fn import(&mut self, slip: Slip) -> Result<()> {
        let old = self.shuffled(self.machines());
        let (first, source) = (old[0], self.site.path("etcd"));
        if matches!(slip, Slip::WrongMember | Slip::NoPause | Slip::FlagForgotten) && old.len() > 2 {
            // One member changes its program while the others run, and then imports its directory alone.
            self.take_down(&old, true)?;
            let etcd = std::mem::replace(&mut self.site.machines[first].program, self.site.program.clone());
            self.try_start(&[first])?;
            self.site.kill(first)?;
            self.site.copy(&self.site.data_dir(first), &source)?;
            self.import_on(first, &source, &[first], "alone")?;
            self.try_start(&[first])?;
            self.wipe(first)?;
            self.site.copy(&source, &self.site.data_dir(first))?;
            self.site.machines[first].program = etcd;
            self.site.start(first)?;
            self.site.must_serve(first)?;
        }
        let leader = self.site.leader(first)?;
        self.take_down(&old, false)?;
        self.install_mechi();
        self.site.copy(&self.site.data_dir(leader), &source)?;
        if slip == Slip::StepRepeated {
            // Each machine imports its own directory.
            for n in &old {
                let own = self.site.path(&format!("etcd-{n}"));
                self.site.copy(&self.site.data_dir(*n), &own)?;
                self.import_on(*n, &own, &old, "own")?;
            }
            let imported: Vec<usize> = old.iter().copied().filter(|n| self.site.has_data(*n)).collect();
            if !self.try_start(&imported)?.is_empty() {
                return Ok(());
            }
            self.take_down(&old, false)?;
        }
        old.iter().try_for_each(|n| self.import_on(*n, &source, &old, "all"))?;
        self.try_start(&old).map(drop)
    }

    /// Imports `source` on machine `n`, for a cluster of `members`. An import announces no loss.
    fn import_on(&mut self, n: usize, source: &Path, members: &[usize], token: &str) -> Result<()> {
        self.wipe(n)?;
        let mut flags = self.site.identity_flags(n);
        flags.push(format!("--initial-cluster={}", self.site.initial_cluster(members)));
        flags.push(format!("--initial-cluster-token={token}"));
        // The manual allows it for the directory with the newest WAL.
        flags.extend((token != "own").then(|| "--uncommitted=apply".to_owned()));
        if self.site.mechi(&["import", &source.display().to_string()], &flags).is_done {
            self.judge.announce(n, self.judge.acknowledged());
        }
        Ok(())
    }
}
