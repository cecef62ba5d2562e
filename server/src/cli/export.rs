//! `mechi export`: writes a snapshot in etcd's format from the data directory of a stopped member, which it only reads.
//!
//! sled writes when it opens a database, and released versions had other formats. So the state comes from the durable
//! base, snapshot and WAL, which is replayed into a scratch database. If those are damaged, it is salvaged.

mod losses;

use super::dump::ReadOnly;
use crate::backup::Exports;
use crate::limits::{EXPORT_PROGRESS_INTERVAL, EXPORT_RESIDENT_BYTES_MAX};
use crate::read::view::Reads;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::{self, Identity, UnknownFormat};
use crate::storage::recovery::pair::{self, Tie};
use crate::storage::recovery::salvage::DatabaseFiles;
use crate::storage::recovery::{LOCK, folder, tag};
use crate::storage::store::{Database, SledStore};
use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use mechi_core::apply::state::State;
use mechi_core::disk::{Disk, sectors};
use mechi_core::outcome::Fatal;
use mechi_core::salvage::{self, Damaged, Evidence, Reading, Remains, Salvage};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::types::MemberId;
use mechi_core::wal::{Recovered, inspect};
use mechi_core::{restore, snapshot};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

/// The folders below `member/`.
const WAL: &str = "wal";
const SNAP: &str = "snap";

const UNREADABLE: &str = "check disk, mount and permissions";

const EXAMPLES: &str = "\
The data directory is only read, and may be on a full or read-only disk. The folder of FILE needs room for about twice
the data, or four times if files are damaged. Of several members, export the one with the highest term and index in
this command's output.

Examples:
  mechi export /mnt/backup.db --data-dir=/var/lib/mechi";

/// Write a snapshot, like that of `mechictl snapshot save`, from the data directory of a stopped member
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(bin_name = "mechi export", no_binary_name = true, after_help = EXAMPLES)]
pub(super) struct Arguments {
    /// The snapshot file, which must not exist
    file: PathBuf,
    /// The member's data directory
    #[arg(long, value_name = "DIR", default_value = "default.etcd")]
    data_dir: PathBuf,
    /// The member's WAL directory, if it is not in the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Leave out the last entries of the WAL, which are not known to be committed but may have been acknowledged
    #[arg(long)]
    only_committed: bool,
    /// If some data has no intact copy, save the rest, and list what is missing
    #[arg(long)]
    allow_loss: bool,
    /// Ignore a damaged or lost WAL, and lose all writes that only it has
    #[arg(long, conflicts_with_all = ["only_committed", "wal_dir", "allow_loss"])]
    without_log: bool,
}

/// Runs the export; `args` are those after `export`.
///
/// - Shape: exit code 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    match export(&Arguments::parse_from(args)) {
        // A reader that closed the pipe has seen enough.
        Ok(lines) => {
            let _ = writeln!(std::io::stdout(), "{}", lines.join("\n"));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("mechi export: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn export(arguments: &Arguments) -> Result<Vec<String>> {
    let Arguments { file, data_dir, .. } = arguments;
    let shown = data_dir.display();
    ensure!(
        data_dir.join("member").is_dir(),
        "{shown} is no data directory of a member: it has no folder member/. Name it with --data-dir"
    );
    ensure!(
        folder::is_own(&RealDisk::new(data_dir))? || !data_dir.join("member/snap/db").exists(),
        "{shown} is a data directory of etcd: `mechi import` reads it"
    );
    let _lock = lock(data_dir)?;
    let scratch = Scratch::beside(arguments)?;
    eprintln!("reading {shown}");
    let store = SledStore::new(RealDisk::new(&scratch.0).with_syncs(false), "store", SNAP);
    let mut notes = Vec::new();
    let (state, catalog) = read(arguments, &scratch.0, &store, &mut notes)?;
    let (keys, revision, cluster) = (state.mvcc.live_keys(), state.mvcc.revision(), state.cluster_id);
    if !state.quotas.is_empty() {
        notes.push("the file has the quota rules: Mechi restores them, and etcd does not enforce them".to_owned());
    }
    let (term, index) = (state.applied_term, state.applied_index);
    let database = Arc::new(Database { catalog: catalog.into(), store });
    // A failure of the scratch database ends the export with its error.
    let reads = Reads::new(Arc::new(state.into()), database.clone(), Arc::default(), 0, Arc::new(|_| ()));
    let mut reported = Instant::now();
    Exports::new(reads).make()?.save(file, |written, total| {
        if reported.elapsed() >= EXPORT_PROGRESS_INTERVAL {
            reported = Instant::now();
            eprintln!("wrote {} of {} MiB", written >> 20, total >> 20);
        }
    })?;
    // Before its files are removed.
    let _ = database.store.close();
    let done = format!("exported {keys} keys at revision {revision} to {}", file.display());
    Ok([vec![done, format!("it is the state of cluster {cluster:x} at term {term} and index {index}")], notes].concat())
}

/// Keeps a member from starting on the directory until the result is dropped.
fn lock(data_dir: &Path) -> Result<Option<File>> {
    let path = data_dir.join(LOCK);
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.with_context(|| format!("open {}", path.display()))?,
    };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(Errno::WOULDBLOCK) => {
            bail!("a member runs on {}: use `mechictl snapshot save`, or stop it first", data_dir.display())
        }
        locked => locked.map(|()| Some(file)).with_context(|| format!("lock {}", path.display())),
    }
}

/// Computes the state, with its older values in `store`.
fn read(arguments: &Arguments, scratch: &Path, store: &SledStore, notes: &mut Vec<String>) -> Result<(State, Catalog)> {
    let disk = &ReadOnly::new(&arguments.data_dir.join("member"), arguments.wal_dir.as_deref());
    let identity = fs::read(arguments.data_dir.join(identity::PATH)).map_err(anyhow::Error::from);
    let (cluster_id, member_id, voters) = match identity.and_then(|bytes| Identity::decode(&bytes)) {
        Ok(identity) => (identity.cluster_id, identity.member_id, identity.voters),
        Err(error) if error.is::<UnknownFormat>() => return Err(error.context(identity::PATH)),
        Err(error) => {
            notes.push(format!("{} was not used: {error:#}", identity::PATH));
            (0, 0, Vec::new())
        }
    };
    let databases = DatabaseFiles::all(&arguments.data_dir, scratch);
    let database = DatabaseFiles::fullest(&databases);
    // The versions without this database had no file `vouched` either.
    let has_had_vouched = tag::is_in(disk, "") || !database.generations().is_empty();
    let member = Damaged { disk, wal: WAL, snapshots: SNAP, has_had_vouched, member_id, cluster_id, voters: &voters };
    let evidence = Evidence::read(&member, &databases, Reading::Confirmed).context(UNREADABLE)?;

    let out = &RealDisk::new(scratch).with_syncs(false);
    out.create_dir(SNAP)?;
    let scratch = salvage::Scratch { disk: out, dir: SNAP, store, resident_bytes: EXPORT_RESIDENT_BYTES_MAX };
    let mut salvage = Salvage::new(member, database, &evidence, scratch);
    if arguments.without_log {
        let newest = salvage.newest()?.context(
            "without its WAL the directory has no complete snapshot or checkpoint: --allow-loss saves what is left",
        )?;
        notes.push(format!("the WAL was ignored: all writes after revision {} are missing", newest.meta.revision));
        return Ok(salvage.load(Some(&newest))?);
    }
    check_pair(disk, arguments)?;
    let open_wal = |base: Option<&Manifest>| {
        inspect::recovered(disk, WAL, base.map(|base| (base.index(), base.term())), EXPORT_RESIDENT_BYTES_MAX)
    };
    let (newest, damaged) = match snapshot::newest_verified(disk, SNAP) {
        Err(Fatal::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Default::default(),
        listed => listed?,
    };
    let (damaged, too_new): (Vec<_>, Vec<_>) = damaged.into_iter().partition(|it| !matches!(it, Fatal::TooOld { .. }));
    too_new.into_iter().try_for_each(Err)?;
    notes.extend(damaged.iter().map(|error| format!("a snapshot was not used: {error}")));
    notes.dedup();
    let is_damage = |error: &Fatal| match error {
        Fatal::Io { source, .. } => source.kind() == ErrorKind::NotFound || sectors::is_unreadable(source),
        error => matches!(error, Fatal::Corrupt { .. }),
    };

    // Replays the WAL after a whole state. Also returns the number of entries that are not known to be committed.
    let replay = |(mut state, mut catalog): (State, Catalog), mut wal: Recovered| {
        state.found(voters.iter().copied().map(MemberId));
        // The commit index is recorded late, so a kill leaves acknowledged writes above it.
        let commit = wal.hard_state.commit.max(state.applied_index);
        let last = wal.last_index;
        if !arguments.only_committed {
            wal.hard_state.commit = last;
        }
        evidence.replay((&mut state, &mut catalog), store, disk, wal, EXPORT_RESIDENT_BYTES_MAX)?;
        let unknown = last.saturating_sub(if arguments.only_committed { state.applied_index } else { commit });
        Ok::<_, Fatal>((state, catalog, unknown))
    };

    let wal = open_wal(newest.as_ref());
    if let Ok(wal) = &wal {
        evidence.check_origin(disk, wal).context("nothing was exported; --without-log ignores the WAL")?;
    }
    let replayed = wal.and_then(|wal| {
        evidence.check_wal(disk, &wal)?;
        let base = match &newest {
            Some(manifest) => restore::rebuild(store, disk, SNAP, manifest, Sizes::default())?,
            None => salvage.load(None)?,
        };
        replay(base, wal)
    });
    let (state, catalog, unknown) = match replayed {
        Ok(replayed) => replayed,
        Err(error) if is_damage(&error) => {
            eprintln!("the intact snapshots and the WAL do not suffice ({error}): looking for intact copies");
            let Some(complete) = salvage.complete()? else {
                return losses::accept(salvage.partial(!arguments.only_committed)?, arguments.allow_loss, notes);
            };
            notes.push("files are damaged, but all data had an intact copy: nothing is missing".into());
            replay(salvage.load(Some(&complete))?, open_wal(Some(&complete))?)?
        }
        Err(error @ Fatal::Io { .. }) => return Err(error).context(UNREADABLE),
        Err(error) => return Err(error.into()),
    };
    ensure!(!state.members.is_empty(), "{} holds no cluster's data", arguments.data_dir.display());
    if unknown > 0 && (arguments.only_committed || state.members.len() > 1) {
        let fate = if arguments.only_committed { "left out" } else { "included" };
        notes.push(format!("the last {unknown} entries of the WAL are not known to be committed, and were {fate}"));
    }
    Ok((state, catalog))
}

/// Refuses a missing WAL, and that of another member.
fn check_pair(disk: &ReadOnly, arguments: &Arguments) -> Result<()> {
    let (data, log) = (arguments.data_dir.display(), disk.resolve(WAL));
    if !pair::has_log(disk, WAL)? {
        let last = Tie::read(disk, "").ok().flatten().map(|tie| format!("; it was last in {}", tie.other));
        let (log, last) = (log.display(), last.unwrap_or_default());
        ensure!(
            arguments.allow_loss,
            "{log} holds no WAL{last}: name its folder with --wal-dir. If it is lost, --allow-loss saves what is left"
        );
        return Ok(());
    }
    ensure!(
        !tag::differ(disk, "", WAL),
        "the WAL in {} is not that of data directory {data}, but of another member or cluster",
        log.display()
    );
    if arguments.wal_dir.is_some() {
        let (own, its) = (Tie::read(disk, "")?, Tie::read(disk, WAL)?);
        let fits = Tie::fits(own.as_ref(), its.as_ref(), &pair::place(&arguments.data_dir));
        // Without the files `pair`, the WAL was in the data directory.
        let is_usual = pair::place(&log) == pair::place(&arguments.data_dir.join("member").join(WAL));
        ensure!(
            fits && (its.is_some() || is_usual),
            "the WAL in {} is not that of data directory {data}",
            log.display()
        );
    }
    Ok(())
}

/// A folder beside the new file; removed when dropped.
struct Scratch(PathBuf);

impl Scratch {
    /// Also refuses a file that exists, or that would be among the member's files.
    fn beside(Arguments { file, data_dir, wal_dir, .. }: &Arguments) -> Result<Self> {
        let shown = file.display();
        ensure!(fs::symlink_metadata(file).is_err(), "{shown} exists: name a new file");
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let parent = parent.canonicalize().with_context(|| format!("find the folder of {shown}"))?;
        let is_within = |own: &PathBuf| own.canonicalize().is_ok_and(|own| parent.starts_with(own));
        let is_own = is_within(data_dir) || wal_dir.iter().any(is_within);
        ensure!(!is_own, "{shown} is within the member's folders, which an export only reads: name another place");
        let path = parent.join(format!("mechi-export-{}", folder::unique_name()));
        fs::DirBuilder::new().mode(0o700).create(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
