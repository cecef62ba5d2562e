//! Every version of every key, with indexes by revision and by lease.

use bytes::Bytes;
use mechi_proto::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// One change of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// Its revision.
    pub revision: i64,
    /// The key.
    pub key: Bytes,
    /// The new version; `None` if the key was deleted.
    pub now: Option<KeyValue>,
    /// The version in the revision before; `None` if this change creates the key.
    pub before: Option<KeyValue>,
}

/// The keys with all their versions.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Keys {
    /// The versions of each key, oldest first. A key has at least one, and at most one for each revision.
    versions: BTreeMap<Bytes, Vec<Version>>,
    /// The writes of each revision, in their order. A key can occur twice, since a transaction can put it and also
    /// delete it by an open range.
    writes: BTreeMap<i64, Vec<KeyWrite>>,
    attachments: Attachments,
}

/// A key at the end of one revision.
#[derive(Clone, Debug, PartialEq)]
struct Version {
    revision: i64,
    /// `None` if the revision deleted the key.
    kv: Option<KeyValue>,
}

#[derive(Clone, Debug, PartialEq)]
struct KeyWrite {
    key: Bytes,
    /// `None` for a delete.
    kv: Option<KeyValue>,
}

impl Keys {
    /// A key at `revision`.
    pub(super) fn get(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        version_at(self.versions.get(key)?, revision)
    }

    /// The keys of a range that existed at `revision`, in order.
    pub(super) fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        revision: i64,
    ) -> impl Iterator<Item = &'a KeyValue> {
        self.versions
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .take_while(move |(key, _)| range_contains(start, end, key))
            .filter_map(move |(_, versions)| version_at(versions, revision))
    }

    /// The keys of a lease, in order.
    pub(super) fn attached(&self, lease: i64) -> Vec<Bytes> {
        self.attachments.keys_by_lease.get(&lease).into_iter().flatten().cloned().collect()
    }

    /// The changes of one revision, in the order in which they were made.
    pub(super) fn changes(&self, revision: i64) -> impl Iterator<Item = Change> {
        self.writes.get(&revision).into_iter().flatten().map(move |KeyWrite { key, kv }| {
            // A transaction can delete a key and create it again. The old version then does not count as the new
            // version's predecessor.
            let creates_key = kv.as_ref().is_some_and(|kv| kv.version == 1);
            let before = if creates_key { None } else { self.get(key, revision - 1).cloned() };
            Change { revision, key: key.clone(), now: kv.clone(), before }
        })
    }

    /// Sets or deletes a key at `revision`, which must be the newest one.
    pub(super) fn set(&mut self, revision: i64, key: Bytes, kv: Option<KeyValue>) {
        assert!(self.writes.keys().next_back().is_none_or(|newest| *newest <= revision), "the past does not change");
        self.writes.entry(revision).or_default().push(KeyWrite { key: key.clone(), kv: kv.clone() });

        let versions = self.versions.entry(key.clone()).or_default();
        let old_lease = newest_lease(versions);
        if versions.last().is_some_and(|last| last.revision == revision) {
            versions.pop();
        }
        versions.push(Version { revision, kv });

        self.attachments.move_key(&key, old_lease, newest_lease(versions));
    }

    /// Undoes all changes after `revision`.
    pub(super) fn rollback(&mut self, revision: i64) {
        let undone = self.writes.split_off(&(revision + 1));
        let changed_keys: BTreeSet<Bytes> = undone.into_values().flatten().map(|write| write.key).collect();

        for key in changed_keys {
            let versions = self.versions.get_mut(&key).expect("a key that was written has versions");
            let old_lease = newest_lease(versions);
            versions.truncate(versions.partition_point(|version| version.revision <= revision));
            self.attachments.move_key(&key, old_lease, newest_lease(versions));

            if versions.is_empty() {
                self.versions.remove(&key);
            }
        }
    }
}

/// Whether `key` lies in a range as etcd's requests give it. An empty `end` means only the key `start`, and `\0` means
/// all keys from `start` on.
pub(crate) fn range_contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

fn version_at(versions: &[Version], revision: i64) -> Option<&KeyValue> {
    // Most reads are of the newest version, so they skip the search.
    let count = match versions.last() {
        Some(newest) if newest.revision <= revision => versions.len(),
        _ => versions.partition_point(|version| version.revision <= revision),
    };
    versions[..count].last()?.kv.as_ref()
}

/// The lease of a key's newest version, if the key exists and has one.
fn newest_lease(versions: &[Version]) -> Option<i64> {
    let kv = versions.last()?.kv.as_ref()?;
    if kv.lease == 0 { None } else { Some(kv.lease) }
}

/// The keys that each lease has at the newest revision.
#[derive(Clone, Debug, Default, PartialEq)]
struct Attachments {
    /// A lease without keys has no entry.
    keys_by_lease: BTreeMap<i64, BTreeSet<Bytes>>,
}

impl Attachments {
    fn move_key(&mut self, key: &Bytes, old_lease: Option<i64>, new_lease: Option<i64>) {
        if let Some(lease) = old_lease {
            let keys = self.keys_by_lease.get_mut(&lease).expect("the key was attached to its lease");
            keys.remove(key);
            if keys.is_empty() {
                self.keys_by_lease.remove(&lease);
            }
        }

        if let Some(lease) = new_lease {
            self.keys_by_lease.entry(lease).or_default().insert(key.clone());
        }
    }
}
