//! One member's consensus: commands and messages come in, ordered effects go out.
//!
//! Call any number of its methods, then [`Replica::settle`] until that says that nothing is left. Each settle makes at
//! most one entry of all waiting commands and at most one write, so that everything that arrives during an fsync shares
//! the next one.

use crate::conf::{AppliedChange, Configuration, Step};
use crate::effect::{Effect, Reached, Role, RoleKind};
use crate::entry::LogTail;
use crate::input::{Ticket, Token};
use crate::limits::{BUSY_ENTRY_COMMANDS, GATHER_BYTES_MAX, REQUEST_TIMEOUT_MS};
use crate::outcome::Fatal;
use crate::pace::Pace;
use crate::propose::{Leader, Proposals};
use crate::raft::Node;
use crate::raft::ReplicaConfig;
use crate::types::{Index, MemberId, MonoMillis, Term};
use bytes::Bytes;
use mechi_proto::mechipb::Command;

/// One member's consensus; see the module's documentation.
pub struct Replica {
    node: Node,
    proposals: Proposals,
    role: Role,
    /// The wall clock at the last tick.
    wall_ms: i64,
    /// This leader's newest entry has at least [`BUSY_ENTRY_COMMANDS`] commands. Each tick resets it.
    is_busy: bool,
    pace: Pace,
}

impl Replica {
    /// Restores a member from its log; `applied` is the applied index of the replicated state.
    ///
    /// - Errors: [`Fatal::Bug`] if log and applied index contradict each other, which recovery excludes.
    pub fn new(config: ReplicaConfig, tail: LogTail, applied: Index) -> Result<Self, Fatal> {
        if config.tick_ms == 0 {
            return Err(Fatal::Bug("a tick of 0 ms".to_owned()));
        }
        let timeout_ms = REQUEST_TIMEOUT_MS + 2 * config.tick_ms * config.election_ticks as u64;
        let proposals = Proposals::new(config.member, config.boot, timeout_ms);
        let pace = Pace::new(config.linger_ms);
        let node = Node::new(config, tail, applied)?;
        Ok(Self { node, proposals, role: Role::default(), wall_ms: 0, is_busy: false, pace })
    }

    /// Takes the time of the next call, which is finer than that of ticks.
    pub fn set_time(&mut self, now: MonoMillis) {
        self.pace.set_time(now);
        self.node.set_time(now);
        self.proposals.set_time(now);
    }

    /// When the next tick is needed; it may lie in the past.
    pub fn next_tick(&self) -> MonoMillis {
        if self.is_busy { MonoMillis::default() } else { self.node.next_tick() }
    }

    /// Bytes of the log's entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.node.log_bytes()
    }

    /// Takes the wall clock for the next batches, which is finer than that of ticks.
    pub fn set_wall_clock(&mut self, wall_ms: i64) {
        self.proposals.set_wall_clock(wall_ms);
    }

    /// Lets raft's timers and the deadlines of requests follow the clock.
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
        self.proposals.lead(self.leader());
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

    /// How far the logs of this leader and of `member` reach; `None` unless this member leads.
    pub fn reached(&self, member: MemberId) -> Option<Reached> {
        self.node.reached(member)
    }

    /// Asks for a read point that covers every write acknowledged before now. The answer is the point itself: it may
    /// lie ahead of what is applied here.
    pub fn read(&mut self, token: Token) {
        self.node.read(token);
    }

    /// The writes up to `ticket` are durable.
    pub fn persisted(&mut self, ticket: Ticket) {
        self.may_commit(|node| node.persisted(ticket));
    }

    /// All entries up to `index` are applied; `conf_changes` are the membership changes among them that took effect.
    pub fn applied(&mut self, index: Index, conf_changes: &[AppliedChange]) {
        self.node.applied(index, conf_changes);
    }

    /// Takes in a raft message from another member.
    pub fn peer(&mut self, message: &Bytes) {
        self.may_commit(|node| node.step(message));
    }

    /// A message to `member` was lost.
    pub fn unreachable(&mut self, member: MemberId) {
        self.node.unreachable(member);
    }

    /// A connection from or to `member` broke.
    pub fn reset(&mut self, member: MemberId) {
        self.node.reset(member);
    }

    /// No leader is to be expected: the voters campaign by rank from `now` on.
    pub fn leaderless(&mut self, now: MonoMillis) {
        self.node.leaderless(now);
    }

    /// Hands leadership to `to`, or to a voter that raft chooses if `to` is 0.
    pub fn transfer(&mut self, to: MemberId) {
        self.node.transfer(to);
    }

    /// A durable snapshot ends with this entry.
    pub fn snapshot_made(&mut self, index: Index, term: Term) {
        self.node.snapshot_made(index, term);
    }

    /// Takes the bytes of entries that the disk's bound still allows.
    pub fn set_writable(&mut self, bytes: u64) {
        self.node.set_writable(bytes);
    }

    /// The result of an [`Effect::SendSnapshot`].
    pub fn snapshot_sent(&mut self, to: MemberId, ok: bool) {
        self.node.snapshot_sent(to, ok);
    }

    /// Appends the effects of all calls to `effects`, in the order in which they must be begun. Returns whether
    /// something is left; then settle again.
    pub fn settle(&mut self, effects: &mut Vec<Effect>) -> bool {
        self.hand_on(effects);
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
        self.proposals.lead(leader);
        self.proposals.is_unsettled(leader, self.holds_back()) || self.node.is_unsettled()
    }

    /// Runs a step that may commit entries. If an entry follows soon, it carries the new commit index, and only the
    /// followers whose clients wait are told at once.
    fn may_commit(&mut self, step: impl FnOnce(&mut Node)) {
        let (waiting, (before, _)) = (self.proposals.waiting_commands(), self.node.indexes());
        self.pace.observe(waiting, self.node.has_uncommitted());
        let carries = self.is_pacing() && self.pace.carries_commit(waiting);
        self.node.carry_commit(carries);
        step(&mut self.node);
        let (committed, _) = self.node.indexes();
        if committed > before {
            self.pace.observe(waiting, self.node.has_uncommitted());
            let is_entry_ready = waiting > 0 && !self.pace.lingers(waiting);
            for forwarder in self.pace.committed(committed, !carries) {
                if carries && !is_entry_ready {
                    self.node.tell_commit_to(forwarder);
                }
            }
        }
    }

    /// Whether this member appends entries that other members receive.
    fn is_pacing(&self) -> bool {
        self.node.takes_proposals() && self.configuration().voters.len() + self.configuration().learners.len() > 1
    }

    /// Whether a leader appends nothing now.
    fn holds_back(&self) -> bool {
        self.gathers() || self.lingers() || self.node.is_throttled()
    }

    /// Whether a leader waits for commands that it expects.
    fn lingers(&self) -> bool {
        self.is_pacing()
            && self.pace.lingers(self.proposals.waiting_commands())
            && self.proposals.waiting_bytes() < GATHER_BYTES_MAX
    }

    /// When the delay of an entry or of a commit notice ends; then settle again.
    pub fn deadline(&self) -> Option<MonoMillis> {
        self.pace.deadline(self.proposals.waiting_commands()).filter(|_| self.is_pacing() && !self.gathers())
    }

    /// Whether a leader gathers commands: while its log is being written, new ones cannot be durable before the next
    /// fsync, so they share its entry and its message. Large amounts of data are appended at once.
    ///
    /// A busy leader also waits for the commit, until the next tick at most: each entry costs every member an fsync and
    /// messages, as much CPU time as dozens of commands.
    ///
    /// Followers never gather: they do not know when the leader's fsync ends.
    pub fn gathers(&self) -> bool {
        let waits = self.node.is_writing() || self.is_busy && self.node.has_uncommitted();
        waits && self.node.takes_proposals() && self.proposals.waiting_bytes() < GATHER_BYTES_MAX
    }

    /// Whether a round of reads is under way.
    pub fn reads_wait(&self) -> bool {
        self.node.has_read_round()
    }

    /// Leadership as this member sees it now.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The configuration as of the applied index.
    pub fn configuration(&self) -> &Configuration {
        self.node.configuration()
    }

    /// The member that appends to the log now.
    fn leader(&self) -> Leader {
        let Role { kind, term, leader, .. } = self.node.role();
        match leader {
            _ if kind == RoleKind::Leader && self.node.takes_proposals() => Leader::Own(term),
            _ if kind == RoleKind::Leader => Leader::Leaving(term),
            Some(leader) => Leader::Other(term, leader),
            None => Leader::None,
        }
    }

    /// Appends the waiting commands to the log, or sends them to the leader. Without a leader, and while leadership is
    /// being transferred, they keep waiting.
    fn hand_on(&mut self, effects: &mut Vec<Effect>) {
        let leader = self.leader();
        self.proposals.lead(leader);
        let waiting = self.proposals.waiting_commands();
        self.pace.observe(waiting, self.node.has_uncommitted());
        match leader {
            Leader::Own(_) if self.holds_back() => {}
            Leader::Own(term) => {
                self.is_busy = waiting >= BUSY_ENTRY_COMMANDS;
                let mut taken = self.proposals.for_log(term);
                let data = std::mem::take(&mut taken.data);
                data.iter().for_each(|batch| self.node.note_sent(batch));
                match () {
                    () if data.is_empty() => {}
                    () if self.node.propose(data) => {
                        self.proposals.appended(&taken, term);
                        self.pace.appended(waiting, taken.forwarders(), self.node.indexes().1);
                    }
                    () => self.proposals.refused(&taken, term),
                }
            }
            Leader::Other(term, leader) => {
                let first = effects.len();
                self.proposals.forward(term, leader, effects);
                for effect in &effects[first..] {
                    if let Effect::Forward { batch, .. } = effect {
                        self.node.note_sent(batch);
                    }
                }
            }
            Leader::Leaving(_) | Leader::None => {}
        }
    }
}
