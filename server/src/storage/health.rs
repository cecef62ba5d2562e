//! Detects a slow or hanging disk under the WAL, and names it in log lines, metrics and `/livez`.
//!
//! A thread that hangs in an fsync cannot report the hang itself. So the WAL only records when each write or fsync
//! begins and ends, and other threads check how long it takes.

use crate::limits::{DISK_HANG_TIME, DISK_SLOW_HOLD, DISK_SLOW_TIME};
use crate::telemetry::metrics::Metrics;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The health of the disk with the WAL.
#[derive(Debug)]
pub struct DiskHealth {
    dir: String,
    device: String,
    times: Mutex<Times>,
    is_slow: IntGauge,
    hand_overs: IntCounter,
}

#[derive(Debug, Default)]
struct Times {
    /// When the call that is under way began.
    running_since: Option<Instant>,
    last_slow_call: Option<SlowCall>,
    warned_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct SlowCall {
    ended_at: Instant,
    took: Duration,
}

impl DiskHealth {
    /// Starts to monitor the device that contains the folder `dir`.
    pub fn new(dir: &Path, metrics: &Metrics) -> Self {
        let device = device_name(dir).unwrap_or_else(|| "unknown".into());
        let dir = dir.display().to_string();

        let is_slow = metrics.mechi.wal_disk_slow.with_label_values(&[&device, &dir]);
        let hand_overs = metrics.mechi.slow_disk_handovers_total.with_label_values(&[&device, &dir]);
        Self { dir, device, times: Mutex::default(), is_slow, hand_overs }
    }

    /// Runs a write or an fsync of the WAL, and measures it.
    pub fn measure<T>(&self, call: impl FnOnce() -> T) -> (T, Duration) {
        let began = Instant::now();
        self.times.lock().running_since = Some(began);
        let result = call();
        let took = began.elapsed();

        let mut times = self.times.lock();
        times.running_since = None;
        if took >= DISK_SLOW_TIME {
            times.last_slow_call = Some(SlowCall { ended_at: began + took, took });
        }
        (result, took)
    }

    /// Updates the gauge of a slow disk, and logs a warning at most once per [`DISK_SLOW_HOLD`].
    pub fn report(&self) {
        let mut times = self.times.lock();
        let running = times.running_since.map(|began| began.elapsed()).filter(|took| *took >= DISK_SLOW_TIME);
        let recent = times.last_slow_call.filter(|call| call.ended_at.elapsed() < DISK_SLOW_HOLD);
        let slow_time = running.or(recent.map(|call| call.took));
        self.is_slow.set(slow_time.is_some().into());

        let Some(took) = slow_time else { return };
        if times.warned_at.is_some_and(|warned_at| warned_at.elapsed() < DISK_SLOW_HOLD) {
            return;
        }
        times.warned_at = Some(Instant::now());
        drop(times);

        let took = format!("{took:.0?}");
        let is_finished = running.is_none();
        tracing::warn!(device = self.device, dir = self.dir, took, is_finished, "slow fdatasync: check the disk");
    }

    /// Describes the write or fsync that has been under way for [`DISK_HANG_TIME`], if there is one.
    pub fn hang(&self) -> Option<String> {
        let took = self.times.lock().running_since?.elapsed();
        let Self { dir, device, .. } = self;
        (took >= DISK_HANG_TIME).then(|| format!("disk {device} hangs: a write to {dir} began {took:.0?} ago"))
    }

    /// Reports that this member transfers leadership to the member `to`, because its disk takes `own_ms` for a write
    /// while the other members take `others_ms`.
    pub fn handed_over(&self, to: &str, own_ms: u64, others_ms: u64) {
        self.hand_overs.inc();
        let Self { dir, device, .. } = self;
        tracing::warn!(device, dir, to, own_ms, others_ms, "this leader's disk is slow: it hands leadership over");
    }
}

/// Returns the kernel's name of the block device that contains `dir`, or `major:minor` if there is no such name.
fn device_name(dir: &Path) -> Option<String> {
    let id = std::fs::metadata(dir).ok()?.dev() as rustix::fs::Dev;
    let numbers = format!("{}:{}", rustix::fs::major(id), rustix::fs::minor(id));

    let link = std::fs::read_link(format!("/sys/dev/block/{numbers}")).ok();
    let name = link.as_deref().and_then(|link| link.file_name()?.to_str());
    Some(name.map_or(numbers, str::to_owned))
}
