//! Recovers a stopped member's state when neither its database nor its snapshots and WAL suffice alone.
//!
//! A record may be in the database, in chunks and, as a request, in the WAL. The database also has its checksum, so it
//! can be confirmed wherever it is found, even in a damaged file. [`Salvage::complete`] puts such copies together into
//! a snapshot that the WAL continues. If there is none, [`Salvage::partial`] saves the rest and names what is missing.
//! The member's own files are only read. [`Evidence`] checks any WAL against the other files, also an intact one.

mod evidence;
mod log;
mod copies;
mod base;
mod inferred;
mod partial;

pub use evidence::{Evidence, Reading};
pub use partial::{Loss, Partial};

use crate::apply::state::State;
use crate::disk::{Disk, File};
use crate::flush::flush_all;
use crate::outcome::Fatal;
use crate::recovery::replay;
use crate::restore;
use crate::snapshot::build::{Builder, build};
use crate::snapshot::manifest::Manifest;
use crate::snapshot::{self, Error};
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::checkpoint::Checkpoint;
use crate::types::{Index, MemberId, Revision};
use crate::wal::{Recovered, inspect};
use base::{Base, Files};
use copies::Copies;
use log::Log;
use mechi_proto::mechipb::StateMeta;
use std::io;

/// A database that may be damaged anywhere. What cannot be read is left out.
pub trait Remains {
    /// The bytes of its checkpoint.
    fn checkpoint(&self) -> Option<Vec<u8>>;

    /// Its generations.
    fn generations(&self) -> Vec<u64>;

    /// Opens the engine's file of a generation, in which each block is somewhere.
    fn open(&self, generation: u64) -> io::Result<impl File>;

    /// The blocks of a generation that the engine returns, one after the other.
    fn blocks(&self, generation: u64) -> Vec<u8>;
}

/// The files of the damaged member.
pub struct Damaged<'a, D> {
    /// Its disk.
    pub disk: &'a D,
    /// The WAL's folder there.
    pub wal: &'a str,
    /// The snapshots' folder there.
    pub snapshots: &'a str,
    /// Whether the WAL's file `vouched` has been durable. Early versions had none.
    pub has_had_vouched: bool,
    /// Its id; 0 if that is not known.
    pub member_id: u64,
    /// Its cluster; 0 if that is not known.
    pub cluster_id: u64,
    /// The cluster's initial voters, if they are known.
    pub voters: &'a [u64],
}

/// Where a salvage writes.
pub struct Scratch<'a, O, S> {
    /// The disk for its snapshots.
    pub disk: &'a O,
    /// An empty folder there.
    pub dir: &'a str,
    /// An empty database.
    pub store: &'a S,
    /// Bytes of values that a replay may keep in memory.
    pub resident_bytes: u64,
}

/// One salvage.
pub struct Salvage<'a, D, R, O, S> {
    member: Damaged<'a, D>,
    database: &'a R,
    evidence: &'a Evidence,
    scratch: Scratch<'a, O, S>,
    /// Oldest first.
    bases: Vec<Base>,
    /// Whether the database may be this member's.
    has_database: bool,
    /// Read when they are first needed.
    found: Option<(Copies, Log<'a, D>)>,
}

fn fatal(error: Error) -> Fatal {
    match error {
        Error::Full(source) => Fatal::Io { context: "write the salvaged records".into(), source },
        Error::Fatal(error) => error,
    }
}

impl<'a, D: Disk, R: Remains, O: Disk, S: Store> Salvage<'a, D, R, O, S> {
    /// Reads the manifests and the checkpoint.
    pub fn new(member: Damaged<'a, D>, database: &'a R, evidence: &'a Evidence, scratch: Scratch<'a, O, S>) -> Self {
        let (manifests, _) = snapshot::list(member.disk, member.snapshots).unwrap_or_default();
        let checkpoint = database.checkpoint().and_then(Checkpoint::from_bytes);
        let differ = |one: u64, other: u64| one != 0 && other != 0 && one != other;
        let is_foreign = checkpoint.as_ref().is_some_and(|Checkpoint { meta, .. }| {
            let founded_apart = |manifest: &Manifest| differ(manifest.meta.founding.into(), meta.founding.into());
            differ(meta.cluster_id, member.cluster_id) || manifests.iter().any(founded_apart)
        });

        let mut bases: Vec<Base> = manifests.into_iter().map(Base::from).collect();
        if let Some(Checkpoint { meta, tally, generations, .. }) = checkpoint.filter(|_| !is_foreign) {
            bases.push(Base { meta, tally, author: member.member_id, files: Files::Generations(generations) });
        }
        bases.sort_by_key(|base| base.meta.applied_index);
        Self { member, database, evidence, scratch, bases, has_database: !is_foreign, found: None }
    }

    /// Writes the newest state of a checkpoint or a manifest whose records all have an intact copy, as a snapshot.
    ///
    /// - Errors: those of the scratch disk.
    pub fn newest(&mut self) -> Result<Option<Manifest>, Fatal> {
        self.read_files();
        let (copies, _) = self.found();
        let newest = self.bases.iter().rev().find_map(|base| Some((base, base.complete(copies)?)));
        newest.map(|(base, revisions)| self.write(base.meta.clone(), base.author, &revisions)).transpose()
    }

    /// Writes a snapshot that the WAL continues without a gap, if the copies suffice for one. Nothing is lost then.
    ///
    /// - Errors: those of the scratch disk and store.
    pub fn complete(&mut self) -> Result<Option<Manifest>, Fatal> {
        // After a snapshot, the WAL's first entries are not kept, and only they show which cluster it is of.
        let Damaged { disk, wal, .. } = self.member;
        if inspect::recovered(disk, wal, None, 0).is_ok_and(|wal| self.evidence.check_origin(disk, &wal).is_err()) {
            return Ok(None);
        }
        if self.bases.last().is_none_or(|newest| self.continuation(&newest.meta).is_none()) {
            return Ok(None);
        }

        let mut newest = self.newest()?;
        let is_continued = newest.as_ref().is_some_and(|newest| self.continuation(&newest.meta).is_some());
        if !is_continued && self.replay_to_first_hole(newest.as_ref())? {
            newest = self.newest()?;
        }
        let Some(newest) = newest else { return Ok(None) };
        let Some((wal, revision)) = self.continuation(&newest.meta) else { return Ok(None) };
        if newest.meta.revision >= revision {
            return Ok(Some(newest));
        }

        let Scratch { store, resident_bytes, .. } = self.scratch;
        let (mut state, mut catalog) = self.load(Some(&newest))?;
        match self.evidence.replay((&mut state, &mut catalog), store, disk, wal, resident_bytes) {
            Err(Fatal::Corrupt { .. }) => Ok(None),
            replayed => replayed.map(|_| Some(newest)),
        }
    }

    /// The WAL after a snapshot of this state, if it opens and agrees with the evidence; and the revision that it must
    /// make.
    fn continuation(&self, meta: &StateMeta) -> Option<(Recovered, i64)> {
        let Damaged { disk, wal, .. } = self.member;
        let wal = inspect::recovered(disk, wal, Some((meta.applied_index, meta.applied_term)), 0).ok()?;
        let revision = self.evidence.check_wal(disk, &wal).ok()?;
        Some((wal, revision))
    }

    fn read_files(&mut self) {
        let Damaged { disk, wal, snapshots, .. } = self.member;
        self.found.get_or_insert_with(|| {
            let (mut copies, log) = (Copies::default(), Log::scan(disk, wal, false));
            if self.has_database {
                copies.add_database(self.database);
            }
            copies.add_chunks(disk, snapshots, false);
            copies.add_requests(&log);
            (copies, log)
        });
    }

    fn found(&self) -> (&Copies, &Log<'a, D>) {
        let (copies, log) = self.found.as_ref().expect("the files are read first");
        (copies, log)
    }

    /// Applies the committed entries after a `complete` state, up to the first one that is lost. The result becomes a
    /// further base, and its records further copies. Returns whether there was such an entry.
    fn replay_to_first_hole(&mut self, complete: Option<&Manifest>) -> Result<bool, Fatal> {
        let (Scratch { disk, dir, store, resident_bytes }, (_, log)) = (&self.scratch, self.found());
        let from = complete.map_or(0, Manifest::index);
        let committed = log.commit.max(self.bases.last().map_or(0, |base| base.meta.applied_index));
        let last: Index = log.holes(from).first().map_or(log.last, |hole| hole.start() - 1).min(committed);
        if last <= from {
            return Ok(false);
        }
        let (mut state, mut catalog) = self.load(complete)?;
        log.visit(from, last, |entries| {
            replay(&mut state, *store, &mut catalog, entries, last, *resident_bytes).map(drop)
        })?;
        let meta = state.to_meta();
        let checkpoint = flush_all(&mut state.mvcc, Some(meta), &mut catalog, *store)?.expect("it was asked for");
        let manifest = build(*disk, dir, self.member.member_id, *store, checkpoint, complete).map_err(fatal)?;
        self.found.iter_mut().for_each(|(copies, _)| copies.add_chunks(*disk, dir, true));
        self.bases.push(manifest.into());
        self.bases.sort_by_key(|base| base.meta.applied_index);
        Ok(true)
    }

    /// Puts a snapshot that was written here into the scratch store, in place of all that is there.
    ///
    /// - Errors: those of the scratch disk and store.
    pub fn load(&self, written: Option<&Manifest>) -> Result<(State, Catalog), Fatal> {
        let Scratch { disk, dir, store, .. } = self.scratch;
        store.retain(&[])?;
        let (mut state, catalog) = match written {
            Some(manifest) => restore::rebuild(store, disk, dir, manifest, Sizes::default())?,
            None => (State::empty(), Catalog::new(Sizes::default())),
        };
        state.found(self.member.voters.iter().copied().map(MemberId));
        Ok((state, catalog))
    }

    /// Writes a snapshot of `meta` and the records at `revisions`.
    fn write(&self, meta: StateMeta, author: u64, revisions: &[Revision]) -> Result<Manifest, Fatal> {
        let (member, scratch, (copies, _)) = (&self.member, &self.scratch, self.found());
        let read_chunk = |name: &str, is_written: bool| match is_written {
            true => copies::read_chunk(scratch.disk, scratch.dir, name),
            false => copies::read_chunk(member.disk, member.snapshots, name),
        };
        let mut builder = Builder::new(scratch.disk.clone(), scratch.dir, author, meta, None);
        for entry in copies.read(revisions, self.database, read_chunk) {
            builder.add(vec![entry?]).map_err(fatal)?;
        }
        builder.end().and_then(|()| builder.finish()).map_err(fatal)
    }
}
