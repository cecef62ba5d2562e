//! The event loop: the members, their clients and the faults share one queue of events and one clock.
//!
//! The loop takes the earliest event, sets the time to it, and calls its handler, which may schedule further events.
//! Handlers take no simulated time. Concurrency comes only from the random delays between events, so the seed decides
//! every interleaving. Each process of a member has a number, its *life*. An event for a process carries that number,
//! and is dropped if the process has ended.
//!
//! This file has the state and the loop. Most other files of the folder add the handlers of one topic to [`World`].

mod event;
mod fetch;
mod node;
mod steps;
mod outputs;
mod lifecycle;
mod disk;
mod keeper;
mod snapshot_transfer;
mod repair;
mod clients;
mod watchers;
mod operator;
pub(crate) mod faults;
pub(crate) mod leader_avoidance;

use crate::clients::operation::{Operation, Outcome};
use crate::clients::watcher::Watcher;
use crate::clients::workload::Workload;
use crate::config::options::Options;
use crate::config::plan::Plan;
use crate::hardware::clock::{Clock, TRUE_RATE_PPM};
use crate::hardware::machine::Machine;
use crate::hardware::network::Network;
use crate::invariants::raft::RaftChecker;
use crate::process::Process;
use crate::recording::event_log::{EventLog, FNV_OFFSET_BASIS, FNV_PRIME};
use crate::recording::trace::Trace;
use crate::tested_core::effect::RoleKind;
use crate::tested_core::input::Input;
use crate::tested_core::membership::Configuration;
use crate::tested_core::types::MemberId;
use crate::violation::Checked;
use event::{Event, EventQueue};
use faults::FaultSchedule;
use mechi_harness::rng::Rng;
use node::Node;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub(crate) use lifecycle::Exit;

/// The whole state of a simulation.
pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) plan: Plan,
    /// The true time, in microseconds.
    pub(crate) now: u64,
    queue: EventQueue,
    rngs: Generators,
    /// Whether the run is in its first part, in which clients, watchers and the operator are active.
    pub(crate) is_under_load: bool,

    /// The members by id, from 1 on.
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) network: Network,
    /// The running repairs, by damaged member.
    repairs: BTreeMap<u64, repair::Repair>,
    pub(crate) faults: FaultSchedule,
    /// Whether to crash the next process that is about to apply a membership change.
    crashes_on_next_change: bool,
    /// The number of such crashes so far.
    pub(crate) crashes_in_changes: u64,

    pub(crate) workload: Workload,
    /// The history of all clients, in the order of the operations' numbers.
    pub(crate) operations: Vec<Operation>,
    pub(crate) watchers: Vec<Watcher>,
    last_stream_id: u64,

    pub(crate) raft: RaftChecker,
    avoidance: leader_avoidance::Observation,
    /// The most that the live data has taken in any member's database.
    stored_bytes_max: u64,

    pub(crate) log: EventLog,
    pub(crate) trace: Option<Box<Trace>>,
    pub(crate) counters: Counters,
}

/// Separate random number generators, so that an extra draw for one topic does not change the draws for the others.
struct Generators {
    disk: Rng,
    scheduler: Rng,
    clients: Rng,
    operator: Rng,
}

/// The counts for the report that cannot be derived from the final state.
#[derive(Default)]
pub(crate) struct Counters {
    /// Snapshots that were installed from another member.
    pub(crate) installs: u64,
    /// Databases that were rebuilt at a start.
    pub(crate) rebuilds: u64,
    /// Members that were repaired from another one.
    pub(crate) repairs: u64,
    /// The time from the end of all faults until all members agreed.
    pub(crate) healing_us: u64,
}

impl World {
    /// A new cluster, whose members are about to start.
    pub(crate) fn new(mut options: Options, plan: &Plan, log: EventLog, is_traced: bool) -> Self {
        plan.disable_background_faults(&mut options);
        let seed = options.seed;

        let mut workload_rng = derive_rng(seed, "work");
        let watchers = (0..options.watchers)
            .map(|_| Watcher::new(&mut workload_rng, options.keys, options.has_kubernetes_features))
            .collect();

        let mut clock_rng = derive_rng(seed, "clock");
        let mut nodes = BTreeMap::new();
        for id in 1..=options.members {
            let rate_ppm = TRUE_RATE_PPM - options.skew_ppm + clock_rng.below(2 * options.skew_ppm + 1);
            nodes.insert(id, Node::new(Machine::new(options.disk_bytes(id)), Clock::new(rate_ppm)));
        }

        let mut world = Self {
            plan: plan.clone(),
            now: 0,
            queue: EventQueue::default(),
            rngs: Generators {
                disk: derive_rng(seed, "disk"),
                scheduler: derive_rng(seed, "schedule"),
                clients: derive_rng(seed, "client"),
                operator: derive_rng(seed, "operator"),
            },
            is_under_load: true,
            nodes,
            network: Network::new(&options, derive_rng(seed, "net")),
            repairs: BTreeMap::new(),
            faults: FaultSchedule::new(&options, plan, derive_rng(seed, "faults")),
            crashes_on_next_change: false,
            crashes_in_changes: 0,
            workload: Workload::new(&options, workload_rng),
            operations: Vec::new(),
            watchers,
            last_stream_id: 0,
            raft: RaftChecker::new(Configuration::founding((1..=options.members).map(MemberId))),
            avoidance: Default::default(),
            stored_bytes_max: 0,
            log,
            trace: is_traced.then(Box::default),
            counters: Counters::default(),
            options,
        };
        world.schedule_first_events();
        world
    }

    /// Schedules the first events. The clients, the faults and the operator begin late, so that the members can elect a
    /// leader first.
    fn schedule_first_events(&mut self) {
        let election_timeout = self.options.election_us();
        for member in self.member_ids() {
            let delay = self.rngs.scheduler.below(election_timeout / 2);
            self.schedule_start(delay, member);
        }

        for client in 0..self.options.clients {
            let delay = election_timeout * 2 + self.rngs.clients.below(election_timeout);
            self.schedule(delay, Event::Client { client });
        }
        for watcher in 0..self.watchers.len() {
            let delay = self.rngs.clients.below(election_timeout * 2);
            self.schedule(delay, Event::Watch { watcher });
        }

        self.schedule(election_timeout * 3, Event::Fault);
        if self.options.operator_pause_timeouts > 0 {
            self.schedule(election_timeout * 4, Event::Operate);
        }
    }

    /// Advances the time by `duration`, and handles all events on the way.
    pub(crate) fn run_for(&mut self, duration: u64) -> Checked {
        let end = self.now + duration;
        while let Some((at, event)) = self.queue.pop_until(end) {
            self.now = at;
            self.handle(event)?;
            self.check_leader_avoidance()?;
        }

        self.now = end;
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Checked {
        if let Some(member) = event.handling_member()
            && let Some(paused_events) = &mut self.node_mut(member).paused_events
        {
            paused_events.push(event);
            return Ok(());
        }

        event.record(self.now, &mut self.log);
        let is_stale = event.required_process().is_some_and(|(member, life)| !self.nodes[&member].is_alive(life));
        if is_stale { Ok(()) } else { self.dispatch(event) }
    }

    fn dispatch(&mut self, event: Event) -> Checked {
        match event {
            Event::Tick { member, life } => self.on_tick(member, life)?,
            Event::Settle { member, .. } => self.on_settle(member)?,
            Event::Synced { member, .. } => self.on_synced(member)?,
            // A full disk may have room again.
            Event::Room { member, .. } => self.retry_append(member)?,
            Event::Apply { member, .. } => self.on_apply(member)?,
            Event::Hub { member, .. } => self.step_hub(member)?,
            Event::Keep { member, life } => self.step_keeper(member, life)?,

            Event::Deliver { from, to, wire } => self.deliver(from, to, wire)?,
            Event::Reset { member, of, .. } => self.feed(member, Input::Reset(MemberId(of)))?,
            Event::Unreachable { member, to, .. } => self.feed(member, Input::Unreachable(MemberId(to)))?,
            Event::Fetch { member, life } => self.step_fetch(member, life)?,
            // The peer `to` has fetched an offered snapshot, or has failed to.
            Event::Taken { member, to, ok, .. } => self.feed(member, Input::SnapshotSent { to: MemberId(to), ok })?,

            Event::Start { member, life } => self.start(member, life)?,
            Event::Repair { member } => self.step_repair(member)?,

            Event::Client { client } => self.step_client(client),
            Event::Request { op } => self.on_request(op)?,
            Event::Reply { op, outcome } => self.complete(op, outcome),
            Event::Timeout { op } => self.complete(op, Outcome::Unknown),

            Event::Watch { watcher } => self.step_watcher(watcher),
            Event::Connect { watcher } => self.connect_watcher(watcher),
            Event::WatchMessage { watcher, session, message, cost } => {
                self.on_watch_response(watcher, session, &message, cost)?
            }
            Event::Credit { member, stream, cost } => self.on_credit(member, stream, cost),

            Event::Fault => self.draw_fault()?,
            Event::FaultEnds { fault } => self.end_fault(fault)?,
            Event::Operate => self.step_operator(),
            // The crash that the operator has planned for a membership change is due.
            Event::Trip { member, .. } => self.crash_during_change(member)?,
        }
        Ok(())
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.queue.push(self.now + delay, event);
    }

    /// Schedules an event that crosses the network once, and is never lost.
    fn schedule_after_latency(&mut self, event: Event) {
        let delay = self.network.draw_latency();
        self.schedule(delay, event);
    }

    pub(crate) fn member_ids(&self) -> RangeInclusive<u64> {
        1..=self.options.members
    }

    pub(crate) fn peers_of(&self, member: u64) -> Vec<u64> {
        self.member_ids().filter(|id| *id != member).collect()
    }

    fn node_mut(&mut self, member: u64) -> &mut Node {
        self.nodes.get_mut(&member).expect("a member of this cluster")
    }

    /// The processes of the members that are up, with their ids.
    pub(crate) fn processes(&self) -> impl Iterator<Item = (u64, &Process)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, node.process.as_ref()?)))
    }

    /// The member that considers itself the leader in the highest term.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.iter().filter(|(_, node)| node.is_up() && node.role.kind == RoleKind::Leader);
        leaders.max_by_key(|(_, node)| node.role.term).map(|(id, _)| *id)
    }
}

/// Derives the generator of a topic from the seed.
fn derive_rng(seed: u64, topic: &str) -> Rng {
    let hash = topic.bytes().fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME));
    // The seed is mixed once more, so that neighbouring seeds share no sequence.
    Rng::new(Rng::new(seed ^ hash).next_u64())
}
