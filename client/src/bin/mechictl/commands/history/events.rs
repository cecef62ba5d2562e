//! The changes of a range of keys in the order of their revisions: from a cluster, a snapshot or continuous backups.

use super::contains;
use super::origin::Origin;
use crate::call::Call;
use crate::limits::{HISTORY_ROWS_MAX, HISTORY_SILENCE_MAX};
use crate::output::complain;
use crate::session::Session;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_client::proto::mvccpb::event::EventType;
use mechi_client::{Error, Get, Keys, Kind, WatchOptions};
use mechi_etcd::database::{Database, Seen};
use mechi_etcd::schema::{self, Revision, meta};
use prost::Message;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::RangeInclusive;

/// How many changes are read from a snapshot before the task yields, so that a signal can end the command.
pub(crate) const CHANGES_PER_TURN: u64 = 4096;

/// One change of one key.
pub(crate) struct Event {
    pub(crate) revision: i64,
    /// The Unix time of the change in milliseconds; 0 if unknown.
    pub(crate) wall_ms: i64,
    /// The user who made the change; empty if unknown. Only continuous backups provide it here.
    pub(crate) author: String,
    pub(crate) key: Bytes,
    /// `None` for a deletion.
    pub(crate) value: Option<Bytes>,
}

/// A callback that receives each event. If it returns an error, the reading stops.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(Event) -> Result<(), String>;

/// Whether the reader needs the values of puts. If not, they may be empty.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    Wanted,
    Omitted,
}

/// The range of revisions that one call of [`Past::read`] has covered.
pub(crate) struct Span {
    /// The span starts just after this revision.
    pub(crate) after: i64,
    /// The last revision of the span.
    pub(crate) until: i64,
    /// Whether an older span can be read, with changes up to `after`.
    pub(crate) has_older: bool,
}

/// A source of past revisions.
pub(crate) enum Past<'a> {
    Cluster(&'a Session),
    /// `cluster_id` selects one of several clusters in continuous backups.
    Backup {
        call: &'a Call,
        origin: &'a Origin,
        cluster_id: Option<u64>,
    },
}

impl Past<'_> {
    /// Finds the newest span that starts before `until`, and passes its events to `sink`, stopping at that revision.
    /// Continuous backups have one span for each backup; a cluster or a snapshot has a single span.
    pub(crate) async fn read(
        &self,
        keys: &Keys,
        until: Option<i64>,
        values: Values,
        sink: Sink<'_>,
    ) -> Result<Span, String> {
        match *self {
            Self::Cluster(session) => watch(session, keys, until, sink).await,
            Self::Backup { call, origin, cluster_id } if origin.is_continuous => {
                let mut span = None;
                let mut take_line = |line: &str| take_backup_line(line, until, &mut span, sink);
                origin
                    .run_backup_command(call, cluster_id, &backup_arguments(keys, until, values), &mut take_line)
                    .await?;
                span.ok_or_else(|| "mechi backup has printed nothing".to_owned())
            }
            Self::Backup { call, origin, .. } => {
                let read = read_snapshot(&origin.open_snapshot(call)?, keys, until, sink).await;
                read.map_err(|why| format!("{}: {why}", origin.shown))
            }
        }
    }
}

/// The plan for replaying a cluster's history through a watch.
struct Replay {
    /// The keys to watch, which may be more than the wanted ones.
    watched: Keys,
    /// The history begins after this revision.
    after: i64,
    /// The revision of the last event. A watch does not signal the end of the history, so we must know in advance at
    /// which event to stop.
    last: i64,
    /// The time of each revision, as far as the server knows it.
    times: BTreeMap<i64, i64>,
}

impl Replay {
    async fn plan(session: &Session, keys: &Keys, until: Option<i64>) -> Result<Self, String> {
        match Self::from_revisions(session, keys, until).await {
            Ok(replay) => Ok(replay),
            // etcd cannot tell us the last revision that changed these keys. So watch all keys: every revision changes
            // some key, which guarantees an event at the last revision.
            Err(error) if error.kind() == Kind::Unimplemented => {
                let get = Get::key(keys.key.clone()).count_only().revision(until.unwrap_or(0));
                let newest = session.ask(session.client.get_with(get)).await?.header.unwrap_or_default().revision;
                Ok(Self { watched: Keys::all(), after: 1, last: until.unwrap_or(newest), times: BTreeMap::new() })
            }
            Err(error) => Err(format!("read the history: {}", session.error_message(&error))),
        }
    }

    /// Asks Mechi for the newest revisions up to `until` that changed `keys`.
    async fn from_revisions(session: &Session, keys: &Keys, until: Option<i64>) -> Result<Self, Error> {
        let mut times = BTreeMap::new();
        let mut next = until.unwrap_or(0);
        loop {
            let page = session.client.revisions(keys.clone(), next).await?;
            times.extend(page.revisions.iter().map(|row| (row.revision, row.wall_ms)));

            let after = page.compact_revision.max(1);
            next = page.first_revision - 1;
            if next < after || times.len() >= HISTORY_ROWS_MAX {
                let last = times.last_key_value().map_or(0, |(revision, _)| *revision);
                return Ok(Self { watched: keys.clone(), after, last, times });
            }
        }
    }
}

/// Reads the history of a cluster by a watch. If a compaction ends the watch, a new watch continues after the compacted
/// revision.
async fn watch(session: &Session, keys: &Keys, until: Option<i64>, sink: Sink<'_>) -> Result<Span, String> {
    let Replay { watched, mut after, last, times } = Replay::plan(session, keys, until).await?;
    let action = if watched == *keys { "watch the keys" } else { "watch all keys, as this server needs" };

    let mut next = after + 1;
    while next <= last {
        let options = WatchOptions::keys(watched.clone()).from_revision(next);
        let mut watch = session.client.watch(options).await.map_err(|error| format!("{action}: {error}"))?;

        while next <= last {
            let batch = match tokio::time::timeout(HISTORY_SILENCE_MAX, watch.next()).await {
                Ok(Some(Ok(batch))) => batch,
                Ok(Some(Err(Error::WatchCompacted { compact_revision }))) => {
                    after = next.max(compact_revision);
                    next = after + 1;
                    break;
                }
                Ok(Some(Err(error))) => return Err(session.error_message(&error)),
                Ok(None) | Err(_) => return Err(format!("the server does not send revision {next}")),
            };

            for event in batch.events() {
                let Some(KeyValue { key, value, mod_revision: revision, .. }) = event.kv.clone() else { continue };
                next = revision + 1;
                if revision <= last && contains(keys, &key) {
                    let wall_ms = times.get(&revision).copied().unwrap_or(0);
                    let value = (event.r#type() == EventType::Put).then_some(value);
                    sink(Event { revision, wall_ms, author: String::new(), key, value })?;
                }
            }
        }
    }
    Ok(Span { after, until: until.unwrap_or(i64::MAX), has_older: false })
}

/// The range of revisions at which a snapshot can be read: from its last compaction to its newest change.
pub(crate) fn snapshot_revisions(database: &Database) -> Result<RangeInclusive<i64>, Box<dyn std::error::Error>> {
    let (Some(changes), Some(facts)) = (database.bucket(schema::KEY)?, database.bucket(schema::META)?) else {
        return Err("it is no snapshot of etcd".into());
    };

    let main_revision =
        |key: Option<Vec<u8>>| key.as_deref().and_then(Revision::decode).map_or(1, |found| found.main.max(1));
    let oldest = main_revision(database.get(&facts, meta::COMPACTION)?);
    let newest = main_revision(database.last_key(&changes)?).max(oldest);
    Ok(oldest..=newest)
}

async fn read_snapshot(
    database: &Database,
    keys: &Keys,
    until: Option<i64>,
    sink: Sink<'_>,
) -> Result<Span, Box<dyn std::error::Error>> {
    let (after, newest) = snapshot_revisions(database)?.into_inner();
    let changes = database.bucket(schema::KEY)?.ok_or("it is no snapshot of etcd")?;
    let mut entries = database.entries(&changes);
    let mut seen = Seen::default();
    let mut count = 0_u64;

    while let Some(entry) = entries.next(&mut seen)? {
        count += 1;
        if count.is_multiple_of(CHANGES_PER_TURN) {
            tokio::task::yield_now().await;
        }

        let Revision { main: revision, tombstone, .. } =
            Revision::decode(entry.key).ok_or("a change has no revision")?;
        if until.is_some_and(|until| revision > until) {
            break;
        }
        let KeyValue { key, value, .. } = KeyValue::decode(entry.value)?;
        if revision > after && contains(keys, &key) {
            sink(Event { revision, wall_ms: 0, author: String::new(), key, value: (!tombstone).then_some(value) })?;
        }
    }
    Ok(Span { after, until: newest.min(until.unwrap_or(newest)), has_older: false })
}

/// The arguments with which `mechi backup` prints the changes of `keys`.
fn backup_arguments(keys: &Keys, until: Option<i64>, values: Values) -> Vec<OsString> {
    let mut words = vec!["changes".to_owned()];
    words.push(format!("--key={}", BASE64_STANDARD.encode(&keys.key)));
    words.push(format!("--range-end={}", BASE64_STANDARD.encode(&keys.end)));
    if let Some(until) = until {
        words.push(format!("--until={until}"));
    }
    if values == Values::Wanted {
        words.push("--values".to_owned());
    }
    words.into_iter().map(OsString::from).collect()
}

/// Handles one output line of `mechi backup changes`. The first line describes the span, and each later line is an
/// event.
fn take_backup_line(line: &str, until: Option<i64>, span: &mut Option<Span>, sink: Sink<'_>) -> Result<(), String> {
    let malformed = || "the output of mechi backup is malformed: mechi must have the version of mechictl".to_owned();
    let line: Value = serde_json::from_str(line).map_err(|_| malformed())?;
    let number = |name: &str| line[name].as_i64().ok_or_else(malformed);
    let bytes = |text: &Value| {
        let decoded = text.as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
        decoded.map(Bytes::from).ok_or_else(malformed)
    };

    if span.is_some() {
        return sink(Event {
            revision: number("revision")?,
            wall_ms: number("time_ms")?,
            author: line["author"].as_str().unwrap_or_default().to_owned(),
            key: bytes(&line["key"])?,
            value: line.get("value").map(bytes).transpose()?,
        });
    }

    let after = number("after")?;
    let last = number("until")?;
    let newest = number("newest")?;

    // Callers walk backwards through the spans. Refuse a span that does not start before `until`, or they would loop
    // forever.
    if until.is_some_and(|until| after >= until) {
        return Err(malformed());
    }
    if last < newest {
        complain(&format!("no backup has the changes of the revisions {} to {newest}", last + 1));
    }
    *span = Some(Span { after, until: last, has_older: line["has_older"] == true });
    Ok(())
}
