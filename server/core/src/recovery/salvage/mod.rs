//! Recovers a stopped member's state when neither its database nor its snapshots and WAL suffice alone.
//!
//! A record may be stored in three places: in the database, in a chunk of a snapshot, and as a request in the WAL.
//! Damage rarely hits all of them. The database also stores each record's key and checksum, its *head*, separately. So
//! a copy can be verified wherever it is found, even in a damaged file.
//!
//! A salvage starts from a *base*: a checkpoint or a manifest that is intact, though the files that it lists may not
//! be. It looks for a copy of each record of the base, and writes these as a new snapshot. The tally that was recorded
//! with the base proves that the result is whole.
//!
//! - [`Salvage::complete`] makes a snapshot from which the WAL continues without a gap, so that nothing is lost.
//! - [`Salvage::partial`] is the fallback if that is impossible. It saves what it can, and lists what is missing.
//! - [`Evidence`] checks a WAL against the other files. Every start uses it, even if nothing is damaged.
//!
//! Invariant: the member's own files are only read. All writes go to the [`Scratch`].

// In reading order.
mod inputs;
mod wire_search;
mod log;
mod lineage;
mod witness;
mod wal_evidence;
mod intact_copies;
mod base_state;
mod inferred;
mod loss;
mod anchor;
mod draft;
mod partial;

pub use inputs::{Damaged, Remains, Scratch};
pub use loss::Loss;
pub use partial::Partial;
pub use wal_evidence::{Evidence, Reading};

use crate::apply::state::State;
use crate::disk::Disk;
use crate::flush::flush_all;
use crate::outcome::Fatal;
use crate::recovery::replay::replay;
use crate::recovery::restore;
use crate::snapshot;
use crate::snapshot::build::{Builder, build};
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::checkpoint::Checkpoint;
use crate::store::entry::Entry;
use crate::types::{Index, MemberId, Revision};
use crate::wal::{Recovered, inspect};
use base_state::{Base, Files};
use intact_copies::{Copies, Origin, Source, carve_chunk, carve_generation};
use log::{BitFlips, Log};
use mechi_proto::mechipb::StateMeta;

/// One salvage of one member.
pub struct Salvage<'a, D, R, O, S> {
    member: Damaged<'a, D>,
    database: &'a R,
    evidence: &'a Evidence,
    scratch: Scratch<'a, O, S>,
    /// Oldest first.
    bases: Vec<Base>,
    /// Whether the database's checkpoint belongs to another cluster. If so, the database's records are ignored.
    is_database_foreign: bool,
    /// `None` until [`Salvage::search_files`] has run, which reads all of the member's data.
    findings: Option<Findings<'a, D>>,
}

/// What a search of the member's files has found.
struct Findings<'a, D> {
    copies: Copies,
    log: Log<'a, D>,
}

/// A WAL that continues from a given state without a gap, and has passed [`Evidence::check_wal`].
struct Continuation {
    wal: Recovered,
    /// The newest revision in the member's other files. The state or a replay of the WAL must reach it.
    wanted_revision: i64,
}

impl<'a, D: Disk, R: Remains, O: Disk, S: Store> Salvage<'a, D, R, O, S> {
    /// Reads the manifests and the checkpoint.
    pub fn new(member: Damaged<'a, D>, database: &'a R, evidence: &'a Evidence, scratch: Scratch<'a, O, S>) -> Self {
        let (manifests, _) = snapshot::list(member.disk, member.snapshots).unwrap_or_default();
        let checkpoint = database.checkpoint().and_then(Checkpoint::from_bytes);
        let is_database_foreign =
            checkpoint.as_ref().is_some_and(|checkpoint| is_foreign(&checkpoint.meta, member.cluster_id, &manifests));

        let mut bases: Vec<Base> = manifests.into_iter().map(Base::from).collect();
        if !is_database_foreign && let Some(Checkpoint { meta, tally, generations, .. }) = checkpoint {
            bases.push(Base { meta, tally, author: member.member_id, files: Files::Generations(generations) });
        }
        bases.sort_by_key(|base| base.meta.applied_index);

        Self { member, database, evidence, scratch, bases, is_database_foreign, findings: None }
    }

    /// Writes a snapshot of the newest checkpoint or manifest whose records all have an intact copy.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot cannot be written to the scratch disk.
    pub fn newest(&mut self) -> Result<Option<Manifest>, Fatal> {
        self.search_files();

        for base in self.bases.iter().rev() {
            if let Some(revisions) = base.whole_revisions(&self.findings().copies) {
                return self.write_snapshot(base.meta.clone(), base.author, &revisions).map(Some);
            }
        }
        Ok(None)
    }

    /// Tries to recover without any loss, by writing a snapshot from which the WAL continues without a gap. Returns
    /// `None` if the intact copies do not suffice for that.
    ///
    /// # Errors
    ///
    /// Any error of the scratch disk or the scratch store.
    pub fn complete(&mut self) -> Result<Option<Manifest>, Fatal> {
        if self.is_wal_foreign() {
            return Ok(None);
        }
        // The search reads all data, so it is begun only if the WAL continues at least the newest base.
        if self.bases.last().is_none_or(|newest| self.continuation(&newest.meta).is_none()) {
            return Ok(None);
        }

        // The WAL may be damaged after the newest whole base. Replaying it up to the damage recreates more records,
        // which may be the ones that a newer base is missing.
        let mut snapshot = self.newest()?;
        let is_continued = snapshot.as_ref().is_some_and(|manifest| self.continuation(&manifest.meta).is_some());
        if !is_continued {
            let has_replayed = self.replay_to_first_loss(snapshot.as_ref())?;
            if has_replayed {
                snapshot = self.newest()?;
            }
        }

        match snapshot {
            Some(manifest) if self.is_completed_by_wal(&manifest)? => Ok(Some(manifest)),
            _ => Ok(None),
        }
    }

    /// Replaces the content of the scratch store with `written`, a snapshot that this salvage has made. Without a
    /// snapshot, the result is the empty state.
    ///
    /// # Errors
    ///
    /// Any error of the scratch disk or the scratch store.
    pub fn load(&self, written: Option<&Manifest>) -> Result<(State, Catalog), Fatal> {
        let Scratch { disk, dir, store, .. } = self.scratch;
        store.retain(&[])?;

        let (mut state, catalog) = match written {
            Some(manifest) => restore::rebuild(store, disk, dir, manifest, Sizes::default())?,
            None => (State::empty(), Catalog::new(Sizes::default())),
        };
        state.init_voters(self.member.voters.iter().copied().map(MemberId));
        Ok((state, catalog))
    }

    /// Whether the WAL and the member's other files belong to different clusters.
    fn is_wal_foreign(&self) -> bool {
        if self.evidence.check_intact_entries(&self.member).is_err() {
            return true;
        }

        // The founding comes from the WAL's first entries. The WAL is therefore read as if there were no snapshot,
        // since the reader may drop the entries that a snapshot covers.
        let Damaged { disk, wal: dir, .. } = self.member;
        let memory_bytes = 0;
        let recovered = inspect::recovered(disk, dir, None, memory_bytes);
        recovered.is_ok_and(|wal| self.evidence.check_origin(disk, &wal).is_err())
    }

    /// Reads the WAL as if there were a snapshot of the state `meta`. Returns `None` if a start would refuse it.
    fn continuation(&self, meta: &StateMeta) -> Option<Continuation> {
        let Damaged { disk, wal: dir, .. } = self.member;
        let memory_bytes = 0;
        let wal = inspect::recovered(disk, dir, Some((meta.applied_index, meta.applied_term)), memory_bytes).ok()?;
        let wanted_revision = self.evidence.check_wal(disk, &wal).ok()?;
        Some(Continuation { wal, wanted_revision })
    }

    /// Whether the `written` snapshot, followed by the WAL, reaches the newest revision found in any other file.
    fn is_completed_by_wal(&self, written: &Manifest) -> Result<bool, Fatal> {
        let Some(Continuation { wal, wanted_revision }) = self.continuation(&written.meta) else { return Ok(false) };
        if written.meta.revision >= wanted_revision {
            return Ok(true);
        }

        let Scratch { store, resident_bytes, .. } = self.scratch;
        let (mut state, mut catalog) = self.load(Some(written))?;
        match self.evidence.replay((&mut state, &mut catalog), store, self.member.disk, wal, resident_bytes) {
            Ok(_) => Ok(true),
            Err(Fatal::Corrupt { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Searches the member's files for copies of records, unless that has been done.
    fn search_files(&mut self) {
        if self.findings.is_some() {
            return;
        }
        let Damaged { disk, wal, snapshots, .. } = self.member;
        let log = Log::scan(disk, wal, BitFlips::CountAsDamage);

        // The database comes first, since its heads confirm the records in the other files.
        let mut copies = Copies::default();
        if !self.is_database_foreign {
            copies.add_database(self.database);
        }
        copies.add_chunks(disk, snapshots, Origin::Member);
        copies.add_requests(&log);

        self.findings = Some(Findings { copies, log });
    }

    fn findings(&self) -> &Findings<'a, D> {
        self.findings.as_ref().expect("the files are searched first")
    }

    fn findings_mut(&mut self) -> &mut Findings<'a, D> {
        self.findings.as_mut().expect("the files are searched first")
    }

    /// Applies the committed entries after a `written` snapshot, up to the first lost entry. The resulting state is
    /// added to the bases, and its records to the known copies. Returns whether there was any entry to apply.
    fn replay_to_first_loss(&mut self, written: Option<&Manifest>) -> Result<bool, Fatal> {
        let Scratch { disk, dir, store, resident_bytes } = self.scratch;
        let after = written.map_or(0, Manifest::index);
        let last = self.last_replayable(after);
        if last <= after {
            return Ok(false);
        }

        let (mut state, mut catalog) = self.load(written)?;
        self.findings().log.visit(after, last, |entries| {
            replay(&mut state, store, &mut catalog, entries, last, resident_bytes)?;
            Ok(())
        })?;

        let meta = state.to_meta();
        let checkpoint = flush_all(&mut state.mvcc, Some(meta), &mut catalog, store)?;
        let checkpoint = checkpoint.expect("a flush with a state ends in a checkpoint");
        let manifest = build(disk, dir, self.member.member_id, store, checkpoint, written).map_err(into_fatal)?;

        self.findings_mut().copies.add_chunks(disk, dir, Origin::Salvage);
        self.bases.push(manifest.into());
        self.bases.sort_by_key(|base| base.meta.applied_index);
        Ok(true)
    }

    /// The last committed entry that follows the entry at `after` without a gap.
    fn last_replayable(&self, after: Index) -> Index {
        let log = &self.findings().log;
        let last_intact = log.lost_after(after).first().map_or(log.last, |lost| lost.start() - 1);

        // The WAL's commit index may lag, so also treat every entry that a base has applied as committed.
        let last_applied = self.bases.last().map_or(0, |base| base.meta.applied_index);
        last_intact.min(log.commit.max(last_applied))
    }

    /// Writes a snapshot of `meta` and the records at `revisions`. These must be sorted, and each must have a value.
    fn write_snapshot(&self, meta: StateMeta, author: u64, revisions: &[Revision]) -> Result<Manifest, Fatal> {
        debug_assert!(revisions.is_sorted(), "a snapshot has its records in revision order");
        let mut reader = self.findings().copies.reader();
        let mut builder = Builder::new(self.scratch.disk.clone(), self.scratch.dir, author, meta, None);
        for revision in revisions {
            let entry = reader.read(*revision, |source| self.read_source(source))?;
            builder.add(vec![entry]).map_err(into_fatal)?;
        }

        builder.end().map_err(into_fatal)?;
        builder.finish().map_err(into_fatal)
    }

    fn read_source(&self, source: &Source) -> Vec<Entry> {
        match source {
            Source::Generation(id) => carve_generation(self.database, *id).entries,
            Source::Chunk(Origin::Member, name) => carve_chunk(self.member.disk, self.member.snapshots, name).entries,
            Source::Chunk(Origin::Salvage, name) => carve_chunk(self.scratch.disk, self.scratch.dir, name).entries,
        }
    }
}

/// Whether a database's `checkpoint` belongs to a different cluster than the member or its `manifests`.
fn is_foreign(checkpoint: &StateMeta, cluster_id: u64, manifests: &[Manifest]) -> bool {
    // 0 means unknown, which is no evidence of a difference.
    let differ = |one: u64, other: u64| one != 0 && other != 0 && one != other;
    differ(checkpoint.cluster_id, cluster_id)
        || manifests.iter().any(|manifest| differ(manifest.meta.founding.into(), checkpoint.founding.into()))
}

/// Makes a full disk fatal. A running member would wait for space, but a salvage cannot.
fn into_fatal(error: snapshot::Error) -> Fatal {
    match error {
        snapshot::Error::Full(source) => Fatal::Io { context: "write the salvaged records".into(), source },
        snapshot::Error::Fatal(fatal) => fatal,
    }
}
