//! Restarts: a trusted store is reused, others are rebuilt from snapshot and log; and the log stays bounded.

use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::fill::churn;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Forces a store to be written, although all data fits into memory.
const WITH_STORE: [&str; 1] = ["--store-flush-interval=200ms"];

/// MiB of each step of a load: more than the 64 MiB of log after which a snapshot is due.
const STEP_MIB: u64 = 72;

/// Steps of a load; without a trim, they would fill more than [`SEGMENTS_MAX`] segments.
const STEPS: usize = 4;

/// Log segments of 32 MiB in use after a snapshot. The log is kept from the older of two snapshots on: at most one step up to
/// the newer one, and 48 MiB after that, since the next is due after 64. It begins and ends within a segment.
const SEGMENTS_MAX: usize = 5;

/// Free segments: two in reserve, and a trimmed one; some may just be created or removed.
const FREE_MIN: usize = 1;
const FREE_MAX: usize = 4;

/// The time limit of expected events on a busy machine with a slow disk.
const SOON: Duration = Duration::from_secs(60);

fn member(server: &Server) -> PathBuf {
    server.data_dir().join("member")
}

fn names(dir: &Path, part: &str) -> Vec<PathBuf> {
    let Ok(found) = fs::read_dir(dir) else { return Vec::new() };
    let named = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().contains(part));
    found.flatten().map(|entry| entry.path()).filter(named).collect()
}

/// Removes the store of a member with these flags; without flags, there must be none.
fn remove_store(server: &Server, flags: &[&str]) {
    let stores = names(&member(server), "store-");
    assert_eq!(stores.len(), usize::from(!flags.is_empty()), "store folders with {flags:?}");
    stores.iter().for_each(|store| fs::remove_dir_all(store).expect("removable"));
}

/// Whether the last start had to create a new store.
fn rebuilt(server: &Server) -> bool {
    let log = server.log_with("opened the data directory");
    assert!(!log.contains("panicked"), "{log}");
    log.contains("rebuilt")
}

#[derive(PartialEq, Debug)]
struct Seen {
    revision: i64,
    kvs: Vec<(bytes::Bytes, bytes::Bytes, i64, i64, i64, i64)>,
    hash: u32,
}

async fn look(endpoint: &str) -> Seen {
    let mut client = Client::connect(endpoint).await.expect("answers");
    let all = client.all().await.expect("reads");
    let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("hashes").into_inner().hash;
    let kvs = all.kvs.into_iter();
    Seen {
        revision: all.header.expect("a header").revision,
        kvs: kvs.map(|kv| (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)).collect(),
        hash,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_survives_stops_and_kills_and_is_rebuilt_if_lost() {
    let server = Server::start(Kind::Mechi, &WITH_STORE).expect("mechi starts");
    churn(&server.endpoint(), 4, 1).await;
    let before = look(&server.endpoint()).await;

    assert!(server.stop().expect("stops").success(), "{}", server.log());
    server.spawn().expect("mechi starts again");
    assert!(!rebuilt(&server), "after a clean stop the store is used:\n{}", server.log());
    assert_eq!(look(&server.endpoint()).await, before);

    // After a kill without a reboot of the machine, the store is complete.
    tokio::time::sleep(Duration::from_millis(500)).await;
    server.kill().expect("runs");
    server.spawn().expect("mechi starts again");
    assert!(!rebuilt(&server), "after a kill the store is used:\n{}", server.log());
    assert_eq!(look(&server.endpoint()).await, before);

    server.kill().expect("runs");
    remove_store(&server, &WITH_STORE);
    server.spawn().expect("mechi starts again");
    assert!(rebuilt(&server), "{}", server.log());
    assert_eq!(look(&server.endpoint()).await, before);

    // After a reboot of the machine, a store that was not closed is not trusted; one that was closed is used.
    for clean in [false, true] {
        // A removed store is written again at the next flush.
        let deadline = Instant::now() + Duration::from_secs(60);
        while names(&member(&server), "store-").is_empty() {
            assert!(Instant::now() < deadline, "nothing is flushed:\n{}", server.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if clean {
            assert!(server.stop().expect("stops").success(), "{}", server.log());
        } else {
            server.kill().expect("runs");
        }
        let stores = names(&member(&server), "store-");
        fs::rename(&stores[0], stores[0].with_file_name("store-another-boot")).expect("renames");
        server.spawn().expect("mechi starts again");
        assert_eq!(rebuilt(&server), !clean, "clean: {clean}\n{}", server.log());
        assert_eq!(look(&server.endpoint()).await, before);
    }
}

/// Log files and snapshots in a member's directory, and the number of snapshots since its start.
#[derive(Debug)]
struct Kept {
    snapshots: usize,
    in_use: usize,
    free: usize,
    oldest: Option<String>,
}

impl Kept {
    fn look(server: &Server) -> Self {
        let wal = member(server).join("wal");
        let segments = names(&wal, ".wal");
        let oldest = segments.iter().min().and_then(|path| path.file_name());
        Self {
            snapshots: server.log().matches("saved snapshot").count(),
            in_use: segments.len(),
            free: names(&wal, ".free").len(),
            oldest: oldest.map(|name| name.to_string_lossy().into_owned()),
        }
    }

    /// Whether everything that is due after this many steps is done.
    fn is_bounded(&self, steps: usize) -> bool {
        self.snapshots >= steps && self.in_use <= SEGMENTS_MAX && (FREE_MIN..=FREE_MAX).contains(&self.free)
    }
}

/// Writes a little until it is stopped, so that snapshots are made and the log is trimmed under load.
fn trickle(endpoint: String) -> (Arc<AtomicBool>, JoinHandle<u64>) {
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let putting = tokio::spawn(async move {
        let mut client = Client::connect(&endpoint).await.expect("answers");
        let mut count = 0;
        while !stopped.load(Ordering::Relaxed) {
            client.put("trickle", count.to_string()).await.expect("puts");
            count += 1;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        count
    });
    (stop, putting)
}

/// A thread makes snapshots beside the writes and then removes what is not needed, so the files at one moment depend on
/// its speed. Each step therefore makes one more snapshot due, and waits until the bounds hold.
#[tokio::test(flavor = "multi_thread")]
async fn the_log_stays_bounded_under_load() {
    under_load(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_stays_bounded_under_load_with_a_store() {
    under_load(&WITH_STORE).await;
}

async fn under_load(flags: &[&str]) {
    let server = Server::start(Kind::Mechi, flags).expect("mechi starts");
    let (stop, putting) = trickle(server.endpoint());
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    for step in 1..=STEPS {
        // 8 MiB are live after compaction.
        churn(&server.endpoint(), STEP_MIB, 100 + step as u64).await;
        let written = Kept::look(&server);
        let revision = client.get("churn/00").await.expect("reads").header.expect("a header").revision;
        client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacts");
        let began = Instant::now();
        let kept = loop {
            let kept = Kept::look(&server);
            if kept.is_bounded(step) {
                break kept;
            }
            assert!(
                began.elapsed() < SOON,
                "step {step} of {STEPS}, {STEP_MIB} MiB each: after {SOON:?} {kept:?}, and right after the writes \
                 {written:?}; wanted {step} snapshots or more, {SEGMENTS_MAX} segments in use or fewer, {FREE_MIN} to \
                 {FREE_MAX} free:\n{}",
                server.log()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        println!("log: step {step}: {written:?}, {:.1?} later {kept:?}", began.elapsed());
        // One snapshot each time one is due, and no more.
        assert!(kept.snapshots <= 2 * step, "step {step} of {STEPS}: {kept:?}:\n{}", server.log());
    }
    stop.store(true, Ordering::Relaxed);
    println!("log: {} puts beside", putting.await.expect("no panic"));
    let kept = Kept::look(&server);
    assert_ne!(kept.oldest.as_deref(), Some("0000000000000001.wal"), "the oldest segment is still there: {kept:?}");
    let snap = names(&member(&server).join("snap"), "");
    assert!(snap.len() >= 2, "manifest and chunk: {snap:?}, {kept:?}");

    // Snapshot and log are sufficient.
    let before = look(&server.endpoint()).await;
    server.kill().expect("runs");
    remove_store(&server, flags);
    let began = Instant::now();
    server.spawn().expect("mechi starts from snapshot and WAL");
    println!("rebuilt from snapshot and WAL in {:.1?}", began.elapsed());
    assert_eq!(rebuilt(&server), !flags.is_empty(), "only a store that should be there is missed: {}", server.log());
    assert_eq!(look(&server.endpoint()).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_during_a_snapshot_loses_nothing() {
    kill_in_a_snapshot(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_during_a_snapshot_from_the_store_loses_nothing() {
    kill_in_a_snapshot(&WITH_STORE).await;
}

async fn kill_in_a_snapshot(flags: &[&str]) {
    let server = Server::start(Kind::Mechi, flags).expect("mechi starts");
    let mut rng = Rng::new(11);
    let (mut half_written, mut newest) = (0, 0);
    let rounds = from_env("MECHI_KILL_ROUNDS", 2);
    for round in 0..rounds {
        // 70 MiB of log make a snapshot due, and the kill comes while it is made.
        let endpoint = server.endpoint();
        let snap = member(&server).join("snap");
        let known = names(&snap, "");
        let writing = tokio::spawn(async move { churn(&endpoint, 70, 200 + round).await });
        writing.await.expect("no panic");
        // Only chunks of this round's snapshot are new; it may be complete already.
        let deadline = Instant::now() + Duration::from_secs(5);
        while names(&snap, "").iter().all(|name| known.contains(name)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
        let before = look(&server.endpoint()).await;
        std::thread::sleep(Duration::from_millis(rng.below(30)));
        server.kill().expect("runs");
        half_written += u64::from(!names(&snap, ".tmp").is_empty());
        if rng.chance(50) {
            remove_store(&server, flags);
        }
        server.spawn().expect("mechi starts again");
        let after = look(&server.endpoint()).await;
        assert_eq!(after, before);
        assert!(after.revision >= newest);
        newest = after.revision;
        let mut client = Client::connect(&server.endpoint()).await.expect("answers");
        client.kv.compact(pb::CompactionRequest { revision: newest, physical: false }).await.expect("compacts");
    }
    println!("kill in a snapshot: {rounds} rounds, {half_written} with a half-written file");
}

/// etcd #17780: the revision was that of the newest remaining key, so a crash during the compaction that removed the
/// last tombstones decreased it.
#[tokio::test(flavor = "multi_thread")]
async fn reg_17780_revision_after_compaction_crash() {
    compaction_crash(&["--store-flush-interval=50ms"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reg_17780_revision_after_compaction_crash_without_a_store() {
    compaction_crash(&[]).await;
}

async fn compaction_crash(flags: &[&str]) {
    let server = Server::start(Kind::Mechi, flags).expect("mechi starts");
    let mut rng = Rng::new(17_780);
    let mut newest = 1;
    for round in 0..10 {
        let mut client = Client::connect(&server.endpoint()).await.expect("answers");
        for n in 0..60 {
            newest = client.put(format!("gone/{n:03}"), format!("{round}")).await.expect("puts");
        }
        // The newest revisions are only tombstones, all of which compaction may remove.
        for n in 0..60 {
            let delete = pb::DeleteRangeRequest { key: format!("gone/{n:03}").into(), ..Default::default() };
            let deleted = client.kv.delete_range(delete).await.expect("deletes").into_inner();
            newest = deleted.header.expect("a header").revision;
        }
        if rng.chance(50) {
            tokio::time::sleep(Duration::from_millis(rng.below(120))).await;
        }
        let compact = pb::CompactionRequest { revision: newest, physical: rng.chance(30) };
        client.kv.compact(compact).await.expect("compacts");
        std::thread::sleep(Duration::from_millis(rng.below(60)));
        server.kill().expect("runs");
        server.spawn().expect("mechi starts again");
        let mut client = Client::connect(&server.endpoint()).await.expect("answers");
        let all = client.all().await.expect("reads");
        assert!(all.kvs.is_empty());
        assert_eq!(all.header.expect("a header").revision, newest, "round {round}: the revision went back");
        let compacted = client.kv.compact(compact).await.expect_err("compacted already");
        assert!(compacted.message().contains("has been compacted"), "{compacted}");
        let next = client.put("next", "n").await.expect("puts");
        assert_eq!(next, newest + 1);
        let delete = pb::DeleteRangeRequest { key: "next".into(), ..Default::default() };
        client.kv.delete_range(delete).await.expect("deletes");
    }
}

/// The smallest allowed memory limit; half of it is for values, and the store is written above three quarters of that.
const LITTLE_MEMORY: &str = "--memory-limit=64MiB";

/// Bytes of each value of [`fill_until_killed`].
const FILL_BYTES: usize = 64 << 10;

/// Puts new keys, deletes older ones and compacts until the server is gone; returns the number of acknowledged puts.
/// Key n is deleted after put n + 25 if n is a multiple of 50.
async fn fill_until_killed(endpoint: String) -> u64 {
    let mut client = Client::connect(&endpoint).await.expect("answers");
    let value = vec![7u8; FILL_BYTES];
    let mut count = 0;
    loop {
        let Ok(revision) = client.put(format!("fill/{count:05}"), value.clone()).await else { return count };
        count += 1;
        if count % 50 == 26 {
            let gone = pb::DeleteRangeRequest { key: format!("fill/{:05}", count - 26).into(), ..Default::default() };
            let compact = pb::CompactionRequest { revision, physical: false };
            if client.kv.delete_range(gone).await.is_err() || client.kv.compact(compact).await.is_err() {
                return count;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_during_the_first_flush_loses_nothing() {
    let mut rng = Rng::new(41);
    let mut unfinished = 0;
    for round in 0..6 {
        let server = Server::start(Kind::Mechi, &[LITTLE_MEMORY]).expect("mechi starts");
        let filling = tokio::spawn(fill_until_killed(server.endpoint()));
        let deadline = Instant::now() + SOON;
        while names(&member(&server), "store-").is_empty() {
            assert!(Instant::now() < deadline, "memory runs short and the store is not used:\n{}", server.log());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        std::thread::sleep(Duration::from_millis(rng.below(600)));
        server.kill().expect("runs");
        let acknowledged = filling.await.expect("no panic");
        server.spawn().expect("mechi starts again");
        unfinished += u64::from(rebuilt(&server));
        let all = Client::connect(&server.endpoint()).await.expect("answers").all().await.expect("reads");
        let found: Vec<u64> = all.kvs.iter().map(|kv| number(&kv.key)).collect();
        // One more put, and the last delete, may have been applied without an answer.
        let lives = |n: &u64| !n.is_multiple_of(50) || n + 26 > acknowledged;
        let maybe = |n: &u64| *n == acknowledged || n + 26 == acknowledged;
        let sure = |ns: &mut dyn Iterator<Item = u64>| ns.filter(|n| !maybe(n)).collect::<Vec<_>>();
        let wanted = sure(&mut (0..acknowledged).filter(lives));
        assert!(sure(&mut found.iter().copied()) == wanted, "round {round}: {acknowledged} acknowledged, {found:?}");
        assert!(all.kvs.iter().all(|kv| kv.value.len() == FILL_BYTES && kv.value.iter().all(|byte| *byte == 7)));
    }
    println!("kill in the first fill: 6 rounds, {unfinished} with a store that was not yet whole");
}

fn number(key: &[u8]) -> u64 {
    String::from_utf8_lossy(key).trim_start_matches("fill/").parse().expect("a key of fill_until_killed")
}
