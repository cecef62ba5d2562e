//! The kinds of faults, their schedule, and whether each had an effect.

mod begin;
mod disk;
mod end;

use super::options::Options;
use super::plan::Plan;
use mechi_harness::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    /// A process is killed and started again; its store reverts to an earlier state.
    Kill,
    /// A machine loses power.
    PowerCut,
    /// All machines lose power, one after the other.
    PowerCutAll,
    /// A process is killed, and its store is lost, emptied or damaged.
    StoreLost,
    /// A process is stopped in order and started again.
    Restart,
    /// A process is paused.
    Pause,
    /// A member is cut off in one or both directions.
    Isolate,
    /// The cluster is split.
    Split,
    /// Some links are cut in one direction.
    Holes,
    /// Links have high losses and delays.
    BadLinks,
    /// Messages to a member come in order, and later than a read waits before it is repeated.
    Late,
    /// A member is cut off until it needs a snapshot.
    Lag,
    /// The leader transfers leadership.
    Transfer,
    /// A leader is cut off at the moment when it ends a lease.
    Ambush,
    /// A clock runs at another rate.
    Clock,
    /// A wall clock jumps, and jumps back at the end.
    WallClock,
    /// A disk is slow.
    SlowDisk,
    /// A disk is slower than several election timeouts.
    Stall,
    /// An fsync fails once; what it should have written is lost, or only seems to be written.
    SyncError,
    /// Another program takes nearly all that is free on a disk, and frees it at the end.
    DiskFull,
    /// A bit in a file is flipped.
    BitFlip,
    /// A sector has its previous content: the last write was lost although its fsync succeeded.
    StaleBlock,
    /// A sector has the content of another place.
    Misdirected,
}

impl FaultKind {
    /// All of them.
    pub(super) const ALL: [Self; 23] = [
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::StoreLost,
        Self::Restart,
        Self::Pause,
        Self::Isolate,
        Self::Split,
        Self::Holes,
        Self::BadLinks,
        Self::Late,
        Self::Lag,
        Self::Transfer,
        Self::Ambush,
        Self::Clock,
        Self::WallClock,
        Self::SlowDisk,
        Self::Stall,
        Self::SyncError,
        Self::DiskFull,
        Self::BitFlip,
        Self::StaleBlock,
        Self::Misdirected,
    ];

    /// Its name on the command line and in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Kill => "Kill",
            Self::PowerCut => "PowerCut",
            Self::PowerCutAll => "PowerCutAll",
            Self::StoreLost => "StoreLost",
            Self::Restart => "Restart",
            Self::Pause => "Pause",
            Self::Isolate => "Isolate",
            Self::Split => "Split",
            Self::Holes => "Holes",
            Self::BadLinks => "BadLinks",
            Self::Late => "Late",
            Self::Lag => "Lag",
            Self::Transfer => "Transfer",
            Self::Ambush => "Ambush",
            Self::Clock => "Clock",
            Self::WallClock => "WallClock",
            Self::SlowDisk => "SlowDisk",
            Self::Stall => "Stall",
            Self::SyncError => "SyncError",
            Self::DiskFull => "DiskFull",
            Self::BitFlip => "BitFlip",
            Self::StaleBlock => "StaleBlock",
            Self::Misdirected => "Misdirected",
        }
    }

    /// Whether it needs more than one member.
    pub(super) fn needs_peers(self) -> bool {
        matches!(
            self,
            Self::Isolate
                | Self::Split
                | Self::Holes
                | Self::BadLinks
                | Self::Late
                | Self::Lag
                | Self::Transfer
                | Self::Ambush
        )
    }

    /// Whether it may leave a process down until it ends.
    fn ends_processes(self) -> bool {
        matches!(
            self,
            Self::Lag
                | Self::Kill
                | Self::PowerCut
                | Self::PowerCutAll
                | Self::StoreLost
                | Self::Restart
                | Self::BitFlip
                | Self::StaleBlock
                | Self::Misdirected
        )
    }
}

/// A fault that has begun.
#[derive(Clone, Debug)]
pub struct Fault {
    /// Its number in the run, from 1 on.
    pub number: u64,
    /// Its kind's name.
    pub kind: &'static str,
    /// When it began, in microseconds.
    pub at: u64,
}

/// The faults of a run.
#[derive(Debug)]
pub(super) struct Chaos {
    rng: Rng,
    kinds: Vec<FaultKind>,
    plan: Plan,
    left: u64,
    next: u64,
    /// Whether the schedule has ended all faults.
    healed: bool,
    open: BTreeMap<u64, (FaultKind, Vec<u64>)>,
    effects: BTreeSet<u64>,
    /// The number of effective faults of each kind.
    pub(super) counts: BTreeMap<FaultKind, u64>,
    /// All that have begun.
    pub(super) begun: Vec<Fault>,
    kind_of: BTreeMap<u64, FaultKind>,
    /// The fault that waits for the end of a lease.
    ambush: Option<u64>,
}

impl Chaos {
    /// A schedule without faults.
    pub(super) fn new(options: &Options, plan: &Plan, rng: Rng) -> Self {
        let mut kinds = Vec::new();
        for (kind, weight) in FaultKind::ALL.into_iter().zip(&options.weights) {
            if options.members > 1 || !kind.needs_peers() {
                kinds.extend(std::iter::repeat_n(kind, *weight as usize));
            }
        }
        if kinds.is_empty() {
            kinds.push(FaultKind::Kill);
        }
        Self {
            rng,
            kinds,
            plan: plan.clone(),
            left: options.faults,
            next: 1,
            healed: false,
            open: BTreeMap::new(),
            effects: BTreeSet::new(),
            counts: BTreeMap::new(),
            begun: Vec::new(),
            kind_of: BTreeMap::new(),
            ambush: None,
        }
    }

    /// Records that a fault had an effect.
    pub(super) fn had_effect(&mut self, fault: u64) {
        if self.effects.insert(fault)
            && let Some(kind) = self.kind_of.get(&fault)
        {
            *self.counts.entry(*kind).or_default() += 1;
        }
    }

    /// Faults that had an effect.
    pub(super) fn effects(&self) -> u64 {
        self.effects.len() as u64
    }

    /// The kind of the next fault. Some runs enable kinds that cannot affect them, such as a full disk under frequent
    /// snapshots; their last faults take the most effective kind instead, so that they reach enough effects.
    fn next_kind(&self, drawn: FaultKind) -> FaultKind {
        let most_effective = self.counts.iter().max_by_key(|(_, count)| **count).map(|(kind, _)| *kind);
        most_effective.filter(|_| self.next > FAULTS_DRAWN_MAX).unwrap_or(drawn)
    }

    /// Whether all faults are over.
    pub(super) fn is_over(&self) -> bool {
        self.is_enough() && self.open.is_empty()
    }

    /// Whether no more faults begin; some have no effect, as a crash of a member that is down.
    fn is_enough(&self) -> bool {
        let wanted = if self.next > FAULTS_MANY { EFFECTS_MIN } else { EFFECTS_WANTED };
        // If most faults are left out, the number of effective ones says nothing.
        self.healed || self.left == 0 && (self.effects() >= wanted || !self.plan.is_whole())
    }
}

/// A run with fewer effective faults fails.
pub(super) const EFFECTS_MIN: u64 = 20;

/// A run with this many effective faults has enough of them.
const EFFECTS_WANTED: u64 = 22;

/// The largest number of faults whose kind is random.
const FAULTS_DRAWN_MAX: u64 = 100;

/// After this many faults, [`EFFECTS_MIN`] is enough; the run's time limit bounds the rest. Faults that were skipped to
/// keep a quorum count, too; with few voters, these are most.
const FAULTS_MANY: u64 = 140;

impl fmt::Display for Chaos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut first = true;
        for (kind, count) in &self.counts {
            write!(f, "{}{}:{count}", if first { "" } else { " " }, kind.name())?;
            first = false;
        }
        Ok(())
    }
}
