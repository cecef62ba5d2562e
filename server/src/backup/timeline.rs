//! Maps the time of a point-in-time restore to a raft entry, or finds that the members' clocks make it ambiguous.
//!
//! The order of the entries is certain, but their times are not: each comes from the clock of the member that received
//! the request. The name of a backup object adds a *point*: a state, dated by the leader's clock. The wanted time is
//! unambiguous only if these times, taken in log order, cross it just once. Otherwise there is no way to tell which
//! clock was wrong, and the operator must choose a revision.
//!
//! In this file, a *stamp* is the time of a request or of a point. A stamp is *due* if it is at or before the wanted
//! time, and *later* otherwise.

use super::Damage;
use super::chain::Backup;
use super::layout::Point;
use super::limits::{POINT_DISORDER_MS_MAX, REQUEST_DISORDER_MS_MAX};
use super::proof::AfterRead;
use super::replay::decode_batch;
use super::restore::with_relisting;
use super::target::Target;
use anyhow::Result;
use mechi_core::types::Index;
use mechi_core::types::entry::Entry;
use mechi_proto::mechipb::Command;
use mechi_proto::mechipb::command::Request;
use std::collections::{BTreeSet, VecDeque};

/// The state that a wanted time resolves to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// The state after this entry.
    After(Index),
    /// The stamps contradict each other.
    Unclear(Contradiction),
}

/// Two stamps in the wrong order, and the states that the time may mean because of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contradiction {
    /// The time of the stamp that comes first in the order of the entries.
    pub(super) first_ms: i64,
    /// The time of the stamp that follows it, which is earlier.
    pub(super) second_ms: i64,
    /// The earliest state that the time may mean.
    pub(super) earliest: State,
    /// The latest state that the time may mean.
    pub(super) latest: State,
}

impl Contradiction {
    fn new(first: Stamp, second: Stamp, earliest: State, latest: State) -> Self {
        Self { first_ms: first.time_ms, second_ms: second.time_ms, earliest, latest }
    }
}

/// A state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct State {
    /// The last applied entry.
    pub(super) index: Index,
    /// Its revision, if the name of an object has it. Otherwise only a replay can tell.
    pub(super) revision: Option<i64>,
}

/// The time of a request or of a point.
#[derive(Clone, Copy, Debug)]
struct Stamp {
    time_ms: i64,
    /// How far the time may be off even if the clock was right.
    margin_ms: i64,
    /// The states before and after the request. For a point, both are the point's own state.
    before: State,
    after: State,
}

impl Stamp {
    fn of_request(index: Index, time_ms: i64) -> Self {
        let state = |index| State { index, revision: None };
        Self { time_ms, margin_ms: REQUEST_DISORDER_MS_MAX / 2, before: state(index - 1), after: state(index) }
    }

    fn of_point(point: Point) -> Self {
        let state = State { index: point.index, revision: Some(point.revision) };
        Self { time_ms: point.time_ms, margin_ms: POINT_DISORDER_MS_MAX, before: state, after: state }
    }

    fn earliest_ms(&self) -> i64 {
        self.time_ms.saturating_sub(self.margin_ms)
    }

    /// Whether all entries up to this stamp were received by `time_ms`, assuming that its clock was right. A point
    /// needs its margin here, because it may include entries that arrived after its time was taken.
    fn vouches_for(&self, time_ms: i64) -> bool {
        let is_point = self.before == self.after;
        self.time_ms.saturating_add(if is_point { self.margin_ms } else { 0 }) <= time_ms
    }

    /// Whether its time is before that of `other` beyond doubt.
    fn predates(&self, other: &Self) -> bool {
        self.time_ms.saturating_add(self.margin_ms) < other.earliest_ms()
    }
}

/// The search for the wanted time. It must be fed all stamps in log order.
pub(super) struct Timeline {
    wanted_ms: i64,
    /// The points that have not been processed yet, ascending.
    points: VecDeque<Point>,
    /// The last entry that was added.
    index: Index,
    /// The stamp with the latest time so far.
    highest: Option<Stamp>,
    /// The first stamp that is after the wanted time.
    first_later: Option<Stamp>,
    /// The first stamp of a request that is after the wanted time.
    first_later_request: Option<Stamp>,
    /// Whether a due request precedes `first_later_request`.
    has_due_request: bool,
    /// What makes the time unclear so far.
    contradiction: Option<Contradiction>,
}

/// Finds what `time_ms` means in `backup`, which is one of `backups`. It reads all changes, and applies none.
///
/// # Errors
///
/// The target fails, or a restore of that time would need a damaged object.
pub(super) fn find(
    target: &Target,
    backups: &[Backup],
    backup: &Backup,
    time_ms: i64,
    after_read: AfterRead<'_>,
) -> Result<Meaning> {
    let timeline = scan(target, backups, backup, time_ms, after_read)?;
    if timeline.has_due_request {
        return Ok(timeline.finish());
    }

    // No request in this backup is due, so the result is the full copy itself, and rests on that copy's date alone.
    // Check the date against the previous backup, which has the times of the requests that went into the copy.
    let start = backup.start.unwrap_or_default();
    let is_older_and_reaches_time =
        |older: &&Backup| older.is_restorable && older.start < backup.start && older.end.time_ms >= time_ms;
    let Some(older) = backups.iter().rfind(is_older_and_reaches_time) else { return Ok(timeline.finish()) };

    // Look for a request that is in the full copy, although it is dated after the wanted time.
    let later = match scan(target, backups, older, time_ms, after_read) {
        Ok(older_timeline) => older_timeline.first_later_request.filter(|later| later.after.index <= start.index),
        Err(error) if error.is::<Damage>() => None,
        Err(error) => return Err(error),
    };
    let Some(later) = later else { return Ok(timeline.finish()) };

    let before = older.points().filter(|point| point.index <= later.before.index).max().unwrap_or_default();
    Ok(Meaning::Unclear(Contradiction {
        first_ms: later.time_ms,
        second_ms: start.time_ms,
        earliest: Stamp::of_point(before).after,
        latest: Stamp::of_point(start).after,
    }))
}

/// Adds the requests of `backup` to a search.
fn scan(
    target: &Target,
    backups: &[Backup],
    backup: &Backup,
    time_ms: i64,
    after_read: AfterRead<'_>,
) -> Result<Timeline> {
    let mut timeline = Timeline::new(backups, backup.start.unwrap_or_default().index, time_ms);
    let outcome = with_relisting(target, backup, |backup| {
        let known_count = backup.changes.partition_point(|listed| listed.object.indexes().end <= timeline.index + 1);
        for object in backup.read_entries(target, &backup.changes[known_count..]) {
            let (_, entries) = object?;
            after_read()?;
            timeline.add_entries(&entries)?;
        }
        Ok(())
    });

    match outcome {
        // The damaged object lies after the wanted time, so the restore does not need it. The remaining times are still
        // checked through the points, which come from the objects' names.
        Err(error) if error.is::<Damage>() && timeline.first_later.is_some() => {}
        outcome => outcome?,
    }
    Ok(timeline)
}

impl Timeline {
    /// Begins a search in the entries after `index`.
    pub(super) fn new(backups: &[Backup], index: Index, wanted_ms: i64) -> Self {
        let mut points = BTreeSet::new();
        for backup in backups {
            // The points of a backup that has lost its full copy are still valid evidence of time.
            let Some(start) = backup.start.or(backup.proven) else { continue };

            // An object that was written without a quorum, or in a backlog, repeats an earlier time. So only the first
            // point with each time counts.
            let mut seen_ms = BTreeSet::new();
            for point in BTreeSet::from_iter(backup.points()) {
                let is_new_time = seen_ms.insert(point.time_ms);
                if is_new_time && point >= start {
                    points.insert(point);
                }
            }
        }

        Self {
            wanted_ms,
            points: points.into_iter().collect(),
            index,
            highest: None,
            first_later: None,
            first_later_request: None,
            has_due_request: false,
            contradiction: None,
        }
    }

    /// Adds the stamps of the entries that are new, and of the points among them.
    fn add_entries(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries {
            if entry.index <= self.index {
                continue;
            }

            match decode_batch(entry)? {
                Some(batch) if batch.wall_ms > 0 && batch.commands.iter().any(affects_restore) => {
                    self.add_request(entry.index, batch.wall_ms);
                }
                _ => self.add_points_before(entry.index + 1),
            }
            self.index = entry.index;
        }

        self.add_points_before(self.index + 1);
        Ok(())
    }

    /// Adds the stamp of the request in the entry `index`, after the points before it.
    pub(super) fn add_request(&mut self, index: Index, time_ms: i64) {
        self.add_points_before(index);

        let stamp = Stamp::of_request(index, time_ms);
        self.add(stamp);
        if time_ms > self.wanted_ms {
            self.first_later_request.get_or_insert(stamp);
        }
        if self.first_later_request.is_none() {
            self.has_due_request = true;
        }
    }

    fn add_points_before(&mut self, index: Index) {
        while let Some(point) = self.points.front().copied().filter(|point| point.index < index) {
            self.points.pop_front();
            self.add(Stamp::of_point(point));
        }
    }

    fn add(&mut self, stamp: Stamp) {
        match self.first_later {
            None => self.add_before_crossing(stamp),
            Some(first_later) => self.add_after_crossing(stamp, first_later),
        }

        if self.highest.is_none_or(|highest| stamp.earliest_ms() > highest.earliest_ms()) {
            self.highest = Some(stamp);
        }
    }

    /// Adds a stamp while all earlier ones are due.
    fn add_before_crossing(&mut self, stamp: Stamp) {
        if stamp.time_ms > self.wanted_ms {
            self.first_later = Some(stamp);
        } else if let Some(highest) = self.contradicting_stamp(stamp) {
            // If this stamp's clock is behind, it may belong after the wanted time.
            self.contradiction = Some(Contradiction::new(highest, stamp, highest.after, stamp.after));
        } else if stamp.vouches_for(self.wanted_ms) {
            // A due stamp in the right order shows that all before it are due, too.
            self.contradiction = None;
        }
    }

    /// Adds a stamp that follows `first_later`.
    fn add_after_crossing(&mut self, stamp: Stamp, first_later: Stamp) {
        if stamp.time_ms <= self.wanted_ms
            && let Some(highest) = self.contradicting_stamp(stamp)
        {
            // The stamps go back across the wanted time.
            let earliest = self.contradiction.map_or(first_later.before, |known| known.earliest);
            self.contradiction = Some(Contradiction::new(highest, stamp, earliest, stamp.after));
        } else if stamp.predates(&first_later) && self.contradiction.is_none() {
            // If the clock of the first later stamp is ahead, that stamp may belong before the wanted time.
            self.contradiction = Some(Contradiction::new(first_later, stamp, first_later.before, stamp.before));
        }
    }

    /// The stamp with the latest time so far, if it is dated after `stamp` beyond doubt.
    fn contradicting_stamp(&self, stamp: Stamp) -> Option<Stamp> {
        self.highest.filter(|highest| stamp.predates(highest))
    }

    /// Adds the remaining points, and returns the result of the search.
    pub(super) fn finish(mut self) -> Meaning {
        self.add_points_before(Index::MAX);

        match (self.contradiction, self.first_later_request) {
            (Some(contradiction), _) => Meaning::Unclear(contradiction),
            (None, Some(later)) => Meaning::After(later.before.index),
            (None, None) => Meaning::After(self.index),
        }
    }
}

/// Whether a command's effect is part of a restored state. The times of other commands are ignored, so that merely
/// starting a member with a wrong clock does not make a time ambiguous.
fn affects_restore(command: &Command) -> bool {
    !matches!(command.request, Some(Request::MemberPublish(_) | Request::FeatureLevel(_) | Request::TokenGrant(_)))
}
