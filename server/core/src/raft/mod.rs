//! raft-rs, wrapped: none of its types leaves this folder.
mod config;
mod convert;
mod log;
mod members;
mod memory;
mod reads;
mod ready;
mod timeout;
mod pins;
mod failover;
mod successor;
mod slow_disk;
mod throttle;

pub use config::ReplicaConfig;
pub use convert::{decode_change, encode_change};

use crate::conf::AppliedChange;
use crate::effect::{Answer, Effect, Role};
use crate::entry::LogTail;
use crate::entry::{Entry, HardState};
use crate::input::{Ticket, Token};
use crate::limits::{
    COMMITTED_BYTES_PER_READY_MAX, LOG_MEMORY_BYTES_MAX, LOG_MEMORY_PINNED_BYTES_MAX, LOG_REPLICATED_FRACTION,
    PEER_MESSAGE_BYTES_MAX, RAFT_INFLIGHT_MAX, RAFT_MESSAGE_BYTES_MAX, RAFT_NUMBER_MAX, RAFT_UNCOMMITTED_BYTES_MAX,
    READ_TIMEOUT_MS,
};
use crate::outcome::{Error, Fatal};
use crate::types::{Index, MemberId, MonoMillis, Term};
use bytes::Bytes;
use failover::Failover;
use log::Log;
use members::Members;
use pins::Pins;
use protobuf::Message as _;
use raft::eraftpb::{self, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, SnapshotStatus, StateRole};
use reads::Reads;
use ready::Writes;
use slow_disk::SlowDisk;
use successor::Successors;
use throttle::Throttle;
use timeout::Clock;

/// One member's raft state machine, with its clock, its open writes and its reads.
pub(crate) struct Node {
    raw: RawNode<Log>,
    config: ReplicaConfig,
    clock: Clock,
    now: MonoMillis,
    ticks: u64,
    campaigns: u64,
    writes: Writes,
    reads: Reads,
    /// The first effects of the next settle: refusals, and the last write of an outdated member.
    due: Vec<Effect>,
    /// The highest number of a batch of this boot that was appended or sent to a leader.
    last_number_sent: u64,
    /// This member has lost entries or votes that it acknowledged, and takes no part any more.
    is_outdated: bool,
    members: Members,
    pins: Pins,
    failover: Failover,
    successors: Successors,
    slow_disk: SlowDisk,
    throttle: Throttle,
    /// Ticks for which this leader has been throttled without a break.
    throttled_ticks: usize,
    /// The last entry that all members have, by the leader's last heartbeat.
    replicated: Index,
}

/// Whether the numbers of a message are plausible: raft uses them unchecked, in arithmetic and as log indexes.
fn is_sound(message: &Message) -> bool {
    let Message { term, log_term, index, commit, commit_term, reject_hint, request_snapshot, .. } = *message;
    let numbers = [term, log_term, index, commit, commit_term, reject_hint, request_snapshot];
    let mut last = (index, log_term);
    let follows = |entry: &eraftpb::Entry| {
        let before = std::mem::replace(&mut last, (entry.index, entry.term));
        entry.index == before.0 + 1 && (before.1..=term).contains(&entry.term)
    };
    let is_append = message.get_msg_type() == MessageType::MsgAppend;
    numbers.into_iter().all(|number| number <= RAFT_NUMBER_MAX) && (!is_append || message.entries.iter().all(follows))
}

impl Node {
    /// Restores raft from the log. A single voter campaigns at once: there is no other to ask.
    ///
    /// - Errors: [`Fatal::Bug`] if log, hard state and applied index contradict each other, which recovery excludes, or
    ///   if raft refuses the configuration.
    pub(crate) fn new(config: ReplicaConfig, tail: LogTail, applied: Index) -> Result<Self, Fatal> {
        let hard_state = check_tail(&tail, applied)?;
        let conf_state = convert::raft_conf_state(&config.conf);
        let entries = tail.entries.into_iter().map(convert::raft_entry).collect();
        let log = Log::new(tail.before, entries, convert::raft_hard_state(hard_state), conf_state);

        let settings = Config {
            id: config.member.0,
            election_tick: config.election_ticks,
            min_election_tick: config.election_ticks + config.campaign_delay_ticks(),
            max_election_tick: 2 * config.election_ticks + config.campaign_delay_ticks(),
            heartbeat_tick: config.heartbeat_ticks,
            applied,
            max_size_per_msg: RAFT_MESSAGE_BYTES_MAX,
            max_inflight_msgs: RAFT_INFLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            // One entry per settle is batched enough; raft's own batching exceeds max_size_per_msg.
            batch_append: false,
            max_uncommitted_size: RAFT_UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: COMMITTED_BYTES_PER_READY_MAX,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&settings, log, &logger).map_err(|error| Fatal::Bug(format!("start raft: {error}")))?;
        let election_ms = config.tick_ms * config.election_ticks as u64;
        let mut node = Self {
            raw,
            clock: Clock::new(config.tick_ms, config.election_ticks),
            now: MonoMillis(0),
            ticks: 0,
            campaigns: 0,
            writes: Writes::new(hard_state),
            reads: Reads::new(config.member, config.boot, READ_TIMEOUT_MS + 2 * election_ms),
            due: Vec::new(),
            last_number_sent: 0,
            is_outdated: false,
            members: Members::new(config.conf.clone()),
            pins: Pins::default(),
            failover: Failover::new(config.avoids_leadership),
            successors: Successors::default(),
            slow_disk: SlowDisk::default(),
            throttle: Throttle::default(),
            throttled_ticks: 0,
            replicated: 0,
            config,
        };
        node.shrink(applied);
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
            settled: raft.state == StateRole::Leader && raft.commit_to_current_term(),
        }
    }

    /// Whether this member leads and takes proposals; it takes none while it transfers leadership.
    pub(crate) fn takes_proposals(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.raw.raft.lead_transferee.is_none() && !self.is_outdated
    }

    /// Takes the bytes of entries that the disk's bound still allows.
    pub(crate) fn set_writable(&mut self, bytes: u64) {
        self.throttle.set_writable(bytes);
    }

    /// Whether new entries have to wait for the keeper.
    pub(crate) fn is_throttled(&self) -> bool {
        !self.throttle.admits(self.now)
    }

    /// Whether a write is not yet durable.
    pub(crate) fn is_writing(&self) -> bool {
        self.writes.is_open()
    }

    /// Whether the log has an entry that is not known to be committed.
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.raw.raft.raft_log.committed < self.raw.raft.raft_log.last_index()
    }

    /// Sets whether followers learn a new commit index with the next entry, or at once.
    pub(crate) fn carry_commit(&mut self, with_entry: bool) {
        self.raw.skip_bcast_commit(with_entry);
    }

    /// The commit index, and the last index of the log.
    pub(crate) fn indexes(&self) -> (Index, Index) {
        (self.raw.raft.raft_log.committed, self.raw.raft.raft_log.last_index())
    }

    /// Tells followers the commit index, if this member leads.
    pub(crate) fn tell_commit(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            self.raw.raft.bcast_append();
        }
    }

    /// Tells one follower the commit index, if this member leads.
    pub(crate) fn tell_commit_to(&mut self, member: MemberId) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && raft.prs().get(member.0).is_some() {
            raft.send_append(member.0);
        }
    }

    /// Takes the time of the next call.
    pub(crate) fn set_time(&mut self, now: MonoMillis) {
        self.now = self.now.max(now);
    }

    /// When raft's next tick is due; now while a failover or the throttle waits for time to pass.
    pub(crate) fn next_tick(&self) -> MonoMillis {
        if self.failover.is_active() || self.is_throttled() { MonoMillis::default() } else { self.clock.next() }
    }

    /// Bytes of the entries in memory.
    pub(crate) fn log_bytes(&self) -> usize {
        self.raw.store().bytes()
    }

    /// Takes the time, and lets the due raft ticks pass.
    pub(crate) fn tick(&mut self, now: MonoMillis) {
        let due = self.clock.due(now);
        self.set_time(now);
        if self.is_outdated {
            return;
        }
        for _ in 0..due {
            self.ticks += 1;
            self.tick_once();
            self.redraw_timeout();
        }
        self.fail_over();
        if due > 0 {
            self.shrink(self.raw.raft.raft_log.applied);
        }
    }

    /// A connection from or to `member` broke. If `member` leads, its process has probably ended: this member forgets
    /// it at once, so that it grants pre-votes to others, and the voters campaign one after the other. If the leader
    /// lives, its next heartbeat makes it the leader again.
    pub(crate) fn reset(&mut self, member: MemberId) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Follower && raft.leader_id == member.0 && member.0 != INVALID_ID {
            raft.leader_id = INVALID_ID;
            self.begin_failover(member, self.now);
        }
    }

    /// Lets the voters campaign one after the other. If there is a leader after all, they lose their pre-votes.
    pub(crate) fn leaderless(&mut self, now: MonoMillis) {
        self.begin_failover(MemberId(INVALID_ID), now);
    }

    fn begin_failover(&mut self, lost: MemberId, now: MonoMillis) {
        if self.raw.raft.promotable() {
            let voters: Vec<MemberId> = self.members.conf.all_voters().collect();
            self.failover.begin(self.config.member, lost, self.raw.raft.term, &voters, now);
        }
    }

    /// Campaigns if the leader was lost and it is this member's turn.
    fn fail_over(&mut self) {
        let raft = &self.raw.raft;
        let led = raft.leader_id != INVALID_ID || raft.state == StateRole::Leader;
        let promotable = raft.promotable();
        // raft panics if it wins an election with unsaved entries, so the turn waits for the disk. raft would also let
        // a learner campaign.
        if self.failover.is_due(led, raft.term, self.now) && promotable && !self.writes.is_open() {
            self.failover.took_turn(self.now);
            self.campaign();
        }
    }

    /// Transfers leadership after an election timeout without an append: the other members may have room.
    fn tick_throttled(&mut self) {
        self.throttled_ticks = if self.takes_proposals() && self.is_throttled() { self.throttled_ticks + 1 } else { 0 };
        if self.throttled_ticks > self.config.election_ticks {
            self.transfer(MemberId(INVALID_ID));
        }
    }

    fn tick_once(&mut self) {
        self.tick_throttled();
        self.tick_successors();
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader {
            self.raw.tick();
            self.tick_without_vote();
        } else if self.writes.is_open() {
            // raft panics if it wins an election with unsaved entries, so no tick may start one. The time since the
            // last heartbeat must still grow, or this member would refuse its vote for as long as its disk is slow.
            raft.election_elapsed = (raft.election_elapsed + 1).min(self.config.election_ticks);
        } else if self.raw.tick() {
            self.campaigns += 1;
        }
    }

    /// Starts an election.
    fn campaign(&mut self) {
        self.campaigns += 1;
        // An error says that a membership change must be applied first; the timer tries again.
        let _ = self.raw.campaign();
        self.redraw_timeout();
    }

    /// Replaces the election timeout that raft drew from the thread's random numbers.
    fn redraw_timeout(&mut self) {
        let ReplicaConfig { seed, member, election_ticks, .. } = self.config;
        let ticks = timeout::election_timeout(seed, member, self.raw.raft.term, self.campaigns, election_ticks);
        self.raw.raft.set_randomized_election_timeout(ticks + self.config.campaign_delay_ticks());
    }

    /// Takes in a message from another member; drops it if it is malformed, misdirected, or of a type that no member
    /// sends.
    pub(crate) fn step(&mut self, message: &Bytes) {
        if self.is_outdated || message.len() > PEER_MESSAGE_BYTES_MAX {
            return;
        }
        let Ok(message) = Message::parse_from_bytes(message) else { return };
        if message.to != self.config.member.0 || message.from == self.config.member.0 || !is_sound(&message) {
            return;
        }
        self.note_avoidance(&message);
        match message.get_msg_type() {
            // Members forward batches instead of proposals, operators ask the leader itself for a transfer, and
            // snapshots are installed by opening the member again.
            MessageType::MsgPropose | MessageType::MsgTransferLeader | MessageType::MsgSnapshot => return,
            MessageType::MsgTimeoutNow if self.writes.is_open() => return,
            MessageType::MsgTimeoutNow => self.campaigns += 1,
            // raft indexes the first entry of a read request without a bounds check.
            MessageType::MsgReadIndex if message.entries.len() != 1 => return,
            // With a single voter raft answers alone, even if that voter is another member.
            MessageType::MsgReadIndex if self.leads_without_vote() => return,
            // Sending the lost entries again would hide the loss; the next heartbeat shows it to that member.
            MessageType::MsgAppendResponse if self.has_forgotten(&message) => return,
            _ => {}
        }
        if let Some(acknowledged) = self.forgotten(&message) {
            self.is_outdated = true;
            let last_write = self.writes.outdated(acknowledged);
            return self.due.push(last_write);
        }
        if self.is_contradicted_by(&message) {
            self.is_outdated = true;
            return self.due.push(Effect::LeaderLacks { committed: self.raw.raft.raft_log.committed });
        }
        if message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty() {
            // The leader sends them again, as after a lost message.
            if self.is_throttled() {
                return;
            }
            self.throttle.spend(self.now, message.entries.iter().map(|entry| entry.data.len()).sum());
        }
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.raw.raft.term {
            self.replicated = message.index;
        }
        let is_notice = message.get_msg_type() == MessageType::MsgAppend && message.entries.is_empty();
        let committed = self.raw.raft.raft_log.committed;
        // An error says that raft ignored the message: it has a local type, or answers an unknown member.
        let _ = self.raw.step(message);
        // The response to a commit notice repeats the last acknowledgement. If that was lost, the leader asks again
        // after its next heartbeat, with an append that commits nothing new.
        if is_notice && self.raw.raft.raft_log.committed > committed {
            self.raw.raft.msgs.pop_if(|last| last.get_msg_type() == MessageType::MsgAppendResponse && !last.reject);
        }
        self.redraw_timeout();
    }

    /// A message to `member` was lost.
    pub(crate) fn unreachable(&mut self, member: MemberId) {
        self.raw.report_unreachable(member.0);
    }

    /// The writes up to `ticket` are durable.
    pub(crate) fn persisted(&mut self, ticket: Ticket) {
        if let Some(ready) = self.writes.persisted(ticket) {
            self.raw.on_persist_ready(ready);
            self.judge_disk();
        }
    }

    /// All entries up to `index` are applied; `conf_changes` are the membership changes among them.
    pub(crate) fn applied(&mut self, index: Index, conf_changes: &[AppliedChange]) {
        conf_changes.iter().for_each(|change| self.follow(change));
        self.advance(index);
    }

    fn advance(&mut self, index: Index) {
        if index > self.raw.raft.raft_log.applied {
            self.raw.advance_apply_to(index);
            self.shrink(index);
        }
    }

    /// Drops applied entries from memory that no member is likely to need. A single member keeps none.
    fn shrink(&mut self, applied: Index) {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        self.pins.follow(applied, |to| raft.prs().get(to.0).filter(|_| leads).map(|progress| progress.matched));
        let pinned = self.pins.oldest(self.now).unwrap_or(applied).min(applied);
        let replicated = if leads { ready::replicated(&self.raw) } else { self.replicated };
        let store = self.raw.mut_store();
        let conf = &self.members.conf;
        if conf.decides_alone(self.config.member) && conf.learners.is_empty() {
            return store.shrink(applied, 0);
        }
        let bytes_max = self.config.log_memory_bytes.min(LOG_MEMORY_BYTES_MAX);
        store.shrink(pinned.min(replicated), bytes_max / LOG_REPLICATED_FRACTION);
        store.shrink(pinned, bytes_max);
        store.shrink(applied, LOG_MEMORY_PINNED_BYTES_MAX);
    }

    /// A durable snapshot ends with this entry: raft offers it to members whose next entry is gone.
    pub(crate) fn snapshot_made(&mut self, index: Index, term: Term) {
        self.pins.asked = None;
        self.raw.mut_store().snapshot_made(index, term);
    }

    /// The result of an offered snapshot: raft continues with entries, or offers again.
    pub(crate) fn snapshot_sent(&mut self, to: MemberId, ok: bool) {
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to.0, status);
    }

    /// Appends entries, all in one message. Returns false, and appends none, if too many bytes are uncommitted.
    ///
    /// - Panics: unless [`Node::takes_proposals`].
    pub(crate) fn propose(&mut self, data: Vec<Bytes>) -> bool {
        assert!(self.takes_proposals(), "only a leader proposes");
        self.throttle.spend(self.now, data.iter().map(Bytes::len).sum());
        self.throttled_ticks = 0;
        // RawNode::propose would copy the data.
        let entries = data.into_iter().map(|data| raft::eraftpb::Entry { data, ..Default::default() });
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.member.0;
        message.set_entries(entries.collect::<Vec<_>>().into());
        self.raw.raft.step(message).is_ok()
    }

    /// Queues a read for the next round.
    pub(crate) fn read(&mut self, token: Token) {
        if let Err(why) = self.reads.offer(token, self.now) {
            self.due.push(Effect::Answered { token, answer: Err(why) });
        }
    }

    /// Whether a round of reads is under way.
    pub(crate) fn has_read_round(&self) -> bool {
        self.reads.is_asking()
    }

    /// Begins a round of reads if some wait and a leader can answer; refuses overdue ones.
    pub(crate) fn settle_reads(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.due);
        if self.is_outdated {
            return;
        }
        let raft = &self.raw.raft;
        let (term, leader) = (raft.term, raft.leader_id);
        self.reads.check(self.now, term, leader);
        for token in self.reads.overdue(self.now) {
            let why = if leader == INVALID_ID { Error::NoLeader } else { Error::Timeout };
            effects.push(Effect::Answered { token, answer: Err(why) });
        }
        if self.reads.wants_round() && self.can_read() {
            let context = self.reads.begin(self.now, term, leader);
            self.raw.read_index(context);
        }
    }

    /// Whether a read request would be answered: as far as this member knows, the leader has committed in its term. A
    /// follower loses no time by waiting for that, since its read point lies at or above that entry.
    fn can_read(&self) -> bool {
        self.raw.raft.leader_id != INVALID_ID && self.raw.raft.commit_to_current_term() && !self.leads_without_vote()
    }

    /// Moves raft's effects to `effects`; returns the newly committed entries.
    pub(crate) fn settle(&mut self, effects: &mut Vec<Effect>) -> Vec<Entry> {
        if self.is_outdated {
            return Vec::new();
        }
        self.writes.release(effects);
        if !self.raw.has_ready() {
            self.settle_changes(effects);
            self.probe_disk();
            return Vec::new();
        }
        self.mark_avoidance();
        let first = effects.len();
        let outcome = self.writes.handle(&mut self.raw, effects);
        for effect in &effects[first..] {
            if let Effect::SendSnapshot { to, index, .. } = effect {
                self.pins.pin(*to, *index, self.now);
            }
        }
        if self.raw.store().take_missed() && self.pins.wants_snapshot(self.now) {
            effects.push(Effect::BuildSnapshot);
        }
        self.changes_committed(&outcome.committed);
        self.settle_changes(effects);
        self.probe_disk();
        for (context, at) in outcome.read_points {
            let confirmed = self.reads.answered(&context).into_iter();
            effects.extend(confirmed.map(|token| Effect::Answered { token, answer: Ok(Answer::ReadAt(at)) }));
        }
        outcome.committed
    }

    /// Whether another settle would do something.
    pub(crate) fn is_unsettled(&self) -> bool {
        if self.is_outdated {
            return !self.due.is_empty();
        }
        self.raw.has_ready()
            || self.writes.has_released()
            || !self.due.is_empty()
            || (self.reads.wants_round() && self.can_read())
    }
}

/// Checks that log, hard state and applied index fit together; returns the hard state to start with.
fn check_tail(tail: &LogTail, applied: Index) -> Result<HardState, Fatal> {
    let (mut index, mut term) = tail.before;
    for entry in &tail.entries {
        if entry.index != index + 1 || entry.term < term {
            return Err(Fatal::Bug(format!(
                "log: entry {} of term {} follows entry {index} of term {term}",
                entry.index, entry.term
            )));
        }
        (index, term) = (entry.index, entry.term);
    }
    // raft-rs panics at each start if the applied index is above the commit index. Applied entries were committed.
    let mut hard_state = tail.hard_state;
    hard_state.commit = hard_state.commit.max(applied).max(tail.before.0);
    hard_state.term = hard_state.term.max(term);
    if applied < tail.before.0 || hard_state.commit > index {
        return Err(Fatal::Bug(format!(
            "log {}..={index} with commit {} does not fit the applied index {applied}",
            tail.before.0 + 1,
            hard_state.commit
        )));
    }
    if hard_state.term > tail.hard_state.term {
        hard_state.vote = 0;
    }
    Ok(hard_state)
}
