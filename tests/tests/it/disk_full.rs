//! A disk that is full and then freed: no acknowledged write is lost, reads and deletes continue, and writes succeed
//! again when there is space.
//!
//! The disk is a small tmpfs in its own mount namespace, which needs no root.

use mechi_harness::client::Client;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::small_disk::{DISK_MIB, SmallDisk};
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a container may take to stop before it is killed.
const GRACE: Duration = Duration::from_secs(10);

/// A member whose data directory is on a small disk.
fn on_small_disk(home: &Path) -> (Server, SmallDisk) {
    let disk = SmallDisk::mount(&home.join("disk"), DISK_MIB);
    // The server's data directory home/data is a link to the small disk.
    std::os::unix::fs::symlink(home.join("disk"), home.join("data")).expect("a link");
    let mut server = Server::at(Kind::Mechi, home, &["--quota-backend-bytes=-1"]);
    server.wrapper = disk.enter();
    server.spawn().expect("mechi starts on a small disk");
    (server, disk)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_growth_and_recovers() {
    let home = tempfile::tempdir().expect("a folder");
    let (server, disk) = on_small_disk(home.path());

    let mut acknowledged = BTreeMap::new();
    let refused = fill(&server.endpoint(), &mut acknowledged, 20_000).await;
    assert!(refused > 0, "the disk of {DISK_MIB} MiB took everything");
    let full = acknowledged.len();

    // Reads continue, with every acknowledged write.
    check(&server.endpoint(), &acknowledged).await;

    // Deletes and compaction use a reserve of disk space, and free some.
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    let half: Vec<u64> = acknowledged.keys().copied().filter(|n| n % 2 == 0).collect();
    for n in &half {
        let delete = pb::DeleteRangeRequest { key: key(*n).into(), ..Default::default() };
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = client.kv.delete_range(delete.clone()).await {
            assert!(Instant::now() < deadline, "a full disk must take deletes: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        acknowledged.remove(n);
    }
    let revision = client.all().await.expect("reads").header.expect("a header").revision;
    client
        .kv
        .compact(pb::CompactionRequest { revision, physical: true })
        .await
        .expect("a full disk must take compaction");

    // Writes succeed again as soon as there is space.
    let deadline = Instant::now() + Duration::from_secs(120);
    while client.put("again", "grown").await.is_err() {
        assert!(Instant::now() < deadline, "growth did not return; log:\n{}", server.log());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    check(&server.endpoint(), &acknowledged).await;

    // A full disk concerns only this member: it raises no cluster alarm, which an operator would have to disarm.
    let get = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get as i32, ..Default::default() };
    let listed = client.maintenance.alarm(get).await.expect("lists").into_inner().alarms;
    assert_eq!(listed, []);

    // A kill in addition loses nothing.
    server.kill().expect("runs");
    server.spawn().expect("mechi starts again");
    check(&server.endpoint(), &acknowledged).await;
    let data = disk.path();
    println!(
        "disk full: {full} writes acknowledged on {DISK_MIB} MiB, {refused} refused, {} left, {}",
        acknowledged.len(),
        data.display()
    );
}

/// Mebibytes of a log's disk that is smaller than what the log of [`WRITTEN_MIB`] needs between two snapshots.
const LOG_DISK_MIB: u64 = 96;

const WRITTEN_MIB: usize = 256;

#[tokio::test(flavor = "multi_thread")]
async fn a_log_on_a_small_disk_of_its_own_refuses_growth_until_a_snapshot_frees_it() {
    let home = tempfile::tempdir().expect("a folder");
    let folder = home.path().join("log");
    let disk = SmallDisk::mount(&folder, LOG_DISK_MIB);
    let mut server =
        Server::at(Kind::Mechi, home.path(), &["--quota-backend-bytes=-1", &format!("--wal-dir={}", folder.display())]);
    server.wrapper = disk.enter();
    server.spawn().expect("mechi starts with a log on a small disk");
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    let mut refused = 0;
    let deadline = Instant::now() + Duration::from_secs(120);
    for n in 0..WRITTEN_MIB {
        while let Err(status) = client.put(format!("log/{n:03}"), vec![n as u8; 1 << 20]).await {
            assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status}");
            assert!(Instant::now() < deadline, "growth did not return; log:\n{}", server.log());
            refused += 1;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    println!("a log on {LOG_DISK_MIB} MiB took {WRITTEN_MIB} MiB, {refused} puts were refused meanwhile");
    let log = server.log();
    assert!(
        refused > 0 && log.contains("the disk of --wal-dir is almost full"),
        "the disk had room for all; log:\n{log}"
    );
    assert!(!log.contains("the WAL waits for space"), "every write waited for the WAL's disk; log:\n{log}");
}

/// Takes all free space of a disk until it is dropped.
struct Filler {
    path: PathBuf,
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Filler {
    fn start(disk: &SmallDisk) -> Self {
        let (path, ends) = (disk.path().join("filler"), Arc::new(AtomicBool::new(false)));
        let mut file = File::create(&path).expect("the disk takes a name");
        let told = ends.clone();
        let thread = std::thread::spawn(move || {
            while !told.load(Relaxed) {
                for bytes in [1 << 20, 4 << 10] {
                    while file.write(&vec![1; bytes]).is_ok() {}
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        Self { path, ends, thread: Some(thread) }
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        self.ends.store(true, Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
        let _ = std::fs::remove_file(&self.path);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_full_disk_stops_in_time_and_loses_nothing() {
    let home = tempfile::tempdir().expect("a folder");
    let (server, disk) = on_small_disk(home.path());
    let mut acknowledged = BTreeMap::new();
    fill(&server.endpoint(), &mut acknowledged, 100).await;
    assert_eq!(acknowledged.len(), 100);

    let filler = Filler::start(&disk);
    let client = Client::connect(&server.endpoint()).await.expect("answers");
    let deadline = Instant::now() + Duration::from_secs(120);
    while !server.log().contains("the WAL waits for space") {
        assert!(Instant::now() < deadline, "the log has room; log:\n{}", server.log());
        // A full disk accepts deletes; each of these needs 1 MiB of log.
        let delete = pb::DeleteRangeRequest { key: vec![b'x'; 1 << 20].into(), ..Default::default() };
        let mut client = client.clone();
        tokio::spawn(async move { client.kv.delete_range(delete).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    server.signal(15).expect("runs");
    server.wait_exit(GRACE).unwrap_or_else(|error| panic!("{error}; log:\n{}", server.log()));
    drop(filler);

    server.spawn().expect("mechi starts again");
    check(&server.endpoint(), &acknowledged).await;
}

fn key(n: u64) -> String {
    format!("full/{n:06}")
}

/// Puts values of 32 KiB until ten in a row are refused, or `max` are written; returns the number of refused ones.
async fn fill(endpoint: &str, acknowledged: &mut BTreeMap<u64, ()>, max: u64) -> u64 {
    let mut client = Client::connect(endpoint).await.expect("answers");
    let mut refused = 0;
    for n in 0..max {
        let value = Rng::new(n).bytes(32 << 10);
        match tokio::time::timeout(Duration::from_secs(20), client.put(key(n), value)).await {
            Ok(Ok(_)) => {
                acknowledged.insert(n, ());
            }
            Ok(Err(status)) => {
                assert!(
                    matches!(status.code(), tonic::Code::ResourceExhausted | tonic::Code::Unavailable),
                    "put {n}: {status}"
                );
                refused += 1;
            }
            Err(_) => refused += 1,
        }
        if refused >= 10 {
            break;
        }
    }
    refused
}

async fn check(endpoint: &str, acknowledged: &BTreeMap<u64, ()>) {
    let mut client = Client::connect(endpoint).await.expect("answers");
    let request =
        pb::RangeRequest { key: "full/".into(), range_end: "full0".into(), keys_only: true, ..Default::default() };
    let found = client.kv.range(request).await.expect("reads").into_inner();
    let keys: std::collections::BTreeSet<_> = found.kvs.iter().map(|kv| kv.key.clone()).collect();
    for n in acknowledged.keys() {
        assert!(keys.contains(key(*n).as_bytes()), "{} was acknowledged and is gone", key(*n));
    }
}
