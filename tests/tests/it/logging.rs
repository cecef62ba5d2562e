//! Log outputs that block, rotate or are reopened never delay a member.

use mechi_harness::process::{Server, http_get};
use mechi_harness::{command, files, wait};
use serde_json::Value;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a container may take to stop before it is killed.
const GRACE: Duration = Duration::from_secs(10);

/// SIGHUP.
const HANG_UP: i32 = 1;

/// Makes the member log `count` lines of about 30 kB each.
fn chatter(server: &Server, count: usize) {
    let name = "x".repeat(30_000);
    for number in 0..count {
        let (code, _) = http_get(&server.endpoint(), &format!("/livez?exclude={name}{number}")).expect("an answer");
        assert_eq!(code, 200, "answer {number}");
    }
}

/// A member whose standard error is a full pipe that is never read. Dropping the returned file closes the pipe.
fn blocked() -> (Server, PathBuf, File) {
    let mut server = Server::mechi(&[]);
    let pipe = server.home.join("pipe");
    command::run("mkfifo", [&pipe]).ok();
    // Opening a pipe for both directions does not wait for a second process on Linux.
    let mut held = OpenOptions::new().read(true).write(true).open(&pipe).expect("the pipe opens");
    held.write_all(&[b'\n'; 60_000]).expect("a pipe has room for 64 KiB");
    let script = format!("exec \"$0\" \"$@\" 2>'{}'", pipe.display());
    server.wrapper = ["sh", "-c", &script].map(str::to_owned).into();
    (server.started(), pipe, held)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_blocked_log_serves_and_stops() {
    let (server, _, _held) = blocked();
    chatter(&server, 900);
    let mut client = server.client().await;
    client.put("a", "b").await.expect("puts");
    assert_eq!(client.get("a").await.expect("reads").kvs[0].value.as_ref(), b"b");
    assert!(server.metric("mechi_log_lines_dropped_total") as u64 > 0);
    server.signal(15).expect("runs");
    assert!(server.wait_exit(GRACE).expect("it stops in time").success());
}

#[test]
fn a_blocked_log_counts_its_lost_lines() {
    let (server, pipe, held) = blocked();
    chatter(&server, 400);
    let dropped = server.metric("mechi_log_lines_dropped_total") as u64;
    assert!(dropped > 0);
    let reader = BufReader::new(File::open(pipe).expect("the pipe opens"));
    drop(held);
    let reading = std::thread::spawn(move || {
        let lines = reader.lines().map(|line| line.expect("text")).filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_str::<Value>(&line).expect("a whole line")).collect::<Vec<_>>()
    });
    server.must_stop();
    let lines = reading.join().expect("reads to the end");
    let reports: Vec<u64> = lines.iter().filter_map(|line| line["lines"].as_u64()).collect();
    assert!(reports.len() == 1 && reports[0] >= dropped, "{reports:?} of {dropped}");
    assert_eq!(lines.last().expect("lines")["msg"], "the member has stopped");
}

/// Waits until a file contains `text`.
fn is_written(file: &Path, text: &str) {
    wait::blocking(text, || fs::read_to_string(file).is_ok_and(|said| said.contains(text)));
}

#[test]
fn sighup_reopens_a_renamed_log_file() {
    let home = tempfile::tempdir().expect("a folder");
    let (log, old) = (home.path().join("m.log"), home.path().join("m.log.1"));
    let server = Server::mechi(&[&format!("--log-outputs={}", log.display())]).started();
    is_written(&log, "ready to serve client requests");
    fs::rename(&log, &old).expect("logrotate renames it");
    http_get(&server.endpoint(), "/livez?exclude=one").expect("an answer");
    is_written(&old, "\"one\"");
    server.signal(HANG_UP).expect("runs");
    is_written(&log, "opened the log file again");
    http_get(&server.endpoint(), "/livez?exclude=two").expect("an answer");
    is_written(&log, "\"two\"");
    server.must_stop();
    is_written(&log, "the member has stopped");
    assert!(!fs::read_to_string(&old).expect("the old file").contains("\"two\""));
}

#[test]
fn sighup_without_log_files_changes_nothing() {
    let server = Server::mechi(&[]).started();
    server.signal(HANG_UP).expect("runs");
    // Signals are processed in order: if the first had ended the process, the exit code would differ.
    server.must_stop();
    assert!(server.log().contains("the member has stopped"));
}

#[test]
fn full_log_files_are_rotated_compressed_and_deleted() {
    let home = tempfile::tempdir().expect("a folder");
    let logs = home.path().join("logs");
    fs::create_dir(&logs).expect("a folder");
    let log = logs.join("m.log");
    let rotation = r#"{"maxsize": 1, "maxbackups": 2, "compress": true}"#;
    let flags = [
        format!("--log-outputs={}", log.display()),
        "--enable-log-rotation".to_owned(),
        format!("--log-rotation-config-json={rotation}"),
    ];
    let server = Server::mechi(&flags.each_ref().map(String::as_str)).started();
    chatter(&server, 300);
    let is_compressed = |path: &PathBuf| path.extension().is_some_and(|end| end == "gz");
    let old = wait::blocking("two compressed files remain", || {
        let old: Vec<PathBuf> = files::named(&logs, "").into_iter().filter(|path| *path != log).collect();
        if old.len() == 2 && old.iter().all(is_compressed) { Ok(old) } else { Err(old) }
    });
    for path in old {
        let name = path.file_name().expect("a name").to_string_lossy();
        assert!(name.starts_with("m-20") && name.ends_with(".log.gz"), "{name}");
        let mut text = String::new();
        let file = File::open(&path).expect("it is there");
        flate2::read::GzDecoder::new(file).read_to_string(&mut text).expect("gzip");
        assert!(text.len() <= 1 << 20 && text.lines().count() > 10, "{} bytes", text.len());
        text.lines().for_each(|line| drop(serde_json::from_str::<Value>(line).expect("a whole line")));
    }
    server.must_stop();
    assert!(fs::read_to_string(&log).expect("the current file").contains("the member has stopped"));
}
