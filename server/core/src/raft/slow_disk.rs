//! Transfers leadership to a faster member if the leader's disk is slow or hangs.
//!
//! The leader measures one entry at a time; such a measurement is a *probe*. It compares how long its own write of the
//! entry takes with how long a quorum of the other members takes to acknowledge the entry. It hands over after several
//! slow writes in a row, or when one write hangs for an election timeout. If all disks are slow, or every quorum needs
//! this member, no other leader would be faster, so this member remains the leader.

use super::Node;
use crate::effect::Effect;
use crate::limits::{SLOW_WRITE_MS, SLOW_WRITE_RATIO, SLOW_WRITES_MAX, SLOW_WRITES_TOTAL_MS};
use crate::types::{Index, MemberId, MonoMillis};

/// A leader's measurements of its writes.
#[derive(Default)]
pub(super) struct SlowDisk {
    probe: Option<Probe>,
    /// The number of slow writes since the last fast one.
    slow_count: u32,
    /// The total duration of the slow writes since the last fast one.
    slow_total_ms: u64,
}

/// The timing of an entry that this leader is writing.
#[derive(Clone, Copy)]
struct Probe {
    index: Index,
    began_at: MonoMillis,
    /// `None` until a quorum of the other members has the entry.
    others: Option<QuorumTiming>,
}

/// How long a quorum of the other members took to acknowledge the probed entry.
#[derive(Clone, Copy)]
struct QuorumTiming {
    took_ms: u64,
    /// The voter among them that would take over.
    successor: MemberId,
}

impl Probe {
    fn elapsed_ms(&self, now: MonoMillis) -> u64 {
        now.0 - self.began_at.0
    }

    /// Whether this leader's write is slow as of `now`, both in absolute terms and compared with the other members.
    fn is_slow(&self, now: MonoMillis) -> bool {
        let Some(others) = self.others else { return false };
        let own_ms = self.elapsed_ms(now);
        let is_above_threshold = own_ms >= SLOW_WRITE_MS;
        is_above_threshold && own_ms >= others.took_ms * SLOW_WRITE_RATIO
    }
}

impl Node {
    /// Begins or updates the probe, and hands over if its write hangs. Called on every settle.
    pub(super) fn probe_disk(&mut self) {
        if !self.takes_proposals() {
            self.slow_disk = SlowDisk::default();
            return;
        }

        let last_index = self.last_index();
        let is_writing_entry = self.writes.is_open() && self.raw.raft.raft_log.persisted < last_index;
        if self.slow_disk.probe.is_none() && is_writing_entry {
            self.slow_disk.probe = Some(Probe { index: last_index, began_at: self.now, others: None });
        }
        let Some(mut probe) = self.slow_disk.probe else { return };

        if probe.others.is_none() {
            probe.others = self.time_other_members(probe);
            self.slow_disk.probe = Some(probe);
        }

        let hangs = probe.elapsed_ms(self.now) > self.config.election_timeout_ms();
        if hangs && probe.is_slow(self.now) {
            self.hand_over_to_faster(probe);
        }
    }

    /// Returns how long the other members took, if a quorum of them has the entry of `probe` by now.
    fn time_other_members(&self, probe: Probe) -> Option<QuorumTiming> {
        let is_other_with_entry = |member: MemberId| {
            let progress = self.raw.raft.prs().get(member.0);
            member != self.config.member && progress.is_some_and(|progress| progress.matched >= probe.index)
        };
        if !self.members.conf.has_quorum(is_other_with_entry) {
            return None;
        }

        // Prefer a voter that does not avoid leadership.
        let faster_voters = self.members.conf.voters.iter().copied().filter(|&voter| is_other_with_entry(voter));
        let successor = faster_voters.min_by_key(|&voter| self.avoids_leadership(voter))?;
        Some(QuorumTiming { took_ms: probe.elapsed_ms(self.now), successor })
    }

    /// Ends the probe if its entry has become durable, and hands over after several slow writes in a row.
    pub(super) fn finish_disk_probe(&mut self) {
        let persisted = self.raw.raft.raft_log.persisted;
        if self.slow_disk.probe.is_some_and(|probe| probe.index > persisted) {
            return;
        }

        let slow_probe = self.slow_disk.probe.take().filter(|probe| probe.is_slow(self.now));
        let Some(probe) = slow_probe else {
            self.slow_disk = SlowDisk::default();
            return;
        };

        self.slow_disk.slow_count += 1;
        self.slow_disk.slow_total_ms += probe.elapsed_ms(self.now);
        let has_reached_count_limit = self.slow_disk.slow_count >= SLOW_WRITES_MAX;
        let has_reached_total_time_limit = self.slow_disk.slow_total_ms >= SLOW_WRITES_TOTAL_MS;
        if has_reached_count_limit && has_reached_total_time_limit {
            self.hand_over_to_faster(probe);
        }
    }

    fn hand_over_to_faster(&mut self, probe: Probe) {
        self.slow_disk = SlowDisk::default();
        if !self.takes_proposals() {
            return;
        }
        let Some(others) = probe.others else { return };

        self.transfer(others.successor);
        let own_ms = probe.elapsed_ms(self.now);
        self.queued_effects.push(Effect::SlowDisk { to: others.successor, own_ms, others_ms: others.took_ms });
    }
}
