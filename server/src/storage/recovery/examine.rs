//! The first half of a start, which chooses the [`Base`] and checks the WAL without changing any of the member's files.
//!
//! Opening the WAL replaces segments, and a replay deletes the generations after the checkpoint. Any of these files may
//! hold the last copy of acknowledged writes, or the only proof that the WAL has lost them. So a start first
//! *rehearses*: it restores the base, replays the WAL, and compares the result with the [`Evidence`]: the writes that
//! the WAL must contain, according to the other files. Usually the member can run on the resulting state, so the WAL is
//! replayed only once.
//!
//! A rehearsal has to write if it exceeds memory or converts a snapshot. These writes go to an [`Overlay`], and are
//! discarded. If the overlay has no room, the start cannot tell whether the WAL is complete, and refuses.

use super::database::Base;
use super::doubts::Doubt;
use super::identity::Identity;
use super::overlay::{self, Overlay};
use super::remains::{self, DatabaseFiles};
use super::{Settings, refusal};
use crate::storage::damage;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{RECEIVED_DIR, SNAP_DIR, STORE_DIR, STORE_DIR_V3, WAL_DIR};
use crate::storage::store::SledStore;
use anyhow::Result;
use mechi_core::apply::state::State;
use mechi_core::disk;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::{Tail, check_continues};
use mechi_core::recovery::restore;
use mechi_core::recovery::salvage::{Evidence, Reading};
use mechi_core::snapshot;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::generation::Generation;
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::{Found, Recovered, Wal, inspect};
use std::io::{self, ErrorKind};

/// A data directory that may be opened.
pub(super) struct Examined {
    pub(super) base: Base,
    /// The WAL, ready to be opened.
    pub(super) wal: Found,
    /// The content of the WAL. It lacks the entries if they are `replayed`.
    pub(super) recovered: Recovered,
    /// The result of the rehearsal, if the member can run on it.
    pub(super) replayed: Option<Replayed>,
    /// What is wrong with the member's database, if it has or had one and the base is another.
    pub(super) database_fault: Option<String>,
}

/// A state with all committed entries applied, together with the last entries of the log, which raft starts from.
pub(super) struct Replayed {
    pub(super) state: State,
    pub(super) catalog: Catalog,
    pub(super) tail: Tail,
}

/// Reads the files of the member with this `identity`, and checks them against each other.
///
/// # Errors
///
/// The member must not start. The message tells the operator what to do next.
pub(super) fn examine(disk: &RealDisk, settings: &Settings, identity: &Identity) -> Result<Examined> {
    let member = identity.member_id;
    let databases = DatabaseFiles::all(disk.root()).map_err(|error| refusal::advise(error.into(), member))?;
    let examine_with = |reading| {
        let evidence = Evidence::read(&remains::member_files(disk, identity)?, &databases, reading)?;
        Examination { disk, settings, identity, evidence }.run()
    };

    let examined = match examine_with(Reading::Quick) {
        // A quick reading can mistake a part of a client's value for a newer record, and so report a loss that is not
        // real. Repeat with the slower, exact reading before refusing the start.
        Err(Refused::Replay(_)) => examine_with(Reading::Confirmed),
        examined => examined,
    };
    overlay::remove_scratch(disk);

    examined.map_err(|refused| match refused {
        Refused::Wal(error) => refusal::of_wal(disk, error, member),
        Refused::Base(what) => refusal::damaged(what, Some(member)),
        Refused::Other(error) | Refused::Replay(error) => refusal::advise(error.into(), member),
    })
}

/// The folder of the member's own database: this version's, or else that of an older one.
pub(super) fn own_database(disk: &RealDisk) -> &'static str {
    let has_checkpoint = |dir| remains::read_checkpoint(&disk.resolve(dir)).is_ok_and(|stored| stored.is_some());
    if has_checkpoint(STORE_DIR_V3) && !has_checkpoint(STORE_DIR) { STORE_DIR_V3 } else { STORE_DIR }
}

/// Why a base is of no use.
enum Refused {
    /// The base is damaged, or is not this member's.
    Base(String),
    /// The WAL is damaged, or does not reach back to the base.
    Wal(Fatal),
    /// The replay does not reach the evidence.
    Replay(Fatal),
    /// Any other failure.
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

impl Examination<'_> {
    /// Takes the first of these that is whole, and that the WAL continues: a received database that is newer than the
    /// member's own, the member's own, a snapshot, and the empty state.
    fn run(&self) -> Result<Examined, Refused> {
        let own = self.load(own_database(self.disk));
        let own_index = own.as_ref().ok().and_then(Option::as_ref).map_or(0, |(_, checkpoint)| checkpoint.index());

        if let Ok(Some((store, checkpoint))) = self.load(RECEIVED_DIR)
            && checkpoint.index() >= own_index
        {
            match self.try_database(store, checkpoint) {
                Err(Refused::Base(why)) => tracing::warn!(why, "the snapshot from a peer is not used"),
                examined => return examined,
            }
        }

        let fault =
            match own.and_then(|own| own.map(|(store, checkpoint)| self.try_database(store, checkpoint)).transpose()) {
                Ok(Some(examined)) => return Ok(examined),
                Ok(None) => self.missing_checkpoint(),
                Err(Refused::Base(what)) => Some(what),
                Err(Refused::Wal(error)) => return self.try_without_database().map_err(|_| self.explain_wal(error)),
                Err(refused) => return Err(refused),
            };

        match (self.try_without_database(), fault) {
            (Ok(examined), database_fault) => Ok(Examined { database_fault, ..examined }),
            (Err(Refused::Wal(error)), Some(what)) => Err(self.add_wal_damage(what, &error)),
            (Err(Refused::Base(of_snapshots)), Some(what)) => Err(Refused::Base(format!("{what}; {of_snapshots}"))),
            (Err(refused), _) => Err(refused),
        }
    }

    /// Reads the checkpoint of the database in `dir`, which stays read-only.
    fn load(&self, dir: &str) -> Result<Option<(SledStore, Checkpoint)>, Refused> {
        if Doubt::Diverged.stands(self.disk, dir) {
            return Err(self.damaged(dir, "its state differs from the majority's"));
        }

        let store = SledStore::new(self.disk.clone(), dir);
        store.set_may_write(false);
        let checkpoint = Checkpoint::load(&store).map_err(|error| self.damaged(dir, error))?;
        Ok(checkpoint.map(|checkpoint| (store, checkpoint)))
    }

    /// Rehearses from the checkpoint of a database.
    fn try_database(&self, store: SledStore, checkpoint: Checkpoint) -> Result<Examined, Refused> {
        let dir = store.dir();
        if self.evidence.is_foreign(&checkpoint.meta, &remains::member_files(self.disk, self.identity)?) {
            return Err(self.damaged(dir, "it belongs to another cluster"));
        }

        let last_entry = checkpoint.last_entry();
        let (wal, mut recovered) = self.find_wal(last_entry)?;
        self.evidence.check_wal(self.disk, &recovered)?;
        if dir != RECEIVED_DIR {
            check_continues(&recovered, checkpoint.index())?;
        }

        let sealed = checkpoint.generations.iter().map(Generation::id).collect();
        let overlay = Overlay::new(self.disk, Some(&store), sealed, self.settings.memory_bytes);
        let restored = restore::restore(&overlay, checkpoint, Sizes::default()).and_then(|(state, catalog)| {
            // An older version's snapshot is about to be deleted, so the database must prove that it has every value.
            if dir == STORE_DIR_V3 || Doubt::Suspect.stands(self.disk, dir) {
                let checkpoint = catalog.stored_checkpoint().expect("the catalog is that of a checkpoint");
                checkpoint.read_values(&overlay, |_| Ok::<_, Fatal>(()))?;
            }
            Ok((state, catalog))
        });
        let replayed = self.rehearse(&overlay, restored, &mut recovered).map_err(|refused| match refused {
            Refused::Base(why) => self.damaged(dir, why),
            refused => refused,
        })?;
        drop(overlay);

        self.conclude(Base::Database(Box::new(store)), last_entry, (wal, recovered), replayed)
    }

    /// Rehearses from the newest intact snapshot, or from the empty state if there is none.
    fn try_without_database(&self) -> Result<Examined, Refused> {
        let (snapshot, mut damaged) = snapshot::newest_verified(self.disk, SNAP_DIR)?;
        // A file of a newer version is not damaged, and must not be replaced.
        if let Some(place) = damaged.iter().position(|error| !damage::is_evidence(error)) {
            return Err(Refused::Other(damaged.swap_remove(place)));
        }

        let last_entry = snapshot.as_ref().map(|manifest| (manifest.index(), manifest.term()));
        let (wal, mut recovered) = self.find_wal(last_entry).map_err(|refused| match damaged.first() {
            Some(error) => {
                Refused::Base(format!("{error}. Mechi 0.4.0 may be able to repair a snapshot that it wrote"))
            }
            None => refused,
        })?;
        let evidenced_revision = self.evidence.check_wal(self.disk, &recovered)?;

        let overlay = Overlay::new(self.disk, None, Vec::new(), self.settings.memory_bytes);
        let Some(manifest) = snapshot else {
            let replayed =
                self.rehearse(&overlay, Ok((State::empty(), Catalog::new(Sizes::default()))), &mut recovered)?;
            return self.conclude(Base::Empty, last_entry, (wal, recovered), replayed);
        };

        // A conversion takes long, so it is rehearsed only if another file has a newer revision than the snapshot.
        let needs_rehearsal = evidenced_revision > manifest.meta.revision;
        if needs_rehearsal {
            let restored = restore::rebuild(&overlay, self.disk, SNAP_DIR, &manifest, Sizes::default());
            self.rehearse(&overlay, restored, &mut recovered)?;
        }
        self.conclude(Base::Snapshot(Box::new(manifest)), last_entry, (wal, recovered), None)
    }

    /// Returns the result for a `base` that has passed. If the start must replay the WAL again, reads it again, since
    /// the rehearsal has used up its entries.
    fn conclude(
        &self,
        base: Base,
        last_entry: Option<(Index, Term)>,
        found: (Found, Recovered),
        replayed: Option<Replayed>,
    ) -> Result<Examined, Refused> {
        let (wal, recovered) = if replayed.is_some() {
            found
        } else {
            drop(found);
            self.find_wal(last_entry)?
        };
        Ok(Examined { base, wal, recovered, replayed, database_fault: None })
    }

    fn find_wal(&self, after: Option<(Index, Term)>) -> Result<(Found, Recovered), Refused> {
        Wal::find(self.disk, WAL_DIR, self.settings.wal, after).map_err(Refused::Wal)
    }

    /// Replays the entries of `wal` on the state that was `restored` into `overlay`. Returns the result if the member
    /// can run on it: it is at the commit index, and does not depend on the overlay.
    fn rehearse(
        &self,
        overlay: &Overlay<'_>,
        restored: Result<(State, Catalog), Fatal>,
        wal: &mut Recovered,
    ) -> Result<Option<Replayed>, Refused> {
        let replayed = restored.and_then(|(mut state, mut catalog)| {
            state.init_voters(self.identity.voters.iter().copied().map(MemberId));
            let (wal, resident_bytes) = (wal.take_entries(), self.settings.resident_bytes);
            let tail = self.evidence.replay((&mut state, &mut catalog), overlay, self.disk, wal, resident_bytes)?;
            Ok(Replayed { state, catalog, tail })
        });

        match replayed {
            Ok(replayed) => {
                let is_at_commit = replayed.state.applied_index == replayed.tail.hard_state.commit;
                Ok((is_at_commit && !overlay.has_written()).then_some(replayed))
            }
            Err(Fatal::EngineLost(why)) if overlay.lacks_room() => {
                let error = io::Error::new(ErrorKind::StorageFull, why);
                Err(Refused::Other(disk::fatal("compare the WAL with the database")(error)))
            }
            Err(Fatal::EngineLost(why)) if overlay.has_failed() => {
                Err(Refused::Other(disk::fatal("rehearse the start")(io::Error::other(why))))
            }
            Err(Fatal::EngineLost(why)) => Err(Refused::Base(why)),
            Err(error @ Fatal::Corrupt { .. }) => Err(Refused::Replay(error)),
            Err(error) => Err(Refused::Other(error)),
        }
    }

    /// Describes the loss of the checkpoint, if the WAL has recorded one, and no snapshot stands for it.
    fn missing_checkpoint(&self) -> Option<String> {
        let (index, _) = inspect::recorded_snapshot(self.disk, WAL_DIR).ok()??;
        let (manifests, _) = snapshot::list(self.disk, SNAP_DIR).ok()?;
        let path = self.disk.resolve(STORE_DIR);
        manifests.is_empty().then(|| format!("{} is missing, or lacks its checkpoint at entry {index}", path.display()))
    }

    /// Explains a WAL that does not continue the checkpoint. That may be the fault of an old copy of the database.
    fn explain_wal(&self, error: Fatal) -> Refused {
        if !self.is_wal_intact() {
            return Refused::Wal(error);
        }
        self.damaged(own_database(self.disk), format!("it is older than the WAL's beginning ({error})"))
    }

    /// Refuses a start for `what` is wrong with the database, and names the WAL's `error` if that is damaged too.
    fn add_wal_damage(&self, what: String, error: &Fatal) -> Refused {
        Refused::Base(if self.is_wal_intact() { what } else { format!("{what}; {error}") })
    }

    /// Whether the WAL is whole from the last checkpoint that it has recorded.
    fn is_wal_intact(&self) -> bool {
        let recorded = inspect::recorded_snapshot(self.disk, WAL_DIR).ok().flatten();
        inspect::judge(self.disk, WAL_DIR, recorded).is_ok()
    }

    /// The refusal of the database in `dir`.
    fn damaged(&self, dir: &str, why: impl std::fmt::Display) -> Refused {
        Refused::Base(format!("{} is damaged ({why})", self.disk.resolve(dir).display()))
    }
}
