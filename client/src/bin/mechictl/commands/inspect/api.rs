//! Answers the page's requests, which only read. Keys travel in hexadecimal, beside a printable form.

use super::cluster::{Cluster, Reader};
use super::samples::Samples;
use super::{du, hex, leases, load, quota, why_not};
use crate::commands::ls::Level;
use crate::decode;
use crate::limits::{DU_DEPTH_MAX, DU_QUOTA_FOLDERS_MAX, DU_ROWS_MAX, LOAD_WINDOW_MAX};
use crate::limits::{UI_CHANGES_BEHIND_MAX, UI_PAST_READS_MAX, UI_ROWS_MAX, UI_SEARCHED_KEYS_MAX};
use crate::quoting::{escaped, shown};
use crate::secret::is_secret;
use bytes::Bytes;
use mechi_client::proto::mechi::v1::SpaceRequest;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_client::{Client, Error, Get, Keys, Kind, WatchOptions};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a request waits for a first change, and then for further ones or for the watch's progress.
const CHANGE_WAITS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(200));

/// Keys of one request of a search.
const SEARCH_PAGE_KEYS: i64 = 10_000;

pub(super) async fn answer(cluster: &Cluster, samples: &Samples, path: &str, query: &str) -> Result<Value, String> {
    if path == "cluster" {
        let mut view = cluster.poll(load::WINDOW).await;
        view["minute"] = cluster.load(LOAD_WINDOW_MAX);

        let after_ms = query.strip_prefix("after=").and_then(|after| after.parse().ok());
        view["samples"] = samples.after(after_ms.unwrap_or(0));
        return Ok(view);
    }
    let mut readers = cluster.reader();
    loop {
        let reader = readers.borrow_and_update().clone().ok_or("unknown, since no member answers")?;
        // A request does not wait for a member that is gone, or for a quorum that is lost.
        tokio::select! {
            answer = read(&reader, path, query) => return answer,
            _ = readers.changed() => {}
        }
    }
}

async fn read(reader: &Reader, path: &str, query: &str) -> Result<Value, String> {
    let given = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let bytes = |name: &str| unhex(given(name).unwrap_or_default()).ok_or_else(|| format!("{name} is not hexadecimal"));
    let number = |name: &str| given(name).map_or(Ok(0), str::parse::<i64>).map_err(|_| format!("{name} is no number"));
    let revision = number("revision")?;
    let (client, prefix, key) = (&reader.client, bytes("prefix")?, bytes("key")?);
    let answered = match path {
        "keys" => keys(reader, &prefix, bytes("from")?, &Filter::new(&bytes("filter")?)).await,
        "history" => history(reader, key).await,
        "value" => value(reader, key, [revision, number("until")?], given("reveal").is_some()).await,
        "space" | "quotas" | "leases" | "changes" if !reader.has_quorum => {
            return Err("unknown, since there is no quorum".to_owned());
        }
        "space" => {
            let mut json = space(client, &prefix).await?.json();
            json["path"] = path_to(&prefix);
            json["quotas"] = quota::json(&quota::below(client, &prefix, DU_QUOTA_FOLDERS_MAX).await?);
            return Ok(json);
        }
        "quotas" => {
            let list = client.quota_list(DU_QUOTA_FOLDERS_MAX).await.map_err(|error| why_not("quota rules", &error))?;
            return Ok(json!({ "quotas": quota::json(&list.rules), "member": reader.name }));
        }
        "leases" => {
            let from = u64::from_str_radix(given("from").unwrap_or("0"), 16).map_err(|_| "from is no lease's id")?;
            leases::page(client, from).await
        }
        "changes" => changes(client, prefix, revision).await,
        _ => return Err("no such page".to_owned()),
    };
    answered.map_err(|error| why_not("this", &error))
}

/// Two levels below a prefix. The content of one large folder must not crowd out that folder's neighbours.
async fn space(client: &Client, prefix: &Bytes) -> Result<du::Measured, String> {
    let request = |depth: u32| SpaceRequest { prefix: prefix.clone(), depth, limit: UI_ROWS_MAX as u32 };
    let mut deep = du::measure(client, request(2)).await?;
    if deep.tree.others().is_none() {
        return Ok(deep);
    }

    let mut shallow = du::measure(client, request(1)).await?;
    for folder in shallow.tree.children.iter_mut().filter(|child| !child.space.is_key) {
        if let Some(same) = deep.tree.children.iter_mut().find(|other| other.space.name == folder.space.name) {
            folder.children.append(&mut same.children);
        }
    }
    Ok(shallow)
}

impl Reader {
    /// Without a quorum, it reads what the member has.
    fn get(&self, keys: Keys) -> Get {
        if self.has_quorum { Get::keys(keys) } else { Get::keys(keys).serializable() }
    }

    async fn key(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
        Ok(self.client.get_with(self.get(Keys::one(key.clone())).revision(revision)).await?.kvs.pop())
    }
}

/// Words that must all be in a name, in any case.
struct Filter(Vec<String>);

impl Filter {
    fn new(typed: &[u8]) -> Self {
        Self(String::from_utf8_lossy(typed).to_lowercase().split_whitespace().map(str::to_owned).collect())
    }

    fn matches(&self, name: &[u8]) -> bool {
        let name = String::from_utf8_lossy(name).to_lowercase();
        self.0.iter().all(|word| name.contains(word))
    }
}

fn unhex(text: &str) -> Option<Bytes> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
}

/// The folders that lead to a prefix.
fn path_to(prefix: &[u8]) -> Value {
    let parts = prefix.split_inclusive(|byte| *byte == b'/').scan(0, |end, part| {
        *end += part.len();
        Some(json!({ "name": shown(part), "hex": hex(&prefix[..*end]) }))
    });
    parts.collect()
}

/// Names, each with whether it is a key and no folder.
#[derive(Default)]
struct Listed {
    names: Vec<(bool, Bytes)>,
    /// Where a search that has reached its bound goes on.
    unsearched: Option<Bytes>,
    revision: i64,
}

/// One page by name: of a level, or with a filter of the matching keys of all levels.
async fn keys(reader: &Reader, prefix: &Bytes, from: Bytes, filter: &Filter) -> Result<Value, Error> {
    let listed = if filter.0.is_empty() {
        level(reader, prefix, &from).await
    } else {
        search(reader, prefix, &from, filter).await
    };
    let (listed, note) = match listed {
        // A range needs the permission for all its keys. The space is that of the readable ones.
        Err(error) if error.kind() == Kind::PermissionDenied && reader.has_quorum => {
            let depth = if filter.0.is_empty() { 1 } else { DU_DEPTH_MAX };
            let request = SpaceRequest { prefix: prefix.clone(), depth, limit: DU_ROWS_MAX };
            let mut trees = du::measure(&reader.client, request).await.map_err(|_| error)?.tree.children;
            let mut names = Vec::new();
            while let Some(du::Tree { space, children }) = trees.pop() {
                let rest = space.name.get(prefix.len()..).unwrap_or_default();
                let is_wanted = filter.0.is_empty() || (space.is_key && filter.matches(rest));
                names.extend((is_wanted && space.keys > 0 && space.name >= from).then_some((space.is_key, space.name)));
                trees.extend(children);
            }
            names.sort_by(|one, other| one.1.cmp(&other.1));
            let note = format!("You may not read all of this prefix. Up to {DU_ROWS_MAX} readable entries are found.");
            (Listed { names, ..Listed::default() }, Some(note))
        }
        listed => {
            let listed = listed?;
            let note = format!("{UI_SEARCHED_KEYS_MAX} keys were searched. The next page goes on.");
            let is_cut = listed.unsearched.is_some();
            (listed, is_cut.then_some(note))
        }
    };
    let folder = &prefix[..prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)];
    let entry = |(is_key, name): &(bool, Bytes)| {
        let own = name.strip_prefix(folder).filter(|own| !own.is_empty()).unwrap_or(name);
        json!({ "name": shown(own), "hex": hex(name), "is_key": is_key })
    };
    let next = listed.names.get(UI_ROWS_MAX).map(|(_, name)| name).or(listed.unsearched.as_ref());
    Ok(json!({
        "path": path_to(prefix),
        "entries": listed.names.iter().take(UI_ROWS_MAX).map(entry).collect::<Value>(),
        "next": next.map(|name| hex(name)),
        "revision": listed.revision,
        "note": note,
        "unconfirmed_by": (!reader.has_quorum).then_some(&reader.name),
    }))
}

async fn level(reader: &Reader, prefix: &Bytes, from: &[u8]) -> Result<Listed, Error> {
    let (mut level, mut names) = (Level::new(prefix, from).serializable(!reader.has_quorum), Vec::new());
    while names.len() <= UI_ROWS_MAX
        && let Some(page) = level.next_page(&reader.client).await?
    {
        names.extend(page.into_iter().map(|name| (name.len() == prefix.len() || !name.ends_with(b"/"), name)));
    }
    Ok(Listed { names, unsearched: None, revision: level.revision() })
}

async fn search(reader: &Reader, prefix: &Bytes, from: &Bytes, filter: &Filter) -> Result<Listed, Error> {
    let mut keys = Keys::prefix(prefix.clone());
    keys.key = keys.key.max(from.clone());
    let mut pages = reader.client.get_pages(reader.get(keys).keys_only().limit(SEARCH_PAGE_KEYS));
    let (mut listed, mut searched) = (Listed::default(), 0);
    while listed.names.len() <= UI_ROWS_MAX
        && listed.unsearched.is_none()
        && let Some(page) = pages.next().await?
    {
        searched += page.kvs.len();
        let last = page.kvs.last().filter(|_| page.more && searched >= UI_SEARCHED_KEYS_MAX);
        listed.unsearched = last.map(|kv| [&kv.key[..], b"\0"].concat().into());
        let found = page.kvs.into_iter().filter(|kv| filter.matches(&kv.key[prefix.len()..]));
        listed.names.extend(found.map(|kv| (true, kv.key)));
    }
    Ok(Listed { revision: pages.revision(), ..listed })
}

/// The last changes of a key, the newest first.
async fn history(reader: &Reader, key: Bytes) -> Result<Value, Error> {
    let told = if reader.has_quorum { Some(reader.client.history(key.clone()).await) } else { None };
    let note = match told {
        Some(Ok(history)) => {
            let changes = history.changes.iter().rev().take(UI_ROWS_MAX).map(|change| {
                let (revision, author) = (change.revision, shown(change.author.as_bytes()));
                json!({ "revision": revision, "version": change.version, "ms": change.wall_ms, "author": author })
            });
            return Ok(json!({ "name": shown(&key), "changes": changes.collect::<Value>() }));
        }
        Some(Err(error)) if error.kind() == Kind::Unimplemented => why_not("authors and times", &error),
        Some(Err(error)) => return Err(error),
        None => "authors and times are unknown, since there is no quorum".to_owned(),
    };
    let (mut changes, mut at) = (Vec::new(), 0);
    while changes.len() < UI_PAST_READS_MAX {
        let get = reader.get(Keys::one(key.clone())).keys_only().revision(at);
        let found = match reader.client.get_with(get).await {
            Err(error) if error.kind() == Kind::Compacted => None,
            response => response?.kvs.pop(),
        };
        let Some(kv) = found else { break };
        changes.push(json!({ "revision": kv.mod_revision, "version": kv.version }));
        at = kv.mod_revision - 1;
    }
    Ok(json!({ "name": shown(&key), "changes": changes, "note": note }))
}

/// A value as text. A secret one does not reach the browser unless it is `revealed`.
///
/// A compaction keeps a value whose revision it removes. That is read at `until`, its last revision (0: the newest).
async fn value(reader: &Reader, key: Bytes, [revision, until]: [i64; 2], is_revealed: bool) -> Result<Value, Error> {
    let found = match reader.key(&key, revision).await {
        Err(error) if error.kind() == Kind::Compacted => {
            Some(reader.key(&key, until).await?.filter(|kv| kv.mod_revision <= revision).ok_or(error)?)
        }
        found => found?,
    };
    let Some(kv) = found else { return Ok(json!({})) };
    let is_secret = is_secret(&kv.key, &kv.value);
    Ok(json!({
        "text": (is_revealed || !is_secret).then(|| escaped(&decode::text(&kv.value))),
        "is_secret": is_secret,
        "bytes": kv.value.len(),
        "lease": (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
    }))
}

/// The next changes from `revision` on (0: from now), and the revision to ask for then. Each request has a watch of its
/// own, so it does not matter which member serves the next.
async fn changes(client: &Client, prefix: Bytes, mut revision: i64) -> Result<Value, Error> {
    let mut watch = client.watch(WatchOptions::prefix(prefix).from_revision(revision)).await?;
    let (mut changes, mut deadline, mut is_ending) = (Vec::new(), Instant::now() + CHANGE_WAITS.0, false);
    while changes.len() < UI_CHANGES_BEHIND_MAX {
        match timeout_at(deadline, watch.next()).await {
            Ok(Some(Err(error))) if error.kind() == Kind::Compacted => return Ok(json!({ "changes": [], "next": 0 })),
            Ok(Some(batch)) => {
                let batch = batch?;
                let kvs = batch.events().iter().filter_map(|event| event.kv.as_ref());
                changes.extend(kvs.map(|kv| (Bytes::copy_from_slice(&kv.key), kv.mod_revision, kv.version)));
                let last = changes.last().filter(|_| !batch.is_progress()).map_or(batch.revision(), |change| change.1);
                revision = revision.max(last + 1).max(batch.revision() - UI_CHANGES_BEHIND_MAX as i64);
            }
            // Without it, the next watch of a quiet prefix would search the same history again.
            Err(_) if !is_ending => _ = timeout_at(deadline + CHANGE_WAITS.1, client.watch_progress()).await,
            Ok(None) | Err(_) => break,
        }
        if !std::mem::replace(&mut is_ending, true) {
            deadline = Instant::now() + CHANGE_WAITS.1;
        } else if Instant::now() >= deadline {
            break;
        }
    }
    let change = |(key, at, version): &(Bytes, i64, i64)| {
        let (name, hex) = (shown(key), hex(key));
        json!({ "name": name, "hex": hex, "revision": at, "version": version })
    };
    let newest: Value = changes.iter().rev().take(UI_ROWS_MAX).map(change).collect();
    Ok(json!({ "changes": newest, "is_cut": changes.len() > UI_ROWS_MAX, "next": revision }))
}
