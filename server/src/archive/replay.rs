//! A state outside a member, made as a member's recovery makes it: the key index in memory, the values in scratch
//! files.

use super::Damage;
use super::history::Recorder;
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
use mechi_core::types::Index;
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{Batch, Command, StateMeta};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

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

impl Room {
    /// All that the machine has, for a command.
    pub(super) fn unbounded(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), spare_bytes: 0, memory_bytes: u64::MAX }
    }
}

/// A replay has outgrown its [`Room`]; that says nothing about the backup.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoRoom(String);

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// At the last state that has this revision.
    Revision(i64),
    /// After this entry.
    After(Index),
}

/// The state at some point of a backup. After an error it is of no use.
pub(super) struct Replay {
    state: State,
    /// The outcome before the next command, while those since it was taken have changed nothing.
    before: Option<(StateMeta, u64)>,
    /// The outcome, if the state has gone one revision beyond it.
    ended: Option<(StateMeta, u64)>,
    catalog: Catalog,
    scratch: Scratch,
    memory_bytes: u64,
    /// The resident bytes that could not leave memory at the last eviction.
    floor_bytes: u64,
    /// Gets the changes of keys, while their values are in memory.
    pub(super) recorder: Option<Recorder>,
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
        let memory_bytes = room.memory_bytes;
        Ok(Self { state, before: None, ended: None, catalog, scratch, memory_bytes, floor_bytes, recorder: None })
    }

    /// A replay without keys, for [`Replay::skim`].
    pub(super) fn without_keys(room: &Room, manifest: Manifest) -> Result<Self> {
        let StateMeta { revision, compact_revision, content_sum, .. } = State::empty().to_meta();
        let meta = StateMeta { revision, compact_revision, content_sum, ..manifest.meta };
        Self::load(
            room,
            &Manifest { meta, tally: Tally::default(), chunks: Vec::new(), ..manifest },
            std::iter::empty(),
        )
    }

    /// Applies the entries that are new, without their requests about keys.
    pub(super) fn skim(&mut self, entries: &[Entry]) -> Result<()> {
        let applied = self.state.applied_index;
        for entry in entries.iter().filter(|entry| entry.index > applied) {
            let Some(mut batch) = batch(entry)? else {
                self.apply(entry)?;
                continue;
            };
            batch.commands.retain(|it| !is_about_keys(it) && !matches!(it.request, Some(Request::Compaction(_))));
            // A batch must have a command, and must still be counted as applied.
            let request = Some(Request::LeaseCheckpoint(Default::default()));
            batch.commands.push(Command { request, ..Command::default() });
            self.apply(&Entry { data: command::encode(&batch), ..*entry })?;
        }
        Ok(())
    }

    /// Applies the entries that are new. The state must pass through each of `named`, which members had, and `end`.
    ///
    /// Returns the index of the first entry beyond `stop`, if that is one of them; it stops there.
    pub(super) fn advance(
        &mut self,
        entries: &[Entry],
        end: Point,
        named: &BTreeSet<Point>,
        stop: Option<Stop>,
    ) -> Result<Option<Index>> {
        let (applied, mut has_digest) = (self.state.applied_index, true);
        for entry in entries.iter().filter(|entry| entry.index > applied) {
            give_way();
            let (index, batch) =
                (entry.index, if matches!(stop, Some(Stop::Revision(_))) { batch(entry)? } else { None });
            match (stop, batch) {
                (Some(Stop::After(last)), _) if index > last => return Ok(Some(index)),
                // Each command writes at most one revision.
                (Some(Stop::Revision(revision)), Some(batch))
                    if revision < end.revision
                        && self.state.mvcc.revision() + batch.commands.len() as i64 > revision =>
                {
                    has_digest &= batch.commands.len() == 1;
                    if self.apply_until(entry, batch, revision)? {
                        return Ok(Some(index));
                    }
                }
                _ => self.apply(entry)?,
            }
            let here = named.range(Point { index, time_ms: i64::MIN, ..Point::default() }..);
            let mut here = here.take_while(|point| point.index == index && has_digest);
            here.try_for_each(|point| self.compare(point))?;
        }
        if end.index == self.state.applied_index {
            self.compare(&end)?;
        }
        Ok(None)
    }

    fn compare(&self, &Point { revision, digest, .. }: &Point) -> Result<()> {
        let (own_revision, own) = (self.state.mvcc.revision(), self.state.chain_digest);
        ensure!(
            (own_revision, own) == (revision, digest),
            Damage(format!(
                "the cluster had the digest {digest:016x} at revision {revision}, the backup gives {own:016x} at \
                 revision {own_revision}, as when two copies of the cluster have written to it"
            ))
        );
        Ok(())
    }

    /// Applies the commands of a batch until one has written a revision after `revision`; returns whether one has. The
    /// state before that command is kept. The chain digest is wrong afterwards, unless the batch has one command.
    fn apply_until(&mut self, entry: &Entry, mut batch: Batch, revision: i64) -> Result<bool> {
        let (commands, windows) = (std::mem::take(&mut batch.commands), self.state.windows.clone());
        let is_alone = commands.len() == 1;
        for command in commands {
            let is_there = self.state.mvcc.revision() == revision;
            // A reset also compacts, which cannot be taken back.
            if is_there && matches!(&command.request, Some(Request::ClusterReset(reset)) if reset.bump_revision > 0) {
                return Ok(true);
            }
            // Only applying a command shows whether it writes.
            let before = self.before.take();
            let before = before.or_else(|| is_there.then(|| (self.state.to_meta(), self.state.mvcc.live_keys())));
            let is_about_keys = is_about_keys(&command);
            // Each command is applied as if it were the whole entry.
            (self.state.applied_index, self.state.windows) = (entry.index - 1, windows.clone());
            batch.commands = vec![command];
            self.apply(&Entry { data: if is_alone { entry.data.clone() } else { command::encode(&batch) }, ..*entry })?;
            if self.state.mvcc.revision() > revision {
                let (applied_index, applied_term) = (entry.index - 1, entry.term);
                self.ended = before.map(|(meta, keys)| (StateMeta { applied_index, applied_term, ..meta }, keys));
                return Ok(true);
            }
            self.before = before.filter(|_| is_about_keys);
        }
        Ok(false)
    }

    /// The state beside keys and values at the end of the replay, and the number of its keys.
    pub(super) fn outcome(&self) -> (StateMeta, u64) {
        self.ended.clone().unwrap_or_else(|| (self.state.to_meta(), self.state.mvcc.live_keys()))
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        self.before = None;
        // No client waits for an answer, and no member has the id 0.
        let (nobody, mut out) = (AnswerTo { member: 0, boot: 0 }, Outcomes::default());
        let revision = self.state.mvcc.revision();
        apply(&mut self.state, entry, nobody, &Stored(&self.catalog, &self.scratch), &mut out).map_err(judged)?;
        if let Some(recorder) = &mut self.recorder {
            recorder.record(&self.state, revision)?;
        }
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
        let (meta, _) = self.outcome();
        let revision = meta.revision;
        Ok((meta, Records { checkpoint, scratch: self.scratch, revision }))
    }
}

/// The records of a finished replay.
pub(super) struct Records {
    checkpoint: Checkpoint,
    scratch: Scratch,
    /// Records after this one are left out.
    revision: i64,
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
        let is_later = |record: &Result<Record>| record.as_ref().is_ok_and(|it| it.revision.main > self.revision);
        std::iter::from_fn(move || next().transpose()).filter(move |record| !is_later(record))
    }
}

pub(super) fn batch(entry: &Entry) -> Result<Option<Batch>> {
    let is_batch = entry.kind == EntryKind::Normal && !entry.data.is_empty();
    is_batch.then(|| command::decode(&entry.data).map_err(judged)).transpose()
}

fn is_about_keys(command: &Command) -> bool {
    matches!(command.request, Some(Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)))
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
