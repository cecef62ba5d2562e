//! S9: watchers receive exactly the history: in order, without gaps or duplicates, and in whole revisions; and a list
//! is the state at its revision.
//!
//! The history is kept as two digests for each revision: of its changes, and of the state after it. A digest of several
//! keys is the sum of their hashes. So it does not depend on their order, and one key can be taken out of it again.

use super::Finding;
use bytes::Bytes;
use mechi_model::keys::ROOT;
use mechi_model::kv::{Batch, KeyValue, Page, Revision, WatchEvent};
use mechi_model::limits::HISTORY_REVISIONS_MAX;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Bound;

/// The digests of a history.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The digests of each revision. The oldest are dropped beyond `HISTORY_REVISIONS_MAX`.
    revisions: BTreeMap<Revision, Digests>,
    /// The oldest revision whose digests are known.
    first_revision: Revision,
    /// The hash of each existing key with its value.
    hashes: BTreeMap<Bytes, u64>,
    /// The sum of `hashes`.
    state: u64,
}

#[derive(Clone, Copy, Debug)]
struct Digests {
    changes: u64,
    state: u64,
}

/// How far a watcher has received the history.
#[derive(Clone, Debug, Default)]
pub struct Watcher {
    at: Revision,
    listing: Option<PartialList>,
}

/// A list of which further pages are to come.
#[derive(Clone, Copy, Debug)]
struct PartialList {
    revision: Revision,
    /// The digest of the pages so far.
    digest: u64,
}

impl History {
    /// Begins with the state at a revision.
    pub fn begin(items: &[KeyValue], at: Revision) -> Self {
        let mut history = Self { first_revision: at, ..Self::default() };
        for item in items {
            history.put(item);
        }
        history.revisions.insert(at, Digests { changes: 0, state: history.state });
        history
    }

    /// Adds the next changes.
    pub fn see(&mut self, batch: &Batch) {
        for (revision, events) in by_revision(&batch.events) {
            for event in events {
                match event {
                    WatchEvent::Put(item) => self.put(item),
                    WatchEvent::Delete { key, .. } => self.remove(key),
                }
            }
            self.revisions.insert(revision, Digests { changes: digest_of_changes(events), state: self.state });
        }

        while self.revisions.len() > HISTORY_REVISIONS_MAX {
            self.revisions.pop_first();
            self.first_revision = self.revisions.first_key_value().map_or(0, |(revision, _)| *revision);
        }
    }

    fn put(&mut self, item: &KeyValue) {
        self.remove(&item.key);

        let hash = hash_of_item(item);
        self.hashes.insert(item.key.clone(), hash);
        self.state = self.state.wrapping_add(hash);
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(hash) = self.hashes.remove(key) {
            self.state = self.state.wrapping_sub(hash);
        }
    }

    /// Checks a page of a list that a watcher has received. A violation shows only with the last page.
    pub fn listed(&self, watcher: &mut Watcher, page: &Page) -> Option<Finding> {
        let mut list = watcher.listing.take().unwrap_or(PartialList { revision: page.revision, digest: 0 });
        list.digest = page.items.iter().map(hash_of_item).fold(list.digest, u64::wrapping_add);
        if page.more {
            watcher.listing = Some(list);
            return None;
        }
        watcher.at = list.revision;

        // The list's own revision may have changed only keys outside the control plane, and then has no digests. So use
        // the newest digests up to that revision.
        let (_, digests) = self.revisions.range(..=list.revision).next_back()?;
        (digests.state != list.digest).then(|| finding(list.revision, "a list is not what was there".to_owned()))
    }

    /// Checks a batch that a watcher has received from a watch that began at revision `from`.
    pub fn received(&self, watcher: &mut Watcher, from: Revision, batch: &Batch) -> Option<Finding> {
        let mut previous = watcher.at;
        watcher.at = previous.max(batch.through);

        // The history no longer reaches back far enough to judge this batch.
        if from <= self.first_revision {
            return None;
        }
        if from != previous + 1 {
            return Some(finding(from, format!("a watch begins there, and its watcher knows up to {previous}")));
        }

        for (revision, events) in by_revision(&batch.events) {
            if let Some(finding) = self.check_next_revision(previous, revision, events) {
                return Some(finding);
            }
            previous = revision;
        }

        // The batch claims to be complete up to `through`.
        let rest = (Bound::Excluded(previous), Bound::Included(batch.through.max(previous)));
        let (&missed, _) = self.revisions.range(rest).next()?;
        Some(finding(missed, format!("it is not told, and all up to {} should be", batch.through)))
    }

    /// Checks that a revision directly follows the previous one of the history, and has exactly its events.
    fn check_next_revision(&self, previous: Revision, revision: Revision, events: &[WatchEvent]) -> Option<Finding> {
        if revision <= previous {
            return Some(finding(revision, format!("it is told again, or late: {previous} was told before")));
        }
        if let Some((&missed, _)) = self.revisions.range(previous + 1..revision).next() {
            return Some(finding(missed, format!("it is not told, and {revision} is")));
        }
        if self.revisions.get(&revision).is_none_or(|digests| digests.changes != digest_of_changes(events)) {
            return Some(finding(revision, "what is told is not what happened".to_owned()));
        }
        None
    }
}

impl Watcher {
    /// Notes that the watcher starts its list again.
    pub fn relists(&mut self) {
        self.listing = None;
    }
}

/// Splits events into runs with the same revision.
fn by_revision(events: &[WatchEvent]) -> impl Iterator<Item = (Revision, &[WatchEvent])> {
    events.chunk_by(|first, second| first.revision() == second.revision()).map(|run| (run[0].revision(), run))
}

fn digest_of_changes(events: &[WatchEvent]) -> u64 {
    let hashes = events.iter().map(|event| match event {
        WatchEvent::Put(item) => hash_of_item(item),
        WatchEvent::Delete { key, revision } => hash((key, revision)),
    });
    hashes.fold(0, u64::wrapping_add)
}

fn hash_of_item(item: &KeyValue) -> u64 {
    hash((&item.key, &item.value, item.created, item.modified, item.version, item.lease))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn finding(revision: Revision, text: String) -> Finding {
    Finding { rule: "S9", revision, key: ROOT.to_owned(), text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_model::kv::memory::Memory;
    use mechi_model::kv::{Range, Txn};

    fn all(store: &Memory, from: Revision) -> Batch {
        store
            .events(&ROOT.into(), &mechi_model::keys::prefix_end(ROOT).into(), from, usize::MAX)
            .expect("not compacted")
    }

    fn store() -> (Memory, History) {
        let mut store = Memory::new(1);
        let (a, b) = (format!("{ROOT}a"), format!("{ROOT}b"));
        store.txn(&Txn::new().put(a.clone(), "1").put(b.clone(), "1")).expect("written");
        store.txn(&Txn::new().put("/elsewhere", "1")).expect("written");
        store.txn(&Txn::new().put(a, "2")).expect("written");
        store.txn(&Txn::new().delete(b)).expect("written");
        let mut history = History::begin(&[], 1);
        history.see(&all(&store, 2));
        (store, history)
    }

    #[test]
    fn any_split_of_the_history_into_batches_is_valid() {
        let (store, history) = store();
        let mut watcher = Watcher { at: 1, listing: None };
        for _ in 0..4 {
            let from = watcher.at + 1;
            let end = mechi_model::keys::prefix_end(ROOT).into();
            let batch = store.events(&ROOT.into(), &end, from, 1).expect("not compacted");
            assert_eq!(history.received(&mut watcher, from, &batch), None);
        }
        assert_eq!(watcher.at, 5);
    }

    #[test]
    fn each_kind_of_wrong_delivery_is_detected() {
        let (store, history) = store();
        let right = all(&store, 2);
        let wrong = |act: &dyn Fn(&mut Batch)| {
            let mut batch = right.clone();
            act(&mut batch);
            let found = history.received(&mut Watcher { at: 1, listing: None }, 2, &batch);
            found.map_or(0, |finding| finding.revision)
        };
        assert_eq!(wrong(&|_| {}), 0);
        // A part of a revision, a gap, a duplicate, a wrong order, a missing last revision, a wrong value.
        assert_eq!(wrong(&|batch| drop(batch.events.remove(0))), 2);
        assert_eq!(wrong(&|batch| drop(batch.events.remove(2))), 4);
        assert_eq!(wrong(&|batch| batch.events.push(batch.events[0].clone())), 2);
        assert_eq!(wrong(&|batch| batch.events.swap(2, 3)), 4);
        assert_eq!(wrong(&|batch| drop(batch.events.pop())), 5);
        let other = |batch: &mut Batch| {
            if let WatchEvent::Put(now) = &mut batch.events[2] {
                now.value = "3".into();
            }
        };
        assert_eq!(wrong(&other), 4);
        let skips = history.received(&mut Watcher { at: 1, listing: None }, 3, &all(&store, 3));
        assert_eq!(skips.map(|finding| finding.revision), Some(3));
    }

    #[test]
    fn a_list_must_equal_the_state_at_its_revision() {
        let (store, history) = store();
        let range =
            |revision| Range { key: ROOT.into(), end: mechi_model::keys::prefix_end(ROOT).into(), limit: 1, revision };
        let mut watcher = Watcher::default();
        let first = Page { revision: 2, ..store.range(&range(2)).expect("a page") };
        assert!(first.more);
        assert_eq!(history.listed(&mut watcher, &first), None);
        // The second page is of a later revision.
        let mut rest = range(0);
        rest.limit = 0;
        assert_eq!(history.listed(&mut watcher, &store.range(&rest).expect("a page")).map(|one| one.revision), Some(2));
        let whole = Range { limit: 0, ..range(0) };
        assert_eq!(history.listed(&mut watcher, &store.range(&whole).expect("a page")), None);
        assert_eq!(watcher.at, 5);
    }
}
