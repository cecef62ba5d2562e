//! Opens a data directory after a clean stop, a crash or a power cut, and restores the member's state from it.
//!
//! `<data-dir>/member/` holds `identity`, `founders`, `wal/`, `snap/`, `ballast` and `store-v3/`. The WAL may have a folder of
//! its own instead. The state comes from the database's checkpoint and the WAL after it.

mod database;
mod examine;
pub mod folder;
pub mod founders;
pub mod identity;
mod overlay;
mod owner;
pub mod wal_pair;
mod refusal;
pub mod replace;
pub mod salvage;
pub mod small_files;
pub mod free_space;
pub mod wal_tag;
mod unsynced;

pub use database::set_stores_aside;
pub use owner::{is_blank, owner};
pub use refusal::Damaged;

use crate::failpoint::failpoint;
use crate::limits::INDEX_RECORD_BYTES;
use crate::storage::damage;
use crate::storage::disk::RealDisk;
use crate::storage::space::size_of;
use crate::storage::store::Database;
use anyhow::{Context, Result, bail};
use examine::{Examined, examine};
use identity::Identity;
use mechi_core::apply::state::State;
use mechi_core::disk::{self, Disk};
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::{Base, Tail, catch_up};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, Damage};
use mechi_core::store::usable_checkpoint::Unusable;
use mechi_core::types::entry::LogTail;
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::{Wal, WalOptions, inspect};
use mechi_proto::etcdserverpb as pb;
use small_files::SmallFile;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The WAL's folder in the data directory; `--wal-dir` may replace it.
pub const WAL_DIR: &str = "member/wal";

/// The snapshots' folder in the data directory.
pub const SNAP_DIR: &str = "member/snap";

/// This file is locked, so that only one process uses the data directory.
pub(crate) const LOCK: &str = "lock";

/// The same for the folder of `--wal-dir`. It has another name, since that folder may be the data directory itself.
const LOG_LOCK: &str = "member/wal/log-lock";

/// What to open, and how.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The data directory; it is created if it is missing.
    pub data_dir: PathBuf,
    /// The WAL's folder, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Whether syncs wait for the disk; if not, a power cut may lose data.
    pub syncs: bool,
    /// Which cluster and member this is: from the data directory, or from the flags if that is empty.
    pub identity: Identity,
    /// The cluster's first members, written down at the first start.
    pub founders: Vec<pb::Member>,
    /// The WAL's layout.
    pub wal: WalOptions,
    /// Bytes of values that may stay in memory.
    pub resident_bytes: u64,
    /// Memory that the process may use, as the machine or the cgroup allows.
    pub memory_bytes: u64,
    /// The id of this boot of the machine: [`folder::machine_boot`], except in tests.
    pub machine_boot: String,
}

/// An opened data directory.
pub struct Opened {
    /// The data directory.
    pub disk: RealDisk,
    /// Keep other processes out until they are dropped.
    pub locks: Locks,
    /// Whether the directory was empty.
    pub is_first_start: bool,
    /// This start's counter, durable and never used before.
    pub boot: u64,
    /// Applied up to `HardState::commit`.
    pub state: State,
    /// The database; it may lack the newest changes of [`Opened::state`].
    pub database: Arc<Database>,
    /// Why the database had to be rebuilt from snapshot and WAL.
    pub rebuilt: Option<Unusable>,
    /// The snapshots on disk, oldest first.
    pub snapshots: Vec<Manifest>,
    /// The WAL.
    pub wal: Wal<RealDisk>,
    /// Index and term of the last entry applied.
    pub applied: (Index, Term),
    /// Where the raft node begins: the entries that may not be committed yet and some before them. Its commit index is the
    /// applied index.
    pub tail: LogTail,
    /// What the scrubber begins with.
    pub audit: Audit,
}

/// The damage that a start has survived, and the small files as they must be.
#[derive(Debug, Default)]
pub struct Audit {
    /// Files that the start has written again.
    pub repaired: Vec<Damage>,
    /// Files of snapshots that the start has done without.
    pub snapshots: Vec<Damage>,
    /// The small files.
    pub small_files: Vec<SmallFile>,
}

/// The locks on the data directory and on the folder of `--wal-dir`.
pub type Locks = Vec<<RealDisk as Disk>::Lock>;

/// Opens a data directory.
///
/// - Errors: a sentence for the person who starts the member, with the directory and the cause. Damage is found
///   before any file is changed.
pub fn open(settings: &Settings) -> Result<Opened> {
    let dir = &settings.data_dir;
    let disk = RealDisk::new(dir).with_log_in(settings.wal_dir.clone()).with_syncs(settings.syncs);
    folder::ensure(&disk, dir, "data directory")?;
    folder::refuse_foreign(&disk)?;
    let mut locks = vec![lock(&disk, LOCK, dir, "data directory")?];
    let known = owner::read(&disk)?;
    match &known {
        Some(found) => {
            settings.identity.check(found, &dir.display().to_string())?;
            wal_pair::check(&disk, found.member_id)?;
        }
        None => owner::refuse_used(&disk)?,
    }
    if let Some(log) = &settings.wal_dir {
        folder::ensure(&disk, log, "the WAL's directory")?;
        locks.push(lock(&disk, LOG_LOCK, log, "the WAL's directory")?);
    }
    salvage::remove_scratch(&disk);
    let opened = match (open_or_rebuild(settings, &disk), &known) {
        (Err(error), Some(identity)) if error.is::<Damaged>() => open_salvaged(settings, &disk, identity, error),
        (opened, _) => opened,
    };
    Ok(Opened { locks, ..opened.with_context(|| format!("open data directory {}", dir.display()))? })
}

fn open_or_rebuild(settings: &Settings, disk: &RealDisk) -> Result<Opened> {
    match open_files(settings, disk.clone(), owner::read(disk)?) {
        // The replay has needed a damaged value that no snapshot has.
        Err(error) if matches!(error.downcast_ref(), Some(Fatal::EngineLost(_))) => {
            tracing::warn!(why = format!("{error:#}"), "the database is set aside");
            set_stores_aside(disk.root())?;
            open_files(settings, disk.clone(), owner::read(disk)?)
        }
        opened => opened,
    }
}

/// Opens a directory whose start has failed with `damage`, if other files have intact copies of all that is damaged.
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
    opened.audit.repaired.push(Damage { path: "member".into(), error });
    Ok(opened)
}

/// Locks a folder; this also finds out whether it can be written.
fn lock(disk: &RealDisk, path: &str, folder: &Path, what: &str) -> Result<<RealDisk as Disk>::Lock> {
    let folder = folder.display();
    match disk.lock(path) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("{what} {folder} is in use by another process"),
        lock => lock.with_context(|| format!("write to {what} {folder}")),
    }
}

/// Opens WAL, snapshots and store. A first start writes the identity last, once everything before it is durable.
fn open_files(settings: &Settings, disk: RealDisk, known: Option<Identity>) -> Result<Opened> {
    let (is_first_start, member) = (known.is_none(), settings.identity.member_id);
    for path in ["member", WAL_DIR, SNAP_DIR] {
        disk::ensure_dir(&disk, path).with_context(|| format!("create {path}"))?;
    }
    folder::protect(&disk.resolve("member"));
    let unsynced = unsynced::look(&disk, &settings.machine_boot)?;
    let explain = |error: anyhow::Error| match unsynced.is_doubtful && error.is::<Damaged>() {
        true => error.context(unsynced::LOST),
        false => error,
    };
    let refuse = |error: Fatal| explain(refusal::of_base(&disk, error, member));
    let mut repaired = Vec::new();
    if !is_first_start {
        inspect::check_begun(&disk, WAL_DIR).map_err(refuse)?;
        repaired.extend(vouched_damage(&disk));
    }
    let identity = known.as_ref().unwrap_or(&settings.identity);
    warn_of_memory(&disk, settings);
    let Examined { base, replayed } = examine(&disk, settings, identity).map_err(explain)?;

    // From here on, the start writes. The keeper takes back what the WAL leaves of the ballast.
    if size_of(disk.root()).is_some_and(|size| size.free < settings.wal.segment_bytes + STORE_SPARE_BYTES) {
        free_space::free_ballast(&disk)?;
    }
    let mut base = base.open(&disk, SNAP_DIR).map_err(refuse)?;
    unsynced::note(&disk, unsynced, &settings.machine_boot)?;
    failpoint!(if base.snapshot.is_some() && base.recovered.first_index > base.recovered.last_index, "snap_after_apply");
    if let Some(cut) = &base.recovered.cut {
        tracing::info!(file = %cut.file, offset = cut.offset, batches = cut.batches, "removed an incomplete write from the end of the WAL");
    }
    wal_pair::tie(&disk, is_first_start)?;
    if is_first_start {
        founders::store(&disk, settings.identity.cluster_id, &settings.founders)?;
        settings.identity.store(&disk)?;
    }
    if let Some(manifest) = &base.snapshot {
        identity::mark_level(&disk, manifest.meta.feature_level);
    }
    let advise = |error| refusal::advise(error, member);
    let (restored, tail) = match replayed {
        Some((restored, tail)) => {
            database::adopt(&disk, &restored)?;
            (restored, tail)
        }
        None => replay(settings, &disk, &mut base, identity.cluster_id).map_err(advise)?,
    };
    for error in &base.damaged {
        tracing::warn!(%error, "a snapshot cannot be used");
    }
    let snapshots = snapshot_damage(&disk, &base)?;
    let mut opened = assemble(disk, base, restored, tail, is_first_start)?;
    if matches!(opened.rebuilt, Some(Unusable::Damaged(_))) {
        let path = folder::STORE_DIR.to_owned();
        repaired.push(Damage { path, error: Fatal::EngineLost("the database has failed its checks".into()) });
    }
    let small_files = small_files::files(&opened.disk, settings, identity, &opened.state);
    opened.audit = Audit { repaired, snapshots, small_files };
    Ok(opened)
}

/// The damage of the file `vouched`, which opening the WAL overwrites.
fn vouched_damage(disk: &RealDisk) -> Option<Damage> {
    let error = inspect::check_vouched(disk, WAL_DIR).err().filter(damage::is_evidence)?;
    Some(Damage { path: disk::join(WAL_DIR, inspect::VOUCHED), error })
}

/// The damage that has made the start fall back to an older snapshot, or to the WAL alone.
fn snapshot_damage(disk: &RealDisk, base: &Base<RealDisk>) -> Result<Vec<Damage>> {
    let recorded = base.recovered.recorded_snapshot;
    if base.damaged.is_empty() && recorded.is_none_or(|(index, _)| index <= base.snapshot_index()) {
        return Ok(Vec::new());
    }
    let mut found = snapshot::all_damage(disk, SNAP_DIR, recorded)?;
    found.retain(|found| damage::is_evidence(&found.error));
    Ok(found)
}

/// Restores or rebuilds the database, and applies the committed entries that it lacks.
fn replay(
    settings: &Settings,
    disk: &RealDisk,
    base: &mut Base<RealDisk>,
    cluster_id: u64,
) -> Result<(database::Restored, Tail)> {
    let mut restored = database::restore(disk, base, cluster_id)?;
    let database::Restored { state, store, catalog, .. } = &mut restored;
    state.found(settings.identity.voters.iter().copied().map(MemberId));
    let tail = catch_up(state, &*store, catalog, disk, base.recovered.take_entries(), settings.resident_bytes)?;
    Ok((restored, tail))
}

/// Puts the parts of an open directory together. The caller adds the locks and the audit.
fn assemble(
    disk: RealDisk,
    base: Base<RealDisk>,
    restored: database::Restored,
    tail: Tail,
    is_first_start: bool,
) -> Result<Opened> {
    let database::Restored { state, store, catalog, rebuilt } = restored;
    let newest = base.snapshot_index();
    let (mut snapshots, _) = snapshot::list(&disk, SNAP_DIR)?;
    snapshots.retain(|manifest| manifest.index() <= newest);
    let boot = base.recovered.boot;
    let wal = base.wal;
    let Tail { before, entries, hard_state } = tail;
    assert!(state.applied_index <= hard_state.commit, "what is applied is committed");
    let applied = (state.applied_index, state.applied_term);
    let database = Arc::new(Database { catalog: catalog.into(), store });
    Ok(Opened {
        disk,
        locks: Locks::new(),
        is_first_start,
        boot,
        state,
        database,
        rebuilt,
        snapshots,
        wal,
        applied,
        tail: LogTail { before, entries, hard_state },
        audit: Audit::default(),
    })
}

/// Warns before the state is read, since the kernel may kill the process then.
fn warn_of_memory(disk: &RealDisk, settings: &Settings) {
    let (manifests, _) = snapshot::list(disk, SNAP_DIR).unwrap_or_default();
    if let Some(why) = manifests.last().and_then(|newest| lacks_memory(newest.tally.records, settings.memory_bytes)) {
        tracing::warn!("{why}");
    }
}

/// Explains that `memory_bytes` are too few for the index of `records`, if so: the index always stays in memory.
fn lacks_memory(records: u64, memory_bytes: u64) -> Option<String> {
    let needed = records.saturating_mul(INDEX_RECORD_BYTES);
    (needed > memory_bytes).then(|| {
        let (needed, memory) = (needed >> 20, memory_bytes >> 20);
        format!(
            "the index of {records} keys and old revisions needs more than {needed} MiB of memory, and this process has \
             {memory} MiB: give it more"
        )
    })
}

#[cfg(test)]
mod tests;
