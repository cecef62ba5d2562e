//! The database and the snapshots under crashes and damage: the checkpoint and the entries after it restore the state.

#![allow(clippy::unwrap_used)] // A failed call is a failed test.

mod member;
mod scripts;

use bytes::Bytes;
use mechi_core::disk;
use mechi_core::flush::{Flush, evict_all};
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::rebuild;
use mechi_core::snapshot::{self, stream::Stream};
use mechi_core::store::Values;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::generation::{Generation, visit_unsealed};
use mechi_core::store::in_memory::MemStore;
use mechi_core::store::reader::Stored;
use mechi_core::types::Revision;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use member::{Member, SIZES};
use proptest::prelude::*;
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
enum Step {
    /// The put is refused while there is no such lease.
    Put {
        key: u8,
        bytes: usize,
        lease: i64,
    },
    Delete(u8, u8),
    Compact(u8),
    Grant(i64),
    Revoke(i64),
    /// Begins a flush, with a checkpoint or not, or writes its next slice; other steps may come in between.
    Flush(bool),
    Sweep,
    Merge,
    Evict,
    Admit,
    Crash,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let bytes = prop_oneof![16 => 0usize..300, 2 => 1_000usize..3_000, 1 => Just(70_000)];
    let step = prop_oneof![
        14 => (0u8..12, bytes, prop_oneof![6 => Just(0), 1 => 1i64..4]).prop_map(|(key, bytes, lease)| Step::Put { key, bytes, lease }),
        3 => (0u8..12, 0u8..4).prop_map(|(key, more)| Step::Delete(key, more)),
        3 => (50u8..=100).prop_map(Step::Compact),
        1 => (1i64..4).prop_map(Step::Grant),
        1 => (1i64..4).prop_map(Step::Revoke),
        10 => any::<bool>().prop_map(Step::Flush),
        6 => Just(Step::Sweep),
        6 => Just(Step::Merge),
        2 => Just(Step::Evict),
        2 => Just(Step::Admit),
        1 => Just(Step::Crash),
    ];
    prop::collection::vec(step, 1..120)
}

fn key(number: u8) -> Bytes {
    Bytes::from(format!("key-{number:02}"))
}

/// Bytes that do not compress.
fn noise(seed: i64, bytes: usize) -> Vec<u8> {
    (0..bytes as u32)
        .map(|at| crc32c::crc32c_append(at, &seed.to_le_bytes()).wrapping_mul(at | 1).to_be_bytes()[0])
        .collect()
}

/// A member with its flush in progress.
struct Run {
    member: Member,
    flush: Option<Flush>,
}

impl Run {
    fn of(steps: &[Step]) -> Self {
        let mut run = Self { member: Member::new(), flush: None };
        steps.iter().for_each(|step| run.step(step).unwrap());
        run
    }

    fn step(&mut self, step: &Step) -> Result<(), Fatal> {
        let member = &mut self.member;
        let revision = member.state.mvcc.revision();
        match *step {
            Step::Put { key: at, bytes, lease } => member.put(key(at), noise(revision, bytes), lease),
            Step::Delete(at, more) => {
                let range_end = if more == 0 { Bytes::new() } else { key(at + more) };
                member.propose(Request::DeleteRange(pb::DeleteRangeRequest { key: key(at), range_end, prev_kv: false }))
            }
            Step::Compact(percent) => member.compact(revision * i64::from(percent) / 100),
            Step::Grant(id) => member.propose(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })),
            Step::Revoke(id) => member.propose(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })),
            Step::Flush(with_checkpoint) => self.flush_slice(with_checkpoint),
            Step::Sweep => {
                // Nothing is swept during a flush.
                self.flush.is_none().then(|| member.sweep());
                Ok(())
            }
            Step::Merge => member.merge(&BTreeSet::new()).map(drop),
            Step::Evict => evict_all(&mut member.state.mvcc, 0, &member.catalog, &member.store),
            Step::Admit => {
                let oldest = member.catalog.generations().next().map(Generation::first).unwrap_or_default();
                let revisions: Vec<_> = (0..8).map(|step| Revision::new(oldest.main + step, 0)).collect();
                let found = Stored(&member.catalog, &member.store).find_all(&revisions)?;
                let loaded = revisions.into_iter().zip(found).filter_map(|(at, record)| Some((at, record?)));
                member.state.mvcc.admit(loaded, u64::MAX);
                Ok(())
            }
            Step::Crash => {
                (*member, self.flush) = (member.crashed()?, None);
                member.replay()
            }
        }
    }

    fn flush_slice(&mut self, with_checkpoint: bool) -> Result<(), Fatal> {
        let Member { state, catalog, store, .. } = &mut self.member;
        let begin = || Flush::begin(&state.mvcc, with_checkpoint.then(|| state.to_meta()));
        let mut flush = self.flush.take().unwrap_or_else(begin);
        if let Some(entries) = flush.slice(&state.mvcc) {
            self.flush = Some(flush);
            return catalog.append(store, &entries);
        }
        let revision = flush.revision();
        flush.finish(catalog, store)?.iter().try_for_each(|checkpoint| checkpoint.commit(store))?;
        state.mvcc.set_flushed(revision);
        Ok(())
    }

    fn finish(mut self) -> Member {
        while self.flush.is_some() {
            self.flush_slice(false).unwrap();
        }
        self.member
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Every change of the store may be the last one before a crash: the applied index and its data must reach the
    /// store atomically (etcd 13766).
    #[test]
    fn reg_13766_atomic_applied_index(steps in steps(), split in any::<prop::sample::Index>(), changes in 0usize..8) {
        let (before, after) = steps.split_at(split.index(steps.len()));
        let mut run = Run::of(before);
        run.member.store.fail_after(changes);
        let _ = after.iter().try_for_each(|step| run.step(step));
        let mut member = run.member.crashed().unwrap();
        prop_assert_eq!(member.shown().unwrap(), member.at(member.state.applied_index).shown().unwrap());
        member.replay().unwrap();
        prop_assert_eq!(member.shown().unwrap(), member.at(member.entries.len() as u64).shown().unwrap());
    }

    #[test]
    fn after_sweep_and_merges_the_store_has_every_retained_record_and_is_at_most_half_dead(steps in steps()) {
        let mut member = Run::of(&steps).finish();
        while !member.sweep() {}
        member.flush(true).unwrap();
        while member.merge(&BTreeSet::new()).unwrap() {}
        member.flush(true).unwrap();
        let generations: Vec<&Generation> = member.catalog.generations().collect();
        let records: u64 = generations.iter().map(|generation| u64::from(generation.live_records())).sum();
        prop_assert_eq!(records, member.state.mvcc.tally().records);
        prop_assert!(generations.iter().all(|generation| generation.dead_bytes() <= generation.live_bytes()));
        prop_assert_eq!(member.store.generations().len(), generations.len());
        let wanted = member.at(member.entries.len() as u64).shown().unwrap();
        prop_assert_eq!(&member.shown().unwrap(), &wanted);
        prop_assert_eq!(&member.crashed().unwrap().shown().unwrap(), &wanted);
    }

    #[test]
    fn a_stream_restores_the_state_and_any_chunk_can_be_made_again(steps in steps(), chunk_bytes in 1usize..3_000) {
        let mut member = Run::of(&steps).finish();
        let checkpoint = member.flush(true).unwrap().unwrap();
        let stream = Stream { checkpoint: &checkpoint, store: &member.store, chunk_bytes, give_way: || {} };

        let manifest = stream.all(1, |chunk, file| {
            assert_eq!(stream.chunk(chunk.first)?, Some((*chunk, file.to_vec())));
            disk::write_atomic(&member.disk, &disk::join("snap", &chunk.name()), file).map_err(disk::fatal("write"))
        });
        let rebuilt = member.rebuilt(MemStore::default(), &manifest.unwrap()).unwrap();
        prop_assert_eq!(rebuilt.shown().unwrap(), member.shown().unwrap());
    }
}

/// A member with several generations and a snapshot of all of them, whose values have left memory.
fn filled() -> Member {
    let mut member = Member::new();
    for n in 0..30 {
        member.put(key(n % 9), noise(n.into(), 200), 0).unwrap();
        member.flush(n % 10 == 9).unwrap();
    }
    member.snapshot().unwrap();
    member.crashed().unwrap()
}

/// A store that is made anew, as etcd's defragmentation makes it, counts only once it is whole (etcd 14685).
#[test]
fn reg_14685_defrag_crash() {
    let member = filled();
    let is_interrupted = |changes: &usize| {
        let store = MemStore::default();
        store.fail_after(*changes);
        let failed = rebuild(&store, &member.disk, "snap", &member.snapshots[0], SIZES).is_err();
        if Checkpoint::load(&store).unwrap().is_some() {
            assert_eq!(Member { store, ..filled() }.crashed().unwrap().shown().unwrap(), member.shown().unwrap());
        }
        failed
    };
    assert!((0..).take_while(is_interrupted).count() > 3);
}

#[test]
fn a_damaged_block_is_never_served_and_a_merge_replaces_it_only_if_no_value_is_lost() {
    let wanted = filled().shown().unwrap();
    let (mut keys, mut values) = (0, 0);
    for (generation, block) in
        filled().store.generations().into_iter().flat_map(|(id, blocks)| (0..blocks).map(move |at| (id, at)))
    {
        let mut member = filled();
        member.store.damage(generation, block);
        // A start reads key frames only.
        let is_key_frame = member.crashed().is_err();
        *if is_key_frame { &mut keys } else { &mut values } += 1;
        assert_eq!(member.shown().is_ok(), is_key_frame);
        assert!(is_key_frame || matches!(member.snapshot(), Err(Fatal::EngineLost(_))));
        let scrubbed = member.catalog.generations().find(|one| one.id() == generation).unwrap();
        assert_eq!(
            (0..).map_while(|frame| scrubbed.check(&member.store, frame).unwrap()).filter(Result::is_err).count(),
            1
        );

        let merged =
            (0..).map(|_| member.merge(&[generation].into())).find(|merged| !matches!(merged, Ok(true))).unwrap();
        assert_eq!(merged.is_ok(), is_key_frame);
        member.flush(true).unwrap();
        assert_eq!(member.crashed().unwrap().shown().ok(), is_key_frame.then(|| wanted.clone()));
    }
    assert!(keys > 0 && values > 0);
}

#[test]
fn neighbouring_keys_share_their_frames_in_whatever_order_they_were_written() {
    let written = || {
        let mut member = Member::new();
        (0..8).for_each(|n| member.put(key(n % 2 * 10 + n), noise(n.into(), 70), 0).unwrap());
        member.flush(true).unwrap();
        member.crashed().unwrap()
    };
    let is_readable =
        |member: &Member, main| Stored(&member.catalog, &member.store).load(Revision::new(main, 0)).is_ok();

    let member = written();
    let run_end = |main| Stored(&member.catalog, &member.store).run_end(Revision::new(main, 0)).main;
    assert_eq!([2, 9, 10].map(run_end), [9, 9, 10]);

    for (block, wanted) in [(0, [3, 5, 7, 9]), (1, [2, 4, 6, 8])] {
        let member = written();
        member.store.damage(1, block);
        assert_eq!((2..10).filter(|main| is_readable(&member, *main)).collect::<Vec<_>>(), wanted);
    }
}

#[test]
fn a_generation_without_a_checkpoint_can_be_read_without_its_catalog() {
    let mut member = Member::new();
    for (n, bytes) in [10, 70_000, 600, 0].into_iter().enumerate() {
        member.put(key(0), noise(n as i64, bytes), 0).unwrap();
    }
    member.flush(false).unwrap();
    let mut found = Vec::new();
    visit_unsealed(&member.store, 1, &mut |entry| found.push(entry.revision.main)).unwrap();
    assert_eq!(found, [2, 3, 4, 5]);
}

#[test]
fn a_damaged_snapshot_gives_way_to_the_older_one() {
    let mut member = filled();
    member.put(key(0), noise(0, 100), 0).unwrap();
    member.snapshot().unwrap();
    let [older, newer] = &member.snapshots[..] else { panic!("two snapshots") };
    let only_new = newer.chunks.iter().find(|chunk| !older.chunks.contains(chunk)).unwrap();
    member.disk.damage(&disk::join("snap", &only_new.name()), 40, b"x");
    let (found, damaged) = snapshot::newest_verified(&member.disk, "snap").unwrap();
    assert_eq!((found.as_ref(), damaged.len()), (Some(older), 1));
}
