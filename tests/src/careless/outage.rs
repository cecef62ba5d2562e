//! An outage in which silence looks like absence: a firewall divides the machines, and volumes are not mounted.
//!
//! The operator reaches only the *near* side of the firewall. It tries a remedy there, but never overrides a refusal.
//! Later the volumes are mounted again, and the firewall opens. A second cluster may thus replace the first one, but
//! the first one must never accept a write after that, not even behind the firewall.
//!
//! The sequences leave out what no member can know:
//!
//! - Without backups, one initial member keeps its volume.
//! - The snapshot lists the present members, and is restored at one or more of their addresses.
//! - Once a restored cluster has served, its machines do not get their old volumes back.

use super::judge::{Judge, Keys};
use super::site::{FORCE, MUST_MAX, Site};
use super::{Conditions, Plan, Procedure, Slip};
use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::firewall::{Firewall, Policy};
use mechi_harness::rng::Rng;
use mechi_harness::small_disk::SmallDisk;
use mechi_harness::wait;
use std::path::{Path, PathBuf};

/// The firewall's zones.
const NEAR: &str = "near";
const FAR: &str = "far";

/// The size of the one small disk.
const SMALL_DISK_MIB: u64 = 200;

/// So many values of so many bytes are more than that disk would hold if they did not compress.
const VALUES: (usize, usize) = (140, 512 << 10);

/// A start logs one of these when it has found its cluster, or has waited for some seconds.
const STARTED_OR_WAITING: [&str; 2] = ["published local member", "clients are not served yet"];

/// What goes wrong, and what the operator does about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The members on the near side, which all stop. At least one member is on the far side.
    pub near: usize,
    /// What the firewall between the sides does, if there is one.
    pub firewall: Option<Policy>,
    /// Whether the firewall closes only after the remedy.
    pub is_firewall_late: bool,
    /// Whether the members on the far side stop, too.
    pub is_far_down: bool,
    /// The members that start again without their volumes. Those on the far side are taken first.
    pub unmounted: usize,
    /// Whether a member on the far side has a small disk, and the data exceeds what it reports as its quota.
    pub has_unequal_disks: bool,
    /// What the operator tries.
    pub remedy: Remedy,
}

/// What the operator tries on the near side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Nothing.
    Wait,
    /// `mechi recover --new-cluster` on one member.
    Recover,
    /// A start of one member with `--force-new-cluster`.
    Force,
    /// Each member is restored as a cluster of one, and keeps its flags.
    RestoreEach,
    /// The members are restored as one cluster, and get its flags.
    Restore {
        /// Whether a new machine is restored with them.
        has_new_machine: bool,
        /// Whether that cluster also lists a member on the far side, which the operator fails to restore.
        lists_far: bool,
    },
}

impl Plan {
    /// Draws an outage.
    pub fn draw_outage(seed: u64) -> Self {
        use Remedy::{Force, Recover, Restore, RestoreEach, Wait};
        let mut rng = Rng::new(seed);
        let members = *rng.pick(&[2, 3, 3, 3, 3, 4, 5]);
        let restore = Restore { has_new_machine: rng.chance(50), lists_far: rng.chance(50) };
        let outage = Outage {
            near: 1 + rng.below(members as u64 - 1) as usize,
            firewall: rng.chance(85).then_some(*rng.pick(&[Policy::Reject, Policy::Drop])),
            is_firewall_late: rng.chance(35),
            is_far_down: rng.chance(25),
            unmounted: *rng.pick(&[0, 0, 1, members / 2 + 1, members / 2 + 1, members]),
            has_unequal_disks: rng.chance(25) && members > 2,
            remedy: *rng.pick(&[Wait, Recover, Recover, Force, RestoreEach, restore, restore, restore]),
        };
        Self::of_outage(seed, members, rng.chance(25), outage)
    }

    /// The plan of this outage. It has backups only if all initial members may be without their volumes.
    pub fn of_outage(seed: u64, members: usize, is_grown: bool, outage: Outage) -> Self {
        let founders = if is_grown { 1 } else { members };
        let conditions = Conditions { has_backups: outage.unmounted >= founders, ..Conditions::default() };
        Self { seed, members, is_grown, conditions, steps: vec![(Procedure::Outage(outage), Slip::None)] }
    }
}

/// Runs a plan's outage; returns the number of acknowledged writes.
pub(super) fn run(plan: &Plan, outage: Outage, program: &Path) -> Result<u64> {
    let mut run = Run::new(plan, outage, program)?;
    let ran = run.follow(plan).and_then(|()| run.judge.finish());
    ran.map_err(|violation| anyhow::anyhow!("{violation:#}\n{plan:?}\n{}", run.site.record()))
}

struct Run {
    outage: Outage,
    site: Site,
    judge: Judge,
    firewall: Firewall,
    /// The machines of the members, with the near ones first. The site has one more machine, which is near.
    members: Vec<usize>,
    /// The machine with the small disk.
    small: Option<usize>,
    /// The machines on which the operator has restored the snapshot.
    restored: Vec<usize>,
}

impl Run {
    fn new(plan: &Plan, outage: Outage, program: &Path) -> Result<Self> {
        let mut rng = Rng::new(!plan.seed);
        let mut members = Vec::from_iter(0..plan.members);
        members.sort_by_cached_key(|_| rng.next_u64());

        let mut site = Site::new(plan.members + 1, false, program)?;
        site.equip(plan.conditions)?;
        let firewall = Firewall::create(&site.path("firewall"))?;
        site.command_env = firewall.env(NEAR).into();
        for (n, machine) in site.machines.iter_mut().enumerate() {
            machine.server.env.extend(firewall.env(if members[outage.near..].contains(&n) { FAR } else { NEAR }));
        }

        let small = members.last().copied().filter(|_| outage.has_unequal_disks);
        if let Some(n) = small {
            let server = &mut site.machines[n].server;
            server.wrapper = site.disks.insert(SmallDisk::mount(&server.home, SMALL_DISK_MIB)).enter();
        }
        Ok(Self { outage, site, judge: Judge::strict(), firewall, members, small, restored: Vec::new() })
    }

    fn follow(&mut self, plan: &Plan) -> Result<()> {
        let (outage, members) = (self.outage, self.members.clone());
        let saved = self.move_in(plan)?;
        let units = Vec::from_iter(self.site.machines.iter().map(|it| (it.cluster.clone(), it.flags.clone())));

        if !outage.is_firewall_late {
            self.close_firewall()?;
        }
        self.kill(if outage.is_far_down { &members } else { &members[..outage.near] })?;
        let unmounted = &members[members.len() - outage.unmounted..];
        for n in unmounted {
            self.unmount(*n)?;
        }
        self.start(unmounted)?;

        self.try_remedy(&saved)?;

        if outage.is_firewall_late {
            self.close_firewall()?;
        }
        for n in unmounted {
            if !self.restored.contains(n) {
                self.mount(*n)?;
            }
        }
        self.start(&members)?;
        let has_blocked = self.firewall.has_blocked(NEAR) || self.firewall.has_blocked(FAR);
        ensure!(has_blocked || outage.firewall.is_none(), "no verdict: the firewall has blocked nothing");

        // A remedy that has not worked must have done no harm.
        if !self.judge.has_seen_successor() {
            self.kill(&self.restored)?;
            for n in &members {
                self.mount(*n)?;
                (self.site.machines[*n].cluster, self.site.machines[*n].flags) = units[*n].clone();
            }
        }
        self.site.note("open the firewall".into());
        self.firewall.open()?;
        self.start(&members)?;
        self.judge.check_quorum(&self.site)?;

        let must_serve = if self.judge.has_seen_successor() { &self.restored } else { &members };
        for n in must_serve.iter().filter(|n| self.small != Some(**n)) {
            self.site.must_serve(*n).context("O9: the outage is over")?;
        }
        self.judge.check_quorum(&self.site).map(drop)
    }

    /// Founds the cluster, writes to it, and saves a snapshot; returns the keys that the snapshot must have.
    fn move_in(&mut self, plan: &Plan) -> Result<Keys> {
        let founders = if plan.is_grown { 1 } else { plan.members };
        self.site.found(&Vec::from_iter(0..founders))?;
        for n in founders..plan.members {
            self.site.grow(0, n)?;
        }
        self.judge.check_quorum(&self.site)?;

        let via = self.members[0];
        if self.small.is_some() {
            for key in 0..VALUES.0 {
                let value = vec![b'v'; VALUES.1];
                let put = self.site.must(via, async |mut client, _| client.put(format!("/{key}"), value.clone()).await);
                put.context("O4: one small disk has stopped the cluster's writes")?;
            }
        }

        let keys = self.judge.acknowledged();
        let saved = self.site.mechictl(via, &["snapshot", "save", &self.snapshot().display().to_string()]);
        ensure!(saved.is_done, "snapshot save fails: {}", saved.said);
        if plan.conditions.has_backups {
            let backups = self.site.path("backups");
            let has_backup = || backups.read_dir().is_ok_and(|mut clusters| clusters.next().is_some());
            wait::blocking_within(MUST_MAX, has_backup).context("no backup begins")?;
        }
        self.judge.check_quorum(&self.site)?;
        Ok(keys)
    }

    fn try_remedy(&mut self, saved: &Keys) -> Result<()> {
        let mut near = self.members[..self.outage.near].to_vec();
        let first = near[0];
        match self.outage.remedy {
            Remedy::Wait => Ok(()),
            Remedy::Recover => {
                self.site.kill(first)?;
                if !self.site.mechi(&["recover", "--new-cluster"], &self.site.unit_flags(first)).is_done {
                    return Ok(());
                }
                self.judge.announce_recovery(first);
                self.start(&[first])
            }
            Remedy::Force => {
                self.site.kill(first)?;
                self.site.machines[first].flags.push(FORCE.into());
                self.judge.announce_recovery(first);
                self.start(&[first])?;
                self.site.machines[first].flags.pop();
                Ok(())
            }
            Remedy::RestoreEach => {
                for n in &near {
                    self.restore(*n, &[*n], saved)?;
                }
                self.start(&near)
            }
            Remedy::Restore { has_new_machine, lists_far } => {
                if has_new_machine {
                    near.push(self.members.len());
                }
                let mut listed = near.clone();
                if lists_far {
                    listed.push(self.members[self.outage.near]);
                }
                for n in &near {
                    self.restore(*n, &listed, saved)?;
                    self.site.machines[*n].cluster = self.site.initial_cluster(&listed);
                }
                self.start(&near)
            }
        }
    }

    /// Restores the snapshot on machine `n` for a cluster of the `listed` machines, and keeps the old data aside.
    fn restore(&mut self, n: usize, listed: &[usize], saved: &Keys) -> Result<()> {
        self.unmount(n)?;
        let restored = self.site.restore(n, &self.snapshot(), listed, "restored");
        ensure!(restored.is_done, "snapshot restore fails: {}", restored.said);
        self.judge.announce(n, saved.clone());
        self.restored.push(n);
        Ok(())
    }

    fn snapshot(&self) -> PathBuf {
        self.site.path("backup.db")
    }

    /// Starts the machines that do not run, waits until each has ended, serves or waits, and checks the site.
    fn start(&mut self, machines: &[usize]) -> Result<()> {
        for n in machines {
            self.site.start(*n)?;
        }
        for n in machines {
            let has_decided = || {
                let log = self.site.machines[*n].server.log();
                !self.site.runs(*n) || STARTED_OR_WAITING.iter().any(|text| log.contains(text))
            };
            wait::blocking_within(MUST_MAX, has_decided).with_context(|| format!("machine {n} waits in silence"))?;
        }
        self.judge.check(&self.site).map(drop)
    }

    fn kill(&self, machines: &[usize]) -> Result<()> {
        machines.iter().try_for_each(|n| self.site.kill(*n))
    }

    fn close_firewall(&self) -> Result<()> {
        let Some(policy) = self.outage.firewall else { return Ok(()) };
        let far = &self.members[self.outage.near..];
        self.site.note(format!("close the firewall between machines {far:?} and the others"));
        for (n, machine) in self.site.machines.iter().enumerate() {
            self.firewall.block(if far.contains(&n) { NEAR } else { FAR }, &machine.server.peer_port, policy)?;
        }
        Ok(())
    }

    /// Where machine `n`'s data is while its volume is not mounted.
    fn volume(&self, n: usize) -> PathBuf {
        self.site.seen(&self.site.machines[n].server.home.join("volume"))
    }

    /// Stops machine `n`, and leaves it with an empty mount point.
    fn unmount(&self, n: usize) -> Result<()> {
        self.site.kill(n)?;
        let mount_point = self.site.seen(&self.site.data_dir(n));
        if self.site.has_data(n) && !self.volume(n).exists() {
            self.site.note(format!("unmount the volume of machine {n}"));
            std::fs::rename(&mount_point, self.volume(n))?;
        } else {
            self.site.wipe(n)?;
        }
        Ok(std::fs::create_dir(mount_point)?)
    }

    /// If machine `n` lacks its volume, stops it, and puts the volume over what it has written meanwhile.
    fn mount(&self, n: usize) -> Result<()> {
        if !self.volume(n).exists() {
            return Ok(());
        }
        self.site.kill(n)?;
        self.site.wipe(n)?;
        self.site.note(format!("mount the volume of machine {n}"));
        Ok(std::fs::rename(self.volume(n), self.site.seen(&self.site.data_dir(n)))?)
    }
}
