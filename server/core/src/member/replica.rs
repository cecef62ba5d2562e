//! One member's consensus: commands and messages come in, ordered effects go out.
//!
//! A [`Replica`] joins raft with the queue of proposals, and decides when the waiting commands become entries. The
//! caller uses any number of its methods, and then calls [`Replica::settle`] until nothing is left. Each settle makes
//! at most one batch of the waiting clients' commands, and at most one write.
//!
//! An entry costs every member an fsync and messages, so a leader holds commands back to put more of them into each
//! entry. It *gathers* while its previous write is under way, and it *lingers* briefly if it expects more commands from
//! active clients (`pace.rs`). It also holds commands back while the disks have no room for them.

use super::pace::Pace;
use crate::effect::{Effect, Progress, Role, RoleKind};
use crate::input::{Room, Ticket, Token};
use crate::limits::{BUSY_ENTRY_COMMANDS, GATHER_BYTES_MAX};
use crate::membership::{AppliedChange, Configuration, Step};
use crate::outcome::Fatal;
use crate::propose::{Leader, Proposals};
use crate::raft::{Node, ReplicaConfig};
use crate::types::entry::{Entry, LogTail};
use crate::types::{Index, MemberId, MonoMillis, Term};
use bytes::Bytes;
use mechi_proto::mechipb::Command;

/// One member's consensus; see the module's documentation.
pub struct Replica {
    node: Node,
    proposals: Proposals,
    /// Leadership as of the last settle.
    role: Role,
    /// The wall clock at the last tick.
    wall_ms: i64,
    /// Whether this leader's newest entry has at least [`BUSY_ENTRY_COMMANDS`] commands. Each tick resets it.
    is_busy: bool,
    pace: Pace,
}

impl Replica {
    /// Restores a member from its log; `applied` is the applied index of the replicated state.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if the settings are invalid, or if log and applied index contradict each other.
    pub fn new(config: ReplicaConfig, tail: LogTail, applied: Index) -> Result<Self, Fatal> {
        if config.tick_ms == 0 {
            return Err(Fatal::Bug("a tick of 0 ms".to_owned()));
        }

        let proposals = Proposals::new(config.member, config.boot, config.proposal_timeout_ms());
        let pace = Pace::new(config.linger_ms);
        let node = Node::new(config, tail, applied)?;
        Ok(Self { node, proposals, role: Role::default(), wall_ms: 0, is_busy: false, pace })
    }

    /// Advances the time between two ticks, without running any timer.
    pub fn set_time(&mut self, now: MonoMillis) {
        self.pace.set_time(now);
        self.node.set_time(now);
        self.proposals.set_time(now);
    }

    /// When the next tick is needed; it may lie in the past. A busy leader needs a tick as soon as possible, because
    /// the tick limits how long it gathers commands.
    pub fn next_tick(&self) -> MonoMillis {
        let immediately = MonoMillis::default();
        if self.is_busy { immediately } else { self.node.next_tick() }
    }

    /// The bytes of the log's entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.node.log_bytes()
    }

    /// Sets the wall clock for the next batches, between two ticks.
    pub fn set_wall_clock(&mut self, wall_ms: i64) {
        self.proposals.set_wall_clock(wall_ms);
    }

    /// Advances raft's timers, and checks the deadlines of requests.
    pub fn tick(&mut self, now: MonoMillis, wall_ms: i64) {
        self.wall_ms = wall_ms;
        self.is_busy = false;
        self.set_time(now);
        self.node.tick(now);
        self.proposals.tick(now, wall_ms, self.leader());
    }

    /// Queues a command for the next batch.
    pub fn propose(&mut self, command: Command) {
        self.proposals.offer(command);
    }

    /// Takes in a batch that another member asks this leader to append.
    pub fn forwarded(&mut self, from: MemberId, batch: Bytes) {
        // Leadership may have changed since the last settle; a batch must not wait for a term that is over.
        self.proposals.set_leader(self.leader());
        self.proposals.forwarded(from, batch);
    }

    /// Gives up a batch of this member that a leader has refused.
    pub fn batch_refused(&mut self, boot: u64, number: u64) {
        self.proposals.batch_refused(boot, number);
    }

    /// Proposes a configuration change; refused unless this member leads and no other change is open.
    pub fn configure(&mut self, id: u64, steps: &[Step]) {
        self.node.configure(id, steps, self.wall_ms);
    }

    /// Whether this member leads and could change the configuration now.
    pub fn may_configure(&self) -> bool {
        self.node.may_configure()
    }

    /// The replication progress of `member`; `None` unless this member leads.
    pub fn progress(&self, member: MemberId) -> Option<Progress> {
        self.node.progress(member)
    }

    /// The last entry of this member's log.
    pub(super) fn last_index(&self) -> Index {
        self.node.last_index()
    }

    /// Requests a read point: a commit index that covers every write acknowledged before now. It is answered as soon as
    /// it is confirmed, even if this member has not applied it yet.
    pub fn read(&mut self, token: Token) {
        self.node.read(token);
    }

    /// Notes that the writes up to `ticket` are durable.
    pub fn persisted(&mut self, ticket: Ticket) {
        self.with_paced_commit_notices(|node| node.persisted(ticket));
    }

    /// Notes that all entries up to `index` are applied. `conf_changes` are the changes among them that took effect.
    pub fn applied(&mut self, index: Index, conf_changes: &[AppliedChange]) {
        self.node.applied(index, conf_changes);
    }

    /// Takes in a raft message from another member.
    pub fn peer(&mut self, message: &Bytes) {
        self.with_paced_commit_notices(|node| node.step(message));
    }

    /// Notes that a message to `member` was lost.
    pub fn unreachable(&mut self, member: MemberId) {
        self.node.unreachable(member);
    }

    /// Notes that a connection from or to `member` broke. If that member leads, a failover begins.
    pub fn reset(&mut self, member: MemberId) {
        self.node.connection_broke(member);
    }

    /// Lets the voters campaign one after the other from `now` on, because the cluster is presumed to have no leader.
    pub fn leaderless(&mut self, now: MonoMillis) {
        self.node.leaderless(now);
    }

    /// Hands leadership to `to`, or to the best successor if `to` is 0.
    pub fn transfer(&mut self, to: MemberId) {
        self.node.transfer(to);
    }

    /// The WAL should keep the entries after this one, for members that lag.
    pub fn log_needed_after(&self) -> Index {
        self.node.log_needed_after()
    }

    /// Takes the entries from index `first` on that were read from the WAL for the member `to`.
    pub fn log_read(&mut self, to: MemberId, first: Index, entries: Vec<Entry>) {
        self.node.log_read(to, first, entries);
    }

    /// Notes that the WAL is trimmed below `index`.
    pub fn trimmed(&mut self, index: Index) {
        self.node.trimmed(index);
    }

    /// Notes a durable snapshot that ends with this entry.
    pub fn snapshot_made(&mut self, index: Index, term: Term) {
        self.node.snapshot_made(index, term);
    }

    /// Takes the keeper's report of how much this member may still write.
    pub fn set_room(&mut self, room: Room) {
        self.node.set_room(room);
    }

    /// Notes whether member `to` has taken the snapshot of an [`Effect::SendSnapshot`].
    pub fn snapshot_sent(&mut self, to: MemberId, is_taken: bool) {
        self.node.snapshot_sent(to, is_taken);
    }

    /// Appends the effects of all calls to `effects`, in the order in which they must be begun. Returns whether
    /// the caller must settle again.
    pub fn settle(&mut self, effects: &mut Vec<Effect>) -> bool {
        self.submit_waiting(effects);
        if self.pace.take_due_notice(self.proposals.waiting_commands()) {
            self.node.tell_commit();
        }

        self.proposals.settle(effects);
        self.node.settle_reads(effects);
        let committed = self.node.settle(effects);
        self.proposals.committed(&committed);

        let role = self.node.role();
        if role != self.role {
            self.role = role;
            effects.push(Effect::Role(role));
        }

        let leader = self.leader();
        self.proposals.set_leader(leader);
        self.can_submit(leader) || self.proposals.has_answers() || self.node.is_unsettled()
    }

    /// When the delay of an entry or of a commit notice ends. The caller must settle again at that time.
    pub fn deadline(&self) -> Option<MonoMillis> {
        let deadline = self.pace.deadline(self.proposals.waiting_commands())?;
        (self.leads_others() && !self.gathers()).then_some(deadline)
    }

    /// Whether this leader gathers commands. While its log is being written, new commands cannot be durable before the
    /// next fsync anyway, so they wait and share one entry. Large amounts of data are appended at once.
    ///
    /// A busy leader also waits for the commit of its last entry, until the next tick at most.
    ///
    /// Followers never gather: they do not know when the leader's fsync ends.
    pub fn gathers(&self) -> bool {
        let awaits_commit = self.is_busy && self.node.has_uncommitted();
        let is_occupied = self.node.is_writing() || awaits_commit;
        is_occupied && self.node.takes_proposals() && !self.has_large_batch()
    }

    /// Whether a round of reads is under way.
    pub fn has_read_round(&self) -> bool {
        self.node.has_read_round()
    }

    /// Leadership as of the last settle.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The configuration as of the applied index.
    pub fn configuration(&self) -> &Configuration {
        self.node.configuration()
    }

    /// The member that appends to the log now.
    fn leader(&self) -> Leader {
        let role = self.node.role();
        if role.kind == RoleKind::Leader {
            return if self.node.takes_proposals() { Leader::Own(role.term) } else { Leader::Leaving(role.term) };
        }

        match role.leader {
            Some(leader) => Leader::Other(role.term, leader),
            None => Leader::None,
        }
    }

    /// Appends the waiting commands to the log, or sends them to the leader. Without a leader, and while leadership is
    /// being transferred, they keep waiting.
    fn submit_waiting(&mut self, effects: &mut Vec<Effect>) {
        let leader = self.leader();
        self.proposals.set_leader(leader);
        self.proposals.set_batch_bytes_max(self.node.step_bytes());
        if self.node.refuses_growth() {
            self.proposals.refuse_growth(leader);
        }

        self.pace.observe(self.proposals.waiting_commands(), self.node.has_uncommitted());
        match leader {
            Leader::Own(_) if self.holds_back() => {}
            Leader::Own(term) => self.append_waiting(term),
            Leader::Other(term, leader) => self.forward_waiting(term, leader, effects),
            Leader::Leaving(_) | Leader::None => {}
        }
    }

    /// Whether [`Replica::submit_waiting`] would append or send something.
    fn can_submit(&self, leader: Leader) -> bool {
        match leader {
            Leader::Own(term) => !self.holds_back() && self.proposals.can_append(term),
            Leader::Other(term, leader) => self.proposals.can_forward(term, leader),
            Leader::Leaving(_) | Leader::None => false,
        }
    }

    fn append_waiting(&mut self, term: Term) {
        let command_count = self.proposals.waiting_commands();
        self.is_busy = command_count >= BUSY_ENTRY_COMMANDS;

        let mut taken = self.proposals.take_for_log(term, self.node.appendable_bytes());
        let batches = std::mem::take(&mut taken.data);
        if batches.is_empty() {
            return;
        }
        for batch in &batches {
            self.node.note_sent(batch);
        }

        let is_appended = self.node.propose(batches);
        if is_appended {
            self.proposals.appended(&taken, term);
            self.pace.appended(command_count, taken.forwarders(), self.node.last_index());
        } else {
            self.proposals.not_appended(&taken, term);
        }
    }

    fn forward_waiting(&mut self, term: Term, leader: MemberId, effects: &mut Vec<Effect>) {
        let first_new = effects.len();
        self.proposals.forward(term, leader, effects);

        for effect in &effects[first_new..] {
            if let Effect::Forward { batch, .. } = effect {
                self.node.note_sent(batch);
            }
        }
    }

    /// Runs a `step` of raft that may commit entries, and decides when the followers learn of that commit.
    ///
    /// If another entry will probably follow soon, raft sends no notice, and that entry carries the commit index.
    fn with_paced_commit_notices(&mut self, step: impl FnOnce(&mut Node)) {
        let waiting = self.proposals.waiting_commands();
        self.pace.observe(waiting, self.node.has_uncommitted());
        let is_deferred = self.leads_others() && self.pace.should_defer_notice(waiting);
        self.node.defer_commit_notices(is_deferred);

        let commit_before = self.node.commit_index();
        step(&mut self.node);
        let commit_after = self.node.commit_index();
        if commit_after <= commit_before {
            return;
        }

        self.pace.observe(waiting, self.node.has_uncommitted());
        let is_next_entry_ready = waiting > 0 && !self.pace.lingers(waiting);
        let followers_with_clients = self.pace.committed(commit_after, !is_deferred);

        // If a follower's clients are waiting for this commit, tell it now, unless the next entry is about to be sent.
        if is_deferred && !is_next_entry_ready {
            for follower in followers_with_clients {
                self.node.tell_commit_to(follower);
            }
        }
    }

    /// Whether this member is a leader that accepts proposals and has followers.
    fn leads_others(&self) -> bool {
        let conf = self.configuration();
        self.node.takes_proposals() && conf.voters.len() + conf.learners.len() > 1
    }

    /// Whether this leader must postpone its next entry.
    fn holds_back(&self) -> bool {
        self.gathers() || self.lingers() || self.node.appendable_bytes() == 0
    }

    /// Whether this leader waits for commands that it expects.
    fn lingers(&self) -> bool {
        self.leads_others() && self.pace.lingers(self.proposals.waiting_commands()) && !self.has_large_batch()
    }

    /// Whether the waiting commands are large enough to be appended without waiting for more.
    fn has_large_batch(&self) -> bool {
        self.proposals.waiting_bytes() >= GATHER_BYTES_MAX
    }
}
