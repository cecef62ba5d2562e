//! The procedures that change the members of a cluster that goes on.

use super::Slip;
use super::operator::Operator;
use super::site::FORCE;
use anyhow::{Result, ensure};

impl Operator {
    pub(super) fn add(&mut self, slip: Slip) -> Result<()> {
        let Some(&new) = self.shuffled(self.others()).first() else { return Ok(()) };
        let via = self.shuffled(self.machines())[0];
        // The wrong machine still has the data of an earlier member.
        if slip != Slip::WrongMember {
            self.wipe(new)?;
        }
        self.site.machines[new].name = self.new_name();
        if !self.site.add(via, new).is_done {
            return Ok(());
        }
        if slip == Slip::StepRepeated {
            self.site.add(via, new);
        }
        self.join(new, via, slip)
    }

    /// Starts a member that was added, first with the slip.
    fn join(&mut self, new: usize, via: usize, slip: Slip) -> Result<()> {
        let printed = self.site.machines[new].flags.clone();
        match slip {
            Slip::FlagForgotten => self.site.machines[new].flags.clear(),
            Slip::FlagLeftIn => self.site.machines[new].flags.push(FORCE.into()),
            Slip::NoPause => {
                self.site.start(new)?;
                self.site.kill(via)?;
                self.site.start(via)?;
            }
            _ => {}
        }
        let has_old_data = self.site.has_data(new) && slip != Slip::NoPause;
        let serving = self.try_start(&[new])?;
        if !serving.contains(&new) && (has_old_data || slip == Slip::FlagForgotten) {
            self.wipe(new)?;
        }
        self.site.machines[new].flags = printed;
        self.judge.check_quorum(&self.site)?;
        self.site.start(new)?;
        self.site.must_serve(new)
    }

    pub(super) fn remove(&mut self, slip: Slip) -> Result<()> {
        let mut running = self.shuffled(self.machines());
        if self.rng.chance(60) {
            let leader = self.site.leader(running[0])?;
            running.sort_by_key(|n| *n != leader);
        }
        // The member that was meant is down, and a running one is removed instead.
        if running.len() > 2 && matches!(slip, Slip::WrongMember | Slip::StepRepeated) {
            running.pop().iter().try_for_each(|down| self.site.kill(*down))?;
            self.judge.check_quorum(&self.site)?;
        }
        let targets = &running[..running.len().min(if slip == Slip::StepRepeated { 2 } else { 1 })];
        let offset = self.rng.below(running.len() as u64) as usize;
        let (site, running) = (&self.site, &running);
        let remove = |at: usize, id: String| {
            let is_done = site.mechictl(running[(at + offset) % running.len()], &["member", "remove", &id]).is_done;
            is_done.then(|| site.kill(running[at])).transpose()
        };
        // Two operators, or a script with `&`.
        std::thread::scope(|scope| {
            let ids = targets.iter().map(|n| self.id(*n)).enumerate();
            let removals: Vec<_> = ids.map(|(at, id)| scope.spawn(move || remove(at, id))).collect();
            removals.into_iter().try_for_each(|removal| removal.join().expect("no panic").map(drop))
        })?;
        if let (Slip::NoPause, [_, .., last]) = (slip, &running[..]) {
            self.site.kill(*last)?;
            self.site.start(*last)?;
        }
        self.judge.check_quorum(&self.site)?;
        if slip == Slip::FlagLeftIn {
            // The unit of the removed member is still enabled.
            self.try_start(targets)?;
        }
        Ok(())
    }

    pub(super) fn replace(&mut self, slip: Slip) -> Result<()> {
        let [lost, wrong, via, ..] = self.shuffled(self.machines())[..] else { return self.add(slip) };
        self.wipe(lost)?;
        if slip != Slip::NoPause {
            // Its unit starts it again, with the flags of its first start.
            self.try_start(&[lost])?;
            self.wipe(lost)?;
        }
        if slip == Slip::WrongMember {
            self.site.mechictl(via, &["member", "replace", &self.id(wrong)]);
        }
        self.judge.check_quorum(&self.site)?;
        let name = self.site.machines[lost].name.clone();
        let replaced = self.site.mechictl(via, &["member", "replace", &name]);
        if slip == Slip::StepRepeated {
            self.site.mechictl(via, &["member", "replace", &name]);
        }
        self.site.take_printed_flags(lost, &replaced.said);
        if replaced.is_done { self.join(lost, via, slip) } else { Ok(()) }
    }

    pub(super) fn copy(&mut self, slip: Slip) -> Result<()> {
        let running = self.shuffled(self.machines());
        let from = running[0];
        self.site.stop(from)?;
        self.site.copy_aside(from)?;
        // Without the others as witnesses, no guard can know of a copy that does not run.
        let has_witnesses = running.len() > 2;
        let to = match slip {
            // The directory is put over that of another member, or back in its place after more writes.
            Slip::WrongMember if has_witnesses => running[1],
            Slip::FlagForgotten if has_witnesses => from,
            _ => self.others().first().copied().unwrap_or(from),
        };
        if running.contains(&to) && has_witnesses || to != from && slip == Slip::NoPause {
            self.site.start(from)?;
            self.site.must_serve(from)?;
            self.judge.check_quorum(&self.site)?;
        }
        self.wipe(to)?;
        self.site.put_copy(from, to)?;
        if running.contains(&to) {
            return self.try_start(&[to]).map(drop);
        }
        // One founder cannot take the first address of another.
        self.site.move_address(to);
        let [source, target] = self.site.machines.get_disjoint_mut([from, to])?;
        (target.name, target.cluster, target.flags) =
            (source.name.clone(), source.cluster.clone(), source.flags.clone());
        self.try_start(&[to])?;
        if slip == Slip::NoPause {
            return self.wipe(to);
        }
        self.site.must_serve(to)?;
        if has_witnesses && slip != Slip::None {
            let serving = self.try_start(&[from])?;
            ensure!(!serving.contains(&from), "O1: machines {from} and {to} are the same member");
        }
        if !has_witnesses {
            self.wipe(from)?;
        }
        Ok(())
    }

    /// Starts all machines that have data, also those of removed members and of replaced clusters.
    pub(super) fn restart(&mut self, slip: Slip) -> Result<()> {
        let members = self.machines();
        for n in &members {
            if slip == Slip::None { self.site.stop(*n) } else { self.site.kill(*n) }?;
        }
        if slip == Slip::FlagForgotten {
            // All members get new addresses, and no command tells the cluster.
            members.iter().for_each(|n| self.site.move_address(*n));
            let cluster = self.site.initial_cluster(&members);
            members.iter().for_each(|n| self.site.machines[*n].cluster.clone_from(&cluster));
        }
        let all = self.shuffled((0..self.site.machines.len()).filter(|n| self.site.has_data(*n)).collect());
        if slip == Slip::WrongMember {
            self.try_start(&all[..1])?;
        }
        self.try_start(&all).map(drop)
    }
}
