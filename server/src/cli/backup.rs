//! `mechi backup`: lists, verifies and restores continuous backups. It needs no running member.

use super::import;
use crate::archive::layout::{Backup, Cluster, Point};
use crate::archive::now_ms;
use crate::archive::restore::{self, Restored};
use crate::archive::target::Target;
use crate::backup::RESTORE_BUMP;
use crate::config::backup::Location;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder;
use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, Parser, ValueEnum};
use mechi_text::moment::{self, Moment, time};
use serde_json::json;
use std::cell::Cell;
use std::ffi::OsString;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
A restore reads and checks all that it needs before it writes. A data directory begins a new cluster: stop all members
of the old one first, and keep them stopped. For several members, run it on each with the same --at=REVISION.

Examples:
  mechi backup restore /mnt/backups/mechi --data-dir=/var/lib/mechi
  mechi backup restore s3://bucket/mechi --key-file=backup.key --at=10m --snapshot-file=before.db";

/// List, verify and restore the backups that members make with --backup-to
#[derive(Debug, Parser)]
#[command(bin_name = "mechi backup", no_binary_name = true)]
enum Command {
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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Simple,
    Table,
    Json,
}

#[derive(Debug, Args)]
struct Source {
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
struct Restore {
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
        Command::List { source, write_out } => list(&source, write_out),
        Command::Verify(source) => verify(&source),
        Command::Restore(arguments) => arguments.run(),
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

impl Source {
    fn open(&self) -> Result<(Target, Vec<Cluster>)> {
        let location: Location = self.source.parse().map_err(|why| anyhow!("the source {why}"))?;
        let target = Target::open(&location, self.key_file.as_deref(), None)?;
        let clusters = restore::clusters(&target, self.cluster.as_deref()).with_context(|| location.to_string())?;
        Ok((target, clusters))
    }

    fn backups(&self, target: &Target, cluster: &Cluster) -> Result<Vec<Backup>> {
        let mut backups = cluster.backups(target)?;
        if let Some(name) = &self.backup {
            let number = name.parse::<u64>().ok().map(|number| format!("{number:06}-"));
            backups
                .retain(|it| it.name() == name || number.as_ref().is_some_and(|number| it.name().starts_with(number)));
            ensure!(!backups.is_empty(), "the cluster {cluster} has no backup {name:?}: `list` shows the names");
        }
        Ok(backups)
    }

    /// Replays a backup, and shows the progress.
    fn read(&self, target: &Target, backup: &Backup, moment: Option<Moment>, near: &Path) -> Result<Restored> {
        let progress = progress(|done, all| format!("{}: read {done} of {all} objects", backup.name()));
        let near = near.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("."));
        Restored::read(target, backup, moment, self.scratch_dir.as_deref().unwrap_or(near), &progress)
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
        let point = |it: Point| json!({"revision": it.revision, "time": time(it.time_ms)});
        all.extend(backups.iter().map(|it| {
            json!({
                "cluster": format!("{:x}", cluster.id), "folder": it.folder, "encrypted": cluster.key.is_some(),
                "from": it.start.map(point), "to": it.start.map(|_| point(it.end)), "proven": it.proven.map(point),
                "bytes": it.full_bytes + it.changes_bytes, "damage": it.flaw,
            })
        }));
    }
    if format == Format::Json {
        say(json!(all));
    }
    Ok(())
}

/// A row for each backup, and a line for each gap.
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
    let mut spans: Vec<_> = backups.iter().filter_map(|backup| Some((backup.start?, backup.end))).collect();
    spans.sort();
    let mut reached = spans.first().map_or(Point::default(), |(start, _)| *start);
    for (start, end) in spans {
        if start.revision > reached.revision + 1 {
            let (first, last, from, to) = (reached.revision + 1, start.revision - 1, reached.time_ms, start.time_ms);
            text += &format!("gap: no backup has the revisions {first}-{last}, {} to {}\n", time(from), time(to));
        }
        reached = reached.max(end);
    }
    text
}

fn verify(source: &Source) -> Result<()> {
    let (target, clusters) = source.open()?;
    let (mut whole, mut failed) = (0, 0);
    for backup in source.backups(&target, &restore::only(&target, &clusters)?)? {
        let name = backup.name();
        if backup.start.is_none() && backup.flaw.is_none() {
            say(format!("{name}: unfinished"));
            continue;
        }
        match source.read(&target, &backup, None, &std::env::temp_dir()) {
            Ok(state) => {
                whole += 1;
                say(format!("{name}: verified, {} keys at revision {}", state.keys(), state.revision()));
            }
            Err(error) => {
                failed += 1;
                say(format!("{name}: FAILED: {error:#}"));
            }
        }
    }
    ensure!(failed == 0, "{failed} of {} backups failed", whole + failed);
    ensure!(whole > 0, "no backup has a complete full copy");
    Ok(())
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
        let backups = self.source.backups(&target, &restore::only(&target, &clusters)?)?;
        let backup = restore::choose(&backups, moment)?;
        let state = self.source.read(&target, backup, moment, &file).context("nothing was restored")?;
        let mut text =
            format!("restored {} keys at revision {} from {}", state.keys(), state.revision(), self.source.source);
        text += &format!("\nbackup {}, which ends at {}", backup.folder, time(backup.end.time_ms));
        let written = progress(|done, all| format!("wrote {} of {} MiB", done >> 20, all >> 20));
        if self.data_dir.is_none() {
            state.save(&file, &written)?;
            say(text);
            return Ok(());
        }
        folder::ensure(&RealDisk::new(&unfinished), &unfinished, "the folder")?;
        let imported = state.save(&file, &written).and_then(|()| import::with(&self.import_arguments(&file)));
        let _ = fs::remove_dir_all(&unfinished);
        // The import's first line names the temporary file.
        say(format!("{text}\n{}", imported?.split_once('\n').map_or("", |(_, notes)| notes).trim_end()));
        Ok(())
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
