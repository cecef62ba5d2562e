//! The ballast: a file that keeps other programs from taking the last space of the disk.
//!
//! Work that frees space needs some space first, such as a merge for its copy. If that work does not fit, the keeper
//! deletes the whole ballast, and makes it again after the work. If another program takes that space too, the
//! member serves reads, and waits.

use super::usage::Usage;
use super::{Budget, FreeSpace, Host, Keeper, Policy};
use crate::disk::Disk;

/// The size of the ballast: enough to copy all of a small store, or one full generation of a large one, and to flush.
pub(super) fn ballast_bytes(policy: &Policy, budget: &Budget, live_bytes: u64, generation_bytes: u64) -> u64 {
    let spare_bytes = policy.store_spare_bytes;
    let for_all_data = live_bytes.saturating_add(2 * spare_bytes);
    let work_bytes = generation_bytes.max(budget.step);
    let for_one_generation = work_bytes + work_bytes.max(2 * spare_bytes);

    // Rounding keeps the file from being resized after every write.
    for_all_data.min(for_one_generation).next_multiple_of(spare_bytes / 2).min(budget.share_bytes())
}

impl<D: Disk> Keeper<D> {
    /// Whether the disk has room for `bytes` of the database.
    pub(super) fn fits(&self, host: &impl Host, bytes: u64) -> bool {
        host.free_space().data.is_none_or(|free_bytes| free_bytes >= bytes + self.policy.store_spare_bytes)
    }

    /// Like [`Keeper::fits`], for work that frees space. It deletes the ballast if that makes the work fit.
    pub(super) fn claim_space(&self, host: &impl Host, bytes: u64) -> bool {
        let space = host.free_space();
        let Some(free_bytes) = space.data else { return true };
        let missing_bytes = (bytes + self.policy.store_spare_bytes).saturating_sub(free_bytes);
        if (1..=space.ballast).contains(&missing_bytes) {
            host.resize_ballast(0);
            return self.fits(host, bytes);
        }
        missing_bytes == 0
    }

    /// Brings the ballast to its size. On a full disk it only takes back what the keeper's finished work has left.
    pub(super) fn adjust_ballast(&self, host: &impl Host, usage: &Usage, is_reclaiming: bool) {
        let FreeSpace { data: Some(free_bytes), ballast, .. } = usage.space else { return };
        let needed_by_work = if is_reclaiming { usage.ballast_bytes } else { 0 };

        let bytes = if usage.free_beyond_ballast >= self.free_bytes_min(&usage.budget) + needed_by_work {
            usage.ballast_bytes
        } else if is_reclaiming {
            ballast
        } else {
            // A part stays free for the member's small files.
            let part_bytes = self.policy.store_spare_bytes / 2;
            let left_bytes = (free_bytes / part_bytes).saturating_sub(1) * part_bytes;
            usage.ballast_bytes.min(ballast + left_bytes).max(ballast)
        };

        if bytes != ballast {
            host.resize_ballast(bytes);
        }
    }
}
