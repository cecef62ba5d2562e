//! Cases beside the scripts and the model: etcd's own hashes, bounds, and refusals.

mod model;
mod random;
mod script;

use super::*;
use crate::limits::{COMPACTION_HASHES_MAX, COUNT_CORRECTION_MAX};
use crate::outcome::Error;
use crate::store::entry::Entry;
use crate::types::KeyRange;
use model::Model;

/// Runs the sweep to its end, without any open view, hashes included.
fn sweep_all(mvcc: &mut Mvcc) -> Vec<Revision> {
    let mut removed = Vec::new();
    loop {
        let sweep = mvcc.sweep(i64::MAX, 3);
        removed.extend(sweep.removed.iter().map(|record| record.revision));
        if let Some(job) = sweep.hash {
            let hash = finish(mvcc, job);
            mvcc.remember_hash(hash);
        }
        if sweep.done {
            return removed;
        }
    }
}

fn finish(mvcc: &Mvcc, mut job: HashJob) -> HashKv {
    while job.step(mvcc).expect("the sweep honours the floor") {}
    job.finish().unwrap()
}

fn hash(mvcc: &Mvcc, revision: i64) -> (u32, i64, i64) {
    let hash = finish(mvcc, HashJob::new(mvcc, revision).unwrap());
    (hash.hash, hash.compact_revision, hash.hash_revision)
}

fn put(mvcc: &mut Mvcc, key: &str, value: &str) {
    mvcc.write().put(key.as_bytes(), value.as_bytes(), 0);
}

/// A history whose sums were computed by etcd 3.4.23 itself.
fn etcd_history() -> Mvcc {
    let mut mvcc = Mvcc::new();
    put(&mut mvcc, "a", "1");
    put(&mut mvcc, "b", "2");
    put(&mut mvcc, "a", "3");
    assert!(mvcc.write().delete(b"b"));
    mvcc.write().put(b"c", b"x", 0x2935_a1ff_f3ce_9e09);
    put(&mut mvcc, "b", "again");
    let mut write = mvcc.write();
    write.put(b"d", b"1", 0);
    write.put(b"e", b"2", 0);
    assert!(write.delete(b"c"));
    for (key, value) in [("empty", ""), ("k1", "v1"), ("k2", "v2"), ("k3", "v3")] {
        put(&mut mvcc, key, value);
    }
    mvcc
}

/// Whether the index still contains the version of `key` at exactly `revision`.
fn holds(mvcc: &Mvcc, key: &[u8], revision: Revision) -> bool {
    mvcc.versions(key).iter().any(|(item, _)| item.mod_revision == revision)
}

#[test]
fn hash_kv_equals_etcds_on_a_store_that_was_never_compacted() {
    let mvcc = etcd_history();
    assert_eq!(hash(&mvcc, 0), (1_357_683_545, -1, 12));
    assert_eq!(hash(&mvcc, 12), (1_357_683_545, -1, 12));
    assert_eq!(hash(&mvcc, 5), (1_125_682_900, -1, 5));
    assert_eq!(hash(&mvcc, 8), (32_998_150, -1, 8));
    assert_eq!(hash(&mvcc, 9), (1_310_345_634, -1, 9));
}

#[test]
fn hash_kv_equals_etcds_after_a_compaction_swept_or_not() {
    let mut mvcc = etcd_history();
    mvcc.compact(6).unwrap();
    for _ in 0..2 {
        assert_eq!(hash(&mvcc, 0), (3_139_595_673, 6, 12));
        assert_eq!(hash(&mvcc, 9), (2_951_543_827, 6, 9));
        sweep_all(&mut mvcc);
    }
}

#[test]
fn the_hash_of_a_compaction_covers_the_removed_revisions() {
    let mut mvcc = etcd_history();
    let before = hash(&mvcc, 8);
    mvcc.compact(8).unwrap();
    assert_eq!(hash(&mvcc, 8), before);
    sweep_all(&mut mvcc);
    assert_eq!(hash(&mvcc, 8), before);
    assert_eq!(hash(&mvcc, 0).1, 8);
    mvcc.compact(9).unwrap();
    sweep_all(&mut mvcc);
    assert_eq!(hash(&mvcc, 8), before, "an older compaction's hash is still known");
    assert_eq!(hash(&mvcc, 9).1, 8);
}

#[test]
fn a_compaction_to_revision_0_does_not_change_the_hash_of_the_newest_revision() {
    let mut mvcc = etcd_history();
    mvcc.compact(0).unwrap();
    assert_eq!(hash(&mvcc, 0), (1_357_683_545, 0, 12));
    sweep_all(&mut mvcc);
    assert_eq!(hash(&mvcc, 0), (1_357_683_545, 0, 12));
}

#[test]
fn hash_kv_refuses_compacted_and_future_revisions() {
    let mut mvcc = etcd_history();
    mvcc.compact(6).unwrap();
    assert_eq!(HashJob::new(&mvcc, 5).err(), Some(Error::Compacted));
    assert_eq!(HashJob::new(&mvcc, 13).err(), Some(Error::FutureRevision));
    assert!(HashJob::new(&mvcc, 0).unwrap().finish().is_err(), "steps are missing");
}

#[test]
fn the_hash_of_a_store_without_live_keys_covers_the_remaining_revisions() {
    // etcd filters by the kept revisions only if there are any; a compaction also keeps a tombstone at its revision.
    let (mut model, mut mvcc) = (Model::default(), Mvcc::new());
    model.txn(&mut mvcc, &[(b"a".to_vec(), Some(b"1".to_vec()))]);
    mvcc.compact(2).unwrap();
    sweep_all(&mut mvcc);
    model.txn(&mut mvcc, &[(b"a".to_vec(), None)]);
    let (all, filtered) = (model.hash(2, 3, false), model.hash(2, 3, true));
    assert_ne!(all, filtered);
    assert_eq!(hash(&mvcc, 3), (all, 2, 3));
    mvcc.compact(3).unwrap();
    assert_eq!(hash(&mvcc, 3), (filtered, 2, 3));
    sweep_all(&mut mvcc);
    assert_eq!(hash(&mvcc, 3), (filtered, 2, 3));
}

#[test]
fn the_sweep_continues_when_the_job_of_a_hash_is_dropped() {
    let mut mvcc = etcd_history();
    mvcc.compact(8).unwrap();
    let sweep = mvcc.sweep(i64::MAX, 100);
    let job = sweep.hash.expect("the compaction needs its hash");
    assert!(!sweep.done && sweep.removed.is_empty());
    assert!(!mvcc.sweep(i64::MAX, 100).done, "the sweep waits while the job lives");
    drop(job);
    assert!(mvcc.sweep(i64::MAX, 100).done);
    assert_eq!(mvcc.unreclaimed_bytes(), 0);
    assert_eq!(hash(&mvcc, 8).1, 8, "no hash was kept, so it is computed");
}

#[test]
fn a_job_fails_if_the_sweep_passes_its_floor() {
    let mut mvcc = etcd_history();
    let mut job = HashJob::new(&mvcc, 12).unwrap();
    assert_eq!(job.floor(), -1);
    mvcc.compact(8).unwrap();
    sweep_all(&mut mvcc);
    assert_eq!(job.step(&mvcc), Err(Error::Compacted));
}

#[test]
fn the_hash_of_a_compaction_to_0_is_not_returned_for_the_current_revision() {
    let (mut compacted, whole) = (etcd_history(), etcd_history());
    compacted.compact(0).unwrap();
    assert_eq!(hash(&compacted, 0).0, hash(&whole, 0).0, "its hash is wanted");
    sweep_all(&mut compacted);
    assert_eq!(hash(&compacted, 0).0, hash(&whole, 0).0, "its hash is remembered");
    assert_eq!(hash(&compacted, 0).2, compacted.revision());
}

#[test]
fn only_the_newest_compaction_hashes_are_remembered() {
    let mut mvcc = Mvcc::new();
    for n in 0..COMPACTION_HASHES_MAX as i64 + 2 {
        put(&mut mvcc, "k", &n.to_string());
        mvcc.compact(n + 2).unwrap();
        sweep_all(&mut mvcc);
    }
    assert_eq!(HashJob::new(&mvcc, 3).err(), Some(Error::Compacted));
    assert_eq!(hash(&mvcc, 4).1, 3);
}

#[test]
fn compacted_and_future_revisions_cannot_be_compacted() {
    let mut mvcc = etcd_history();
    assert_eq!(mvcc.compact(13), Err(Error::FutureRevision));
    assert_eq!(mvcc.compact(12), Ok(()));
    assert_eq!(mvcc.compact(12), Err(Error::Compacted));
    assert_eq!(mvcc.readable(12), Ok(12), "the compact revision itself can be read");
    assert_eq!(mvcc.readable(0), Ok(12));
    assert_eq!(mvcc.readable(11), Err(Error::Compacted));
    assert_eq!(mvcc.readable(13), Err(Error::FutureRevision));
}

#[test]
fn a_delete_of_nothing_takes_no_revision() {
    let mut mvcc = Mvcc::new();
    assert_eq!((mvcc.revision(), mvcc.compact_revision()), (1, -1));
    let mut write = mvcc.write();
    assert!(!write.delete(b"nothing"));
    assert!(!write.changed());
    assert_eq!(write.revision(), 1);
    write.put(b"k", b"v", 0);
    assert!(write.changed());
    assert_eq!(write.revision(), 2);
    assert_eq!(write.mvcc().get(b"k", 2).unwrap().version, 1);
    assert!(write.delete(b"k"));
    assert_eq!(write.revision(), 2);
    assert!(write.mvcc().get(b"k", 2).is_none());
}

#[test]
fn a_count_at_an_old_revision_fails_after_too_many_changes() {
    let mut mvcc = Mvcc::new();
    for n in 0..COUNT_CORRECTION_MAX {
        put(&mut mvcc, &format!("{n:05}"), "v");
    }
    assert_eq!(mvcc.totals_at(&KeyRange::all(), 1).map(|totals| totals.keys), Some(0));
    put(&mut mvcc, "x", "v");
    assert_eq!(mvcc.totals_at(&KeyRange::all(), 1), None);
    assert_eq!(mvcc.totals(&KeyRange::all()).keys, COUNT_CORRECTION_MAX as u64 + 1);
}

#[test]
fn the_log_keeps_changes_that_are_not_flushed_or_not_swept() {
    let mut mvcc = Mvcc::new();
    mvcc.set_flushed(1);
    for n in 0..5_000 {
        put(&mut mvcc, "k", &n.to_string());
    }
    mvcc.compact(4_000).unwrap();
    while !mvcc.sweep(i64::MAX, 1_000).done {}
    assert_eq!({ mvcc.changes(0).next().unwrap().revision.main }, 2, "the store has nothing yet");
    assert!(!holds(&mvcc, b"k", Revision::new(2, 0)));
    assert!(holds(&mvcc, b"k", Revision::new(4_000, 0)));
    mvcc.set_flushed(3_000);
    while !mvcc.sweep(i64::MAX, 1_000).done {}
    assert_eq!({ mvcc.changes(0).next().unwrap().revision.main }, 3_001);
    mvcc.set_flushed(5_001);
    while !mvcc.sweep(i64::MAX, 1_000).done {}
    assert_eq!({ mvcc.changes(0).next().unwrap().revision.main }, 4_000, "a watch may begin at the compact revision");
    assert_eq!(mvcc.log.len(), 1_002);
}

/// Puts 100 keys of 500 bytes so many times.
fn overwritten(rounds: usize) -> (Model, Mvcc) {
    let (mut model, mut mvcc) = (Model::default(), Mvcc::new());
    for n in 0..100 * rounds {
        model.txn(&mut mvcc, &[(format!("key-{:03}", n % 100).into_bytes(), Some(vec![b'x'; 450]))]);
    }
    (model, mvcc)
}

fn evicted(mvcc: &Mvcc) -> Vec<i64> {
    mvcc.changes(0).filter(|change| !change.resident).map(|change| change.revision.main).collect()
}

#[test]
fn a_version_leaves_memory_once_its_successor_is_flushed_and_dispatched() {
    let (_, mut mvcc) = overwritten(3);
    mvcc.set_flushed(251);
    while !mvcc.evict_history(201, 7) {}
    assert_eq!(evicted(&mvcc), (2..=101).collect::<Vec<_>>());
    while !mvcc.evict_history(i64::MAX, 7) {}
    assert_eq!((evicted(&mvcc), mvcc.cold_keys()), ((2..=151).collect(), 0));
}

#[test]
fn newest_values_leave_oldest_first_once_flushed_and_return_when_they_are_loaded() {
    let (model, mut mvcc) = overwritten(1);
    let full = mvcc.resident_bytes();
    mvcc.set_flushed(51);
    assert!(mvcc.evict(&model.heads(&mvcc), full - 1));
    assert_eq!(evicted(&mvcc), [2], "no more than the target asks for");
    assert!(mvcc.evict(&model.heads(&mvcc), 0) && !mvcc.evict(&model.heads(&mvcc), 0));
    assert_eq!((evicted(&mvcc), mvcc.cold_keys()), ((2..=51).collect(), 50));
    assert!(mvcc.resident_bytes() < full - 50 * 400);
    let loaded = || model.entries().map(|entry| (entry.revision, entry.record));
    mvcc.admit(loaded(), mvcc.resident_bytes());
    assert_eq!(mvcc.cold_keys(), 50, "none is admitted above the limit");
    mvcc.admit(loaded().skip(10), u64::MAX);
    assert_eq!((evicted(&mvcc), mvcc.queued(Queue::Read)), ((2..=11).collect(), 40));
}

#[test]
fn a_large_value_ages_out_unless_it_is_read_or_written_again_and_a_small_one_stays() {
    let (mut model, mut mvcc) = (Model::default(), Mvcc::new());
    let mut put = |mvcc: &mut Mvcc, key: &str, bytes| model.txn(mvcc, &[(key.into(), Some(vec![b'x'; bytes]))]);
    for (key, bytes) in [("read", 2_000), ("rewritten", 2_000), ("small", 450), ("unread", 2_000), ("rewritten", 2_000)]
    {
        put(&mut mvcc, key, bytes);
    }
    mvcc.set_flushed(mvcc.revision());
    let item = |mvcc: &Mvcc, key: &str| mvcc.get(key.as_bytes(), i64::MAX).unwrap();
    let resident = |mvcc: &Mvcc| ["read", "rewritten", "small", "unread"].map(|key| item(mvcc, key).resident);
    item(&mvcc, "read").record(&crate::store::AllInMemory).unwrap();
    mvcc.age(Queue::Written, 3, 5, true);
    assert_eq!((resident(&mvcc), Queue::ALL.map(|queue| mvcc.queued(queue))), ([true, true, true, false], [1, 1]));
    Queue::ALL.into_iter().for_each(|queue| mvcc.age(queue, 1, 6, true));
    assert_eq!((resident(&mvcc), Queue::ALL.map(|queue| mvcc.queued(queue))), ([false, false, true, false], [0, 0]));
}

#[test]
fn a_retained_version_of_a_short_key_costs_less_than_100_bytes() {
    let (_, mut mvcc) = overwritten(51);
    mvcc.set_flushed(mvcc.revision());
    while !mvcc.evict_history(i64::MAX, 1_000) {}
    assert!(mvcc.resident_bytes() - overwritten(1).1.resident_bytes() < 5_000 * 100);
}

#[test]
fn small_records_cost_less_than_twice_their_payload() {
    let mut mvcc = Mvcc::new();
    let payload = 20_000 * (37 + 256);
    for n in 0..20_000u32 {
        let key = format!("/registry/pods/default/pod-{:010}", n.wrapping_mul(2_654_435_761));
        assert_eq!(key.len(), 37);
        mvcc.write().put(key.as_bytes(), &[7; 256], 0);
    }
    // Leaves are at least half full: the index may take twice what is counted.
    let index = 20_000 * size_of::<KeyEntry>() as u64;
    assert!(mvcc.resident_bytes() + index < 2 * payload, "{} for {payload}", mvcc.resident_bytes());
}

#[test]
fn restore_refuses_impossible_records() {
    let first = |key: &[u8], main| {
        let fields = crate::types::record::Fields {
            key,
            create_revision: main,
            mod_revision: main,
            version: 1,
            value: b"v",
            lease: 0,
        };
        Record::encode(&fields)
    };
    let at = Revision::new;
    let restore = |compact, records: Vec<(Revision, bool, Record)>| {
        let records = records.into_iter().map(|(at, tombstone, record)| Entry::new(at, tombstone, record));
        Mvcc::restore(9, compact, records).map(|restored| restored.mvcc.live_keys())
    };
    let cases = [
        ("descending", -1, vec![(at(3, 0), false, first(b"a", 3)), (at(2, 0), false, first(b"b", 2))]),
        ("twice", -1, vec![(at(3, 0), false, first(b"a", 3)), (at(3, 0), false, first(b"b", 3))]),
        ("beyond the revision", -1, vec![(at(10, 0), false, first(b"a", 10))]),
        ("another revision inside", -1, vec![(at(3, 0), false, first(b"a", 4))]),
        ("no KeyValue", -1, vec![(at(3, 0), false, Record::from_wire(b"\x99"))]),
        ("a value in a tombstone", -1, vec![(at(3, 0), true, first(b"a", 3))]),
        ("a version missing", -1, vec![(at(3, 0), false, first(b"a", 3)), (at(4, 0), false, first(b"a", 4))]),
        ("a tombstone of nothing", -1, vec![(at(3, 0), true, Record::key_only(b"a"))]),
        ("compacted beyond the revision", 10, vec![]),
    ];
    for (name, compact, records) in cases {
        assert!(matches!(restore(compact, records), Err(Fatal::EngineLost(_))), "{name}");
    }
    assert_eq!(restore(3, vec![(at(3, 0), true, Record::key_only(b"a"))]).unwrap(), 0);
    assert_eq!(restore(-1, vec![(at(3, 0), false, first(b"a", 3))]).unwrap(), 1);
    assert_eq!(restore(9, vec![(at(9, 0), false, Record::from_wire(b""))]).unwrap(), 1, "left by etcd's restore");
}

#[test]
fn restore_returns_the_leases_of_live_keys() {
    let mvcc = etcd_history();
    let records = |upto: i64| {
        let changes: Vec<_> = mvcc.changes(0).filter(|change| change.revision.main <= upto).collect();
        changes.into_iter().map(|change| Entry::new(change.revision, change.tombstone, change.head))
    };
    let leases = |upto| Mvcc::restore(upto, -1, records(upto)).unwrap().attachments;
    assert_eq!(leases(7), [("c".into(), crate::types::LeaseId(0x2935_a1ff_f3ce_9e09))]);
    assert_eq!(leases(12), [], "the key with the lease was deleted");
}

/// Small slices over one key with many versions: each costs what it removes, or this test takes minutes.
#[test]
fn a_key_with_many_versions_is_swept_in_small_slices() {
    const VERSIONS: i64 = 300_000;
    let mut mvcc = Mvcc::new();
    (0..VERSIONS).for_each(|_| put(&mut mvcc, "hot", "x"));
    mvcc.compact(mvcc.revision()).unwrap();
    let mut removed = 0;
    loop {
        let sweep = mvcc.sweep(i64::MAX, 16);
        assert!(sweep.removed.len() <= 16);
        removed += sweep.removed.len() as i64;
        if sweep.done {
            break;
        }
    }
    assert_eq!(removed, VERSIONS - 1);
}
