//! A backup is always possible: on a full disk, without a quorum, and from a stopped directory.

use super::rig::{files, save, text};
use super::*;
use mechi_harness::cluster::Cluster;
use mechi_harness::small_disk::{DISK_MIB, SmallDisk};
use mechi_harness::wire::until;
use mechi_tests::released::{self, DIRECTORIES};
use std::io::Write;

const ROOT: &str = "--user=root:secret";

/// Runs a program; returns whether it succeeded, and all its output.
fn attempt(program: &Path, words: &[&str]) -> (bool, String) {
    let done = Command::new(program).args(words).output().expect("it starts");
    (done.status.success(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned())
}

fn ctl(server: &Server, line: &str) -> (bool, String) {
    let words: Vec<_> = line.split(' ').collect();
    attempt(&oracle::mechictl(), &[&["--endpoints", &server.endpoint(), "--command-timeout=60s"], &words[..]].concat())
}

fn export(data_dir: &Path, file: &Path, flags: &[&str]) -> (bool, String) {
    attempt(&oracle::mechi(), &[&["export", text(file), "--data-dir", text(data_dir)], flags].concat())
}

fn enable_auth(server: &Server) {
    for line in ["user add root:secret", "user add app:secret", "auth enable"] {
        assert!(ctl(server, line).0, "{line}");
    }
}

/// The revision and the hash of a server that was restored from `file`.
fn restored_hash(file: &Path, has_users: bool) -> (i64, u64) {
    let (_home, server) = restored(Kind::Mechi, file, &["--bump-revision=0"]);
    hash(&server, if has_users { ROOT } else { "--debug=false" })
}

fn hash(server: &Server, user: &str) -> (i64, u64) {
    let said = ran(&oracle::mechictl(), &["--endpoints", &server.endpoint(), user, "endpoint", "hashkv", "-w", "json"]);
    let found = &serde_json::from_str::<serde_json::Value>(&said).expect("JSON")[0]["HashKV"];
    (found["header"]["revision"].as_i64().expect("a revision"), found["hash"].as_u64().expect("a hash"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_on_a_full_disk_is_saved_and_exported() {
    let home = tempfile::tempdir().expect("a folder");
    let disk = SmallDisk::mount(&home.path().join("disk"), DISK_MIB);
    std::os::unix::fs::symlink(home.path().join("disk"), home.path().join("data")).expect("a link");
    let mut server = Server::at(Kind::Mechi, home.path(), &["--bcrypt-cost=4"]);
    server.wrapper = disk.enter();
    server.spawn().expect("it starts");
    fill(&server.endpoint(), 1, 300, 16 << 10, |n| format!("data/{n}")).await;
    enable_auth(&server);
    let before = hash(&server, ROOT);
    let mut filler = fs::File::create(disk.path().join("filler")).expect("a file");
    let mut fill_disk = || [1 << 20, 4 << 10].map(|bytes| while filler.write(&vec![1; bytes]).is_ok() {});
    fill_disk();
    server.log_with("almost full");
    fill_disk();
    let (saved, exported) = (home.path().join("saved.db"), home.path().join("exported.db"));
    let (is_done, said) = ctl(&server, &format!("{ROOT} snapshot save {}", text(&saved)));
    assert!(is_done, "{said}\n{}", server.log());
    server.kill().expect("it runs");
    fill_disk();
    let (enter, mechi, data_dir) = (disk.enter(), oracle::mechi(), server.data_dir());
    let words = [text(&mechi), "export", text(&exported), "--data-dir", text(&data_dir)];
    ran(Path::new(&enter[0]), &enter[1..].iter().map(String::as_str).chain(words).collect::<Vec<_>>());
    assert_eq!([restored_hash(&saved, true), restored_hash(&exported, true)], [before; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_without_a_quorum_serves_only_root_and_only_a_snapshot() {
    let cluster = Cluster::start(Kind::Mechi, 3, &["--bcrypt-cost=4"]).expect("they start");
    let survivor = &cluster.members[0];
    fill(&survivor.endpoint(), 1, 50, 100, |n| format!("data/{n}")).await;
    enable_auth(survivor);
    let before = hash(survivor, ROOT);
    (1..3).for_each(|n| drop(cluster.kill(n)));
    cluster.stop(0).expect("it stops");
    cluster.spawn_only(0).expect("it starts");
    survivor.log_with("it serves only `snapshot save`");
    let file = cluster.home().join("saved.db");
    for (user, reason) in [("--user=root:wrong", "authentication failed"), ("--debug=false", "user name is empty")] {
        let (is_done, said) = ctl(survivor, &format!("{user} snapshot save {}", text(&file)));
        assert!(!is_done && said.contains(reason), "{said}");
    }
    for program in [oracle::mechictl(), oracle::etcd_3_7("etcdctl")] {
        ran(
            &program,
            &["--endpoints", &survivor.endpoint(), "--dial-timeout=60s", ROOT, "snapshot", "save", text(&file)],
        );
    }
    assert_eq!(restored_hash(&file, true), before);

    let mut client = connect(survivor).await;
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
    until("the token is refused", async || (read().await == "etcdserver: invalid auth token").then_some(())).await;
    assert_eq!(hash(survivor, ROOT), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_has_the_state_of_its_beginning_although_all_is_compacted_meanwhile() {
    let server = Server::start(Kind::Mechi, &[]).expect("it starts");
    let (endpoint, mut client) = (server.endpoint(), connect(&server).await);
    for seed in 1..3 {
        fill(&endpoint, seed, 300, 32 << 10, |n| format!("data/{n}")).await;
    }
    client.kv.compact(pb::CompactionRequest { revision: 400, physical: false }).await.expect("compacts");
    let whole = fs::read(save(&server)).expect("a file");
    assert_eq!(restored_hash(&server.home.join("saved.db"), false), hash(&server, "--debug=false"));
    let mut stream =
        connect(&server).await.maintenance.snapshot(pb::SnapshotRequest {}).await.expect("begins").into_inner();
    assert!(ctl(&server, "del --prefix data/").0);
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
    let server = Server::at(Kind::Mechi, home.path(), &["--snapshot-log-bytes=1MiB", &wal_dir]);
    server.spawn().expect("it starts");
    let (data_dir, mut client) = (server.data_dir(), connect(&server).await);
    let refused = |file: &Path, flags: &[&str], reason: &str| {
        let (is_done, said) = export(&data_dir, file, flags);
        assert!(!is_done && said.contains(reason), "{said}");
    };
    fill(&server.endpoint(), 1, 300, 8 << 10, |n| format!("data/{n}")).await;
    server.log_with("saved snapshot");
    refused(&file, &[&wal_dir], "a member runs");
    // These need values of the snapshot.
    assert!(ctl(&server, "put data/1 --ignore-value").0 && ctl(&server, "del --prefix data/2").0);
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 3600 }).await.expect("grants");
    client.put("last", "write").await.expect("puts");
    server.kill().expect("it runs");
    let before = (files(&data_dir), files(&wal));
    refused(&file, &[], "--wal-dir");
    refused(&data_dir.join("backup.db"), &[&wal_dir], "within the member's folders");
    let (is_done, said) = export(&data_dir, &file, &[&wal_dir]);
    assert!(is_done, "{said}");
    refused(&file, &[&wal_dir], "exists");
    assert!((files(&data_dir), files(&wal)) == before, "the export has changed files");
    server.spawn().expect("it starts again");
    let (_home, etcd) = restored(Kind::Etcd, &file, &["3.7"]);
    assert!(Facts::of(&mut connect(&etcd).await).await == Facts::of(&mut connect(&server).await).await);

    server.kill().expect("it runs");
    for entry in fs::read_dir(&wal).expect("lists").map(|entry| entry.expect("lists").path()) {
        if entry.extension().is_some_and(|kind| kind == "wal") {
            fs::write(entry, [0; 4096]).expect("writes");
        }
    }
    let partial = home.path().join("partial.db");
    refused(&partial, &[&wal_dir], "--without-log");
    let (is_done, said) = export(&data_dir, &partial, &["--without-log"]);
    assert!(is_done && said.contains("are missing"), "{said}");
}

#[test]
fn an_export_refuses_the_wal_of_another_directory() {
    let servers = [0; 2].map(|_| Server::start(Kind::Mechi, &[]).expect("starts"));
    assert!(servers.iter().all(|server| server.stop().expect("stops").success()));
    let wal_dir = format!("--wal-dir={}", text(&servers[1].data_dir().join("member/wal")));
    let (is_done, said) = export(&servers[0].data_dir(), &servers[0].home.join("mixed.db"), &[&wal_dir]);
    assert!(!is_done && said.contains("is not that of data directory"), "{said}");
}

#[test]
fn directories_of_all_released_formats_are_exported() {
    use released::{DOWNGRADED, GENERATIONS, JOINS, MEMBERS, RECOVERED, SECOND, STAMPS, USERS};
    let later = [USERS, STAMPS, MEMBERS, JOINS, DOWNGRADED, SECOND, RECOVERED, GENERATIONS];
    for released in DIRECTORIES.into_iter().chain(later) {
        let home = tempfile::tempdir().expect("a folder");
        let (data_dir, file) = (home.path().join("data"), home.path().join("exported.db"));
        released.unpack(&data_dir).expect("unpacks");
        let (is_done, said) = export(&data_dir, &file, &[]);
        assert!(is_done, "{}: {said}", released.name);
        let (_home, server) = restored(Kind::Mechi, &file, &[]);
        assert_eq!(hash(&server, "--user=root:root"), (released.revision, released.hash.into()), "{}", released.name);
    }
}
