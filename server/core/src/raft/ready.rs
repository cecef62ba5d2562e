//! The order of effects: raft's writes, and the messages that wait for them.
//!
//! A ready's messages leave only when its own write and all earlier ones are durable, even if it has nothing to write:
//! raft-rs may put a MsgAppend into the ready whose term is not saved yet, and a member that forgets that term in a
//! crash can win it twice. Two exceptions keep the network busy during an fsync: a leader's messages in a term that is
//! already durable, and heartbeat answers and read requests while no term or vote is unsaved. raft-rs 0.7 reports an
//! entry as committed only once it is durable on this member.
//!
//! The commit of a membership change is treated like a vote: it is neither told nor applied before it is durable. A
//! removed member stops for good, and a member that forgot that commit in a crash would wait for its vote for ever.

use super::convert;
use super::log::Log;
use crate::effect::Effect;
use crate::entry::{Entry, EntryKind, HardState};
use crate::input::Ticket;
use crate::types::{Index, MemberId};
use crate::wal::record::Record;
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, StateRole};
use std::collections::VecDeque;

/// The writes that are not yet durable, oldest first.
pub(super) struct Writes {
    newest: Ticket,
    open: VecDeque<Write>,
    saved: HardState,
    /// Messages whose writes became durable since the last settle.
    released: Vec<Message>,
    /// Committed entries that have waited for these writes.
    released_entries: Vec<Entry>,
}

struct Write {
    ticket: Ticket,
    /// The newest ready of raft that is persisted once this write is durable.
    ready: u64,
    /// It holds a new term or vote, or the commit of a membership change.
    votes: bool,
    /// Messages that wait for this write.
    held: Vec<Message>,
    /// Committed entries that wait for this write: a membership change, or entries behind one.
    held_entries: Vec<Entry>,
}

/// The results of one ready beside its effects.
pub(super) struct Outcome {
    /// The committed entries, which this or a later settle has among its effects; contiguous.
    pub(super) committed: Vec<Entry>,
    /// Contexts of confirmed read rounds with their read points.
    pub(super) read_points: Vec<(Vec<u8>, Index)>,
}

impl Writes {
    /// Starts without open writes; `saved` is on disk.
    pub(super) fn new(saved: HardState) -> Self {
        Self { newest: Ticket(0), open: VecDeque::new(), saved, released: Vec::new(), released_entries: Vec::new() }
    }

    /// Whether a write is not yet durable.
    pub(super) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether a term or a vote is not yet durable.
    pub(super) fn is_vote_open(&self) -> bool {
        self.open.iter().any(|write| write.votes)
    }

    /// Makes the last write of a member that lost acknowledged entries: a commit index beyond the end of the log, which
    /// refuses every later start.
    pub(super) fn outdated(&mut self, acknowledged: Index) -> Effect {
        self.newest = Ticket(self.newest.0 + 1);
        let state = HardState { commit: acknowledged, ..self.saved };
        Effect::Persist { ticket: self.newest, records: vec![Record::HardState(state)], sync: true }
    }

    /// The writes up to `ticket` are durable; returns raft's newest ready number among them.
    pub(super) fn persisted(&mut self, ticket: Ticket) -> Option<u64> {
        let mut ready = None;
        while self.open.front().is_some_and(|write| write.ticket <= ticket) {
            let Some(write) = self.open.pop_front() else { break };
            ready = Some(write.ready);
            self.released.extend(write.held);
            self.released_entries.extend(write.held_entries);
        }
        ready
    }

    /// Moves the messages and committed entries whose writes are durable to `effects`.
    pub(super) fn release(&mut self, effects: &mut Vec<Effect>) {
        effects.extend(self.released.drain(..).map(send));
        if !self.released_entries.is_empty() {
            effects.push(Effect::Apply(std::mem::take(&mut self.released_entries)));
        }
    }

    /// Whether [`Writes::release`] would move anything.
    pub(super) fn has_released(&self) -> bool {
        !self.released.is_empty() || !self.released_entries.is_empty()
    }

    /// Turns raft's ready into effects: messages that need not wait, one write, and committed entries.
    pub(super) fn handle(&mut self, raw: &mut RawNode<Log>, effects: &mut Vec<Effect>) -> Outcome {
        let mut ready = raw.ready();
        let number = ready.number();
        // raft never receives a MsgSnapshot, so it has none to install.
        assert!(ready.snapshot().is_empty(), "raft installs a snapshot that it never received");

        let newest = convert::hard_state(&raw.raft.hard_state());
        let committed: Vec<Entry> = ready.take_committed_entries().iter().map(convert::entry).collect();
        let commits_change = committed.iter().any(|entry| entry.kind != EntryKind::Normal);
        let votes = (newest.term, newest.vote) != (self.saved.term, self.saved.vote) || commits_change;
        let moved = newest != self.saved;
        let must_sync = commits_change || ready.must_sync();
        let entries = ready.take_entries();
        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        // raft does not use the index of a heartbeat, so older members ignore it.
        for heartbeat in messages.iter_mut().filter(|message| message.get_msg_type() == MessageType::MsgHeartbeat) {
            heartbeat.index = replicated(raw);
        }
        let read_points = ready.take_read_states().into_iter().map(|state| (state.request_ctx, state.index)).collect();

        let votes_unsaved = votes || self.is_vote_open();
        let leads = raw.raft.state == StateRole::Leader;
        let waits = must_sync || self.is_open();
        let (now, later): (Vec<Message>, Vec<Message>) = if !waits {
            (messages, Vec::new())
        } else {
            messages.into_iter().partition(|message| !votes_unsaved && (leads || may_overtake(message)))
        };
        effects.extend(now.into_iter().map(send));

        raw.mut_store().append(&entries);
        if must_sync || moved {
            self.newest = Ticket(self.newest.0 + 1);
            // Every write has the newest commit index, so that a restart replays as far as it can.
            let mut records: Vec<Record> = entries.iter().map(|entry| Record::Entry(convert::entry(entry))).collect();
            records.push(Record::HardState(newest));
            self.saved = newest;
            effects.push(Effect::Persist { ticket: self.newest, records, sync: must_sync });
        }
        raw.advance_append_async(ready);
        if must_sync {
            let (ticket, held_entries) = (self.newest, Vec::new());
            self.open.push_back(Write { ticket, ready: number, votes, held: later, held_entries });
        } else if let Some(write) = self.open.back_mut() {
            write.ready = number;
            write.held.extend(later);
        } else {
            raw.on_persist_ready(number);
        }

        match self.open.iter_mut().rfind(|write| commits_change || !write.held_entries.is_empty()) {
            Some(write) => write.held_entries.extend_from_slice(&committed),
            None if committed.is_empty() => {}
            None => effects.push(Effect::Apply(committed.clone())),
        }
        Outcome { committed, read_points }
    }
}

/// The last entry that all members have, as far as this leader knows.
pub(super) fn replicated(raw: &RawNode<Log>) -> Index {
    raw.raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(0)
}

/// Whether a follower's message promises nothing that is still being written.
fn may_overtake(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
}

fn send(message: Message) -> Effect {
    let to = MemberId(message.to);
    if message.get_msg_type() == MessageType::MsgSnapshot {
        // The receiver fetches the files and starts from them; its raft never sees the message.
        let metadata = message.get_snapshot().get_metadata();
        return Effect::SendSnapshot { to, index: metadata.index, term: metadata.term };
    }
    let bytes = message.write_to_bytes().expect("a message that raft made has all required fields");
    Effect::Send { to, message: Bytes::from(bytes), urgent: is_urgent(&message) }
}

/// Whether a message must not wait behind entries: all but those that carry entries.
fn is_urgent(message: &Message) -> bool {
    !matches!(message.get_msg_type(), MessageType::MsgAppend)
}
