//! One member as the world sees it: its machine, its process, and the faults that affect them.

use super::event::Event;
use super::fetch::Fetch;
use crate::config::options::DelayRange;
use crate::hardware::clock::Clock;
use crate::hardware::machine::Machine;
use crate::process::Process;
use crate::tested_core::effect::{Role, RoleKind};
use crate::tested_core::types::{Index, Term};
use std::collections::BTreeMap;

pub(crate) struct Node {
    pub(crate) machine: Machine,
    pub(crate) clock: Clock,
    /// `None` while the member is down.
    pub(crate) process: Option<Process>,
    /// A counter that grows with each start and each end of a process. Events carry it, so that the events of an
    /// earlier process can be ignored.
    pub(crate) life: u64,
    pub(super) scheduled: ScheduledSteps,
    pub(super) has_keeper_stepped: bool,
    /// The snapshot that the process is fetching.
    pub(super) fetch: Option<Fetch>,

    /// The events that wait for the end of a pause; `None` unless the process is paused.
    pub(super) paused_events: Option<Vec<Event>>,
    /// The delay that each fault adds to an fsync.
    pub(super) fsync_delays: BTreeMap<u64, DelayRange>,
    /// How far each fault has set the wall clock forward.
    pub(super) clock_jumps_ms: BTreeMap<u64, i64>,

    /// The role that the member last reported.
    pub(crate) role: Role,
    /// The highest applied index that its reads have shown, across all its processes.
    pub(super) read_index_max: Index,
}

/// Which steps of a process are already in the event queue, so that none is scheduled twice.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ScheduledSteps {
    pub(super) settle: bool,
    pub(super) apply: bool,
    pub(super) hub: bool,
    pub(super) append_retry: bool,
}

impl Node {
    /// A member that has never started.
    pub(super) fn new(machine: Machine, clock: Clock) -> Self {
        Self {
            machine,
            clock,
            process: None,
            life: 0,
            scheduled: ScheduledSteps::default(),
            has_keeper_stepped: false,
            fetch: None,
            paused_events: None,
            fsync_delays: BTreeMap::new(),
            clock_jumps_ms: BTreeMap::new(),
            role: Role::default(),
            read_index_max: 0,
        }
    }

    /// Whether the member has a process, which may be paused.
    pub(super) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the process `life` still exists.
    pub(super) fn is_alive(&self, life: u64) -> bool {
        self.is_up() && self.life == life
    }

    /// Whether the member has a process that is not paused.
    pub(super) fn is_responsive(&self) -> bool {
        self.is_up() && self.paused_events.is_none()
    }

    /// Whether the member last reported that it leads, and has committed an entry in its term.
    pub(crate) fn is_established_leader(&self) -> bool {
        self.role.kind == RoleKind::Leader && self.role.settled
    }

    /// Describes the member in a few lines, for whoever reads a failure.
    pub(crate) fn describe(&self) -> String {
        let Some(process) = &self.process else { return "down".into() };
        let applied = process.state.applied_index;
        let last = process.last_index();
        let configuration = process.core.configuration();

        format!("{:?}; applied {applied} of {last}\n  {configuration:?}\n  {}", self.role, process.describe_disk())
    }

    pub(super) fn holds_durably(&self, index: Index, term: Term) -> bool {
        self.machine.wal_model.durable.term(index) == term
    }

    /// The process of a member that the caller knows to be up.
    pub(super) fn expect_process(&self) -> &Process {
        self.process.as_ref().expect("the member is up")
    }

    pub(super) fn expect_process_mut(&mut self) -> &mut Process {
        self.process.as_mut().expect("the member is up")
    }
}
