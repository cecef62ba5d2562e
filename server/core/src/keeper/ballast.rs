//! The ballast: a file that keeps other programs from taking the last space of the disk.
//!
//! Work that frees space needs temporary space first, for example for a merge. The keeper shrinks the ballast by
//! as much as that work needs, and grows it again afterwards.
//!
//! Another program that is still writing would take the released space, and the database would then fail in the middle
//! of a write. So on a full disk the keeper first releases a small amount, the *probe*, and releases more only if that
//! space stays free. It probes only while work is waiting for space, since a program that writes slowly would otherwise
//! get the ballast piece by piece. Space that another program may take is *contested*. That also applies before the
//! disk is full, if its free space is falling quickly.

use super::free_space::Pressure;
use super::usage::Usage;
use super::{FreeSpace, Host, Keeper};
use crate::disk::Disk;
use std::cell::Cell;
use std::time::Duration;

/// The ballast is resized in increments of `Policy::ballast_step`. A probe is 1/n of one increment.
const PROBE_FRACTION: u64 = 16;

/// The state of the ballast between two steps of the keeper. The host measures the file's size.
#[derive(Default)]
pub(super) struct Ballast {
    /// When the free space became stable. Since then, it has stayed at half a probe or more, and has not dropped
    /// sharply.
    free_since: Option<Duration>,
    /// The highest available space since the last large drop.
    peak_available_bytes: u64,
    /// Set if work in the last step needed space from the ballast, and had to wait for a probe first.
    needs_probe: Cell<bool>,
    /// The last probe. It is cleared once the released space has stayed free for long enough.
    probe: Option<Probe>,
    /// When growing the ballast last failed although the disk reported free space, e.g. due to a file system quota.
    denied_at: Option<Duration>,
}

/// A small release of ballast, which shows whether another program takes free space.
#[derive(Clone, Copy)]
struct Probe {
    at: Duration,
    /// The time until the next probe. It doubles, so that probes do not use up the ballast.
    pause: Duration,
    /// The compact revision at the time of the probe. A later compaction resets the pause, since an operator may be
    /// waiting for that compaction to free space.
    compacted: i64,
}

impl Ballast {
    /// Whether the disk is full although it reports free space.
    pub(super) fn is_denied(&self) -> bool {
        self.denied_at.is_some()
    }

    /// Resets `free_since` if the available space has dropped by more than `tolerated_bytes`.
    fn observe(&mut self, available_bytes: u64, tolerated_bytes: u64) {
        if self.peak_available_bytes.saturating_sub(available_bytes) > tolerated_bytes {
            self.free_since = None;
            self.peak_available_bytes = available_bytes;
        } else {
            self.peak_available_bytes = self.peak_available_bytes.max(available_bytes);
        }
    }
}

impl<D: Disk> Keeper<D> {
    /// Whether the disk has room for `bytes`, plus the spare space that any write to the database needs.
    pub(super) fn fits(&self, host: &impl Host, bytes: u64) -> bool {
        self.missing_bytes(host.free_space(), bytes) == 0
    }

    /// Whether `bytes` would fit if the whole ballast were released.
    fn fits_with_ballast(&self, host: &impl Host, bytes: u64) -> bool {
        let space = host.free_space();
        self.missing_bytes(space, bytes) <= space.ballast
    }

    /// Releases enough ballast to write `bytes`, unless another program might take the space. Returns whether `bytes`
    /// fit now.
    pub(super) fn claim_space(&self, host: &impl Host, bytes: u64) -> bool {
        if self.fits(host, bytes) {
            return true;
        }
        if self.is_space_uncontested(host) {
            return self.release_ballast(host, bytes);
        }

        if self.fits_with_ballast(host, bytes) {
            self.ballast.needs_probe.set(true);
        }
        false
    }

    /// Releases enough ballast for a write of `bytes` to the database that cannot wait for a probe. If the ballast is
    /// too small for that, releases all of it.
    pub(super) fn release_spare(&self, host: &impl Host, bytes: u64) {
        if self.fits_with_ballast(host, bytes) {
            self.release_ballast(host, bytes);
        } else {
            host.resize_ballast(0);
        }
    }

    /// Releases enough ballast to write `bytes`, or nothing if the ballast is too small. Returns whether `bytes` fit
    /// now.
    fn release_ballast(&self, host: &impl Host, bytes: u64) -> bool {
        let space = host.free_space();
        let missing = self.missing_bytes(space, bytes);
        let Some(rest) = space.ballast.checked_sub(missing) else { return false };

        host.resize_ballast(self.policy.round_down_ballast(rest));
        self.fits(host, bytes)
    }

    /// Finds out whether another program takes all space that becomes free.
    pub(super) fn probe_disk(&mut self, host: &impl Host, usage: &Usage) {
        let needs_probe = self.ballast.needs_probe.take();
        let Some(free_bytes) = usage.space.data else { return };
        let now = host.now();

        let available_bytes = free_bytes.saturating_add(usage.space.ballast);
        self.ballast.observe(available_bytes, self.policy.ballast_step());

        if free_bytes < self.probe_bytes() / 2 {
            self.ballast.free_since = None;
            if needs_probe {
                self.release_probe(host, usage, now);
            }
            return;
        }

        self.ballast.free_since.get_or_insert(now);
        if self.is_space_uncontested(host) {
            self.ballast.probe = None;
        }
    }

    /// Brings the ballast to the size that suits the data, without taking the space that work in progress needs.
    pub(super) fn adjust_ballast(&mut self, host: &impl Host, usage: &Usage, is_reclaiming: bool) {
        let wanted_bytes = self.policy.ballast_for(usage.live_bytes);
        if usage.space.data.is_some() && usage.space.ballast < wanted_bytes {
            if self.may_grow_ballast(host, usage, is_reclaiming) {
                self.grow_ballast(host, wanted_bytes);
            }
            return;
        }
        self.ballast.denied_at = None;

        // After deletes, the ballast is larger than the data requires. Keep the excess until our own writes need the
        // space: if we released it earlier, another program could take it.
        let do_writes_need_space = usage.pressure >= Pressure::Tight && !self.is_short();
        if usage.space.ballast > wanted_bytes && do_writes_need_space {
            host.resize_ballast(wanted_bytes);
        }
    }

    fn may_grow_ballast(&self, host: &impl Host, usage: &Usage, is_reclaiming: bool) -> bool {
        match self.ballast.denied_at {
            Some(denied_at) => !is_reclaiming && host.now() >= denied_at + self.policy.observation_time(),
            None => !is_reclaiming || usage.pressure < Pressure::Pressed,
        }
    }

    /// Grows the ballast towards `wanted_bytes`. One increment of disk space stays free for the member's small files.
    fn grow_ballast(&mut self, host: &impl Host, wanted_bytes: u64) {
        let space = host.free_space();
        let available_bytes = space.data.unwrap_or(0).saturating_add(space.ballast);
        let possible_bytes = available_bytes.saturating_sub(self.policy.ballast_step());
        let bytes = wanted_bytes.min(self.policy.round_down_ballast(possible_bytes));

        if bytes > space.ballast {
            let is_granted = host.resize_ballast(bytes);
            self.ballast.denied_at = if is_granted { None } else { Some(host.now()) };
        }
    }

    /// Releases a probe, if the pause after the last one is over.
    fn release_probe(&mut self, host: &impl Host, usage: &Usage, now: Duration) {
        let compacted = host.state().mvcc.compact_revision();
        let pause = match self.ballast.probe {
            Some(last) if last.compacted == compacted => last.pause,
            _ => self.policy.patience,
        };

        if self.ballast.probe.is_none_or(|last| now >= last.at + pause) {
            host.resize_ballast(usage.space.ballast.saturating_sub(self.probe_bytes()));
            self.ballast.probe = Some(Probe { at: now, pause: pause * 2, compacted });
        }
    }

    /// Whether free space has stayed free for so long that no other program seems to wait for it.
    fn is_space_uncontested(&self, host: &impl Host) -> bool {
        self.ballast.free_since.is_some_and(|since| host.now() >= since + self.policy.observation_time())
    }

    /// How many more bytes must be free to hold `bytes` plus the database's spare space.
    fn missing_bytes(&self, space: FreeSpace, bytes: u64) -> u64 {
        let needed_bytes = bytes.saturating_add(self.policy.store_spare_bytes);
        space.data.map_or(0, |free_bytes| needed_bytes.saturating_sub(free_bytes))
    }

    fn probe_bytes(&self) -> u64 {
        self.policy.ballast_step() / PROBE_FRACTION
    }
}
