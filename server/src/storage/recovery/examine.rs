//! The first half of a start, which checks that the WAL is complete without changing any of the member's files.
//!
//! Opening the WAL replaces segments, and a replay deletes the generations after the checkpoint. Any of these files may
//! hold the last copy of acknowledged writes, or the only proof that the WAL has lost them. So a start first
//! *rehearses*: it restores the checkpoint, replays the WAL, and compares the result with the [`Evidence`]: the writes
//! that the WAL must contain, according to the database and the snapshots. Usually the member can run on the resulting
//! state, so the WAL is replayed only once.
//!
//! A rehearsal has to write if it exceeds memory or rebuilds the database. These writes go to an [`Overlay`], and are
//! discarded. If the overlay has no room, the start cannot tell whether the WAL is complete, and refuses.

use super::database::{self, Restored};
use super::identity::Identity;
use super::overlay::Overlay;
use super::salvage::{self, DatabaseFiles};
use super::{Settings, folder, refusal};
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR, WAL_DIR};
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

/// The checkpoint index that stands for a database without a usable checkpoint.
const NO_CHECKPOINT: Index = 0;

/// A data directory that may be opened.
pub(super) struct Examined {
    /// The snapshot and the WAL.
    pub(super) base: FoundBase,
    /// The result of the rehearsal, if the member can run on it. In that case, `base` no longer contains the WAL's
    /// entries, because the rehearsal has consumed them.
    pub(super) replayed: Option<Replayed>,
}

/// A state with all committed entries applied, together with the last entries of the log, which raft starts from.
pub(super) struct Replayed {
    pub(super) restored: Restored,
    pub(super) tail: Tail,
}

/// Reads the files of the member with this `identity`, and checks them against each other.
///
/// # Errors
///
/// The member must not start. The message tells the operator what to do next.
pub(super) fn examine(disk: &RealDisk, settings: &Settings, identity: &Identity) -> Result<Examined> {
    let databases =
        DatabaseFiles::all(disk.root()).map_err(|error| refusal::advise(error.into(), identity.member_id))?;
    let examine_with = |reading| {
        let evidence = Evidence::read(&salvage::member_files(disk, identity)?, &databases, reading)?;
        Examination { disk, settings, identity, evidence }.run()
    };

    let examined = match examine_with(Reading::Quick) {
        // A quick reading can mistake a part of a client's value for a newer record, and so report a loss that is not
        // real. Repeat with the slower, exact reading before refusing the start.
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
    /// Any other step.
    Other(Fatal),
}

impl From<Fatal> for Refused {
    fn from(error: Fatal) -> Self {
        Self::Other(error)
    }
}

/// One attempt to check the WAL against the evidence, which was read either quickly or exactly.
struct Examination<'a> {
    disk: &'a RealDisk,
    settings: &'a Settings,
    identity: &'a Identity,
    evidence: Evidence,
}

/// The outcome of a rehearsal that has found no lost writes.
enum Rehearsed {
    /// The member can run on this state: it is at the commit index, and does not depend on the overlay.
    Ready(Box<Rehearsal>),
    /// The WAL is complete, but the state depends on the overlay or is not at the commit index. The start must replay
    /// the WAL again.
    NeedsReplay,
    /// The database has failed a check.
    Unusable,
}

/// The state that a rehearsal has reached.
struct Rehearsal {
    state: State,
    catalog: Catalog,
    tail: Tail,
}

impl Examination<'_> {
    fn run(&self) -> Result<Examined, Refused> {
        match self.rehearse_from_checkpoint()? {
            Some(examined) => Ok(examined),
            None => self.rehearse_from_snapshot(),
        }
    }

    /// Rehearses from the newest snapshot. The rehearsal is skipped if no other file contains a newer revision than the
    /// snapshot.
    fn rehearse_from_snapshot(&self) -> Result<Examined, Refused> {
        // The database may have to be rebuilt from a snapshot, so the snapshot's chunks must be verified.
        let mut base = self.find_base(NO_CHECKPOINT)?;
        let evidenced_revision = self.evidence.check_wal(self.disk, &base.recovered)?;
        let snapshot_revision = base.snapshot.as_ref().map_or(1, |manifest| manifest.meta.revision);
        if evidenced_revision <= snapshot_revision {
            return Ok(Examined { base, replayed: None });
        }

        let wal = base.recovered.take_entries();
        let overlay = Overlay::new(self.disk, None, Vec::new(), self.settings.memory_bytes);
        let restored = database::fill(&overlay, self.disk, base.snapshot.as_ref());
        self.rehearse(&overlay, restored, wal)?;
        self.read_again(base, NO_CHECKPOINT)
    }

    /// Rehearses from the checkpoint, or from the empty state if the member has not written a checkpoint yet. Returns
    /// `None` if the database cannot be used.
    fn rehearse_from_checkpoint(&self) -> Result<Option<Examined>, Refused> {
        let store = SledStore::new(self.disk.clone(), STORE_DIR, SNAP_DIR);
        store.set_may_write(false);
        let has_one_database = self.has_no_other_database();
        let Ok(checkpoint) = Checkpoint::load(&store) else { return Ok(None) };
        if !has_one_database {
            return Ok(None);
        }

        let index = checkpoint.as_ref().map_or(NO_CHECKPOINT, |checkpoint| checkpoint.meta.applied_index);
        let mut base = self.find_base(index)?;
        self.evidence.check_wal(self.disk, &base.recovered)?;
        if !self.can_start_from(checkpoint.as_ref(), &base)? {
            return Ok(None);
        }

        let sealed = checkpoint.iter().flat_map(|checkpoint| &checkpoint.generations).map(Generation::id).collect();
        let overlay = Overlay::new(self.disk, Some(&store), sealed, self.settings.memory_bytes);
        let restored = match checkpoint {
            Some(checkpoint) => restore::restore(&overlay, checkpoint, Sizes::default()),
            None => database::fill(&overlay, self.disk, None),
        };
        let rehearsed = self.rehearse(&overlay, restored, base.recovered.take_entries())?;
        drop(overlay);

        match rehearsed {
            Rehearsed::Ready(rehearsal) => {
                let Rehearsal { state, catalog, tail } = *rehearsal;
                let restored = Restored { state, store, catalog, rebuilt: None };
                Ok(Some(Examined { base, replayed: Some(Replayed { restored, tail }) }))
            }
            Rehearsed::NeedsReplay => self.read_again(base, index).map(Some),
            Rehearsed::Unusable => Ok(None),
        }
    }

    /// Whether the directory is known to hold no database of another release.
    fn has_no_other_database(&self) -> bool {
        let own = self.disk.resolve(STORE_DIR);
        folder::stores(&self.disk.resolve(MEMBER_DIR)).is_ok_and(|stores| stores.iter().all(|path| *path == own))
    }

    /// Whether the WAL continues the `checkpoint`, or the empty state if there is none.
    fn can_start_from(&self, checkpoint: Option<&Checkpoint>, base: &FoundBase) -> Result<bool, Fatal> {
        let Some(Checkpoint { meta, .. }) = checkpoint else {
            return Ok(database::predates_first_checkpoint(base.snapshot.as_ref(), &base.recovered));
        };

        let snapshot_index = base.snapshot.as_ref().map_or(0, Manifest::index);
        if usable_checkpoint::check(meta, &base.recovered, snapshot_index).is_err() {
            return Ok(false);
        }
        Ok(!database::is_foreign(self.disk, meta, self.identity.cluster_id, &base.recovered)?)
    }

    /// Reads the WAL and the snapshots. Only the chunks of snapshots after the `checkpoint` are verified.
    fn find_base(&self, checkpoint: Index) -> Result<FoundBase, Refused> {
        FoundBase::find(self.disk, WAL_DIR, SNAP_DIR, self.settings.wal, checkpoint).map_err(Refused::Base)
    }

    /// Reads the WAL and the snapshots again, after a rehearsal has used up the entries of `consumed`. Drops `consumed`
    /// first, to save memory.
    fn read_again(&self, consumed: FoundBase, checkpoint: Index) -> Result<Examined, Refused> {
        drop(consumed);
        Ok(Examined { base: self.find_base(checkpoint)?, replayed: None })
    }

    /// Replays the `wal` on the state that was `restored` into `overlay`.
    fn rehearse(
        &self,
        overlay: &Overlay<'_>,
        restored: Result<(State, Catalog), Fatal>,
        wal: Recovered,
    ) -> Result<Rehearsed, Refused> {
        let replayed = restored.and_then(|(mut state, mut catalog)| {
            state.init_voters(self.identity.voters.iter().copied().map(MemberId));
            let resident_bytes = self.settings.resident_bytes;
            let tail = self.evidence.replay((&mut state, &mut catalog), overlay, self.disk, wal, resident_bytes)?;
            Ok(Rehearsal { state, catalog, tail })
        });

        match replayed {
            Ok(rehearsal) => {
                let is_at_commit = rehearsal.state.applied_index == rehearsal.tail.hard_state.commit;
                let is_ready = is_at_commit && !overlay.has_written();
                Ok(if is_ready { Rehearsed::Ready(Box::new(rehearsal)) } else { Rehearsed::NeedsReplay })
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
