//! *Crash images*: the states in which a simulated disk may be found after a power cut.
//!
//! Each operation that is not synced may be lost or applied, and a write may also be torn. That gives too many images
//! to try them all, unless few operations are pending. So they are enumerated where possible, and sampled otherwise.
//! The caller chooses the seed.

use super::sim::{Fate, Pending, SimDisk};
use crate::checksum::digest::mix;
use crate::limits::EXHAUSTIVE_PENDING_MAX;

/// A small random number generator (SplitMix64) that yields the same sequence on every machine.
#[derive(Clone, Debug)]
pub struct Numbers {
    state: u64,
}

impl Numbers {
    /// Starts from `seed`.
    pub fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    /// The next number.
    pub fn next_number(&mut self) -> u64 {
        let number = mix(self.state);
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        number
    }

    /// The next number below `bound`, which is at least 1.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_number() % bound
    }
}

/// Calls `visit` with disks as they may be after a power cut now.
///
/// It first visits images in which each operation is lost or applied as a whole. It enumerates all of them if there are
/// at most `limit`, and at most [`EXHAUSTIVE_PENDING_MAX`] operations are pending. Otherwise it samples `limit` of
/// them. It then visits `torn` more images with torn writes, from [`torn_power_cut`].
pub fn power_cuts(disk: &SimDisk, numbers: &mut Numbers, limit: u64, torn: u64, visit: &mut dyn FnMut(SimDisk)) {
    let pending_count = disk.pending();
    let can_enumerate = pending_count <= EXHAUSTIVE_PENDING_MAX && (1u64 << pending_count) <= limit;
    if can_enumerate {
        for subset in 0..(1u64 << pending_count) {
            visit(power_cut_applying(disk, subset));
        }
    } else {
        visit(disk.power_cut(|_| Fate::Lost));
        for _ in 1..limit {
            visit(disk.power_cut(|_| lost_or_applied(numbers)));
        }
    }

    if pending_count > 0 {
        for _ in 0..torn {
            visit(torn_power_cut(disk, numbers));
        }
    }
}

/// One disk as it may be after a power cut now. About half of the pending writes keep a random subset of their sectors.
pub fn torn_power_cut(disk: &SimDisk, numbers: &mut Numbers) -> SimDisk {
    disk.power_cut(|pending| match (numbers.below(4), pending) {
        (0, _) => Fate::Lost,
        (1, _) => Fate::Applied,
        (_, Pending::Name { .. }) => lost_or_applied(numbers),
        (_, Pending::Write { sectors, .. }) => Fate::Torn((0..sectors).map(|_| numbers.below(2) == 0).collect()),
    })
}

/// The image in which pending operation `n` is applied if bit `n` of `subset` is set.
fn power_cut_applying(disk: &SimDisk, subset: u64) -> SimDisk {
    let mut remaining_bits = subset;
    disk.power_cut(|_| {
        let is_applied = remaining_bits & 1 == 1;
        remaining_bits >>= 1;
        if is_applied { Fate::Applied } else { Fate::Lost }
    })
}

fn lost_or_applied(numbers: &mut Numbers) -> Fate {
    if numbers.below(2) == 0 { Fate::Lost } else { Fate::Applied }
}
