//! The first half of a start, which reads all evidence and changes none of the member's files.
//!
//! Opening the WAL replaces segments, opening sled writes to its files, and a replay deletes the generations after the
//! checkpoint. Each of these may be the last copy of acknowledged writes, or the only proof that they are lost. So a
//! start first *rehearses*: it restores the checkpoint without sled, replays the WAL, and compares the result with the
//! [`Evidence`]. Usually that state is then the member's, and nothing is done twice.
//!
//! What a rehearsal has to write, since it exceeds memory or rebuilds the database, goes to an [`Overlay`] and is
//! discarded. If that has no room, the start cannot tell whether the WAL is complete, and refuses.

use super::database::{self, Restored};
use super::folder::{self, STORE_DIR};
use super::identity::Identity;
use super::overlay::Overlay;
use super::salvage::{self, DatabaseFiles, SCRATCH_DIR};
use super::{SNAP_DIR, Settings, WAL_DIR, refusal};
use crate::storage::disk::RealDisk;
use crate::storage::store::SledStore;
use anyhow::Result;
use mechi_core::apply::state::State;
use mechi_core::disk;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::{FoundBase, Tail};
use mechi_core::recovery::restore;
use mechi_core::recovery::salvage::{Evidence, Reading};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::generation::Generation;
use mechi_core::store::usable_checkpoint;
use mechi_core::types::{Index, MemberId};
use mechi_core::wal::Recovered;
use std::io::{self, ErrorKind};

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
            let overlay = Overlay::new(self.disk, None, Vec::new(), self.settings.memory_bytes);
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
                usable_checkpoint::check(meta, &base.recovered, base.snapshot.as_ref().map_or(0, Manifest::index))
                    .is_ok()
                    && !database::is_foreign(self.disk, meta, self.identity.cluster_id, &base.recovered)?
            }
            None => database::is_young(base.snapshot.as_ref(), &base.recovered),
        };
        if !is_usable {
            return Ok(None);
        }

        let sealed = checkpoint.iter().flat_map(|checkpoint| &checkpoint.generations).map(Generation::id).collect();
        let overlay = Overlay::new(self.disk, Some(&store), sealed, self.settings.memory_bytes);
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
                let is_ready = !overlay.has_written() && state.applied_index == tail.hard_state.commit;
                Ok(if is_ready { Rehearsed::Ready(Box::new((state, catalog, tail))) } else { Rehearsed::Passed })
            }
            Err(Fatal::EngineLost(why)) if overlay.lacks_room() => {
                let error = io::Error::new(ErrorKind::StorageFull, why);
                Err(Refused::Other(disk::fatal("compare the WAL with the database")(error)))
            }
            Err(Fatal::EngineLost(_)) if overlay.has_database() => Ok(Rehearsed::Unusable),
            Err(Fatal::EngineLost(why)) => {
                Err(Refused::Other(disk::fatal("rehearse the start")(io::Error::other(why))))
            }
            Err(error @ Fatal::Corrupt { .. }) => Err(Refused::Replay(error)),
            Err(error) => Err(Refused::Other(error)),
        }
    }
}
