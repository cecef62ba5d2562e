//! Draws the faults of a run from its seed.
//!
//! Each request of a replica is a *site*, and what happens there depends only on the seed and the site. So a run can be
//! repeated with some of its faults left out, while the others stay where they were.

use std::collections::{BTreeMap, BTreeSet};

/// The lease of simulated replicas.
pub const LEASE_MS: u64 = 3_000;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Txn,
    Watch,
    Effect,
}

/// A request: its replica, its kind, and its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site(usize, Call, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The store says that it has not executed the request.
    Unavailable,
    /// The request never arrives.
    LostRequest,
    /// The request is executed, and the replica gets an error.
    LostResponse,
    /// The replica gets an error, and the request is executed so many milliseconds later.
    Late(u64),
    /// The request, or the watch's next events, take so long.
    Slow(u64),
    /// The watch delivers nothing for so long, which is over a minute.
    Frozen(u64),
    /// The replica dies right after the request was executed.
    Crash,
    /// The replica stands still for so long before the request leaves.
    Pause(u64),
    /// The replica's lease ends without its knowledge.
    Deposed,
    /// The watch breaks, and the history is compacted.
    Compaction,
}

pub(super) struct Faults {
    seed: u64,
    /// One request in so many has a fault. Seeds differ in it, since some bugs need many faults and others need calm.
    rarity: u64,
    counts: BTreeMap<(usize, Call), u64>,
    /// The only sites that may have a fault; `None` for all.
    allowed: Option<BTreeSet<Site>>,
    pub(super) injected: Vec<Site>,
    pub(super) is_on: bool,
}

impl Faults {
    pub(super) fn new(seed: u64, allowed: Option<&[Site]>) -> Self {
        let allowed = allowed.map(|sites| sites.iter().copied().collect());
        let rarity = [3, 5, 10, 25][(mix(seed) % 4) as usize];
        Self { seed, rarity, counts: BTreeMap::new(), allowed, injected: Vec::new(), is_on: true }
    }

    /// The fault of a replica's next request.
    pub(super) fn draw(&mut self, replica: usize, call: Call) -> Option<Fault> {
        let count = self.counts.entry((replica, call)).or_default();
        *count += 1;
        let site = Site(replica, call, *count);

        let mut random =
            Random([replica as u64, call as u64, *count].into_iter().fold(self.seed, |a, b| mix(mix(a) ^ b)));
        let is_allowed = self.is_on && self.allowed.as_ref().is_none_or(|allowed| allowed.contains(&site));
        if !is_allowed || random.below(self.rarity) != 0 {
            return None;
        }
        self.injected.push(site);

        // In a quarter of the seeds, the first replica's cache now and then falls far behind.
        let may_freeze = call == Call::Watch && replica == 0 && mix(self.seed) >> 62 == 0;
        if may_freeze && random.below(8) == 0 {
            return Some(Fault::Frozen(60_000 + random.below(120_000)));
        }

        let ms = random.time_ms();
        let faults: &[Fault] = match call {
            Call::Txn => &[
                Fault::Unavailable,
                Fault::LostRequest,
                Fault::LostResponse,
                Fault::LostResponse,
                Fault::Late(ms),
                Fault::Slow(ms),
                Fault::Slow(ms),
                Fault::Crash,
                Fault::Pause(ms + LEASE_MS),
                Fault::Deposed,
            ],
            Call::Watch => &[Fault::Slow(ms), Fault::Slow(ms), Fault::Slow(ms + 500), Fault::Compaction],
            Call::Effect => &[Fault::LostRequest, Fault::LostResponse, Fault::Slow(ms), Fault::Crash, Fault::Deposed],
        };
        Some(faults[random.below(faults.len() as u64) as usize])
    }
}

/// SplitMix64. A library's generator might change, and a seed would then no longer repeat its run.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// The numbers of a seed.
    pub fn new(seed: u64) -> Self {
        Self(mix(!seed))
    }

    /// A number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        mix(self.0) % end
    }

    /// Up to four seconds, with each order of magnitude as likely as the others.
    pub fn time_ms(&mut self) -> u64 {
        let end = 2 << self.below(12);
        self.below(end)
    }
}

fn mix(number: u64) -> u64 {
    let mut bits = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
