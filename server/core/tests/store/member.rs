//! A member without WAL and network: it keeps its entries, so that any state can be built from them again.

use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::command;
use mechi_core::disk::{self, sim::SimDisk};
use mechi_core::flush::flush_all;
use mechi_core::mvcc::HashJob;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::{rebuild, restore};
use mechi_core::snapshot::{build::Builder, manifest::Manifest};
use mechi_core::store::Store;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::in_memory::MemStore;
use mechi_core::store::reader::Stored;
use mechi_core::types::KeyRange;
use mechi_core::types::entry::{Entry, EntryKind};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, command::Request};
use std::collections::BTreeSet;

/// A few records fill a frame, and a few frames a run or a generation.
pub(crate) const SIZES: Sizes = Sizes { frame_bytes: 512, run_bytes: 1_500, generation_bytes: 2_048 };

pub(crate) struct Member {
    pub(crate) state: State,
    pub(crate) catalog: Catalog,
    pub(crate) store: MemStore,
    pub(crate) entries: Vec<Entry>,
    pub(crate) disk: SimDisk,
    pub(crate) snapshots: Vec<Manifest>,
}

impl Member {
    pub(crate) fn new() -> Self {
        let (disk, store) = (SimDisk::new(), MemStore::default());
        disk::ensure_dir(&disk, "snap").unwrap();
        let (state, catalog) = (State::empty(), Catalog::new(SIZES));
        Self { state, catalog, store, entries: Vec::new(), disk, snapshots: Vec::new() }
    }

    pub(crate) fn propose(&mut self, request: Request) -> Result<(), Fatal> {
        let index = self.entries.len() as u64 + 1;
        let command = mechipb::Command { id: index, request: Some(request), ..Default::default() };
        let batch = mechipb::Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands: vec![command] };
        self.entries.push(Entry { index, term: 1, kind: EntryKind::Normal, data: command::encode(&batch) });
        self.replay()
    }

    pub(crate) fn put(&mut self, key: impl Into<Bytes>, value: Vec<u8>, lease: i64) -> Result<(), Fatal> {
        self.propose(Request::Put(pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }))
    }

    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), Fatal> {
        self.propose(Request::Compaction(pb::CompactionRequest { revision, ..Default::default() }))
    }

    /// Applies the entries that the state lacks.
    pub(crate) fn replay(&mut self) -> Result<(), Fatal> {
        let (nobody, values) = (AnswerTo { member: 0, boot: 0 }, Stored(&self.catalog, &self.store));
        let mut rest = self.entries[self.state.applied_index as usize..].iter();
        rest.try_for_each(|entry| apply(&mut self.state, entry, nobody, &values, &mut Outcomes::default()))
    }

    pub(crate) fn flush(&mut self, with_checkpoint: bool) -> Result<Option<Checkpoint>, Fatal> {
        let meta = with_checkpoint.then(|| self.state.to_meta());
        flush_all(&mut self.state.mvcc, meta, &mut self.catalog, &self.store)
    }

    /// Sweeps a few keys; returns whether the sweep is done.
    pub(crate) fn sweep(&mut self) -> bool {
        let sweep = self.state.mvcc.sweep(i64::MAX, 5);
        self.catalog.remove(&sweep.removed);
        sweep.done
    }

    /// Does one step of a merge; returns whether one was due.
    pub(crate) fn merge(&mut self, damaged: &BTreeSet<u64>) -> Result<bool, Fatal> {
        let is_merging = self.catalog.begin_merge(damaged, |_| true);
        self.catalog.step_merge(&self.store).map(|()| is_merging)
    }

    /// Makes a checkpoint, and writes a snapshot of it.
    pub(crate) fn snapshot(&mut self) -> Result<(), Fatal> {
        let checkpoint = self.flush(true)?.unwrap();
        let mut builder = Builder::new(self.disk.clone(), "snap");
        checkpoint.read_values(&self.store, |entries| builder.add(entries))?;
        self.snapshots.push(builder.finish(1, checkpoint.meta)?);
        Ok(())
    }

    /// The member after a crash, at its checkpoint.
    pub(crate) fn crashed(&self) -> Result<Self, Fatal> {
        let store = self.store.crashed();
        let restored = match Checkpoint::load(&store)? {
            Some(checkpoint) => restore(&store, checkpoint, SIZES)?,
            None => store.retain(&[]).map(|()| (State::empty(), Catalog::new(SIZES)))?,
        };
        Ok(self.with(store, restored))
    }

    /// The member after `store` was filled from a snapshot.
    pub(crate) fn rebuilt(&self, store: MemStore, manifest: &Manifest) -> Result<Self, Fatal> {
        let restored = rebuild(&store, &self.disk, "snap", manifest, SIZES)?;
        Ok(self.with(store, restored))
    }

    /// The member at an earlier index, from its entries alone.
    pub(crate) fn at(&self, index: u64) -> Self {
        let mut member = Self { entries: self.entries[..index as usize].to_vec(), ..Self::new() };
        member.replay().unwrap();
        member
    }

    fn with(&self, store: MemStore, (state, catalog): (State, Catalog)) -> Self {
        let (entries, disk, snapshots) = (self.entries.clone(), self.disk.clone(), self.snapshots.clone());
        Self { state, catalog, store, entries, disk, snapshots }
    }

    /// Everything that a reader can see: the state beside keys and values, sums, totals, leases with their keys, and
    /// the keys at every readable revision.
    pub(crate) fn shown(&self) -> Result<Vec<String>, Fatal> {
        let State { mvcc, leases, .. } = &self.state;
        let mut job = HashJob::new(mvcc, 0).unwrap();
        while job.step(mvcc).unwrap() {}
        let leases: Vec<_> = leases.iter().map(|(id, lease)| (id, lease.keys().collect::<Vec<_>>())).collect();
        let mut lines = vec![
            format!("{:?} {:?} {leases:?}", self.state.to_meta(), job.finish()?),
            format!("{} keys, {} bytes, sum {}", mvcc.live_keys(), mvcc.live_bytes(), mvcc.recompute_content_sum()),
        ];
        for revision in mvcc.compact_revision().max(1)..=mvcc.revision() {
            let mut items = Vec::new();
            mvcc.scan(&KeyRange::all(), revision, &mut |item| {
                items.push(item);
                true
            });
            for item in items {
                let record = item.record(&Stored(&self.catalog, &self.store))?;
                lines.push(format!("{revision} {} {}", item.mod_revision, crc32c::crc32c(record.wire())));
            }
        }
        Ok(lines)
    }
}
