//! One member's process: production code, whose steps the simulator calls.
//!
//! In production, the log, apply, the watches, and store and snapshots have threads; here each has a queue and a step
//! function.

mod keeper;
mod log;
mod open;

use super::ledger::Ledger;
use super::machine::{Machine, SNAP_DIR, WAL_DIR};
use super::options::{Options, STORE_SPARE_BYTES};
use super::volume::Volume;
use super::work::{Ask, Outcome};
use crate::tested_core::apply::state::State;
use crate::tested_core::apply::{self, Outcomes, kv};
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::disk::{self, Disk};
use crate::tested_core::effect::{Answer, Effect, Role, RoleKind};
use crate::tested_core::feature_level;
use crate::tested_core::input::{Input, Ticket, Token};
use crate::tested_core::keeper::{Files, Keeper};
use crate::tested_core::member::{Member, MemberConfig};
use crate::tested_core::membership::Configuration;
use crate::tested_core::outcome::{Error, Fatal};
use crate::tested_core::raft::ReplicaConfig;
use crate::tested_core::recovery::replay::{Base, open_base, replay, tail};
use crate::tested_core::recovery::restore;
use crate::tested_core::snapshot::manifest::Manifest;
use crate::tested_core::snapshot::{self};
use crate::tested_core::store::Values;
use crate::tested_core::store::catalog::{Catalog, Sizes, Stored};
use crate::tested_core::store::checkpoint::Checkpoint;
use crate::tested_core::store::in_memory::MemStore;
use crate::tested_core::store::usable_checkpoint::{self, Unusable};
use crate::tested_core::types::entry::Entry;
use crate::tested_core::types::entry::LogTail;
use crate::tested_core::types::{Index, LeaseId, MemberId, MonoMillis, Term};
use crate::tested_core::wal::record::Record;
use crate::tested_core::wal::{self, Wal, WalOptions};
use crate::tested_core::watch::{Config, Header, Input as HubInput, Load, StreamId, WatchHub};
use bytes::Bytes;
use log::{Round, WalAsk, Writing};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::Command;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;

/// Messages between members.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub(super) enum Wire {
    Raft(Bytes),
    Batch(Bytes),
    Digest {
        index: Index,
        chain: u64,
    },
    /// A client's keep-alive that a follower forwards, with the operation's number.
    KeepAlive {
        op: u64,
        id: LeaseId,
    },
    /// The leader's answer to it.
    Renewed {
        op: u64,
        answer: Result<i64, Error>,
    },
}

/// The effects of a step outside of the process.
#[derive(Debug)]
#[allow(missing_docs)]
pub(super) enum Act {
    Send {
        to: u64,
        wire: Wire,
    },
    Reply {
        op: u64,
        outcome: Outcome,
    },
    Watch {
        stream: u64,
        message: Bytes,
        cost: usize,
    },
    Role(Role),
    /// Records that the log was asked to store.
    Asked(Vec<Record>),
    Committed(Vec<Entry>),
    Offer {
        to: u64,
        index: Index,
        term: Term,
    },
    Diverged(Index),
}

/// The prefix of errors of the disk and of found damage.
pub(super) const DISK: &str = "disk: ";
/// See [`DISK`].
pub(super) const REFUSED: &str = "refused: ";

/// A read that waits for its read point.
struct Waiting {
    range: pb::RangeRequest,
}

/// A running member.
pub(super) struct Process {
    /// Its id.
    pub(super) id: u64,
    /// Its boot counter.
    pub(super) boot: u64,
    /// The state as far as it is applied.
    pub(super) state: State,
    /// The watches.
    pub(super) hub: WatchHub,
    core: Member,
    disk: SimDisk,
    volume: Rc<Volume>,
    wal: Wal<SimDisk>,
    store: Rc<MemStore>,
    catalog: Catalog,
    keeper: Keeper<SimDisk>,
    observed: keeper::Observed,
    options: Options,
    /// The snapshot that the WAL has recorded last.
    recorded: Index,
    /// The hub's loads, which its next step ends.
    loads: Vec<Load>,
    wal_queue: Vec<WalAsk>,
    /// Records for which the disk had no space.
    unwritten: Option<Writing>,
    round: Option<Round>,
    /// Faults of its disk that had already had an effect when it started.
    struck: u64,
    to_apply: VecDeque<Entry>,
    reads: BTreeMap<u64, Waiting>,
    /// Pending keep-alives and the member that forwarded each; 0 for one of an own client.
    renewals: BTreeMap<u64, (u64, LeaseId)>,
    /// A read index of this process is applied, so serializable reads no longer go back in time.
    caught_up: bool,
    /// A snapshot is being transferred; its files must not be removed as garbage.
    pub(super) fetching: bool,
    effects: Vec<Effect>,
    conf_before: Configuration,
    /// The configuration by which it counted votes after its last step.
    conf_settled: Configuration,
}

/// Names the source of an error, so that the simulator can tell whether a fault of the disk explains it.
fn say(context: &str) -> impl FnOnce(Fatal) -> String {
    move |fatal| match &fatal {
        Fatal::Corrupt { .. } => format!("{REFUSED}{context}: {fatal}"),
        Fatal::Io { source, .. } if disk::is_full(source) || source.to_string().contains("injected") => {
            format!("{DISK}{context}: {fatal}")
        }
        _ => format!("{context}: {fatal}"),
    }
}

/// The same for an error of the disk itself.
pub(super) fn say_io(context: &str) -> impl FnOnce(io::Error) -> String {
    let context = context.to_owned();
    move |source| say(&context)(Fatal::Io { context: "the disk".into(), source })
}

impl Process {
    /// The leader according to this member.
    pub(super) fn role(&self) -> Role {
        self.core.role()
    }

    /// The configuration by which it counts votes.
    pub(super) fn conf(&self) -> &Configuration {
        self.core.configuration()
    }

    /// The configuration by which it counted votes one step earlier.
    pub(super) fn conf_before(&self) -> &Configuration {
        &self.conf_before
    }

    /// Passes an input to the core.
    pub(super) fn feed(&mut self, now: MonoMillis, input: Input) {
        self.core.feed(now, input);
    }

    /// Whether the core has asked for a tick by `now`.
    pub(super) fn needs_tick(&self, now: MonoMillis) -> bool {
        self.core.next_tick() <= now
    }

    /// Receives a message of another member.
    pub(super) fn receive(&mut self, now: MonoMillis, from: u64, wire: Wire, acts: &mut Vec<Act>) {
        match wire {
            Wire::Raft(message) => self.core.feed(now, Input::Peer(message)),
            Wire::Batch(batch) => self.core.feed(now, Input::Forwarded { from: MemberId(from), batch }),
            Wire::Digest { index, chain } => {
                self.core.feed(now, Input::Digest { from: MemberId(from), index, chain });
            }
            Wire::KeepAlive { op, id } => {
                if let std::collections::btree_map::Entry::Vacant(free) = self.renewals.entry(op) {
                    free.insert((from, id));
                    self.core.feed(now, Input::KeepAlive { token: Token(op), id });
                }
            }
            Wire::Renewed { op, answer } => {
                if self.renewals.remove(&op).is_some() {
                    acts.push(Act::Reply { op, outcome: Outcome::renewed(answer) });
                }
            }
        }
    }

    /// Receives a client's request.
    pub(super) fn request(&mut self, now: MonoMillis, op: u64, ask: Ask, acts: &mut Vec<Act>) -> Result<(), String> {
        match ask {
            Ask::Write(request) => {
                let command = Command { id: op, request: Some(request), ..Command::default() };
                self.core.feed(now, Input::Propose(command));
            }
            Ask::Configure(steps) => self.core.feed(now, Input::Configure { id: op, steps }),
            Ask::Range(range) if range.serializable && self.caught_up => {
                let outcome = self.range(&range)?;
                acts.push(Act::Reply { op, outcome });
            }
            Ask::Range(range) => {
                self.reads.insert(op, Waiting { range });
                self.core.feed(now, Input::Read(Token(op)));
            }
            Ask::KeepAlive(id) => {
                self.renewals.insert(op, (0, id));
                self.core.feed(now, Input::KeepAlive { token: Token(op), id });
            }
        }
        Ok(())
    }

    fn range(&mut self, range: &pb::RangeRequest) -> Result<Outcome, String> {
        // As the server does, it caches a value that it has to load, with its neighbours.
        if let Some(item) = self.state.mvcc.get(&range.key, i64::MAX).filter(|item| !item.resident) {
            let loaded = self.values().neighbours(item.mod_revision).map_err(say("range"))?;
            self.state.mvcc.admit(loaded, self.keeper.budget().limit);
        }
        let revision = self.state.mvcc.revision();
        let result =
            kv::range(&self.state.mvcc, range, revision, &Stored(&self.catalog, &*self.store)).map_err(say("range"))?;
        Ok(Outcome::Read { at: self.state.applied_index, revision, result })
    }

    /// Lets the core process its inputs, and returns the effects in order.
    pub(super) fn settle(&mut self, now: MonoMillis, acts: &mut Vec<Act>) -> Result<(), String> {
        self.conf_before = std::mem::replace(&mut self.conf_settled, self.core.configuration().clone());
        for _ in 0..SETTLES_MAX {
            let mut effects = std::mem::take(&mut self.effects);
            let more = self.core.settle(&mut effects);
            for effect in effects.drain(..) {
                self.perform(now, effect, acts)?;
            }
            self.effects = effects;
            let conf = self.core.configuration();
            if self.core.role().kind == RoleKind::Leader && !conf.members().any(|member| member.0 == self.id) {
                return Err(format!("R11: {} leads after its removal, under {conf:?}", self.id));
            }
            if !more {
                return Ok(());
            }
        }
        Err(format!("the core of {} does not settle", self.id))
    }

    fn perform(&mut self, now: MonoMillis, effect: Effect, acts: &mut Vec<Act>) -> Result<(), String> {
        match effect {
            Effect::Persist { ticket, records, sync } => {
                let state = records.iter().position(|record| matches!(record, Record::HardState(_)));
                if state.is_some_and(|place| place + 1 != records.len()) {
                    return Err("R9: a write whose hard state stands before its entries".into());
                }
                acts.push(Act::Asked(records.clone()));
                self.wal_queue.push(WalAsk::Persist { ticket, records, sync });
            }
            Effect::Send { to, message, .. } => acts.push(Act::Send { to: to.0, wire: Wire::Raft(message) }),
            Effect::Forward { to, batch } => acts.push(Act::Send { to: to.0, wire: Wire::Batch(batch) }),
            Effect::RefuseBatch { to, why, .. } => return Err(format!("a batch of {to} is refused: {why}")),
            Effect::Digest { to, index, chain } => {
                acts.push(Act::Send { to: to.0, wire: Wire::Digest { index, chain } });
            }
            Effect::Apply(entries) => {
                acts.push(Act::Committed(entries.clone()));
                self.to_apply.extend(entries);
            }
            Effect::Answered { token, answer } => self.answered(now, token.0, answer, acts)?,
            Effect::Refuse { id, why } => acts.push(Act::Reply { op: id, outcome: Outcome::Refused(why) }),
            Effect::Unknown { id, .. } => acts.push(Act::Reply { op: id, outcome: Outcome::Unknown }),
            Effect::Role(role) => acts.push(Act::Role(role)),
            Effect::LessorActive(_) | Effect::SlowDisk { .. } => {}
            Effect::BuildSnapshot => self.want_snapshot(now)?,
            Effect::LeaderLacks { committed } => return Err(format!("R12: a leader lacks entry {committed}")),
            Effect::SendSnapshot { to, index, term } => acts.push(Act::Offer { to: to.0, index, term }),
            Effect::Diverged { index } => acts.push(Act::Diverged(index)),
        }
        Ok(())
    }

    fn answered(
        &mut self,
        _now: MonoMillis,
        op: u64,
        answer: Result<Answer, Error>,
        acts: &mut Vec<Act>,
    ) -> Result<(), String> {
        if let Some(waiting) = self.reads.remove(&op) {
            let outcome = match answer {
                Ok(Answer::ReadAt(at)) if at <= self.state.applied_index => {
                    self.caught_up = true;
                    self.range(&waiting.range)?
                }
                Ok(answer) => {
                    return Err(format!("K7: read {op} is answered {answer:?} at {}", self.state.applied_index));
                }
                Err(why) => Outcome::Refused(why),
            };
            acts.push(Act::Reply { op, outcome });
            return Ok(());
        }
        let Some((from, id)) = self.renewals.get(&op).copied() else {
            return Err(format!("question {op} was answered twice"));
        };
        let answer = answer.map(|answer| if let Answer::Renewed(ttl) = answer { ttl } else { i64::MIN });
        // Only the leader can decide these, so they are forwarded to it.
        let leader = self.role().leader.filter(|leader| leader.0 != self.id);
        if answer == Err(Error::NotLeader)
            && from == 0
            && let Some(leader) = leader
        {
            acts.push(Act::Send { to: leader.0, wire: Wire::KeepAlive { op, id } });
            return Ok(());
        }
        self.renewals.remove(&op);
        acts.push(match from {
            0 => Act::Reply { op, outcome: Outcome::renewed(answer) },
            from => Act::Send { to: from, wire: Wire::Renewed { op, answer } },
        });
        Ok(())
    }

    /// Whether committed entries wait.
    pub(super) fn wants_apply(&self) -> bool {
        !self.to_apply.is_empty()
    }

    /// Applies at most `count` entries and passes on the results.
    pub(super) fn apply(
        &mut self,
        now: MonoMillis,
        at: u64,
        count: u64,
        ledger: &mut Ledger,
        acts: &mut Vec<Act>,
    ) -> Result<(), String> {
        let (mut lease_events, mut digests, mut answers) = (Vec::new(), Vec::new(), Vec::new());
        let (mut conf_changes, mut feature_level) = (Vec::new(), None);
        for _ in 0..count {
            let Some(entry) = self.to_apply.pop_front() else { break };
            let mut out = Outcomes::default();
            let answer = apply::AnswerTo { member: self.id, boot: self.boot };
            apply::apply(&mut self.state, &entry, answer, &Stored(&self.catalog, &*self.store), &mut out)
                .map_err(say("apply"))?;
            ledger.applies(self.id, at, &self.state)?;
            conf_changes.append(&mut out.conf_changes);
            feature_level = out.feature_level.or(feature_level);
            lease_events.append(&mut out.lease_events);
            digests.append(&mut out.digests);
            answers.extend(out.answers.into_iter().map(|(op, result)| (op, entry.index, result)));
        }
        self.hub.feed(HubInput::Advance(self.state.mvcc.revision()));
        // The driver comes before the clients: the client of a new lease may renew it at once.
        if let Some(level) = feature_level {
            self.core.feed(now, Input::FeatureLevel(level));
        }
        self.core.feed(now, Input::Applied { index: self.state.applied_index, lease_events, digests, conf_changes });
        if *self.core.configuration() != self.state.conf {
            return Err(format!("R10: {} counts by {:?}, it has {:?}", self.id, self.conf(), self.state.conf));
        }
        for (op, index, result) in answers.into_iter().filter(|(op, ..)| *op < OWN_COMMANDS) {
            acts.push(Act::Reply { op, outcome: Outcome::Answer { at: index, result } });
        }
        Ok(())
    }

    /// Whether the watches have work, or wait for values from the database.
    pub(super) fn wants_watch(&self) -> bool {
        self.hub.has_work() || !self.loads.is_empty()
    }

    /// Does a bounded part of the watches' work; returns whether there is more.
    pub(super) fn watch(&mut self, acts: &mut Vec<Act>) -> Result<bool, String> {
        let mut out = Vec::new();
        for load in std::mem::take(&mut self.loads) {
            let loaded = load.run(&self.values()).map_err(say("load"))?;
            self.hub.feed(HubInput::Loaded(loaded));
        }
        let more = self.hub.settle(&self.state.mvcc, &self.state.auth, &mut out).map_err(say("watch"))?;
        self.loads = self.hub.take_loads();
        let more = more || !self.loads.is_empty();
        for (stream, message) in out {
            let cost = message.cost();
            acts.push(Act::Watch { stream: stream.0, message: message.pieces.concat().into(), cost });
        }
        Ok(more)
    }

    /// Passes an input to the watch hub.
    pub(super) fn tell_hub(&mut self, input: HubInput) {
        self.hub.feed(input);
    }

    /// Closes a client's stream.
    pub(super) fn close_stream(&mut self, stream: u64) {
        self.hub.feed(HubInput::Close(StreamId(stream)));
    }

    /// Where values that are not in memory are read from.
    pub(super) fn values(&self) -> Stored<'_, MemStore> {
        Stored(&self.catalog, &self.store)
    }

    /// The newest revision in the store.
    pub(super) fn flushed(&self) -> i64 {
        self.state.mvcc.flushed()
    }

    /// The snapshot at `index`, if it exists.
    pub(super) fn snapshot_at(&self, index: Index) -> Option<&Manifest> {
        self.keeper.snapshots().iter().find(|manifest| manifest.index() == index)
    }

    /// The snapshot that a damaged member may begin with after `barrier`; asks for one if there is none.
    pub(super) fn donate(&mut self, barrier: Index) -> Result<Option<Index>, String> {
        let found =
            crate::tested_core::recovery::repair::covering(self.keeper.snapshots(), barrier).map(Manifest::index);
        if found.is_none() {
            self.want_snapshot(MonoMillis(0))?;
        }
        Ok(found)
    }

    /// The last index that the log holds.
    pub(super) fn last_index(&self) -> Index {
        self.wal.last_index()
    }

    /// Its disk.
    pub(super) fn disk(&self) -> &impl Disk {
        &self.disk
    }
}

/// After this many steps without an end, the core is considered to be in an endless loop.
const SETTLES_MAX: usize = 1_000;

/// The first id of commands for which no client waits.
const OWN_COMMANDS: u64 = 1 << 63;
