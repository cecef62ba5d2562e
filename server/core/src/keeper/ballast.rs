//! The ballast: a file that keeps other programs from taking the last space of the disk.
//!
//! The keeper shrinks it for work that frees space, by as much as that needs, and grows it again afterwards. A program
//! that is still writing would take what is given up, and the database would then fail in the middle of a write. So on
//! a full disk the keeper first gives up a small *probe*, and more only if that stays free.

use super::{FreeSpace, Host, Keeper, Pressure, Usage};
use crate::disk::Disk;
use std::time::Duration;

/// A probe has this part of a step of the ballast (1/n).
const PROBE_FRACTION: u64 = 16;

/// What the keeper remembers about the ballast.
#[derive(Default)]
pub(super) struct Ballast {
    /// Since when the disk has had half a probe free at every step.
    untouched_since: Option<Duration>,
    /// The last probe, unless it has stayed free.
    probe: Option<Probe>,
    /// When the disk last refused ballast for which it claimed to have room, as under a quota of the file system.
    denied_at: Option<Duration>,
}

#[derive(Clone, Copy)]
struct Probe {
    at: Duration,
    /// The time until the next one. It doubles, so that probes do not use up the ballast.
    pause: Duration,
    /// The compact revision at that time. After a further compaction, an operator waits for the keeper.
    compacted: i64,
}

impl Ballast {
    /// Whether the disk is full although it reports free space.
    pub(super) fn is_denied(&self) -> bool {
        self.denied_at.is_some()
    }
}

impl<D: Disk> Keeper<D> {
    /// Whether `bytes` can be written beside the database's spare.
    pub(super) fn fits(&self, host: &impl Host, bytes: u64) -> bool {
        self.missing_bytes(host.free_space(), bytes) == 0
    }

    /// Whether they could be written with the ballast's space.
    pub(super) fn could_fit(&self, host: &impl Host, bytes: u64) -> bool {
        let space = host.free_space();
        self.missing_bytes(space, bytes) <= space.ballast
    }

    /// Makes room for `bytes` from the ballast, unless another program would take it; returns whether they fit now.
    pub(super) fn make_way(&self, host: &impl Host, bytes: u64) -> bool {
        self.fits(host, bytes) || self.is_left_alone(host) && self.give_up_ballast(host, bytes)
    }

    /// Gives up as much of the ballast as `bytes` need, if that suffices; returns whether they fit now.
    pub(super) fn give_up_ballast(&self, host: &impl Host, bytes: u64) -> bool {
        let space = host.free_space();
        let missing = self.missing_bytes(space, bytes);
        let Some(rest) = space.ballast.checked_sub(missing) else { return false };
        host.resize_ballast(rest - rest % self.policy.ballast_step());
        self.fits(host, bytes)
    }

    fn missing_bytes(&self, space: FreeSpace, bytes: u64) -> u64 {
        space.data.map_or(0, |free| bytes.saturating_add(self.policy.store_spare_bytes).saturating_sub(free))
    }

    /// Whether free space has stayed free for a moment.
    fn is_left_alone(&self, host: &impl Host) -> bool {
        self.ballast.untouched_since.is_some_and(|since| host.now() >= since + self.policy.moment())
    }

    /// Finds out whether another program takes all space that becomes free.
    pub(super) fn probe_disk(&mut self, host: &impl Host, usage: &Usage) {
        let Some(free) = usage.space.data else { return };
        let probe_bytes = self.policy.ballast_step() / PROBE_FRACTION;
        let now = host.now();
        if free >= probe_bytes / 2 {
            self.ballast.untouched_since.get_or_insert(now);
            if self.is_left_alone(host) {
                self.ballast.probe = None;
            }
            return;
        }

        self.ballast.untouched_since = None;
        let compacted = host.state().mvcc.compact_revision();
        let last = self.ballast.probe;
        let pause = last.filter(|last| last.compacted == compacted).map_or(self.policy.patience, |last| last.pause);
        if last.is_none_or(|last| now >= last.at + pause) {
            host.resize_ballast(usage.space.ballast.saturating_sub(probe_bytes));
            self.ballast.probe = Some(Probe { at: now, pause: pause * 2, compacted });
        }
    }

    /// Brings the ballast to its size. While the keeper `is_working`, that must not take space that the work needs.
    pub(super) fn tend_ballast(&mut self, host: &impl Host, usage: &Usage, is_working: bool) {
        let (wanted, step) = (self.policy.ballast_for(usage.live), self.policy.ballast_step());
        if usage.space.data.is_none() || usage.space.ballast >= wanted {
            self.ballast.denied_at = None;
            // After deletes, growth may use what the ballast has too much. Until then another program would take it.
            if usage.space.ballast > wanted && usage.pressure >= Pressure::Tight && !self.is_short() {
                host.resize_ballast(wanted);
            }
            return;
        }

        let must_wait = match self.ballast.denied_at {
            Some(at) => is_working || host.now() < at + self.policy.moment(),
            None => is_working && usage.pressure >= Pressure::Pressed,
        };
        if must_wait {
            return;
        }

        // One step stays free for the member's small files.
        let space = host.free_space();
        let possible = space.data.unwrap_or(0).saturating_add(space.ballast).saturating_sub(step);
        let bytes = wanted.min(possible - possible % step);
        if bytes > space.ballast {
            self.ballast.denied_at = (!host.resize_ballast(bytes)).then(|| host.now());
        }
    }
}
