//! The steps that open a data directory, in their order.
//!
//! The order upholds three invariants:
//! - The directory is locked before its owner is checked, and stays locked while the member runs.
//! - The WAL and the database change only after they were compared with each other.
//! - A first start writes the identity after the WAL and the founders, so it can be repeated if it is interrupted.
//! - The directory of an older version first gets the identity's new format, which that version refuses.

use super::database;
use super::examine::{Examined, Replayed, examine, own_database};
use super::identity::Identity;
use super::locks::{LOCK, Locks, lock_data_dir, lock_wal_dir};
use super::unsynced::Unsynced;
use super::{
    Audit, Opened, Settings, folder, founders, free_space, overlay, owner, refusal, remains, replace, small_files,
    wal_pair,
};
use crate::failpoint::failpoint;
use crate::limits::INDEX_RECORD_BYTES;
use crate::storage::damage;
use crate::storage::disk::RealDisk;
use crate::storage::disk_size::lacks_room;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR, WAL_DIR};
use crate::storage::store::{Database, SledStore};
use anyhow::{Context, Result};
use mechi_core::disk::{self, Damage};
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::{Tail, catch_up};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::MemberId;
use mechi_core::types::entry::LogTail;
use mechi_core::wal::{Found, Recovered, Wal, inspect};
use std::sync::Arc;

/// Opens a data directory.
///
/// # Errors
///
/// A sentence for the operator, with the directory and the cause. Damage is found before any file is changed.
pub fn open(settings: &Settings) -> Result<Opened> {
    let dir = &settings.data_dir;
    let disk = RealDisk::new(dir).with_wal_dir(settings.wal_dir.clone()).with_syncs(settings.syncs);
    folder::ensure(&disk, dir, "data directory")?;
    folder::refuse_foreign(&disk)?;

    let mut locks = vec![lock_data_dir(&disk)?];
    check_owner(settings, &disk)?;
    if let Some(wal_dir) = &settings.wal_dir {
        folder::ensure(&disk, wal_dir, "the WAL's directory")?;
        locks.push(lock_wal_dir(&disk)?);
    }

    overlay::remove_scratch(&disk);
    let opened = open_files(settings, &disk).with_context(|| format!("open data directory {}", dir.display()))?;
    Ok(Opened { locks, ..opened })
}

/// Reads the WAL of a directory that is not in use, and writes nothing.
///
/// # Errors
///
/// The directory is in use, or its WAL is damaged or another member's.
pub fn read_log(settings: &Settings) -> Result<Recovered> {
    let disk = RealDisk::new(&settings.data_dir).with_wal_dir(settings.wal_dir.clone());
    // Taking the lock would create its file. Without the file, no member runs.
    let _lock = if disk.resolve(LOCK).exists() { Some(lock_data_dir(&disk)?) } else { None };
    check_owner(settings, &disk)?;

    let meta = replace::newest_meta(&disk)?;
    let base = (meta.applied_index > 0).then_some((meta.applied_index, meta.applied_term));
    let found = Wal::find(&disk, WAL_DIR, settings.wal, base);
    let (_, recovered) = found.map_err(|error| refusal::of_wal(&disk, error, settings.identity.member_id))?;
    Ok(recovered)
}

/// Checks that the directory and the WAL are this member's, or both unused.
fn check_owner(settings: &Settings, disk: &RealDisk) -> Result<()> {
    let Some(stored) = owner::read(disk)? else { return owner::refuse_used(disk) };
    settings.identity.check(&stored, &settings.data_dir.display().to_string())?;
    wal_pair::check(disk, stored.member_id)
}

/// Opens the WAL and the database.
fn open_files(settings: &Settings, disk: &RealDisk) -> Result<Opened> {
    let stored_identity = owner::read(disk)?;

    for path in [MEMBER_DIR, WAL_DIR, SNAP_DIR] {
        disk::ensure_dir(disk, path).with_context(|| format!("create {path}"))?;
    }
    folder::protect(&disk.resolve(MEMBER_DIR));
    let unsynced = Unsynced::check(disk, &settings.machine_boot)?;

    let identity = stored_identity.as_ref().unwrap_or(&settings.identity);
    Opening { settings, disk, identity, is_first_start: stored_identity.is_none(), unsynced }.run()
}

/// The opening of a locked directory whose folders exist.
struct Opening<'a> {
    settings: &'a Settings,
    disk: &'a RealDisk,
    /// The stored identity or, at a first start, the identity from the settings.
    identity: &'a Identity,
    is_first_start: bool,
    unsynced: Unsynced,
}

impl Opening<'_> {
    fn run(&self) -> Result<Opened> {
        let Self { disk, settings, identity, .. } = *self;
        let vouched_damage = self.check_wal_files()?;
        warn_of_memory(disk, settings);
        let examined = examine(disk, settings, identity).map_err(|error| self.unsynced.explain(error))?;
        let Examined { base, wal, mut recovered, replayed, database_fault } = examined;
        if let Some(why) = &database_fault {
            tracing::warn!(why, "the database is rebuilt, since the other files still have all its data");
        }

        // From here on, the start writes.
        if !base.is_received() {
            database::remove_received(disk);
        }
        self.make_room()?;
        self.migrate_identity()?;
        base.make_durable(disk)?;
        let wal = self.open_wal(wal, &recovered)?;
        self.write_small_files()?;

        let store = base.install(disk, replayed.as_ref().map(|replayed| &replayed.catalog))?;
        let Replayed { state, catalog, tail } = match replayed {
            Some(replayed) => replayed,
            None => self.replay(&store, &mut recovered).map_err(|error| refusal::advise(error, identity.member_id))?,
        };
        let Tail { before, entries, hard_state } = tail;
        assert!(state.applied_index <= hard_state.commit, "what is applied is committed");

        let rebuilt = database_fault.map(|why| (STORE_DIR.to_owned(), why));
        let rewritten = store.damaged_checkpoint().map(|path| (path, "a file of the checkpoint is damaged".into()));
        let database_damage = rebuilt.or(rewritten).map(|(path, why)| Damage { path, error: Fatal::EngineLost(why) });
        let audit = Audit {
            repaired: vouched_damage.into_iter().chain(database_damage).collect(),
            small_files: small_files::files(disk, settings, identity, &state),
        };

        Ok(Opened {
            disk: disk.clone(),
            locks: Locks::new(),
            is_first_start: self.is_first_start,
            boot: wal.boot(),
            applied: (state.applied_index, state.applied_term),
            state,
            database: Arc::new(Database { catalog: catalog.into(), store }),
            wal,
            tail: LogTail { before, entries, hard_state },
            audit,
        })
    }

    /// Checks that the WAL exists and was initialized, unless this is the first start. Also returns any damage of the
    /// file `vouched`, which must be checked now because opening the WAL overwrites it.
    fn check_wal_files(&self) -> Result<Option<Damage>> {
        if self.is_first_start {
            return Ok(None);
        }
        inspect::check_begun(self.disk, WAL_DIR).map_err(|error| self.refuse(error))?;

        let error = inspect::check_vouched(self.disk, WAL_DIR).err().filter(damage::is_evidence);
        Ok(error.map(|error| Damage { path: disk::join(WAL_DIR, inspect::VOUCHED), error }))
    }

    /// Makes room for a new segment of the WAL. The keeper later recreates the ballast from the space that is left.
    fn make_room(&self) -> Result<()> {
        if lacks_room(self.disk.root(), self.settings.wal.segment_bytes + STORE_SPARE_BYTES) {
            free_space::free_ballast(self.disk)?;
        }
        Ok(())
    }

    fn migrate_identity(&self) -> Result<()> {
        if !self.is_first_start && !self.identity.is_stored(self.disk) {
            failpoint!("migration_before_identity");
            self.identity.store(self.disk)?;
            failpoint!("migration_after_identity");
            tracing::info!("the data directory has a new format: `mechi downgrade` takes it back to that of 0.4.0");
        }
        Ok(())
    }

    fn open_wal(&self, found: Found, recovered: &Recovered) -> Result<Wal<RealDisk>> {
        let wal = Wal::open_found(self.disk.clone(), found).map_err(|error| self.refuse(error))?;
        self.unsynced.update(self.disk, &self.settings.machine_boot)?;
        failpoint!(if recovered.is_replaced, "snap_after_apply");

        if let Some(cut) = &recovered.cut {
            tracing::info!(
                file = %cut.file,
                offset = cut.offset,
                batches = cut.batches,
                "removed an incomplete write from the end of the WAL"
            );
        }
        Ok(wal)
    }

    fn write_small_files(&self) -> Result<()> {
        wal_pair::tie(self.disk, self.is_first_start)?;
        if self.is_first_start {
            founders::store(self.disk, self.identity.cluster_id, &self.settings.founders)?;
            self.identity.store(self.disk)?;
        }

        Ok(())
    }

    /// Restores the state of the database, and applies the committed entries that it lacks.
    fn replay(&self, store: &SledStore, wal: &mut Recovered) -> Result<Replayed> {
        let (mut state, mut catalog) = database::restore(store)?;
        state.init_voters(self.identity.voters.iter().copied().map(MemberId));
        let tail =
            catch_up(&mut state, store, &mut catalog, self.disk, wal.take_entries(), self.settings.resident_bytes)?;
        Ok(Replayed { state, catalog, tail })
    }

    /// Turns an error of the WAL into the refusal of the start.
    fn refuse(&self, error: Fatal) -> anyhow::Error {
        self.unsynced.explain(refusal::of_wal(self.disk, error, self.settings.identity.member_id))
    }
}

/// Warns if the state will not fit into memory. The kernel may kill the process while it reads the state.
fn warn_of_memory(disk: &RealDisk, settings: &Settings) {
    let stored = remains::read_checkpoint(&disk.resolve(own_database(disk))).ok().flatten();
    let Some(checkpoint) = stored.and_then(Checkpoint::from_bytes) else { return };
    if let Some(why) = lacks_memory(checkpoint.tally.records, settings.memory_bytes) {
        tracing::warn!("{why}");
    }
}

/// Returns a warning if the index for this many `records` does not fit into `memory_bytes`. Unlike values, the index
/// cannot be evicted.
pub(super) fn lacks_memory(records: u64, memory_bytes: u64) -> Option<String> {
    let needed_bytes = records.saturating_mul(INDEX_RECORD_BYTES);
    if needed_bytes <= memory_bytes {
        return None;
    }

    let needed_mib = needed_bytes >> 20;
    let memory_mib = memory_bytes >> 20;
    Some(format!(
        "the index of {records} keys and old revisions needs more than {needed_mib} MiB of memory, and this process \
         has {memory_mib} MiB: give it more"
    ))
}
