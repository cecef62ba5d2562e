//! Compares random histories with the model, with compactions, sweeps, evictions and restarts in between.

use super::super::key_index::Version;
use super::super::{HashJob, Mvcc};
use super::model::Model;
use crate::mvcc::Queue;
use crate::store::entry::{Entry, Head};
use crate::store::tally::Tally;
use crate::types::{Bound, KeyRange, Revision};
use bytes::Bytes;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    Txn(Vec<(Vec<u8>, Option<Vec<u8>>)>),
    /// Compacts to this share of the revisions between the compact one and now.
    Compact(u8),
    /// Sweeps with this budget, and delays the hash of the compaction, computes it, or drops it.
    Sweep(usize, Hash),
    /// Opens a view at this share of the readable revisions, and closes the one before.
    View(u8),
    Close,
    Flush(u8),
    EvictHistory(usize),
    Evict,
    /// Loads so many records.
    Admit(usize),
    /// A queue, its keys to judge, and whether they were read.
    Age(Queue, usize, bool),
    /// Rebuilds the state from the retained records, and those that were compacted from this share on.
    Restart(u8),
    Hash(u8),
}

#[derive(Clone, Copy, Debug)]
enum Hash {
    Hold,
    Finish,
    Skip,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = prop_oneof!["[ab]{1,3}", "p/[0-9]{2}"].prop_map(String::into_bytes);
    let value = prop::option::weighted(0.7, prop_oneof![Just(0usize), 1usize..40, 100usize..300]);
    let operation = (key, value).prop_map(|(key, len)| (key, len.map(|len| vec![b'v'; len])));
    let distinct = |operations: Vec<(Vec<u8>, _)>| {
        // As in etcd, one transaction changes a key once.
        let unique: std::collections::BTreeMap<_, _> = operations.into_iter().collect();
        Step::Txn(unique.into_iter().collect())
    };
    let hash = prop_oneof![Just(Hash::Hold), Just(Hash::Finish), Just(Hash::Skip)];
    let step = prop_oneof![
        12 => prop::collection::vec(operation, 0..5).prop_map(distinct),
        2 => any::<u8>().prop_map(Step::Compact),
        4 => (1usize..12, hash).prop_map(|(budget, hash)| Step::Sweep(budget, hash)),
        1 => any::<u8>().prop_map(Step::View),
        1 => Just(Step::Close),
        2 => any::<u8>().prop_map(Step::Flush),
        2 => (1usize..40).prop_map(Step::EvictHistory),
        1 => Just(Step::Evict),
        2 => (1usize..40).prop_map(Step::Admit),
        2 => (prop::sample::select(&Queue::ALL[..]), 1usize..20, any::<bool>())
            .prop_map(|(queue, keys, is_read)| Step::Age(queue, keys, is_read)),
        1 => any::<u8>().prop_map(Step::Restart),
        2 => any::<u8>().prop_map(Step::Hash),
    ];
    prop::collection::vec(step, 1..90)
}

/// The revision at `share` / 255 of the way.
fn between(low: i64, high: i64, share: u8) -> i64 {
    low + (high - low) * i64::from(share) / 255
}

#[derive(Default)]
struct Run {
    model: Model,
    mvcc: Mvcc,
    view: Option<i64>,
    held: Option<HashJob>,
}

impl Run {
    fn step(&mut self, step: Step) {
        let compact = self.model.compact_revision();
        let revision = self.model.revision();
        match step {
            Step::Txn(operations) => self.model.txn(&mut self.mvcc, &operations),
            Step::Compact(share) => {
                let at = between(compact.max(0) + 1, revision, share);
                assert_eq!(self.mvcc.compact(at).is_ok(), at > compact && at <= revision);
                if self.mvcc.compact_revision() > compact {
                    self.model.compactions.push(at);
                }
            }
            Step::Sweep(budget, hash) => self.sweep(budget, hash),
            Step::View(share) => self.view = Some(between(compact.max(1), revision, share)),
            Step::Close => self.view = None,
            Step::Flush(share) => self.mvcc.set_flushed(between(self.mvcc.flushed(), revision, share)),
            Step::EvictHistory(budget) => drop(self.mvcc.evict_history(i64::MAX, budget)),
            Step::Admit(count) => {
                let loaded = self.model.entries().rev().take(count).map(|entry| (entry.revision, entry.record));
                self.mvcc.admit(loaded, u64::MAX);
            }
            Step::Age(queue, keys, is_read) => {
                self.mvcc.keys.iter_from(&[]).filter(|_| is_read).for_each(|entry| _ = entry.latest.head.touch());
                self.mvcc.age(queue, keys, i64::MAX, true);
            }
            Step::Evict => {
                let cursor = self.mvcc.cached_from();
                self.mvcc.evict(&self.model.heads(&self.mvcc), 0);
                Queue::ALL.into_iter().for_each(|queue| self.mvcc.age(queue, self.mvcc.queued(queue), i64::MAX, false));
                while !self.mvcc.evict_history(i64::MAX, 100) {}
                let flushed = self.mvcc.flushed();
                let big = |version: &Version| version.resident && !version.tombstone && version.wire_len > 120;
                let left = self.mvcc.keys.iter_from(&[]).flat_map(|entry| entry.versions());
                // A value that was admitted again leaves as history, once its successor is flushed.
                let is_due = |version: &Version| {
                    version.main <= flushed
                        && self
                            .mvcc
                            .keys
                            .get(version.head.key())
                            .is_some_and(|entry| version.revision() >= cursor || entry.latest.main <= flushed)
                };
                assert_eq!(left.filter(|version| big(version) && is_due(version)).count(), 0);
            }
            Step::Restart(share) => self.restart(share),
            Step::Hash(share) => self.hash(between(compact.max(1), revision, share)),
        }
    }

    fn sweep(&mut self, budget: usize, hash: Hash) {
        let before = self.mvcc.unreclaimed_bytes();
        let sweep = self.mvcc.sweep(self.view.unwrap_or(i64::MAX), budget);
        let removed: u64 = sweep.removed.iter().map(|record| self.size(record.revision)).sum();
        assert_eq!(self.mvcc.unreclaimed_bytes(), before - removed);
        assert!(sweep.removed.len() <= budget + 1);
        self.held = sweep.hash.or(self.held.take());
        match (hash, self.held.take()) {
            (Hash::Hold, held) => self.held = held,
            (Hash::Skip, _) | (Hash::Finish, None) => {}
            (Hash::Finish, Some(job)) => {
                let hash = self.finish(job);
                let model = self.model.hash(hash.compact_revision, hash.hash_revision, true);
                assert_eq!(hash.hash, model, "the hash of a compaction");
                self.mvcc.remember_hash(hash);
            }
        }
        if sweep.done {
            assert_eq!(self.mvcc.unreclaimed_bytes(), 0);
        }
    }

    fn finish(&self, mut job: HashJob) -> super::HashKv {
        while job.step(&self.mvcc).expect("the sweep honours the floor") {}
        job.finish().unwrap()
    }

    fn size(&self, at: Revision) -> u64 {
        let event = self.model.history.iter().find(|event| event.at == at).expect("a change of the history");
        Model::bytes(&[event])
    }

    fn hash(&self, revision: i64) {
        let hash = self.finish(HashJob::new(&self.mvcc, revision).expect("readable"));
        let compact = self.model.compact_revision();
        let of_compaction = self.model.compactions.contains(&revision) && hash.compact_revision < revision;
        assert_eq!(hash.hash_revision, revision);
        if !of_compaction {
            assert_eq!(hash.compact_revision, compact);
        }
        assert_eq!(
            hash.hash,
            self.model.hash(hash.compact_revision, revision, of_compaction),
            "the hash at {revision}"
        );
    }

    fn restart(&mut self, share: u8) {
        let (revision, compact) = (self.model.revision(), self.model.compact_revision());
        // With some of the garbage, which a store may still contain.
        let garbage_from = between(0, revision, share);
        let retained: Vec<Revision> = self.model.retained(compact).iter().map(|event| event.at).collect();
        let is_stored = |entry: &Entry| entry.revision.main >= garbage_from || retained.contains(&entry.revision);
        let heads = self.model.entries().filter(is_stored).map(|entry| Head::from(entry).without_value());
        self.mvcc = Mvcc::restore(revision, compact, heads).expect("what the model holds is sound").mvcc;
        (self.view, self.held) = (None, None);
    }

    fn check(&self, ranges: &[KeyRange], share: u8) {
        let (mvcc, model) = (&self.mvcc, &self.model);
        let (revision, compact) = (model.revision(), model.compact_revision());
        assert_eq!((mvcc.revision(), mvcc.compact_revision()), (revision, compact));
        let mut reads = vec![revision, compact.max(1), between(compact.max(1), revision, share)];
        // A view that is older than a compaction still reads all versions.
        reads.extend(self.view);
        for at in reads {
            for range in ranges {
                self.check_range(range, at);
            }
        }
        for range in ranges {
            assert_eq!(mvcc.totals(range), model.totals(range, revision));
        }
        self.check_changes(compact);
        self.check_counters(compact);
    }

    fn check_range(&self, range: &KeyRange, at: i64) {
        let (mvcc, model) = (&self.mvcc, &self.model);
        let want = model.list(range, at);
        let mut items = Vec::new();
        mvcc.scan(range, at, &mut |item| {
            items.push(item);
            true
        });
        assert_eq!(items.len(), want.len(), "{range:?} at {at}");
        for (item, event) in items.iter().zip(&want) {
            model.check_item(item, event);
            model.check_item(&mvcc.get(&event.key, at).expect("it is in the list"), event);
        }
        let (mut sliced, mut next) = (Vec::new(), Some(range.clone()));
        while let Some(range) = next {
            let more = mvcc.scan_slice(&range, at, 2, &mut |item| {
                sliced.push(item.mod_revision);
                true
            });
            next = more.map(|from| KeyRange { from, to: range.to });
        }
        assert_eq!(sliced, want.iter().map(|event| event.at).collect::<Vec<_>>());
        if at >= model.compact_revision() {
            assert_eq!(mvcc.totals_at(range, at), Some(model.totals(range, at)), "{range:?} at {at}");
        }
    }

    fn check_changes(&self, compact: i64) {
        let want: Vec<_> = self.model.history.iter().filter(|event| event.at.main >= compact).collect();
        let got: Vec<_> = self.mvcc.changes(compact).collect();
        assert_eq!(got.len(), want.len());
        for (change, event) in got.iter().zip(want) {
            self.model.check_change(change, event);
            assert!(super::holds(&self.mvcc, &event.key, event.at));
        }
    }

    fn check_counters(&self, compact: i64) {
        let (mvcc, model) = (&self.mvcc, &self.model);
        assert_eq!(mvcc.live_bytes(), Model::bytes(&model.retained(compact)));
        assert_eq!(mvcc.content_sum(), mvcc.recompute_content_sum());
        assert_eq!(mvcc.live_keys(), model.list(&KeyRange::all(), model.revision()).len() as u64);
        let versions = || mvcc.keys.iter_from(&[]).flat_map(|entry| entry.versions());
        let bytes =
            |from: i64| versions().filter(|one| one.main >= from).map(|one| self.size(one.revision())).sum::<u64>();
        assert_eq!(bytes(0), mvcc.live_bytes() + mvcc.unreclaimed_bytes(), "live and unreclaimed are all");
        assert_eq!(bytes(mvcc.flushed() + 1), mvcc.unflushed_bytes());
        assert_eq!(mvcc.record_bytes, versions().map(Version::record_bytes).sum::<u64>());
        assert_eq!(versions().count() as u64, mvcc.older_versions + mvcc.keys.len() as u64);
        assert_eq!(mvcc.cold_keys(), mvcc.keys.iter_from(&[]).filter(|entry| !entry.latest.resident).count() as u64);
        let mut tally = Tally::default();
        versions().for_each(|version| tally.add(version.summary()));
        assert_eq!(mvcc.tally(), tally);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn every_read_equals_the_model(steps in steps(), share in any::<u8>(), from in "[ab]{0,2}", to in "[abp]{1,2}") {
        let bytes = |text: &String| Bytes::copy_from_slice(text.as_bytes());
        let ranges = [
            KeyRange::all(),
            KeyRange { from: bytes(&from), to: Bound::Before(bytes(&to)) },
            KeyRange { from: bytes(&from), to: Bound::Open },
            KeyRange::single(&bytes(&to)),
        ];
        let mut run = Run::default();
        for step in steps {
            run.step(step);
            run.check(&ranges, share);
        }
    }
}
