//! Files of others in a member's folders, files that cannot be deleted, and the leftovers of an interrupted restore.

use super::*;
use mechi_tests::litter::Litter;

#[tokio::test(flavor = "multi_thread")]
async fn foreign_files_outlast_checkpoints_merges_and_restarts() {
    let single = Single::filled().await;
    let server = &single.server;
    let litter = Litter::scatter(&[server.data_dir(), single.wal_dir()], "1");

    put_large(server, 0..7).await;
    let revision = server.client().await.put("key", "value").await.expect("puts");
    server.client().await.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacts");
    snapshot(server).await;
    let before = all(server).await;
    server.restart();
    server.must_stop();
    single.dump().ok();
    server.spawn().expect("starts");

    assert!(all(server).await == before, "the data differs");
    litter.check().expect("nothing has changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_cannot_be_deleted_is_logged_and_ends_no_member() {
    let server = Server::mechi(&[SMALL_LOG]).started();
    server.must_stop();
    let chunk = "member/snap/0000000000000009-00000000-0000000000000007-00000005.chunk";
    for path in [chunk, "member/wal/00000000000000ff.free", "member/aside-7/checkpoint"] {
        fs::create_dir_all(server.data_dir().join(path)).expect("creates");
    }

    server.spawn().expect("starts");
    snapshot(&server).await;
    put(&server, "key", b"value".to_vec()).await;
    let log = server.log_with("0000000000000007-00000005.chunk");
    for name in ["00000000000000ff.free", "aside-7", "00000005.chunk"] {
        assert!(log.lines().any(|line| line.contains("cannot be deleted") && line.contains(name)), "{name}: {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_removes_what_it_has_left_in_the_wal_dir_but_no_wal_of_a_member() {
    let source = Server::mechi(&[]).started();
    put(&source, "key", b"value".to_vec()).await;
    backup(&source);
    let mut server = Server::mechi(&[]);
    let wal = server.home.join("wal");
    server.flags.push(format!("--wal-dir={}", wal.display()));
    let file = source.home.join("backup.db");
    let flags = [&server.identity_flags()[..], &server.flags].concat().join(" ");
    let restore = || command::mechi(&format!("import {} {flags}", file.display()));

    // These files are written in this order, and a power cut may come before any of them.
    restore().ok();
    for unwritten in [&[][..], &["pair"]] {
        let unfinished = server.data_dir().join("unfinished-import");
        fs::create_dir(&unfinished).expect("creates");
        fs::rename(server.data_dir().join("member"), unfinished.join("member")).expect("moves");
        for name in unwritten {
            Harm::Delete.apply(&wal.join(name));
        }
        server.refuses("run it again");
        restore().ok();
    }
    server.spawn().expect("starts");
    assert_eq!(all(&server).await.len(), 1);

    server.must_stop();
    fs::remove_dir_all(server.data_dir()).expect("removes");
    fs::create_dir_all(server.data_dir().join("unfinished-import")).expect("creates");
    let before = file_contents(&wal);
    restore().fails_with("is not empty");
    assert!(file_contents(&wal) == before, "the WAL has changed");
}
