//! A disk that is full and then freed: no acknowledged write is lost, reads and deletes continue, and writes succeed
//! again when there is space.
//!
//! The disk is a small tmpfs in its own mount namespace, which needs no root.

mod migration;
mod seeded;

use mechi_harness::process::Server;
use mechi_harness::rng::Rng;
use mechi_harness::small_disk::{DISK_MIB, SmallDisk};
use mechi_harness::wait::until;
use mechi_harness::wire::metric;
use mechi_proto::etcdserverpb as pb;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;
use tonic::Code;

/// How long a container may take to stop before it is killed.
const GRACE: Duration = Duration::from_secs(10);

/// Twice as many values as the disk could hold.
const PUTS_MAX: u64 = 2 * (DISK_MIB << 20) / VALUE_BYTES as u64;

const VALUE_BYTES: usize = 32 << 10;

/// A member whose data directory is on a small disk.
fn on_small_disk() -> (Server, SmallDisk) {
    let mut server = Server::mechi(&["--quota-backend-bytes=-1"]);
    let disk = server.on_small_disk(DISK_MIB);
    (server.started(), disk)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_growth_and_recovers() {
    let (server, _disk) = on_small_disk();

    let mut acknowledged = fill(&server, PUTS_MAX).await;
    assert!(
        (100..PUTS_MAX / 2).contains(&(acknowledged.len() as u64)),
        "{DISK_MIB} MiB took {} puts",
        acknowledged.len()
    );

    // Reads continue, with every acknowledged write.
    check(&server, &acknowledged).await;

    // Deletes and compaction use the ballast, and free some.
    let mut client = server.client().await;
    for n in acknowledged.iter().filter(|n| *n % 2 == 0) {
        until("a full disk takes a delete", async || client.delete(key(*n)).await).await;
    }
    acknowledged.retain(|n| n % 2 == 1);
    let revision = client.all().await.expect("reads").header.expect("a header").revision;
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a full disk compacts");

    // Writes succeed again as soon as there is space.
    until("growth returns", async || client.put("again", "grown").await).await;
    check(&server, &acknowledged).await;

    // A full disk concerns only this member: it raises no cluster alarm, which an operator would have to disarm.
    assert_eq!(client.alarms().await.expect("lists"), []);

    // A kill in addition loses nothing.
    server.restart();
    check(&server, &acknowledged).await;
}

/// The leader refuses puts on behalf of short followers, so a member may be the cause without having any client.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_shows_in_the_metrics_before_any_put_is_refused() {
    let (server, disk) = on_small_disk();
    let is_full = || metric(&server.endpoint(), "mechi_disk_full") == Some(1.0);
    assert!(!is_full());

    disk.fill_at_rest();
    until("the member reports its full disk", async || is_full()).await;
}

/// Mebibytes of a log's disk that is smaller than what the log of [`WRITTEN_MIB`] needs between two snapshots.
const LOG_DISK_MIB: u64 = 96;

const WRITTEN_MIB: usize = 256;

#[tokio::test(flavor = "multi_thread")]
async fn a_log_on_a_small_disk_of_its_own_never_fills_it() {
    let mut server = Server::mechi(&["--quota-backend-bytes=-1"]);
    let folder = server.home.join("log");
    let disk = SmallDisk::mount(&folder, LOG_DISK_MIB);
    server.flags.push(format!("--wal-dir={}", folder.display()));
    server.wrapper = disk.enter();
    server.spawn().expect("mechi starts with a log on a small disk");
    let mut client = server.client().await;
    let mut refused = 0;
    for n in 0..WRITTEN_MIB {
        until("growth returns", async || {
            client.put(format!("log/{n:03}"), vec![n as u8; 1 << 20]).await.inspect_err(|status| {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                refused += 1;
            })
        })
        .await;
    }
    println!("a log on {LOG_DISK_MIB} MiB took {WRITTEN_MIB} MiB, {refused} puts were refused meanwhile");
    server.never_logged("the WAL waits for space");

    // A snapshot on the other disk can free old segments of the log at any time, so the filler must take those too.
    until("growth is refused", async || {
        disk.fill();
        client.put("small", "value").await.is_err_and(|status| status.code() == Code::ResourceExhausted)
    })
    .await;
    server.log_with("the disk of --wal-dir is almost full");
    disk.remove_filler();
    until("growth returns", async || client.put("small", "value").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_scattered_part_of_the_data_frees_a_disk_that_another_program_has_filled() {
    let (server, disk) = on_small_disk();
    let mut acknowledged = fill(&server, 1_500).await;
    disk.fill_at_rest();
    let mut client = server.client().await;
    until("growth is refused", async || client.put("small", "value").await.is_err()).await;

    // The member starts on the full disk, and every generation and every chunk keeps some records.
    server.restart();
    disk.fill_at_rest();
    let mut client = server.client().await;
    for n in acknowledged.extract_if(.., |n| *n % 4 != 0) {
        until("a full disk takes a delete", async || client.delete(key(n)).await).await;
    }
    let revision = client.get("none").await.expect("reads").header.expect("a header").revision;
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.expect("a full disk compacts");

    until("growth returns", async || client.put("again", "grown").await).await;
    check(&server, &acknowledged).await;
    server.never_logged("the sled database");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_that_compresses_may_exceed_the_disk_and_its_quota_says_so() {
    let mut server = Server::mechi(&[]);
    let _disk = server.on_small_disk(64);
    let server = server.started();
    let mut client = server.client().await;
    for n in 0..800 {
        client.put(key(n), vec![n as u8; 100_000]).await.expect("it takes little space");
    }

    let status = client.status().await.expect("answers");
    assert!(status.db_size_quota > status.db_size_in_use, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lack_of_inodes_is_named_and_ends_by_itself() {
    let (server, disk) = on_small_disk();
    let acknowledged = fill(&server, 100).await;
    // The first checkpoint takes an inode, and must not race with their counting.
    let segment = disk.path().join("member/store-v5/00000001");
    until("the first checkpoint is written", async || segment.exists()).await;
    disk.use_up_inodes();

    let mut client = server.client().await;
    until("growth is refused", async || client.put("small", "value").await.is_err()).await;
    server.log_with("the disk has no free inodes");
    assert!(metric(&server.endpoint(), r#"mechi_disk_lacking_bytes{cause="inodes"}"#) > Some(0.0));
    client.delete("small").await.expect("the WAL needs no inode for this");

    disk.free_inodes();
    until("growth returns", async || client.put("again", "grown").await).await;
    check(&server, &acknowledged).await;
    server.never_logged("has failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_without_a_size_sets_no_limit() {
    let mut server = Server::mechi(&[]);
    let _disk = server.on_small_disk(0);
    let server = server.started();
    assert_eq!(fill(&server, 100).await.len(), 100);
    assert_eq!(metric(&server.endpoint(), "etcd_server_quota_backend_bytes"), Some(0.0));

    server.restart();
    check(&server, &Vec::from_iter(0..100)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_that_the_disk_cannot_hold_is_warned_of() {
    for (quota_mib, is_warned) in [(100, false), (101, true)] {
        let mut server = Server::mechi(&[&format!("--quota-backend-bytes={}", quota_mib << 20)]);
        let _disk = server.on_small_disk(DISK_MIB);
        let server = server.started();
        server.log_with("leadership changed");
        assert_eq!(server.log().contains("is more than the disk holds"), is_warned, "{quota_mib} MiB");
    }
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
    let (server, disk) = on_small_disk();
    let acknowledged = fill(&server, 100).await;
    assert_eq!(acknowledged.len(), 100);

    let filler = Filler::start(&disk);
    let client = server.client().await;
    until("the WAL is full", async || {
        // A full disk accepts deletes; each of these needs 1 MiB of log.
        let delete = pb::DeleteRangeRequest { key: vec![b'x'; 1 << 20].into(), ..Default::default() };
        let mut client = client.clone();
        tokio::spawn(async move { client.kv.delete_range(delete).await });
        server.log().contains("the WAL waits for space")
    })
    .await;
    server.signal(15).expect("runs");
    server.wait_exit(GRACE).expect("it stops in time");
    drop(filler);

    server.spawn().expect("mechi starts again");
    check(&server, &acknowledged).await;
}

fn key(n: u64) -> String {
    format!("full/{n:06}")
}

/// Puts values until ten are refused for lack of space, or `max` are sent; returns the acknowledged ones.
async fn fill(server: &Server, max: u64) -> Vec<u64> {
    let (mut client, mut acknowledged, mut refused) = (server.client().await, Vec::new(), 0);
    for n in 0..max {
        let put = until("a put is acknowledged or refused", async || {
            match client.put(key(n), Rng::new(n).bytes(VALUE_BYTES)).await {
                Err(late) if late.code() == Code::Unavailable => Err(late),
                answered => Ok(answered),
            }
        });
        match put.await {
            Ok(_) => acknowledged.push(n),
            Err(status) if status.code() == Code::ResourceExhausted => refused += 1,
            Err(status) => panic!("put {n}: {status}"),
        }
        if refused == 10 {
            break;
        }
    }
    acknowledged
}

async fn check(server: &Server, acknowledged: &[u64]) {
    let mut client = server.client().await;
    for n in acknowledged {
        let found = client.get(key(*n)).await.expect("reads").kvs.pop();
        assert!(found.is_some_and(|kv| kv.value == Rng::new(*n).bytes(VALUE_BYTES)), "{} is lost or wrong", key(*n));
    }
}
