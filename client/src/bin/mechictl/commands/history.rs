//! `history`: the user and the time of each change of a key, or of each revision that changed a prefix.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::go::json::{Object, list};
use crate::limits::{HISTORY_DISORDER_MAX, HISTORY_ROWS_MAX, HISTORY_SEARCHES_MAX, HISTORY_SILENCE_MAX};
use crate::output::{complain, out, say};
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::proto::mechi::v1::{Change, RevisionSummary};
use mechi_client::proto::mvccpb::event::EventType;
use mechi_client::{Error, Get, Keys, Kind, WatchOptions};
use mechi_text::moment;
use std::collections::VecDeque;

/// For what was changed before the cluster kept authors and times, or without a user.
const UNKNOWN: &str = "unknown";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    if call.flags.changed("prefix") {
        return of_prefix(call).await;
    }
    let [key] = call.args() else { return Err(bad_args("history command needs a key")) };
    let key = key.clone();
    let session = Session::open(call).await?;
    let answer = session.client.history(key.into()).await;
    if answer.as_ref().is_err_and(|error| error.kind() == Kind::Unimplemented) {
        return Err(Exit::new(ERROR, "this server does not know who changed its keys: only mechi does"));
    }
    let changes = session.done(async { answer }).await?.changes;
    if call.flags.text("write-out") == "json" {
        say!("{}", list(&changes, json));
        return Ok(());
    }
    table(changes.iter().map(|change| {
        let what = if change.version == 0 { "deleted".to_owned() } else { format!("put, version {}", change.version) };
        (change.revision, change.wall_ms, &change.author, what)
    }));
    Ok(())
}

/// The keys that the argument and `--prefix` name; `None` without both.
pub(super) fn keys(call: &Call) -> Result<Option<Keys>, Exit> {
    Ok(Some(match (call.args(), call.flags.changed("prefix"), call.flags.bytes("prefix")) {
        ([], false, _) => return Ok(None),
        ([key], false, _) if key.is_empty() => return Err(bad_args("the key is empty")),
        ([key], false, _) => Keys::one(key.clone()),
        ([], true, prefix) => Keys::prefix(prefix.to_vec()),
        ([prefix], true, []) => Keys::prefix(prefix.clone()),
        _ => return Err(bad_args("more than one key or prefix is given")),
    }))
}

async fn of_prefix(call: &mut Call) -> Result<(), Exit> {
    let keys = keys(call)?.unwrap_or_else(Keys::all);
    let limit = usize::try_from(call.flags.number("limit")).ok().filter(|limit| (1..=HISTORY_ROWS_MAX).contains(limit));
    let limit = limit.ok_or_else(|| bad_args(format!("--limit must be between 1 and {HISTORY_ROWS_MAX}")))?;
    let mut next = call.flags.number("rev");
    let session = Session::open(call).await?;
    // One more than the limit shows whether there are older ones.
    let mut rows = VecDeque::new();
    while rows.len() <= limit {
        let page = match session.client.revisions(keys.clone(), next).await {
            Err(error) if error.kind() == Kind::Unimplemented => {
                rows = watched(&session, &keys, next, limit + 1).await.map_err(|why| Exit::new(ERROR, why))?;
                break;
            }
            // A compaction has passed meanwhile.
            Err(error) if error.kind() == Kind::Compacted && next != call.flags.number("rev") => break,
            page => session.done(async { page }).await?,
        };
        page.revisions.into_iter().rev().for_each(|row| rows.push_front(row));
        next = page.first_revision - 1;
        if next < page.compact_revision.max(1) {
            break;
        }
    }
    let older = rows.drain(..rows.len().saturating_sub(limit)).next_back();
    if call.flags.text("write-out") == "json" {
        say!("{}", list(rows.make_contiguous(), revision_json));
    } else {
        table(rows.iter().map(|row| (row.revision, row.wall_ms, &row.author, summary(row))));
    }
    older.inspect(|older| complain(&format!("--rev={} shows older revisions", older.revision)));
    Ok(())
}

/// Finds the newest `limit` revisions up to `last` on a server without `Audit.Revisions`, as etcd. It watches all keys,
/// since only an event of the last revision shows that the history is complete.
async fn watched(session: &Session, keys: &Keys, last: i64, limit: usize) -> Result<VecDeque<RevisionSummary>, String> {
    let client = &session.client;
    let read = session.ask(client.get_with(Get::key(keys.key.clone()).count_only().revision(last))).await?;
    let last = if last > 0 { last } else { read.header.unwrap_or_default().revision };
    let (mut rows, mut next) = (VecDeque::<RevisionSummary>::new(), 2);
    while next <= last {
        let watch = client.watch(WatchOptions::keys(Keys::all()).from_revision(next)).await;
        let mut watch = watch.map_err(|error| format!("watch all keys, as this server needs: {error}"))?;
        while next <= last {
            let batch = tokio::time::timeout(HISTORY_SILENCE_MAX, watch.next()).await.ok().flatten();
            let batch = match batch.ok_or(format!("the server does not send revision {next}"))? {
                Err(Error::WatchCompacted { compact_revision }) => {
                    next = next.max(compact_revision) + 1;
                    break;
                }
                batch => batch.map_err(|error| session.words(&error))?,
            };
            for (kind, record) in batch.events().iter().filter_map(|event| Some((event.r#type(), event.kv.as_ref()?))) {
                let revision = record.mod_revision;
                next = revision + 1;
                if revision > last || !contains(keys, &record.key) {
                    continue;
                }
                if rows.back().is_none_or(|row| row.revision != revision) {
                    rows.drain(..(rows.len() + 1).saturating_sub(limit));
                    rows.push_back(RevisionSummary { revision, key: record.key.to_vec().into(), ..Default::default() });
                }
                let row = rows.back_mut().expect("it was there or has been added");
                *(if kind == EventType::Delete { &mut row.deletes } else { &mut row.puts }) += 1;
            }
        }
    }
    Ok(rows)
}

pub(super) fn contains(keys: &Keys, key: &[u8]) -> bool {
    match &keys.end[..] {
        [] => keys.key == key,
        end => keys.key[..] <= *key && (end == b"\0" || key < end),
    }
}

/// A revision at which `keys` were as at the time `wall_ms`: the last one before the first change that came later.
///
/// A change is dated when a member receives it, and may be committed after others. So it reads the whole history.
pub(super) async fn revision_at(session: &Session, keys: &Keys, wall_ms: i64) -> Result<i64, String> {
    let compacted = || format!("the history of {} is compacted: take it from a backup, with --from", time(wall_ms));
    let (mut next, mut searches, mut search) = (0, 1, Search::default());
    loop {
        let page = match session.client.revisions(keys.clone(), next).await {
            Ok(page) => page,
            Err(error) if error.kind() == Kind::Compacted && searches < HISTORY_SEARCHES_MAX => {
                (next, searches, search) = (0, searches + 1, Search::default());
                continue;
            }
            Err(error) if error.kind() == Kind::Unimplemented => {
                return Err("this server does not know the times of its revisions: give --to a revision".into());
            }
            Err(error) => return Err(session.words(&error)),
        };
        page.revisions.iter().rev().for_each(|row| search.add_older(row.revision, row.wall_ms, wall_ms));
        next = page.first_revision - 1;
        let oldest = page.compact_revision.max(1);
        if next >= oldest {
            continue;
        }
        if let Some(((revision, later_ms), (late, late_ms))) = search.disorder {
            let text =
                format!("revision {late} is dated {}, but follows {revision} of {}", time(late_ms), time(later_ms));
            if later_ms - late_ms > HISTORY_DISORDER_MAX.as_millis() as i64 {
                return Err(format!("{text}, as when a member's clock is wrong: give --to a revision"));
            }
            complain(&format!("{text}, and is undone too"));
        }
        return match search.before {
            _ if oldest > 1 && page.compact_wall_ms > wall_ms => Err(compacted()),
            Some((revision, 1..)) => Ok(revision),
            Some((revision, _)) => Err(format!(
                "the time of revision {revision} is unknown, and all later changes of these keys are after {}: give \
                 --to a revision",
                time(wall_ms)
            )),
            None if oldest == 1 || page.compact_wall_ms > 0 => Ok(oldest),
            None => Err(compacted()),
        };
    }
}

/// A search for a time, from the newest change back. Each pair is a revision and its time, which is 0 if unknown.
#[derive(Debug, Default)]
struct Search {
    /// The change before the oldest one that came later; the newest change if none came later.
    before: Option<(i64, i64)>,
    /// The change with the earliest time, among those up to the wanted one.
    earliest: Option<(i64, i64)>,
    /// The oldest change that came later, and one that follows it although it did not.
    disorder: Option<((i64, i64), (i64, i64))>,
}

impl Search {
    fn add_older(&mut self, revision: i64, wall_ms: i64, wanted_ms: i64) {
        if wall_ms > wanted_ms {
            (self.before, self.disorder) = (None, self.earliest.map(|late| ((revision, wall_ms), late)));
            return;
        }
        self.before.get_or_insert((revision, wall_ms));
        if wall_ms > 0 && self.earliest.is_none_or(|(_, earliest_ms)| wall_ms < earliest_ms) {
            self.earliest = Some((revision, wall_ms));
        }
    }
}

fn summary(row: &RevisionSummary) -> String {
    let key = shown(&row.key);
    match (row.puts, row.deletes) {
        (1, 0) => format!("put {key}"),
        (0, 1) => format!("deleted {key}"),
        (puts, 0) => format!("put {puts} keys: {key}, ..."),
        (0, deletes) => format!("deleted {deletes} keys: {key}, ..."),
        (puts, deletes) => format!("put {puts} and deleted {deletes} keys: {key}, ..."),
    }
}

/// Prints rows of revision, time, author and change.
fn table<'a>(rows: impl Iterator<Item = (i64, i64, &'a String, String)>) {
    let rows = rows.map(|(revision, wall_ms, author, what)| {
        let author = if author.is_empty() { UNKNOWN } else { author };
        [revision.to_string(), time(wall_ms), shown(author.as_bytes()), what]
    });
    let titles = ["REVISION", "TIME", "AUTHOR", "CHANGE"].map(str::to_owned);
    let rows: Vec<_> = std::iter::once(titles).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths = [width(0), width(1), width(2)];
    for [revision, time, author, what] in &rows {
        let [first, second, third] = widths;
        out(format!("{revision:first$}  {time:second$}  {author:third$}  {what}\n"));
    }
}

fn json(change: &Change) -> String {
    let object = Object::new().raw("revision", change.revision).raw("version", change.version);
    object.text("time", &time(change.wall_ms)).text("author", &change.author).end()
}

fn revision_json(row: &RevisionSummary) -> String {
    let object = Object::new().raw("revision", row.revision).text("time", &time(row.wall_ms));
    object.text("author", &row.author).raw("puts", row.puts).raw("deletes", row.deletes).bytes("key", &row.key).end()
}

/// The time in UTC.
fn time(wall_ms: i64) -> String {
    if wall_ms > 0 { moment::time(wall_ms) } else { UNKNOWN.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_ends_before_the_first_later_change_whatever_follows_that() {
        let search = |times: &[i64]| {
            let mut search = Search::default();
            (0..times.len()).rev().for_each(|at| search.add_older(at as i64 + 1, times[at], 20));
            (search.before.map(|it| it.0), search.disorder.map(|(later, late)| (later.0, late.0)))
        };
        assert_eq!(search(&[10, 20]), (Some(2), None));
        assert_eq!(search(&[10, 9, 21, 22]), (Some(2), None));
        assert_eq!(search(&[10, 21, 19, 22, 15, 0]), (Some(1), Some((2, 5))));
        assert_eq!(search(&[21, 19]), (None, Some((1, 2))));
    }
}
