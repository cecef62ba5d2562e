//! One member: consensus, reads, leases and the comparison of digests, in one state machine without a clock.
//!
//! Feed it any number of inputs, then settle it until it says that nothing is left, and begin its effects in their
//! order. The driver's thread does so in production, the simulator in simulated time.

mod backlog;
mod changes;
mod levels;
mod readers;
#[cfg(test)]
mod tests;

use crate::agree::{Agreement, Verdict};
use crate::conf::{Configuration, Roster};
use crate::effect::{Answer, Effect, Role, RoleKind};
use crate::entry::LogTail;
use crate::input::{Input, Token};
use crate::lessor::Lessor;
use crate::limits::{ALERT_MS, DRIVER_TICK_MS, DRIVER_TICK_MS_MAX, LEASE_PAUSE_MS};
use crate::outcome::{Error, Fatal};
use crate::propose::OWN_COMMANDS;
use crate::raft::ReplicaConfig;
use crate::replica::Replica;
use crate::types::{Index, LeaseId, MemberId, MonoMillis, Term};
use backlog::Backlog;
use changes::{Changes, Move};
use levels::Levels;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, Command, command::Request};
use readers::{Reader, Readers};

/// The id of the configuration changes that this member proposes by itself; its commands have higher ones.
const OWN_CHANGE: u64 = OWN_COMMANDS;

/// What a [`Member`] starts with.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// This member, its cluster and its timing.
    pub replica: ReplicaConfig,
    /// The log as recovery found it.
    pub tail: LogTail,
    /// The applied index of the replicated state.
    pub applied: Index,
    /// The newest verified snapshot's index and term; (0, 0) if there is none.
    pub snapshot: (Index, Term),
    /// The leases of the replicated state.
    pub leases: Vec<mechipb::Lease>,
    /// Milliseconds between two checkpoints of a lease's remaining time.
    pub lease_checkpoint_ms: u64,
    /// The feature level of the replicated state.
    pub feature_level: u32,
    /// The members that the replicated state lists.
    pub roster: Roster,
}

impl MemberConfig {
    /// A member without data, at the highest feature level.
    pub fn empty(replica: ReplicaConfig) -> Self {
        let (tail, leases, roster) = Default::default();
        let (lease_checkpoint_ms, feature_level) = (300_000, crate::feature::LEVEL);
        Self { replica, tail, applied: 0, snapshot: (0, 0), leases, lease_checkpoint_ms, feature_level, roster }
    }
}

/// One member; see the module's documentation.
pub struct Member {
    replica: Replica,
    lessor: Lessor,
    readers: Readers,
    backlog: Backlog,
    agreement: Agreement,
    levels: Levels,
    changes: Changes,
    applied: Index,
    now: MonoMillis,
    ticked: Option<MonoMillis>,
    /// Ticks follow each other closely until then, since they drive elections, changes of members and feature levels.
    alert_until: MonoMillis,
    /// The replica has received something since it last settled.
    fed: bool,
    /// Effects since the last settle.
    out: Vec<Effect>,
    /// The replica's effects of one settle, kept for its memory.
    settled: Vec<Effect>,
}

impl Member {
    /// Restores a member from its log and state.
    ///
    /// - Errors: [`Fatal::Bug`] if log, leases and applied index contradict each other, which recovery excludes.
    pub fn new(config: MemberConfig) -> Result<Self, Fatal> {
        let MemberConfig { replica, tail, applied, snapshot, leases, lease_checkpoint_ms, feature_level, roster } =
            config;
        let extend_ms = replica.tick_ms * replica.election_ticks as u64;
        let agreement = Agreement::new(replica.member, replica.conf.clone());
        let levels = Levels::new(replica.member, feature_level);
        let changes = Changes::new(replica.member, extend_ms, roster);
        let mut replica = Replica::new(replica, tail, applied)?;
        if snapshot.0 > 0 {
            replica.snapshot_made(snapshot.0, snapshot.1);
        }
        Ok(Self {
            replica,
            lessor: Lessor::new(leases, extend_ms, lease_checkpoint_ms)?,
            readers: Readers::default(),
            backlog: Backlog::default(),
            agreement,
            levels,
            changes,
            applied,
            now: MonoMillis::default(),
            ticked: None,
            alert_until: MonoMillis::default(),
            fed: false,
            out: Vec::new(),
            settled: Vec::new(),
        })
    }

    /// Takes an input; its effects come with the next [`Member::settle`].
    ///
    /// - Shape: `now` is this boot's monotonic clock, read when the input is handed in, not when it was queued; it may
    ///   stand still. A tick comes after all other waiting inputs: after a pause, the leader's heartbeats must be
    ///   handled before the election timeout fires.
    pub fn feed(&mut self, now: MonoMillis, input: Input) {
        self.now = self.now.max(now);
        self.fed = true;
        self.replica.set_time(self.now);
        if input.changes_cluster() {
            self.alert();
        }
        match input {
            Input::Deadline => {}
            Input::Tick { wall_ms } => self.tick(wall_ms),
            Input::Paused => self.lessor.paused(self.now),
            Input::Propose(command) if self.backlog.is_full() => {
                self.out.push(Effect::Refuse { id: command.id, why: Error::TooManyRequests });
            }
            Input::Propose(command) if !self.levels.permit(&command, self.replica.configuration()) => {
                self.out.push(Effect::Refuse { id: command.id, why: Error::NotCapable });
            }
            Input::Propose(command) => self.replica.propose(command),
            // Its author sends it again.
            Input::Forwarded { .. } if self.backlog.is_full() => {}
            Input::Forwarded { from, batch } => self.replica.forwarded(from, batch),
            Input::BatchRefused { boot, number } => self.replica.batch_refused(boot, number),
            Input::Read(token) => self.read(Reader::Client(token)),
            Input::KeepAlive { token, id } if self.leads() => self.read(Reader::KeepAlive { id, token }),
            // A follower may have acknowledged a grant that the leader has not applied yet: the leader reads up to
            // there.
            Input::TimeToLive { token, id } if self.leads() => self.read(Reader::TimeToLive { id, token }),
            Input::KeepAlive { token, .. } => self.answer(token, Err(Error::NotLeader)),
            Input::TimeToLive { token, id } => self.answer_remaining(token, id),
            Input::Leases(token) => {
                let leases = self.lessor.list();
                self.answer(token, Ok(Answer::Leases(leases)));
            }
            Input::Configure { id, .. } if self.backlog.is_full() => {
                self.out.push(Effect::Refuse { id, why: Error::TooManyRequests });
            }
            Input::Configure { id, steps } => self.replica.configure(id, &steps),
            Input::Applied { index, lease_events, digests, conf_changes } => {
                self.applied = self.applied.max(index);
                self.backlog.applied(index);
                if let Some(newest) = conf_changes.last() {
                    self.agreement.configure(newest.now.clone());
                }
                self.replica.applied(index, &conf_changes);
                self.lessor.applied(&lease_events, self.now);
                self.answer_renewed();
                self.digested(digests);
                self.serve_applied();
            }
            Input::Persisted(ticket) => self.replica.persisted(ticket),
            Input::Peer(message) => self.replica.peer(&message),
            Input::Unreachable(member) => self.replica.unreachable(member),
            Input::Reset(member) => self.replica.reset(member),
            Input::Leaderless => self.replica.leaderless(self.now),
            Input::Transfer(to) => self.replica.transfer(to),
            Input::SnapshotMade { index, term } => self.replica.snapshot_made(index, term),
            // The keeper has not seen the entries that wait for apply.
            Input::Writable(bytes) => self.replica.set_writable(bytes.saturating_sub(self.backlog.bytes())),
            Input::SnapshotSent { to, ok } => self.replica.snapshot_sent(to, ok),
            Input::Members(roster) => self.changes.want(roster),
            Input::Reached { token, member } => {
                let reached = self.replica.reached(member).map(Answer::Reached);
                self.answer(token, reached.ok_or(Error::NotLeader));
            }
            Input::FeatureLevel(level) => self.levels.rose(level),
            Input::Downgraded(level) => self.levels.fell(level),
            Input::Supports { member, level } => self.levels.told(member, level),
            Input::Digest { from, index, chain } => {
                let verdict = self.agreement.told(from, index, chain);
                self.conclude(verdict);
            }
        }
    }

    /// Takes the wall clock, as [`Input::Tick`] does. Set after the inputs, it dates no command before its arrival.
    pub fn set_wall_clock(&mut self, wall_ms: i64) {
        self.replica.set_wall_clock(wall_ms);
    }

    /// Appends the effects of all inputs to `effects`, in the order in which they must be begun. Returns whether
    /// something is left; then settle again.
    pub fn settle(&mut self, effects: &mut Vec<Effect>) -> bool {
        self.fed = false;
        let mut settled = std::mem::take(&mut self.settled);
        let more = self.replica.settle(&mut settled);
        for effect in settled.drain(..) {
            self.pass_on(effect);
        }
        self.settled = settled;
        effects.append(&mut self.out);
        more || self.fed
    }

    /// Leadership as this member sees it now.
    pub fn role(&self) -> Role {
        self.replica.role()
    }

    /// Whether another command would only wait for the current fsync.
    pub fn gathers(&self) -> bool {
        self.replica.gathers()
    }

    /// Whether a tick should follow the inputs at `now`. That costs no wake-up, unlike one at [`Member::next_tick`].
    pub fn takes_tick(&self, now: MonoMillis) -> bool {
        self.ticked.is_none_or(|ticked| now.0 >= ticked.0 + DRIVER_TICK_MS)
    }

    /// When the member needs its next [`Input::Tick`]. Healthy reads and writes need none between raft's.
    pub fn next_tick(&self) -> MonoMillis {
        let Some(ticked) = self.ticked else { return self.now };
        let (soonest, latest) = (MonoMillis(ticked.0 + DRIVER_TICK_MS), MonoMillis(ticked.0 + DRIVER_TICK_MS_MAX));
        if ticked < self.alert_until {
            return soonest;
        }
        self.replica.next_tick().min(self.lessor.next_due().unwrap_or(latest)).clamp(soonest, latest)
    }

    /// Bytes of the log's entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.replica.log_bytes()
    }

    /// When the member wants [`Input::Deadline`], to end a delay before the next tick.
    pub fn deadline(&self) -> Option<MonoMillis> {
        self.replica.deadline()
    }

    /// Whether another read would only wait for the current round of reads.
    pub fn reads_wait(&self) -> bool {
        self.replica.reads_wait()
    }

    /// The configuration as of the applied index.
    pub fn configuration(&self) -> &Configuration {
        self.replica.configuration()
    }

    /// Counts the leases that ended by this member's expiries, since its start.
    pub fn leases_expired(&self) -> u64 {
        self.lessor.expired()
    }

    fn alert(&mut self) {
        self.alert_until = MonoMillis(self.now.0 + ALERT_MS);
    }

    fn tick(&mut self, wall_ms: i64) {
        let now = self.now;
        // A long gap between two ticks is a pause too, even without an input that says so.
        if self.ticked.is_some_and(|ticked| now.0 - ticked.0 >= LEASE_PAUSE_MS) {
            self.lessor.paused(now);
        }
        self.ticked = Some(now);
        self.replica.tick(now, wall_ms);
        if let Some(command) = self.lessor.checkpoints(now) {
            self.propose(command);
        }
        if let Some(level) = self.levels.wanted(self.replica.configuration(), self.replica.role()) {
            let command = self.lessor.own_command(Request::FeatureLevel(mechipb::FeatureLevel { level }));
            self.levels.proposed(command.0);
            self.propose(command);
        }
        self.change_members();
        if let Some(term) = self.lessor.wants_expiry_check(now) {
            self.read(Reader::Expiry { asked: now, term });
        }
    }

    /// Lets a leader propose the next step towards the listed members.
    fn change_members(&mut self) {
        if !self.replica.may_configure() {
            return;
        }
        let replica = &self.replica;
        let reached = |member| replica.reached(member).and_then(|reached| reached.member);
        let Some(last) = replica.reached(MemberId(0)).map(|reached| reached.leader) else { return };
        match self.changes.next(replica.configuration(), self.now, last, reached) {
            None => return,
            Some(Move::Change(step)) => self.replica.configure(OWN_CHANGE, &[step]),
            Some(Move::HandOver) => self.replica.transfer(MemberId(0)),
        }
        self.fed = true;
    }

    /// Whether this member answers questions about leases, perhaps only once its lessor is active: no other member can.
    fn leads(&self) -> bool {
        self.lessor.is_promoted() || self.replica.role().kind == RoleKind::Leader
    }

    fn answer_remaining(&mut self, token: Token, id: LeaseId) {
        let answer = self.lessor.remaining(id, self.now).map(Answer::Remaining);
        self.answer(token, answer);
    }

    fn answer(&mut self, token: Token, answer: Result<Answer, Error>) {
        self.out.push(Effect::Answered { token, answer });
    }

    fn propose(&mut self, (id, request): (u64, Request)) {
        self.fed = true;
        self.replica.propose(Command { id, internal: true, request: Some(request), ..Command::default() });
    }

    fn read(&mut self, reader: Reader) {
        self.fed = true;
        let token = self.readers.ask(reader);
        self.replica.read(token);
    }

    /// Passes an effect of the replica on to the server, except for the answers to this member's own commands and
    /// reads, and for read points, which wait here until they are applied.
    fn pass_on(&mut self, effect: Effect) {
        match effect {
            Effect::Refuse { id, .. } | Effect::Unknown { id, .. } if id >= OWN_COMMANDS => {
                self.lessor.undone(id, self.now);
                self.levels.undone(id);
                return self.answer_renewed();
            }
            Effect::Answered { token, answer: Ok(Answer::ReadAt(at)) } => {
                self.readers.confirmed(token, at);
                return self.serve_applied();
            }
            Effect::Answered { token, answer: Err(why) } => return self.read_refused(token, why),
            Effect::Apply(ref entries) => self.backlog.add(entries),
            Effect::Role(role) => {
                self.alert();
                if self.lessor.role_changed(role) {
                    self.read(Reader::Promotion { term: role.term });
                }
                self.answer_renewed();
            }
            _ => {}
        }
        self.out.push(effect);
    }

    fn read_refused(&mut self, token: Token, why: Error) {
        match self.readers.take(token) {
            Some(Reader::Client(token) | Reader::KeepAlive { token, .. } | Reader::TimeToLive { token, .. }) => {
                self.answer(token, Err(why));
            }
            Some(Reader::Expiry { .. }) => self.lessor.check_refused(),
            Some(reader @ Reader::Promotion { term }) if self.lessor.is_promoting(term) => self.read(reader),
            Some(Reader::Promotion { .. }) | None => {}
        }
    }

    /// Serves the reads whose read point is applied, in the order of their arrival.
    fn serve_applied(&mut self) {
        while let Some((at, reader)) = self.readers.next_served(self.applied) {
            match reader {
                Reader::Client(token) => self.answer(token, Ok(Answer::ReadAt(at))),
                // The read point that makes the lessor active was requested before, so the next round finds it active.
                Reader::KeepAlive { .. } | Reader::TimeToLive { .. } if !self.lessor.is_active() && self.leads() => {
                    self.read(reader);
                }
                Reader::TimeToLive { id, token } => self.answer_remaining(token, id),
                Reader::KeepAlive { id, token } => {
                    if let Some(command) = self.lessor.keep_alive(id, self.now, token) {
                        self.propose(command);
                    }
                    self.answer_renewed();
                }
                Reader::Promotion { term } => {
                    if self.lessor.promote(term, self.now) {
                        self.out.push(Effect::LessorActive(term));
                    }
                }
                Reader::Expiry { asked, term } => {
                    for command in self.lessor.expire(asked, term) {
                        self.propose(command);
                    }
                }
            }
        }
    }

    fn answer_renewed(&mut self) {
        for (token, outcome) in self.lessor.take_renewed() {
            self.answer(token, outcome.map(Answer::Renewed));
        }
    }

    /// Sends the digests of applied entries to all other members, and compares.
    fn digested(&mut self, digests: Vec<(Index, u64)>) {
        for (index, chain) in digests {
            let others: Vec<MemberId> = self.agreement.others().collect();
            self.out.extend(others.into_iter().map(|to| Effect::Digest { to, index, chain }));
            let verdict = self.agreement.applied(index, chain);
            self.conclude(verdict);
        }
    }

    fn conclude(&mut self, verdict: Option<Verdict>) {
        match verdict {
            None => {}
            Some(Verdict::Diverged { index }) => self.out.push(Effect::Diverged { index }),
            // No majority agrees, so no member can be fenced: all members refuse writes, as in etcd.
            Some(Verdict::Split { .. }) if self.replica.role().settled => {
                let alarm = pb::AlarmRequest {
                    action: pb::alarm_request::AlarmAction::Activate.into(),
                    member_id: 0,
                    alarm: pb::AlarmType::Corrupt.into(),
                };
                let command = self.lessor.own_command(Request::Alarm(alarm));
                self.propose(command);
            }
            Some(Verdict::Split { .. }) => {}
        }
    }
}
