//! Ages the data directory of a single member, and keeps a model of all that it has acknowledged.
//!
//! A real member founds the directory. The rest is written through the server's own storage code, with small segments
//! and without threads or clocks, so that a seed decides when it flushes, sweeps, merges, trims and restarts.

use super::file_contents;
use bytes::Bytes;
use mechi_core::apply::{AnswerTo, apply};
use mechi_core::flush::flush_all;
use mechi_core::store::Store;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::entry::{Entry, EntryKind, HardState};
use mechi_core::wal::WalOptions;
use mechi_core::wal::record::Record;
use mechi_harness::rng::Rng;
use mechi_harness::wait;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Batch, Command, command::Request};
use mechi_proto::mvccpb::KeyValue;
use mechi_server::storage::recovery::{self, Opened, Settings, folder};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The files of a data directory at one moment, by their paths from there.
pub(super) type Moment = BTreeMap<PathBuf, Vec<u8>>;

/// One change of a key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Change {
    pub(super) revision: i64,
    pub(super) key: Bytes,
    /// `None` for a deletion.
    pub(super) put: Option<KeyValue>,
}

/// The keys after the `changes` up to a `revision`.
pub(super) fn live_at(changes: &[Change], revision: i64) -> BTreeMap<Bytes, KeyValue> {
    let mut live = BTreeMap::new();
    for change in changes.iter().filter(|change| change.revision <= revision) {
        match &change.put {
            Some(put) => live.insert(change.key.clone(), put.clone()),
            None => live.remove(&change.key),
        };
    }
    live
}

/// What the member has acknowledged. It shares no code with the server.
#[derive(Default)]
pub(super) struct Model {
    /// All changes, also the compacted ones.
    pub(super) changes: Vec<Change>,
    pub(super) compact_revision: i64,
    live: BTreeMap<Bytes, KeyValue>,
}

impl Model {
    pub(super) fn revision(&self) -> i64 {
        self.changes.last().map_or(1, |change| change.revision)
    }

    fn put(&mut self, puts: &[pb::PutRequest]) {
        let revision = self.revision() + 1;
        for pb::PutRequest { key, value, lease, .. } in puts {
            let before = self.live.get(key);
            let put = KeyValue {
                key: key.clone(),
                value: value.clone(),
                lease: *lease,
                create_revision: before.map_or(revision, |before| before.create_revision),
                mod_revision: revision,
                version: before.map_or(1, |before| before.version + 1),
            };
            self.live.insert(key.clone(), put.clone());
            self.changes.push(Change { revision, key: key.clone(), put: Some(put) });
        }
    }

    fn delete(&mut self, is_deleted: impl Fn(&KeyValue) -> bool) {
        let revision = self.revision() + 1;
        for (key, _) in self.live.iter().filter(|(_, put)| is_deleted(put)) {
            self.changes.push(Change { revision, key: key.clone(), put: None });
        }
        self.live.retain(|_, put| !is_deleted(put));
    }
}

/// The past of a directory.
#[derive(Default)]
pub(super) struct Aged {
    pub(super) model: Model,
    /// Copies of its files from earlier moments, at least one.
    pub(super) moments: Vec<Moment>,
    /// The revision that each checkpoint and generation has seen, by the file's path.
    pub(super) witnesses: BTreeMap<PathBuf, i64>,
    /// Whether the member was ever stopped cleanly.
    pub(super) was_closed: bool,
    /// Whether the WAL has ever let go of entries.
    pub(super) was_trimmed: bool,
}

/// Ages the directory of a stopped member.
pub(super) fn age(data_dir: &Path, rng: &mut Rng) -> Aged {
    let settings = Settings {
        data_dir: data_dir.to_owned(),
        wal_dir: None,
        syncs: false,
        identity: recovery::owner(data_dir).expect("reads").expect("it has started once"),
        founders: Vec::new(),
        wal: WalOptions {
            segment_bytes: 32 << 10,
            reserve_segments: 0,
            memory_bytes: u64::MAX,
            new_tag: Some(mechi_core::wal::tag::Tag::new(1)),
        },
        resident_bytes: u64::MAX,
        memory_bytes: u64::MAX,
        machine_boot: folder::machine_boot(),
    };
    let mut aged = Aged::default();
    let mut member = Member::open(&settings);

    let steps = 40 + rng.below(160);
    let copied_at = [rng.below(steps), steps - 1 - rng.below(steps / 3)];
    let trims = rng.chance(70);
    let rarity = *rng.pick(&[200, 200, 1_000]);
    for step in 0..steps {
        if copied_at.contains(&step) {
            aged.moments.push(file_contents(data_dir));
        }
        member.write(&mut aged.model, rng);

        match rng.below(rarity) {
            0..16 => member.flush(),
            16..24 => member.sweep(20),
            24..26 => drop(member.checkpoint()),
            26 => member.merge(),
            27..30 if trims => {
                member.trim();
                aged.was_trimmed = true;
            }
            30 => {
                aged.was_closed |= member.end(rng.chance(50), &mut BTreeMap::new());
                member = Member::open(&settings);
                // An opening drops the entries up to the checkpoint.
                aged.was_trimmed = true;
            }
            _ => {}
        }
    }

    if rng.chance(60) {
        member.flush();
    }
    // The WAL then has far more records than the database retains.
    if rng.chance(40) {
        let revision = aged.model.revision();
        member.compact(&mut aged.model, revision);
        member.sweep(10_000);
        member.checkpoint();
    }
    aged.was_closed |= member.end(rng.chance(40), &mut aged.witnesses);
    aged
}

/// An open data directory, used as a cluster of one uses it.
struct Member {
    opened: Opened,
    id: u64,
    batches: u64,
}

impl Member {
    fn open(settings: &Settings) -> Self {
        // A process that another thread is just starting may still share the descriptor of the lock.
        let is_locked = |error: &anyhow::Error| error.to_string().contains("in use by another process");
        let opened = wait::blocking("the lock", || {
            Some(recovery::open(settings)).filter(|opened| !opened.as_ref().is_err_and(is_locked))
        });
        let opened = opened.expect("an undamaged directory opens");
        let mut member = Self { opened, id: settings.identity.member_id, batches: 0 };
        for entry in member.opened.tail.entries.clone() {
            if entry.index > member.opened.state.applied_index {
                member.apply(&entry);
            }
        }
        member
    }

    /// Makes one random request.
    fn write(&mut self, model: &mut Model, rng: &mut Rng) {
        let put = |rng: &mut Rng, key: String| {
            let bytes = if rng.chance(1) { 40_000 } else { 20 + rng.below(1_500) as usize };
            pb::PutRequest { key: key.into(), value: rng.bytes(bytes).into(), ..Default::default() }
        };
        let revision = model.revision();
        let group = format!("short/{}/", rng.below(3));
        let lease = rng.below(3) as i64 + 1;

        match rng.below(20) {
            0..8 => {
                let key = format!("lasting/{}", rng.below(25));
                let put = put(rng, key);
                model.put(std::slice::from_ref(&put));
                self.commit(Request::Put(put));
            }
            8..14 => {
                let puts: Vec<_> = (0..=rng.below(4)).map(|n| put(rng, format!("{group}{revision}-{n}"))).collect();
                model.put(&puts);
                let operation = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
                let success = puts.into_iter().map(operation).collect();
                self.commit(Request::Txn(pb::TxnRequest { success, ..Default::default() }));
            }
            14..17 => {
                model.delete(|put| put.key.starts_with(group.as_bytes()));
                let range_end = format!("{group}~").into();
                self.commit(Request::DeleteRange(pb::DeleteRangeRequest {
                    key: group.into(),
                    range_end,
                    prev_kv: false,
                }));
            }
            17 => {
                // The lease may exist already.
                self.commit(Request::LeaseGrant(pb::LeaseGrantRequest { id: lease, ttl: 100_000 }));
                let put = pb::PutRequest { lease, ..put(rng, format!("leased/{lease}")) };
                model.put(std::slice::from_ref(&put));
                self.commit(Request::Put(put));
            }
            18 => {
                model.delete(|put| put.lease == lease);
                self.commit(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease }));
            }
            _ => self.compact(model, revision - rng.below(10) as i64),
        }
    }

    fn compact(&mut self, model: &mut Model, revision: i64) {
        model.compact_revision = model.compact_revision.max(revision).max(1);
        self.commit(Request::Compaction(pb::CompactionRequest { revision: model.compact_revision, physical: false }));
    }

    /// Logs and applies a request. As in a real member, the next write records that it is committed.
    fn commit(&mut self, request: Request) {
        self.batches += 1;
        let commands = vec![Command { id: 1, request: Some(request), ..Command::default() }];
        let batch = Batch { member: self.id, boot: self.opened.boot, number: self.batches, wall_ms: 1, commands };
        let hard_state = self.hard_state();
        let data = mechi_core::command::encode(&batch);
        let entry = Entry { index: hard_state.commit + 1, term: hard_state.term, kind: EntryKind::Normal, data };

        self.log(&[Record::Entry(entry.clone()), Record::HardState(hard_state)]);
        self.apply(&entry);
    }

    fn hard_state(&self) -> HardState {
        HardState { commit: self.opened.state.applied_index, ..self.opened.tail.hard_state }
    }

    fn log(&mut self, records: &[Record]) {
        self.opened.wal.append(records).expect("appends");
        self.opened.wal.sync().expect("syncs");
    }

    fn apply(&mut self, entry: &Entry) {
        let Opened { state, database, .. } = &mut self.opened;
        apply(state, entry, AnswerTo { member: 0, boot: 0 }, &**database, &mut Default::default()).expect("applies");
    }

    fn flush(&mut self) {
        let Opened { state, database, .. } = &mut self.opened;
        let mut catalog = database.catalog.write();
        flush_all(&mut state.mvcc, None, &mut catalog, &database.store).expect("flushes");
        if let Some(newest) = catalog.generations().next_back() {
            database.store.flush(newest.id()).expect("writes");
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let Opened { state, database, .. } = &mut self.opened;
        let meta = Some(state.to_meta());
        let made = flush_all(&mut state.mvcc, meta, &mut database.catalog.write(), &database.store);
        made.expect("flushes").expect("it was asked for")
    }

    /// Sweeps some slices of so many `keys`, which may leave garbage.
    fn sweep(&mut self, keys: usize) {
        // The first slices may only offer the hash of the compaction, and finish an earlier one.
        for _ in 0..4 {
            let removed = self.opened.state.mvcc.sweep(i64::MAX, keys).removed;
            self.opened.database.catalog.write().remove(&removed);
        }
    }

    fn merge(&mut self) {
        self.sweep(20);
        self.checkpoint();
        let database = self.opened.database.clone();
        while database.catalog.write().begin_merge(&BTreeSet::new(), |_| true) {
            database.catalog.write().step_merge(&database.store).expect("merges");
        }
        self.checkpoint();
    }

    /// Makes a checkpoint, and trims the WAL to it.
    fn trim(&mut self) {
        let (index, term) = self.checkpoint().last_entry().expect("an entry is applied");
        self.log(&[Record::Snapshot { index, term }]);
        self.opened.wal.trim(index).expect("trims");
    }

    /// Stops cleanly or as by a kill, and notes what the files have seen; returns `is_clean`.
    fn end(mut self, is_clean: bool, witnesses: &mut BTreeMap<PathBuf, i64>) -> bool {
        if is_clean {
            self.log(&[Record::HardState(self.hard_state())]);
            let applied = self.checkpoint().meta.applied_index;
            self.opened.wal.close_clean(applied).expect("closes");
        }

        let Opened { database, .. } = &self.opened;
        let store = Path::new(folder::STORE_DIR);
        if let Some(checkpoint) = Checkpoint::load(&database.store).expect("reads") {
            witnesses.insert(store.join("checkpoint"), checkpoint.meta.revision);
        }
        for generation in database.catalog.read().generations() {
            witnesses.insert(store.join(format!("{:08}/db", generation.id())), generation.last().main);
        }

        database.store.close().expect("closes");
        is_clean
    }
}
