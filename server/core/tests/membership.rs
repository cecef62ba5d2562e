//! A simulated cluster changes its members by the commands that clients use: 1 → 3 → 5 → 3, and then each is replaced.
//!
//! New members begin with an empty log and a new id, which the simulator in `tests/sim` cannot do. Messages are lost and
//! reordered, and after each change a member loses its memory and its unsynced writes.
//!
//! In a second scenario a careless operator removes members at once and without a pause, while others are down.

#[allow(dead_code, unreachable_pub, clippy::disallowed_methods)]
#[path = "../../../tests/harness/src/size.rs"]
mod size;

use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::effect::{Effect, RoleKind};
use mechi_core::feature_level;
use mechi_core::input::{Input, Ticket};
use mechi_core::member::{Member, MemberConfig};
use mechi_core::outcome::{Error, Response};
use mechi_core::raft::ReplicaConfig;
use mechi_core::store::AllInMemory;
use mechi_core::types::entry::Entry;
use mechi_core::types::entry::LogTail;
use mechi_core::types::{Index, MemberId, MonoMillis, Term};
use mechi_core::wal::record::Record;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Command, GuardedRemove, MemberAdd, command::Request};
use std::collections::BTreeMap;

const TICK_MS: u64 = 10;

/// Ticks in which every change must complete.
const PATIENCE: u64 = 5_000;

struct Process {
    core: Member,
    state: State,
    own: AnswerTo,
    durable: LogTail,
    unsynced: Vec<(Option<Ticket>, Vec<Record>)>,
}

impl Process {
    fn start(own: AnswerTo, durable: LogTail, seed: u64) -> Self {
        let mut state = State { feature_level: feature_level::LEVEL, ..State::empty() };
        state.members.insert(1, pb::Member { id: 1, ..Default::default() });
        state.init_voters([MemberId(1)]);
        for entry in &durable.entries[..durable.hard_state.commit as usize] {
            apply(&mut state, entry, own, &AllInMemory, &mut Outcomes::default()).expect("applies");
        }
        let replica = ReplicaConfig::new(MemberId(own.member), state.conf.clone(), TICK_MS);
        let replica = ReplicaConfig { boot: own.boot, seed, ..replica };
        let core = Member::new(MemberConfig {
            replica,
            tail: durable.clone(),
            applied: state.applied_index,
            snapshot: (0, 0),
            leases: Vec::new(),
            lease_checkpoint_ms: 1_000,
            feature_level: feature_level::LEVEL,
            roster: state.roster(),
        });
        Self { core: core.expect("starts"), state, own, durable, unsynced: Vec::new() }
    }

    fn sync(&mut self, now: MonoMillis) {
        for (ticket, records) in self.unsynced.drain(..) {
            for record in records {
                match record {
                    Record::Entry(entry) => {
                        self.durable.entries.truncate(entry.index as usize - 1);
                        self.durable.entries.push(entry);
                    }
                    Record::HardState(state) => self.durable.hard_state = state,
                    other => panic!("the core does not write {other:?}"),
                }
            }
            if let Some(ticket) = ticket {
                self.core.feed(now, Input::Persisted(ticket));
            }
        }
    }
}

#[derive(Default)]
struct Cluster {
    random: u64,
    now: MonoMillis,
    processes: BTreeMap<u64, Process>,
    in_flight: Vec<(MemberId, Input)>,
    /// Snapshots on their way, each as the entries that it covers.
    snapshots: Vec<(MemberId, Vec<Entry>)>,
    last_command: u64,
    answers: BTreeMap<u64, Result<Response, Error>>,
    leaders: BTreeMap<Term, u64>,
    digests: BTreeMap<Index, u64>,
}

impl Cluster {
    fn below(&mut self, end: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % end
    }

    fn any_member(&mut self) -> u64 {
        let nth = self.below(self.processes.len() as u64) as usize;
        *self.processes.keys().nth(nth).expect("a member")
    }

    /// Starts a member, after a power cut if it runs.
    fn start(&mut self, member: u64) {
        let (boot, durable) = self.processes.remove(&member).map(|old| (old.own.boot, old.durable)).unwrap_or_default();
        let process = Process::start(AnswerTo { member, boot: boot + 1 }, durable, self.below(u64::MAX));
        self.processes.insert(member, process);
    }

    /// A member installs a snapshot by opening again.
    fn install(&mut self, member: u64, entries: Vec<Entry>) {
        let (Some(Process { durable, .. }), Some(last)) = (self.processes.get_mut(&member), entries.last()) else {
            return;
        };
        if !durable.entries.starts_with(&entries) {
            (durable.hard_state.commit, durable.hard_state.term) = (last.index, last.term.max(durable.hard_state.term));
            durable.entries = entries;
            self.start(member);
        }
    }

    fn propose(&mut self, request: Request) {
        self.last_command += 1;
        let (member, command) =
            (self.any_member(), Command { id: self.last_command, request: Some(request), ..Default::default() });
        self.processes.get_mut(&member).expect("it runs").core.feed(self.now, Input::Propose(command));
    }

    fn tick(&mut self) {
        self.now.0 += TICK_MS;
        if self.below(3) == 0 {
            let key = (self.last_command + 1).to_string().into();
            self.propose(Request::Put(pb::PutRequest { key, ..Default::default() }));
        }
        for (to, entries) in std::mem::take(&mut self.snapshots) {
            self.install(to.0, entries);
        }
        for (to, input) in std::mem::take(&mut self.in_flight) {
            match (self.below(50), self.processes.get_mut(&to.0)) {
                (0, _) | (_, None) => {}
                (1..5, _) => self.in_flight.push((to, input)),
                (_, Some(process)) => process.core.feed(self.now, input),
            }
        }
        for (id, mut process) in std::mem::take(&mut self.processes) {
            if self.below(3) > 0 {
                process.sync(self.now);
            }
            process.core.feed(self.now, Input::Tick { wall_ms: 0 });
            let mut effects = Vec::new();
            while process.core.settle(&mut effects) {}
            effects.into_iter().for_each(|effect| self.perform(&mut process, effect));
            if !process.state.has_left(MemberId(id)) {
                self.processes.insert(id, process);
            }
        }
    }

    fn perform(&mut self, process: &mut Process, effect: Effect) {
        let Process { core, state, own, durable, unsynced } = process;
        match effect {
            Effect::Send { to, message, .. } => self.in_flight.push((to, Input::Peer(message))),
            Effect::Forward { to, batch } => {
                self.in_flight.push((to, Input::Forwarded { from: MemberId(own.member), batch }))
            }
            Effect::Persist { ticket, records, sync } => unsynced.push((sync.then_some(ticket), records)),
            Effect::Role(role) if role.kind == RoleKind::Leader => {
                assert_eq!(*self.leaders.entry(role.term).or_insert(own.member), own.member, "two leaders in one term");
            }
            Effect::Refuse { why, .. } | Effect::Unknown { why, .. } => {
                assert!(
                    matches!(why, Error::Timeout | Error::NoLeader | Error::LeaderChanged),
                    "a client cannot retry: {why}"
                );
            }
            Effect::ReadLog { to, wanted } => {
                let entries = vec![durable.entries[wanted.first as usize - 1].clone()];
                core.feed(self.now, Input::LogRead { to, first: wanted.first, entries });
            }
            Effect::BuildSnapshot => {
                core.feed(self.now, Input::SnapshotMade { index: state.applied_index, term: state.applied_term })
            }
            Effect::SendSnapshot { to, index, .. } => {
                self.snapshots.push((to, durable.entries[..index as usize].to_vec()));
                core.feed(self.now, Input::SnapshotSent { to, ok: true });
            }
            Effect::Apply(entries) => {
                let mut out = Outcomes::default();
                for entry in &entries {
                    apply(state, entry, *own, &AllInMemory, &mut out).expect("applies");
                    assert_eq!(*self.digests.entry(entry.index).or_insert(state.chain_digest), state.chain_digest);
                }
                let Outcomes { answers, lease_events, digests, conf_changes, .. } = out;
                core.feed(self.now, Input::Members(state.roster()));
                core.feed(self.now, Input::Applied { index: state.applied_index, lease_events, digests, conf_changes });
                self.answers.extend(answers);
            }
            _ => {}
        }
    }

    fn newest(&self) -> &State {
        self.processes.values().map(|process| &process.state).max_by_key(|state| state.applied_index).expect("a member")
    }

    /// Repeats requests until the state shows their effect. One member is killed meanwhile or shortly after.
    fn change(&mut self, requests: &[Request], is_done: impl Fn(&State) -> bool) {
        let kill_at = self.below(25);
        for tick in 0..PATIENCE {
            if tick == kill_at {
                let victim = self.any_member();
                self.start(victim);
            }
            if tick >= kill_at && is_done(self.newest()) {
                return;
            }
            if tick % 40 == 0 {
                requests.iter().for_each(|request| self.propose(request.clone()));
            }
            self.tick();
        }
        let views: Vec<_> =
            self.processes.iter().map(|(id, process)| (id, process.core.role(), &process.state.conf)).collect();
        panic!("the cluster is stuck after {requests:?}: {views:?}");
    }

    fn list(&mut self, ids: &[u64]) {
        let add = |&id: &u64| {
            Request::MemberAdd(MemberAdd { member: Some(pb::Member { id, ..Default::default() }), learners_max: 0 })
        };
        self.change(&ids.iter().map(add).collect::<Vec<_>>(), |state| {
            ids.iter().all(|id| state.members.contains_key(id))
        });
    }

    fn add(&mut self, ids: &[u64]) {
        self.list(ids);
        ids.iter().for_each(|id| self.start(*id));
        self.change(&[], |state| ids.iter().all(|id| state.conf.is_voter(MemberId(*id))));
    }

    fn remove(&mut self, id: u64) {
        self.change(&[Request::MemberRemove(pb::MemberRemoveRequest { id })], |state| state.has_left(MemberId(id)));
        // If it has not noticed, the others tell it when it connects.
        self.processes.remove(&id);
    }
}

/// Returns the number of acknowledged writes.
fn run(seed: u64) -> usize {
    let mut cluster = Cluster { random: seed, ..Cluster::default() };
    cluster.start(1);
    // A wrong URL: this member never starts.
    cluster.list(&[99]);
    cluster.add(&[2]);
    cluster.remove(99);
    cluster.add(&[3]);
    cluster.add(&[4, 5]);
    while cluster.processes.len() > 3 {
        cluster.remove(*cluster.leaders.values().next_back().expect("a leader"));
    }
    for old in cluster.processes.keys().copied().collect::<Vec<_>>() {
        cluster.remove(old);
        cluster.add(&[old + 10]);
    }
    let applied = *cluster.digests.keys().next_back().expect("entries");
    let puts = cluster.answers.iter().filter(|(_, answer)| matches!(answer, Ok(Response::Put(_))));
    let keys: Vec<String> = puts.map(|(id, _)| id.to_string()).collect();
    cluster.change(&[], |state| state.applied_index > applied);
    let mvcc = &cluster.newest().mvcc;
    assert!(keys.iter().all(|key| mvcc.get(key.as_bytes(), mvcc.revision()).is_some_and(|item| item.version == 1)));
    keys.len()
}

/// Removes up to three members at once; each stops for good as soon as any member has applied its removal, and at that
/// moment the others may lose power. Returns the number of removed members.
fn run_carelessly(seed: u64) -> usize {
    let mut cluster = Cluster { random: seed, ..Cluster::default() };
    cluster.start(1);
    let size = 2 + cluster.below(4);
    cluster.add(&(2..=size).collect::<Vec<_>>());
    // All members learn of the last promotion.
    (0..100).for_each(|_| cluster.tick());
    for _ in 0..cluster.below(size.div_ceil(2)) {
        let down = cluster.any_member();
        cluster.processes.remove(&down);
    }
    let running: Vec<u64> = cluster.processes.keys().copied().collect();
    for _ in 0..=cluster.below(3) {
        let id = 1 + cluster.below(size);
        cluster.propose(Request::GuardedRemove(GuardedRemove { id, running: running.clone() }));
    }
    for _ in 0..300 {
        let before = cluster.processes.len();
        cluster.tick();
        let has_left = |id: &u64| cluster.processes.values().any(|process| process.state.has_left(MemberId(*id)));
        let left: Vec<u64> = cluster.processes.keys().copied().filter(has_left).collect();
        // The others tell it at its next call.
        if cluster.below(2) == 0 {
            left.iter().for_each(|id| drop(cluster.processes.remove(id)));
        }
        if cluster.processes.len() < before && cluster.below(2) == 0 {
            cluster.processes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| cluster.start(id));
        }
    }
    let applied = cluster.newest().applied_index;
    cluster.change(&[], |state| state.applied_index > applied + 3 && !state.has_removal_under_way());
    cluster.newest().members_removed.len()
}

/// Runs a scenario with each seed; returns the number of seeds and the sum of the results.
fn with_each_seed(scenario: fn(u64) -> usize) -> (u64, u64) {
    let seeds = size::seeds(200, 1_000);
    let checked = |seed| std::panic::catch_unwind(|| scenario(seed)).unwrap_or_else(|_| panic!("seed {seed}"));
    (seeds.end - seeds.start, seeds.map(checked).sum::<usize>() as u64)
}

#[test]
fn members_change_under_faults_without_a_lost_write_or_a_second_leader() {
    let (seeds, writes) = with_each_seed(run);
    println!("membership: {seeds} seeds, {writes} acknowledged writes");
    assert!(writes > 0);
    assert!(writes > 20 * seeds || !size::has_usual_seeds());
}

#[test]
fn members_change_under_faults_and_careless_removals_without_losing_the_quorum() {
    let (seeds, removed) = with_each_seed(run_carelessly);
    println!("membership: {seeds} seeds, {removed} removed members");
    assert!(removed > seeds / 2 || !size::has_usual_seeds());
}
