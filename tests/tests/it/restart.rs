//! Restarts: the database is reused, or replaced if it is lost; and the WAL stays bounded.

use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::files;
use mechi_harness::fill::churn;
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::rng::Rng;
use mechi_harness::wait::until;
use mechi_proto::etcdserverpb as pb;
use mechi_server::storage::recovery::folder::STORE_DIR;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

/// MiB of each step of a load: more than the 64 MiB of log after which a snapshot is due.
const STEP_MIB: u64 = 72;

/// Steps of a load; without a trim, they would fill more than [`SEGMENTS_MAX`] segments.
const STEPS: usize = 4;

/// Log segments of 32 MiB in use after a checkpoint: less than the 64 MiB that call for the next one, which begin and
/// end within a segment.
const SEGMENTS_MAX: usize = 3;

/// Free segments: two in reserve, and a trimmed one; some may just be created or removed.
const FREE_MIN: usize = 1;
const FREE_MAX: usize = 4;

fn member(server: &Server) -> PathBuf {
    server.data_dir().join("member")
}

fn remove_store(server: &Server) {
    fs::remove_dir_all(server.data_dir().join(STORE_DIR)).expect("there is a database");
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
    kvs: Vec<mechi_proto::mvccpb::KeyValue>,
    hash: u32,
}

async fn look(server: &Server) -> Seen {
    let mut client = server.client().await;
    let (all, hash) = (client.all().await.expect("reads"), client.hash_kv(0).await.expect("hashes").hash);
    Seen { revision: all.header.expect("a header").revision, kvs: all.kvs, hash }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_survives_stops_and_kills_and_is_rebuilt_if_the_wal_has_everything() {
    let server = Server::mechi(&[]).started();
    server.client().await.put("key", "value").await.expect("puts");
    let before = look(&server).await;

    server.must_stop();
    server.spawn().expect("mechi starts again");
    assert!(!rebuilt(&server), "after a clean stop the store is used");
    assert_eq!(look(&server).await, before);

    server.restart();
    assert!(!rebuilt(&server), "after a kill the store is used");
    assert_eq!(look(&server).await, before);

    server.must_stop();
    remove_store(&server);
    server.spawn().expect("mechi starts again");
    assert!(rebuilt(&server));
    assert_eq!(look(&server).await, before);
}

/// Flips a bit in a stopped member's database, where opening it does not read, and deletes the parity.
fn damage_first_value(server: &Server, before: &Seen) {
    let log = server.data_dir().join(STORE_DIR).join("00000001/db");
    let (mut bytes, value) = (fs::read(&log).expect("readable"), &before.kvs[0].value[1_000..1_064]);
    let at = bytes.windows(value.len()).position(|window| window == value).expect("the value is in sled");
    bytes[at] ^= 1;
    fs::write(&log, bytes).expect("writable");
    fs::remove_file(log.with_file_name("seal")).expect("removable");
}

/// The failure of the start's proposal races with the request to reopen, so the test repeats the start.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_loses_its_database_while_it_waits_for_a_quorum_never_serves_the_damaged_value() {
    let cluster = Cluster::start(Kind::Mechi, 3, &[]).expect("they start");
    let server = &cluster.members[0];
    churn(&server.endpoint(), 4, 1).await;
    let before = look(server).await;
    cluster.members.iter().for_each(Server::must_stop);
    damage_first_value(server, &before);
    let damaged = server.home.join("damaged");
    files::copy(&server.data_dir(), &damaged);

    for _ in 0..3 {
        files::copy(&damaged, &server.data_dir());
        server.spawn_only().expect("mechi starts again");
        assert!(server.log_with("asks its peers for a repair").contains("the sled database has failed"));
        server.must_kill();
    }

    start_all(&cluster.members[1..]).expect("they serve");
    server.spawn().expect("it serves");
    assert_eq!(look(server).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_database_of_another_cluster_is_rebuilt_if_its_id_shows_that_and_else_refused() {
    let start = |token| {
        let server = Server::mechi(&[token]).started();
        server.stop().expect("stops");
        server
    };
    let [own, other] = ["--initial-cluster-token=own", "--initial-cluster-token=other"].map(start);
    // A twin has the same flags, and so the same ids, indexes and terms.
    let twin = own.home.join("twin");
    for is_twin in [true, false] {
        fs::remove_dir_all(own.data_dir()).expect("removes");
        own.spawn().expect("mechi starts");
        if is_twin {
            own.client().await.put("key", "twin").await.expect("puts");
            own.stop().expect("stops");
            fs::rename(own.data_dir().join(STORE_DIR), &twin).expect("moves");
        }
    }
    other.spawn().expect("mechi starts");
    for server in [&own, &other] {
        server.client().await.put("key", server.endpoint()).await.expect("puts");
    }
    let before = look(&own).await;
    other.stop().expect("stops");
    let (store, file) = (own.data_dir().join(STORE_DIR), own.home.join("file"));
    fs::write(&file, "").expect("writable");

    // Nothing but their founding tells a twin's database from the member's own beside a twin's segments.
    own.stop().expect("stops");
    fs::remove_dir_all(&store).expect("removes");
    fs::rename(twin, &store).expect("moves");
    let refused = files::walk(&own.data_dir(), files::content);
    own.refuses("founded apart");
    assert!(files::walk(&own.data_dir(), files::content) == refused, "the refused start has changed files");
    fs::rename(&store, own.home.join("moved")).expect("moves");
    own.spawn().expect("mechi starts again");

    for stray in [other.data_dir().join(STORE_DIR), file] {
        own.stop().expect("stops");
        fs::remove_dir_all(&store).expect("removes");
        fs::rename(stray, &store).expect("moves");
        own.spawn().expect("mechi starts again");
        assert_eq!(look(&own).await, before);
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
        let segments = files::named(&wal, ".wal");
        let oldest = segments.iter().min().and_then(|path| path.file_name());
        Self {
            snapshots: server.log().matches("saved snapshot").count(),
            in_use: segments.len(),
            free: files::named(&wal, ".free").len(),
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
    let server = Server::mechi(&[]).started();
    let first_segment = Kept::look(&server).oldest;
    let (stop, putting) = trickle(server.endpoint());
    let mut client = server.client().await;
    for step in 1..=STEPS {
        // 8 MiB are live after compaction.
        churn(&server.endpoint(), STEP_MIB, 100 + step as u64).await;
        let revision = client.get("churn/00").await.expect("reads").header.expect("a header").revision;
        client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacts");
        until(&format!("the log is trimmed after step {step}"), async || {
            let kept = Kept::look(&server);
            if kept.is_bounded(step) { Ok(kept) } else { Err(kept) }
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    println!("log: {} puts beside", putting.await.expect("no panic"));
    let kept = Kept::look(&server);
    assert_ne!(kept.oldest, first_segment, "the oldest segment is still there: {kept:?}");

    let before = look(&server).await;
    server.restart();
    assert_eq!(look(&server).await, before);

    // The WAL alone no longer has everything.
    server.must_kill();
    remove_store(&server);
    server.refuses("store-v5 is missing");
}

/// etcd #17780: the revision was that of the newest remaining key, so a crash during the compaction that removed the
/// last tombstones decreased it.
#[tokio::test(flavor = "multi_thread")]
async fn reg_17780_revision_after_compaction_crash() {
    let server = Server::mechi(&["--store-flush-interval=50ms"]).started();
    let mut rng = Rng::new(17_780);
    let mut newest = 1;
    for round in 0..10 {
        let mut client = server.client().await;
        for n in 0..60 {
            newest = client.put(format!("gone/{n:03}"), format!("{round}")).await.expect("puts");
        }
        // The newest revisions are only tombstones, all of which compaction may remove.
        for n in 0..60 {
            newest = client.delete(format!("gone/{n:03}")).await.expect("deletes");
        }
        if rng.chance(50) {
            tokio::time::sleep(Duration::from_millis(rng.below(120))).await;
        }
        let compact = pb::CompactionRequest { revision: newest, physical: rng.chance(30) };
        client.kv.compact(compact).await.expect("compacts");
        std::thread::sleep(Duration::from_millis(rng.below(60)));
        server.restart();
        let mut client = server.client().await;
        let all = client.all().await.expect("reads");
        assert!(all.kvs.is_empty());
        assert_eq!(all.header.expect("a header").revision, newest, "round {round}: the revision went back");
        let compacted = client.kv.compact(compact).await.expect_err("compacted already");
        assert!(compacted.message().contains("has been compacted"), "{compacted}");
        let next = client.put("next", "n").await.expect("puts");
        assert_eq!(next, newest + 1);
        client.delete("next").await.expect("deletes");
    }
}
