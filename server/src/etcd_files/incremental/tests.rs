//! A preparation and the later changes of random histories must give exactly the records of etcd's database.

use super::*;
use mechi_core::mvcc::Mvcc;
use mechi_core::store::entry::Entry;
use mechi_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, LeaseRevokeRequest};
use mechi_proto::mechipb::Command;
use proptest::prelude::*;
use std::cell::Cell;

const KEYS: u8 = 12;

/// A member of etcd with keys of one byte.
#[derive(Default)]
struct Etcd {
    mvcc: Mvcc,
    /// The lease of each live key.
    leases: BTreeMap<u8, i64>,
    written: Vec<Entry>,
    /// Whether a compaction also removes the tombstones of its own revision.
    is_old: bool,
}

impl Etcd {
    fn apply(&mut self, request: &Request) {
        let before = self.mvcc.revision();
        let mut deleted = self.leases.clone();
        match request {
            Request::DeleteRange(delete) => {
                deleted.retain(|key, _| KeyRange::new(&delete.key, &delete.range_end).contains(&[*key]));
            }
            Request::LeaseRevoke(revoke) => deleted.retain(|_, lease| *lease == revoke.id),
            _ => deleted.clear(),
        }

        let mut write = self.mvcc.write();
        for key in deleted.into_keys() {
            write.delete(&[key]);
            self.leases.remove(&key);
        }
        match request {
            Request::Put(put) => {
                write.put(&put.key, b"value", put.lease);
                self.leases.insert(put.key[0], put.lease);
            }
            // etcd refuses a revision that is compacted already.
            Request::Compaction(compaction) => _ = self.mvcc.compact(before - compaction.revision),
            _ => {}
        }
        let changes = self.mvcc.changes(before + 1);
        self.written.extend(changes.map(|change| Entry::new(change.revision, change.tombstone, change.head)));
    }

    fn database(&self) -> Vec<Head> {
        let (retained, _) = stopped_member::records(&self.mvcc, &[]).unwrap();
        let is_dropped =
            |entry: &Entry| self.is_old && entry.tombstone && { entry.revision.main } == self.mvcc.compact_revision();
        let kept = self.written.iter().filter(|entry| retained.contains(&entry.summary()) && !is_dropped(entry));
        kept.map(|entry| Head::from(entry.clone()).without_value()).collect()
    }
}

fn put(key: u8, lease: i64) -> Request {
    Request::Put(PutRequest { key: vec![key].into(), lease, ..PutRequest::default() })
}

fn delete(key: u8, range_end: &[u8]) -> Request {
    let range_end = range_end.to_vec().into();
    Request::DeleteRange(DeleteRangeRequest { key: vec![key].into(), range_end, ..DeleteRangeRequest::default() })
}

/// A compaction so many revisions before the newest.
fn compact(before_newest: i64) -> Request {
    Request::Compaction(CompactionRequest { revision: before_newest, physical: true })
}

fn requests() -> impl Strategy<Value = Vec<Request>> {
    let request = prop_oneof![
        8 => (1..KEYS, 0..3_i64).prop_map(|(key, lease)| put(key, lease)),
        2 => (1..KEYS).prop_map(|key| delete(key, &[])),
        1 => (1..KEYS, 0..KEYS).prop_map(|(key, end)| delete(key, &[end])),
        1 => (1..3_i64).prop_map(|id| Request::LeaseRevoke(LeaseRevokeRequest { id })),
        2 => (0..3_i64).prop_map(compact),
    ];
    prop::collection::vec(request, 0..25)
}

/// Prepares after the `earlier` requests, and reads after the `later` ones. Returns the number of records in the index,
/// and that of the lookups.
fn read(earlier: &[Request], later: &[Request], is_old: bool) -> (usize, usize) {
    let mut etcd = Etcd { is_old, ..Etcd::default() };
    for request in earlier {
        etcd.apply(request);
    }
    let prepared = etcd.database();
    let last = prepared.last().map_or(0, |head| head.summary.revision.main);

    let mut touched = Touched::default();
    for request in later {
        etcd.apply(request);
        let command = Command { request: Some(request.clone()), ..Command::default() };
        touched.add(Some(&Step::Request(Box::new(command))), 1).unwrap();
    }

    let database = etcd.database();
    let stored: Vec<Summary> = database.iter().map(|head| head.summary).collect();
    let lookups = Cell::new(0);
    let find = |wanted: Summary| {
        lookups.set(lookups.get() + 1);
        Ok(stored.iter().copied().find(|record| record.revision == wanted.revision))
    };
    let after = database.into_iter().filter(|head| head.summary.revision.main > last).collect();
    let (indexed, settled) = split(&prepared, after, &touched, etcd.mvcc.compact_revision(), find).unwrap();

    let indexed_count = indexed.len();
    let mvcc = Mvcc::restore(etcd.mvcc.revision(), etcd.mvcc.compact_revision(), indexed).unwrap().mvcc;
    assert_eq!(stopped_member::records(&mvcc, &settled).unwrap().0, stored);
    (indexed_count, lookups.get())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_preparation_and_the_later_records_give_the_records_of_the_database(
        earlier in requests(),
        later in requests(),
        is_old in any::<bool>(),
    ) {
        read(&earlier, &later, is_old);
    }
}

#[test]
fn keys_that_no_entry_has_touched_are_neither_indexed_nor_looked_up() {
    let earlier: Vec<_> = (1..=8 * SAMPLES_MAX - 1).map(|key| put(key as u8, 0)).collect();
    let later = [delete(7, &[]), put(9, 0), put(9, 0), compact(1)];

    // The index has key 9 three times, and the deleted key takes one lookup.
    assert_eq!(read(&earlier, &later, false), (3, SAMPLES_MAX + 1));
}

#[test]
fn a_restart_of_this_member_or_an_unknown_entry_ends_the_argument() {
    let publish = |id| Step::Publish(mechi_proto::etcdserverpb::Member { id, ..Default::default() });
    let mut touched = Touched::default();

    assert!(touched.add(Some(&publish(2)), 1).is_ok());
    for step in [Some(publish(1)), Some(Step::ConfChange(Default::default())), Some(Step::V2Write), None] {
        assert!(touched.add(step.as_ref(), 1).is_err(), "{step:?}");
    }
}
