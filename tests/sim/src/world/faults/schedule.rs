//! Draws the faults of a run, counts the effective ones, and decides when there were enough.

use crate::config::fault_kind::FaultKind;
use crate::config::options::Options;
use crate::config::plan::Plan;
use mechi_harness::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};

/// A run with fewer effective faults fails.
pub(crate) const EFFECTIVE_FAULTS_MIN: u64 = 20;

/// A run keeps drawing faults until this many have been effective, which means that they affected a member.
const EFFECTIVE_FAULTS_WANTED: u64 = 22;

/// The number of faults at the start of a run whose kind is random. See `draw_kind`.
const RANDOM_KINDS_MAX: u64 = 100;

/// After this many draws, [`EFFECTIVE_FAULTS_MIN`] is enough. Faults that were skipped to keep a quorum count as draws;
/// with few voters, most faults are skipped.
const MANY_DRAWS: u64 = 140;

/// A fault that has begun.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The fault's number in the run, from 1 on.
    pub number: u64,
    /// The name of its kind.
    pub kind: &'static str,
    /// When it began.
    pub at_us: u64,
}

/// A drawn fault. The function that injects it may adjust `duration` and `victims`.
#[derive(Debug)]
pub(super) struct Injection {
    pub(super) number: u64,
    pub(super) kind: FaultKind,
    pub(super) target: u64,
    /// The members that may be unable to serve until the fault ends.
    pub(super) victims: Vec<u64>,
    pub(super) duration: u64,
    /// The time from the beginning of this fault to that of the next one.
    pub(super) next_after: u64,
    /// The seed for the fault's own random choices. Every kind thus uses the same number of draws from the schedule's
    /// generator.
    pub(super) seed: u64,
}

#[derive(Debug)]
pub(crate) struct FaultSchedule {
    rng: Rng,
    /// The enabled kinds, each repeated according to its weight.
    weighted_kinds: Vec<FaultKind>,
    /// Whether the run needs a minimum of effective faults. False if the plan omits anything, since the minimum may
    /// then be unreachable.
    needs_effective_faults: bool,
    /// The number of faults that must still be drawn, even if enough have been effective already.
    pub(super) remaining: u64,
    /// Whether the run has ended all faults for good.
    pub(super) is_healed: bool,

    /// The kinds of all drawn faults, by number.
    drawn: BTreeMap<u64, FaultKind>,
    pub(crate) begun: Vec<Fault>,
    /// The faults that have begun and not ended, by number.
    pub(super) active: BTreeMap<u64, Injection>,
    /// The number of the `Ambush` fault that is waiting for a leader to expire a lease.
    pub(super) ambush: Option<u64>,

    effective: BTreeSet<u64>,
    effective_counts: BTreeMap<FaultKind, u64>,
}

impl FaultSchedule {
    pub(crate) fn new(options: &Options, plan: &Plan, rng: Rng) -> Self {
        let mut weighted_kinds = Vec::new();
        for (kind, weight) in options.enabled_faults() {
            weighted_kinds.extend(std::iter::repeat_n(kind, weight as usize));
        }
        if weighted_kinds.is_empty() {
            weighted_kinds.push(FaultKind::Kill);
        }

        Self {
            rng,
            weighted_kinds,
            needs_effective_faults: plan.omits_nothing(),
            remaining: options.faults,
            is_healed: false,
            drawn: BTreeMap::new(),
            begun: Vec::new(),
            active: BTreeMap::new(),
            ambush: None,
            effective: BTreeSet::new(),
            effective_counts: BTreeMap::new(),
        }
    }

    /// Draws the next fault. Half of all faults aim at the leader, since it matters most.
    pub(super) fn draw(&mut self, options: &Options, leader: Option<u64>) -> Injection {
        let election_timeout = options.election_us();
        let next_after = election_timeout + self.rng.below(2 * election_timeout);
        let duration = election_timeout / 4 + self.rng.below(3 * election_timeout);
        let kind = self.draw_kind();

        let aims_at_leader = self.rng.below(2) == 0;
        let random_member = 1 + self.rng.below(options.members);
        let target = match leader {
            Some(leader) if aims_at_leader => leader,
            _ => random_member,
        };

        let number = self.next_number();
        self.drawn.insert(number, kind);
        Injection { number, kind, target, victims: vec![target], duration, next_after, seed: self.rng.next_u64() }
    }

    /// Draws the kind of the next fault.
    ///
    /// Some runs enable kinds that cannot affect them, such as a full disk under frequent snapshots. After
    /// [`RANDOM_KINDS_MAX`] faults, we therefore choose the kind that was effective most often, so that the run still
    /// gets enough effective faults. We choose a kill if there is none, and after [`MANY_DRAWS`], since even that kind
    /// may rarely be effective.
    fn draw_kind(&mut self) -> FaultKind {
        let random = *self.rng.pick(&self.weighted_kinds);
        if self.next_number() <= RANDOM_KINDS_MAX {
            return random;
        }
        if self.next_number() > MANY_DRAWS {
            return FaultKind::Kill;
        }

        // An ambush takes effect too rarely, since it needs a lease to expire meanwhile.
        let reliable = self.effective_counts.iter().filter(|(kind, _)| !matches!(kind, FaultKind::Ambush));
        let most_effective = reliable.max_by_key(|(_, count)| **count);
        most_effective.map_or(FaultKind::Kill, |(kind, _)| *kind)
    }

    fn next_number(&self) -> u64 {
        self.drawn.len() as u64 + 1
    }

    /// Records that a fault has affected a member. Some faults never do, such as the kill of a member that is down.
    pub(crate) fn mark_effective(&mut self, fault: u64) {
        let is_new = self.effective.insert(fault);
        if is_new && let Some(kind) = self.drawn.get(&fault) {
            *self.effective_counts.entry(*kind).or_default() += 1;
        }
    }

    pub(crate) fn effective_count(&self) -> u64 {
        self.effective.len() as u64
    }

    /// The number of faults that have begun beyond the planned ones, because too few were effective. The count stops
    /// where even kills have had no effect, so that a deadline which depends on it always comes.
    pub(crate) fn extra_count(&self, options: &Options) -> u64 {
        let begun = (self.begun.len() as u64).min(MANY_DRAWS + EFFECTIVE_FAULTS_MIN);
        begun.saturating_sub(options.faults)
    }

    /// The number of effective faults, by the name of their kind.
    pub(crate) fn effective_by_kind(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.effective_counts.iter().map(|(kind, count)| (kind.name(), *count))
    }

    /// Whether the run has had enough faults, so that no further fault begins.
    pub(super) fn has_enough(&self) -> bool {
        let wanted = if self.next_number() > MANY_DRAWS { EFFECTIVE_FAULTS_MIN } else { EFFECTIVE_FAULTS_WANTED };
        let has_enough_effects = self.effective_count() >= wanted || !self.needs_effective_faults;
        self.is_healed || (self.remaining == 0 && has_enough_effects)
    }

    /// Whether the last fault has ended.
    pub(crate) fn is_over(&self) -> bool {
        self.has_enough() && self.active.is_empty()
    }
}
