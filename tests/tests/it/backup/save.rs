//! What saving a snapshot costs, and what a kill leaves of it.

use super::rig::text;
use super::*;
use mechi_harness::writers::{idle_p99, p99};

/// `MECHI_SAVE_MIB=1024` saves a GiB, and also shows what a real etcd needs for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saving_a_snapshot_needs_little_memory() {
    let mib = from_env("MECHI_SAVE_MIB", size::fixed(96, 512));
    for kind in [Kind::Mechi].into_iter().chain((mib > 96).then_some(Kind::Etcd)) {
        let server = Server::newest(kind, &["--quota-backend-bytes=8589934592"]).started();
        fill(&server.endpoint(), 1, mib << 8, 4 << 10, |n| format!("data/{n:08}")).await;
        let alone = idle_p99(&server.endpoint(), 1 + mib / 100).await;
        // This makes the highest use so far the present one.
        fs::write(format!("/proc/{}/clear_refs", server.pid().expect("it runs")), "5").expect("own process");
        let (before, began) = (server.memory_mib("VmRSS"), Instant::now());
        let path = server.home.join("saved.db");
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
    let server = Server::mechi(&[]).started();
    fill(&server.endpoint(), 1, 1_500, 8 << 10, |n| format!("data/{n:06}")).await;
    let whole = server.home.join("whole.db");
    let save = |path: &Path| {
        let mut command = Command::new(oracle::mechictl());
        command.args(["--endpoints", &server.endpoint(), "snapshot", "save"]).arg(path);
        command
    };
    let import = |path: &Path| {
        let mut command = Command::new(oracle::mechi());
        command.arg("import").arg(&whole).arg("--data-dir").arg(path);
        command
    };
    let times = [save(&whole), import(&server.home.join("whole"))].map(|mut command| {
        let began = Instant::now();
        command::output(&mut command).ok();
        began.elapsed()
    });
    let content = fs::read(&whole).expect("a file");
    let (mut rng, mut interrupted) = (Rng::new(size::chosen_seed().unwrap_or(1)), [0; 2]);
    // Returns whether kills have left a part of a file and a part of a directory so far.
    let mut round = || {
        let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let [saved, imported] = folders.each_ref().map(|folder| folder.path().join("result"));
        for (mut command, time) in [save(&saved), import(&imported)].into_iter().zip(times) {
            let mut child = command.stdout(std::process::Stdio::null()).spawn().expect("it starts");
            std::thread::sleep(time * rng.below(125) as u32 / 100);
            child.kill().and_then(|()| child.wait()).expect("it ends");
        }
        let has_begun = folders.each_ref().map(|folder| !files::named(folder.path(), "").is_empty());
        if saved.exists() {
            command::run(oracle::mechictl(), ["snapshot", "status", text(&saved)]).ok();
        } else {
            interrupted[0] += u32::from(has_begun[0]);
        }
        if imported.join("member").exists() {
            command::mechi(&format!("dump --data-dir {}", text(&imported))).ok();
        } else {
            interrupted[1] += u32::from(has_begun[1]);
            // The killed import's files do not block the next attempt.
            command::output(&mut import(&imported)).ok();
        }
        !interrupted.contains(&0)
    };
    (1..size::scaled(6, 10)).for_each(|_| _ = round());
    wait::blocking("kills interrupt a save and an import", round);
    println!("backup: {interrupted:?} saves and imports were interrupted");
    assert!(fs::read(&whole).expect("a file") == content, "the source has changed");
}

#[test]
fn commands_without_a_timeout_warn_while_they_cannot_connect() {
    use std::io::{BufRead, BufReader};
    let stopped = Server::mechi(&[]);
    for words in [&["snapshot", "save", "--allow-stale", "backup.db"][..], &["user", "list"], &["watch", "k"]] {
        let mut command = Command::new(oracle::mechictl());
        command.current_dir(&stopped.home).args(["--endpoints", &stopped.endpoint()]).args(words);
        let mut child = command.stderr(std::process::Stdio::piped()).spawn().expect("it runs");
        let mut line = String::new();
        BufReader::new(child.stderr.take().expect("it is piped")).read_line(&mut line).expect("text");
        child.kill().and_then(|()| child.wait()).expect("it ends");
        assert!(line.starts_with("warning: cannot connect") && line.contains("refused"), "{words:?}: {line}");
    }
}
