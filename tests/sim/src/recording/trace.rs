//! Collects the data for visualizing a run: processes, roles, faults, messages and operations of clients.

use crate::clients::operation::Operation;
use crate::peer_message::{PeerMessage, peek};
use crate::tested_core::apply::state::State;
use crate::tested_core::effect::{Role, RoleKind};

/// The data for visualizing a run. All times are in microseconds.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    pub(crate) lives: Vec<Life>,
    pub(crate) roles: Vec<RoleChange>,
    pub(crate) pauses: Vec<PauseChange>,
    pub(crate) faults: Vec<FaultSpan>,
    pub(crate) messages: Vec<Message>,
    pub(crate) fsyncs: Vec<Fsync>,
    pub(crate) disk_events: Vec<DiskEvent>,
    pub(crate) applied: Vec<Applied>,
    pub(crate) operations: Vec<Operation>,
}

/// A process, from its start to its end.
#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) member: u64,
    pub(crate) from: u64,
    pub(crate) to: Option<u64>,
    pub(crate) boot: u64,
    pub(crate) replayed: u64,
    pub(crate) end: String,
}

/// A member's role and when it began.
#[derive(Clone, Debug)]
pub(crate) struct RoleChange {
    pub(crate) at: u64,
    pub(crate) member: u64,
    pub(crate) term: u64,
    pub(crate) role: &'static str,
}

/// A fault, from its beginning to its end.
#[derive(Clone, Debug)]
pub(crate) struct FaultSpan {
    pub(crate) number: u64,
    pub(crate) kind: &'static str,
    pub(crate) victims: Vec<u64>,
    pub(crate) from: u64,
    pub(crate) to: Option<u64>,
}

/// A message between members.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) sent_at: u64,
    /// `None` if it was lost.
    pub(crate) arrives_at: Option<u64>,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) kind: &'static str,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// The beginning or the end of a pause of a process.
#[derive(Clone, Debug)]
pub(crate) struct PauseChange {
    pub(crate) at: u64,
    pub(crate) member: u64,
    pub(crate) is_paused: bool,
}

/// An fsync of a WAL, from its call to its return.
#[derive(Clone, Debug)]
pub(crate) struct Fsync {
    pub(crate) member: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// Damage to a disk, or a disk error.
#[derive(Clone, Debug)]
pub(crate) struct DiskEvent {
    pub(crate) at: u64,
    pub(crate) member: u64,
    pub(crate) text: String,
}

/// How far a member has applied the log.
#[derive(Clone, Debug)]
pub(crate) struct Applied {
    pub(crate) at: u64,
    pub(crate) member: u64,
    pub(crate) index: u64,
    pub(crate) revision: i64,
}

impl Trace {
    pub(crate) fn process_started(&mut self, at: u64, member: u64, boot: u64, replayed: u64, state: &State) {
        self.lives.push(Life { member, from: at, to: None, boot, replayed, end: String::new() });
        self.roles.push(RoleChange { at, member, term: 0, role: "starting" });
        self.applied.push(Applied { at, member, index: state.applied_index, revision: state.mvcc.revision() });
    }

    pub(crate) fn process_ended(&mut self, at: u64, member: u64, end: String) {
        if let Some(life) = self.lives.iter_mut().rev().find(|life| life.member == member) {
            life.to = Some(at);
            life.end = end;
        }
    }

    pub(crate) fn role_changed(&mut self, at: u64, member: u64, role: &Role) {
        let name = match role.kind {
            RoleKind::Leader if role.settled => "leader",
            RoleKind::Leader => "new leader",
            RoleKind::Follower if role.leader.is_some() => "follower",
            RoleKind::Follower => "without leader",
            _ => "candidate",
        };
        self.roles.push(RoleChange { at, member, term: role.term, role: name });
    }

    /// Records a fault. If it has no `victims`, the picture shows it at its `target`.
    pub(crate) fn fault_began(&mut self, at: u64, number: u64, kind: &'static str, victims: &[u64], target: u64) {
        let victims = if victims.is_empty() { vec![target] } else { victims.to_vec() };
        self.faults.push(FaultSpan { number, kind, victims, from: at, to: None });
    }

    pub(crate) fn fault_ended(&mut self, at: u64, number: u64) {
        if let Some(fault) = self.faults.iter_mut().find(|fault| fault.number == number) {
            fault.to = Some(at);
        }
    }

    pub(crate) fn message_sent(
        &mut self,
        sent_at: u64,
        arrives_at: Option<u64>,
        from: u64,
        to: u64,
        message: &PeerMessage,
    ) {
        let (kind, term, index) = match message {
            PeerMessage::Raft(bytes) => {
                let fields = peek(bytes).unwrap_or_default();
                (fields.kind_name(), fields.term, fields.index)
            }
            PeerMessage::Batch(_) => ("forwarded batch", 0, 0),
            PeerMessage::Digest { index, .. } => ("digest", 0, *index),
            PeerMessage::KeepAlive { .. } => ("keep-alive", 0, 0),
            PeerMessage::Renewed { .. } => ("renewed", 0, 0),
        };
        self.messages.push(Message { sent_at, arrives_at, from, to, kind, term, index });
    }
}
