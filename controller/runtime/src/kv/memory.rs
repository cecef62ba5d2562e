//! A store in memory with etcd's revisions, transactions, leases and watches.
//!
//! It is for tests and simulations, which must be deterministic: it has no clock and no threads, and receives the time
//! as an argument.
//!
//! Each key has a history of versions, ordered by revision. A read at a revision returns the last version at or before
//! it. Watches use a second index, which maps each revision to the keys that it changed. Compaction keeps only the data
//! needed to read or watch at the compact revision or later.

use super::{Batch, Error, KeyState, KeyValue, LeaseId, Outcome, Page, Range, Revision, Txn, WatchEvent, Write};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// In etcd's API, this end means that a range includes all later keys.
const NO_END: &[u8] = &[0];

/// A store in memory.
///
/// # Examples
///
/// ```
/// # use mechi_runtime as mechi_controller;
/// use mechi_controller::kv::{Txn, memory::Memory};
///
/// let mut store = Memory::new(1);
/// let lease = store.grant(10_000, 0);
/// store.txn(&Txn::new().put_leased("heartbeat", "alive", lease))?;
///
/// // Time passes only when the test says so.
/// store.expire(9_999);
/// assert!(store.get(b"heartbeat").is_some());
/// store.expire(10_000);
/// assert!(store.get(b"heartbeat").is_none());
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct Memory {
    cluster_id: u64,
    revision: Revision,
    compacted: Revision,
    /// The versions of each key, oldest first. No history is empty.
    histories: BTreeMap<Bytes, Vec<Version>>,
    /// The keys that each revision changed, in the order of its writes.
    changes: BTreeMap<Revision, Vec<Bytes>>,
    leases: BTreeMap<LeaseId, Lease>,
    next_lease: LeaseId,
}

/// The state of a key from one revision on.
#[derive(Clone, Debug)]
struct Version {
    revision: Revision,
    /// `None` if the revision deleted the key.
    item: Option<KeyValue>,
}

#[derive(Clone, Debug)]
struct Lease {
    ttl_ms: u64,
    expires_at_ms: u64,
    keys: BTreeSet<Bytes>,
}

impl Memory {
    /// An empty store, at revision 1 like an empty etcd.
    pub fn new(cluster_id: u64) -> Self {
        Self {
            cluster_id,
            revision: 1,
            compacted: 0,
            histories: BTreeMap::new(),
            changes: BTreeMap::new(),
            leases: BTreeMap::new(),
            next_lease: 1,
        }
    }

    /// The same data under another cluster's id, as after a restore from a snapshot.
    pub fn restored(self, cluster_id: u64) -> Self {
        Self { cluster_id, ..self }
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// The current state of a key.
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.histories.get(key)?.last()?.item.as_ref()
    }

    /// The state of a key at a revision.
    fn get_at(&self, key: &[u8], revision: Revision) -> Option<&KeyValue> {
        let history = self.histories.get(key)?;
        let visible_count = history.partition_point(|version| version.revision <= revision);
        history[..visible_count].last()?.item.as_ref()
    }

    /// Reads a range at one revision.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Compacted`], or with [`Error::Refused`] for a future revision.
    pub fn range(&self, range: &Range) -> Result<Page, Error> {
        let revision = if range.revision > 0 { range.revision } else { self.revision };
        if revision < self.compacted {
            return Err(Error::Compacted(self.compacted));
        }
        if revision > self.revision {
            return Err(Error::Refused(format!("revision {revision} is still to come")));
        }

        let is_endless = range.end == NO_END;
        if !is_endless && range.key >= range.end {
            return Ok(Page { revision: self.revision, cluster_id: self.cluster_id, ..Page::default() });
        }

        let end = if is_endless { Bound::Unbounded } else { Bound::Excluded(range.end.clone()) };
        let histories = self.histories.range((Bound::Included(range.key.clone()), end));
        let mut found = histories.filter_map(|(key, _)| self.get_at(key, revision));
        let limit = if range.limit == 0 { usize::MAX } else { range.limit };
        let items: Vec<KeyValue> = found.by_ref().take(limit).cloned().collect();
        Ok(Page { items, more: found.next().is_some(), revision: self.revision, cluster_id: self.cluster_id })
    }

    /// Executes a transaction.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::LeaseNotFound`], or with [`Error::Refused`] if the transaction is too large.
    pub fn txn(&mut self, txn: &Txn) -> Result<Outcome, Error> {
        if !txn.fits() {
            return Err(Error::Refused("the transaction is too large".to_owned()));
        }

        let seen: Vec<KeyState> = txn.guards().iter().map(|guard| KeyState::of(self.get(guard.key()))).collect();
        if txn.guards().iter().zip(&seen).any(|(guard, state)| !guard.holds(state)) {
            return Ok(Outcome::Refused { revision: self.revision, seen });
        }

        for write in txn.writes() {
            if let Write::Put { lease, .. } = write
                && *lease != 0
                && !self.leases.contains_key(lease)
            {
                return Err(Error::LeaseNotFound);
            }
        }

        self.apply(txn.writes());
        Ok(Outcome::Committed(self.revision))
    }

    /// Applies writes as one revision, if they change anything.
    fn apply(&mut self, writes: &[Write]) {
        let revision = self.revision + 1;
        let mut changed_keys = Vec::new();
        for write in writes {
            let old = self.get(write.key());
            let new = match write {
                Write::Put { key, value, lease } => Some(KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                    created: old.map_or(revision, |old| old.created),
                    modified: revision,
                    version: old.map_or(1, |old| old.version + 1),
                    lease: *lease,
                }),
                Write::Delete { .. } if old.is_none() => continue,
                Write::Delete { .. } => None,
            };

            let old_lease = old.map_or(0, |old| old.lease);
            let new_lease = new.as_ref().map_or(0, |new| new.lease);
            self.move_to_lease(write.key(), old_lease, new_lease);
            self.histories.entry(write.key().clone()).or_default().push(Version { revision, item: new });
            changed_keys.push(write.key().clone());
        }

        if !changed_keys.is_empty() {
            self.revision = revision;
            self.changes.insert(revision, changed_keys);
        }
    }

    /// Detaches a key from its old lease, and attaches it to the new lease. Either id may be 0, which means no lease.
    fn move_to_lease(&mut self, key: &Bytes, old: LeaseId, new: LeaseId) {
        if let Some(lease) = self.leases.get_mut(&old) {
            lease.keys.remove(key);
        }
        if let Some(lease) = self.leases.get_mut(&new) {
            lease.keys.insert(key.clone());
        }
    }

    /// The events of a range from revision `from` on, in at most `revisions_max` revisions.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Compacted`] if `from` is below the compact revision.
    pub fn events(&self, key: &Bytes, end: &Bytes, from: Revision, revisions_max: usize) -> Result<Batch, Error> {
        if from < self.compacted {
            return Err(Error::Compacted(self.compacted));
        }

        let is_endless = *end == NO_END;
        let is_watched = |changed: &Bytes| changed >= key && (is_endless || changed < end);

        let mut events = Vec::new();
        let mut revision_count = 0;
        for (&revision, changed_keys) in self.changes.range(from..) {
            if !changed_keys.iter().any(is_watched) {
                continue;
            }
            if revision_count == revisions_max {
                return Ok(Batch { events, through: revision - 1 });
            }

            revision_count += 1;
            for changed in changed_keys.iter().filter(|changed| is_watched(changed)) {
                events.push(match self.get_at(changed, revision) {
                    Some(item) => WatchEvent::Put(item.clone()),
                    None => WatchEvent::Delete { key: changed.clone(), revision },
                });
            }
        }
        Ok(Batch { events, through: self.revision.max(from - 1) })
    }

    /// Compacts the history before a revision.
    pub fn compact(&mut self, revision: Revision) {
        if revision <= self.compacted || revision > self.revision {
            return;
        }
        self.compacted = revision;
        self.changes = self.changes.split_off(&revision);

        self.histories.retain(|_, history| {
            // The last version up to the compact revision stays, because a read at that revision returns it.
            let visible_count = history.partition_point(|version| version.revision <= revision);
            history.drain(..visible_count.saturating_sub(1));

            let is_old_tombstone = |version: &Version| version.item.is_none() && version.revision < revision;
            !matches!(&history[..], [only] if is_old_tombstone(only))
        });
    }

    /// The compact revision.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Grants a lease.
    pub fn grant(&mut self, ttl_ms: u64, now_ms: u64) -> LeaseId {
        let id = self.next_lease;
        self.next_lease += 1;
        self.leases.insert(id, Lease { ttl_ms, expires_at_ms: now_ms + ttl_ms, keys: BTreeSet::new() });
        id
    }

    /// Renews a lease.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::LeaseNotFound`] if the lease has expired or was revoked.
    pub fn keep_alive(&mut self, id: LeaseId, now_ms: u64) -> Result<(), Error> {
        let lease = self.leases.get_mut(&id).ok_or(Error::LeaseNotFound)?;
        lease.expires_at_ms = now_ms + lease.ttl_ms;
        Ok(())
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::LeaseNotFound`] if the lease has expired or was revoked.
    pub fn revoke(&mut self, id: LeaseId) -> Result<(), Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        let writes: Vec<Write> = lease.keys.into_iter().map(|key| Write::Delete { key }).collect();
        self.apply(&writes);
        Ok(())
    }

    /// Revokes the leases that have expired.
    pub fn expire(&mut self, now_ms: u64) {
        let expired = self.leases.iter().filter(|(_, lease)| lease.expires_at_ms <= now_ms);
        let expired_ids: Vec<LeaseId> = expired.map(|(id, _)| *id).collect();
        for id in expired_ids {
            self.revoke(id).expect("the id was taken from the leases");
        }
    }

    /// When the next lease expires, unless it is renewed.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.leases.values().map(|lease| lease.expires_at_ms).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Guard;

    fn all() -> (Bytes, Bytes) {
        (Bytes::from_static(b"a"), Bytes::from_static(b"z"))
    }

    fn names(page: &Page) -> Vec<&str> {
        page.items.iter().map(|item| std::str::from_utf8(&item.key).expect("text")).collect()
    }

    #[test]
    fn a_transaction_is_atomic_and_returns_the_state_of_guarded_keys() {
        let mut store = Memory::new(7);
        assert_eq!(store.txn(&Txn::new().put("a", "1").put("b", "1")), Ok(Outcome::Committed(2)));
        let absent = Guard::Absent { key: "b".into() };
        let refused = store.txn(&Txn::new().guard(Guard::Absent { key: "c".into() }).guard(absent).put("c", "1"));
        let seen = vec![KeyState::default(), KeyState { created: 2, modified: 2, version: 1 }];
        assert_eq!(refused, Ok(Outcome::Refused { revision: 2, seen }));
        assert_eq!(store.get(b"c"), None);
        assert_eq!(store.txn(&Txn::new().put("a", "2").delete("b").delete("none")), Ok(Outcome::Committed(3)));
        assert_eq!(store.txn(&Txn::new().delete("none")), Ok(Outcome::Committed(3)));
        let a = store.get(b"a").expect("is there");
        assert_eq!((a.created, a.modified, a.version, store.get(b"b")), (2, 3, 2, None));
    }

    #[test]
    fn a_range_without_an_end_has_all_later_keys() {
        let mut store = Memory::new(7);
        store.txn(&Txn::new().put("a", "1").put("b", "1")).expect("commits");

        for (key, wanted) in [("\0", vec!["a", "b"]), ("b", vec!["b"])] {
            let range = Range { key: key.into(), end: NO_END.into(), ..Range::default() };
            assert_eq!(names(&store.range(&range).expect("reads")), wanted);
        }
    }

    #[test]
    fn pages_can_be_read_at_one_revision_until_it_is_compacted() {
        let mut store = Memory::new(7);
        for key in ["a", "b", "c"] {
            store.txn(&Txn::new().put(key, "1")).expect("written");
        }
        let (key, end) = all();
        let range = |key: &Bytes, revision| Range { key: key.clone(), end: end.clone(), limit: 2, revision };
        let first = store.range(&range(&key, 0)).expect("a page");
        assert_eq!((names(&first), first.more, first.revision), (vec!["a", "b"], true, 4));
        store.txn(&Txn::new().delete("c").put("d", "1")).expect("written");
        let second = store.range(&range(&"b\0".into(), 4)).expect("a page");
        assert_eq!((names(&second), second.more), (vec!["c"], false));
        store.compact(5);
        assert_eq!(store.range(&range(&key, 4)), Err(Error::Compacted(5)));
        assert_eq!(names(&store.range(&range(&key, 5)).expect("a page")), ["a", "b"]);
    }

    #[test]
    fn a_watch_delivers_whole_revisions_once() {
        let mut store = Memory::new(7);
        store.txn(&Txn::new().put("a", "1").put("b", "1").put("zz", "1")).expect("written");
        store.txn(&Txn::new().put("zz", "2")).expect("written");
        store.txn(&Txn::new().delete("a")).expect("written");
        let (key, end) = all();
        let first = store.events(&key, &end, 2, 1).expect("events");
        assert_eq!((first.events.len(), first.through), (2, 3));
        let second = store.events(&key, &end, 4, 1).expect("events");
        assert_eq!(second, Batch { events: vec![WatchEvent::Delete { key: "a".into(), revision: 4 }], through: 4 });
        store.compact(4);
        assert_eq!(store.events(&key, &end, 3, 1), Err(Error::Compacted(4)));
        assert_eq!(store.events(&key, &end, 4, 1), Ok(second));
    }

    #[test]
    fn keys_expire_with_their_lease() {
        let mut store = Memory::new(7);
        let lease = store.grant(1_000, 0);
        store.txn(&Txn::new().put_leased("a", "1", lease).put_leased("b", "1", lease)).expect("written");
        store.txn(&Txn::new().put("b", "2")).expect("written");
        assert_eq!(store.keep_alive(lease, 500), Ok(()));
        store.expire(1_499);
        assert!(store.get(b"a").is_some());
        store.expire(1_500);
        assert_eq!((store.get(b"a"), store.get(b"b").is_some(), store.revision()), (None, true, 4));
        assert_eq!(store.keep_alive(lease, 1_500), Err(Error::LeaseNotFound));
        assert_eq!(store.txn(&Txn::new().put_leased("a", "1", lease)), Err(Error::LeaseNotFound));
    }
}
