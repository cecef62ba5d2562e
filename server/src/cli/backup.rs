//! `mechi backup`: checks a target, and lists, verifies and restores its backups. It needs no running member.

use super::import;
use crate::archive::backup::Backup;
use crate::archive::history::{self, Recorder};
use crate::archive::layout::{Cluster, Point};
use crate::archive::restore::{self, Restored};
use crate::archive::target::{Target, User};
use crate::archive::{coverage, now_ms, probe, undone};
use crate::backup::RESTORE_BUMP;
use crate::backup::import::alarm_notes;
use crate::config::backup::Location;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder;
use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Parser, ValueEnum};
use mechi_core::disk::own::{self, Folder};
use mechi_core::types::KeyRange;
use mechi_text::moment::{self, Moment, time};
use serde_json::json;
use std::cell::Cell;
use std::ffi::OsString;
use std::fs;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const UNLISTED: &str = "later changes of users, roles and authentication are undone, and cannot be listed";

const EXAMPLES: &str = "\
A restore reads and checks all that it needs before it writes. A data directory begins a new cluster: stop all members
of the old one first, and keep them stopped. For several members, run it on each with the same --at=REVISION.

Examples:
  mechi backup restore /mnt/backups/mechi --data-dir=/var/lib/mechi
  mechi backup restore s3://bucket/mechi --key-file=backup.key --at=10m --snapshot-file=before.db";

/// List, verify and restore the backups that members make with --backup-to
#[derive(Debug, Parser)]
#[command(bin_name = "mechi backup", no_binary_name = true)]
pub(super) enum Command {
    /// Test a target and its credentials: list, write, read and delete an object
    Check {
        /// The directory or s3://BUCKET/PREFIX for --backup-to; S3 is configured by the AWS_ variables
        target: String,
        /// The file for --backup-key-file
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
    },
    /// Show which revisions and times can be restored; needs no key
    List {
        #[command(flatten)]
        source: Source,
        /// Output format
        #[arg(short, long, value_name = "FORMAT", default_value = "simple")]
        write_out: Format,
    },
    /// Read every object, apply all changes, and compare the digests with the cluster's
    Verify(Source),
    /// Make a data directory or an etcd snapshot file from a moment of the backups
    #[command(after_help = EXAMPLES)]
    Restore(Box<Restore>),
    /// Print the changes of keys in one backup, for mechictl
    #[command(hide = true)]
    Changes(Changes),
}

#[derive(Debug, Args)]
pub(super) struct Changes {
    #[command(flatten)]
    source: Source,
    /// The first key, in base64
    #[arg(long)]
    key: String,
    /// The end of the range as in a request, in base64
    #[arg(long)]
    range_end: String,
    /// The last revision to print, which also selects the backup
    #[arg(long, default_value_t = i64::MAX)]
    until: i64,
    /// Print the values
    #[arg(long)]
    values: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Simple,
    Table,
    Json,
}

#[derive(Debug, Args)]
pub(super) struct Source {
    /// The directory or s3://BUCKET/PREFIX that --backup-to names; S3 is configured by the AWS_ variables
    source: String,
    /// The file that --backup-key-file names
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Only the cluster with this id or this folder
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Only the backup with this name or number
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Where values wait while changes are applied [beside the result; for verify, TMPDIR]
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("result").required(true).args(["snapshot_file", "data_dir"]))]
pub(super) struct Restore {
    #[command(flatten)]
    source: Source,
    /// A revision, a time like 2026-03-01T14:05:00Z, or a duration ago like 10m [the newest state]
    #[arg(long, value_name = "REVISION|TIME", allow_hyphen_values = true)]
    at: Option<String>,
    /// Write this snapshot file, which must not exist
    #[arg(long, value_name = "FILE")]
    snapshot_file: Option<PathBuf>,
    /// Make this data directory, which must be empty or missing
    #[arg(long, value_name = "DIR")]
    data_dir: Option<OsString>,
    /// The WAL directory, if the member will have a --wal-dir
    #[arg(long, value_name = "DIR", conflicts_with = "snapshot_file")]
    wal_dir: Option<OsString>,
    /// This member's name [default: default]
    #[arg(long, conflicts_with = "snapshot_file")]
    name: Option<OsString>,
    /// All members of the new cluster with their peer URLs: name=url,... [only this member]
    #[arg(long, value_name = "MEMBERS", conflicts_with = "snapshot_file")]
    initial_cluster: Option<OsString>,
    /// Distinguishes clusters with the same URLs; choose another one to restore the same moment again [etcd-cluster]
    #[arg(long, value_name = "TOKEN", conflicts_with = "snapshot_file")]
    initial_cluster_token: Option<OsString>,
    /// This member's peer URLs
    #[arg(long, value_name = "URLS", conflicts_with = "snapshot_file")]
    initial_advertise_peer_urls: Option<OsString>,
    /// Raise the revision by so much and compact all older ones, so that clients read everything again
    #[arg(long, value_name = "N", default_value_t = RESTORE_BUMP, conflicts_with = "snapshot_file")]
    bump_revision: i64,
}

/// Runs the command; `args` are those after `backup`.
///
/// - Shape: exit code 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let done = match Command::parse_from(args) {
        Command::Check { target, key_file } => check(&target, key_file.as_deref()),
        Command::List { source, write_out } => list(&source, write_out),
        Command::Verify(source) => verify(&source),
        Command::Restore(arguments) => arguments.run(),
        Command::Changes(arguments) => arguments.run(),
    };
    done.inspect_err(|error| eprintln!("mechi backup: {error:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// A reader that closed the pipe has seen enough.
fn say(line: impl std::fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Shows a `line` now and then.
fn progress(line: impl Fn(u64, u64) -> String) -> impl Fn(u64, u64) {
    let shown = Cell::new(Instant::now());
    move |done, all| {
        if shown.get().elapsed() >= PROGRESS_INTERVAL {
            shown.set(Instant::now());
            eprintln!("{}", line(done, all));
        }
    }
}

fn check(target: &str, key_file: Option<&Path>) -> Result<()> {
    let location: Location = target.parse().map_err(|why| anyhow!("the target {why}"))?;
    let target = Target::open(&location, key_file, User::Command, None)?;
    probe::run(&target, |step| say(format!("{step}: ok")))?;
    let clusters = Cluster::all(&target)?;
    let has_key = |cluster: &Cluster| clusters.iter().any(|it| it.is_same(cluster) && it.key == target.key_id());
    for cluster in clusters.iter().filter(|cluster| cluster.key.is_some() && !has_key(cluster)) {
        say(format!("note: the backups in {cluster} are encrypted with another key than --key-file names"));
    }
    Ok(())
}

impl Source {
    fn open(&self) -> Result<(Target, Vec<Cluster>)> {
        let location: Location = self.source.parse().map_err(|why| anyhow!("the source {why}"))?;
        let target = Target::open(&location, self.key_file.as_deref(), User::Command, None)?;
        let clusters = restore::clusters(&target, self.cluster.as_deref()).with_context(|| location.to_string())?;
        Ok((target, clusters))
    }

    fn backups(&self, target: &Target, cluster: &Cluster) -> Result<Vec<Backup>> {
        let Some(wanted) = &self.backup else { return coverage::list(target, cluster, |_| true) };
        let number = wanted.parse::<u64>().ok().map(|number| format!("{number:06}-"));
        let is_it = |name: &str| name == wanted || number.as_ref().is_some_and(|number| name.starts_with(number));
        let backups = coverage::list(target, cluster, is_it)?;
        ensure!(!backups.is_empty(), "the cluster {cluster} has no backup {wanted:?}: `list` shows the names");
        Ok(backups)
    }

    /// The backups as a reader finds them: an object that is marked as damaged counts if it can be read.
    fn reexamined_backups(&self, target: &Target, cluster: &Cluster) -> Result<Vec<Backup>> {
        self.backups(target, cluster)?.iter().map(|backup| backup.reexamine(target)).collect()
    }

    /// Replays one of `backups`, and shows the progress.
    fn read(
        &self,
        target: &Target,
        backups: &[Backup],
        backup: &Backup,
        moment: Option<Moment>,
        near: &Path,
    ) -> Result<Restored> {
        let progress = progress(|done, all| format!("{}: read {done} of {all} objects", backup.name()));
        Restored::read(target, backups, backup, moment, self.scratch(near), &progress)
    }

    fn scratch<'a>(&'a self, near: &'a Path) -> &'a Path {
        self.scratch_dir.as_deref().or(near.ancestors().find(|folder| folder.is_dir())).unwrap_or(Path::new("."))
    }
}

fn list(source: &Source, format: Format) -> Result<()> {
    let ((target, clusters), mut all) = (source.open()?, Vec::new());
    for cluster in clusters {
        let backups = source.backups(&target, &cluster)?;
        if format != Format::Json {
            let key = cluster.key.map_or("not encrypted".into(), |key| format!("encrypted with the key {key:08x}"));
            say(format!("cluster {:x}, {key}, in the folder {cluster}\n{}", cluster.id, table(&backups)));
        }
        let forked = coverage::forked(&backups);
        let point = |it: Point| json!({"revision": it.revision, "time": time(it.time_ms)});
        all.extend(backups.iter().map(|it| {
            json!({
                "cluster": format!("{:x}", cluster.id), "folder": it.folder, "encrypted": cluster.key.is_some(),
                "from": it.start.map(point), "to": it.start.map(|_| point(it.end)), "proven": it.proven.map(point),
                "bytes": it.full_bytes + it.changes_bytes, "damage": it.flaw, "restorable": it.is_restorable,
                "forked": forked.contains(it.name()),
            })
        }));
    }
    if format == Format::Json {
        say(json!(all));
    }
    Ok(())
}

/// A row for each backup, and a line for each gap and each fork.
fn table(backups: &[Backup]) -> String {
    let mut rows = vec![["BACKUP", "REVISIONS", "FROM", "TO", "MIB", "STATE"].map(String::from)];
    for backup in backups {
        let state = match (&backup.flaw, backup.start, backup.proven) {
            (Some(flaw), ..) => format!("DAMAGED: {flaw}"),
            (_, None, _) => "unfinished".into(),
            (_, _, None) => "not proven".into(),
            (_, _, Some(proven)) => format!("proven to revision {}", proven.revision),
        };
        let [revisions, from, to] = backup.start.map_or(["-"; 3].map(String::from), |start| {
            [format!("{}-{}", start.revision, backup.end.revision), time(start.time_ms), time(backup.end.time_ms)]
        });
        let mib = format!("{:.1}", (backup.full_bytes + backup.changes_bytes) as f64 / f64::from(1 << 20));
        rows.push([backup.name().to_owned(), revisions, from, to, mib, state]);
    }
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let mut text = String::new();
    for row in &rows {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}  ", width(column)));
        text += cells.collect::<String>().trim_end();
        text.push('\n');
    }
    for coverage::Gap { first, last, between_ms: (from, to) } in coverage::gaps(backups) {
        text += &format!("gap: no backup has the revisions {first}-{last}, {} to {}\n", time(from), time(to));
    }
    text + &forks(backups)
}

/// A line for each fork.
fn forks(backups: &[Backup]) -> String {
    let (forked, mut text) = (coverage::forked(backups), String::new());
    for backup in backups {
        for other in backup.forks.iter().filter(|other| forked.contains(other.as_str())) {
            let what =
                if other == backup.name() { "two histories".into() } else { format!("another history than {other}") };
            text += &format!("fork: {} has {what}; a restore needs --backup\n", backup.name());
        }
    }
    text
}

fn verify(source: &Source) -> Result<()> {
    let (target, clusters) = source.open()?;
    let (mut whole, mut failed) = (0, 0);
    let cluster = restore::only(&target, &clusters)?;
    for other in clusters.iter().filter(|other| **other != cluster) {
        eprintln!("the backups in {other} have another key, and are not verified");
    }
    let backups = source.reexamined_backups(&target, &cluster)?;
    eprint!("{}", forks(&backups));
    for backup in &backups {
        let name = backup.name();
        if backup.start.is_none() && backup.flaw.is_none() {
            say(format!("{name}: unfinished"));
            continue;
        }
        match source.read(&target, &backups, backup, None, &std::env::temp_dir()) {
            Ok(state) => {
                whole += 1;
                say(format!("{name}: verified, {} keys at revision {}", state.keys, state.meta.revision));
            }
            Err(error) => {
                failed += 1;
                say(format!("{name}: FAILED: {error:#}"));
            }
        }
    }
    ensure!(failed == 0, "{failed} of {} backups failed", whole + failed);
    ensure!(whole > 0, "no backup has a complete full copy");
    let reached = coverage::newest(&backups).filter(|_| source.backup.is_none()).map_or(u64::MAX, |it| it.end.index);
    ensure!(
        rekeyed(&target, &clusters, &cluster)?.iter().all(|(index, _)| *index <= reached),
        "the newest backups have another key: give that --key-file, or --cluster={cluster} for only these"
    );
    Ok(())
}

/// For each of the `clusters` beside the `chosen` one: its newest index, and a line about it after a line break.
fn rekeyed(target: &Target, clusters: &[Cluster], chosen: &Cluster) -> Result<Vec<(u64, String)>> {
    let mut found = Vec::new();
    for other in clusters.iter().filter(|other| *other != chosen) {
        let Some(end) = coverage::newest(&coverage::list(target, other, |_| true)?).map(|it| it.newest) else {
            continue;
        };
        found.push((end.index, format!("\n  {other} has another key, and reaches revision {}", end.revision)));
    }
    Ok(found)
}

impl Changes {
    fn run(&self) -> Result<()> {
        let key = BASE64_STANDARD.decode(&self.key).context("--key")?;
        let range_end = BASE64_STANDARD.decode(&self.range_end).context("--range-end")?;
        let recorder = Recorder {
            keys: KeyRange::new(&key.into(), &range_end.into()),
            until: self.until,
            has_values: self.values,
            out: Box::new(BufWriter::new(std::io::stdout())),
        };

        let (target, clusters) = self.source.open()?;
        let cluster = restore::only(&target, &clusters)?;
        for (_, line) in rekeyed(&target, &clusters, &cluster)? {
            eprintln!("these backups are not read:{line}");
        }

        let backups = self.source.reexamined_backups(&target, &cluster)?;
        let progress = progress(|done, all| format!("read {done} of {all} objects"));
        history::write(&target, &backups, recorder, self.source.scratch(&std::env::temp_dir()), &progress)
    }
}

impl Restore {
    fn run(&self) -> Result<()> {
        let moment = self.at.as_ref().map(|at| moment::parse(at, now_ms()).map_err(|why| anyhow!("--at: {why}")));
        let moment = moment.transpose()?;
        // An import removes this folder, and opens its source before.
        let unfinished = Path::new(self.data_dir.as_deref().unwrap_or_default()).join(folder::UNFINISHED);
        let file = self.snapshot_file.clone().unwrap_or(unfinished.join("restored.db"));
        if self.data_dir.is_some() {
            import::check(&self.import_arguments(&file))?;
        } else {
            let (shown, folder) = (file.display(), file.parent().filter(|folder| !folder.as_os_str().is_empty()));
            ensure!(fs::symlink_metadata(&file).is_err(), "--snapshot-file={shown} exists: name a new file");
            ensure!(folder.is_none_or(Path::is_dir), "the folder of --snapshot-file={shown} does not exist");
        }
        let (target, clusters) = self.source.open()?;
        let cluster = restore::only(&target, &clusters)?;
        let backups = self.source.reexamined_backups(&target, &cluster)?;
        if let [_, _, ..] = backups.iter().filter(|it| it.start.is_some()).collect::<Vec<_>>()[..] {
            ensure!(self.source.backup.is_none(), "several backups have this number: give --backup a whole name");
        }
        let rekeyed = rekeyed(&target, &clusters, &cluster)?;
        let chosen = restore::choose(&backups, moment);
        let backup =
            chosen.map_err(|why| anyhow!("{why:#}{}", rekeyed.iter().map(|(_, line)| &**line).collect::<String>()))?;
        let later: String =
            rekeyed.iter().filter(|(index, _)| *index > backup.end.index).map(|(_, it)| &**it).collect();
        ensure!(
            later.is_empty() || moment.is_some() || self.source.backup.is_some(),
            "newer backups have another key: give that --key-file, or --cluster={cluster} for the older state{later}"
        );
        let state = self.source.read(&target, &backups, backup, moment, &file).context("nothing was restored")?;
        let revision = state.meta.revision;
        let mut text = format!("restored {} keys at revision {revision} from {}", state.keys, self.source.source);
        text += &format!("\nbackup {}, which ends at {}", backup.folder, time(backup.end.time_ms));
        text += &self
            .undone(&target, &cluster, backup, &state, &file)
            .unwrap_or_else(|why| format!("\nwarning: {UNLISTED}: {why:#}"));
        if !later.is_empty() {
            text +=
                &format!("\nwarning: changes of users, roles and authentication in later backups are undone:{later}");
        }
        if self.initial_cluster.as_ref().is_some_and(|members| members.as_encoded_bytes().contains(&b',')) {
            let at = if let Some(Moment::Time(time_ms)) = moment { time(time_ms) } else { revision.to_string() };
            text += &format!("\nthe other members get the same state with --at={at} --backup={}", backup.name());
        }
        let written = progress(|done, all| format!("wrote {} of {} MiB", done >> 20, all >> 20));
        if self.data_dir.is_none() {
            // For a data directory, the import says this.
            for note in alarm_notes(&state.meta.alarms) {
                text += &format!("\n{note}");
            }
            state.save(&file, &written)?;
            say(text);
            return Ok(());
        }
        folder::ensure(&RealDisk::new(&unfinished), &unfinished, "the folder")?;
        let imported = state.save(&file, &written).and_then(|()| import::with(&self.import_arguments(&file)));
        let data_dir = RealDisk::new(self.data_dir.as_deref().unwrap_or_default());
        own::remove(&data_dir, Folder::Data, "", folder::UNFINISHED);
        // The import's first line names the temporary file.
        say(format!("{text}\n{}", imported?.split_once('\n').map_or("", |(_, notes)| notes).trim_end()));
        Ok(())
    }

    /// The lines that say what a state lacks of the newest one, besides keys; each after a line break.
    fn undone(
        &self,
        target: &Target,
        cluster: &Cluster,
        own: &Backup,
        state: &Restored,
        near: &Path,
    ) -> Result<String> {
        if self.at.is_none() && self.source.backup.is_none() {
            return Ok(String::new());
        }
        let all = coverage::list(target, cluster, |_| true)?;
        let all = all.iter().map(|backup| backup.reexamine(target)).collect::<Result<Vec<_>>>()?;
        let last = all.iter().filter(|it| it.start.is_some()).max_by_key(|it| (it.end.index, it.is_restorable));
        // After a fork, the other backups may be of another history.
        let is_forked = !coverage::forked(&all).is_empty();
        let last = last.filter(|_| !is_forked).unwrap_or(own);
        let mut text = String::new();
        if last.end.index > state.meta.applied_index {
            let lines = undone::lines(&state.meta, &undone::last_state(target, last, self.source.scratch(near))?);
            let head = format!("\nbesides keys, this undoes the changes up to revision {}:", last.end.revision);
            text.extend((!lines.is_empty()).then(|| format!("{head}\n  {}", lines.join("\n  "))));
        }
        if coverage::newest(&all).filter(|_| !is_forked).unwrap_or(own).newest.index > last.end.index {
            let revision = last.end.revision;
            text += &format!("\nwarning: {UNLISTED}: objects after revision {revision} are missing or damaged");
        }
        Ok(text)
    }

    fn import_arguments(&self, file: &Path) -> Vec<OsString> {
        let flags = [
            ("--data-dir=", &self.data_dir),
            ("--wal-dir=", &self.wal_dir),
            ("--name=", &self.name),
            ("--initial-cluster=", &self.initial_cluster),
            ("--initial-cluster-token=", &self.initial_cluster_token),
            ("--initial-advertise-peer-urls=", &self.initial_advertise_peer_urls),
        ];
        let flags =
            flags.into_iter().filter_map(|(name, value)| Some(OsString::from_iter([name.into(), value.clone()?])));
        flags.chain([format!("--bump-revision={}", self.bump_revision).into(), "--".into(), file.into()]).collect()
    }
}
