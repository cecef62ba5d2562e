//! The first half of a start, which reads all evidence and changes none of the member's files.
//!
//! Opening the WAL replaces segments, opening sled writes to its files, and a replay deletes the generations after the
//! checkpoint. Each of these may be the last copy of acknowledged writes, or the only proof that they are lost. So a
//! start first *rehearses*: it restores the checkpoint without sled, replays the WAL, and compares the result with the
//! [`Evidence`]. Usually that state is then the member's, and nothing is done twice.
//!
//! What a rehearsal has to write, since it exceeds memory or rebuilds the database, goes to a scratch folder and is
//! discarded.

use super::database::{self, Restored};
use super::folder::{self, STORE_DIR};
use super::identity::Identity;
use super::salvage::{self, DatabaseFiles, SCRATCH_DIR};
use super::{SNAP_DIR, Settings, WAL_DIR, refusal};
use crate::limits::REHEARSAL_SPARE_BYTES;
use crate::storage::disk::RealDisk;
use crate::storage::space::disk_bytes;
use crate::storage::store::SledStore;
use anyhow::Result;
use mechi_core::apply::state::State;
use mechi_core::disk::{self, join};
use mechi_core::outcome::Fatal;
use mechi_core::recovery::{FoundBase, Tail};
use mechi_core::restore;
use mechi_core::salvage::{Evidence, Reading};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::entry::Entry;
use mechi_core::store::generation::Generation;
use mechi_core::store::{Store, usable};
use mechi_core::types::{Index, MemberId, Revision};
use mechi_core::wal::Recovered;
use std::cell::Cell;
use std::ops::{Range, RangeInclusive};

/// A data directory that may be opened.
pub(super) struct Examined {
    /// The snapshot and the WAL.
    pub(super) base: FoundBase,
    /// The result of the rehearsal, if it can serve. It has taken the entries of `base` then.
    pub(super) replayed: Option<(Restored, Tail)>,
}

/// Reads the files of the member with this `identity`, and checks them against each other.
///
/// - Errors: the refusal of the start, with its next step.
pub(super) fn examine(disk: &RealDisk, settings: &Settings, identity: &Identity) -> Result<Examined> {
    let databases = DatabaseFiles::all(disk.root(), &disk.resolve(SCRATCH_DIR));
    let examine_with = |reading| {
        let evidence = Evidence::read(&salvage::member_files(disk, identity), &databases, reading)?;
        Examination { disk, settings, identity, evidence }.run()
    };

    let examined = match examine_with(Reading::Quick) {
        Err(Refused::Replay(_)) => examine_with(Reading::Confirmed),
        examined => examined,
    };
    salvage::remove_scratch(disk);
    examined.map_err(|refused| match refused {
        Refused::Base(error) => refusal::of_base(disk, error, identity.member_id),
        Refused::Other(error) | Refused::Replay(error) => refusal::advise(error.into(), identity.member_id),
    })
}

/// The step that has failed.
enum Refused {
    /// Reading the snapshots and the WAL.
    Base(Fatal),
    /// Comparing the replay with the evidence.
    Replay(Fatal),
    Other(Fatal),
}

impl From<Fatal> for Refused {
    fn from(error: Fatal) -> Self {
        Self::Other(error)
    }
}

struct Examination<'a> {
    disk: &'a RealDisk,
    settings: &'a Settings,
    identity: &'a Identity,
    evidence: Evidence,
}

/// The end of a rehearsal that has found no loss.
enum Rehearsed {
    /// Its state is at the commit index, and needs nothing in the scratch folder.
    Ready(Box<(State, Catalog, Tail)>),
    /// The start must replay again.
    Passed,
    /// The database has failed a check.
    Unusable,
}

impl Examination<'_> {
    fn run(&self) -> Result<Examined, Refused> {
        if let Some(examined) = self.with_database()? {
            return Ok(examined);
        }

        // The database may be rebuilt, so all chunks are verified.
        let mut base = self.find_base(0)?;
        let revision = self.evidence.check_wal(self.disk, &base.recovered)?;
        if revision > base.snapshot.as_ref().map_or(1, |manifest| manifest.meta.revision) {
            let wal = base.recovered.take_entries();
            let overlay = Overlay::new(self.disk, None, Vec::new());
            self.rehearse(&overlay, self.rebuild(&overlay, base.snapshot.as_ref()), wal)?;
            drop(base);
            base = self.find_base(0)?;
        }
        Ok(Examined { base, replayed: None })
    }

    /// Rehearses from the checkpoint, or from nothing for a young member; `None` if that is not possible.
    fn with_database(&self) -> Result<Option<Examined>, Refused> {
        let store = SledStore::new(self.disk.clone(), STORE_DIR, SNAP_DIR);
        store.set_may_write(false);
        let own = self.disk.resolve(STORE_DIR);
        let is_only = folder::stores(&self.disk.resolve("member")).is_ok_and(|all| all.iter().all(|path| *path == own));
        let (Ok(checkpoint), true) = (Checkpoint::load(&store), is_only) else { return Ok(None) };

        let index = checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.meta.applied_index);
        let mut base = self.find_base(index)?;
        self.evidence.check_wal(self.disk, &base.recovered)?;
        let is_usable = match &checkpoint {
            Some(Checkpoint { meta, .. }) => {
                usable::check(meta, &base.recovered, base.snapshot.as_ref().map_or(0, Manifest::index)).is_ok()
                    && !database::is_foreign(self.disk, meta, self.identity.cluster_id, &base.recovered)?
            }
            None => database::is_young(base.snapshot.as_ref(), &base.recovered),
        };
        if !is_usable {
            return Ok(None);
        }

        let sealed = checkpoint.iter().flat_map(|checkpoint| &checkpoint.generations).map(Generation::id).collect();
        let overlay = Overlay::new(self.disk, Some(&store), sealed);
        let restored = match checkpoint {
            Some(checkpoint) => restore::restore(&overlay, checkpoint, Sizes::default()),
            None => self.rebuild(&overlay, None),
        };
        let rehearsed = self.rehearse(&overlay, restored, base.recovered.take_entries())?;
        drop(overlay);

        Ok(match rehearsed {
            Rehearsed::Ready(ready) => {
                let (state, catalog, tail) = *ready;
                Some(Examined { base, replayed: Some((Restored { state, store, catalog, rebuilt: None }, tail)) })
            }
            Rehearsed::Passed => {
                drop(base);
                Some(Examined { base: self.find_base(index)?, replayed: None })
            }
            Rehearsed::Unusable => None,
        })
    }

    fn find_base(&self, checkpoint: Index) -> Result<FoundBase, Refused> {
        FoundBase::find(self.disk, WAL_DIR, SNAP_DIR, self.settings.wal, checkpoint).map_err(Refused::Base)
    }

    fn rebuild(&self, overlay: &Overlay<'_>, snapshot: Option<&Manifest>) -> Result<(State, Catalog), Fatal> {
        match snapshot {
            Some(manifest) => restore::rebuild(overlay, self.disk, SNAP_DIR, manifest, Sizes::default()),
            None => Ok((State::empty(), Catalog::new(Sizes::default()))),
        }
    }

    /// Replays the `wal` on the state that was `restored` into `overlay`.
    fn rehearse(
        &self,
        overlay: &Overlay<'_>,
        restored: Result<(State, Catalog), Fatal>,
        wal: Recovered,
    ) -> Result<Rehearsed, Refused> {
        let replayed = restored.and_then(|(mut state, mut catalog)| {
            state.found(self.identity.voters.iter().copied().map(MemberId));
            let resident_bytes = self.settings.resident_bytes;
            let tail = self.evidence.replay((&mut state, &mut catalog), overlay, self.disk, wal, resident_bytes)?;
            Ok((state, catalog, tail))
        });

        match replayed {
            Ok((state, catalog, tail)) => {
                let is_ready = !overlay.has_written.get() && state.applied_index == tail.hard_state.commit;
                Ok(if is_ready { Rehearsed::Ready(Box::new((state, catalog, tail))) } else { Rehearsed::Passed })
            }
            // Only the generations that the start deletes can make room, and a member must start after every crash.
            Err(_) if overlay.lacks_room.get() => {
                tracing::warn!("the disk is too full to compare the WAL with the newest records of the database");
                Ok(Rehearsed::Passed)
            }
            Err(Fatal::EngineLost(_)) if overlay.database.is_some() => Ok(Rehearsed::Unusable),
            Err(Fatal::EngineLost(why)) => {
                Err(Refused::Other(disk::fatal("rehearse the start")(std::io::Error::other(why))))
            }
            Err(error @ Fatal::Corrupt { .. }) => Err(Refused::Replay(error)),
            Err(error) => Err(Refused::Other(error)),
        }
    }
}

/// A store that reads the sealed generations of the member's database, and writes to the scratch folder.
struct Overlay<'a> {
    disk: &'a RealDisk,
    database: Option<&'a SledStore>,
    sealed: Vec<u64>,
    scratch: SledStore,
    has_written: Cell<bool>,
    /// Whether a write was refused, since sled does not survive a full disk.
    lacks_room: Cell<bool>,
}

impl<'a> Overlay<'a> {
    fn new(disk: &'a RealDisk, database: Option<&'a SledStore>, sealed: Vec<u64>) -> Self {
        let scratch = SledStore::new(disk.clone().with_syncs(false), &join(SCRATCH_DIR, "store"), SNAP_DIR);
        Self { disk, database, sealed, scratch, has_written: Cell::new(false), lacks_room: Cell::new(false) }
    }

    /// The store that has this generation.
    fn store_of(&self, id: u64) -> &SledStore {
        self.database.filter(|_| self.sealed.contains(&id)).unwrap_or(&self.scratch)
    }

    /// Prepares a write of so many `bytes` to the scratch folder.
    fn make_room(&self, bytes: usize) -> Result<(), Fatal> {
        let (_, free) = disk_bytes(self.disk.root()).map_err(disk::fatal("query the disk's free space"))?;
        if free < REHEARSAL_SPARE_BYTES + 2 * bytes as u64 {
            self.lacks_room.set(true);
            return Err(Fatal::EngineLost("the disk is full".into()));
        }
        if !self.has_written.replace(true) {
            disk::ensure_dir(self.disk, SCRATCH_DIR).map_err(disk::fatal(format!("create {SCRATCH_DIR}")))?;
        }
        Ok(())
    }
}

impl Store for Overlay<'_> {
    fn append(&self, id: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        self.make_room(blocks.iter().map(Vec::len).sum())?;
        self.scratch.append(id, first, blocks)
    }

    fn read(&self, id: u64, blocks: Range<u32>) -> Result<Option<Vec<u8>>, Fatal> {
        self.store_of(id).read(id, blocks)
    }

    fn seal(&self, id: u64) -> Result<(), Fatal> {
        self.scratch.seal(id)
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.scratch.retain(kept)
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        self.scratch.checkpoint()
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.make_room(bytes.len())?;
        self.scratch.set_checkpoint(bytes)
    }

    fn salvage(&self, id: u64, revisions: RangeInclusive<Revision>) -> Vec<Entry> {
        self.store_of(id).salvage(id, revisions)
    }
}

impl Drop for Overlay<'_> {
    fn drop(&mut self) {
        // Its files are removed anyway.
        let _ = self.scratch.close();
        salvage::remove_scratch(self.disk);
    }
}
