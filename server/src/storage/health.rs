//! How long the WAL's disk takes, and its name for log lines, metrics and `/livez`.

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
    /// The beginning of the call that is under way.
    began: Option<Instant>,
    /// The end and the duration of the last slow call.
    slow: Option<(Instant, Duration)>,
    warned: Option<Instant>,
}

impl DiskHealth {
    /// Finds the device that has the folder `dir`.
    pub fn new(dir: &Path, metrics: &Metrics) -> Self {
        let (device, dir) = (device(dir).unwrap_or_else(|| "unknown".into()), dir.display().to_string());
        let is_slow = metrics.mechi.wal_disk_slow.with_label_values(&[&device, &dir]);
        let hand_overs = metrics.mechi.slow_disk_handovers_total.with_label_values(&[&device, &dir]);
        Self { dir, device, times: Mutex::default(), is_slow, hand_overs }
    }

    /// Runs a write or an fsync of the WAL, and measures it.
    pub fn measure<T>(&self, call: impl FnOnce() -> T) -> (T, Duration) {
        let began = Instant::now();
        self.times.lock().began = Some(began);
        let result = call();
        let (took, mut times) = (began.elapsed(), self.times.lock());
        times.began = None;
        if took >= DISK_SLOW_TIME {
            times.slow = Some((began + took, took));
        }
        (result, took)
    }

    /// Updates the gauge, and warns of a slow disk at most once in [`DISK_SLOW_HOLD`].
    pub fn report(&self) {
        let mut times = self.times.lock();
        let open = times.began.map(|began| began.elapsed()).filter(|took| *took >= DISK_SLOW_TIME);
        let ended = times.slow.filter(|(at, _)| at.elapsed() < DISK_SLOW_HOLD).map(|(_, took)| took);
        self.is_slow.set(open.or(ended).is_some().into());
        if let Some(took) = open.or(ended)
            && times.warned.is_none_or(|at| at.elapsed() >= DISK_SLOW_HOLD)
        {
            times.warned = Some(Instant::now());
            drop(times);
            let (took, is_finished) = (format!("{took:.0?}"), open.is_none());
            tracing::warn!(device = self.device, dir = self.dir, took, is_finished, "slow fdatasync: check the disk");
        }
    }

    /// Says so if a write or an fsync has been under way for [`DISK_HANG_TIME`].
    pub fn hang(&self) -> Option<String> {
        let took = self.times.lock().began?.elapsed();
        let Self { dir, device, .. } = self;
        (took >= DISK_HANG_TIME).then(|| format!("disk {device} hangs: a write to {dir} began {took:.0?} ago"))
    }

    /// Reports that this leader hands over to the member `to`.
    pub fn handed_over(&self, to: &str, own_ms: u64, others_ms: u64) {
        self.hand_overs.inc();
        let Self { dir, device, .. } = self;
        tracing::warn!(device, dir, to, own_ms, others_ms, "this leader's disk is slow: it hands leadership over");
    }
}

/// The kernel's name of a folder's block device, or the device's numbers if the file system has none.
fn device(dir: &Path) -> Option<String> {
    let id = std::fs::metadata(dir).ok()?.dev() as rustix::fs::Dev;
    let numbers = format!("{}:{}", rustix::fs::major(id), rustix::fs::minor(id));
    let link = std::fs::read_link(format!("/sys/dev/block/{numbers}")).ok();
    Some(link.and_then(|link| Some(link.file_name()?.to_str()?.to_owned())).unwrap_or(numbers))
}
