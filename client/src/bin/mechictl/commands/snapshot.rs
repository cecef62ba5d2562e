//! `snapshot save`, `snapshot status` and `snapshot restore`.

use super::bar;
use crate::call::Call;
use crate::exit::{ERROR, Exit, INTERRUPTED, bad_args};
use crate::output::{complain, say};
use crate::printers::Reply;
use crate::quoting::one_line;
use crate::session::Session;
use futures_util::future::join_all;
use mechi_client::pb::SnapshotResponse;
use mechi_client::{Client, Get, Streaming};
use mechi_etcd::snapshot;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const MIB: u64 = 1 << 20;

/// The name of the server's program. Restores are delegated to it, since it knows the format of data directories.
const SERVER: &str = "mechi";

/// The string flags that `snapshot restore` passes on to the server's program.
const RESTORE_FLAGS: [&str; 6] =
    ["data-dir", "wal-dir", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls", "name"];

/// Saves a member's snapshot. The file is written as `NAME.part`, and renamed only after it has been read back and
/// verified.
pub(super) async fn save(call: &mut Call) -> Result<(), Exit> {
    let [path] = call.args() else { return Err(bad_args("snapshot save expects one argument <filename>")) };
    let path = PathBuf::from(OsStr::from_bytes(path));

    let mut session = Session::open(call).await?;
    if !call.program.imitates_etcdctl() && !call.flags.on("allow-stale") {
        session = up_to_date_member(&session).await.map_err(|why| Exit::new(INTERRUPTED, why))?;
    } else if call.endpoints().len() > 1 {
        let endpoints = call.endpoints().join(" ");
        let why = format!("snapshot must be requested to one selected node, not multiple [{endpoints}]");
        return Err(Exit::new(INTERRUPTED, why));
    }
    // As with etcdctl, there is no time limit unless it is given.
    let client =
        if call.flags.changed("command-timeout") { session.client.clone() } else { session.client_without_timeout() };

    let mut part = path.clone();
    part.as_mut_os_string().push(".part");
    let version = match download(&session, &client, &part, &path).await {
        Ok(version) => version,
        Err(why) => {
            // Ignore a failed cleanup, so that the download's error is reported.
            let _ = fs::remove_file(&part);
            return Err(Exit::new(INTERRUPTED, why));
        }
    };

    say!("Snapshot saved at {}", path.display());
    if !session.program.imitates_etcdctl() {
        if !version.is_empty() {
            say!("Server version {version}");
        }
        say!("It was read back and is whole");
    }
    Ok(())
}

/// Chooses an endpoint that has applied all acknowledged writes.
///
/// # Errors
///
/// No endpoint has a quorum, or the endpoints belong to different clusters.
async fn up_to_date_member(session: &Session) -> Result<Session, &'static str> {
    let members: Vec<Session> = session.client.endpoints().iter().filter_map(|url| session.at(url).ok()).collect();
    // A linearizable read succeeds only after the member has caught up with the quorum.
    let responses = join_all(members.iter().map(|member| member.client.get_with(Get::key("health")))).await;

    let mut current = Vec::new();
    for (member, response) in members.into_iter().zip(responses) {
        match response {
            Ok(response) => current.push((response.header.unwrap_or_default().cluster_id, member)),
            Err(error) => {
                complain(&format!("{}: {}", member.client.endpoints()[0], one_line(&member.error_message(&error))))
            }
        }
    }

    let (cluster_id, chosen) = current.pop().ok_or(
        "nothing was saved, since no endpoint has shown that it has all acknowledged writes. If the cluster has no \
         quorum, name one endpoint, a new file and --allow-stale",
    )?;
    if current.iter().any(|(other, _)| *other != cluster_id) {
        return Err("the endpoints are of different clusters");
    }
    if session.client.endpoints().len() > 1 {
        complain(&format!("saving the snapshot of {}", chosen.client.endpoints()[0]));
    }
    Ok(chosen)
}

/// Writes a snapshot to `part`, and renames that to `path`. Returns the server's version.
async fn download(session: &Session, client: &Client, part: &Path, path: &Path) -> Result<String, String> {
    let stream = session.ask(client.snapshot()).await?;
    let version = receive(session, stream, part).await?;
    rename_durably(part, path)?;
    Ok(version)
}

/// Writes the stream to a file, and reads it back. Returns the server's version.
async fn receive(session: &Session, mut stream: Streaming<SnapshotResponse>, part: &Path) -> Result<String, String> {
    let write_error = |why: std::io::Error| format!("could not write {}: {why}", part.display());
    let file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(part).map_err(write_error)?;
    let mut check = snapshot::Check::new(part).map_err(write_error)?;

    let first = next_chunk(&mut stream).await?.ok_or("the server sent an empty snapshot")?;
    let total_mib = (first.blob.len() as u64 + first.remaining_bytes) / MIB;
    let version = first.version.clone();

    let written_bytes = AtomicU64::new(0);
    let copy = async {
        // The file is written in small steps, so as not to delay a member that shares this machine's disk and cores.
        let steps = mechi_bulk::Steps::default();
        let mut chunk = Some(first);
        while let Some(SnapshotResponse { blob, .. }) = chunk {
            let offset = written_bytes.fetch_add(blob.len() as u64, Relaxed);
            steps.write(&file, &blob, offset, mechi_bulk::PIECE_BYTES, || file.sync_data()).map_err(write_error)?;
            check.catch_up().map_err(write_error)?;

            mechi_bulk::give_way();
            chunk = next_chunk(&mut stream).await?;
        }
        file.sync_all().map_err(write_error)
    };

    let shows_progress = !session.program.imitates_etcdctl() && total_mib > 0 && std::io::stdout().is_terminal();
    if shows_progress {
        bar::until(total_mib, "MiB", || written_bytes.load(Relaxed) / MIB, copy).await?;
    } else {
        copy.await?;
    }

    let (_, has_checksum) = check.finish().map_err(|why| format!("the snapshot was not saved whole: {why}"))?;
    if !has_checksum {
        return Err("the server sent no checksum behind the snapshot".to_owned());
    }
    Ok(version)
}

async fn next_chunk(stream: &mut Streaming<SnapshotResponse>) -> Result<Option<SnapshotResponse>, String> {
    stream.message().await.map_err(|status| format!("the server broke the snapshot off: {}", status.message()))
}

fn rename_durably(part: &Path, path: &Path) -> Result<(), String> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let renamed = fs::rename(part, path).and_then(|()| File::open(folder)?.sync_all());
    renamed.map_err(|why| format!("could not rename {} to {}: {why}", part.display(), path.display()))
}

/// Prints what a snapshot holds.
pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    let [path] = call.args() else { return Err(bad_args("snapshot status requires exactly one argument")) };
    let path = PathBuf::from(OsStr::from_bytes(path));
    call.read_environment().await?;
    let printer = call.printer()?;

    let status = snapshot::status(&path).map_err(|why| Exit::new(ERROR, format!("{}: {why}", path.display())))?;
    if !status.has_sum && !call.program.imitates_etcdctl() {
        complain(&format!("warning: {} has no checksum, so its keys and values were not verified", path.display()));
    }
    printer.print(&Reply::SnapshotStatus(status, call.program.imitates_etcdctl()))
}

/// Creates a member's data directory from a snapshot, by replacing this process with `mechi import`.
pub(super) fn restore(call: &Call) -> Result<(), Exit> {
    let [path] = call.args() else { return Err(bad_args("snapshot restore requires exactly one argument")) };
    let flags = &call.flags;

    let mut command = Command::new(server());
    command.arg("import").arg(OsStr::from_bytes(path));
    for name in RESTORE_FLAGS {
        if !flags.text(name).is_empty() && flags.changed(name) {
            command.arg(format!("--{name}={}", flags.text(name)));
        }
    }
    if flags.on("skip-hash-check") {
        command.arg("--skip-hash-check");
    }

    if !call.program.imitates_etcdctl() {
        command.arg(format!("--bump-revision={}", revision_bump(call)?));
        for name in ["fewer-members", "without-log"] {
            if flags.on(name) {
                command.arg(format!("--{name}"));
            }
        }
    }

    let why = command.exec();
    Err(Exit::new(ERROR, format!("run {}: {why}", command.get_program().display())))
}

/// Returns by how much the restore raises the revision. Raising it requires both `--bump-revision` above 0 and
/// `--mark-compacted`. Fails if the user explicitly enables one of the two and disables the other.
fn revision_bump(call: &Call) -> Result<&str, Exit> {
    let flags = &call.flags;
    let bump = flags.text("bump-revision");
    let marks_compacted = flags.on("mark-compacted");

    if bump.starts_with('-') {
        return Err(bad_args("--bump-revision must not be negative"));
    }
    if bump == "0" && marks_compacted && flags.changed("mark-compacted") {
        return Err(bad_args("--mark-compacted needs --bump-revision above 0"));
    }
    if bump != "0" && !marks_compacted && flags.changed("bump-revision") {
        return Err(bad_args("--bump-revision needs --mark-compacted"));
    }
    Ok(if marks_compacted { bump } else { "0" })
}

/// The path of the server's program: in mechictl's own directory if it exists there, or else a bare name to look up in
/// PATH.
pub(super) fn server() -> OsString {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(SERVER));
    beside.filter(|program| program.exists()).map_or(SERVER.into(), PathBuf::into_os_string)
}
