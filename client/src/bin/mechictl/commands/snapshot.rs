//! `snapshot save`, `snapshot status` and `snapshot restore`.

use super::bar;
use crate::call::Call;
use crate::exit::{ERROR, Exit, INTERRUPTED, bad_args};
use crate::output::say;
use crate::printers::Reply;
use crate::session::Session;
use mechi_client::Streaming;
use mechi_client::pb::SnapshotResponse;
use mechi_etcd::snapshot;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::task::JoinHandle;

const MIB: u64 = 1 << 20;

/// Bytes after which the file is synced while more is received, so that little is left for the end. The log of a
/// member on the same disk waits for as much.
const SYNC_BYTES: usize = 2 << 20;

/// The program that makes data directories: it is the one that will use them.
const SERVER: &str = "mechi";

/// Saves a member's snapshot. The file gets its name once it was read back and found whole.
pub(super) async fn save(call: &mut Call) -> Result<(), Exit> {
    let [path] = call.args() else { return Err(bad_args("snapshot save expects one argument <filename>")) };
    let path = PathBuf::from(OsStr::from_bytes(path));
    let session = Session::open(call).await?;
    let endpoints = call.flags.list("endpoints").join(" ");
    if endpoints.contains(' ') {
        let why = format!("snapshot must be requested to one selected node, not multiple [{endpoints}]");
        return Err(Exit::new(INTERRUPTED, why));
    }
    let part = PathBuf::from([path.as_os_str(), OsStr::new(".part")].join(OsStr::new("")));
    // As with etcdctl, there is no time limit unless it is given.
    let client = if call.flags.changed("command-timeout") { session.client.clone() } else { session.patient() };
    let saved = async {
        let stream = session.ask(client.snapshot()).await?;
        receive(&session, stream, &part).await
    };
    let saved = saved.await.and_then(|version| name(&part, &path).map(|()| version));
    let version = saved.map_err(|why| {
        // Only the first error is reported.
        let _ = fs::remove_file(&part);
        Exit::new(INTERRUPTED, why)
    })?;
    say!("Snapshot saved at {}", path.display());
    if !session.program.is_etcdctl() {
        if !version.is_empty() {
            say!("Server version {version}");
        }
        say!("It was read back and is whole");
    }
    Ok(())
}

/// Writes the stream to a file, and reads it back; returns the server's version.
async fn receive(session: &Session, mut stream: Streaming<SnapshotResponse>, part: &Path) -> Result<String, String> {
    let io = |why: std::io::Error| format!("could not write {}: {why}", part.display());
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(part).map_err(io)?;
    let mut check = snapshot::Check::new(part).map_err(io)?;
    let first = next(&mut stream).await?.ok_or("the server sent an empty snapshot")?;
    let total = (first.blob.len() as u64 + first.remaining_bytes) / MIB;
    let written = AtomicU64::new(0);
    let version = first.version.clone();
    let copy = async {
        let (mut next_part, mut unsynced, mut syncing) = (Some(first), 0, None::<JoinHandle<std::io::Result<()>>>);
        while let Some(response) = next_part {
            file.write_all(&response.blob).map_err(io)?;
            written.fetch_add(response.blob.len() as u64, Relaxed);
            unsynced += response.blob.len();
            if unsynced >= SYNC_BYTES {
                synced(syncing.take()).await.map_err(io)?;
                let file = file.try_clone().map_err(io)?;
                syncing = Some(tokio::task::spawn_blocking(move || file.sync_data()));
                unsynced = 0;
                check.catch_up().map_err(io)?;
            }
            next_part = next(&mut stream).await?;
        }
        synced(syncing).await.map_err(io)?;
        file.sync_all().map_err(io)
    };
    if session.program.is_etcdctl() || total == 0 || !std::io::stdout().is_terminal() {
        copy.await?;
    } else {
        bar::until(total, || written.load(Relaxed) / MIB, copy).await?;
    }
    match check.finish() {
        Ok((_, true)) => Ok(version),
        Ok((_, false)) => Err("the server sent no checksum behind the snapshot".to_owned()),
        Err(why) => Err(format!("the snapshot was not saved whole: {why}")),
    }
}

/// Waits for a sync, whose error no later one reports.
async fn synced(syncing: Option<JoinHandle<std::io::Result<()>>>) -> std::io::Result<()> {
    match syncing {
        Some(syncing) => syncing.await?,
        None => Ok(()),
    }
}

async fn next(stream: &mut Streaming<SnapshotResponse>) -> Result<Option<SnapshotResponse>, String> {
    stream.message().await.map_err(|status| format!("the server broke the snapshot off: {}", status.message()))
}

/// Gives the file its name, durably.
fn name(part: &Path, path: &Path) -> Result<(), String> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let renamed = fs::rename(part, path).and_then(|()| File::open(folder)?.sync_all());
    renamed.map_err(|why| format!("could not rename {} to {}: {why}", part.display(), path.display()))
}

/// Prints what a snapshot holds.
pub(super) fn status(call: &mut Call) -> Result<(), Exit> {
    let [path] = call.args() else { return Err(bad_args("snapshot status requires exactly one argument")) };
    let path = PathBuf::from(OsStr::from_bytes(path));
    call.read_environment()?;
    let printer = call.printer()?;
    let status = snapshot::status(&path).map_err(|why| Exit::new(ERROR, format!("{}: {why}", path.display())))?;
    printer.print(&Reply::SnapshotStatus(status, call.program.is_etcdctl()))
}

/// Makes a member's data directory from a snapshot: runs the server's program, which writes the form that it reads.
pub(super) fn restore(call: &Call) -> Result<(), Exit> {
    let [path] = call.args() else { return Err(bad_args("snapshot restore requires exactly one argument")) };
    let flags = &call.flags;
    let mut command = Command::new(server());
    command.arg("import").arg(OsStr::from_bytes(path));
    for name in
        ["data-dir", "wal-dir", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls", "name"]
    {
        if !flags.text(name).is_empty() && flags.changed(name) {
            command.arg(format!("--{name}={}", flags.text(name)));
        }
    }
    if flags.on("skip-hash-check") {
        command.arg("--skip-hash-check");
    }
    if !call.program.is_etcdctl() {
        command.arg(format!("--bump-revision={}", bump(call)?));
    }
    let why = command.exec();
    Err(Exit::new(ERROR, format!("run {}: {why}", command.get_program().display())))
}

/// By how much the revision is raised. Without one of its two flags the other has no meaning.
fn bump(call: &Call) -> Result<i64, Exit> {
    let (bump, marks) = (call.flags.number("bump-revision"), call.flags.on("mark-compacted"));
    let is_asked = |name| call.flags.changed(name);
    match (bump, marks) {
        (0, true) if is_asked("mark-compacted") => Err(bad_args("--mark-compacted needs --bump-revision above 0")),
        (1.., false) if is_asked("bump-revision") => Err(bad_args("--bump-revision needs --mark-compacted")),
        (..0, _) => Err(bad_args("--bump-revision must not be negative")),
        (_, false) => Ok(0),
        (bump, true) => Ok(bump),
    }
}

/// The server's program beside this one, or else the one on the PATH.
fn server() -> OsString {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(SERVER));
    beside.filter(|program| program.exists()).map_or(SERVER.into(), PathBuf::into_os_string)
}
