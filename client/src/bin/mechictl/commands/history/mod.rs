//! `history`: the user and the time of each change of a key, or of each revision that changed a prefix.
//!
//! `undo` also uses the submodules: `origin` (the backup that `--from` names), `events` (the changes in a cluster or in
//! a backup) and `times` (the revision of a time).

pub(super) mod events;
pub(super) mod origin;
pub(super) mod times;

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::HISTORY_ROWS_MAX;
use crate::output::{complain, out, say_json};
use crate::quoting::shown;
use crate::session::Session;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use events::{Event, Past};
use mechi_client::proto::mechi::v1::{Change, RevisionSummary};
use mechi_client::{Keys, Kind};
use mechi_text::moment;
use origin::Origin;
use serde::Serialize;
use std::collections::VecDeque;

/// Shown if the author or the time of a change is missing: the change predates the recording of both, or its client was
/// not logged in.
const UNKNOWN: &str = "unknown";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    origin::check_flags(call, &["key-file", "cluster", "backup", "skip-hash-check"])?;
    if call.flags.changed("prefix") || call.flags.changed("from") {
        return print_revisions(call).await;
    }
    print_changes_of_key(call).await
}

/// Lists the changes of one key in the cluster.
async fn print_changes_of_key(call: &mut Call) -> Result<(), Exit> {
    let [key] = call.args() else { return Err(bad_args("history command needs a key")) };
    let key = key.clone();

    let limit = if call.flags.changed("limit") { limit(call)? } else { usize::MAX };

    let session = Session::open(call).await?;
    let mut changes = match session.client.history(key.clone().into()).await {
        Ok(response) => response.changes,
        Err(error) if error.kind() == Kind::Unimplemented => {
            return Err(Exit::new(ERROR, "this server does not know who changed its keys: only mechi does"));
        }
        Err(error) => return Err(Exit::new(ERROR, session.report(&error))),
    };

    // The response above does not say whether older changes were compacted, so ask separately.
    let page = session.client.revisions(Keys::one(key), 0).await;
    note_compaction(page.map_err(|error| Exit::new(ERROR, session.report(&error)))?.compact_revision);

    changes.retain(|change| until(call).is_none_or(|until| change.revision <= until));
    changes.drain(..changes.len().saturating_sub(limit));

    if call.flags.text("write-out") == "json" {
        say_json(Vec::from_iter(changes.iter().map(change_json)));
    } else {
        print_table(changes.iter().map(change_line));
    }
    Ok(())
}

/// The number of rows that `--limit` asks for.
fn limit(call: &Call) -> Result<usize, Exit> {
    let limit = usize::try_from(call.flags.number("limit")).ok().filter(|limit| (1..=HISTORY_ROWS_MAX).contains(limit));
    limit.ok_or_else(|| bad_args(format!("--limit must be between 1 and {HISTORY_ROWS_MAX}")))
}

/// The newest revision that `--rev` asks for.
fn until(call: &Call) -> Option<i64> {
    Some(call.flags.number("rev")).filter(|revision| *revision > 0)
}

/// The keys that the argument and `--prefix` name; `None` if neither is given.
pub(super) fn keys(call: &Call) -> Result<Option<Keys>, Exit> {
    let prefix_flag = call.flags.changed("prefix").then(|| call.flags.bytes("prefix"));
    match (call.args(), prefix_flag) {
        ([], None) => Ok(None),
        ([key], None) if key.is_empty() => Err(bad_args("the key is empty")),
        ([key], None) => Ok(Some(Keys::one(key.clone()))),
        ([], Some(prefix)) => Ok(Some(Keys::prefix(prefix.to_vec()))),
        // `--prefix` without a value makes the argument a prefix.
        ([prefix], Some([])) => Ok(Some(Keys::prefix(prefix.clone()))),
        _ => Err(bad_args("more than one key or prefix is given")),
    }
}

/// Lists the revisions that changed a range of keys, in the cluster or in a backup.
async fn print_revisions(call: &mut Call) -> Result<(), Exit> {
    let keys = keys(call)?.ok_or_else(|| bad_args("history command needs a key or --prefix"))?;
    let (limit, until) = (limit(call)?, until(call));

    // Fetch one more row than the limit, to find out whether there are older revisions.
    let mut rows = match Origin::of(call) {
        Some(origin) => {
            backup_rows(call, &origin, &keys, until, limit + 1).await.map_err(|why| Exit::new(ERROR, why))?
        }
        None => cluster_rows(&Session::open(call).await?, &keys, until, limit + 1).await?,
    };

    let excess_count = rows.len().saturating_sub(limit);
    let newest_unlisted = rows.drain(..excess_count).next_back();

    if call.flags.text("write-out") == "json" {
        say_json(Vec::from_iter(rows.iter().map(revision_json)));
    } else {
        print_table(rows.iter().map(|row| table_line(row.revision, row.wall_ms, &row.author, summary(row))));
    }
    if let Some(older) = newest_unlisted {
        complain(&format!("--rev={} shows older revisions", older.revision));
    }
    Ok(())
}

/// Revisions that changed some keys, ascending.
type Rows = VecDeque<RevisionSummary>;

/// Reads the newest revisions up to `until` that changed `keys` in the cluster. Stops once it has at least `count`
/// rows, or at the start of the history.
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
            // A compaction has removed the older revisions since we read the previous page.
            Err(error) if error.kind() == Kind::Compacted && next != until.unwrap_or(0) => {
                note_compaction(next + 1);
                break;
            }
            Err(error) => return Err(Exit::new(ERROR, session.report(&error))),
            Ok(page) => page,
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

/// Reads the newest `count` revisions up to `until` that changed `keys`, from a snapshot or from continuous backups.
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

/// Reads one span, that is, the history in the cluster or in a single backup. Returns a summary row for each of its
/// newest `count` revisions.
async fn summarize(
    past: &Past<'_>,
    keys: &Keys,
    until: Option<i64>,
    count: usize,
) -> Result<(Rows, events::Span), String> {
    let mut rows = Rows::new();
    let mut add = |Event { revision, wall_ms, author, key, value }| {
        if rows.back().is_none_or(|row| row.revision != revision) {
            if rows.len() == count {
                rows.pop_front();
            }
            // Copy the key, since it may share its buffer with a large response and keep that in memory.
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

/// Warns that the changes before `revision` are compacted, and therefore not listed.
fn note_compaction(revision: i64) {
    if revision > 1 {
        complain(&format!("changes before revision {revision} are compacted; --from lists those in a backup"));
    }
}

/// Whether a key is in a range.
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

fn change_line(change: &Change) -> [String; 4] {
    let what = if change.version == 0 { "deleted".to_owned() } else { format!("put, version {}", change.version) };
    table_line(change.revision, change.wall_ms, &change.author, what)
}

/// The cells of a line of [`print_table`].
fn table_line(revision: i64, wall_ms: i64, author: &str, what: String) -> [String; 4] {
    let author = if author.is_empty() { UNKNOWN } else { author };
    [revision.to_string(), time(wall_ms), shown(author.as_bytes()), what]
}

fn print_table(lines: impl Iterator<Item = [String; 4]>) {
    let titles = ["REVISION", "TIME", "AUTHOR", "CHANGE"].map(str::to_owned);
    out(mechi_text::table::text(std::iter::once(titles).chain(lines)));
}

/// An item of `history -w json`.
#[derive(Serialize)]
struct ChangeJson<'a> {
    revision: i64,
    version: i64,
    time: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    author: &'a str,
}

fn change_json(change: &Change) -> ChangeJson<'_> {
    let Change { revision, version, .. } = *change;
    ChangeJson { revision, version, time: time(change.wall_ms), author: &change.author }
}

/// An item of `history --prefix -w json`.
#[derive(Serialize)]
struct RevisionJson<'a> {
    revision: i64,
    time: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    author: &'a str,
    puts: i64,
    deletes: i64,
    /// In base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
}

fn revision_json(row: &RevisionSummary) -> RevisionJson<'_> {
    let RevisionSummary { revision, puts, deletes, .. } = *row;
    let key = BASE64_STANDARD.encode(&row.key);
    RevisionJson { revision, time: time(row.wall_ms), author: &row.author, puts, deletes, key }
}

/// The time in UTC.
fn time(wall_ms: i64) -> String {
    if wall_ms > 0 { moment::time(wall_ms) } else { UNKNOWN.to_owned() }
}
