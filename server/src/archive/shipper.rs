//! The thread that appends the applied entries to the open backups.
//!
//! Two are open from the beginning of a full copy until its proof, so that the older one stays current meanwhile.

use super::layout::{Object, Point};
use super::target::Target;
use super::{LOOK, Shared, changes, guarded, now_ms};
use anyhow::Result;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Instant;

/// An idle cluster writes an object without entries after so many intervals, so that its backup covers that time.
const IDLE_INTERVALS: u32 = 12;

/// The open backups.
#[derive(Default)]
pub(super) struct Shipper(Mutex<BTreeMap<String, Open>>);

#[derive(Clone, Copy)]
struct Open {
    /// What the target has.
    end: Point,
    /// When this member has last written there, or tried to.
    tried: Option<Instant>,
    is_failing: bool,
    /// Whether an object is wanted at once, with entries or without.
    is_urged: bool,
}

impl Shipper {
    /// Begins to append the entries after `end` to a backup.
    pub(super) fn open(&self, folder: &str, end: Point) {
        self.0.lock().insert(folder.to_owned(), Open { end, tried: None, is_failing: false, is_urged: false });
    }

    /// Whether a backup is open. It is closed when entries that it lacks are gone, and when the member no longer leads.
    pub(super) fn is_open(&self, folder: &str) -> bool {
        self.0.lock().contains_key(folder)
    }

    /// Closes all backups but `kept`.
    pub(super) fn close_others(&self, kept: Option<&str>) {
        self.0.lock().retain(|folder, _| Some(folder.as_str()) == kept);
    }

    /// Asks for all open backups to be brought up to now.
    pub(super) fn urge(&self) {
        self.0.lock().values_mut().for_each(|open| open.is_urged = true);
    }

    /// Whether that has not been tried yet for all of them.
    pub(super) fn is_urged(&self) -> bool {
        self.0.lock().values().any(|open| open.is_urged)
    }

    fn update(&self, folder: &str, open: Open) {
        if let Some(found) = self.0.lock().get_mut(folder) {
            // An attempt that began before the urge does not satisfy it.
            *found = Open { is_urged: found.is_urged && !open.is_urged, ..open };
        }
    }
}

/// Runs until the member stops.
pub(super) fn run(shared: &Shared) {
    let config = &shared.source.setup.config;
    let target = shared.source.setup.target.paced(config.bytes_per_second);
    loop {
        let goes_on = shared.sleep(LOOK.min(config.interval));
        let all = shared.shipper.0.lock().clone();
        // A leader that stops or loses its quorum may have no successor, so it writes what it has.
        let is_last = shared.term().is_none();
        let is_due =
            |open: &Open| is_last || open.is_urged || open.tried.is_none_or(|tried| tried.elapsed() >= config.interval);
        for (folder, mut open) in all.into_iter().filter(|(_, open)| is_due(open)) {
            open.tried = Some(Instant::now());
            let shipped = guarded(|| ship(shared, &target, &folder, &mut open, is_last));
            let was_failing = std::mem::replace(&mut open.is_failing, shipped.is_err());
            shared.shipper.update(&folder, open);
            match &shipped {
                Ok(true) if was_failing => tracing::info!(backup = folder, "changes reach the backup again"),
                Ok(true) => {}
                Ok(false) => tracing::warn!(
                    backup = folder,
                    revision = open.end.revision,
                    "the backup ends: the target was absent or slow for too long, and a new backup begins after a gap"
                ),
                Err(_) if was_failing => shared.source.metrics.mechi.backup_failures_total.inc(),
                Err(error) => shared.report(error, "changes do not reach the backup"),
            }
            if is_last || matches!(shipped, Ok(false)) {
                shared.shipper.0.lock().remove(&folder);
            }
        }
        if !goes_on {
            return;
        }
    }
}

/// Writes all entries that are applied now, and moves the end. Returns false if some are gone.
fn ship(shared: &Shared, target: &Target, folder: &str, open: &mut Open, is_last: bool) -> Result<bool> {
    let Open { end, is_urged, .. } = open;
    let (tap, metrics) = (&shared.source.tap, &shared.source.metrics.mechi);
    // Only a majority can confirm that no other leader has acknowledged more by now.
    let confirmed_ms = Some(now_ms()).filter(|_| !is_last && shared.catch_up().is_ok());
    let until = tap.newest().index;
    let idle_ms = (shared.source.setup.config.interval * IDLE_INTERVALS).as_millis() as i64;
    let mut is_due =
        end.index < until || confirmed_ms.is_some_and(|now| *is_urged || (now - end.time_ms).abs() >= idle_ms);
    while is_due {
        let Some((entries, reached)) = tap.cut(*end, until) else { return Ok(false) };
        is_due = reached.index < until;
        let reached = Point { time_ms: confirmed_ms.filter(|_| !is_due).unwrap_or(end.time_ms), ..reached };
        let path = Object::Changes(reached, end.index + 1).path(folder);
        metrics.backup_written_bytes_total.inc_by(target.put(&path, &changes::encode(&entries))?);
        metrics.backup_written_timestamp_seconds.set(reached.time_ms / 1000);
        *end = reached;
    }
    Ok(true)
}
