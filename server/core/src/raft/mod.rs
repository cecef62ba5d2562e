//! Wraps raft-rs, so that none of its types leaves this folder.
//!
//! raft-rs implements the consensus algorithm. It leaves storage, time and the order of writes and messages to its
//! user, trusts the messages that it gets, and draws random numbers. `Node` fills those gaps deterministically. Its
//! methods change raft's state, and `Node::settle` then turns all that raft wants done into effects.
//!
//! Each file adds one concern to `Node`:
//!
//! | files | concern |
//! | --- | --- |
//! | `receive` | checks the messages of other members before raft sees them |
//! | `ready` | orders writes, messages and committed entries |
//! | `log`, `old_entries` | keep entries for members that lag, in memory and in the WAL |
//! | `read_index` | confirms linearizable reads |
//! | `conf_changes` | changes the membership |
//! | `elections`, `timeout`, `failover` | decide when this member campaigns |
//! | `successor`, `slow_disk` | decide when a leader hands over, and to which member |
//! | `disk_room` | delays or refuses appends that the disks cannot take |
//! | `step_out` | decides when a member that cannot keep up turns its clients away |
//! | `outdated_data` | stops a member that has lost what it acknowledged |

mod config;
mod convert;
mod log;
mod conf_changes;
mod outdated_data;
mod receive;
mod read_index;
mod ready;
mod timeout;
mod old_entries;
mod failover;
mod elections;
mod successor;
mod slow_disk;
mod disk_room;
mod step_out;

pub use config::ReplicaConfig;
pub use convert::{decode_change, encode_change};
pub(crate) use successor::BEST_SUCCESSOR;

use crate::effect::{Effect, Role};
use crate::input::Ticket;
use crate::limits::{
    COMMITTED_BYTES_PER_READY_MAX, LOG_REPLICATED_FRACTION, RAFT_INFLIGHT_MAX, RAFT_UNCOMMITTED_BYTES_MAX,
    READ_TIMEOUT_MS,
};
use crate::membership::AppliedChange;
use crate::outcome::Fatal;
use crate::types::entry::{Entry, HardState, LogTail};
use crate::types::{Index, MemberId, MonoMillis, Term};
use bytes::Bytes;
use conf_changes::Members;
use disk_room::Rooms;
use failover::Failover;
use log::Log;
use old_entries::CatchUp;
use raft::eraftpb::{self, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, SnapshotStatus, StateRole};
use read_index::Reads;
use ready::Writes;
use slow_disk::SlowDisk;
use step_out::Standing;
use successor::Successors;
use timeout::Clock;

/// One member's raft state machine, with its clock, its pending WAL writes and its reads.
pub(crate) struct Node {
    raw: RawNode<Log>,
    config: ReplicaConfig,

    clock: Clock,
    now: MonoMillis,
    /// The number of raft ticks since the start.
    ticks: u64,
    /// The number of this member's campaigns since the start. It is hashed into the election timeout, so that each
    /// campaign gets a new one.
    campaigns: u64,

    writes: Writes,
    reads: Reads,
    /// Effects that arose between two settles, such as refusals. [`Node::settle_reads`] passes them on.
    queued_effects: Vec<Effect>,

    /// The highest batch number that this process has appended or sent to a leader.
    last_batch_number_sent: u64,
    /// Whether this member has stopped taking part, because it or its leader has lost acknowledged entries.
    is_outdated: bool,

    members: Members,
    catch_up: CatchUp,
    /// The last entry that all members have, according to the leader's last heartbeat.
    replicated: Index,

    failover: Failover,
    successors: Successors,
    slow_disk: SlowDisk,

    rooms: Rooms,
    standing: Standing,
}

impl Node {
    /// Restores raft from the log. A single voter campaigns at once, since it needs no other vote.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if raft refuses the settings, or if log, hard state and applied index contradict each other.
    /// Recovery rules out such a contradiction.
    pub(crate) fn new(config: ReplicaConfig, tail: LogTail, applied: Index) -> Result<Self, Fatal> {
        let hard_state = check_tail(&tail, applied)?;
        let conf_state = convert::raft_conf_state(&config.conf);
        let entries = tail.entries.into_iter().map(convert::raft_entry).collect();
        let mark_bytes = (config.log_window_bytes / LOG_REPLICATED_FRACTION) as u64;
        let log = Log::new(tail.before, entries, convert::raft_hard_state(hard_state), conf_state, mark_bytes);

        let settings = raft_settings(&config, applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&settings, log, &logger).map_err(|error| Fatal::Bug(format!("start raft: {error}")))?;

        let read_timeout_ms = READ_TIMEOUT_MS + 2 * config.election_timeout_ms();
        let mut node = Self {
            raw,
            clock: Clock::new(config.tick_ms, config.election_ticks),
            now: MonoMillis(0),
            ticks: 0,
            campaigns: 0,
            writes: Writes::new(hard_state),
            reads: Reads::new(config.member, config.boot, read_timeout_ms),
            queued_effects: Vec::new(),
            last_batch_number_sent: 0,
            is_outdated: false,
            members: Members::new(config.conf.clone()),
            catch_up: CatchUp::default(),
            replicated: 0,
            failover: Failover::new(config.avoids_leadership),
            successors: Successors::default(),
            slow_disk: SlowDisk::default(),
            rooms: Rooms::default(),
            standing: Standing::default(),
            config,
        };

        node.shrink_log(applied);
        node.redraw_timeout();
        if node.members.conf.decides_alone(node.config.member) {
            node.campaign();
        }
        Ok(node)
    }

    /// Leadership as this member sees it.
    pub(crate) fn role(&self) -> Role {
        let raft = &self.raw.raft;
        Role {
            kind: convert::role(raft.state),
            term: raft.term,
            leader: (raft.leader_id != INVALID_ID).then_some(MemberId(raft.leader_id)),
            settled: self.is_raft_leader() && raft.commit_to_current_term(),
        }
    }

    fn is_raft_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether this member leads and takes proposals. It takes none while it transfers leadership.
    pub(crate) fn takes_proposals(&self) -> bool {
        let is_transferring = self.raw.raft.lead_transferee.is_some();
        self.is_raft_leader() && !is_transferring && !self.is_outdated
    }

    /// Whether a write is not yet durable.
    pub(crate) fn is_writing(&self) -> bool {
        self.writes.is_open()
    }

    /// The last entry that this member knows to be committed.
    pub(crate) fn commit_index(&self) -> Index {
        self.raw.raft.raft_log.committed
    }

    /// The last entry of this member's log.
    pub(crate) fn last_index(&self) -> Index {
        self.raw.raft.raft_log.last_index()
    }

    /// Whether the log has an entry that is not known to be committed.
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.commit_index() < self.last_index()
    }

    /// The bytes of the entries in memory.
    pub(crate) fn log_bytes(&self) -> usize {
        self.raw.store().bytes()
    }

    /// Advances the time without running any timer.
    pub(crate) fn set_time(&mut self, now: MonoMillis) {
        self.now = self.now.max(now);
    }

    /// Appends one entry for each of the `batches`, all in one message. Returns false, and appends none, if too many
    /// bytes are uncommitted.
    ///
    /// # Panics
    ///
    /// If [`Node::takes_proposals`] is false.
    pub(crate) fn propose(&mut self, batches: Vec<Bytes>) -> bool {
        assert!(self.takes_proposals(), "only a leader proposes");
        self.spend_room(batches.iter().map(Bytes::len).sum());

        let entries = batches.into_iter().map(|data| eraftpb::Entry { data, ..Default::default() }).collect();
        self.step_proposal(entries).is_ok()
    }

    /// Hands `entries` to raft as a proposal. `RawNode::propose` would copy their data.
    fn step_proposal(&mut self, entries: Vec<eraftpb::Entry>) -> raft::Result<()> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.member.0;
        message.set_entries(entries.into());
        self.raw.raft.step(message)
    }

    /// Sets whether the followers learn a new commit index only with the next entry, and not at once.
    pub(crate) fn defer_commit_notices(&mut self, is_deferred: bool) {
        self.raw.skip_bcast_commit(is_deferred);
    }

    /// Tells all followers the commit index, if this member leads.
    pub(crate) fn tell_commit(&mut self) {
        if self.is_raft_leader() {
            self.raw.raft.bcast_append();
        }
    }

    /// Tells one follower the commit index, if this member leads.
    pub(crate) fn tell_commit_to(&mut self, member: MemberId) {
        if self.is_raft_leader() && self.raw.raft.prs().get(member.0).is_some() {
            self.raw.raft.send_append(member.0);
        }
    }

    /// Tells raft that a message to `member` was lost.
    pub(crate) fn unreachable(&mut self, member: MemberId) {
        self.raw.report_unreachable(member.0);
        self.note_lost(member);
    }

    /// Tells raft that the writes up to `ticket` are durable.
    pub(crate) fn persisted(&mut self, ticket: Ticket) {
        if let Some(ready_number) = self.writes.persisted(ticket) {
            self.raw.on_persist_ready(ready_number);
            self.finish_disk_probe();
        }
    }

    /// Tells raft that all entries up to `index` are applied. `conf_changes` are the membership changes among them.
    pub(crate) fn applied(&mut self, index: Index, conf_changes: &[AppliedChange]) {
        // raft must learn of the changes before its applied index passes them, or it may never leave a joint
        // configuration.
        for change in conf_changes {
            self.apply_change(change);
        }
        self.advance(index);
    }

    fn advance(&mut self, applied: Index) {
        if applied > self.raw.raft.raft_log.applied {
            self.raw.advance_apply_to(applied);
            self.shrink_log(applied);
        }
    }

    /// Notes a durable snapshot that ends with this entry. raft offers it to members whose next entry is forgotten.
    pub(crate) fn snapshot_made(&mut self, index: Index, term: Term) {
        self.catch_up.snapshot_made();
        self.raw.mut_store().snapshot_made(index, term);
    }

    /// Tells raft whether member `to` has taken an offered snapshot. raft then continues with entries, or offers again.
    pub(crate) fn snapshot_sent(&mut self, to: MemberId, is_taken: bool) {
        if is_taken {
            self.forget_flags(to);
        }

        let status = if is_taken { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to.0, status);
    }

    /// Appends raft's effects to `effects`, and returns the newly committed entries.
    pub(crate) fn settle(&mut self, effects: &mut Vec<Effect>) -> Vec<Entry> {
        if self.is_outdated {
            return Vec::new();
        }

        self.writes.release(effects);
        self.request_old_entries(effects);
        if !self.raw.has_ready() {
            self.give_up_stale_change(effects);
            self.probe_disk();
            return Vec::new();
        }

        // Add this member's own information to the outgoing messages, before they are encoded.
        self.mark_avoidance();
        self.attach_flags();
        self.attach_standing();

        let first_new = effects.len();
        let outcome = self.writes.handle(&mut self.raw, effects);
        self.pin_offered_snapshots(&effects[first_new..]);
        self.request_awaited_snapshot(effects);

        self.note_committed_change(&outcome.committed);
        self.give_up_stale_change(effects);
        self.probe_disk();
        self.answer_reads(&outcome.read_states, effects);
        outcome.committed
    }

    /// Whether another settle would do something.
    pub(crate) fn is_unsettled(&self) -> bool {
        if !self.queued_effects.is_empty() {
            return true;
        }
        if self.is_outdated {
            return false;
        }
        self.raw.has_ready() || self.writes.has_released() || self.can_begin_read_round()
    }
}

fn raft_settings(config: &ReplicaConfig, applied: Index) -> Config {
    Config {
        id: config.member.0,
        election_tick: config.election_ticks,
        min_election_tick: config.election_ticks + config.campaign_delay_ticks(),
        max_election_tick: 2 * config.election_ticks + config.campaign_delay_ticks(),
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: config.append_bytes,
        max_inflight_msgs: RAFT_INFLIGHT_MAX,
        check_quorum: true,
        pre_vote: true,
        // We already batch commands into entries, and raft's own batching can exceed `max_size_per_msg`.
        batch_append: false,
        max_uncommitted_size: RAFT_UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: COMMITTED_BYTES_PER_READY_MAX,
        ..Config::default()
    }
}

/// Checks that log, hard state and applied index fit together, and returns the hard state to start with.
fn check_tail(tail: &LogTail, applied: Index) -> Result<HardState, Fatal> {
    let (before_index, before_term) = tail.before;

    let mut last_index = before_index;
    let mut last_term = before_term;
    for entry in &tail.entries {
        if entry.index != last_index + 1 || entry.term < last_term {
            return Err(Fatal::Bug(format!(
                "log: entry {} of term {} follows entry {last_index} of term {last_term}",
                entry.index, entry.term
            )));
        }
        last_index = entry.index;
        last_term = entry.term;
    }

    // raft-rs panics at each start if the applied index is above the commit index. Applied entries were committed, so
    // the commit index may be raised to the applied index.
    let mut hard_state = tail.hard_state;
    hard_state.commit = hard_state.commit.max(applied).max(before_index);
    if applied < before_index || hard_state.commit > last_index {
        return Err(Fatal::Bug(format!(
            "log {}..={last_index} with commit {} does not fit the applied index {applied}",
            before_index + 1,
            hard_state.commit
        )));
    }

    // A vote holds only for the term in which it was cast.
    if last_term > hard_state.term {
        hard_state.term = last_term;
        hard_state.vote = INVALID_ID;
    }
    Ok(hard_state)
}
