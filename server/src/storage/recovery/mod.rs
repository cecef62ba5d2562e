//! Opens a data directory after a clean stop, a crash or a power cut, and restores the member's state from it.
//!
//! `<data-dir>/member/` holds `identity`, `founders`, `wal/`, `snap/`, `ballast` and one `store-<machine boot>/`. The WAL may
//! have a folder of its own instead. Only the WAL and the snapshots are durable. The store is used if it passes the checks in
//! [`usable`]; else it is set aside and the state is restored from the newest snapshot and the WAL.

pub mod folder;
pub mod founders;
pub mod identity;
mod owner;
pub mod pair;
pub mod preload;
mod refusal;
pub mod small;
pub mod space;
mod unsynced;

pub use owner::{is_blank, owner};

use crate::failpoint::failpoint;
use crate::limits::INDEX_RECORD_BYTES;
use crate::storage::damage;
use crate::storage::disk::RealDisk;
use crate::storage::store::budget::MemoryBudget;
use crate::storage::store::sled::SledStore;
use anyhow::{Context, Result, bail};
use identity::Identity;
use mechi_core::apply::state::State;
use mechi_core::disk::{self, Disk};
use mechi_core::entry::LogTail;
use mechi_core::flush::Flusher;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::{Base, Tail, catch_up, open_base, term_at};
use mechi_core::restore;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, Damage};
use mechi_core::store::applied::Applied;
use mechi_core::store::usable::{self, Folder, Unusable};
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::{Wal, WalOptions, inspect};
use mechi_proto::etcdserverpb as pb;
use preload::Preloaded;
use small::SmallFile;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The WAL's folder in the data directory; `--wal-dir` may replace it.
pub const WAL_DIR: &str = "member/wal";

/// The snapshots' folder in the data directory.
pub const SNAP_DIR: &str = "member/snap";

/// This file is locked, so that only one process uses the data directory.
pub(crate) const LOCK: &str = "lock";

/// The same for the folder of `--wal-dir`. It has another name, since that folder may be the data directory itself.
const LOG_LOCK: &str = "member/wal/log-lock";

/// Time for opening the store, and for each GiB of it as much again.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Bytes of the store's own cache.
    pub cache_bytes: u64,
    /// Bytes of values that may stay in memory.
    pub resident_bytes: u64,
    /// Memory that the process may use, as the machine or the cgroup allows.
    pub memory_bytes: u64,
    /// Whether it is worth a report if there is no store.
    pub expects_store: bool,
    /// The id of this boot of the machine: [`folder::machine_boot`], except in tests.
    pub machine_boot: String,
}

/// An opened data directory. All of it is durable except the store.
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
    /// The store; it may lack the newest changes of [`Opened::state`].
    pub store: Arc<SledStore>,
    /// Knows which changes the store holds, and writes the others.
    pub flusher: Flusher,
    /// Why the store that was expected could not be used; the state came from snapshot and WAL then.
    pub rebuilt: Option<Unusable>,
    /// The snapshots on disk, oldest first; the last one is verified.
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
/// - Errors: a sentence for the person who starts the member, with the directory and the cause. Nothing was changed then,
///   except that an unusable store may have been set aside.
pub fn open(settings: &Settings) -> Result<Opened> {
    open_with(settings, None)
}

/// Like [`open`]. A `preloaded` state is not read again, if its snapshot is the newest verified one.
pub fn open_with(settings: &Settings, preloaded: Option<Preloaded>) -> Result<Opened> {
    let dir = &settings.data_dir;
    let disk = RealDisk::new(dir).with_log_in(settings.wal_dir.clone()).with_syncs(settings.syncs);
    folder::ensure(&disk, dir, "data directory")?;
    folder::refuse_foreign(&disk)?;
    let mut locks = vec![lock(&disk, LOCK, dir, "data directory")?];
    let known = owner::read(&disk)?;
    match &known {
        Some(found) => {
            settings.identity.check(found, &dir.display().to_string())?;
            pair::check(&disk, found.member_id)?;
        }
        None => owner::refuse_used(&disk)?,
    }
    if let Some(log) = &settings.wal_dir {
        folder::ensure(&disk, log, "the WAL's directory")?;
        locks.push(lock(&disk, LOG_LOCK, log, "the WAL's directory")?);
    }
    open_files(settings, disk, locks, preloaded, known)
        .with_context(|| format!("open data directory {}", dir.display()))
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
fn open_files(
    settings: &Settings,
    disk: RealDisk,
    locks: Locks,
    preloaded: Option<Preloaded>,
    known: Option<Identity>,
) -> Result<Opened> {
    let (is_first_start, member) = (known.is_none(), settings.identity.member_id);
    for path in ["member", WAL_DIR, SNAP_DIR] {
        disk::ensure_dir(&disk, path).with_context(|| format!("create {path}"))?;
    }
    folder::protect(&disk.resolve("member"));
    let unsynced = unsynced::look(&disk, &settings.machine_boot)?;
    let refuse = |error: Fatal| match error {
        Fatal::Corrupt { .. } if unsynced.is_doubtful => refusal::of_base(&disk, error, member).context(unsynced::LOST),
        error => refusal::of_base(&disk, error, member),
    };
    let mut repaired = Vec::new();
    if !is_first_start {
        inspect::check_begun(&disk, WAL_DIR).map_err(refuse)?;
        repaired.extend(vouched_damage(&disk));
    }
    let decoded = preloaded.as_ref().map(Preloaded::manifest).cloned();
    let (base, preloaded) = std::thread::scope(|scope| {
        let base = scope.spawn(|| open_base(&disk, WAL_DIR, SNAP_DIR, settings.wal, decoded.as_ref()));
        let preloaded = preloaded.or_else(|| preload::newest(settings, &disk));
        (base.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), preloaded)
    });
    let base = base.map_err(refuse)?;
    unsynced::note(&disk, unsynced, &settings.machine_boot)?;
    failpoint!(if base.snapshot.is_some() && base.recovered.first_index > base.recovered.last_index, "snap_after_apply");
    for error in &base.damaged {
        tracing::warn!(%error, "a snapshot cannot be used");
    }
    if let Some(cut) = &base.recovered.cut {
        tracing::info!(file = %cut.file, offset = cut.offset, batches = cut.batches, "removed an incomplete write from the end of the WAL");
    }
    pair::tie(&disk, is_first_start)?;
    if is_first_start {
        founders::store(&disk, settings.identity.cluster_id, &settings.founders)?;
        settings.identity.store(&disk)?;
    }
    if let Some(manifest) = &base.snapshot {
        identity::mark_level(&disk, manifest.meta.feature_level);
    }
    let snapshots = snapshot_damage(&disk, &base)?;
    let restored = restore_state(settings, disk, locks, base, preloaded, is_first_start);
    let mut opened = restored.map_err(|error| refusal::advise(error, member))?;
    if matches!(opened.rebuilt, Some(Unusable::Damaged(_))) {
        let path = folder::store_path(Path::new("member"), &settings.machine_boot).display().to_string();
        repaired.push(Damage { path, error: Fatal::EngineLost("the database has failed its checks".into()) });
    }
    let small_files = small::files(&opened.disk, settings, known.as_ref().unwrap_or(&settings.identity), &opened.state);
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

/// Restores the state, from the store if it is usable, and applies the committed entries that are missing in it.
fn restore_state(
    settings: &Settings,
    disk: RealDisk,
    locks: Locks,
    base: Base<RealDisk>,
    preloaded: Option<Preloaded>,
    is_first_start: bool,
) -> Result<Opened> {
    let member = settings.data_dir.join("member");
    if let Some(manifest) = &base.snapshot
        && let Some(why) = lacks_memory(manifest.tally.records, settings.memory_bytes)
    {
        // The kernel may kill the process soon, so this is logged before the state is read.
        tracing::warn!("{why}");
    }
    let (restored, rebuilt) = match reuse(settings, &disk, &base)? {
        Ok(restored) => (restored, None),
        Err(why) => {
            if why != Unusable::Absent {
                tracing::warn!(%why, "the database is rebuilt from snapshot and WAL");
            }
            // Unless changes are flushed by age, a member whose data fits into memory has no store.
            let missed = why != Unusable::Absent || settings.expects_store;
            (rebuild(settings, &disk, &member, &base, preloaded)?, missed.then_some(why))
        }
    };
    let Restored { mut state, store, mut flusher } = restored;
    state.found(settings.identity.voters.iter().copied().map(MemberId));
    let newest = base.snapshot_index();
    let (mut snapshots, _) = snapshot::list(&disk, SNAP_DIR)?;
    snapshots.retain(|manifest| manifest.index() <= newest);
    let boot = base.recovered.boot;
    let Base { wal, recovered, .. } = base;
    let tail = catch_up(&mut state, &store, &mut flusher, &disk, recovered, settings.resident_bytes)?;
    let Tail { before, entries, hard_state } = tail;
    assert!(state.applied_index <= hard_state.commit, "what is applied is committed");
    let applied = (state.applied_index, state.applied_term);
    let store = Arc::new(store);
    Ok(Opened {
        disk,
        locks,
        is_first_start,
        boot,
        state,
        store,
        flusher,
        rebuilt,
        snapshots,
        wal,
        applied,
        tail: LogTail { before, entries, hard_state },
        audit: Audit::default(),
    })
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

/// Sets every store of a stopped member aside, so that the next start restores the state from snapshot and WAL.
pub fn set_stores_aside(data_dir: &Path) -> Result<()> {
    let disk = RealDisk::new(data_dir);
    folder::stores(&disk.resolve("member"))?.iter().try_for_each(|(_, path)| folder::set_aside(&disk, path))
}

/// The state as of the store or the newest snapshot.
struct Restored {
    state: State,
    store: SledStore,
    flusher: Flusher,
}

/// Restores the state from the existing store. A store that cannot be used is set aside, and the reason returned.
fn reuse(settings: &Settings, disk: &RealDisk, base: &Base<RealDisk>) -> Result<Result<Restored, Unusable>> {
    let member = &disk.resolve("member");
    let boot = &settings.machine_boot;
    let clean = base.recovered.clean;
    let mut folders = folder::stores(member)?;
    // The store of this boot comes first; one of another boot is used only if it is the only one.
    folders.sort_by_key(|(made_in, _)| made_in != boot);
    let mut folders = folders.into_iter();
    let Some((made_in, path)) = folders.next() else { return Ok(Err(Unusable::Absent)) };
    for (_, path) in folders {
        folder::set_aside(disk, &path)?;
    }
    if let Err(why) = usable::folder(&Folder { made_in: &made_in, boot, clean }) {
        folder::set_aside(disk, &path)?;
        return Ok(Err(why));
    }
    let own = folder::store_path(member, boot);
    if path != own {
        std::fs::rename(&path, &own).with_context(|| format!("rename {}", path.display()))?;
    }
    match restore_from(settings, &own, base) {
        Ok(restored) => Ok(Ok(restored)),
        Err(why) => {
            folder::set_aside(disk, &own)?;
            Ok(Err(why))
        }
    }
}

/// Opens a store, compares it with the WAL, and restores the state from it.
fn restore_from(settings: &Settings, folder: &Path, base: &Base<RealDisk>) -> Result<Restored, Unusable> {
    let damaged = |error: Fatal| Unusable::Damaged(error.to_string());
    let store = open_store(settings, folder).map_err(damaged)?;
    let recovered = &base.recovered;
    let applied = Applied::load(&store).map_err(damaged)?;
    let applied = usable::applied(applied.as_ref(), recovered.clean, recovered.first_index, base.last_index())?;
    if let Some(term) = term_at(recovered, applied.index).filter(|term| *term != applied.term) {
        let detail = format!("its entry {} has term {}, the WAL's has term {term}", applied.index, applied.term);
        return Err(Unusable::Damaged(detail));
    }
    let (state, flusher) = restore::restore(&store, &applied, settings.resident_bytes).map_err(damaged)?;
    Ok(Restored { state, store, flusher })
}

/// Restores the state from the newest snapshot, if there is one. A new store is filled only if the data does not fit into
/// memory.
fn rebuild(
    settings: &Settings,
    disk: &RealDisk,
    member: &Path,
    base: &Base<RealDisk>,
    preloaded: Option<Preloaded>,
) -> Result<Restored> {
    base.check_meets()?;
    // Stores that were set aside are kept until the member runs, unless the new store may need their space.
    let (_, free) = crate::storage::space::disk_bytes(&settings.data_dir).context("query the disk's free space")?;
    let aside: u64 = folder::aside(member)?.iter().map(|path| folder::bytes(path)).sum();
    if free < aside.saturating_mul(2) {
        folder::remove_aside(member)?;
    }
    let path = folder::store_path(member, &settings.machine_boot);
    let unused = || SledStore::when_needed(&path, settings.cache_bytes);
    let Some(manifest) = &base.snapshot else {
        return Ok(Restored { state: State::empty(), store: unused(), flusher: Flusher::new(None) });
    };
    let budget = MemoryBudget { limit: settings.resident_bytes };
    if manifest.tally.bytes <= budget.near() {
        let state = match preloaded.and_then(|preloaded| preloaded.state_of(manifest)) {
            Some(state) => state,
            None => restore::from_snapshot(disk, SNAP_DIR, manifest)?,
        };
        return Ok(Restored { state, store: unused(), flusher: Flusher::new(None) });
    }
    let store = open_store(settings, &path)?;
    let applied = restore::rebuild(&store, disk, SNAP_DIR, manifest)?;
    let (state, flusher) = restore::restore(&store, &applied, settings.resident_bytes)?;
    Ok(Restored { state, store, flusher })
}

fn open_store(settings: &Settings, folder: &Path) -> Result<SledStore, Fatal> {
    let gibibytes = u32::try_from(folder::bytes(folder) >> 30).unwrap_or(u32::MAX);
    SledStore::open(folder, settings.cache_bytes, OPEN_TIMEOUT.saturating_mul(gibibytes.saturating_add(1)))
}

#[cfg(test)]
mod tests;
