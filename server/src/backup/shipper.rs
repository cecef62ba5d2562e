//! The thread that appends the applied entries to the open backups.
//!
//! The schedule thread *opens* a backup at a given state. From then on the shipper writes the later entries to it as
//! objects: once per `--backup-interval`, and sooner if they fill an object. It takes the entries from the *tap*, a
//! buffer in memory, or from the *spool*, the tap's overflow on disk. If an entry is in neither, the shipper closes the
//! backup, and the schedule begins a new one.
//!
//! Two backups are open from the beginning of a full copy until its proof, so that the older one stays current
//! meanwhile.
//!
//! Invariant: at the time in an object's name, the cluster had acknowledged no entry beyond the end of that object. An
//! object gets the current time only if a quorum confirms this. Otherwise it repeats the previous object's time.

use super::changes::Encoded;
use super::layout::{Object, Point};
use super::recent_entries::Tap;
use super::spool::Spool;
use super::target::Target;
use super::{POLL_INTERVAL, Shared, catch_panic, now_ms};
use anyhow::Result;
use mechi_core::types::Index;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The open backups, and the entries that they lack.
pub(super) struct Shipper {
    /// The open backups, by their folders.
    backups: Mutex<BTreeMap<String, OpenBackup>>,
    tap: Arc<Tap>,
    pub(super) spool: Spool,
}

#[derive(Clone, Copy)]
struct OpenBackup {
    /// The last state that has been written to the target.
    end: Point,
    /// When this member has last written there, or tried to.
    last_attempt: Option<Instant>,
    /// Whether that attempt has failed.
    is_failing: bool,
    /// Whether to write an object at once, even if there are no new entries.
    is_flush_requested: bool,
}

/// The result of an attempt in which the target has not failed.
#[derive(Clone, Copy)]
enum Shipped {
    /// The backup has all entries that were applied when the attempt began.
    All,
    /// Tap and spool no longer have the backup's next entry.
    EntriesLost,
}

impl Shipper {
    pub(super) fn new(tap: Arc<Tap>) -> Self {
        Self { backups: Mutex::default(), tap, spool: Spool::default() }
    }

    /// Begins to append the entries after `end` to a backup.
    pub(super) fn open(&self, folder: &str, end: Point) {
        let backup = OpenBackup { end, last_attempt: None, is_failing: false, is_flush_requested: false };
        self.modify_backups(|backups| {
            backups.insert(folder.to_owned(), backup);
        });
    }

    /// Whether a backup is open. It is closed when entries that it still needs have been dropped, or when the member no
    /// longer leads.
    pub(super) fn is_open(&self, folder: &str) -> bool {
        self.backups.lock().contains_key(folder)
    }

    /// Closes all backups but `kept`.
    pub(super) fn close_others(&self, kept: Option<&str>) {
        self.modify_backups(|backups| backups.retain(|folder, _| Some(folder.as_str()) == kept));
    }

    fn close(&self, folder: &str) {
        self.modify_backups(|backups| {
            backups.remove(folder);
        });
    }

    /// Asks the thread to bring all open backups up to now.
    pub(super) fn request_flush(&self) {
        for backup in self.backups.lock().values_mut() {
            backup.is_flush_requested = true;
        }
    }

    /// Whether a requested flush has not yet been attempted for some backup.
    pub(super) fn is_flush_pending(&self) -> bool {
        self.backups.lock().values().any(|backup| backup.is_flush_requested)
    }

    /// Stores the thread's copy of a backup's progress, unless the backup was closed meanwhile.
    fn record_progress(&self, folder: &str, attempted: OpenBackup) {
        self.modify_backups(|backups| {
            if let Some(stored) = backups.get_mut(folder) {
                // An attempt that began before a flush was requested does not satisfy the request.
                let is_flush_requested = stored.is_flush_requested && !attempted.is_flush_requested;
                *stored = OpenBackup { is_flush_requested, ..attempted };
            }
        });
    }

    /// Changes the open backups, and then tells the tap and the spool which entries are still needed.
    fn modify_backups(&self, change: impl FnOnce(&mut BTreeMap<String, OpenBackup>)) {
        let mut backups = self.backups.lock();
        change(&mut backups);

        let shipped = backups.values().map(|backup| backup.end.index).min();
        self.tap.set_shipped(shipped);
        self.spool.release(&self.tap, shipped);
    }
}

/// Runs until the member stops.
pub(super) fn run(shared: &Shared) {
    let config = &shared.source.setup.config;
    let target = shared.source.setup.target.paced(config.bytes_per_second);

    loop {
        let is_running = shared.sleep(POLL_INTERVAL.min(config.interval));
        let backups = shared.shipper.backups.lock().clone();
        // A leader that stops or loses its quorum may have no successor, so it writes what it has.
        let is_final = shared.leader_term().is_none();

        for (folder, backup) in backups {
            if is_final || is_due(shared, &backup) {
                attempt(shared, &target, &folder, backup, is_final);
            }
        }

        if !is_running {
            return;
        }
    }
}

/// Whether it is time to write to a backup. Enough entries for a full object trigger an early write, unless the last
/// attempt failed.
fn is_due(shared: &Shared, backup: &OpenBackup) -> bool {
    let interval = shared.source.setup.config.interval;
    let has_interval_passed = backup.last_attempt.is_none_or(|attempt| attempt.elapsed() >= interval);
    if backup.is_flush_requested || has_interval_passed {
        return true;
    }

    !backup.is_failing && shared.source.tap.fills_object_after(backup.end.index)
}

/// Ships the new entries to one backup and reports the result. Closes the backup if this was the final attempt, or if
/// entries that it needs are lost.
fn attempt(shared: &Shared, target: &Target, folder: &str, mut backup: OpenBackup, is_final: bool) {
    backup.last_attempt = Some(Instant::now());
    let result = catch_panic(|| ship(shared, target, folder, &mut backup, is_final));

    let was_failing = backup.is_failing;
    backup.is_failing = result.is_err();
    shared.shipper.record_progress(folder, backup);

    match &result {
        Ok(Shipped::All) if was_failing => tracing::info!(backup = folder, "changes reach the backup again"),
        Ok(Shipped::All) => {}
        Ok(Shipped::EntriesLost) => tracing::warn!(
            backup = folder,
            revision = backup.end.revision,
            "the backup ends: more changes have waited for the target or for --backup-rate than the member can keep, \
             and a new backup begins after a gap"
        ),
        // Only the first failure in a row is logged.
        Err(_) if was_failing => shared.source.metrics.mechi.backup_failures_total.inc(),
        Err(error) => shared.report(error, "changes do not reach the backup"),
    }

    if is_final || matches!(result, Ok(Shipped::EntriesLost)) {
        shared.shipper.close(folder);
    }
}

/// Writes all entries that are applied now, and moves the end of `backup` with each object.
fn ship(shared: &Shared, target: &Target, folder: &str, backup: &mut OpenBackup, is_final: bool) -> Result<Shipped> {
    let metrics = &shared.source.metrics.mechi;
    let confirmed_ms = if is_final { None } else { confirm_time(shared) };
    let until = shared.source.tap.newest().index;

    if backup.end.index >= until {
        let Some(confirmed_ms) = confirmed_ms else { return Ok(Shipped::All) };

        // An idle cluster writes an object without entries once in each round, so that its backup covers that time.
        let has_round_passed = (confirmed_ms - backup.end.time_ms).abs() >= shared.round_duration().as_millis() as i64;
        if !has_round_passed && !backup.is_flush_requested {
            // The backup has all changes up to now, although nothing is written.
            metrics.backup_written_timestamp_seconds.set(confirmed_ms / 1000);
            return Ok(Shipped::All);
        }
    }

    loop {
        let Some(next) = next_object(shared, backup.end, until)? else { return Ok(Shipped::EntriesLost) };

        // The confirmed time holds only for the object that has the last entry.
        let is_last = next.end.index >= until;
        let time_ms = match confirmed_ms {
            Some(confirmed_ms) if is_last => confirmed_ms,
            _ => backup.end.time_ms,
        };
        let end = Point { time_ms, ..next.end };

        let written_bytes = target.put(&Object::Changes(end, next.first).path(folder), &next.content)?;
        metrics.backup_written_bytes_total.inc_by(written_bytes);
        metrics.backup_written_timestamp_seconds.set(time_ms / 1000);

        // Recording each object lets the spool free its files while a long backlog is written.
        backup.end = end;
        shared.shipper.record_progress(folder, OpenBackup { is_flush_requested: false, ..*backup });
        if is_last {
            return Ok(Shipped::All);
        }
    }
}

/// Returns a time up to which this member has applied all acknowledged entries; `None` without a quorum.
fn confirm_time(shared: &Shared) -> Option<i64> {
    // Read the clock before catching up. Every entry acknowledged by that time, under any leader, is then applied.
    let time_ms = now_ms();
    shared.catch_up().ok()?;
    Some(time_ms)
}

/// The object that follows `end` on the way to `until`; `None` if its entries are gone.
fn next_object(shared: &Shared, end: Point, until: Index) -> Result<Option<Encoded>> {
    let first = end.index + 1;
    if end.index >= until {
        return Ok(Some(Encoded { content: Vec::new(), first, end }));
    }

    match shared.source.tap.encode_object(end.index, until) {
        Some(encoded) => Ok(Some(encoded)),
        None => shared.shipper.spool.read(first),
    }
}
