//! Log outputs that block, rotate or are reopened never delay a member.

use mechi_harness::client::Client;
use mechi_harness::process::{Kind, Server, http_get};
use serde_json::Value;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long writing the log or ending the process may take on a busy machine.
const SOON: Duration = Duration::from_secs(60);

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
fn blocked(home: &Path) -> (Server, PathBuf, File) {
    let pipe = home.join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    // Opening a pipe for both directions does not wait for a second process on Linux.
    let mut held = OpenOptions::new().read(true).write(true).open(&pipe).expect("the pipe opens");
    held.write_all(&[b'\n'; 60_000]).expect("a pipe has room for 64 KiB");
    let mut server = Server::at(Kind::Mechi, home, &[]);
    let script = format!("exec \"$0\" \"$@\" 2>'{}'", pipe.display());
    server.wrapper = ["sh", "-c", &script].map(str::to_owned).into();
    server.spawn().expect("mechi starts");
    (server, pipe, held)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_blocked_log_serves_and_stops() {
    let home = tempfile::tempdir().expect("a folder");
    let (server, _, _held) = blocked(home.path());
    chatter(&server, 900);
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    client.put("a", "b").await.expect("puts");
    assert_eq!(client.get("a").await.expect("reads").kvs[0].value.as_ref(), b"b");
    assert!(dropped(&server) > 0);
    server.signal(15).expect("runs");
    assert!(server.wait_exit(GRACE).expect("it stops in time").success());
}

/// The number of dropped log lines, from the member's metrics.
fn dropped(server: &Server) -> u64 {
    let (_, metrics) = http_get(&server.endpoint(), "/metrics").expect("metrics");
    let line = metrics.lines().find_map(|line| line.strip_prefix("mechi_log_lines_dropped_total "));
    line.expect("the metric is there").parse().expect("a number")
}

#[test]
fn a_blocked_log_counts_its_lost_lines() {
    let home = tempfile::tempdir().expect("a folder");
    let (server, pipe, held) = blocked(home.path());
    chatter(&server, 400);
    let dropped = dropped(&server);
    assert!(dropped > 0);
    let reader = BufReader::new(File::open(pipe).expect("the pipe opens"));
    drop(held);
    let reading = std::thread::spawn(move || {
        let lines = reader.lines().map(|line| line.expect("text")).filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_str::<Value>(&line).expect("a whole line")).collect::<Vec<_>>()
    });
    assert!(server.stop().expect("stops").success());
    let lines = reading.join().expect("reads to the end");
    let reports: Vec<u64> = lines.iter().filter_map(|line| line["lines"].as_u64()).collect();
    assert!(reports.len() == 1 && reports[0] >= dropped, "{reports:?} of {dropped}");
    assert_eq!(lines.last().expect("lines")["msg"], "the member has stopped");
}

/// Waits until a file contains `text`; returns its content.
fn wait_for(file: &Path, text: &str) -> String {
    let deadline = Instant::now() + SOON;
    loop {
        let said = fs::read_to_string(file).unwrap_or_default();
        if said.contains(text) {
            return said;
        }
        assert!(Instant::now() < deadline, "{text:?} is not in {}:\n{said}", file.display());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn sighup_reopens_a_renamed_log_file() {
    let home = tempfile::tempdir().expect("a folder");
    let (log, old) = (home.path().join("m.log"), home.path().join("m.log.1"));
    let server = Server::at(Kind::Mechi, home.path(), &[&format!("--log-outputs={}", log.display())]);
    server.spawn().expect("mechi starts");
    wait_for(&log, "ready to serve client requests");
    fs::rename(&log, &old).expect("logrotate renames it");
    http_get(&server.endpoint(), "/livez?exclude=one").expect("an answer");
    wait_for(&old, "\"one\"");
    server.signal(HANG_UP).expect("runs");
    wait_for(&log, "opened the log file again");
    http_get(&server.endpoint(), "/livez?exclude=two").expect("an answer");
    wait_for(&log, "\"two\"");
    assert!(server.stop().expect("stops").success());
    wait_for(&log, "the member has stopped");
    assert!(!fs::read_to_string(&old).expect("the old file").contains("\"two\""));
}

#[test]
fn sighup_without_log_files_changes_nothing() {
    let server = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    server.signal(HANG_UP).expect("runs");
    // Signals are processed in order: if the first had ended the process, the exit code would differ.
    assert!(server.stop().expect("stops").success());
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
    let server = Server::at(Kind::Mechi, home.path(), &flags.each_ref().map(String::as_str));
    server.spawn().expect("mechi starts");
    chatter(&server, 300);
    let is_compressed = |path: &PathBuf| path.extension().is_some_and(|end| end == "gz");
    let deadline = Instant::now() + SOON;
    let old = loop {
        let files = fs::read_dir(&logs).expect("a folder").map(|entry| entry.expect("an entry").path());
        let old: Vec<PathBuf> = files.filter(|path| *path != log).collect();
        if old.len() == 2 && old.iter().all(is_compressed) {
            break old;
        }
        assert!(Instant::now() < deadline, "{old:?}");
        std::thread::sleep(Duration::from_millis(10));
    };
    for path in old {
        let name = path.file_name().expect("a name").to_string_lossy();
        assert!(name.starts_with("m-20") && name.ends_with(".log.gz"), "{name}");
        let mut text = String::new();
        let file = File::open(&path).expect("it is there");
        flate2::read::GzDecoder::new(file).read_to_string(&mut text).expect("gzip");
        assert!(text.len() <= 1 << 20 && text.lines().count() > 10, "{} bytes", text.len());
        text.lines().for_each(|line| drop(serde_json::from_str::<Value>(line).expect("a whole line")));
    }
    assert!(server.stop().expect("stops").success());
    assert!(fs::read_to_string(&log).expect("the current file").contains("the member has stopped"));
}
