//! The repair of a member that damage keeps from starting: a donor commits a barrier, and the member replaces its disk
//! with the donor's snapshot. Any step may fail; the member then tries to start again.

use super::operator::OPERATOR;
use super::*;
use crate::machine::{SNAP_DIR, WAL_DIR};
use crate::process::say_io;
use crate::tested_core::disk::ensure_dir;
use crate::tested_core::recovery::repair::begin_wal;
use crate::tested_core::snapshot::manifest::Manifest;
use crate::tested_core::wal::WalOptions;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// A repair that is under way.
pub(crate) struct Repair {
    donor: u64,
    /// The number of the donor's process.
    life: u64,
    /// The operation that is the barrier.
    barrier: u64,
    fetch: Option<Fetch>,
    /// The machine as it will be.
    machine: Machine,
    deadline: u64,
}

impl World {
    /// Asks any other member for a barrier.
    pub(super) fn begin_repair(&mut self, member: u64) -> Result<(), String> {
        if self.options.members == 1 {
            return Ok(());
        }
        let donor = (member + self.sched.below(self.options.members - 1)) % self.options.members + 1;
        // It changes nothing, like the server's barrier, and the model knows it.
        let nothing = pb::DeleteRangeRequest { key: Bytes::from_static(b"\0barrier"), ..Default::default() };
        let barrier = self.issue(OPERATOR, donor, Ask::Write(Request::DeleteRange(nothing)));
        let (machine, deadline) = (Machine::new(self.options.disk_bytes(member)), self.now + 2 * self.timeout);
        ensure_dir(&machine.disk, SNAP_DIR).map_err(say_io("create a directory"))?;
        let life = self.nodes[&donor].life;
        self.node(member).repair = Some(Repair { donor, life, barrier, fetch: None, machine, deadline });
        self.after(self.options.latency.max, Event::Repair { member });
        Ok(())
    }

    /// Does the next step of a repair.
    pub(super) fn repair(&mut self, member: u64) -> Result<(), String> {
        let Some(mut repair) = self.node(member).repair.take() else { return Ok(()) };
        match self.step_repair(member, &mut repair)? {
            None => self.start_again(member),
            Some(false) => {
                self.node(member).repair = Some(repair);
                let delay = self.network.delay() + self.options.fsync.max;
                self.after(delay, Event::Repair { member });
            }
            Some(true) => {
                let snapshot = repair.fetch.and_then(|fetch| fetch.manifest).expect("it was fetched");
                self.install(member, repair.machine, &snapshot)?;
            }
        }
        Ok(())
    }

    /// Returns whether the snapshot is complete; `None` if the repair has failed.
    fn step_repair(&mut self, member: u64, repair: &mut Repair) -> Result<Option<bool>, String> {
        let (from, to) = (repair.donor, member);
        let is_cut = self.network.is_cut(Link { from, to }) || self.network.is_cut(Link { from: to, to: from });
        if is_cut || !self.is_alive(from, repair.life) || self.nodes[&from].stopped.is_some() {
            return Ok(None);
        }
        let barrier = match &self.ops[repair.barrier as usize - 1].outcome {
            None => return Ok(Some(false)),
            Some(Outcome::Answer { at, .. }) => *at,
            Some(_) => return Ok(None),
        };
        let is_in_time = self.now < repair.deadline;
        let donor = self.node(from).process.as_mut().expect("it is alive");
        let Some(fetch) = &mut repair.fetch else {
            repair.fetch = donor.donate(barrier)?.map(|index| Fetch::new(from, repair.life, index));
            return Ok(is_in_time.then_some(false));
        };
        fetch.next(donor, &repair.machine.disk).map_err(say_io("fetch a snapshot"))
    }

    /// Gives the member the new machine, and starts it.
    fn install(&mut self, member: u64, mut machine: Machine, snapshot: &Manifest) -> Result<(), String> {
        let (index, term) = (snapshot.index(), snapshot.term());
        self.log.event(self.now, &[36, member, index], || format!("  {member} is repaired with snapshot {index}"));
        let layout =
            WalOptions { segment_bytes: self.options.segment_bytes, reserve_segments: 1, ..Default::default() };
        begin_wal(&machine.disk, WAL_DIR, layout, snapshot).map_err(|error| format!("begin the WAL: {error}"))?;
        machine.shadow.repaired(&self.ledger.terms[..index as usize]);
        self.ledger.forget_votes(member, term);
        self.repairs += 1;
        let node = self.node(member);
        (node.machine, node.killed) = (machine, true);
        let life = node.life;
        self.after(0, Event::Start { member, life });
        Ok(())
    }
}
