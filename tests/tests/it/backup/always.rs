//! A backup is always possible: on a full disk, without a quorum, and from a stopped directory.

use super::rig::{save, text};
use super::*;
use mechi_harness::cluster::Cluster;
use mechi_harness::command::Ran;
use mechi_harness::small_disk::DISK_MIB;
use mechi_tests::released::{self, DIRECTORIES};
use std::io::Write;

const ROOT: &str = "--user=root:secret";

fn export(data_dir: &Path, file: &Path, flags: &str) -> Ran {
    command::mechi(&format!("export {} --data-dir {} {flags}", text(file), text(data_dir)))
}

fn enable_auth(server: &Server) {
    for line in ["user add root:secret", "user add app:secret", "auth enable"] {
        server.mechictl(line).ok();
    }
}

/// The revision and the hash of a server that was restored from `file`.
fn restored_hash(file: &Path, has_users: bool) -> (i64, u64) {
    let server = restored(Kind::Mechi, file, &["--bump-revision=0"]);
    hash(&server, if has_users { ROOT } else { "--debug=false" })
}

fn hash(server: &Server, user: &str) -> (i64, u64) {
    let said = server.mechictl(&format!("{user} endpoint hashkv -w json")).ok();
    let found = &serde_json::from_str::<serde_json::Value>(&said).expect("JSON")[0]["HashKV"];
    (found["header"]["revision"].as_i64().expect("a revision"), found["hash"].as_u64().expect("a hash"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_on_a_full_disk_is_saved_and_exported() {
    let mut server = Server::mechi(&["--bcrypt-cost=4"]);
    let disk = server.on_small_disk(DISK_MIB);
    server.spawn().expect("it starts");
    fill(&server.endpoint(), 1, 300, 16 << 10, |n| format!("data/{n}")).await;
    enable_auth(&server);
    let before = hash(&server, ROOT);
    let mut filler = fs::File::create(disk.path().join("filler")).expect("a file");
    let mut fill_disk = || [1 << 20, 4 << 10].map(|bytes| while filler.write(&vec![1; bytes]).is_ok() {});
    fill_disk();
    server.log_with("almost full");
    fill_disk();
    let (saved, exported) = (server.home.join("saved.db"), server.home.join("exported.db"));
    // If a flush meets the full disk, the member restarts itself.
    let save = format!("{ROOT} snapshot save {}", text(&saved));
    mechi_harness::wait::blocking("a snapshot", || server.mechictl(&save).result());
    server.must_kill();
    fill_disk();
    let (enter, mechi, data_dir) = (disk.enter(), oracle::mechi(), server.data_dir());
    let words = [text(&mechi), "export", text(&exported), "--data-dir", text(&data_dir)];
    command::run(&enter[0], enter[1..].iter().map(String::as_str).chain(words)).ok();
    assert_eq!([restored_hash(&saved, true), restored_hash(&exported, true)], [before; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_without_a_quorum_serves_only_root_and_only_a_snapshot() {
    let cluster = Cluster::start(Kind::Mechi, 3, &["--bcrypt-cost=4"]).expect("they start");
    let survivor = &cluster.members[0];
    fill(&survivor.endpoint(), 1, 50, 100, |n| format!("data/{n}")).await;
    enable_auth(survivor);
    let before = hash(survivor, ROOT);
    cluster.members[1..].iter().for_each(Server::must_kill);
    cluster.stop(0).expect("it stops");
    cluster.spawn_only(0).expect("it starts");
    survivor.log_with("it serves only `snapshot save`");
    let file = cluster.home().join("saved.db");
    for (user, reason) in [("--user=root:wrong", "authentication failed"), ("--debug=false", "user name is empty")] {
        survivor.mechictl(&format!("{user} snapshot save --allow-stale {}", text(&file))).fails_with(reason);
    }
    for (program, flag) in [(oracle::mechictl(), "--allow-stale"), (oracle::etcd_3_7("etcdctl"), "--debug=false")] {
        command::ctl(
            program,
            &survivor.endpoint(),
            &format!("--dial-timeout=60s {ROOT} snapshot save {flag} {}", text(&file)),
        )
        .ok();
    }
    assert_eq!(restored_hash(&file, true), before);

    let mut client = survivor.client().await;
    let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let token = client.auth.authenticate(login).await.expect("a token").into_inner().token;
    let mut read = async || {
        let mut request =
            tonic::Request::new(pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() });
        request.metadata_mut().insert("token", token.parse().expect("a header"));
        client.kv.range(request).await.expect_err("the token is for backups").message().to_owned()
    };
    assert_eq!(read().await, "etcdserver: no leader");
    cluster.spawn_only(1).expect("it starts");
    survivor.wait_ready().expect("it serves");
    until("the token is refused", async || read().await == "etcdserver: invalid auth token").await;
    assert_eq!(hash(survivor, ROOT), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_has_the_state_of_its_beginning_although_all_is_compacted_meanwhile() {
    let server = Server::mechi(&[]).started();
    let (endpoint, mut client) = (server.endpoint(), server.client().await);
    for seed in 1..3 {
        fill(&endpoint, seed, 300, 32 << 10, |n| format!("data/{n}")).await;
    }
    client.kv.compact(pb::CompactionRequest { revision: 400, physical: false }).await.expect("compacts");
    let whole = fs::read(save(&server)).expect("a file");
    assert_eq!(restored_hash(&server.home.join("saved.db"), false), hash(&server, "--debug=false"));
    let mut stream =
        server.client().await.maintenance.snapshot(pb::SnapshotRequest {}).await.expect("begins").into_inner();
    server.mechictl("del --prefix data/").ok();
    let revision = client.put("later", "v").await.expect("puts");
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacts");
    let mut streamed = Vec::new();
    while let Some(part) = stream.message().await.expect("a part") {
        streamed.extend_from_slice(&part.blob);
    }
    assert!(streamed == whole, "the snapshots differ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_export_of_a_killed_member_has_every_acknowledged_write_and_changes_no_file() {
    let home = tempfile::tempdir().expect("a folder");
    let (wal, file) = (home.path().join("wal"), home.path().join("exported.db"));
    let wal_dir = format!("--wal-dir={}", text(&wal));
    let server = Server::mechi(&["--snapshot-log-bytes=1MiB", &wal_dir]).started();
    let (data_dir, mut client) = (server.data_dir(), server.client().await);
    let contents = || [&data_dir, &wal].map(|folder| files::walk(folder, files::content));
    fill(&server.endpoint(), 1, 300, 8 << 10, |n| format!("data/{n}")).await;
    server.log_with("saved snapshot");
    export(&data_dir, &file, &wal_dir).fails_with("a member runs");
    // These need values of the snapshot.
    server.mechictl("put data/1 --ignore-value").ok();
    server.mechictl("del --prefix data/2").ok();
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 3600 }).await.expect("grants");
    client.put("last", "write").await.expect("puts");
    server.must_kill();
    let before = contents();
    export(&data_dir, &file, "").fails_with("--wal-dir");
    export(&data_dir, &data_dir.join("backup.db"), &wal_dir).fails_with("within the member's folders");
    export(&data_dir, &file, &wal_dir).ok();
    export(&data_dir, &file, &wal_dir).fails_with("exists");
    assert!(contents() == before, "the export has changed files");
    server.spawn().expect("it starts again");
    let etcd = restored(Kind::Etcd, &file, &["3.7"]);
    assert!(Facts::of(&mut etcd.client().await).await == Facts::of(&mut server.client().await).await);

    server.must_kill();
    files::named(&wal, ".wal").iter().for_each(|segment| fs::write(segment, [0; 4096]).expect("writes"));
    let partial = home.path().join("partial.db");
    export(&data_dir, &partial, &wal_dir).fails_with("--without-log");
    let ran = export(&data_dir, &partial, "--without-log");
    assert!(ran.is_done && ran.said.contains("are missing"), "{ran:?}");
}

#[test]
fn an_export_refuses_the_wal_of_another_directory() {
    let servers = [0; 2].map(|_| Server::mechi(&[]).started());
    servers.iter().for_each(Server::must_stop);
    let wal_dir = format!("--wal-dir={}", text(&servers[1].data_dir().join("member/wal")));
    export(&servers[0].data_dir(), &servers[0].home.join("mixed.db"), &wal_dir)
        .fails_with("but of another member or cluster");
}

#[test]
fn directories_of_all_released_formats_are_exported() {
    use released::{DOWNGRADED, GENERATIONS, JOINS, MEMBERS, ONE, RECOVERED, SECOND, STAMPS, USERS};
    let later = [USERS, STAMPS, MEMBERS, JOINS, DOWNGRADED, SECOND, RECOVERED, GENERATIONS, ONE];
    for released in DIRECTORIES.into_iter().chain(later) {
        let stopped = released.member(&[]);
        let file = stopped.home.join("exported.db");
        export(&stopped.data_dir(), &file, "").ok();
        let server = restored(Kind::Mechi, &file, &[]);
        assert_eq!(hash(&server, "--user=root:root"), (released.revision, released.hash.into()), "{}", released.name);
    }
}
