//! The state of a cluster outside a member, built from a full copy and the entries after it.
//!
//! A replay uses the core's own recovery and apply, so it reaches the state that the members had, and their digests
//! prove that. As in a member, the key index is in memory. The values go to scratch files, so that a replay stays
//! within its [`Budget`].
//!
//! A restore may end at a revision, but one entry holds a batch of commands, and only applying a command shows whether
//! it writes. So near that revision the replay applies one command at a time, and remembers its [`Outcome`] before
//! each. When a command writes the next revision, the remembered outcome is the result, and the records of that
//! revision are left out.

use super::Damage;
use super::history::Recorder;
use super::layout::Point;
use super::limits::REPLAY_VALUES_BYTES_MAX;
use super::scratch_store::Scratch;
use anyhow::{Result, ensure};
use mechi_bulk::give_way;
use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::command;
use mechi_core::flush::{evict_all, flush_all};
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::{self, Filling};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::{Checkpoint, Scan};
use mechi_core::store::entry::Entry as Record;
use mechi_core::store::reader::Stored;
use mechi_core::store::tally::Tally;
use mechi_core::types::Index;
use mechi_core::types::entry::{Entry, EntryKind};
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{Batch, Command, StateMeta};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The memory that a record takes beside its key while the index is built.
const INDEX_BYTES_PER_RECORD: u64 = 200;

/// The number of records to compress between two calls of [`give_way`].
const APPEND_RECORDS: usize = 64;

/// What a replay may use.
#[derive(Clone)]
pub(super) struct Budget {
    /// The folder of its scratch files.
    pub(super) folder: PathBuf,
    /// Bytes that it leaves free there, beyond the disk's reserve.
    pub(super) spare_bytes: u64,
    /// Bytes of its state in memory.
    pub(super) memory_bytes: u64,
}

impl Budget {
    /// A budget without limits, for `mechi backup`.
    pub(super) fn unbounded(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), spare_bytes: 0, memory_bytes: u64::MAX }
    }
}

/// A replay has outgrown its [`Budget`]; that says nothing about the backup.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct OverBudget(String);

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// At the last state that has this revision.
    Revision(i64),
    /// After this entry.
    After(Index),
}

/// The result of a replay, without the keys and values themselves.
#[derive(Clone)]
pub(super) struct Outcome {
    /// All of the state except keys and values.
    pub(super) meta: StateMeta,
    /// The number of keys.
    pub(super) keys: u64,
}

/// The state at some point of a backup. After an error it is of no use.
pub(super) struct Replay {
    state: State,
    catalog: Catalog,
    scratch: Scratch,

    /// The outcome at the wanted revision. It is reused while the commands since then have changed nothing.
    saved_outcome: Option<Outcome>,
    /// The outcome at the wanted revision. It is set once `state` has gone one revision too far.
    final_outcome: Option<Outcome>,

    /// The bytes of memory that the budget allows.
    memory_bytes: u64,
    /// The resident bytes that could not leave memory at the last eviction.
    unevictable_bytes: u64,
    /// Receives the changes of keys after each entry, before their values are evicted.
    pub(super) recorder: Option<Recorder>,
}

impl Replay {
    /// Restores a snapshot. Its records must have the tally and the content sum that the member's index had.
    ///
    /// # Errors
    ///
    /// An [`OverBudget`], a [`Damage`], or the error of a chunk.
    pub(super) fn load(
        budget: &Budget,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Result<Vec<Record>>>,
    ) -> Result<Self> {
        let scratch = Scratch::new(budget.folder.clone(), budget.spare_bytes);
        let sizes = Sizes::default();
        let mut filling = Filling::new(sizes);

        // Copy the records to the scratch files, unless their index would not fit into memory.
        let mut index_bytes = manifest.tally.records.saturating_mul(INDEX_BYTES_PER_RECORD);
        for records in chunks {
            let records = records?;
            index_bytes += records.iter().map(|record| record.record.key().len() as u64).sum::<u64>();
            check_memory(index_bytes, budget.memory_bytes)?;

            for slice in records.chunks(APPEND_RECORDS) {
                give_way();
                filling.add(&scratch, slice).map_err(classify)?;
            }
        }

        // Commit them as a checkpoint, and recover from that as a member does.
        filling.commit(&scratch, manifest.meta.clone(), Some(manifest.tally)).map_err(classify)?;
        let (state, catalog) = restore::reload(&scratch, sizes).map_err(classify)?;

        Ok(Self {
            unevictable_bytes: state.mvcc.resident_bytes(),
            state,
            catalog,
            scratch,
            saved_outcome: None,
            final_outcome: None,
            memory_bytes: budget.memory_bytes,
            recorder: None,
        })
    }

    /// Restores a snapshot without its keys, for [`Replay::apply_without_keys`].
    pub(super) fn without_keys(budget: &Budget, manifest: Manifest) -> Result<Self> {
        let StateMeta { revision, compact_revision, content_sum, .. } = State::empty().to_meta();
        let meta = StateMeta { revision, compact_revision, content_sum, ..manifest.meta };
        let manifest = Manifest { meta, tally: Tally::default(), chunks: Vec::new(), ..manifest };

        Self::load(budget, &manifest, std::iter::empty())
    }

    /// Applies the entries that are not yet applied, skipping puts, deletes, transactions and compactions.
    pub(super) fn apply_without_keys(&mut self, entries: &[Entry]) -> Result<()> {
        let applied = self.state.applied_index;
        for entry in entries.iter().filter(|entry| entry.index > applied) {
            let Some(mut batch) = decode_batch(entry)? else {
                self.apply(entry)?;
                continue;
            };

            let is_compaction = |command: &Command| matches!(command.request, Some(Request::Compaction(_)));
            batch.commands.retain(|command| !is_about_keys(command) && !is_compaction(command));

            // The batch must still count as applied, and must not be empty. So it gets a command without an effect.
            let no_op = Request::LeaseCheckpoint(Default::default());
            batch.commands.push(Command { request: Some(no_op), ..Command::default() });
            self.apply(&Entry { data: command::encode(&batch), ..*entry })?;
        }
        Ok(())
    }

    /// Applies the entries that are not applied yet. Checks the state against each of `waypoints` on the way, and
    /// against `end` after the last entry.
    ///
    /// If one of the entries goes beyond `stop`, the replay stops there, and returns the index of that entry.
    ///
    /// # Errors
    ///
    /// An [`OverBudget`], or a [`Damage`] if an entry cannot be applied or a digest differs.
    pub(super) fn advance(
        &mut self,
        entries: &[Entry],
        end: Point,
        waypoints: &BTreeSet<Point>,
        stop: Option<Stop>,
    ) -> Result<Option<Index>> {
        let applied = self.state.applied_index;
        // Splitting a batch into single commands changes the chain digest, so later waypoints cannot be checked.
        let mut is_digest_valid = true;

        for entry in entries.iter().filter(|entry| entry.index > applied) {
            give_way();
            match stop {
                Some(Stop::After(last)) if entry.index > last => return Ok(Some(entry.index)),
                Some(Stop::Revision(revision)) => match decode_batch(entry)? {
                    Some(batch) if revision < end.revision && self.may_write_beyond(&batch, revision) => {
                        is_digest_valid &= batch.commands.len() == 1;
                        if self.apply_until(entry, batch, revision)? {
                            return Ok(Some(entry.index));
                        }
                    }
                    _ => self.apply(entry)?,
                },
                _ => self.apply(entry)?,
            }

            if is_digest_valid {
                self.check_waypoints(waypoints, entry.index)?;
            }
        }

        if end.index == self.state.applied_index {
            self.check_state(&end)?;
        }
        Ok(None)
    }

    /// Whether a batch may write a revision after `revision`. Each command writes at most one.
    fn may_write_beyond(&self, batch: &Batch, revision: i64) -> bool {
        self.state.mvcc.revision() + batch.commands.len() as i64 > revision
    }

    /// Compares the state with the waypoints at `index`.
    fn check_waypoints(&self, waypoints: &BTreeSet<Point>, index: Index) -> Result<()> {
        let lowest = Point { index, time_ms: i64::MIN, ..Point::default() };
        for point in waypoints.range(lowest..).take_while(|point| point.index == index) {
            self.check_state(point)?;
        }
        Ok(())
    }

    /// Fails with a [`Damage`] unless the state has the revision and the digest of a point.
    fn check_state(&self, &Point { revision, digest, .. }: &Point) -> Result<()> {
        let own_revision = self.state.mvcc.revision();
        let own_digest = self.state.chain_digest;
        ensure!(
            own_revision == revision && own_digest == digest,
            Damage(format!(
                "the cluster had the digest {digest:016x} at revision {revision}, the backup gives {own_digest:016x} \
                 at revision {own_revision}, as when two copies of the cluster have written to it"
            ))
        );
        Ok(())
    }

    /// Applies the commands of a batch one by one, until one goes beyond `revision`. Returns whether one does.
    ///
    /// The chain digest is wrong afterwards, unless the batch has only one command.
    fn apply_until(&mut self, entry: &Entry, mut batch: Batch, revision: i64) -> Result<bool> {
        let commands = std::mem::take(&mut batch.commands);
        let has_one_command = commands.len() == 1;
        let windows = self.state.windows.clone();

        for command in commands {
            // A command that bumps the revision also compacts, which cannot be undone. So stop before applying it.
            let is_at_revision = self.state.mvcc.revision() == revision;
            if is_at_revision && bumps_revision(&self.state, &command) {
                return Ok(true);
            }

            let mut outcome_before = self.saved_outcome.take();
            if is_at_revision && outcome_before.is_none() {
                outcome_before = Some(self.current_outcome());
            }
            let is_about_keys = is_about_keys(&command);

            // Each command is applied as if it were the whole entry. Apply must not take it for a duplicate, so the
            // state first forgets that it has seen the entry and the batch.
            self.state.applied_index = entry.index - 1;
            self.state.windows = windows.clone();
            batch.commands = vec![command];
            let data = if has_one_command { entry.data.clone() } else { command::encode(&batch) };
            self.apply(&Entry { data, ..*entry })?;

            if self.state.mvcc.revision() > revision {
                if let Some(outcome) = &mut outcome_before {
                    outcome.meta.applied_index = entry.index - 1;
                    outcome.meta.applied_term = entry.term;
                }
                self.final_outcome = outcome_before;
                return Ok(true);
            }

            // A request about keys that wrote no revision changed nothing, so the saved outcome is still valid.
            if is_about_keys {
                self.saved_outcome = outcome_before;
            }
        }
        Ok(false)
    }

    /// The outcome at the end of the replay.
    pub(super) fn outcome(&self) -> Outcome {
        self.final_outcome.clone().unwrap_or_else(|| self.current_outcome())
    }

    fn current_outcome(&self) -> Outcome {
        Outcome { meta: self.state.to_meta(), keys: self.state.mvcc.live_keys() }
    }

    /// Applies one entry, and frees memory if that is due.
    fn apply(&mut self, entry: &Entry) -> Result<()> {
        self.saved_outcome = None;
        let revision_before = self.state.mvcc.revision();

        // No client waits for an answer, and no member has the id 0.
        let no_member = AnswerTo { member: 0, boot: 0 };
        let mut effects = Outcomes::default();
        let stored = Stored(&self.catalog, &self.scratch);
        apply(&mut self.state, entry, no_member, &stored, &mut effects).map_err(classify)?;

        if let Some(recorder) = &mut self.recorder {
            recorder.record(&self.state, revision_before)?;
        }

        let values_bytes_max = REPLAY_VALUES_BYTES_MAX.min(self.memory_bytes / 4);
        if effects.compaction.is_some() || self.state.mvcc.resident_bytes() > self.unevictable_bytes + values_bytes_max
        {
            self.free_memory().map_err(classify)?;
            check_memory(self.unevictable_bytes + values_bytes_max, self.memory_bytes)?;
        }
        Ok(())
    }

    /// Does a keeper's work: removes compacted revisions from memory and disk, and moves all values to the disk.
    fn free_memory(&mut self) -> Result<(), Fatal> {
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
        self.unevictable_bytes = mvcc.resident_bytes();

        while catalog.begin_merge(&BTreeSet::new(), |_| true) {
            catalog.step_merge(scratch)?;
        }
        if catalog.wants_checkpoint() {
            catalog.checkpoint(scratch, StateMeta::default(), Tally::default())?.remove_others(scratch)?;
        }
        Ok(())
    }

    /// Ends the replay, and returns the state's metadata and its records.
    pub(super) fn finish(mut self) -> Result<(StateMeta, Records)> {
        self.free_memory()?;
        let checkpoint = self.catalog.checkpoint(&self.scratch, StateMeta::default(), self.state.mvcc.tally())?;

        let meta = self.outcome().meta;
        let revision = meta.revision;
        Ok((meta, Records { checkpoint, scratch: self.scratch, revision }))
    }
}

/// The records of a finished replay.
pub(super) struct Records {
    checkpoint: Checkpoint,
    scratch: Scratch,
    /// Records after this revision are left out.
    revision: i64,
}

impl Records {
    /// Reads all records that are not compacted, in revision order. Fails at the end if their tally differs from that
    /// of the key index.
    pub(super) fn iter(&self) -> impl Iterator<Item = Result<Record>> {
        let mut scan = Scan::default();
        let mut slice = Vec::<Record>::new().into_iter();
        let mut tally = Tally::default();

        let mut next = move || -> Result<Option<Record>> {
            if slice.as_slice().is_empty() {
                slice = scan.next_slice(&self.checkpoint.generations, &self.scratch)?.unwrap_or_default().into_iter();
            }

            let Some(record) = slice.next() else {
                ensure!(tally == self.checkpoint.tally, "the scratch files lack records of the index");
                return Ok(None);
            };
            tally.add(record.summary());
            Ok(Some(record))
        };

        std::iter::from_fn(move || next().transpose()).filter(move |read| match read {
            Ok(record) => record.revision.main <= self.revision,
            Err(_) => true,
        })
    }
}

/// Decodes the batch of commands in an entry; `None` for an empty entry or a change of the configuration.
pub(super) fn decode_batch(entry: &Entry) -> Result<Option<Batch>> {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return Ok(None);
    }
    command::decode(&entry.data).map(Some).map_err(classify)
}

fn bumps_revision(state: &State, command: &Command) -> bool {
    match &command.request {
        Some(Request::ClusterReset(reset)) => reset.bump_revision > 0,
        Some(Request::MemberPublish(_)) => state.bumps_at_founding,
        _ => false,
    }
}

fn is_about_keys(command: &Command) -> bool {
    matches!(command.request, Some(Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)))
}

fn check_memory(needed: u64, allowed: u64) -> Result<()> {
    ensure!(needed <= allowed, OverBudget(format!("the key index needs more than {} MiB of memory", allowed >> 20)));
    Ok(())
}

/// Classifies an error of the core. An I/O error comes from the scratch files and says nothing about the backup, so it
/// becomes [`OverBudget`]. Any other error is [`Damage`].
fn classify(error: Fatal) -> anyhow::Error {
    match error {
        Fatal::Io { .. } => OverBudget(error.to_string()).into(),
        error => Damage(error.to_string()).into(),
    }
}
