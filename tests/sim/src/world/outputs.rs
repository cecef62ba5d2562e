//! Checks the outputs of a process, and carries them out.
//!
//! Most checks are those of the raft checker. Three rules concern only one member, and are decided here: its reads
//! never go back in time (K3), its term never decreases (R7), and it applies only entries that its own WAL holds
//! durably (R9).

use super::World;
use super::event::Event;
use crate::clients::operation::Outcome;
use crate::hardware::network::Link;
use crate::invariants::raft::Leader;
use crate::peer_message::{PeerMessage, peek};
use crate::process::Output;
use crate::recording::event_log::Note;
use crate::tested_core::effect::{Role, RoleKind};
use crate::tested_core::types::entry::Entry;
use crate::tested_core::wal::record::Record;
use crate::violation::Checked;

/// The chance that the sender of a lost message learns of the loss.
const LOSS_NOTICED_PERCENT: u64 = 10;

impl World {
    pub(super) fn carry_out(&mut self, member: u64, output: Output) -> Checked {
        match output {
            Output::Send { to, message } => self.send_to_peer(member, to, &message)?,
            Output::Reply { op, outcome } => self.send_reply(member, op, outcome)?,
            Output::SendWatchResponse { stream, message, cost } => self.send_to_watcher(member, stream, message, cost),
            Output::OfferSnapshot { to, index, term } => {
                self.offer_snapshot(member, to, index, term);
            }
            Output::RoleChanged(role) => self.on_role_changed(member, role)?,
            Output::PersistRequested(records) => {
                self.check_persist_request(member, &records)?;
                self.inject_isolation_on_lease_expiry(member, &records);
            }
            Output::Committed(entries) => {
                self.check_committed(member, &entries)?;
                self.schedule_crash_on_change(member, &entries);
            }
            Output::Diverged(index) => return Err(format!("A6: {member} says that it differs at index {index}")),
        }
        Ok(())
    }

    fn send_to_peer(&mut self, from: u64, to: u64, message: &PeerMessage) -> Checked {
        if let PeerMessage::Raft(bytes) = message {
            let fields = peek(bytes).ok_or("a raft message that cannot be read")?;
            self.raft.check_message(from, to, fields, &self.nodes[&from].machine.wal_model.durable)?;
        }

        let delivery = self.network.send(self.now, Link { from, to });
        if let Some(trace) = &mut self.trace {
            trace.message_sent(self.now, delivery.arrivals.first().copied(), from, to, message);
        }
        if let Some(fault) = delivery.fault {
            self.faults.mark_effective(fault);
        }

        if delivery.arrivals.is_empty() && self.rngs.scheduler.chance(LOSS_NOTICED_PERCENT) {
            // `life` identifies the sender's process, so that the event is dropped if the sender restarts.
            let life = self.nodes[&from].life;
            self.schedule_after_latency(Event::Unreachable { member: from, life, to });
        }
        for arrival in delivery.arrivals {
            self.queue.push(arrival, Event::Deliver { from, to, wire: message.clone() });
        }
        Ok(())
    }

    fn send_reply(&mut self, member: u64, op: u64, outcome: Outcome) -> Checked {
        if let Outcome::Read { at: index, .. } = outcome {
            let node = self.node_mut(member);
            if index < node.read_index_max {
                return Err(format!("K3: {member} shows index {index} after {}", node.read_index_max));
            }
            node.read_index_max = index;
        }

        self.schedule_after_latency(Event::Reply { op, outcome });
        Ok(())
    }

    fn on_role_changed(&mut self, member: u64, role: Role) -> Checked {
        let details = [member, role.term, role.kind as u64];
        self.log.note(self.now, Note::RoleChanged, &details, || format!("{member} is {role:?}"));

        let previous = std::mem::replace(&mut self.node_mut(member).role, role);
        if role.term < previous.term {
            return Err(format!("R7: {member} went from term {} to {}", previous.term, role.term));
        }
        if let Some(trace) = &mut self.trace {
            trace.role_changed(self.now, member, &role);
        }
        if role.kind != RoleKind::Leader {
            return Ok(());
        }

        let node = &self.nodes[&member];
        let process = node.expect_process();
        self.raft.check_leader(&Leader {
            member,
            term: role.term,
            log: &node.machine.wal_model.requested,
            conf: process.core.configuration(),
            applied: process.state.applied_index,
        })
    }

    /// Checks the entries and the commit index that a member asks its WAL to persist.
    fn check_persist_request(&mut self, member: u64, records: &[Record]) -> Checked {
        for record in records {
            if let Record::Entry(entry) = record {
                self.raft.check_append(member, entry)?;
            }
        }
        self.node_mut(member).machine.wal_model.on_request(records);

        let node = &self.nodes[&member];
        let log = &node.machine.wal_model.requested;
        let commit = log.hard_state.commit;
        self.raft.check_pending_changes(member, log, commit)?;

        let process = node.expect_process();
        let role = process.core.role();
        let is_leader = role.kind == RoleKind::Leader && role.term == log.hard_state.term;
        let is_durable_on = |id| self.nodes.get(&id).is_some_and(|node| node.holds_durably(commit, log.term(commit)));
        let confs = [process.core.configuration(), &process.conf_at_previous_settle];
        self.raft.check_commit_index(is_leader.then_some(member), commit, is_durable_on, &confs)
    }

    /// Checks the entries that a member is about to apply.
    fn check_committed(&mut self, member: u64, entries: &[Entry]) -> Checked {
        let term = self.nodes[&member].expect_process().core.role().term;
        for entry in entries {
            let is_durable_on =
                |id| self.nodes.get(&id).is_some_and(|node| node.holds_durably(entry.index, entry.term));
            if !is_durable_on(member) {
                return Err(format!("R9: {member} applies entry {}, which is not durable there", entry.index));
            }
            self.raft.check_committed(member, term, self.now, entry, is_durable_on)?;
        }
        Ok(())
    }
}
