//! Preparations against random histories with compactions, and against histories that differ.

use super::*;
use mechi_core::apply::state::State;
use mechi_core::mvcc::Retained;
use mechi_core::recovery::restore;
use mechi_core::store::Values;
use mechi_core::store::reader::Stored;
use proptest::prelude::*;

/// A put or a delete of a key, or with key 0 a compaction.
type Op = (u8, u8);

/// What etcd's files hold.
struct Files {
    meta: StateMeta,
    entries: Vec<Entry>,
    retained: Vec<Summary>,
}

impl Files {
    fn after(ops: &[Op]) -> Self {
        let (mut state, mut entries) = (State::empty(), Vec::new());
        for (key, value) in ops.iter().copied() {
            let (mvcc, mut keys) = (&mut state.mvcc, [key, key / 2].into_iter().take(1 + usize::from(value % 2)));
            let before = mvcc.revision();
            if key == 0 {
                let _ = mvcc.compact(before - i64::from(value));
            } else {
                let mut write = mvcc.write();
                keys.by_ref()
                    .for_each(|key| if value < 2 { _ = write.delete(&[key]) } else { write.put(&[key], &[value], 0) });
            }
            entries.extend(mvcc.changes(before + 1).map(|it| Entry::new(it.revision, it.tombstone, it.head)));
        }
        let mut retained = Retained::new(&state.mvcc);
        while retained.step(&state.mvcc).unwrap() {}
        let retained = retained.finish().0;
        entries.retain(|entry| retained.contains(&entry.summary()));
        Self { meta: state.to_meta(), entries, retained }
    }

    fn wanted(&self) -> Wanted<'_> {
        Wanted { meta: &self.meta, retained: &self.retained }
    }

    fn source(&self) -> impl FnOnce(Revision, Sink<'_>) -> Result<()> {
        |_, sink: Sink<'_>| sink(self.entries.clone())
    }
}

/// Prepares at each of `earlier`, and switches to `last`. Returns whether the preparation was used.
fn switches(earlier: &[Files], last: &Files) -> bool {
    let home = tempfile::tempdir().unwrap();
    let disk = RealDisk::new(home.path()).with_syncs(false);
    let mut prepared = Prepared::begin(&disk).unwrap();
    for files in earlier {
        let tombstones = prepared.fit(files.wanted()).unwrap();
        prepared.extend(files.wanted(), tombstones, files.meta.revision, files.source()).unwrap();
    }
    prepared.close().unwrap();
    let prepared = Prepared::open(&disk, Verify::All).unwrap().unwrap();
    let Ok(tombstones) = prepared.fit(last.wanted()) else { return false };
    prepared.convert(1, last.wanted(), tombstones, last.source()).unwrap();
    assert_eq!(decode(&disk::read(&disk, &join(STATES, &retained_file(1))).unwrap()), last.retained);
    let manifest = snapshot::read_manifest(&disk, &join(STATES, &state_file(1))).unwrap();
    assert!(prepared.finish(&manifest).unwrap());

    let (own, rebuilt) = (store(&disk), mechi_core::store::in_memory::MemStore::default());
    let (state, catalog) = restore::restore(&own, Checkpoint::load(&own).unwrap().unwrap(), Sizes::default()).unwrap();
    let (from_chunks, _) = restore::rebuild(&rebuilt, &disk, STATES, &manifest, Sizes::default()).unwrap();
    assert_eq!([state.mvcc.tally(), from_chunks.mvcc.tally()], [tally(&last.retained); 2]);
    for entry in &last.entries {
        assert_eq!(Stored(&catalog, &own).load(entry.revision).unwrap(), entry.record);
    }
    true
}

fn history() -> impl Strategy<Value = Vec<Op>> {
    prop::collection::vec((0..6_u8, 0..5_u8), 3..40)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_preparation_of_the_same_history_is_used_and_gives_exactly_etcds_records(ops in history()) {
        let earlier = [ops.len() / 3, 2 * ops.len() / 3].map(|end| Files::after(&ops[..end]));
        prop_assert!(switches(&earlier, &Files::after(&ops)));
    }

    #[test]
    fn a_preparation_of_another_history_is_refused_or_still_gives_exactly_etcds_records(
        ops in history(),
        (at, other) in (any::<prop::sample::Index>(), (1..6_u8, 0..5_u8)),
    ) {
        let mut foreign = ops[..2 * ops.len() / 3].to_vec();
        let at = at.index(foreign.len());
        foreign[at] = other;
        switches(&[Files::after(&foreign)], &Files::after(&ops));
    }
}

#[test]
fn a_preparation_with_another_value_or_a_later_revision_is_refused() {
    for foreign in [&[(1, 4)][..], &[(1, 2), (2, 2), (3, 2)]] {
        assert!(!switches(&[Files::after(foreign)], &Files::after(&[(1, 2), (2, 2)])));
    }
}

#[test]
fn a_preparation_whose_compacted_record_replaces_one_that_etcd_has_kept_is_refused() {
    assert!(!switches(&[Files::after(&[(4, 2), (4, 4)])], &Files::after(&[(4, 2), (1, 2), (1, 4), (0, 0)])));
}

#[test]
fn a_preparation_with_a_part_of_a_revision_and_no_room_for_its_tombstones_is_refused() {
    assert!(!switches(&[Files::after(&[(5, 2)])], &Files::after(&[(4, 3), (4, 2), (0, 0)])));
}
