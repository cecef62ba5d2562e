//! `mechi backup`: checks a target, and lists, verifies and restores its backups. It needs no running member.

use super::output::{self, print_line};
use super::{backup_listing, import};
use crate::backup::chain::Backup;
use crate::backup::history::{self, Recorder};
use crate::backup::layout::{Cluster, Point};
use crate::backup::restore::{self, Restored};
use crate::backup::target::{Target, User};
use crate::backup::{coverage, now_ms, probe, undone_changes};
use crate::config::backup::Location;
use crate::etcd_files::import::alarm_notes;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::folder;
use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Parser, ValueEnum};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::types::KeyRange;
use mechi_text::moment::{self, Moment, time};
use serde_json::json;
use std::cell::Cell;
use std::ffi::OsString;
use std::fs;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A restore lists the changes that it undoes besides those of keys. It prints this warning if it cannot determine
/// them.
const UNLISTED_CHANGES_WARNING: &str =
    "later changes of users, roles and authentication are undone, and cannot be listed";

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
    #[command(mut_arg("scratch_dir", |arg| arg.hide(true)))]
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
    #[arg(long, value_name = "N", default_value = "auto", conflicts_with = "snapshot_file")]
    bump_revision: String,
}

/// Runs the command; `args` are those after `backup`.
///
/// The exit code is 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let result = match Command::parse_from(args) {
        Command::Check { target, key_file } => check(&target, key_file.as_deref()),
        Command::List { source, write_out } => list(&source, write_out),
        Command::Verify(source) => verify(&source),
        Command::Restore(arguments) => arguments.run(),
        Command::Changes(arguments) => arguments.run(),
    };
    output::exit_code("backup", result)
}

/// Returns a callback that prints a `line` about its progress, at most once in [`PROGRESS_INTERVAL`].
fn progress_printer(line: impl Fn(u64, u64) -> String) -> impl Fn(u64, u64) {
    let printed_at = Cell::new(Instant::now());
    move |done, all| {
        if printed_at.get().elapsed() >= PROGRESS_INTERVAL {
            printed_at.set(Instant::now());
            eprintln!("{}", line(done, all));
        }
    }
}

fn check(target: &str, key_file: Option<&Path>) -> Result<()> {
    let location: Location = target.parse().map_err(|why| anyhow!("the target {why}"))?;
    let target = Target::open(&location, key_file, User::Command, None)?;
    probe::run(&target, |step| print_line(format!("{step}: ok")))?;

    // After a change of the key, one cluster has several folders.
    let clusters = Cluster::all(&target)?;
    for cluster in &clusters {
        let has_folder_with_key = clusters.iter().any(|other| other.is_same(cluster) && other.key == target.key_id());
        if cluster.key.is_some() && !has_folder_with_key {
            print_line(format!("note: the backups in {cluster} are encrypted with another key than --key-file names"));
        }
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

    /// The backups of a cluster, or those that `--backup` names.
    fn backups(&self, target: &Target, cluster: &Cluster) -> Result<Vec<Backup>> {
        let Some(wanted) = &self.backup else { return coverage::list(target, cluster, |_| true) };

        // The name of a backup begins with its number.
        let prefix = wanted.parse::<u64>().ok().map(|number| format!("{number:06}-"));
        let is_wanted = |name: &str| name == wanted || prefix.as_ref().is_some_and(|prefix| name.starts_with(prefix));
        let backups = coverage::list(target, cluster, is_wanted)?;
        ensure!(!backups.is_empty(), "the cluster {cluster} has no backup {wanted:?}: `list` shows the names");
        Ok(backups)
    }

    /// Lists the backups, and rereads the objects that the leader has marked as damaged, so that intact ones can be
    /// used.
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
        let progress = progress_printer(|done, all| format!("{}: read {done} of {all} objects", backup.name()));
        Restored::read(target, backups, backup, moment, self.scratch(near), &progress)
    }

    /// The folder for temporary files: `--scratch-dir`, or else the nearest existing one at or above `near`.
    fn scratch<'a>(&'a self, near: &'a Path) -> &'a Path {
        let nearest = near.ancestors().find(|folder| folder.is_dir());
        self.scratch_dir.as_deref().or(nearest).unwrap_or(Path::new("."))
    }
}

fn list(source: &Source, format: Format) -> Result<()> {
    ensure!(source.scratch_dir.is_none(), "--scratch-dir has no effect on `list`");
    let (target, clusters) = source.open()?;

    let mut objects = Vec::new();
    for cluster in clusters {
        let key_fits = target.key_id().map(|key| cluster.key == Some(key));
        let backups = source.backups(&target, &cluster)?;
        if format == Format::Json {
            for mut object in backup_listing::json(&cluster, &backups) {
                if let Some(key_fits) = key_fits {
                    object["key_fits"] = key_fits.into();
                }
                objects.push(object);
            }
        } else {
            print_line(backup_listing::text(&cluster, &backups));
            if key_fits == Some(false) {
                print_line(format!("note: the backups in {cluster} are not encrypted with the key of --key-file"));
            }
        }
    }

    if format == Format::Json {
        print_line(json!(objects));
    }
    Ok(())
}

fn verify(source: &Source) -> Result<()> {
    let (target, clusters) = source.open()?;
    let cluster = restore::only(&target, &clusters)?;
    for other in clusters.iter().filter(|other| **other != cluster) {
        eprintln!("the backups in {other} have another key, and are not verified");
    }

    let backups = source.reexamined_backups(&target, &cluster)?;
    eprint!("{}", backup_listing::forks(&backups));
    verify_each(source, &target, &backups)?;

    // Without --backup, success must mean that the newest state of the cluster can be restored with this key.
    let verified_index = match coverage::newest(&backups) {
        Some(newest) if source.backup.is_none() => newest.end.index,
        _ => u64::MAX,
    };
    ensure!(
        folders_with_other_keys(&target, &clusters, &cluster)?.iter().all(|other| other.newest.index <= verified_index),
        "the newest backups have another key: give that --key-file, or --cluster={cluster} for only these"
    );
    Ok(())
}

/// Replays each backup, and prints a line about it.
///
/// # Errors
///
/// A backup has failed, or none is complete.
fn verify_each(source: &Source, target: &Target, backups: &[Backup]) -> Result<()> {
    let mut verified = 0;
    let mut failed = 0;
    for backup in backups {
        let name = backup.name();
        if backup.start.is_none() && backup.flaw.is_none() {
            print_line(format!("{name}: unfinished"));
            continue;
        }

        match source.read(target, backups, backup, None, &std::env::temp_dir()) {
            Ok(state) => {
                verified += 1;
                print_line(format!("{name}: verified, {} keys at revision {}", state.keys, state.meta.revision));
            }
            Err(error) => {
                failed += 1;
                print_line(format!("{name}: FAILED: {error:#}"));
            }
        }
    }

    ensure!(failed == 0, "{failed} of {} backups failed", verified + failed);
    ensure!(verified > 0, "no backup has a complete full copy");
    Ok(())
}

/// A folder of backups that are encrypted with a different key than the given one.
struct OtherKey {
    /// The newest state in its backups.
    newest: Point,
    /// An indented line about it, which begins with a line break.
    line: String,
}

/// Describes each of the `clusters` that has backups, apart from the `chosen` one.
fn folders_with_other_keys(target: &Target, clusters: &[Cluster], chosen: &Cluster) -> Result<Vec<OtherKey>> {
    let mut found = Vec::new();
    for other in clusters.iter().filter(|other| *other != chosen) {
        let backups = coverage::list(target, other, |_| true)?;
        if let Some(backup) = coverage::newest(&backups) {
            let line = format!("\n  {other} has another key, and reaches revision {}", backup.newest.revision);
            found.push(OtherKey { newest: backup.newest, line });
        }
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
        for other in folders_with_other_keys(&target, &clusters, &cluster)? {
            eprintln!("these backups are not read:{}", other.line);
        }

        let backups = self.source.reexamined_backups(&target, &cluster)?;
        let progress = progress_printer(|done, all| format!("read {done} of {all} objects"));
        history::write(&target, &backups, recorder, self.source.scratch(&std::env::temp_dir()), &progress)
    }
}

impl Restore {
    fn run(&self) -> Result<()> {
        let moment = match &self.at {
            Some(at) => Some(moment::parse(at, now_ms()).map_err(|why| anyhow!("--at: {why}"))?),
            None => None,
        };

        // A data directory is made by importing a temporary snapshot file.
        let file = self.snapshot_file.clone().unwrap_or(self.unfinished_folder().join("restored.db"));
        self.check_destination(&file)?;

        let (target, clusters) = self.source.open()?;
        let cluster = restore::only(&target, &clusters)?;
        let backups = self.source.reexamined_backups(&target, &cluster)?;
        if backups.iter().filter(|backup| backup.start.is_some()).count() > 1 {
            ensure!(self.source.backup.is_none(), "several backups have this number: give --backup a whole name");
        }

        let other_keys = folders_with_other_keys(&target, &clusters, &cluster)?;
        let backup = restore::choose(&backups, moment).map_err(|why| {
            let lines: String = other_keys.iter().map(|other| other.line.as_str()).collect();
            anyhow!("{why:#}{lines}")
        })?;

        let newer_folders = other_keys.iter().filter(|other| other.newest.index > backup.end.index);
        let newer: String = newer_folders.map(|other| other.line.as_str()).collect();
        ensure!(
            newer.is_empty() || !self.wants_newest(),
            "newer backups have another key: give that --key-file, or --cluster={cluster} for the older state{newer}"
        );

        let state = self.source.read(&target, &backups, backup, moment, &file).context("nothing was restored")?;

        let revision = state.meta.revision;
        let mut text = format!("restored {} keys at revision {revision} from {}", state.keys, self.source.source);
        text += &format!("\nbackup {}, which ends at {}", backup.folder, time(backup.end.time_ms));
        match self.describe_undone(&target, &cluster, backup, &state, &file) {
            Ok(lines) => text += &lines,
            Err(why) => text += &format!("\nwarning: {UNLISTED_CHANGES_WARNING}: {why:#}"),
        }
        if !newer.is_empty() {
            text +=
                &format!("\nwarning: changes of users, roles and authentication in later backups are undone:{newer}");
        }
        if self.has_several_members() {
            let at = if let Some(Moment::Time(time_ms)) = moment { time(time_ms) } else { revision.to_string() };
            text += &format!("\nthe other members get the same state with --at={at} --backup={}", backup.name());
        }

        let notes =
            if self.data_dir.is_some() { self.make_data_dir(state, &file)? } else { make_snapshot(state, &file)? };
        print_line(text + &notes);
        Ok(())
    }

    /// Whether no flag asks for a particular state.
    fn wants_newest(&self) -> bool {
        self.at.is_none() && self.source.backup.is_none()
    }

    fn has_several_members(&self) -> bool {
        self.initial_cluster.as_ref().is_some_and(|members| members.as_encoded_bytes().contains(&b','))
    }

    /// The folder of the temporary snapshot file. The import deletes this folder, which is safe because it has opened
    /// the file by then.
    fn unfinished_folder(&self) -> PathBuf {
        Path::new(self.data_dir.as_deref().unwrap_or_default()).join(folder::UNFINISHED)
    }

    /// Checks that the result can be written, before the backups are read.
    fn check_destination(&self, file: &Path) -> Result<()> {
        if self.data_dir.is_some() {
            return import::check(&self.import_arguments(file));
        }

        let shown = file.display();
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
        ensure!(fs::symlink_metadata(file).is_err(), "--snapshot-file={shown} exists: name a new file");
        ensure!(folder.is_none_or(Path::is_dir), "the folder of --snapshot-file={shown} does not exist");
        Ok(())
    }

    /// Saves the state to the temporary `file`, and imports that. Returns the import's notes, after a line break.
    fn make_data_dir(&self, state: Restored, file: &Path) -> Result<String> {
        let unfinished = self.unfinished_folder();
        folder::ensure(&RealDisk::new(&unfinished), &unfinished, "the folder")?;
        let imported = save(state, file).and_then(|()| import::run_for_output(&self.import_arguments(file)));

        let data_dir = RealDisk::new(self.data_dir.as_deref().unwrap_or_default());
        own_files::remove(&data_dir, Folder::Data, "", folder::UNFINISHED);

        // The import's first line is left out, because it names the temporary file.
        let printed = imported?;
        let (_first_line, notes) = printed.split_once('\n').unwrap_or_default();
        Ok(format!("\n{}", notes.trim_end()))
    }

    /// Says which changes besides those of keys a restore of `state` undoes. Each line begins with a line break.
    fn describe_undone(
        &self,
        target: &Target,
        cluster: &Cluster,
        chosen: &Backup,
        state: &Restored,
        near: &Path,
    ) -> Result<String> {
        if self.wants_newest() {
            return Ok(String::new());
        }

        let listed = coverage::list(target, cluster, |_| true)?;
        let all = listed.iter().map(|backup| backup.reexamine(target)).collect::<Result<Vec<_>>>()?;

        // After a fork, the other backups may be of another history.
        let comparable: &[Backup] = if coverage::forked(&all).is_empty() { &all } else { &[] };
        let complete = comparable.iter().filter(|backup| backup.start.is_some());
        let last = complete.max_by_key(|backup| (backup.end.index, backup.is_restorable)).unwrap_or(chosen);
        let last_revision = last.end.revision;

        let mut text = String::new();
        if last.end.index > state.meta.applied_index {
            let last_state = undone_changes::last_state(target, last, self.source.scratch(near))?;
            let lines = undone_changes::lines(&state.meta, &last_state);
            if !lines.is_empty() {
                text += &format!("\nbesides keys, this undoes the changes up to revision {last_revision}:");
                text += &format!("\n  {}", lines.join("\n  "));
            }
        }

        let newest_named = coverage::newest(comparable).unwrap_or(chosen).newest;
        if newest_named.index > last.end.index {
            text += &format!(
                "\nwarning: {UNLISTED_CHANGES_WARNING}: objects after revision {last_revision} are missing or damaged"
            );
        }
        Ok(text)
    }

    /// The arguments for `mechi import` of the snapshot `file`.
    fn import_arguments(&self, file: &Path) -> Vec<OsString> {
        let flags = [
            ("--data-dir=", &self.data_dir),
            ("--wal-dir=", &self.wal_dir),
            ("--name=", &self.name),
            ("--initial-cluster=", &self.initial_cluster),
            ("--initial-cluster-token=", &self.initial_cluster_token),
            ("--initial-advertise-peer-urls=", &self.initial_advertise_peer_urls),
        ];

        let mut arguments: Vec<OsString> = Vec::new();
        for (name, value) in flags {
            if let Some(value) = value {
                let mut argument = OsString::from(name);
                argument.push(value);
                arguments.push(argument);
            }
        }
        arguments.push(format!("--bump-revision={}", self.bump_revision).into());
        arguments.push("--".into());
        arguments.push(file.into());
        arguments
    }
}

/// Saves the state as a snapshot `file`. Returns the notes about its alarms, each after a line break.
fn make_snapshot(state: Restored, file: &Path) -> Result<String> {
    let mut notes = String::new();
    for note in alarm_notes(&state.meta.alarms) {
        notes += &format!("\n{note}");
    }

    save(state, file)?;
    Ok(notes)
}

fn save(state: Restored, file: &Path) -> Result<()> {
    let progress = progress_printer(|done, all| format!("wrote {} of {} MiB", done >> 20, all >> 20));
    state.save(file, &progress)
}
