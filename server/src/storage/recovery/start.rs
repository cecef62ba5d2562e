//! The steps that open a data directory, in their order.
//!
//! The order upholds three invariants:
//! - The directory is locked before its owner is checked, and stays locked while the member runs.
//! - The WAL, the snapshots and the database change only after they were compared with each other.
//! - A first start writes the identity after the WAL and the founders, so it can be repeated if it is interrupted.

use super::database::{self, Restored};
use super::examine::{Examined, Replayed, examine};
use super::identity::{self, Identity};
use super::locks::{LOCK, Locks, lock_data_dir, lock_wal_dir};
use super::refusal::{self, Damaged};
use super::unsynced::Unsynced;
use super::{Audit, Opened, Settings, folder, founders, free_space, owner, salvage, small_files, wal_pair};
use crate::failpoint::failpoint;
use crate::limits::INDEX_RECORD_BYTES;
use crate::storage::damage;
use crate::storage::disk::RealDisk;
use crate::storage::disk_size::lacks_room;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR, WAL_DIR};
use crate::storage::store::Database;
use anyhow::{Context, Result};
use mechi_core::disk;
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::{Base, FoundBase, Tail, catch_up};
use mechi_core::snapshot::{self, Damage};
use mechi_core::store::usable_checkpoint::Unusable;
use mechi_core::types::entry::LogTail;
use mechi_core::types::{Index, MemberId};
use mechi_core::wal::{Recovered, inspect};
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
    let stored_identity = check_owner(settings, &disk)?;
    if let Some(wal_dir) = &settings.wal_dir {
        folder::ensure(&disk, wal_dir, "the WAL's directory")?;
        locks.push(lock_wal_dir(&disk)?);
    }

    salvage::remove_scratch(&disk);
    let opened = match (open_or_rebuild(settings, &disk), &stored_identity) {
        (Err(error), Some(identity)) if error.is::<Damaged>() => open_salvaged(settings, &disk, identity, error),
        (opened, _) => opened,
    };

    let opened = opened.with_context(|| format!("open data directory {}", dir.display()))?;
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

    // Only the end of the newest snapshot matters here, so its chunks are not verified.
    let found = FoundBase::find(&disk, WAL_DIR, SNAP_DIR, settings.wal, Index::MAX);
    Ok(found.map_err(|error| refusal::of_base(&disk, error, settings.identity.member_id))?.recovered)
}

/// Checks that the directory and the WAL are this member's, or both unused. Returns the stored identity, if any.
fn check_owner(settings: &Settings, disk: &RealDisk) -> Result<Option<Identity>> {
    let Some(stored) = owner::read(disk)? else {
        owner::refuse_used(disk)?;
        return Ok(None);
    };

    settings.identity.check(&stored, &settings.data_dir.display().to_string())?;
    wal_pair::check(disk, stored.member_id)?;
    Ok(Some(stored))
}

/// Opens the files. If the database fails during the replay, sets it aside and tries once more.
fn open_or_rebuild(settings: &Settings, disk: &RealDisk) -> Result<Opened> {
    match open_files(settings, disk) {
        // The replay needed a value that is damaged in the database, and that no snapshot contains.
        Err(error) if matches!(error.downcast_ref(), Some(Fatal::EngineLost(_))) => {
            tracing::warn!(why = format!("{error:#}"), "the database is set aside");
            folder::set_stores_aside(disk.root())?;
            open_files(settings, disk)
        }
        opened => opened,
    }
}

/// Tries to open a directory after a start has failed with `damage`. This succeeds if all damaged data has an intact
/// copy in another file.
fn open_salvaged(settings: &Settings, disk: &RealDisk, identity: &Identity, damage: anyhow::Error) -> Result<Opened> {
    let what = damage.downcast_ref::<Damaged>().map(|damaged| damaged.what.clone()).unwrap_or_default();
    tracing::warn!(what, "looking for intact copies in the database, the snapshots and the WAL");

    let index = match salvage::add_snapshot(disk, identity, settings.resident_bytes) {
        Ok(Some(index)) => index,
        Ok(None) => return Err(damage),
        Err(error) => return Err(damage.context(format!("the search for intact copies has failed ({error:#})"))),
    };
    tracing::warn!(index, "salvaged all data from intact copies: check the disk");

    let mut opened = open_or_rebuild(settings, disk)?;
    let error = Fatal::Io { context: "start".into(), source: std::io::Error::other(what) };
    opened.audit.repaired.push(Damage { path: MEMBER_DIR.into(), error });
    Ok(opened)
}

/// Makes one attempt to open the WAL, the snapshots and the database.
fn open_files(settings: &Settings, disk: &RealDisk) -> Result<Opened> {
    let stored_identity = owner::read(disk)?;

    for path in [MEMBER_DIR, WAL_DIR, SNAP_DIR] {
        disk::ensure_dir(disk, path).with_context(|| format!("create {path}"))?;
    }
    folder::protect(&disk.resolve(MEMBER_DIR));
    let unsynced = Unsynced::check(disk, &settings.machine_boot)?;

    let identity = stored_identity.as_ref().unwrap_or(&settings.identity);
    Attempt { settings, disk, identity, is_first_start: stored_identity.is_none(), unsynced }.run()
}

/// One attempt to open a locked directory whose folders exist.
struct Attempt<'a> {
    settings: &'a Settings,
    disk: &'a RealDisk,
    /// The stored identity or, at a first start, the identity from the settings.
    identity: &'a Identity,
    is_first_start: bool,
    unsynced: Unsynced,
}

impl Attempt<'_> {
    fn run(&self) -> Result<Opened> {
        let vouched_damage = self.check_wal_files()?;
        warn_of_memory(self.disk, self.settings);
        let examined = examine(self.disk, self.settings, self.identity);
        let Examined { base, replayed } = examined.map_err(|error| self.unsynced.explain(error))?;

        // From here on, the start writes.
        let mut base = self.open_wal(base)?;
        self.write_small_files(&base)?;

        let replayed = match replayed {
            Some(replayed) => {
                database::adopt(&replayed.restored)?;
                replayed
            }
            None => self.replay(&mut base).map_err(|error| refusal::advise(error, self.settings.identity.member_id))?,
        };

        for error in &base.damaged {
            tracing::warn!(%error, "a snapshot cannot be used");
        }
        let snapshots = snapshot_damage(self.disk, &base)?;
        let repaired = vouched_damage.into_iter().chain(database_damage(&replayed.restored)).collect();

        let mut opened = self.assemble(base, replayed)?;
        let small_files = small_files::files(self.disk, self.settings, self.identity, &opened.state);
        opened.audit = Audit { repaired, snapshots, small_files };
        Ok(opened)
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

    fn open_wal(&self, found: FoundBase) -> Result<Base<RealDisk>> {
        // Opening the WAL may need room for a new segment. The keeper later recreates the ballast from the space that
        // is left.
        if lacks_room(self.disk.root(), self.settings.wal.segment_bytes + STORE_SPARE_BYTES) {
            free_space::free_ballast(self.disk)?;
        }

        let base = found.open(self.disk, SNAP_DIR).map_err(|error| self.refuse(error))?;
        self.unsynced.update(self.disk, &self.settings.machine_boot)?;
        failpoint!(
            if base.snapshot.is_some() && base.recovered.first_index > base.recovered.last_index,
            "snap_after_apply"
        );

        if let Some(cut) = &base.recovered.cut {
            tracing::info!(
                file = %cut.file,
                offset = cut.offset,
                batches = cut.batches,
                "removed an incomplete write from the end of the WAL"
            );
        }
        Ok(base)
    }

    fn write_small_files(&self, base: &Base<RealDisk>) -> Result<()> {
        wal_pair::tie(self.disk, self.is_first_start)?;
        if self.is_first_start {
            founders::store(self.disk, self.identity.cluster_id, &self.settings.founders)?;
            self.identity.store(self.disk)?;
        }

        if let Some(manifest) = &base.snapshot {
            identity::mark_level(self.disk, manifest.meta.feature_level);
        }
        Ok(())
    }

    /// Restores or rebuilds the database, and applies the committed entries that it lacks.
    fn replay(&self, base: &mut Base<RealDisk>) -> Result<Replayed> {
        let mut restored = database::restore(self.disk, base, self.identity.cluster_id)?;
        let Restored { state, store, catalog, .. } = &mut restored;
        state.init_voters(self.settings.identity.voters.iter().copied().map(MemberId));

        let wal = base.recovered.take_entries();
        let tail = catch_up(state, &*store, catalog, self.disk, wal, self.settings.resident_bytes)?;
        Ok(Replayed { restored, tail })
    }

    /// Puts the parts of an open directory together. The caller adds the locks and the audit.
    fn assemble(&self, base: Base<RealDisk>, replayed: Replayed) -> Result<Opened> {
        let Restored { state, store, catalog, rebuilt } = replayed.restored;
        let Tail { before, entries, hard_state } = replayed.tail;
        assert!(state.applied_index <= hard_state.commit, "what is applied is committed");

        // The base uses the newest usable snapshot. Any newer snapshot has failed its checks, and is left out.
        let (mut snapshots, _) = snapshot::list(self.disk, SNAP_DIR)?;
        snapshots.retain(|manifest| manifest.index() <= base.snapshot_index());

        Ok(Opened {
            disk: self.disk.clone(),
            locks: Locks::new(),
            is_first_start: self.is_first_start,
            boot: base.recovered.boot,
            applied: (state.applied_index, state.applied_term),
            state,
            database: Arc::new(Database { catalog: catalog.into(), store }),
            rebuilt,
            snapshots,
            wal: base.wal,
            tail: LogTail { before, entries, hard_state },
            audit: Audit::default(),
        })
    }

    /// Turns an error of the WAL or the snapshots into the refusal of the start.
    fn refuse(&self, error: Fatal) -> anyhow::Error {
        self.unsynced.explain(refusal::of_base(self.disk, error, self.settings.identity.member_id))
    }
}

/// Returns the damage of the database that the start has repaired: by a rebuild, or from the checkpoint's other file.
fn database_damage(restored: &Restored) -> Option<Damage> {
    let (path, why) = match restored.rebuilt {
        Some(Unusable::Damaged(_)) => (STORE_DIR.to_owned(), "the database has failed its checks"),
        _ => (restored.store.damaged_checkpoint()?, "a file of the checkpoint is damaged"),
    };
    Some(Damage { path, error: Fatal::EngineLost(why.into()) })
}

/// Returns the damaged snapshot files, if the start had to fall back to an older snapshot or to the WAL alone.
fn snapshot_damage(disk: &RealDisk, base: &Base<RealDisk>) -> Result<Vec<Damage>> {
    let recorded = base.recovered.recorded_snapshot;
    let has_recorded_snapshot = recorded.is_none_or(|(index, _)| index <= base.snapshot_index());
    if base.damaged.is_empty() && has_recorded_snapshot {
        return Ok(Vec::new());
    }

    let mut found = snapshot::all_damage(disk, SNAP_DIR, recorded)?;
    found.retain(|found| damage::is_evidence(&found.error));
    Ok(found)
}

/// Warns if the state will not fit into memory. The kernel may kill the process while it reads the state.
fn warn_of_memory(disk: &RealDisk, settings: &Settings) {
    let (manifests, _) = snapshot::list(disk, SNAP_DIR).unwrap_or_default();
    let Some(newest) = manifests.last() else { return };
    if let Some(why) = lacks_memory(newest.tally.records, settings.memory_bytes) {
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
