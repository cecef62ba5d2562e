//! Decides whether a member that avoids leadership hands it over (V9): it never leads for more than five election
//! timeouts while another voter could.
//!
//! If it has led for a while before, its attempts may have failed, and it pauses after each. The pauses double up to a
//! bound, so the last one is about as long as all the time before it. The rule adds that pause to its limit.

use super::World;
use super::node::Node;
use crate::process::Process;
use crate::tested_core::limits::HANDOVER_PAUSE_TIMEOUTS_MAX;
use crate::tested_core::types::Index;
use crate::violation::Checked;

/// The avoiding member must hand over within this many election timeouts.
pub(crate) const HANDOVER_ELECTION_TIMEOUTS: u64 = 5;

/// The state of the avoiding member at the last check.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    at: u64,
    /// The avoiding member's last log index. A voter that has reached it by the next check is a possible successor.
    last_index: Index,
    /// The start of the period during which the member has led even though a successor was available.
    could_hand_over_since: Option<u64>,
    /// The first of the consecutive checks at which the member has led.
    leads_since: Option<u64>,
}

impl World {
    /// Checks the avoiding member, at most twice in an election timeout.
    pub(super) fn check_leader_avoidance(&mut self) -> Checked {
        let Some(avoider) = self.options.avoider else { return Ok(()) };
        let election_timeout = self.options.election_us();
        let previous = self.avoidance;
        if self.now < previous.at + election_timeout / 2 {
            return Ok(());
        }

        let leads = self.leader() == Some(avoider);
        let leads_since = leads.then_some(previous.leads_since.unwrap_or(self.now));
        let could_hand_over = leads
            && is_healthy(&self.nodes[&avoider])
            && self.network.is_healthy()
            && self.does_quorum_hold(previous.last_index)
            && self.has_successor(avoider, previous.last_index);
        let could_hand_over_since = could_hand_over.then_some(previous.could_hand_over_since.unwrap_or(self.now));
        let last_index = self.nodes[&avoider].process.as_ref().map_or(0, Process::last_index);
        self.avoidance = Observation { at: self.now, last_index, could_hand_over_since, leads_since };

        let (Some(since), Some(leads_since)) = (could_hand_over_since, leads_since) else { return Ok(()) };
        let pause = (since - leads_since).min(HANDOVER_PAUSE_TIMEOUTS_MAX * election_timeout);
        if self.now - since > pause + HANDOVER_ELECTION_TIMEOUTS * election_timeout {
            let since_ms = since / 1_000;
            return Err(format!("V9: {avoider} avoids leadership, and has led beside a successor since {since_ms} ms"));
        }
        Ok(())
    }

    /// Whether a quorum holds the entries up to `index`. A leader hands over only once it can commit. In a joint
    /// configuration, that may need a member which is still waiting for a snapshot.
    fn does_quorum_hold(&self, index: Index) -> bool {
        let last_index_of = |member: u64| self.nodes[&member].machine.wal_model.durable.last_index();
        self.raft.configuration().has_quorum(|voter| last_index_of(voter.0) >= index)
    }

    /// Whether another voter is healthy, has room on its disk, and holds the entries up to `index`.
    fn has_successor(&self, avoider: u64, index: Index) -> bool {
        let other_voters = self.raft.configuration().voters.iter().filter(|voter| voter.0 != avoider);
        let mut nodes = other_voters.map(|voter| &self.nodes[&voter.0]);
        let has_room = |node: &Node| node.process.as_ref().is_some_and(|process| !process.is_short_of_space());
        nodes.any(|node| is_healthy(node) && has_room(node) && node.machine.wal_model.durable.last_index() >= index)
    }
}

fn is_healthy(node: &Node) -> bool {
    node.is_responsive() && node.fsync_delays.is_empty()
}
