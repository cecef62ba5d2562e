//! The thread that appends the applied entries to the open backups.
//!
//! Two are open from the beginning of a full copy until its proof, so that the older one stays current meanwhile.

use super::layout::{Object, Point};
use super::spool::Spool;
use super::tap::Tap;
use super::target::Target;
use super::{LOOK, Shared, changes, guarded, now_ms};
use anyhow::Result;
use mechi_core::types::Index;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The open backups, and the entries that they lack.
pub(super) struct Shipper {
    backups: Mutex<BTreeMap<String, Open>>,
    tap: Arc<Tap>,
    pub(super) spool: Spool,
}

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
    pub(super) fn new(tap: Arc<Tap>) -> Self {
        Self { backups: Mutex::default(), tap, spool: Spool::default() }
    }

    /// Changes the open backups, and tells tap and spool which entries they still lack.
    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Open>)) {
        let mut backups = self.backups.lock();
        change(&mut backups);
        let shipped = backups.values().map(|open| open.end.index).min();
        self.tap.set_shipped(shipped);
        self.spool.release(&self.tap, shipped);
    }

    /// Begins to append the entries after `end` to a backup.
    pub(super) fn open(&self, folder: &str, end: Point) {
        let open = Open { end, tried: None, is_failing: false, is_urged: false };
        self.change(|backups| {
            backups.insert(folder.to_owned(), open);
        });
    }

    /// Whether a backup is open. It is closed when entries that it lacks are gone, and when the member no longer leads.
    pub(super) fn is_open(&self, folder: &str) -> bool {
        self.backups.lock().contains_key(folder)
    }

    /// Closes all backups but `kept`.
    pub(super) fn close_others(&self, kept: Option<&str>) {
        self.change(|backups| backups.retain(|folder, _| Some(folder.as_str()) == kept));
    }

    /// Asks for all open backups to be brought up to now.
    pub(super) fn urge(&self) {
        self.backups.lock().values_mut().for_each(|open| open.is_urged = true);
    }

    /// Whether that has not been tried yet for all of them.
    pub(super) fn is_urged(&self) -> bool {
        self.backups.lock().values().any(|open| open.is_urged)
    }

    fn update(&self, folder: &str, open: Open) {
        self.change(|backups| {
            if let Some(found) = backups.get_mut(folder) {
                // An attempt that began before the urge does not satisfy it.
                *found = Open { is_urged: found.is_urged && !open.is_urged, ..open };
            }
        });
    }
}

/// Runs until the member stops.
pub(super) fn run(shared: &Shared) {
    let config = &shared.source.setup.config;
    let target = shared.source.setup.target.paced(config.bytes_per_second);
    loop {
        let goes_on = shared.sleep(LOOK.min(config.interval));
        let all = shared.shipper.backups.lock().clone();
        // A leader that stops or loses its quorum may have no successor, so it writes what it has.
        let is_last = shared.term().is_none();
        let is_due = |open: &Open| {
            let is_time = open.tried.is_none_or(|tried| tried.elapsed() >= config.interval);
            is_last || open.is_urged || is_time || !open.is_failing && shared.source.tap.has_object(open.end.index)
        };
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
                    "the backup ends: more changes have waited for the target or for --backup-rate than the member can \
                     keep, and a new backup begins after a gap"
                ),
                Err(_) if was_failing => shared.source.metrics.mechi.backup_failures_total.inc(),
                Err(error) => shared.report(error, "changes do not reach the backup"),
            }
            if is_last || matches!(shipped, Ok(false)) {
                shared.shipper.change(|backups| backups.retain(|other, _| *other != folder));
            }
        }
        if !goes_on {
            return;
        }
    }
}

/// Writes all entries that are applied now, and moves the end. Returns false if some are gone.
fn ship(shared: &Shared, target: &Target, folder: &str, open: &mut Open, is_last: bool) -> Result<bool> {
    let Open { end, is_urged, .. } = *open;
    let (tap, metrics) = (&shared.source.tap, &shared.source.metrics.mechi);
    // Only a majority can confirm that no other leader has acknowledged more by now.
    let confirmed_ms = Some(now_ms()).filter(|_| !is_last && shared.catch_up().is_ok());
    let until = tap.newest().index;
    // An idle cluster writes an object without entries now and then, so that its backup covers that time.
    let idle_ms = shared.round().as_millis() as i64;
    let mut is_due =
        end.index < until || confirmed_ms.is_some_and(|now| is_urged || (now - end.time_ms).abs() >= idle_ms);
    if let Some(now_ms) = confirmed_ms.filter(|_| !is_due) {
        // The backup has all changes up to now, although nothing is written.
        metrics.backup_written_timestamp_seconds.set(now_ms / 1000);
    }
    while is_due {
        let Some((raw, first, reached)) = next_object(shared, open.end, until)? else { return Ok(false) };
        is_due = reached.index < until;
        let reached = Point { time_ms: confirmed_ms.filter(|_| !is_due).unwrap_or(end.time_ms), ..reached };
        metrics.backup_written_bytes_total.inc_by(target.put(&Object::Changes(reached, first).path(folder), &raw)?);
        metrics.backup_written_timestamp_seconds.set(reached.time_ms / 1000);
        open.end = reached;
        // The spool frees its files while a long backlog is written.
        shared.shipper.update(folder, Open { is_urged: false, ..*open });
    }
    Ok(true)
}

/// The content of the object after `end`, with its first index and the state after it; `None` if entries are gone.
fn next_object(shared: &Shared, end: Point, until: Index) -> Result<Option<(Vec<u8>, Index, Point)>> {
    if end.index >= until {
        return Ok(Some((Vec::new(), end.index + 1, end)));
    }
    match shared.source.tap.cut(end.index, until) {
        Some((entries, reached)) => Ok(Some((changes::encode(&entries), end.index + 1, reached))),
        None => shared.shipper.spool.read(end.index + 1),
    }
}
