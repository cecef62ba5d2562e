//! Orders raft's writes, messages and committed entries, so that no message promises what a crash could undo.
//!
//! raft-rs hands out its work in a *ready*: entries and a hard state to write, messages to send, and entries to apply.
//! Writes are asynchronous, so several can be *open*, that is, not yet durable.
//!
//! A ready's messages are sent only once its own write, if any, and all earlier writes are durable. This is needed
//! because raft-rs may put an append into a ready whose term is not saved yet, and a member that forgets the term in a
//! crash could be elected for it a second time. Once the current term and vote are durable, two exceptions keep the
//! network busy during an fsync:
//!
//! - A leader's messages leave at once. This is safe because raft-rs 0.7 reports an entry as committed only once it is
//!   durable on this member.
//! - Heartbeat responses and read requests leave at once, since they promise no entry.
//!
//! The commit of a membership change is treated like a vote: it is neither sent nor applied before it is durable. A
//! removed member stops for good, so if another member forgot the removal's commit in a crash, it could wait for ever
//! for the removed member's vote.

use super::convert;
use super::log::Log;
use crate::effect::Effect;
use crate::input::Ticket;
use crate::types::entry::{Entry, EntryKind, HardState};
use crate::types::{Index, MemberId};
use crate::wal::record::Record;
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{self, Message, MessageType};
use raft::{RawNode, ReadState, Ready, StateRole};
use std::collections::VecDeque;

/// The open writes, and the messages and entries that wait for them.
pub(super) struct Writes {
    /// The ticket of the newest write.
    last_ticket: Ticket,
    /// The hard state in the newest write.
    last_hard_state: HardState,
    /// The writes that wait for their fsync, oldest first.
    open: VecDeque<Write>,

    /// Messages whose writes have become durable since the last settle.
    released_messages: Vec<Message>,
    /// Committed entries whose writes have become durable since the last settle.
    released_entries: Vec<Entry>,
}

struct Write {
    ticket: Ticket,
    /// The number of the newest ready that is persisted once this write is durable.
    ready_number: u64,
    /// Whether it holds a new term or vote, or the commit of a membership change.
    has_vote: bool,
    /// Messages that wait for this write.
    held_messages: Vec<Message>,
    /// Committed entries that wait for this write: a membership change, or the entries after one.
    held_entries: Vec<Entry>,
}

/// The results of one ready beside its effects.
pub(super) struct Outcome {
    /// The newly committed entries, without a gap. They are passed to apply in this settle or a later one.
    pub(super) committed: Vec<Entry>,
    /// The confirmed rounds of reads.
    pub(super) read_states: Vec<ReadState>,
}

impl Writes {
    /// Starts without open writes; `saved` is on disk.
    pub(super) fn new(saved: HardState) -> Self {
        Self {
            last_ticket: Ticket(0),
            last_hard_state: saved,
            open: VecDeque::new(),
            released_messages: Vec::new(),
            released_entries: Vec::new(),
        }
    }

    /// Whether a write is not yet durable.
    pub(super) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Turns raft's next ready into effects: the messages that need not wait, at most one write, and committed entries.
    pub(super) fn handle(&mut self, raw: &mut RawNode<Log>, effects: &mut Vec<Effect>) -> Outcome {
        let mut ready = raw.ready();
        let ready_number = ready.number();
        // raft never receives a MsgSnapshot, so it has none to install.
        assert!(ready.snapshot().is_empty(), "raft installs a snapshot that it never received");

        let hard_state = convert::hard_state(&raw.raft.hard_state());
        let committed: Vec<Entry> = ready.take_committed_entries().iter().map(convert::entry).collect();
        let commits_change = committed.iter().any(|entry| entry.kind != EntryKind::Normal);
        let has_vote = commits_change || self.is_new_vote(hard_state);
        let must_sync = commits_change || ready.must_sync();

        // Send the messages that need not wait, and hold the others.
        let mut held_messages = Vec::new();
        let must_wait = must_sync || self.is_open();
        let is_vote_unsaved = has_vote || self.open.iter().any(|write| write.has_vote);
        let leads = raw.raft.state == StateRole::Leader;
        for message in take_messages(&mut ready, raw) {
            let may_overtake = !is_vote_unsaved && (leads || promises_no_entry(&message));
            if must_wait && !may_overtake {
                held_messages.push(message);
            } else {
                effects.push(send(message));
            }
        }

        // Write the entries and the hard state.
        let entries = ready.take_entries();
        raw.mut_store().append(&entries);
        if must_sync || hard_state != self.last_hard_state {
            self.last_hard_state = hard_state;
            let ticket = self.next_ticket();
            effects.push(Effect::Persist { ticket, records: to_records(&entries, hard_state), sync: must_sync });
        }

        let read_states = ready.take_read_states();
        raw.advance_append_async(ready);

        // A ready without an fsync of its own is persisted together with the newest open write, or else at once.
        if must_sync {
            let ticket = self.last_ticket;
            self.open.push_back(Write { ticket, ready_number, has_vote, held_messages, held_entries: Vec::new() });
        } else if let Some(write) = self.open.back_mut() {
            write.ready_number = ready_number;
            write.held_messages.extend(held_messages);
        } else {
            debug_assert!(held_messages.is_empty(), "a message is held only for an open write");
            raw.on_persist_ready(ready_number);
        }

        self.apply_or_hold(&committed, commits_change, effects);
        Outcome { committed, read_states }
    }

    /// Whether `hard_state` has another term or vote than the newest write.
    fn is_new_vote(&self, hard_state: HardState) -> bool {
        hard_state.term != self.last_hard_state.term || hard_state.vote != self.last_hard_state.vote
    }

    /// Passes the `committed` entries to apply, unless they wait for the durable commit of a membership change.
    fn apply_or_hold(&mut self, committed: &[Entry], commits_change: bool, effects: &mut Vec<Effect>) {
        // A membership change waits for the write that records its commit. Entries are applied in order, so all later
        // entries must wait for that write, too.
        let awaited_write = if commits_change {
            self.open.back_mut()
        } else {
            self.open.iter_mut().rfind(|write| !write.held_entries.is_empty())
        };

        if let Some(write) = awaited_write {
            write.held_entries.extend_from_slice(committed);
        } else if !committed.is_empty() {
            effects.push(Effect::Apply(committed.to_vec()));
        }
    }

    /// Closes the writes up to `ticket`, which are durable. Returns the number of the newest ready among them.
    pub(super) fn persisted(&mut self, ticket: Ticket) -> Option<u64> {
        let durable_count = self.open.partition_point(|write| write.ticket <= ticket);

        let mut ready_number = None;
        for write in self.open.drain(..durable_count) {
            ready_number = Some(write.ready_number);
            self.released_messages.extend(write.held_messages);
            self.released_entries.extend(write.held_entries);
        }
        ready_number
    }

    /// Moves the messages and committed entries whose writes are durable to `effects`.
    pub(super) fn release(&mut self, effects: &mut Vec<Effect>) {
        effects.extend(self.released_messages.drain(..).map(send));
        if !self.released_entries.is_empty() {
            effects.push(Effect::Apply(std::mem::take(&mut self.released_entries)));
        }
    }

    /// Whether [`Writes::release`] would move anything.
    pub(super) fn has_released(&self) -> bool {
        !self.released_messages.is_empty() || !self.released_entries.is_empty()
    }

    /// Returns the last write of a member that has lost the entry at `lost_index`. It sets the commit index beyond the
    /// end of the log, so that every later start is refused.
    pub(super) fn mark_outdated(&mut self, lost_index: Index) -> Effect {
        let hard_state = HardState { commit: lost_index, ..self.last_hard_state };
        Effect::Persist { ticket: self.next_ticket(), records: vec![Record::HardState(hard_state)], sync: true }
    }

    fn next_ticket(&mut self) -> Ticket {
        self.last_ticket = Ticket(self.last_ticket.0 + 1);
        self.last_ticket
    }
}

/// Takes all messages out of `ready`, and adds to each heartbeat the last entry that all members have.
fn take_messages(ready: &mut Ready, raw: &RawNode<Log>) -> Vec<Message> {
    let mut messages = ready.take_messages();
    messages.extend(ready.take_persisted_messages());

    // raft does not use a heartbeat's `index` field, so it is free for this purpose.
    for message in &mut messages {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.index = replicated(raw);
        }
    }
    messages
}

/// The records of one write. Each write ends with the newest hard state, so that a restart replays as far as it can.
fn to_records(entries: &[eraftpb::Entry], newest: HardState) -> Vec<Record> {
    let mut records: Vec<Record> = entries.iter().map(|entry| Record::Entry(convert::entry(entry))).collect();
    records.push(Record::HardState(newest));
    records
}

/// The last entry that all members have, as far as this leader knows.
pub(super) fn replicated(raw: &RawNode<Log>) -> Index {
    raw.raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(0)
}

/// Whether a follower's message says nothing about the entries in its log.
fn promises_no_entry(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
}

/// The effect that sends `message`.
fn send(message: Message) -> Effect {
    let to = MemberId(message.to);
    if message.get_msg_type() == MessageType::MsgSnapshot {
        // The receiver fetches the files and starts from them; its raft never sees the message.
        let metadata = message.get_snapshot().get_metadata();
        return Effect::SendSnapshot { to, index: metadata.index, term: metadata.term };
    }

    // Appends can be large, and no other message should wait behind them.
    let urgent = message.get_msg_type() != MessageType::MsgAppend;
    let bytes = message.write_to_bytes().expect("a message that raft made has all required fields");
    Effect::Send { to, message: Bytes::from(bytes), urgent }
}
