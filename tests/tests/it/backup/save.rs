//! What saving a snapshot costs, and what a kill leaves of it.

use super::*;
use mechi_harness::writers::{idle_p99, p99};

/// `MECHI_SAVE_MIB=1024` saves a GiB, and also shows what a real etcd needs for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saving_a_snapshot_needs_little_memory() {
    let mib = from_env("MECHI_SAVE_MIB", 96);
    let files = tempfile::tempdir().expect("a folder");
    let etcd = (mib > 96).then(|| oracle::etcd_3_7("etcd"));
    for program in [None].into_iter().chain(etcd.map(Some)) {
        let kind = if program.is_some() { Kind::Etcd } else { Kind::Mechi };
        let home = tempfile::tempdir().expect("a folder");
        let mut server = Server::at(kind, home.path(), &["--quota-backend-bytes=8589934592"]);
        server.program = program;
        server.spawn().expect("it starts");
        fill(&server.endpoint(), 1, mib << 8, 4 << 10, |n| format!("data/{n:08}")).await;
        let alone = idle_p99(&server.endpoint(), 1 + mib / 100).await;
        // This makes the highest use so far the present one.
        fs::write(format!("/proc/{}/clear_refs", server.pid().expect("it runs")), "5").expect("own process");
        let (before, began) = (server.memory_mib("VmRSS"), Instant::now());
        let path = files.path().join("saved.db");
        let saver = if kind == Kind::Etcd { oracle::etcd_3_7("etcdctl") } else { oracle::mechictl() };
        let mut saving = tokio::process::Command::new(saver);
        saving.args(["--endpoints", &server.endpoint(), "snapshot", "save"]).arg(&path);
        let (mut took, endpoint) = (Duration::ZERO, server.endpoint());
        let meanwhile = p99(&endpoint, async {
            let saved = saving.output().await.expect("it starts");
            assert!(saved.status.success(), "{saved:?}");
            took = began.elapsed();
        })
        .await;
        let more = server.memory_mib("VmHWM").saturating_sub(before);
        println!(
            "backup: {kind:?} saved {mib} MiB in {took:.1?} with {more} MiB more memory; 99 of 100 puts took up to \
             {meanwhile:.1?}, and {alone} before"
        );
        assert!(kind == Kind::Etcd || more < 64, "saving {mib} MiB took {more} MiB of memory");
    }
}

/// After a kill, the file or directory is complete or not there, and the source is as before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_save_or_import_leaves_nothing_incomplete() {
    let server = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    fill(&server.endpoint(), 1, 1_500, 8 << 10, |n| format!("data/{n:06}")).await;
    let files = tempfile::tempdir().expect("a folder");
    let whole = files.path().join("whole.db");
    let save = |path: &Path| {
        let mut command = Command::new(oracle::mechictl());
        command.args(["--endpoints", &server.endpoint(), "snapshot", "save"]).arg(path);
        command
    };
    let began = Instant::now();
    assert!(save(&whole).output().expect("it starts").status.success());
    let saving = began.elapsed();
    let content = fs::read(&whole).expect("a file");
    let import = |path: &Path| {
        let mut command = Command::new(oracle::mechi());
        command.arg("import").arg(&whole).arg("--data-dir").arg(path);
        command
    };
    let began = Instant::now();
    assert!(import(&files.path().join("whole")).output().expect("it starts").status.success());
    let importing = began.elapsed();
    let (mut complete, rounds) = (0, from_env("MECHI_KILL_ROUNDS", 6).max(3) as u32);
    for round in 0..rounds {
        let (saved, imported) = (files.path().join(format!("{round}.db")), files.path().join(format!("{round}")));
        for (mut command, time) in [(save(&saved), saving), (import(&imported), importing)] {
            let mut child = command.stdout(std::process::Stdio::null()).spawn().expect("it starts");
            tokio::time::sleep(time * round / (rounds - 2)).await;
            let _ = child.kill();
            child.wait().expect("it ends");
        }
        if saved.exists() {
            ran(&oracle::mechictl(), &["snapshot", "status", saved.to_str().expect("text")]);
            complete += 1;
        }
        if imported.join("member").exists() {
            ran(&oracle::mechi(), &["dump", "--data-dir", imported.to_str().expect("text")]);
            complete += 1;
        } else {
            // The killed import's files do not block the next attempt.
            assert!(import(&imported).output().expect("it starts").status.success());
        }
    }
    println!("backup: {complete} of {} killed saves and imports were complete", 2 * rounds);
    assert!(complete < 2 * rounds, "none was killed in time");
    assert!(fs::read(&whole).expect("a file") == content, "the source has changed");
}

#[test]
fn commands_without_a_timeout_warn_while_they_cannot_connect() {
    use std::io::{BufRead, BufReader};
    let home = tempfile::tempdir().expect("a folder");
    let stopped = Server::at(Kind::Mechi, home.path(), &[]);
    for words in [&["snapshot", "save", "backup.db"][..], &["user", "list"], &["watch", "k"]] {
        let mut command = Command::new(oracle::mechictl());
        command.current_dir(&home).args(["--endpoints", &stopped.endpoint()]).args(words);
        let mut child = command.stderr(std::process::Stdio::piped()).spawn().expect("it runs");
        let mut line = String::new();
        BufReader::new(child.stderr.take().expect("it is piped")).read_line(&mut line).expect("text");
        child.kill().and_then(|()| child.wait()).expect("it ends");
        assert!(line.starts_with("warning: cannot connect") && line.contains("refused"), "{words:?}: {line}");
    }
}
