//! An undo that has begun to write, in a file. A repetition finishes it from there, without the history.
//!
//! The file has records: a [`Head`], the plan's changes, and a [`Settled`] for each transaction since.

use super::plan::{Plan, read_record, write_record};
use super::report::Report;
use super::{To, Wanted};
use crate::call::Call;
use crate::commands::history::origin::Origin;
use crate::limits::UNDO_AGE_REPEAT_MAX;
use crate::output::complain;
use bytes::Bytes;
use mechi_client::pb::ResponseHeader;
use mechi_text::moment::{self, Moment};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, ErrorKind, Seek};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// What the plan was made for.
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
    /// The number of keys that the plan has left.
    #[prost(uint64, tag = "6")]
    left: u64,
    /// See [`input`].
    #[prost(bytes = "vec", tag = "7")]
    input: Vec<u8>,
    /// Whether the old state is the one before a deletion that the command has found.
    #[prost(bool, tag = "8")]
    pub(super) is_searched: bool,
}

/// The progress of the writes.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Settled {
    /// So many changes are written or left, in the order of their writes.
    #[prost(uint64, tag = "1")]
    pub(super) changes: u64,
    /// The keys of the objects of Kubernetes that were left since the last record.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) left: Vec<Bytes>,
}

/// The file of one undo, which this process has locked.
pub(super) struct Journal {
    pub(super) path: PathBuf,
    pub(super) head: Head,
    file: File,
    /// The progress of earlier processes, if this one has not begun the undo.
    pub(super) earlier: Option<Settled>,
}

/// The beginning of the names of all undos of these keys with these options.
pub(super) fn name(call: &Call, wanted: &Wanted, header: &ResponseHeader) -> String {
    let (flags, keys) = (&call.flags, &wanted.scope.keys);
    let options = ["namespace", "only-deleted", "without-leases", "live-leases", "backup"].map(|it| flags.printed(it));
    let text = format!("{:?}", (header.cluster_id, &keys.key[..], &keys.end[..], flags.bytes("from"), options));
    let sum = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    sum.as_ref()[..8].iter().fold(String::new(), |name, byte| format!("{name}{byte:02x}"))
}

/// Stands for what a plan is made from, beyond its [`name`]: the same path may lead to another backup later.
pub(super) fn input(call: &Call, origin: Option<&Origin>) -> Result<Vec<u8>, String> {
    let mut input = origin.map(|origin| origin.fingerprint(call)).transpose()?.unwrap_or_default();
    if call.flags.on("terminating") {
        input.extend(b"terminating");
    }
    Ok(input)
}

/// The folders of journals: the user's, and one for a user without a writable home.
fn folders() -> impl Iterator<Item = PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let temporary = std::env::temp_dir().join(format!("mechi-undo-{}", rustix::process::geteuid().as_raw()));
    state.map(|state| state.join("mechi/undo")).into_iter().chain([temporary])
}

/// Whether only this user can have put a file into a folder.
fn is_own(folder: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    fs::symlink_metadata(folder).is_ok_and(|it| it.is_dir() && it.uid() == user && it.mode() & 0o022 == 0)
}

fn lock(file: File) -> io::Result<File> {
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => Err(io::Error::new(ErrorKind::WouldBlock, "the same undo is running")),
        // Some file systems have no locks; the guards of the writes hold without one.
        _ => Ok(file),
    }
}

impl Journal {
    /// Saves a plan before its first write.
    pub(super) fn begin(
        call: &Call,
        name: &str,
        input: Vec<u8>,
        revisions: (i64, i64),
        plan: &mut Plan,
        left: u64,
    ) -> Result<Self, String> {
        let ((revision, planned_at), began_ms) = (revisions, jiff::Timestamp::now().as_millisecond());
        let to = call.flags.text("to").to_owned();
        let Plan { changes, is_searched, .. } = *plan;
        let head = Head { to, revision, planned_at, began_ms, changes, left, input, is_searched };
        let mut failures = Vec::new();
        for folder in folders() {
            let (path, part) = (folder.join(format!("{name}-{revision}.plan")), folder.join(format!("{name}.part")));
            let mut save = || {
                DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
                if !is_own(&folder) {
                    return Err(io::Error::other("another user can write there"));
                }
                let mut file = lock(File::options().append(true).create(true).mode(0o600).open(&part)?)?;
                let written = file.set_len(0).and_then(|()| write_record(&mut file, &head));
                let written = written.and_then(|()| plan.copy_to(&mut file)).and_then(|()| file.sync_all());
                written.and_then(|()| fs::rename(&part, &path)).inspect_err(|_| drop(fs::remove_file(&part)))?;
                File::open(&folder)?.sync_all().map(|()| file)
            };
            match save() {
                Ok(file) => return Ok(Self { path, head, file, earlier: None }),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(error.to_string()),
                Err(error) => failures.push(format!("{}: {error}", folder.display())),
            }
        }
        Err(format!("save the plan (XDG_STATE_HOME names a folder for it): {}", failures.join("; ")))
    }

    /// Opens the unfinished undo that the command line repeats, and reads its plan.
    pub(super) fn find(
        call: &Call,
        name: &str,
        input: &[u8],
        wanted: &Wanted,
        header: &ResponseHeader,
        report: &mut Report,
    ) -> Result<Option<(Self, Plan)>, String> {
        for folder in folders().filter(|folder| is_own(folder)) {
            let entries = fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            for entry in entries.map_err(|error| format!("read {}: {error}", folder.display()))? {
                if !entry.file_name().to_string_lossy().starts_with(&format!("{name}-")) {
                    continue;
                }
                let path = entry.path();
                let found =
                    Self::open(&path, call.flags.text("to"), input, wanted.to, header, report).map_err(|error| {
                        let advice = if error.kind() == ErrorKind::WouldBlock {
                            ""
                        } else {
                            "; to begin anew, delete that file"
                        };
                        format!("the unfinished undo in {}: {error}{advice}", path.display())
                    });
                if let Some(found) = found? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    fn open(
        path: &Path,
        text: &str,
        input: &[u8],
        to: To,
        header: &ResponseHeader,
        report: &mut Report,
    ) -> io::Result<Option<(Self, Plan)>> {
        let file = File::options().read(true).append(true).open(path)?;
        let mut reader = BufReader::new(file.try_clone()?);
        let head: Head = read_record(&mut reader)?;
        let is_by_revision = to == To::Moment(Moment::Revision(head.revision));
        // A cluster that was founded again has the same id.
        if !is_by_revision && head.to != text || head.planned_at > header.revision {
            return Ok(None);
        }
        if head.input != input {
            complain(&format!("the unfinished undo in {} had another input, so all keys are compared", path.display()));
            return Ok(None);
        }
        let is_absolute = is_by_revision || moment::parse(text, 0).is_ok_and(|moment| To::Moment(moment) == to);
        let age_ms = jiff::Timestamp::now().as_millisecond() - head.began_ms;
        if !is_absolute && age_ms > UNDO_AGE_REPEAT_MAX.as_millis() as i64 {
            let (began, revision) = (moment::time(head.began_ms), head.revision);
            return Err(io::Error::other(format!("it began at {began}; to finish it, give --to={revision}")));
        }
        let file = lock(file)?;
        let plan = Plan::load(&mut reader, head.changes, report)?;
        report.left_before(head.left);
        let (mut earlier, mut end) = (Settled::default(), reader.stream_position()?);
        while let Ok(Settled { changes, left }) = read_record(&mut reader) {
            earlier.changes = earlier.changes.max(changes);
            earlier.left.extend(left);
            end = reader.stream_position()?;
        }
        // A kill may have torn the last record.
        file.set_len(end)?;
        Ok(Some((Self { path: path.to_owned(), head, file, earlier: Some(earlier) }, plan)))
    }

    /// Records progress, without an fsync: a repetition recognises later writes by their values.
    pub(super) fn note(&mut self, settled: &Settled) -> Result<(), String> {
        write_record(&mut self.file, settled).map_err(|error| format!("write {}: {error}", self.path.display()))
    }

    /// Removes the file of a finished undo.
    pub(super) fn remove(&self) -> Result<(), String> {
        fs::remove_file(&self.path).map_err(|error| format!("remove {}: {error}", self.path.display()))
    }
}
