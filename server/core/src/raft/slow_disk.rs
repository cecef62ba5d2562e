//! A leader whose disk is slow or hangs hands over to a faster member.
//!
//! It compares its own write of an entry with the time that a quorum of the others needs for the same entry. If all
//! disks are slow, or every quorum needs this member, no other leader would be faster, and it stays.

use super::Node;
use crate::effect::Effect;
use crate::limits::{SLOW_WRITE_MS, SLOW_WRITE_RATIO, SLOW_WRITES_MAX, SLOW_WRITES_MS};
use crate::types::{Index, MemberId, MonoMillis};

/// A leader's measurements of its writes.
#[derive(Default)]
pub(super) struct SlowDisk {
    probe: Option<Probe>,
    /// The slow writes since the last fast one: their number, and their milliseconds.
    slow: (u32, u64),
}

/// An entry that is being written here.
#[derive(Clone, Copy)]
struct Probe {
    index: Index,
    since: MonoMillis,
    /// The milliseconds until a quorum of the others had it, and one of them.
    others: Option<(u64, MemberId)>,
}

impl Node {
    /// Measures after each settle; hands over if a write hangs for an election timeout.
    pub(super) fn probe_disk(&mut self) {
        if !self.takes_proposals() {
            self.slow_disk = SlowDisk::default();
            return;
        }
        let (raft, own) = (&self.raw.raft, self.config.member);
        let last = raft.raft_log.last_index();
        if self.slow_disk.probe.is_none() && self.writes.is_open() && raft.raft_log.persisted < last {
            self.slow_disk.probe = Some(Probe { index: last, since: self.now, others: None });
        }
        let Some(mut probe) = self.slow_disk.probe else { return };
        let (index, took) = (probe.index, self.now.0 - probe.since.0);
        let has = |member: MemberId| member != own && raft.prs().get(member.0).is_some_and(|it| it.matched >= index);
        if probe.others.is_none() && self.members.conf.has_quorum(has) {
            let faster = self.members.conf.voters.iter().copied().filter(|voter| has(*voter));
            probe.others = faster.min_by_key(|voter| self.avoids_leadership(*voter)).map(|voter| (took, voter));
        }
        self.slow_disk.probe = Some(probe);
        if took > self.config.tick_ms * self.config.election_ticks as u64 && self.is_slow(probe) {
            self.hand_over(probe);
        }
    }

    /// A write has become durable; hands over after several slow ones.
    pub(super) fn judge_disk(&mut self) {
        let persisted = self.raw.raft.raft_log.persisted;
        match self.slow_disk.probe {
            Some(probe) if probe.index > persisted => {}
            Some(probe) if self.is_slow(probe) => {
                let (count, ms) = self.slow_disk.slow;
                let slow = (count + 1, ms + self.now.0 - probe.since.0);
                self.slow_disk = SlowDisk { probe: None, slow };
                if slow.0 >= SLOW_WRITES_MAX && slow.1 >= SLOW_WRITES_MS {
                    self.hand_over(probe);
                }
            }
            _ => self.slow_disk = SlowDisk::default(),
        }
    }

    fn is_slow(&self, probe: Probe) -> bool {
        let took = self.now.0 - probe.since.0;
        took >= SLOW_WRITE_MS && probe.others.is_some_and(|(others, _)| took >= others * SLOW_WRITE_RATIO)
    }

    fn hand_over(&mut self, probe: Probe) {
        self.slow_disk = SlowDisk::default();
        let Some((others_ms, to)) = probe.others.filter(|_| self.takes_proposals()) else { return };
        self.transfer(to);
        self.due.push(Effect::SlowDisk { to, own_ms: self.now.0 - probe.since.0, others_ms });
    }
}
