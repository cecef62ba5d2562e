//! A state outside a member, made as a member's recovery makes it: the key index in memory, the values in scratch
//! files.

use super::Damage;
use super::layout::Point;
use super::limits::REPLAY_VALUES_BYTES_MAX;
use super::scratch::Scratch;
use anyhow::{Context, Result, ensure};
use mechi_bulk::give_way;
use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::command;
use mechi_core::entry::{Entry, EntryKind};
use mechi_core::flush::{evict_all, flush_all};
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::catalog::{Catalog, Sizes, Stored};
use mechi_core::store::checkpoint::{Checkpoint, Scan};
use mechi_core::store::entry::Entry as Record;
use mechi_core::store::tally::Tally;
use mechi_proto::mechipb::{Batch, StateMeta};
use mechi_text::moment::Moment;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The memory that a record takes beside its key while the index is built.
const INDEX_BYTES_PER_RECORD: u64 = 200;

/// Records that are compressed between two calls of [`give_way`].
const APPEND_RECORDS: usize = 64;

/// What a replay may use.
#[derive(Clone)]
pub(super) struct Room {
    /// The folder of its scratch files.
    pub(super) folder: PathBuf,
    /// Bytes that it leaves free there, beyond the disk's reserve.
    pub(super) spare_bytes: u64,
    /// Bytes of its state in memory.
    pub(super) memory_bytes: u64,
}

/// A replay has outgrown its [`Room`]; that says nothing about the backup.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoRoom(String);

/// The state at some point of a backup. After an error it is of no use.
pub(super) struct Replay {
    pub(super) state: State,
    catalog: Catalog,
    scratch: Scratch,
    memory_bytes: u64,
    /// The resident bytes that could not leave memory at the last eviction.
    floor_bytes: u64,
}

impl Replay {
    /// Restores a snapshot. Its records must have the tally and the content sum that the member's index had.
    pub(super) fn load(
        room: &Room,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Result<Vec<Record>>>,
    ) -> Result<Self> {
        let (scratch, sizes) = (Scratch::new(room.folder.clone(), room.spare_bytes), Sizes::default());
        let mut catalog = Catalog::new(sizes);
        let mut index_bytes = manifest.tally.records.saturating_mul(INDEX_BYTES_PER_RECORD);
        for records in chunks {
            let records = records?;
            index_bytes += records.iter().map(|record| record.record.key().len() as u64).sum::<u64>();
            check_memory(index_bytes, room.memory_bytes)?;
            for some in records.chunks(APPEND_RECORDS) {
                give_way();
                catalog.append(&scratch, some).map_err(judged)?;
            }
        }
        let checkpoint = catalog.checkpoint(&scratch, manifest.meta.clone(), manifest.tally);
        let checkpoint = checkpoint.and_then(|it| it.commit(&scratch)).and_then(|()| Checkpoint::load(&scratch));
        let checkpoint = checkpoint.map_err(judged)?.context("the checkpoint has vanished")?;
        let (state, catalog) = mechi_core::restore::restore(&scratch, checkpoint, sizes).map_err(judged)?;
        let floor_bytes = state.mvcc.resident_bytes();
        Ok(Self { state, catalog, scratch, memory_bytes: room.memory_bytes, floor_bytes })
    }

    /// Applies the entries that are new, and compares the state with `end`, which the member had after the last one.
    ///
    /// Returns true if it has reached `moment`; it stops there.
    pub(super) fn advance(&mut self, entries: &[Entry], end: Point, moment: Option<Moment>) -> Result<bool> {
        let applied = self.state.applied_index;
        for entry in entries.iter().filter(|entry| entry.index > applied) {
            give_way();
            let is_batch = entry.kind == EntryKind::Normal && !entry.data.is_empty();
            let batch = || command::decode(&entry.data).map_err(judged);
            match moment {
                Some(Moment::Time(time_ms)) if is_batch && batch()?.wall_ms > time_ms => return Ok(true),
                Some(Moment::Revision(revision)) if is_batch && revision <= end.revision => {
                    if self.apply_until(entry, batch()?, revision)? {
                        return Ok(true);
                    }
                }
                _ => self.apply(entry)?,
            }
        }
        let found = (self.state.mvcc.revision(), self.state.chain_digest);
        if end.index == self.state.applied_index && found != (end.revision, end.digest) {
            let Point { revision, digest, .. } = end;
            let (own_revision, own) = found;
            return Err(Damage(format!(
                "the cluster had the digest {digest:016x} at revision {revision}, the backup gives {own:016x} at \
                 revision {own_revision}"
            ))
            .into());
        }
        Ok(matches!(moment, Some(Moment::Time(time_ms)) if end.time_ms >= time_ms))
    }

    /// Applies the commands of a batch until one has written `revision`; returns whether one has. The chain digest is
    /// wrong afterwards.
    fn apply_until(&mut self, entry: &Entry, mut batch: Batch, revision: i64) -> Result<bool> {
        let (commands, windows) = (std::mem::take(&mut batch.commands), self.state.windows.clone());
        if self.state.mvcc.revision() + (commands.len() as i64) < revision {
            return self.apply(entry).map(|()| false);
        }
        for command in commands {
            // Each command is applied as if it were the whole entry.
            (self.state.applied_index, self.state.windows) = (entry.index - 1, windows.clone());
            batch.commands = vec![command];
            self.apply(&Entry { data: command::encode(&batch), ..*entry })?;
            if self.state.mvcc.revision() >= revision {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        // No client waits for an answer, and no member has the id 0.
        let (nobody, mut out) = (AnswerTo { member: 0, boot: 0 }, Outcomes::default());
        apply(&mut self.state, entry, nobody, &Stored(&self.catalog, &self.scratch), &mut out).map_err(judged)?;
        let values_bytes = REPLAY_VALUES_BYTES_MAX.min(self.memory_bytes / 4);
        if out.compaction.is_some() || self.state.mvcc.resident_bytes() > self.floor_bytes + values_bytes {
            self.tidy().map_err(judged)?;
            check_memory(self.floor_bytes + values_bytes, self.memory_bytes)?;
        }
        Ok(())
    }

    /// Does a keeper's work: removes compacted revisions from memory and disk, and moves all values to the disk.
    fn tidy(&mut self) -> Result<(), Fatal> {
        let Self { state: State { mvcc, .. }, catalog, scratch, .. } = self;
        loop {
            give_way();
            let sweep = mvcc.sweep(i64::MAX, SLICE_KEYS_MAX);
            catalog.remove(&sweep.removed);
            if sweep.done {
                break;
            }
        }
        flush_all(mvcc, None, catalog, scratch)?;
        evict_all(mvcc, 0, catalog, scratch)?;
        self.floor_bytes = mvcc.resident_bytes();
        while catalog.begin_merge(&BTreeSet::new(), |_| true) {
            catalog.step_merge(scratch)?;
        }
        if catalog.wants_checkpoint() {
            catalog.checkpoint(scratch, StateMeta::default(), Tally::default())?.remove_others(scratch)?;
        }
        Ok(())
    }

    /// Ends the replay; returns the state beside keys and values, and the records.
    pub(super) fn finish(mut self) -> Result<(StateMeta, Records)> {
        self.tidy()?;
        let checkpoint = self.catalog.checkpoint(&self.scratch, StateMeta::default(), self.state.mvcc.tally())?;
        Ok((self.state.to_meta(), Records { checkpoint, scratch: self.scratch }))
    }
}

/// The records of a finished replay.
pub(super) struct Records {
    checkpoint: Checkpoint,
    scratch: Scratch,
}

impl Records {
    /// Reads all records that are not compacted, in revision order. They must have the tally of the index.
    pub(super) fn iter(&self) -> impl Iterator<Item = Result<Record>> {
        let (mut scan, mut tally, mut slice) = (Scan::default(), Tally::default(), Vec::<Record>::new().into_iter());
        let mut next = move || -> Result<Option<Record>> {
            if slice.as_slice().is_empty() {
                slice = scan.next_slice(&self.checkpoint.generations, &self.scratch)?.unwrap_or_default().into_iter();
            }
            let record = slice.next().inspect(|record| tally.add(record.summary()));
            ensure!(record.is_some() || tally == self.checkpoint.tally, "the scratch files lack records of the index");
            Ok(record)
        };
        std::iter::from_fn(move || next().transpose())
    }
}

fn check_memory(needed: u64, allowed: u64) -> Result<()> {
    ensure!(needed <= allowed, NoRoom(format!("the key index needs more than {} MiB of memory", allowed >> 20)));
    Ok(())
}

/// Says whether the core's error is one of the backup.
fn judged(error: Fatal) -> anyhow::Error {
    match error {
        Fatal::Io { .. } => NoRoom(error.to_string()).into(),
        error => Damage(error.to_string()).into(),
    }
}
