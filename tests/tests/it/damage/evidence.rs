//! A WAL that passes its own checks, and is not the whole or the member's own: the other files show it. Also bad
//! sectors.

use super::stopped::refusal;
use super::*;
use mechi_harness::cluster::Cluster;
use mechi_harness::cluster::shim::{self, BadPages};
use mechi_harness::process::start_all;
use std::os::unix::fs::FileExt;

const QUICK_FLUSH: &str = "--store-flush-interval=10ms";

fn wal_dir(server: &Server) -> PathBuf {
    server.data_dir().join("member/wal")
}

/// Starts a member that must refuse with `reason`, and change no file.
fn assert_refused(server: &Server, reason: &str) {
    let before = file_contents(&server.data_dir());
    let said = refusal(server);
    assert!(said.contains(reason), "{reason:?} is not in {said}");
    assert!(file_contents(&server.data_dir()) == before, "the refused start has changed files");
}

/// Puts a key, and waits until the database has it.
async fn put_flushed(server: &Server, key: &str, value: Vec<u8>) {
    let revision = server.client().await.put(key.to_owned(), value).await.expect("puts") as u64;
    until("the flush", async || metric(server, "mechi_store_flushed_revision") >= revision).await;
}

/// Stops a member cleanly, or kills it.
fn end(server: &Server, is_killed: bool) {
    if is_killed { server.must_kill() } else { server.must_stop() }
}

fn offset_of(path: &Path, text: &[u8]) -> u64 {
    let bytes = fs::read(path).expect("reads");
    bytes.windows(text.len()).position(|window| window == text).expect("the file has the text") as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_records_do_not_stand_in_for_lost_ones_in_an_export() {
    let (server, mut client) = Server::mechi(&["--unsafe-no-fsync", "--store-flush-interval=500ms"]).connected().await;
    for n in 0..1_200 {
        client.put(format!("/lease/{}", n % 20), Rng::new(n).bytes(1_000)).await.expect("puts");
    }
    client.put("/marker", "the page that is lost").await.expect("puts");
    for n in 0..100 {
        client.put(format!("/order/{n}"), Rng::new(n).bytes(1_000)).await.expect("puts");
    }
    put_flushed(&server, "/last", Vec::new()).await;
    client.kv.compact(pb::CompactionRequest { revision: 1_303, physical: true }).await.expect("compacts");
    server.must_stop();

    let generation = named(&server.data_dir().join("member/store-v5"), "")[0].join("db");
    let length = fs::metadata(&generation).expect("is there").len();
    fs::File::options().write(true).open(generation).expect("opens").set_len(length / 2).expect("cuts");
    let segment = named(&wal_dir(&server), ".wal").pop().expect("a segment");
    let page = offset_of(&segment, b"the page that is lost").next_multiple_of(4_096);
    fs::File::options().write(true).open(segment).expect("opens").write_all_at(&[0; 4_096], page).expect("writes");

    export(&server, &[]).0.fails_with("missing: ");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_on_a_full_disk_takes_a_whole_wal_and_refuses_one_that_ends_before_the_flushed_records() {
    for is_wal_old in [false, true] {
        let mut server = Server::mechi(&[QUICK_FLUSH, SMALL_LOG]);
        let disk = server.on_small_disk(100);
        let server = server.started();
        let (wal, old_wal) = (disk.path().join("member/wal"), server.home.join("old-wal"));
        snapshot(&server).await;
        server.freeze().expect("runs");
        files::copy(&wal, &old_wal);
        server.thaw().expect("runs");
        put_flushed(&server, "late", b"value".to_vec()).await;
        server.must_kill();

        if is_wal_old {
            files::copy(&old_wal, &wal);
        }
        disk.fill();
        if is_wal_old {
            let said = refusal(&server);
            assert!(said.contains("but the database has revision"), "{said}");
        } else {
            server.spawn().expect("it starts on a full disk");
            assert_eq!(server.client().await.value("late").await.as_deref(), Some("value"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_that_ends_before_the_flushed_records_of_a_killed_member_is_refused_and_nothing_is_deleted() {
    let server = Server::mechi(&[QUICK_FLUSH]).started();
    put_flushed(&server, "early", b"value".to_vec()).await;
    server.freeze().expect("runs");
    files::copy(&wal_dir(&server), &server.home.join("old-wal"));
    server.thaw().expect("runs");
    put_flushed(&server, "late", b"value".to_vec()).await;
    server.must_kill();
    files::copy(&server.home.join("old-wal"), &wal_dir(&server));

    assert_refused(&server, "it ends at revision 2, but the database has revision 3");
    export(&server, &[]).0.fails_with("missing: ");
    assert!(export(&server, &["--allow-loss"]).0.ok().contains("exported 2 keys"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_own_checkpoint_that_is_ahead_of_its_wal_does_not_pass_for_a_peers() {
    let server = Server::mechi(&[SMALL_LOG]).started();
    server.must_stop();
    files::copy(&wal_dir(&server), &server.home.join("old-wal"));
    server.spawn().expect("starts");
    snapshot(&server).await;
    server.must_kill();
    files::copy(&server.home.join("old-wal"), &wal_dir(&server));

    assert_refused(&server, "but the database has entry");
    export(&server, &[]).0.fails_with("missing: whatever the WAL had after entry");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_holds_frames_of_a_database_is_no_evidence() {
    let [source, server] = [0; 2].map(|_| Server::mechi(&[QUICK_FLUSH]).started());
    for n in 0..20 {
        put_flushed(&source, &format!("key/{n}"), Rng::new(n).bytes(100)).await;
    }
    let frames = fs::read(source.data_dir().join("member/store-v5/00000001/db")).expect("reads");
    let newest = offset_of(&source.data_dir().join("member/store-v5/00000001/db"), &Rng::new(19).bytes(100)) as usize;

    // The value takes several blocks, and does not compress.
    put_flushed(&server, "copy", [&Rng::new(1).bytes(100_000), &frames[newest - 200..newest + 100]].concat()).await;
    server.restart();
    assert_eq!(all(&server).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_of_a_cluster_with_equal_flags_is_refused() {
    for is_killed in [false, true] {
        let server = Server::mechi(&[]).started();
        for _ in 0..3 {
            put(&server, "key", b"the other's".to_vec()).await;
        }
        end(&server, is_killed);
        let other = server.home.join("other");
        fs::rename(wal_dir(&server), &other).expect("moves");
        fs::remove_dir_all(server.data_dir()).expect("removes");
        server.spawn().expect("starts");
        put(&server, "key", b"its own".to_vec()).await;
        end(&server, is_killed);

        files::copy(&other, &wal_dir(&server));
        assert_refused(&server, "but of another member or cluster");
        export(&server, &["--allow-loss"]).0.fails_with("but of another member or cluster");

        // If the member has lost its tag, the checkpoint still knows its cluster's first entries.
        if !is_killed {
            Harm::Delete.apply(&server.data_dir().join("member/member-tag"));
            assert_refused(&server, "founded apart");
            export(&server, &["--allow-loss"]).0.fails_with("are of two clusters");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_segments_of_a_twin_are_refused_between_a_restore_and_the_first_snapshot() {
    let source = Server::mechi(&[]).started();
    backup(&source);
    let server = Server::mechi(&[]);
    let restore = format!("import {} {}", source.home.join("backup.db").display(), server.identity_flags().join(" "));

    command::mechi(&restore).ok();
    server.spawn().expect("starts");
    put(&server, "key", b"the twin's".to_vec()).await;
    server.must_kill();
    let twin = server.home.join("twin");
    fs::rename(wal_dir(&server), &twin).expect("moves");
    fs::remove_dir_all(server.data_dir()).expect("removes");

    command::mechi(&restore).ok();
    for segment in named(&wal_dir(&server), ".wal") {
        Harm::Delete.apply(&segment);
    }
    for file in named(&twin, ".wal").into_iter().chain([twin.join("vouched")]) {
        fs::copy(&file, wal_dir(&server).join(file.file_name().expect("a name"))).expect("copies");
    }

    assert_refused(&server, "but of another member or cluster");
    export(&server, &["--allow-loss"]).0.fails_with("but of another member or cluster");
}

/// Makes so many puts before and after snapshots that trim the WAL, and stops the member.
async fn trim_between_puts(server: &Server, puts_before: usize, puts_after: usize) {
    for n in 0..puts_before {
        put(server, &format!("before/{n}"), Vec::new()).await;
    }

    let first_segment = named(&wal_dir(server), ".wal").remove(0);
    until("the WAL is trimmed", async || {
        put(server, "trim", Vec::new()).await;
        snapshot(server).await;
        !first_segment.exists()
    })
    .await;

    for n in 0..puts_after {
        put(server, &format!("after/{n}"), Vec::new()).await;
    }
    server.must_stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trimmed_segments_of_a_cluster_with_equal_flags_are_refused() {
    let server = Server::mechi(&[SMALL_LOG, "--unsafe-no-fsync"]).started();
    let other = server.home.join("other");
    trim_between_puts(&server, 0, 300).await;
    fs::rename(wal_dir(&server), &other).expect("moves");
    fs::remove_dir_all(server.data_dir()).expect("removes");

    // The member's own checkpoint lies in the middle of the other WAL, in the same term.
    server.spawn().expect("starts");
    trim_between_puts(&server, 100, 5).await;
    Harm::Delete.apply(&server.data_dir().join("member/member-tag"));
    files::copy(&other, &wal_dir(&server));

    assert_refused(&server, "is not the one that the database was made from");
    export(&server, &[]).0.fails_with("are of two clusters");

    // The export cannot tell which side is foreign, so it takes the other files only once the WAL is moved away.
    export(&server, &["--without-log"]).0.fails_with("move the WAL away");
    let aside = server.home.join("aside");
    fs::rename(wal_dir(&server), &aside).expect("moves");
    export(&server, &["--without-log"]).0.ok();
    fs::rename(&aside, wal_dir(&server)).expect("moves");

    // An export must not take the rest of a damaged WAL either.
    let segment = named(&wal_dir(&server), ".wal").pop().expect("a segment");
    files::flip(&segment, offset_of(&segment, b"after/290"));
    assert_refused(&server, "is damaged");
    export(&server, &["--allow-loss"]).0.fails_with("are of two clusters");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_received_database_of_another_cluster_is_not_used() {
    let other = Server::mechi(&[SMALL_LOG, "--initial-cluster-token=other"]).started();
    snapshot(&other).await;
    other.must_stop();

    let server = Server::mechi(&[]).started();
    put(&server, "key", b"its own".to_vec()).await;
    server.must_stop();
    files::copy(&other.data_dir().join("member/store-v5"), &server.data_dir().join("member/received"));

    assert!(export(&server, &[]).0.ok().contains("exported 1 key"));
    server.spawn().expect("starts");
    assert_eq!(all(&server).await[0].value, "its own");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_of_another_member_of_the_same_cluster_is_refused() {
    let cluster = Cluster::direct(Kind::Mechi, None, 2, &[]).expect("they start");
    let [own, other] = &cluster.members[..] else { unreachable!("there are two") };
    put(own, "key", b"value".to_vec()).await;
    cluster.stop_all().expect("they stop");
    let aside = own.home.join("own-wal");
    fs::rename(wal_dir(own), &aside).expect("moves");
    files::copy(&wal_dir(other), &wal_dir(own));

    assert_refused(own, "put this member's newest WAL back");
    files::copy(&aside, &wal_dir(own));
    start_all(&cluster.members).expect("they serve");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_page_of_the_wal_costs_only_that_page_and_at_the_end_is_a_possible_loss() {
    let mut server = Server::mechi(&[]).started();
    let library = shim::build(&server.home).expect("compiles");
    for n in 0..30 {
        put(&server, &format!("key/{n}"), Rng::new(n).bytes(2_000)).await;
    }
    let before = all(&server).await;
    server.must_stop();

    let segment = named(&wal_dir(&server), ".wal").pop().expect("a segment");
    let mut bad_pages = BadPages::default();
    for offset in [20_480, 200_000] {
        bad_pages.add(&segment, offset).expect("opens");
    }
    server.env = bad_pages.env(&library).into();
    assert!(export(&server, &[]).0.ok().contains("exported 30 keys"));
    let mut dump = std::process::Command::new(mechi_harness::oracle::mechi());
    dump.arg("dump").arg("--data-dir").arg(server.data_dir()).envs(server.env.clone());
    command::output(&mut dump).fails_with("4096 bytes cannot be read");
    server.spawn().expect("starts");
    assert!(all(&server).await == before, "the data differs");

    // After a power cut, the file `vouched` may not know of the last write yet.
    server.must_stop();
    server.spawn().expect("starts");
    put(&server, "padding", vec![1; 10_000]).await;
    let vouched = fs::read(wal_dir(&server).join("vouched")).expect("reads");
    put(&server, "last", [vec![2; 10_000], b"the last write".to_vec()].concat()).await;
    server.must_kill();
    fs::write(wal_dir(&server).join("vouched"), vouched).expect("writes");
    let segment = named(&wal_dir(&server), ".wal").pop().expect("a segment");
    let end = offset_of(&segment, b"the last write");
    for offset in [end, end + 4_096] {
        bad_pages.add(&segment, offset).expect("opens");
    }
    server.env = bad_pages.env(&library).into();
    assert_refused(&server, "found a sector that cannot be read");
    export(&server, &[]).0.fails_with("missing: ");
}
