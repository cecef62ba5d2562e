//! The cluster, its clients and the faults, in one queue of events whose order follows from the seed.

mod clients;
mod disk;
mod keeper;
mod members;
mod operator;
mod repair;

use super::avoidance;
use super::chaos::Chaos;
use super::clock::Clock;

use super::ledger::Ledger;
use super::log::EventLog;
use super::machine::{Machine, StoreLoss};
use super::network::{Link, Network};
use super::options::{Options, Span};
use super::plan::Plan;
use super::process::{Act, Process, Wire};
use super::raft_peek::{self, peek};
use super::trace::Trace;
use super::transfer::Fetch;
use super::watcher::Watcher;
use super::work::{Ask, Op, Outcome, Work};
use crate::tested_core::effect::{Role, RoleKind};
use crate::tested_core::input::Input;
use crate::tested_core::membership::Configuration;
use crate::tested_core::outcome::Error;
use crate::tested_core::types::{Index, MemberId, Term};
use crate::tested_core::watch::{Input as HubInput, StreamId};
use bytes::Bytes;
use mechi_harness::rng::Rng;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// A future event.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub(super) enum Event {
    Tick { member: u64, life: u64 },
    Deliver { from: u64, to: u64, wire: Wire },
    Settle { member: u64, life: u64 },
    Synced { member: u64, life: u64 },
    Room { member: u64, life: u64 },
    Apply { member: u64, life: u64 },
    Hub { member: u64, life: u64 },
    Keep { member: u64, life: u64 },
    Reset { member: u64, life: u64, of: u64 },
    Unreachable { member: u64, life: u64, to: u64 },
    Taken { member: u64, life: u64, to: u64, ok: bool },
    Start { member: u64, life: u64 },
    Fetch { member: u64, life: u64 },
    Repair { member: u64 },
    Client { client: u64 },
    Request { op: u64 },
    Reply { op: u64, outcome: Outcome },
    Timeout { op: u64 },
    Watch { watcher: usize },
    Connect { watcher: usize },
    WatchMessage { watcher: usize, session: u64, message: Bytes, cost: usize },
    Credit { member: u64, stream: u64, cost: usize },
    Fault,
    FaultEnds { fault: u64 },
    Operate,
    Trip { member: u64, life: u64 },
}

impl Event {
    /// The member whose process handles it; it waits while that is paused.
    fn inside(&self) -> Option<u64> {
        match self {
            Self::Tick { member, .. }
            | Self::Settle { member, .. }
            | Self::Synced { member, .. }
            | Self::Room { member, .. }
            | Self::Apply { member, .. }
            | Self::Hub { member, .. }
            | Self::Keep { member, .. }
            | Self::Reset { member, .. }
            | Self::Unreachable { member, .. }
            | Self::Taken { member, .. }
            | Self::Fetch { member, .. }
            | Self::Credit { member, .. } => Some(*member),
            Self::Deliver { to, .. } => Some(*to),
            _ => None,
        }
    }
}

/// Which steps of a process are in the queue.
#[derive(Clone, Copy, Debug, Default)]
struct Queued {
    settle: bool,
    apply: bool,
    hub: bool,
    /// The log waits for disk space.
    room: bool,
}

/// One member with its machine.
pub(super) struct Node {
    /// What survives the process.
    pub(super) machine: Machine,
    /// The process, if it runs.
    pub(super) process: Option<Process>,
    /// The machine's clocks.
    pub(super) clock: Clock,
    /// The number of the current process; events of earlier ones are ignored.
    pub(super) life: u64,
    /// Events that wait while the process is paused.
    pub(super) stopped: Option<Vec<Event>>,
    /// Faults that slow its disk down.
    pub(super) slow: BTreeMap<u64, Span>,
    /// How far faults have set its wall clock forward, in milliseconds.
    pub(super) jumped: BTreeMap<u64, i64>,
    /// A snapshot that is being transferred to it.
    pub(super) fetch: Option<Fetch>,
    /// Its repair from another member, while it has no process.
    repair: Option<repair::Repair>,
    /// The last process was stopped or killed, and the machine did not lose power.
    pub(super) killed: bool,
    queued: Queued,
    /// The keeper of its process has done a step.
    has_kept: bool,
    /// Its files were within their bound at the last check, and no fault excused them.
    is_within_bound: bool,
    /// The role that it last reported.
    pub(super) role: Role,
    /// The highest applied index that its reads have shown, over all processes.
    pub(super) shown: Index,
}

/// A simulation.
pub(super) struct World {
    /// Its options.
    pub(super) options: Options,
    /// What is left out of it.
    pub(super) plan: Plan,
    /// The data for a drawing, if one was requested.
    pub(super) trace: Option<Box<Trace>>,
    /// True time, in microseconds.
    pub(super) now: u64,
    /// The log of all events.
    pub(super) log: EventLog,
    /// The invariants.
    pub(super) ledger: Ledger,
    /// By id, from 1 on.
    pub(super) nodes: BTreeMap<u64, Node>,
    /// Between the members.
    pub(super) network: Network,
    /// By number, from 1 on: place + 1.
    pub(super) ops: Vec<Op>,
    /// Clients that watch.
    pub(super) watchers: Vec<Watcher>,
    /// The faults.
    pub(super) chaos: Chaos,
    /// Generates the requests of clients.
    pub(super) work: Work,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, Event>,
    sequence: u64,
    disk: Rng,
    sched: Rng,
    client: Rng,
    operator: Rng,
    /// The first process that learns that the next membership change is committed ends before it applies it.
    trap: bool,
    streams: u64,
    /// The peak of the live data, in bytes.
    live_max: u64,
    /// Clients send requests, and watchers change their members.
    pub(super) busy: bool,
    think: Span,
    timeout: u64,
    /// When each settled leader was first seen, with its term.
    pub(super) led: Vec<(u64, u64, Term)>,
    /// Watches the member that avoids leadership.
    pub(super) avoidance: avoidance::Monitor,
    acts: Vec<Act>,
    /// Snapshots that were installed from another member.
    pub(super) installs: u64,
    /// Stores that were rebuilt at open.
    pub(super) rebuilds: u64,
    /// Members that were repaired from another one.
    pub(super) repairs: u64,
    /// How long healing took, in microseconds.
    pub(super) healed: u64,
}

fn stream(seed: u64, name: &str) -> Rng {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in name.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    // One value is skipped, so that neighbouring seeds share no sequence.
    Rng::new(Rng::new(seed ^ hash).next_u64())
}

impl World {
    /// A cluster whose members start now.
    pub(super) fn new(mut options: Options, plan: &Plan, log: EventLog, traced: bool) -> Self {
        plan.ease(&mut options);
        let seed = options.seed;
        let mut work = stream(seed, "work");
        let mut clock = stream(seed, "clock");
        let watchers = (0..options.watchers)
            .map(|_| Watcher::new(&mut work, options.keys, options.has_kubernetes_features))
            .collect();
        let nodes = (1..=options.members)
            .map(|id| {
                let rate = 1_000_000 - options.skew + clock.below(2 * options.skew + 1);
                let node = Node {
                    machine: Machine::new(options.disk_bytes(id)),
                    process: None,
                    clock: Clock::new(rate),
                    life: 0,
                    stopped: None,
                    slow: BTreeMap::new(),
                    jumped: BTreeMap::new(),
                    fetch: None,
                    repair: None,
                    killed: true,
                    queued: Queued::default(),
                    has_kept: false,
                    is_within_bound: true,
                    role: Role::default(),
                    shown: 0,
                };
                (id, node)
            })
            .collect();
        let election = options.election_us();
        // So that the faults, two election timeouts apart, and the operations end at about the same time.
        let length = options.faults * election * 2;
        let think = length * options.clients / options.operations;
        let mut world = Self {
            now: 0,
            plan: plan.clone(),
            trace: traced.then(Box::default),
            log,
            ledger: Ledger::new(Configuration::founding((1..=options.members).map(MemberId))),
            nodes,
            network: Network::new(&options, stream(seed, "net")),
            ops: Vec::new(),
            watchers,
            chaos: Chaos::new(&options, plan, stream(seed, "faults")),
            work: Work::new(&options, work),
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            disk: stream(seed, "disk"),
            sched: stream(seed, "schedule"),
            client: stream(seed, "client"),
            operator: stream(seed, "operator"),
            trap: false,
            streams: 0,
            live_max: 0,
            busy: true,
            think: Span { min: think / 8, max: think },
            timeout: election * 4,
            led: Vec::new(),
            avoidance: avoidance::Monitor::default(),
            acts: Vec::new(),
            installs: 0,
            rebuilds: 0,
            repairs: 0,
            healed: 0,
            options,
        };
        for member in 1..=world.options.members {
            let at = world.sched.below(election / 2);
            world.at(at, Event::Start { member, life: 0 });
        }
        for client in 0..world.options.clients {
            let at = election * 2 + world.client.below(election);
            world.at(at, Event::Client { client });
        }
        for watcher in 0..world.watchers.len() {
            let at = world.client.below(election * 2);
            world.at(at, Event::Watch { watcher });
        }
        world.at(election * 3, Event::Fault);
        if world.options.operator > 0 {
            world.at(election * 4, Event::Operate);
        }
        world
    }

    /// Adds an event at a time.
    pub(super) fn at(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse((at.max(self.now), self.sequence)));
        self.events.insert(self.sequence, event);
    }

    /// Adds an event after this many microseconds.
    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Removes the messages from a member that are still in flight.
    pub(super) fn drop_sent(&mut self, member: u64) {
        self.events.retain(|_, event| !matches!(event, Event::Deliver { from, .. } if *from == member));
    }

    /// Runs until `until`, or the next event beyond it.
    pub(super) fn run(&mut self, until: u64) -> Result<(), String> {
        while let Some(Reverse((at, number))) = self.queue.peek().copied() {
            if at > until {
                break;
            }
            self.queue.pop();
            self.now = at;
            if let Some(event) = self.events.remove(&number) {
                self.happen(event)?;
                avoidance::monitor(self)?;
            }
        }
        self.now = self.now.max(until);
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Result<(), String> {
        if let Some(member) = event.inside()
            && let Some(held) = self.nodes.get_mut(&member).and_then(|node| node.stopped.as_mut())
        {
            held.push(event);
            return Ok(());
        }
        self.note(&event);
        match event {
            Event::Tick { member, life } => self.tick(member, life),
            Event::Deliver { from, to, wire } => self.deliver(from, to, wire),
            Event::Settle { member, life } => {
                if self.is_alive(member, life) {
                    self.node(member).queued.settle = false;
                }
                self.inside(member, life, |_, _, _, _| Ok(()))
            }
            Event::Synced { member, life } => self.synced(member, life),
            Event::Room { member, life } => self.room(member, life),
            Event::Apply { member, life } => self.apply(member, life),
            Event::Hub { member, life } => self.hub(member, life),
            Event::Keep { member, life } => self.keep(member, life),
            Event::Reset { member, life, of } => self.inside(member, life, |process, clock, _, _| {
                process.feed(clock, Input::Reset(MemberId(of)));
                Ok(())
            }),
            Event::Unreachable { member, life, to } => self.inside(member, life, |process, clock, _, _| {
                process.feed(clock, Input::Unreachable(MemberId(to)));
                Ok(())
            }),
            Event::Taken { member, life, to, ok } => self.inside(member, life, |process, clock, _, _| {
                process.feed(clock, Input::SnapshotSent { to: MemberId(to), ok });
                Ok(())
            }),
            Event::Start { member, life } => self.start(member, life),
            Event::Fetch { member, life } => self.fetch(member, life),
            Event::Repair { member } => self.repair(member),
            Event::Client { client } => self.client(client),
            Event::Request { op } => self.request(op),
            Event::Reply { op, outcome } => self.reply(op, outcome),
            Event::Timeout { op } => self.reply(op, Outcome::Unknown),
            Event::Watch { watcher } => {
                self.watch(watcher);
                Ok(())
            }
            Event::Connect { watcher } => {
                self.connect(watcher);
                Ok(())
            }
            Event::WatchMessage { watcher, session, message, cost } => {
                self.watch_message(watcher, session, &message, cost)
            }
            Event::Credit { member, stream, cost } => {
                if let Some(process) = &mut self.node(member).process {
                    process.tell_hub(HubInput::Credit(StreamId(stream), cost));
                    self.want_hub(member);
                }
                Ok(())
            }
            Event::Fault => self.fault(),
            Event::FaultEnds { fault } => self.fault_ends(fault),
            Event::Operate => {
                self.operate();
                Ok(())
            }
            Event::Trip { member, life } => self.trip(member, life),
        }
    }

    fn note(&mut self, event: &Event) {
        let (kind, a, b) = match event {
            Event::Tick { member, life } => (1, *member, *life),
            Event::Deliver { from, to, wire } => match wire {
                Wire::Raft(bytes) | Wire::Batch(bytes) => (2, from << 8 | to, bytes.len() as u64),
                _ => (3, from << 8 | to, 0),
            },
            Event::Settle { member, life } => (4, *member, *life),
            Event::Synced { member, life } => (5, *member, *life),
            Event::Apply { member, life } => (6, *member, *life),
            Event::Hub { member, life } => (7, *member, *life),
            Event::Keep { member, life } => (8, *member, *life),
            Event::Reset { member, of, .. } => (9, *member, *of),
            Event::Unreachable { member, to, .. } => (10, *member, *to),
            Event::Taken { member, to, ok, .. } => (11, member << 8 | to, u64::from(*ok)),
            Event::Start { member, life } => (12, *member, *life),
            Event::Fetch { member, life } => (13, *member, *life),
            Event::Client { client } => (14, *client, 0),
            Event::Request { op } => (15, *op, 0),
            Event::Reply { op, outcome } => (16, *op, u64::from(outcome.is_ok())),
            Event::Timeout { op } => (17, *op, 0),
            Event::Watch { watcher } => (18, *watcher as u64, 0),
            Event::WatchMessage { watcher, session, message, .. } => {
                (19, *watcher as u64 | session << 8, message.len() as u64)
            }
            Event::Credit { member, stream, .. } => (20, *member, *stream),
            Event::Connect { watcher } => (23, *watcher as u64, 0),
            Event::Fault => (21, 0, 0),
            Event::FaultEnds { fault } => (22, *fault, 0),
            Event::Operate => (24, 0, 0),
            Event::Trip { member, life } => (25, *member, *life),
            Event::Repair { member } => (27, *member, 0),
            Event::Room { member, life } => (26, *member, *life),
        };
        self.log.event(self.now, &[kind, a, b], || show(event));
    }

    /// A member by its id.
    pub(super) fn node(&mut self, member: u64) -> &mut Node {
        self.nodes.get_mut(&member).expect("a member of this cluster")
    }

    /// Whether the process with this number still runs.
    pub(super) fn is_alive(&self, member: u64, life: u64) -> bool {
        self.nodes.get(&member).is_some_and(|node| node.life == life && node.process.is_some())
    }

    /// The member that considers itself the leader, in the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let leads = |node: &&Node| node.process.is_some() && node.role.kind == RoleKind::Leader;
        let found = self.nodes.iter().filter(|(_, node)| leads(node)).max_by_key(|(_, node)| node.role.term);
        found.map(|(id, _)| *id)
    }
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Only the process is killed.
    Kill(StoreLoss),
    /// The machine loses power.
    PowerCut(StoreLoss),
    /// The process ends because of an error of its disk.
    Broken,
    /// The process stops in order.
    Close,
}

fn show(event: &Event) -> String {
    match event {
        Event::Deliver { from, to, wire: Wire::Raft(bytes) } => {
            format!("{from} -> {to}: raft {:?}", peek(bytes).unwrap_or_default())
        }
        Event::Deliver { from, to, wire } => format!("{from} -> {to}: {wire:?}"),
        Event::WatchMessage { watcher, message, .. } => format!("watcher {watcher}: {} bytes", message.len()),
        other => format!("{other:?}"),
    }
}
