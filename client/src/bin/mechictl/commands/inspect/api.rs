//! Answers the requests of the web page that `mechictl ui` serves. All requests are reads. Keys may be binary, so they
//! are sent in hexadecimal; responses also include a printable form.

use super::cluster::{Cluster, Reader};
use super::samples::Samples;
use super::{du, hex, leases, load, permissions, quota, why_unanswered};
use crate::commands::ls::Level;
use crate::decode;
use crate::finding::{Finding, Step};
use crate::limits::{DU_DEPTH_MAX, DU_QUOTA_FOLDERS_MAX, DU_ROWS_MAX, LOAD_WINDOW_MAX};
use crate::limits::{UI_CHANGES_BEHIND_MAX, UI_PAST_READS_MAX, UI_ROWS_MAX, UI_SEARCHED_KEYS_MAX};
use crate::quoting::{escaped, one_line, shown};
use crate::secret::is_secret;
use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE;
use mechi_client::proto::mechi::v1::SpaceRequest;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_client::{Client, Error, Get, Keys, Kind, WatchOptions};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a request for changes waits for the first change.
const FIRST_CHANGE_WAIT: Duration = Duration::from_secs(2);

/// How long such a request then waits for further changes, or for a progress notification.
const FURTHER_CHANGES_WAIT: Duration = Duration::from_millis(200);

/// The number of keys that a search reads per request.
const SEARCH_PAGE_KEYS: i64 = 10_000;

pub(super) async fn answer(cluster: &Cluster, samples: &Samples, path: &str, query: &str) -> Result<Value, String> {
    if path == "cluster" {
        let mut view = cluster.poll(load::WINDOW).await;
        view["minute"] = cluster.load(LOAD_WINDOW_MAX);

        let after_ms = query.strip_prefix("after=").and_then(|after| after.parse().ok());
        view["samples"] = samples.after(after_ms.unwrap_or(0));
        return Ok(view);
    }

    if path == "findings" {
        let findings = cluster.findings().await;
        return Ok(json!({ "findings": findings.iter().map(finding_json).collect::<Value>() }));
    }

    let mut readers = cluster.reader();
    loop {
        let reader = readers.borrow_and_update().clone().map_err(|why| format!("unknown, since {why}"))?;
        // The reader is the member that serves our reads. If it is replaced or loses its quorum, restart the request
        // instead of waiting for a timeout.
        tokio::select! {
            answer = read(&reader, path, Query(query)) => return answer,
            _ = readers.changed() => {}
        }
    }
}

fn finding_json(finding: &Finding) -> Value {
    let step =
        |step: &Step| json!({ "text": one_line(&step.sentence()), "command": step.command.as_deref().map(one_line) });

    let mut json = finding.json();
    json["text"] = one_line(&finding.text).into();
    json["steps"] = finding.steps.iter().map(step).collect();
    json
}

/// The parameters of a request. A missing one counts as empty, or as 0.
#[derive(Clone, Copy)]
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn get(self, name: &str) -> Option<&'a str> {
        self.0.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    fn bytes(self, name: &str) -> Result<Bytes, String> {
        let digits = self.get(name).unwrap_or_default().as_bytes();
        HEXLOWER_PERMISSIVE.decode(digits).map(Bytes::from).map_err(|_| format!("{name} is not hexadecimal"))
    }

    fn number(self, name: &str) -> Result<i64, String> {
        self.get(name).unwrap_or("0").parse().map_err(|_| format!("{name} is no number"))
    }
}

/// Answers a request by reading from one member.
async fn read(reader: &Reader, path: &str, query: Query<'_>) -> Result<Value, String> {
    let client = &reader.client;
    let revision = query.number("revision")?;
    let prefix = query.bytes("prefix")?;
    let key = query.bytes("key")?;
    let explained = async |what: &str, result: Result<Value, Error>| match result {
        Err(error) if permissions::is_denial(&error) => Err(permissions::refusal(reader, what).await),
        result => result.map_err(|error| why_unanswered("this", &error)),
    };

    match path {
        "keys" => {
            let from = query.bytes("from")?;
            let filter = Filter::new(&query.bytes("filter")?);
            explained("list all of this prefix", keys(reader, &prefix, &from, &filter).await).await
        }
        "history" => explained("read this key", history(reader, key, revision).await).await,
        "value" => {
            let is_revealed = query.get("reveal").is_some();
            explained("read this key", value(reader, key, revision, query.number("until")?, is_revealed).await).await
        }
        "space" | "quotas" | "leases" | "changes" if !reader.has_quorum => {
            Err("unknown, since there is no quorum".to_owned())
        }
        "space" => {
            let mut json = space(client, &prefix).await?.json();
            json["path"] = path_to(&prefix);
            json["quotas"] = quota::json(&quota::below(client, &prefix, DU_QUOTA_FOLDERS_MAX).await?);
            Ok(json)
        }
        "quotas" => {
            let list =
                client.quota_list(DU_QUOTA_FOLDERS_MAX).await.map_err(|error| why_unanswered("quota rules", &error))?;
            Ok(json!({ "quotas": quota::json(&list.rules), "member": reader.name }))
        }
        "leases" => {
            let from = query.get("from").unwrap_or("0");
            let from = u64::from_str_radix(from, 16).map_err(|_| "from is no lease's id")?;
            explained("list the leases, since that needs all their keys", leases::page(client, from).await).await
        }
        "changes" => explained("follow all of this prefix", changes(client, prefix, revision).await).await,
        _ => Err("no such page".to_owned()),
    }
}

/// Measures the space used two levels below a prefix. If the row limit has cut off top-level folders, measures the top
/// level separately, so that the subfolders of one large folder do not crowd out the others.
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
    /// Builds a read of `keys`. Without a quorum the read is serializable, so that it returns the member's local state.
    fn get(&self, keys: Keys) -> Get {
        if self.has_quorum { Get::keys(keys) } else { Get::keys(keys).serializable() }
    }

    async fn key(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
        Ok(self.client.get_with(self.get(Keys::one(key.clone())).revision(revision)).await?.kvs.pop())
    }
}

/// A filter that matches the names that contain all of its words, ignoring case.
struct Filter {
    words: Vec<String>,
}

impl Filter {
    fn new(typed: &[u8]) -> Self {
        let typed = String::from_utf8_lossy(typed).to_lowercase();
        Self { words: typed.split_whitespace().map(str::to_owned).collect() }
    }

    fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    fn matches(&self, name: &[u8]) -> bool {
        let name = String::from_utf8_lossy(name).to_lowercase();
        self.words.iter().all(|word| name.contains(word))
    }
}

/// The folders that lead to a prefix.
fn path_to(prefix: &[u8]) -> Value {
    let mut folders = Vec::new();
    let mut end = 0;
    for part in prefix.split_inclusive(|byte| *byte == b'/') {
        end += part.len();
        folders.push(json!({ "name": shown(part), "hex": hex(&prefix[..end]) }));
    }
    Value::Array(folders)
}

/// A key or a folder.
struct Entry {
    name: Bytes,
    is_key: bool,
}

/// Entries sorted by name. There may be more entries than fit on one page.
#[derive(Default)]
struct Listing {
    entries: Vec<Entry>,
    /// The key at which to continue, if a search has stopped at its limit.
    unsearched: Option<Bytes>,
    revision: i64,
    /// Tells the user why entries may be missing.
    note: Option<String>,
}

/// Lists one page of names, beginning at `from`. Without a filter, lists the level directly below `prefix`. With a
/// filter, lists the matching keys at all levels.
async fn keys(reader: &Reader, prefix: &Bytes, from: &Bytes, filter: &Filter) -> Result<Value, Error> {
    let listing =
        if filter.is_empty() { level(reader, prefix, from).await } else { search(reader, prefix, from, filter).await };
    let listing = match listing {
        Ok(listing) => listing,
        Err(error) if error.kind() == Kind::PermissionDenied && reader.has_quorum => {
            readable_entries(&reader.client, prefix, from, filter).await.map_err(|_| error)?
        }
        Err(error) => return Err(error),
    };

    let folder_length = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    let folder = &prefix[..folder_length];
    let entry_json = |Entry { name, is_key }: &Entry| {
        let short_name = name.strip_prefix(folder).filter(|rest| !rest.is_empty()).unwrap_or(name);
        json!({ "name": shown(short_name), "hex": hex(name), "is_key": is_key })
    };
    let next = listing.entries.get(UI_ROWS_MAX).map(|entry| &entry.name).or(listing.unsearched.as_ref());

    Ok(json!({
        "path": path_to(prefix),
        "entries": listing.entries.iter().take(UI_ROWS_MAX).map(entry_json).collect::<Value>(),
        "next": next.map(|name| hex(name)),
        "revision": listing.revision,
        "note": listing.note,
        "unconfirmed_by": (!reader.has_quorum).then_some(&reader.name),
    }))
}

/// The keys and folders directly below a prefix.
async fn level(reader: &Reader, prefix: &Bytes, from: &[u8]) -> Result<Listing, Error> {
    let mut level = Level::new(prefix, from).serializable(!reader.has_quorum);

    let mut entries = Vec::new();
    while entries.len() <= UI_ROWS_MAX {
        let Some(names) = level.next_page(&reader.client).await? else { break };
        for name in names {
            // The prefix itself may be a key, although it ends with a slash.
            let is_key = name.len() == prefix.len() || !name.ends_with(b"/");
            entries.push(Entry { name, is_key });
        }
    }
    Ok(Listing { entries, revision: level.revision(), ..Listing::default() })
}

/// The keys of all levels below a prefix that match a filter.
async fn search(reader: &Reader, prefix: &Bytes, from: &Bytes, filter: &Filter) -> Result<Listing, Error> {
    let mut keys = Keys::prefix(prefix.clone());
    keys.key = keys.key.max(from.clone());
    let mut pages = reader.client.get_pages(reader.get(keys).keys_only().limit(SEARCH_PAGE_KEYS));

    let mut listing = Listing::default();
    let mut searched_count = 0;
    while listing.entries.len() <= UI_ROWS_MAX && listing.unsearched.is_none() {
        let Some(page) = pages.next().await? else { break };

        searched_count += page.kvs.len();
        let is_at_bound = page.more && searched_count >= UI_SEARCHED_KEYS_MAX;
        if is_at_bound && let Some(last) = page.kvs.last() {
            listing.unsearched = Some([&last.key[..], b"\0"].concat().into());
            listing.note = Some(format!("{UI_SEARCHED_KEYS_MAX} keys were searched. The next page goes on."));
        }

        for kv in page.kvs {
            if filter.matches(&kv.key[prefix.len()..]) {
                listing.entries.push(Entry { name: kv.key, is_key: true });
            }
        }
    }

    listing.revision = pages.revision();
    Ok(listing)
}

/// Lists a prefix for a user who may read only parts of it. A range read would need permission for all keys, so this
/// uses the space report of `du`, which just omits unreadable keys.
async fn readable_entries(client: &Client, prefix: &Bytes, from: &Bytes, filter: &Filter) -> Result<Listing, String> {
    let depth = if filter.is_empty() { 1 } else { DU_DEPTH_MAX };
    let request = SpaceRequest { prefix: prefix.clone(), depth, limit: DU_ROWS_MAX };
    let mut unvisited = du::measure(client, request).await?.tree.children;

    let mut entries = Vec::new();
    while let Some(du::Tree { space, children }) = unvisited.pop() {
        unvisited.extend(children);

        let rest = space.name.get(prefix.len()..).unwrap_or_default();
        let is_wanted = filter.is_empty() || (space.is_key && filter.matches(rest));
        if is_wanted && space.keys > 0 && space.name >= *from {
            entries.push(Entry { name: space.name, is_key: space.is_key });
        }
    }
    entries.sort_by(|one, other| one.name.cmp(&other.name));

    let note = format!("You may not read all of this prefix. Up to {DU_ROWS_MAX} readable entries are found.");
    Ok(Listing { entries, note: Some(note), ..Listing::default() })
}

/// The last changes of a key, the newest first. `chosen` is a revision that the user has asked for, or 0.
async fn history(reader: &Reader, key: Bytes, chosen: i64) -> Result<Value, Error> {
    if !reader.has_quorum {
        return history_by_reads(reader, key, chosen, "authors and times are unknown, since there is no quorum").await;
    }
    let history = match reader.client.history(key.clone()).await {
        Ok(history) => history,
        Err(error) if error.kind() == Kind::Unimplemented => {
            return history_by_reads(reader, key, chosen, &why_unanswered("authors and times", &error)).await;
        }
        Err(error) => return Err(error),
    };

    let changes = history.changes.iter().rev().take(UI_ROWS_MAX).map(|change| {
        let author = shown(change.author.as_bytes());
        json!({ "revision": change.revision, "version": change.version, "ms": change.wall_ms, "author": author })
    });
    Ok(json!({ "name": shown(&key), "changes": changes.collect::<Value>() }))
}

/// Finds the versions of a key from newest to oldest, by reading the key at the revision before each version. `note`
/// tells the user why authors and times are missing.
///
/// Reads do not show when a key was deleted. So an earlier life of the key is found only if `chosen` belongs to it.
async fn history_by_reads(reader: &Reader, key: Bytes, chosen: i64, note: &str) -> Result<Value, Error> {
    let read = async |revision: i64| match reader
        .client
        .get_with(reader.get(Keys::one(key.clone())).keys_only().revision(revision))
        .await
    {
        Err(error) if matches!(error.kind(), Kind::Compacted | Kind::FutureRevision) => Ok(None),
        response => Ok::<_, Error>(response?.kvs.pop()),
    };

    let mut changes = Vec::new();
    let mut oldest = i64::MAX;
    let mut next = read(0).await?;
    while changes.len() < UI_PAST_READS_MAX {
        if next.is_none() && (2..oldest).contains(&chosen) {
            next = read(chosen).await?;
            if next.is_none() {
                next = read(chosen - 1).await?;
                changes.extend(next.as_ref().map(|_| json!({ "revision": chosen, "version": 0 })));
            }
        }
        let Some(kv) = next else { break };

        changes.push(json!({ "revision": kv.mod_revision, "version": kv.version }));
        oldest = kv.mod_revision;
        next = read(oldest - 1).await?;
    }
    Ok(json!({ "name": shown(&key), "changes": changes, "note": note }))
}

/// A key's value at `revision`, as text. A secret value is sent to the browser only if the user has asked to reveal it.
///
/// If `revision` is compacted, the value may still be readable at a later revision. So we first try `until`, the last
/// revision at which the key had this value; 0 means the current revision.
async fn value(reader: &Reader, key: Bytes, revision: i64, until: i64, is_revealed: bool) -> Result<Value, Error> {
    let found = match reader.key(&key, until).await {
        Ok(Some(kv)) if kv.mod_revision <= revision => Some(kv),
        _ => reader.key(&key, revision).await?,
    };
    let Some(kv) = found else { return Ok(json!({})) };

    let is_secret = is_secret(&kv.key, &kv.value);
    let is_shown = is_revealed || !is_secret;
    let text = escaped(&decode::text(&kv.value));
    let is_encoded = mechi_kubernetes::stored::is_encoded(&kv.value);
    let stored = str::from_utf8(&kv.value).ok().filter(|stored| is_shown && !is_encoded && *stored != text);
    Ok(json!({
        "text": is_shown.then_some(&text),
        // If the text is another form of stored text: that text for copying, and in a form that is safe to show.
        "stored": stored,
        "stored_shown": stored.map(escaped),
        "is_secret": is_secret,
        "bytes": kv.value.len(),
        "lease": (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
    }))
}

/// An event of a watch, without its value.
struct Change {
    key: Bytes,
    revision: i64,
    version: i64,
}

/// Returns the changes from revision `next` on (0 means from now), and the revision at which the following request
/// should start. Each request opens its own watch, so successive requests may go to different members.
async fn changes(client: &Client, prefix: Bytes, mut next: i64) -> Result<Value, Error> {
    let mut watch = client.watch(WatchOptions::prefix(prefix).from_revision(next)).await?;
    let mut changes: Vec<Change> = Vec::new();
    let mut deadline = Instant::now() + FIRST_CHANGE_WAIT;
    let mut is_first_wait = true;

    while changes.len() < UI_CHANGES_BEHIND_MAX {
        match timeout_at(deadline, watch.next()).await {
            Ok(Some(Err(error))) if error.kind() == Kind::Compacted => return Ok(json!({ "changes": [], "next": 0 })),
            Ok(Some(batch)) => {
                let batch = batch?;
                for kv in batch.events().iter().filter_map(|event| event.kv.as_ref()) {
                    // The key is copied, so that it does not keep the values of its response in memory.
                    let key = Bytes::copy_from_slice(&kv.key);
                    changes.push(Change { key, revision: kv.mod_revision, version: kv.version });
                }

                let seen_until = match changes.last() {
                    Some(change) if !batch.is_progress() => change.revision,
                    _ => batch.revision(),
                };
                // Skip ahead if the browser has fallen far behind.
                let oldest_wanted = batch.revision() - UI_CHANGES_BEHIND_MAX as i64;
                next = next.max(seen_until + 1).max(oldest_wanted);
            }
            // No change has arrived, so request a progress notification to advance `next`. Otherwise the following
            // watch would scan the same history again.
            Err(_) if is_first_wait => {
                let _ = timeout_at(deadline + FURTHER_CHANGES_WAIT, client.watch_progress()).await;
            }
            Ok(None) | Err(_) => break,
        }

        if is_first_wait {
            is_first_wait = false;
            deadline = Instant::now() + FURTHER_CHANGES_WAIT;
        } else if Instant::now() >= deadline {
            break;
        }
    }

    let change_json = |Change { key, revision, version }: &Change| {
        let name = shown(key);
        json!({ "name": name, "hex": hex(key), "revision": revision, "version": version })
    };
    let newest: Value = changes.iter().rev().take(UI_ROWS_MAX).map(change_json).collect();
    Ok(json!({ "changes": newest, "is_cut": changes.len() > UI_ROWS_MAX, "next": next }))
}
