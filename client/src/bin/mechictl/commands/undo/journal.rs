//! The journal: a file from which an interrupted undo can be resumed.
//!
//! An undo may be interrupted, and a compaction may remove the old state before the user runs the command again. So the
//! plan is saved with its old values before the first write, and the next run finishes the saved plan.
//!
//! The file is a sequence of records: a [`Head`], the plan's changes, and a [`Settled`] for each transaction so far. It
//! is renamed to its final name only once the plan is complete and synced, so only the last `Settled` can be torn. A
//! lock on the file keeps a second process from running the same undo.

use super::plan::{Change, Plan, read_record, write_record};
use super::report::Report;
use super::{To, Wanted};
use crate::call::Call;
use crate::commands::history::origin::Origin;
use crate::limits::UNDO_AGE_REPEAT_MAX;
use crate::output::complain;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use mechi_client::pb::ResponseHeader;
use mechi_text::moment::{self, Moment};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, ErrorKind, Seek};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The journal's first record, which describes the undo.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Head {
    /// `--to` as it was given.
    #[prost(string, tag = "1")]
    to: String,
    /// The revision of the old state.
    #[prost(int64, tag = "2")]
    pub(super) revision: i64,
    /// The cluster's revision when the plan was made.
    #[prost(int64, tag = "3")]
    pub(super) planned_at: i64,
    #[prost(int64, tag = "4")]
    pub(super) began_ms: i64,
    #[prost(uint64, tag = "5")]
    changes: u64,
    /// The number of keys that the plan leaves alone although they differ from the old state.
    #[prost(uint64, tag = "6")]
    left: u64,
    /// See [`Identity::input`].
    #[prost(bytes = "vec", tag = "7")]
    input: Vec<u8>,
    /// Whether the command chose the old state itself, by searching for the last deletion.
    #[prost(bool, tag = "8")]
    pub(super) is_found_by_search: bool,
    /// See [`super::old::Old::shared_until`].
    #[prost(int64, tag = "9")]
    pub(super) shared_until: i64,
}

/// What a journal records of the old state.
#[derive(Clone, Copy)]
pub(super) struct Basis {
    pub(super) revision: i64,
    pub(super) shared_until: i64,
    pub(super) is_found_by_search: bool,
}

/// The progress of the writes.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Settled {
    /// How many changes have been written or given up, counted in the order in which they are written.
    #[prost(uint64, tag = "1")]
    pub(super) changes: u64,
    /// The keys of the Kubernetes objects that were given up since the previous record.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) left: Vec<Bytes>,
    /// The revision at which the undo itself has last deleted a key, or 0.
    #[prost(int64, tag = "3")]
    pub(super) deleted_at: i64,
}

/// The file of one undo, which this process has locked.
pub(super) struct Journal {
    pub(super) path: PathBuf,
    pub(super) head: Head,
    file: File,
    /// The progress of earlier runs, if this process resumes the undo.
    pub(super) earlier: Option<Settled>,
}

/// Identifies an undo, so that a repeated command finds its journal.
pub(super) struct Identity {
    /// A hash of the cluster, the keys and the options. The name of the journal begins with it.
    name: String,
    /// A fingerprint of the plan's other inputs: the backup and `--terminating`. The backup's path is not enough, since
    /// it may later refer to a different backup.
    input: Vec<u8>,
}

impl Identity {
    pub(super) fn new(
        call: &Call,
        wanted: &Wanted,
        header: &ResponseHeader,
        origin: Option<&Origin>,
    ) -> Result<Self, String> {
        let flags = &call.flags;
        let keys = &wanted.scope.keys;

        let option_names = ["namespace", "only-deleted", "without-leases", "live-leases", "backup"];
        let options = option_names.map(|name| flags.printed(name));
        let text = format!("{:?}", (header.cluster_id, &keys.key[..], &keys.end[..], flags.bytes("from"), options));
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, text.as_bytes());
        let name = HEXLOWER.encode(&digest.as_ref()[..8]);

        let mut input = match origin {
            Some(origin) => origin.fingerprint(call)?,
            None => Vec::new(),
        };
        if flags.on("terminating") {
            input.extend(b"terminating");
        }
        Ok(Self { name, input })
    }
}

/// The folders for journals, in order of preference: the user's state directory, and a temporary one for users without
/// a writable home.
fn folders() -> impl Iterator<Item = PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let temporary = std::env::temp_dir().join(format!("mechi-undo-{}", rustix::process::geteuid().as_raw()));

    state.map(|state| state.join("mechi/undo")).into_iter().chain([temporary])
}

/// Whether only this user can have put a file into a folder.
fn is_private(folder: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(folder) else { return false };

    let is_owner = metadata.uid() == rustix::process::geteuid().as_raw();
    let others_may_write = metadata.mode() & 0o022 != 0;
    metadata.is_dir() && is_owner && !others_may_write
}

fn lock(file: File) -> io::Result<File> {
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => Err(io::Error::new(ErrorKind::WouldBlock, "the same undo is running")),
        // Ignore other errors, since some file systems do not support locks. This is safe, because each write checks
        // that its key has not changed.
        _ => Ok(file),
    }
}

/// Writes a new journal into `folder`, first as `part` and then renamed to `path`. Returns the file, locked.
fn create(folder: &Path, part: &Path, path: &Path, head: &Head, plan: &mut Plan) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    if !is_private(folder) {
        return Err(io::Error::other("another user can write there"));
    }

    let mut file = lock(File::options().append(true).create(true).mode(0o600).open(part)?)?;
    let written = write_plan(&mut file, head, plan).and_then(|()| fs::rename(part, path));
    if let Err(error) = written {
        // Ignore a failed cleanup, so that the original error is reported.
        let _ = fs::remove_file(part);
        return Err(error);
    }

    File::open(folder)?.sync_all()?;
    Ok(file)
}

fn write_plan(file: &mut File, head: &Head, plan: &mut Plan) -> io::Result<()> {
    file.set_len(0)?;
    write_record(file, head)?;
    plan.copy_to(file)?;
    file.sync_all()
}

fn read_plan(reader: &mut BufReader<File>, changes: u64, report: &mut Report) -> io::Result<Plan> {
    let mut plan = Plan::new().map_err(io::Error::other)?;
    for _ in 0..changes {
        let change: Change = read_record(reader)?;
        if !change.is_kept {
            report.count(&change);
        }
        plan.add(&change).map_err(io::Error::other)?;
    }
    Ok(plan)
}

/// Reads and sums up the records after the plan. Cuts off the last one if a kill has torn it.
fn read_progress(reader: &mut BufReader<File>, file: &File) -> io::Result<Settled> {
    let mut progress = Settled::default();
    let mut end = reader.stream_position()?;
    while let Ok(Settled { changes, left, deleted_at }) = read_record(reader) {
        progress.changes = progress.changes.max(changes);
        progress.left.extend(left);
        progress.deleted_at = progress.deleted_at.max(deleted_at);
        end = reader.stream_position()?;
    }

    file.set_len(end)?;
    Ok(progress)
}

impl Journal {
    /// Saves a plan before its first write, in the first folder in which that succeeds.
    ///
    /// The plan was made at the cluster's revision `planned_at`, and skips `left` keys that differ from the old state.
    pub(super) fn begin(
        call: &Call,
        identity: Identity,
        Basis { revision, shared_until, is_found_by_search }: Basis,
        planned_at: i64,
        plan: &mut Plan,
        left: u64,
    ) -> Result<Self, String> {
        let Identity { name, input } = identity;
        let head = Head {
            to: call.flags.text("to").to_owned(),
            revision,
            planned_at,
            began_ms: jiff::Timestamp::now().as_millisecond(),
            changes: plan.changes,
            left,
            input,
            is_found_by_search,
            shared_until,
        };

        let mut failures = Vec::new();
        for folder in folders() {
            let part = folder.join(format!("{name}.part"));
            let path = folder.join(format!("{name}-{revision}.plan"));
            match create(&folder, &part, &path, &head, plan) {
                Ok(file) => return Ok(Self { path, head, file, earlier: None }),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(error.to_string()),
                Err(error) => failures.push(format!("{}: {error}", folder.display())),
            }
        }
        Err(format!("save the plan (XDG_STATE_HOME names a folder for it): {}", failures.join("; ")))
    }

    /// Looks for the journal of an interrupted run of the same command, and loads its plan.
    pub(super) fn find(
        call: &Call,
        identity: &Identity,
        wanted: &Wanted,
        header: &ResponseHeader,
        report: &mut Report,
    ) -> Result<Option<(Self, Plan)>, String> {
        let name_prefix = format!("{}-", identity.name);

        for folder in folders().filter(|folder| is_private(folder)) {
            let entries = fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            for entry in entries.map_err(|error| format!("read {}: {error}", folder.display()))? {
                if !entry.file_name().to_string_lossy().starts_with(&name_prefix) {
                    continue;
                }

                let path = entry.path();
                match Self::open(&path, call.flags.text("to"), &identity.input, wanted.to, header, report) {
                    Ok(None) => {}
                    Ok(found) => return Ok(found),
                    Err(error) => {
                        let is_running = error.kind() == ErrorKind::WouldBlock;
                        let advice = if is_running { "" } else { "; to begin anew, delete that file" };
                        return Err(format!("the unfinished undo in {}: {error}{advice}", path.display()));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Opens a journal, or returns `None` if it belongs to another undo. `to_text` is `--to` as it was given.
    fn open(
        path: &Path,
        to_text: &str,
        input: &[u8],
        to: To,
        header: &ResponseHeader,
        report: &mut Report,
    ) -> io::Result<Option<(Self, Plan)>> {
        let file = File::options().read(true).append(true).open(path)?;
        let mut reader = BufReader::new(file.try_clone()?);
        let head: Head = read_record(&mut reader)?;

        let names_its_revision = to == To::Moment(Moment::Revision(head.revision));
        let has_same_goal = names_its_revision || head.to == to_text;
        // A cluster that was recreated with the same flags has the same id. If its revision is lower than when the plan
        // was made, the plan belongs to the earlier cluster.
        let is_of_earlier_cluster = head.planned_at > header.revision;
        if !has_same_goal || is_of_earlier_cluster {
            return Ok(None);
        }
        if head.input != input {
            complain(&format!("the unfinished undo in {} had another input, so all keys are compared", path.display()));
            return Ok(None);
        }

        // A relative `--to` such as `10m` means a different state as time passes, so it resumes only a recent undo.
        // `--to` is absolute if parsing it with another current time (0) gives the same result.
        let is_absolute = names_its_revision || moment::parse(to_text, 0).is_ok_and(|moment| To::Moment(moment) == to);
        let age_ms = jiff::Timestamp::now().as_millisecond() - head.began_ms;
        if !is_absolute && age_ms > UNDO_AGE_REPEAT_MAX.as_millis() as i64 {
            let began = moment::time(head.began_ms);
            return Err(io::Error::other(format!("it began at {began}; to finish it, give --to={}", head.revision)));
        }

        let file = lock(file)?;
        let plan = read_plan(&mut reader, head.changes, report)?;
        report.left_before(head.left);
        let earlier = read_progress(&mut reader, &file)?;
        Ok(Some((Self { path: path.to_owned(), head, file, earlier: Some(earlier) }, plan)))
    }

    /// Records progress. No fsync is needed: if the record is lost, the next run sees that the keys already have their
    /// old values.
    pub(super) fn note(&mut self, settled: &Settled) -> Result<(), String> {
        write_record(&mut self.file, settled).map_err(|error| format!("write {}: {error}", self.path.display()))
    }

    /// Removes the file of a finished undo.
    pub(super) fn remove(&self) -> Result<(), String> {
        fs::remove_file(&self.path).map_err(|error| format!("remove {}: {error}", self.path.display()))
    }
}
