//! The events of a simulation, and the queue that orders them.

use crate::clients::operation::Outcome;
use crate::peer_message::{PeerMessage, peek};
use crate::recording::event_log::EventLog;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;

/// A future event. Its debug output is its line in the event log.
///
/// `life` identifies one process of a member, so that an event of an ended process does not reach its successor.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// The timer of a process fires.
    Tick { member: u64, life: u64 },
    /// The core processes its waiting inputs.
    Settle { member: u64, life: u64 },
    /// An fsync of the WAL returns.
    Synced { member: u64, life: u64 },
    /// The WAL tries again to append on a disk that was full.
    Room { member: u64, life: u64 },
    /// A process applies committed entries.
    Apply { member: u64, life: u64 },
    /// The watch hub does a step.
    Hub { member: u64, life: u64 },
    /// The keeper does a step.
    Keep { member: u64, life: u64 },

    /// A message arrives at a member.
    Deliver { from: u64, to: u64, wire: PeerMessage },
    /// A process learns that the connection of the peer `of` has closed.
    Reset { member: u64, life: u64, of: u64 },
    /// A process learns that its message did not reach the peer `to`.
    Unreachable { member: u64, life: u64, to: u64 },
    /// A process fetches the next file of a snapshot.
    Fetch { member: u64, life: u64 },
    /// A process learns whether the peer `to` has received the snapshot that it offered.
    Taken { member: u64, life: u64, to: u64, ok: bool },

    /// A member starts, unless it has done so since the event was scheduled.
    Start { member: u64, life: u64 },
    /// The repair of a damaged member does a step.
    Repair { member: u64 },

    /// A client sends its next request.
    Client { client: u64 },
    /// A request arrives at its member.
    Request { op: u64 },
    /// A reply arrives at its client.
    Reply { op: u64, outcome: Outcome },
    /// A client gives up, unless it has its reply.
    Timeout { op: u64 },

    /// A watcher chooses its next action.
    Watch { watcher: usize },
    /// A watcher that has lost its stream opens a new one.
    Connect { watcher: usize },
    /// A response arrives at a watcher.
    WatchMessage { watcher: usize, session: u64, message: Bytes, cost: usize },
    /// Flow control tells a member that a watcher has read its responses.
    Credit { member: u64, stream: u64, cost: usize },

    /// The next fault is drawn.
    Fault,
    /// The fault with this number ends.
    FaultEnds { fault: u64 },
    /// The operator requests a membership change.
    Operate,
    /// A process crashes between the commit of a membership change and its application.
    Trip { member: u64, life: u64 },
}

impl Event {
    /// The process that the event is meant for, as its member and life. The event is dropped if that process has ended.
    pub(super) fn required_process(&self) -> Option<(u64, u64)> {
        match *self {
            Self::Tick { member, life }
            | Self::Settle { member, life }
            | Self::Synced { member, life }
            | Self::Room { member, life }
            | Self::Apply { member, life }
            | Self::Hub { member, life }
            | Self::Keep { member, life }
            | Self::Reset { member, life, .. }
            | Self::Unreachable { member, life, .. }
            | Self::Fetch { member, life }
            | Self::Taken { member, life, .. }
            | Self::Trip { member, life } => Some((member, life)),
            _ => None,
        }
    }

    /// The member whose process handles the event. The event waits while that process is paused.
    pub(super) fn handling_member(&self) -> Option<u64> {
        match *self {
            Self::Deliver { to: member, .. } | Self::Credit { member, .. } => Some(member),
            // A crash ends a paused process, too.
            Self::Trip { .. } => None,
            _ => self.required_process().map(|(member, _)| member),
        }
    }

    /// Adds the event to the log, with a code and two details for the hash.
    pub(super) fn record(&self, now: u64, log: &mut EventLog) {
        let (code, details) = match *self {
            Self::Tick { member, life } => (1, [member, life]),
            Self::Deliver { from, to, ref wire } => match wire {
                PeerMessage::Raft(bytes) | PeerMessage::Batch(bytes) => (2, [from << 8 | to, bytes.len() as u64]),
                _ => (3, [from << 8 | to, 0]),
            },
            Self::Settle { member, life } => (4, [member, life]),
            Self::Synced { member, life } => (5, [member, life]),
            Self::Apply { member, life } => (6, [member, life]),
            Self::Hub { member, life } => (7, [member, life]),
            Self::Keep { member, life } => (8, [member, life]),
            Self::Reset { member, of, .. } => (9, [member, of]),
            Self::Unreachable { member, to, .. } => (10, [member, to]),
            Self::Taken { member, to, ok, .. } => (11, [member << 8 | to, u64::from(ok)]),
            Self::Start { member, life } => (12, [member, life]),
            Self::Fetch { member, life } => (13, [member, life]),
            Self::Client { client } => (14, [client, 0]),
            Self::Request { op } => (15, [op, 0]),
            Self::Reply { op, ref outcome } => (16, [op, u64::from(outcome.is_ok())]),
            Self::Timeout { op } => (17, [op, 0]),
            Self::Watch { watcher } => (18, [watcher as u64, 0]),
            Self::WatchMessage { watcher, session, ref message, .. } => {
                (19, [session << 8 | watcher as u64, message.len() as u64])
            }
            Self::Credit { member, stream, .. } => (20, [member, stream]),
            Self::Fault => (21, [0, 0]),
            Self::FaultEnds { fault } => (22, [fault, 0]),
            Self::Connect { watcher } => (23, [watcher as u64, 0]),
            Self::Operate => (24, [0, 0]),
            Self::Trip { member, life } => (25, [member, life]),
            Self::Room { member, life } => (26, [member, life]),
            Self::Repair { member } => (27, [member, 0]),
        };
        log.record(now, code, &details, || self.to_string());
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deliver { from, to, wire: PeerMessage::Raft(bytes) } => {
                write!(f, "{from} -> {to}: raft {:?}", peek(bytes).unwrap_or_default())
            }
            Self::Deliver { from, to, wire } => write!(f, "{from} -> {to}: {wire:?}"),
            Self::WatchMessage { watcher, message, .. } => write!(f, "watcher {watcher}: {} bytes", message.len()),
            other => write!(f, "{other:?}"),
        }
    }
}

/// The future events, by time. Simultaneous events keep the order in which they were scheduled.
#[derive(Default)]
pub(super) struct EventQueue {
    events: BTreeMap<Due, Box<Event>>,
    sequence: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: u64,
    sequence: u64,
}

impl EventQueue {
    pub(super) fn push(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.insert(Due { at, sequence: self.sequence }, Box::new(event));
    }

    /// Takes the next event with its time, unless it is due after `deadline`.
    pub(super) fn pop_until(&mut self, deadline: u64) -> Option<(u64, Event)> {
        let next = self.events.first_entry().filter(|next| next.key().at <= deadline)?;
        let (due, event) = next.remove_entry();
        Some((due.at, *event))
    }

    /// Removes the messages of a member that are still in flight.
    pub(super) fn drop_messages_from(&mut self, member: u64) {
        self.events.retain(|_, event| !matches!(**event, Event::Deliver { from, .. } if from == member));
    }
}
