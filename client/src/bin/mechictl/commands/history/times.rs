//! Finds the revision that corresponds to a point in time in a cluster's history.
//!
//! A change gets its timestamp from the member that received it. That member's clock may be wrong, and the change may
//! be committed after changes with later timestamps. So timestamps need not increase with revisions. The search
//! therefore reads the whole history, and fails if out-of-order timestamps make the requested time ambiguous.

use super::time;
use crate::limits::{HISTORY_DISORDER_MAX, HISTORY_FUTURE_MAX, HISTORY_NEIGHBOURS_MAX, HISTORY_SEARCHES_MAX};
use crate::output::complain;
use crate::session::Session;
use mechi_client::proto::mechi::v1::{RevisionSummary, RevisionsResponse};
use mechi_client::{Keys, Kind};
use std::ops::RangeInclusive;

/// Returns a revision at which `keys` had the state that they had at the time `wall_ms`. It finds the first change
/// dated after `wall_ms`, and returns the revision of the change before it; `None` if that is compacted.
pub(crate) async fn revision_at(session: &Session, keys: &Keys, wall_ms: i64) -> Result<Option<i64>, String> {
    let (search, oldest_page) = search(session, keys, wall_ms).await?;
    let newest = oldest_page.header.unwrap_or_default().revision;

    let contradiction = match search.contradiction() {
        Some(contradiction) => Some(contradiction),
        None => contradiction_by_other_keys(session, &search, newest).await?,
    };
    if let Some(Contradiction { first, second, revisions }) = contradiction {
        return Err(ambiguity_message(&disorder_message(first, second), revisions));
    }
    if let Some(later) = search.first_not_due {
        let now_ms = jiff::Timestamp::now().as_millisecond();
        if later.wall_ms - now_ms > HISTORY_FUTURE_MAX.as_millis() as i64 {
            let why = format!("revision {} is dated {}, which is in the future", later.revision, time(later.wall_ms));
            return Err(ambiguity_message(&why, later.revision - 1..=newest));
        }
        if let Some(overtaken) = search.earliest_after.filter(|stamp| stamp.wall_ms <= wall_ms) {
            complain(&format!("{}, and is undone too", disorder_message(later, overtaken)));
        }
    }

    let oldest = oldest_page.compact_revision.max(1);
    if oldest > 1 && oldest_page.compact_wall_ms > wall_ms {
        return Ok(None);
    }

    match search.before {
        Some(Stamp { revision, wall_ms: 1.. }) => Ok(Some(revision)),
        Some(Stamp { revision, .. }) => Err(format!(
            "the time of revision {revision} is unknown, and all later changes of these keys are after {}: give --to a \
             revision",
            time(wall_ms)
        )),
        None => Ok((oldest == 1 || oldest_page.compact_wall_ms > 0).then_some(oldest)),
    }
}

/// Says that `second` is the later revision, but has the earlier date.
fn disorder_message(first: Stamp, second: Stamp) -> String {
    let first_time = time(first.wall_ms);
    let second_time = time(second.wall_ms);
    format!("revision {} is dated {second_time}, but follows {} of {first_time}", second.revision, first.revision)
}

/// The error message for an ambiguous time, which may correspond to any of `revisions`.
fn ambiguity_message(why: &str, revisions: RangeInclusive<i64>) -> String {
    let (earliest, latest) = revisions.into_inner();
    format!(
        "{why}, as when a member's clock is wrong. The time could mean any revision from {earliest} to {latest}: give \
         --to a revision"
    )
}

/// Reads all changes of `keys`. Also returns the oldest page, which describes the last compaction.
async fn search(session: &Session, keys: &Keys, wall_ms: i64) -> Result<(Search, RevisionsResponse), String> {
    let mut search = Search::new(wall_ms);
    let mut next = 0;
    let mut searches = 1;

    loop {
        let page = match session.client.revisions(keys.clone(), next).await {
            Ok(page) => page,
            Err(error) if error.kind() == Kind::Compacted && searches < HISTORY_SEARCHES_MAX => {
                search = Search::new(wall_ms);
                next = 0;
                searches += 1;
                continue;
            }
            Err(error) if error.kind() == Kind::Unimplemented => {
                return Err("this server does not know the times of its revisions: give --to a revision".into());
            }
            Err(error) => return Err(session.error_message(&error)),
        };

        for row in page.revisions.iter().rev() {
            search.add_older(Stamp::of(row));
        }
        next = page.first_revision - 1;
        if next < page.compact_revision.max(1) {
            return Ok((search, page));
        }
    }
}

/// Compares the changes just before and just after the wanted time with nearby changes of other keys. If the requested
/// keys rarely change, their own timestamps are too far apart to expose a wrong clock.
async fn contradiction_by_other_keys(
    session: &Session,
    search: &Search,
    newest: i64,
) -> Result<Option<Contradiction>, String> {
    let wanted_ms = search.wanted_ms;

    if let Some(first) = search.first_not_due {
        let following = stamps(session, first.revision..=newest.min(first.revision + HISTORY_NEIGHBOURS_MAX)).await?;
        if let Some(second) = following.into_iter().find(|next| next.wall_ms <= wanted_ms && next.predates(first)) {
            return Ok(Some(Contradiction { first, second, revisions: first.revision - 1..=second.revision }));
        }
    }

    if let Some(second) = search.before {
        let preceding = stamps(session, second.revision - HISTORY_NEIGHBOURS_MAX..=second.revision).await?;
        if let Some(first) = preceding.into_iter().find(|other| other.wall_ms > wanted_ms && second.predates(*other)) {
            return Ok(Some(Contradiction { first, second, revisions: first.revision - 1..=second.revision }));
        }
    }
    Ok(None)
}

/// The timestamps of these revisions. The list is empty if the user may not read all keys.
async fn stamps(session: &Session, revisions: RangeInclusive<i64>) -> Result<Vec<Stamp>, String> {
    match session.client.revisions(Keys::all(), *revisions.end()).await {
        Ok(page) => Ok(page.revisions.iter().filter(|row| revisions.contains(&row.revision)).map(Stamp::of).collect()),
        Err(error) if error.kind() == Kind::PermissionDenied => Ok(Vec::new()),
        Err(error) => Err(session.error_message(&error)),
    }
}

/// A revision with its time, which is 0 if it is unknown.
#[derive(Clone, Copy, Debug)]
struct Stamp {
    revision: i64,
    wall_ms: i64,
}

impl Stamp {
    fn of(row: &RevisionSummary) -> Self {
        Self { revision: row.revision, wall_ms: row.wall_ms }
    }

    /// Whether this change is dated earlier than `other` by more than the normal reordering of requests can explain.
    fn predates(self, other: Self) -> bool {
        self.wall_ms > 0 && other.wall_ms - self.wall_ms > HISTORY_DISORDER_MAX.as_millis() as i64
    }
}

/// Two changes whose timestamps are out of order: `second` has the later revision but the earlier time. The wanted time
/// may then correspond to any of `revisions`.
struct Contradiction {
    first: Stamp,
    second: Stamp,
    revisions: RangeInclusive<i64>,
}

/// Searches the changes, newest first, for the time `wanted_ms`. A change is *due* if it is dated at or before that
/// time.
#[derive(Debug, Default)]
struct Search {
    wanted_ms: i64,
    /// The change with the earliest time so far.
    earliest: Option<Stamp>,
    /// The newest revision that is known to be due.
    last_due: Option<i64>,
    /// The oldest change that is not due.
    first_not_due: Option<Stamp>,
    /// Of the changes after `first_not_due`, the one with the earliest time.
    earliest_after: Option<Stamp>,
    /// A change that is not due, and a due change with a later revision but a clearly earlier time.
    crossing: Option<(Stamp, Stamp)>,
    /// The change before `first_not_due`, or else the newest. It is the result of the search.
    before: Option<Stamp>,
    /// Of the changes up to `before`, the one with the latest time.
    latest_before: Option<Stamp>,
}

impl Search {
    fn new(wanted_ms: i64) -> Self {
        Self { wanted_ms, ..Self::default() }
    }

    /// Adds a change that has an older revision than all changes added so far.
    fn add_older(&mut self, stamp: Stamp) {
        if stamp.wall_ms > self.wanted_ms {
            self.first_not_due = Some(stamp);
            self.earliest_after = self.earliest;
            self.before = None;
            self.latest_before = None;
            if let Some(due) = self.earliest.filter(|next| next.wall_ms <= self.wanted_ms && next.predates(stamp)) {
                self.crossing = Some((stamp, due));
            }
        } else {
            self.before.get_or_insert(stamp);
            if self.latest_before.is_none_or(|latest| stamp.wall_ms > latest.wall_ms) {
                self.latest_before = Some(stamp);
            }
            if stamp.wall_ms > 0 {
                self.last_due.get_or_insert(stamp.revision);
            }
        }

        if stamp.wall_ms > 0 && self.earliest.is_none_or(|earliest| stamp.wall_ms < earliest.wall_ms) {
            self.earliest = Some(stamp);
        }
    }

    fn contradiction(&self) -> Option<Contradiction> {
        // In revision order, the timestamps pass the wanted time and then jump back before it.
        if let (Some((first, second)), Some(later), Some(last)) = (self.crossing, self.first_not_due, self.last_due) {
            return Some(Contradiction { first, second, revisions: later.revision - 1..=last });
        }
        // `first_not_due` may really be due, and only seem later because its member's clock was ahead.
        if let Some((first, second)) = self.first_not_due.zip(self.earliest_after)
            && second.predates(first)
        {
            return Some(Contradiction { first, second, revisions: first.revision - 1..=second.revision - 1 });
        }
        // `before` may really not be due, and only seem earlier because its member's clock was behind.
        let (first, second) = self.latest_before.zip(self.before)?;
        second.predates(first).then_some(Contradiction { first, second, revisions: first.revision..=second.revision })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the time 200 means among the revisions 1, 2, ..., with times in tenths of a second.
    fn meaning(times: &[i64]) -> Result<Option<i64>, RangeInclusive<i64>> {
        let mut search = Search::new(20_000);
        for (position, time) in times.iter().enumerate().rev() {
            search.add_older(Stamp { revision: position as i64 + 1, wall_ms: time * 100 });
        }
        match search.contradiction() {
            Some(found) => Err(found.revisions),
            None => Ok(search.before.map(|stamp| stamp.revision)),
        }
    }

    #[test]
    fn a_time_ends_before_the_first_later_change_although_requests_overtake_each_other() {
        assert_eq!(meaning(&[100, 200]), Ok(Some(2)));
        assert_eq!(meaning(&[100, 99, 210, 220]), Ok(Some(2)));
        assert_eq!(meaning(&[100, 201, 199, 202, 195, 0]), Ok(Some(1)));
        assert_eq!(meaning(&[201, 199]), Ok(None));
        assert_eq!(meaning(&[100, 10, 150, 300, 900, 310]), Ok(Some(3)));
    }

    #[test]
    fn a_time_that_a_wrong_clock_may_have_moved_names_a_range_of_revisions() {
        assert_eq!(meaning(&[100, 900, 110, 120, 300]), Err(1..=4));
        assert_eq!(meaning(&[100, 900, 300]), Err(1..=2));
        assert_eq!(meaning(&[100, 10, 300]), Err(1..=2));
    }
}
