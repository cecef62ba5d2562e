//! One member of the cluster, as a state machine without a clock, a thread or any I/O.
//!
//! The caller feeds the [`Member`] any number of inputs. It then settles the member until nothing is left, and begins
//! the returned effects in their order. The server's driver thread does so in production, and the simulator in
//! simulated time.
//!
//! At the centre is the [`replica`], which replicates the log and confirms reads. The member adds the duties that use
//! the log: expiring leases, comparing digests, raising the feature level and changing the configuration. These duties
//! propose commands and request reads of their own. These internal requests use a higher range of ids than clients do,
//! so the member can recognise their answers, and handle them itself.
//!
//! A *read point* is a commit index that a quorum has confirmed. A read is served once its read point is applied.

mod pace;
pub mod replica;
mod divergence;
mod backlog;
mod membership_changes;
mod levels;
mod readers;
#[cfg(test)]
mod tests;

use crate::effect::{Answer, Effect, Role, RoleKind};
use crate::input::{Input, Token};
use crate::lease::LeaseEvent;
use crate::lessor::{Lessor, OwnCommand, Renewed};
use crate::limits::{DRIVER_TICK_MS_MAX, DRIVER_TICK_MS_MIN, FAST_TICKS_MS, LEASE_PAUSE_MS};
use crate::membership::{AppliedChange, Configuration, Roster};
use crate::outcome::{Error, Fatal};
use crate::propose::OWN_COMMAND_ID_BASE;
use crate::raft::{BEST_SUCCESSOR, ReplicaConfig};
use crate::types::entry::LogTail;
use crate::types::{Index, LeaseId, MonoMillis, Term};
use backlog::Backlog;
use divergence::{Agreement, Verdict};
use levels::Levels;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, Command, command::Request};
use membership_changes::{Changes, Move};
use readers::{ConfirmedRead, Reader, Readers};
use replica::Replica;

/// The id of the configuration changes that this member proposes by itself. No command gets this id.
const OWN_CHANGE: u64 = OWN_COMMAND_ID_BASE;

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
        Self {
            replica,
            tail: LogTail::default(),
            applied: 0,
            snapshot: (0, 0),
            leases: Vec::new(),
            lease_checkpoint_ms: crate::lessor::deadlines::CHECKPOINT_INTERVAL_MS,
            feature_level: crate::feature_level::LEVEL,
            roster: Roster::default(),
        }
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
    /// The applied index of the replicated state.
    applied: Index,

    now: MonoMillis,
    last_tick: Option<MonoMillis>,
    /// Until this time the member ticks at its highest rate, because the cluster has changed. Ticks drive the reactions
    /// to that: elections, configuration changes and raises of the feature level.
    fast_ticks_until: MonoMillis,

    /// Whether the replica has been given work since its last settle began.
    needs_settle: bool,
    /// The effects for the server since the last settle.
    out: Vec<Effect>,
    /// The buffer for the replica's effects. It is empty between two settles, and only saves an allocation.
    replica_effects: Vec<Effect>,
}

impl Member {
    /// Restores a member from its log and state.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if log, leases and applied index contradict each other. Recovery rules that out.
    pub fn new(config: MemberConfig) -> Result<Self, Fatal> {
        let own = config.replica.member;
        let election_timeout_ms = config.replica.election_timeout_ms();
        let agreement = Agreement::new(own, config.replica.conf.clone());

        let mut replica = Replica::new(config.replica, config.tail, config.applied)?;
        let (snapshot_index, snapshot_term) = config.snapshot;
        if snapshot_index > 0 {
            replica.snapshot_made(snapshot_index, snapshot_term);
        }

        Ok(Self {
            replica,
            lessor: Lessor::new(config.leases, election_timeout_ms, config.lease_checkpoint_ms)?,
            readers: Readers::default(),
            backlog: Backlog::default(),
            agreement,
            levels: Levels::new(own, config.feature_level),
            changes: Changes::new(own, election_timeout_ms, config.roster),
            applied: config.applied,
            now: MonoMillis::default(),
            last_tick: None,
            fast_ticks_until: MonoMillis::default(),
            needs_settle: false,
            out: Vec::new(),
            replica_effects: Vec::new(),
        })
    }

    /// Takes an input. Its effects come with the next [`Member::settle`].
    ///
    /// `now` is this boot's monotonic clock at the time of the call, not at the time when the input was queued. A tick
    /// must be fed after all other waiting inputs: after a pause, the leader's heartbeats must be handled before the
    /// election timeout fires.
    pub fn feed(&mut self, now: MonoMillis, input: Input) {
        self.now = self.now.max(now);
        self.needs_settle = true;
        self.replica.set_time(self.now);
        if input.changes_cluster() {
            self.begin_fast_ticks();
        }

        match input {
            // Time.
            Input::Tick { wall_ms } => self.tick(wall_ms),
            Input::Paused => self.lessor.paused(self.now),
            Input::Deadline => {}

            // Writes. It is safe to drop a forwarded batch, since its author sends it again.
            Input::Propose(command) => self.propose_for_client(command),
            Input::Forwarded { .. } if self.backlog.is_full() => {}
            Input::Forwarded { from, batch } => self.replica.forwarded(from, batch),
            Input::BatchRefused { boot, number } => self.replica.batch_refused(boot, number),
            Input::Configure { id, .. } if self.backlog.is_full() => self.refuse(id, Error::TooManyRequests),
            Input::Configure { id, steps } => self.replica.configure(id, &steps),

            // Questions of clients.
            Input::Read(token) => self.read(Reader::Client(token)),
            Input::KeepAlive { token, id } if self.leads() => self.read(Reader::KeepAlive { id, token }),
            Input::KeepAlive { token, .. } => self.answer(token, Err(Error::NotLeader)),
            // The leader needs a read point, since a follower may have acknowledged a grant that is not applied here.
            Input::TimeToLive { token, id } if self.leads() => self.read(Reader::TimeToLive { id, token }),
            Input::TimeToLive { token, id } => self.answer_remaining(token, id),
            Input::Leases(token) => self.answer(token, Ok(Answer::Leases(self.lessor.list()))),
            Input::Progress { token, member } => {
                let progress = self.replica.progress(member).ok_or(Error::NotLeader);
                self.answer(token, progress.map(Answer::Progress));
            }

            // The results of apply.
            Input::Applied { index, lease_events, digests, conf_changes } => {
                self.follow_applied(index, &conf_changes, &lease_events);
                self.share_digests(digests);
                self.serve_applied_reads();
            }
            Input::Members(roster) => self.changes.set_roster(roster),
            Input::FeatureLevel(level) => self.levels.raised(level),
            Input::Downgraded(level) => self.levels.lowered(level),

            // The disk.
            Input::Persisted(ticket) => self.replica.persisted(ticket),
            Input::LogRead { to, first, entries } => self.replica.log_read(to, first, entries),
            Input::Trimmed(index) => self.replica.trimmed(index),
            Input::SnapshotMade { index, term } => self.replica.snapshot_made(index, term),
            Input::Room(room) => self.replica.set_room(room),

            // The other members.
            Input::Peer(message) => self.replica.peer(&message),
            Input::Unreachable(member) => self.replica.unreachable(member),
            Input::Reset(member) => self.replica.reset(member),
            Input::Leaderless => self.replica.leaderless(self.now),
            Input::Transfer(to) => self.replica.transfer(to),
            Input::SnapshotSent { to, ok } => self.replica.snapshot_sent(to, ok),
            Input::Supports { member, level } => self.levels.set_supported(member, level),
            Input::Digest { from, index, chain } => {
                if let Some(verdict) = self.agreement.add_peer_digest(from, index, chain) {
                    self.act_on_verdict(verdict);
                }
            }
        }
    }

    /// Sets the wall clock for the next batches, as [`Input::Tick`] does. Call it after feeding the inputs, so that no
    /// command is dated before its arrival.
    pub fn set_wall_clock(&mut self, wall_ms: i64) {
        self.replica.set_wall_clock(wall_ms);
    }

    /// Appends the effects of all inputs to `effects`, in the order in which they must be begun. Returns whether the
    /// caller must settle again.
    pub fn settle(&mut self, effects: &mut Vec<Effect>) -> bool {
        self.needs_settle = false;

        let mut replica_effects = std::mem::take(&mut self.replica_effects);
        let is_replica_unsettled = self.replica.settle(&mut replica_effects);
        for effect in replica_effects.drain(..) {
            self.handle_effect(effect);
        }
        self.replica_effects = replica_effects;

        // Handling an effect may have given the replica a new command or read.
        effects.append(&mut self.out);
        is_replica_unsettled || self.needs_settle
    }

    /// Leadership as this member sees it now.
    pub fn role(&self) -> Role {
        self.replica.role()
    }

    /// Whether this leader is holding commands back to batch them; see [`Replica::gathers`].
    pub fn gathers(&self) -> bool {
        self.replica.gathers()
    }

    /// Whether a caller that is awake anyway should feed a tick at `now`. That may save the wake-up for
    /// [`Member::next_tick`].
    pub fn should_tick_at(&self, now: MonoMillis) -> bool {
        self.last_tick.is_none_or(|last_tick| now.0 >= last_tick.0 + DRIVER_TICK_MS_MIN)
    }

    /// When the member needs its next [`Input::Tick`]. In a healthy cluster, that is raft's next tick.
    pub fn next_tick(&self) -> MonoMillis {
        let Some(last_tick) = self.last_tick else { return self.now };
        let soonest = MonoMillis(last_tick.0 + DRIVER_TICK_MS_MIN);
        let latest = MonoMillis(last_tick.0 + DRIVER_TICK_MS_MAX);
        if last_tick < self.fast_ticks_until {
            return soonest;
        }

        let leases_due = self.lessor.next_due().unwrap_or(latest);
        self.replica.next_tick().min(leases_due).clamp(soonest, latest)
    }

    /// The WAL should keep the entries after this one, for members that lag.
    pub fn log_needed_after(&self) -> Index {
        self.replica.log_needed_after()
    }

    /// The bytes of the log's entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.replica.log_bytes()
    }

    /// When the member needs [`Input::Deadline`] to send an entry or a commit notice that it has delayed. Ticks are too
    /// coarse for these short delays.
    pub fn deadline(&self) -> Option<MonoMillis> {
        self.replica.deadline()
    }

    /// Whether a read index round is in progress, so that a new read would have to wait for it to end.
    pub fn has_read_round(&self) -> bool {
        self.replica.has_read_round()
    }

    /// The configuration as of the applied index.
    pub fn configuration(&self) -> &Configuration {
        self.replica.configuration()
    }

    /// The number of leases that this member's expiries have ended since its start.
    pub fn leases_expired(&self) -> u64 {
        self.lessor.expired_count()
    }
}

/// Ticks, and the duties that they drive.
impl Member {
    fn begin_fast_ticks(&mut self) {
        self.fast_ticks_until = MonoMillis(self.now.0 + FAST_TICKS_MS);
    }

    fn tick(&mut self, wall_ms: i64) {
        let now = self.now;

        // A long gap between two ticks means that the process was frozen, even if no `Input::Paused` has arrived.
        if self.last_tick.is_some_and(|last_tick| now.0 - last_tick.0 >= LEASE_PAUSE_MS) {
            self.lessor.paused(now);
        }
        self.last_tick = Some(now);
        self.replica.tick(now, wall_ms);

        if let Some(command) = self.lessor.checkpoints(now) {
            self.propose(command);
        }
        self.raise_feature_level();
        self.change_configuration();
        if let Some(term) = self.lessor.begin_expiry_check(now) {
            self.read(Reader::Expiry { requested_at: now, term });
        }
    }

    /// Lets a leader propose a higher feature level, if all members support one.
    fn raise_feature_level(&mut self) {
        let Some(level) = self.levels.level_to_propose(self.replica.configuration(), self.replica.role()) else {
            return;
        };

        let command = self.own_command(Request::FeatureLevel(mechipb::FeatureLevel { level }));
        self.levels.proposed(command.id);
        self.propose(command);
    }

    /// Lets a leader take the next step from the configuration towards the list of members.
    fn change_configuration(&mut self) {
        if !self.replica.may_configure() {
            return;
        }

        let replica = &self.replica;
        let matched = |member| replica.progress(member).and_then(|progress| progress.matched);
        let next_move = self.changes.next(replica.configuration(), self.now, replica.last_index(), matched);
        let Some(next_move) = next_move else { return };

        match next_move {
            Move::Change(step) => self.replica.configure(OWN_CHANGE, &[step]),
            Move::HandOver => self.replica.transfer(BEST_SUCCESSOR),
        }
        self.needs_settle = true;
    }
}

/// Commands and their results.
impl Member {
    fn propose_for_client(&mut self, command: Command) {
        if self.backlog.is_full() {
            self.refuse(command.id, Error::TooManyRequests);
        } else if !self.levels.permits(&command, self.replica.configuration()) {
            self.refuse(command.id, Error::NotCapable);
        } else {
            self.replica.propose(command);
        }
    }

    /// Gives an id to a command of this member itself. The lessor makes most of these commands, so it owns the counter.
    fn own_command(&mut self, request: Request) -> OwnCommand {
        self.lessor.own_command(request)
    }

    /// Proposes a command of this member itself.
    fn propose(&mut self, OwnCommand { id, request }: OwnCommand) {
        self.needs_settle = true;
        self.replica.propose(Command { id, internal: true, request: Some(request), ..Command::default() });
    }

    fn refuse(&mut self, id: u64, why: Error) {
        self.out.push(Effect::Refuse { id, why });
    }

    /// Handles an effect of the replica, and passes it on to the server unless it concerns only this member.
    fn handle_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Refuse { id, .. } | Effect::Unknown { id, .. } if id >= OWN_COMMAND_ID_BASE => {
                self.lessor.command_failed(id, self.now);
                self.levels.command_failed(id);
                self.answer_keep_alives();
            }

            // The read is answered only once this member has applied its read point.
            Effect::Answered { token, answer: Ok(Answer::ReadAt(read_point)) } => {
                self.readers.confirm(token, read_point);
                self.serve_applied_reads();
            }
            Effect::Answered { token, answer: Err(why) } => self.read_refused(token, why),

            Effect::Apply(entries) => {
                self.backlog.add(&entries);
                self.out.push(Effect::Apply(entries));
            }
            Effect::Role(role) => {
                self.follow_role(role);
                self.out.push(Effect::Role(role));
            }
            other => self.out.push(other),
        }
    }

    fn follow_role(&mut self, role: Role) {
        self.begin_fast_ticks();

        let needs_promotion = self.lessor.role_changed(role);
        if needs_promotion {
            self.read(Reader::Promotion { term: role.term });
        }
        self.answer_keep_alives();
    }

    /// Tells the parts of this member that all entries up to `index` are applied.
    fn follow_applied(&mut self, index: Index, conf_changes: &[AppliedChange], lease_events: &[LeaseEvent]) {
        self.applied = self.applied.max(index);
        self.backlog.applied(index);

        if let Some(newest) = conf_changes.last() {
            self.agreement.configure(newest.now.clone());
        }
        self.replica.applied(index, conf_changes);

        self.lessor.applied(lease_events, self.now);
        self.answer_keep_alives();
    }
}

/// Reads, and the questions about leases that need one.
impl Member {
    /// Requests a read point for `reader`.
    fn read(&mut self, reader: Reader) {
        self.needs_settle = true;
        let token = self.readers.register(reader);
        self.replica.read(token);
    }

    fn read_refused(&mut self, token: Token, why: Error) {
        let Some(reader) = self.readers.take(token) else { return };
        match reader {
            Reader::Client(token) | Reader::KeepAlive { token, .. } | Reader::TimeToLive { token, .. } => {
                self.answer(token, Err(why));
            }
            Reader::Expiry { .. } => self.lessor.expiry_check_refused(),
            // The lessor cannot become active without this read point, so it is requested again.
            Reader::Promotion { term } if self.lessor.is_promoting(term) => self.read(reader),
            Reader::Promotion { .. } => {}
        }
    }

    /// Serves the readers whose read points are applied, in the order of their arrival.
    fn serve_applied_reads(&mut self) {
        while let Some(confirmed) = self.readers.pop_applied(self.applied) {
            self.serve_read(confirmed);
        }
    }

    fn serve_read(&mut self, ConfirmedRead { read_point, reader }: ConfirmedRead) {
        match reader {
            Reader::Client(token) => self.answer(token, Ok(Answer::ReadAt(read_point))),

            // A new leader's lessor still waits for the read point that makes it active. Request a new read point for
            // this reader, so that it is served after the promotion.
            Reader::KeepAlive { .. } | Reader::TimeToLive { .. } if !self.lessor.is_active() && self.leads() => {
                self.read(reader);
            }
            Reader::TimeToLive { id, token } => self.answer_remaining(token, id),
            Reader::KeepAlive { id, token } => {
                if let Some(command) = self.lessor.keep_alive(id, self.now, token) {
                    self.propose(command);
                }
                self.answer_keep_alives();
            }

            Reader::Promotion { term } => {
                if self.lessor.promote(term, self.now) {
                    self.out.push(Effect::LessorActive(term));
                }
            }
            Reader::Expiry { requested_at, term } => {
                for command in self.lessor.expire(requested_at, term) {
                    self.propose(command);
                }
            }
        }
    }

    /// Whether this member is responsible for questions about leases, even if its lessor is not active yet.
    fn leads(&self) -> bool {
        self.lessor.is_active_or_promoting() || self.replica.role().kind == RoleKind::Leader
    }

    fn answer_remaining(&mut self, token: Token, id: LeaseId) {
        let answer = self.lessor.remaining(id, self.now).map(Answer::Remaining);
        self.answer(token, answer);
    }

    /// Answers the keep-alives for which the lessor has an outcome.
    fn answer_keep_alives(&mut self) {
        for Renewed { token, outcome } in self.lessor.take_renewed() {
            self.answer(token, outcome.map(Answer::Renewed));
        }
    }

    fn answer(&mut self, token: Token, answer: Result<Answer, Error>) {
        self.out.push(Effect::Answered { token, answer });
    }
}

/// The comparison of digests.
impl Member {
    /// Sends this member's digests to all other members, and compares them with those that it has received.
    fn share_digests(&mut self, digests: Vec<(Index, u64)>) {
        for (index, chain) in digests {
            for to in self.agreement.others() {
                self.out.push(Effect::Digest { to, index, chain });
            }

            if let Some(verdict) = self.agreement.add_own_digest(index, chain) {
                self.act_on_verdict(verdict);
            }
        }
    }

    fn act_on_verdict(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Diverged { index } => self.out.push(Effect::Diverged { index }),
            // It is unknown which member is wrong. So the leader raises the alarm that makes all members refuse writes,
            // as in etcd.
            Verdict::Split { .. } if self.replica.role().is_established_leader() => self.raise_corrupt_alarm(),
            Verdict::Split { .. } => {}
        }
    }

    fn raise_corrupt_alarm(&mut self) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: 0,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        let command = self.own_command(Request::Alarm(alarm));
        self.propose(command);
    }
}
