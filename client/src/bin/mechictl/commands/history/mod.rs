//! `history`: the user and the time of each change of a key, or of each revision that changed a prefix.
//!
//! `undo` shares its modules: `origin` (the backup that `--from` names), `events` (the changes in a cluster or in a
//! backup) and `times` (the revision of a time).

pub(super) mod events;
pub(super) mod origin;
pub(super) mod times;

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::go::json::{Object, list};
use crate::limits::HISTORY_ROWS_MAX;
use crate::output::{complain, out, say_json};
use crate::quoting::shown;
use crate::session::Session;
use events::{Event, Past};
use mechi_client::proto::mechi::v1::{Change, RevisionSummary};
use mechi_client::{Keys, Kind};
use mechi_text::moment;
use origin::Origin;
use std::collections::VecDeque;

/// For what was changed before the cluster kept authors and times, or without a user.
const UNKNOWN: &str = "unknown";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    origin::check_flags(call, &[])?;
    if call.flags.changed("prefix") || call.flags.changed("from") {
        return of_prefix(call).await;
    }
    let [key] = call.args() else { return Err(bad_args("history command needs a key")) };
    let key = key.clone();
    let session = Session::open(call).await?;
    let answer = session.client.history(key.clone().into()).await;
    if answer.as_ref().is_err_and(|error| error.kind() == Kind::Unimplemented) {
        return Err(Exit::new(ERROR, "this server does not know who changed its keys: only mechi does"));
    }
    let changes = session.done(async { answer }).await?.changes;

    // The changes of a key do not show a compaction, and older members have no other call that does.
    if let Ok(page) = session.client.revisions(Keys::one(key), 0).await {
        note_compaction(page.compact_revision);
    }

    if call.flags.text("write-out") == "json" {
        say_json(list(&changes, json));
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
    let keys = keys(call)?.ok_or_else(|| bad_args("history command needs a key or --prefix"))?;
    let limit = usize::try_from(call.flags.number("limit")).ok().filter(|limit| (1..=HISTORY_ROWS_MAX).contains(limit));
    let limit = limit.ok_or_else(|| bad_args(format!("--limit must be between 1 and {HISTORY_ROWS_MAX}")))?;
    let until = Some(call.flags.number("rev")).filter(|revision| *revision > 0);

    // One more than the limit shows whether there are older ones.
    let mut rows = match Origin::of(call) {
        Some(origin) => {
            backup_rows(call, &origin, &keys, until, limit + 1).await.map_err(|why| Exit::new(ERROR, why))?
        }
        None => cluster_rows(&Session::open(call).await?, &keys, until, limit + 1).await?,
    };

    let older = rows.drain(..rows.len().saturating_sub(limit)).next_back();
    if call.flags.text("write-out") == "json" {
        say_json(list(rows.make_contiguous(), revision_json));
    } else {
        table(rows.iter().map(|row| (row.revision, row.wall_ms, &row.author, summary(row))));
    }
    if let Some(older) = older {
        complain(&format!("--rev={} shows older revisions", older.revision));
    }
    Ok(())
}

/// Revisions that changed some keys, ascending.
type Rows = VecDeque<RevisionSummary>;

/// At least the newest `count` revisions up to `until` that the cluster has.
async fn cluster_rows(session: &Session, keys: &Keys, until: Option<i64>, count: usize) -> Result<Rows, Exit> {
    let mut rows = Rows::new();
    let mut next = until.unwrap_or(0);

    while rows.len() < count {
        let page = match session.client.revisions(keys.clone(), next).await {
            Err(error) if error.kind() == Kind::Unimplemented => {
                let read = summarize(&Past::Cluster(session), keys, until, count).await;
                let (rows, span) = read.map_err(|why| Exit::new(ERROR, why))?;
                if rows.len() < count {
                    note_compaction(span.after);
                }
                return Ok(rows);
            }
            // A compaction has passed meanwhile.
            Err(error) if error.kind() == Kind::Compacted && next != until.unwrap_or(0) => {
                note_compaction(next + 1);
                break;
            }
            page => session.done(async { page }).await?,
        };

        for row in page.revisions.into_iter().rev() {
            rows.push_front(row);
        }
        next = page.first_revision - 1;
        if next < page.compact_revision.max(1) {
            if rows.len() < count {
                note_compaction(page.compact_revision);
            }
            break;
        }
    }
    Ok(rows)
}

/// The same in a snapshot or in continuous backups.
async fn backup_rows(
    call: &Call,
    origin: &Origin,
    keys: &Keys,
    mut until: Option<i64>,
    count: usize,
) -> Result<Rows, String> {
    let past = Past::Backup { call, origin, cluster_id: None };
    let mut rows = Rows::new();

    loop {
        let (mut older, span) = summarize(&past, keys, until, count - rows.len()).await?;
        older.append(&mut rows);
        rows = older;
        if rows.len() == count {
            return Ok(rows);
        }

        if !span.has_older {
            if span.after > 1 {
                complain(&format!("{} has no changes up to revision {}", origin.shown, span.after));
            }
            return Ok(rows);
        }
        until = Some(span.after);
    }
}

/// Sums up the events of the newest `count` revisions in one span.
async fn summarize(
    past: &Past<'_>,
    keys: &Keys,
    until: Option<i64>,
    count: usize,
) -> Result<(Rows, events::Span), String> {
    let mut rows = Rows::new();
    let mut add = |Event { revision, wall_ms, author, key, value }| {
        if rows.back().is_none_or(|row| row.revision != revision) {
            rows.drain(..(rows.len() + 1).saturating_sub(count));
            // A copy, since the key may keep a large response alive.
            let key = key.to_vec().into();
            rows.push_back(RevisionSummary { revision, wall_ms, author, key, ..RevisionSummary::default() });
        }

        let row = rows.back_mut().expect("it was there or has been added");
        match value {
            Some(_) => row.puts += 1,
            None => row.deletes += 1,
        }
        Ok(())
    };

    let span = past.read(keys, until, events::Values::Omitted, &mut add).await?;
    Ok((rows, span))
}

/// Says that a list is not the whole history.
fn note_compaction(revision: i64) {
    if revision > 1 {
        complain(&format!("changes before revision {revision} are compacted; --from lists those in a backup"));
    }
}

pub(super) fn contains(keys: &Keys, key: &[u8]) -> bool {
    match &keys.end[..] {
        [] => keys.key == key,
        end => keys.key[..] <= *key && (end == b"\0" || key < end),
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
