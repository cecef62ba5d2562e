//! Snapshots and imports: data goes from etcd to Mechi and back, and each step keeps revisions, hashes, leases and users.

use mechi_proto::{authpb, etcdserverpb as pb};
use mechi_tests::arguments::from_env;
use mechi_tests::client::Client;
use mechi_tests::fill::fill;
use mechi_tests::generate::{self, Known};
use mechi_tests::oracle;
use mechi_tests::process::{Kind, Server};
use mechi_tests::rng::Rng;
use mechi_tests::run::run;
use mechi_tests::writers::{idle_p99, p99};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Random histories in continuous integration; `MECHI_BACKUP_ROUNDS` sets another number.
const ROUNDS: u64 = 20;

/// Rounds that run at the same time: most of their time goes into starts.
const ROUNDS_AT_ONCE: u64 = 3;

/// Operations before and between the snapshots of a round.
const OPS: usize = 200;

/// Everything that must survive.
#[derive(Clone, Debug, PartialEq)]
struct Facts {
    hash: u32,
    keys: Vec<mechi_proto::mvccpb::KeyValue>,
    /// Id, granted TTL and keys.
    leases: Vec<(i64, i64, Vec<bytes::Bytes>)>,
    users: Vec<(String, Vec<String>)>,
    roles: Vec<(String, Vec<authpb::Permission>)>,
}

impl Facts {
    async fn of(client: &mut Client) -> Self {
        let mut leases = Vec::new();
        for lease in client.lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("leases").into_inner().leases {
            let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let found = client.lease.lease_time_to_live(request).await.expect("a lease").into_inner();
            leases.push((lease.id, found.granted_ttl, found.keys));
        }
        leases.sort();
        leases.iter_mut().for_each(|(.., keys)| keys.sort());
        let (mut users, mut roles) = (Vec::new(), Vec::new());
        for name in client.auth.user_list(pb::AuthUserListRequest {}).await.expect("users").into_inner().users {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            users.push((name, client.auth.user_get(request).await.expect("a user").into_inner().roles));
        }
        for role in client.auth.role_list(pb::AuthRoleListRequest {}).await.expect("roles").into_inner().roles {
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            roles.push((role, client.auth.role_get(request).await.expect("a role").into_inner().perm));
        }
        let hash =
            client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("a hash").into_inner().hash;
        Self { hash, keys: client.all().await.expect("keys").kvs, leases, users, roles }
    }
}

/// Runs a program that must succeed; returns its output.
fn ran(program: &Path, words: &[&str]) -> String {
    let done = Command::new(program).args(words).env("ETCDCTL_API", "3").output().expect("it starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(done.status.success(), "{} {words:?}: {}{}", program.display(), text(&done.stdout), text(&done.stderr));
    text(&done.stdout)
}

/// Begins a server of one member with the data of `source`.
fn restored(kind: Kind, source: &Path, with: &[&str]) -> (tempfile::TempDir, Server) {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(kind, home.path(), if kind == Kind::Etcd { &["--unsafe-no-fsync"] } else { &[] });
    let peer = format!("http://127.0.0.1:{}", server.peer_port);
    let flags = [
        "--name=m1".to_owned(),
        format!("--initial-cluster=m1={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--data-dir={}", server.data_dir().display()),
    ];
    let (program, words): (PathBuf, Vec<&str>) = match (kind, oracle::etcd_3_7("etcdutl")) {
        (Kind::Mechi, _) => (oracle::mechi(), vec!["import"]),
        // Its databases need an etcd of the same version.
        (Kind::Etcd, Some(etcdutl)) if with.contains(&"3.7") => {
            server.program = oracle::etcd_3_7("etcd");
            (etcdutl, vec!["snapshot", "restore"])
        }
        (Kind::Etcd, _) => (oracle::etcdctl_3_5(), vec!["snapshot", "restore"]),
    };
    let with = with.iter().copied().filter(|word| word.starts_with('-'));
    let source = source.to_str().expect("text");
    let words: Vec<&str> =
        words.into_iter().chain([source]).chain(flags.iter().map(String::as_str)).chain(with).collect();
    ran(&program, &words);
    server.spawn().unwrap_or_else(|error| panic!("{error:#}\n{}", server.log()));
    (home, server)
}

async fn connect(server: &Server) -> Client {
    Client::connect(&server.endpoint()).await.expect("it answers")
}

/// Applies random operations, the same to all.
async fn apply(clients: &mut [&mut Client], rng: &mut Rng, known: &mut Known) {
    for _ in 0..OPS {
        let op = generate::op(rng, *known);
        if generate::stops_etcd(&op) {
            continue;
        }
        for client in clients.iter_mut() {
            run(client, &op).await.teach(&op, known);
        }
    }
}

/// Adds users and roles, without enforcing them.
async fn add_users(client: &mut Client, rng: &mut Rng) {
    for n in 0..rng.below(4) {
        let (user, role) = (format!("user{n}"), format!("role{n}"));
        let options = Some(authpb::UserAddOptions { no_password: rng.chance(30) });
        let password = if options.is_some_and(|options| options.no_password) { String::new() } else { "secret".into() };
        let add = pb::AuthUserAddRequest { name: user.clone(), password, options, ..Default::default() };
        client.auth.user_add(add).await.expect("a user");
        client.auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await.expect("a role");
        let perm =
            authpb::Permission { perm_type: n as i32 % 3, key: "k".into(), range_end: vec![b'l' + n as u8].into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(perm) };
        client.auth.role_grant_permission(grant).await.expect("a permission");
        client.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.expect("a granted role");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn data_goes_from_etcd_to_mechi_and_back_with_equal_hashes_leases_and_users() {
    let rounds = from_env("MECHI_BACKUP_ROUNDS", ROUNDS);
    let (mut running, mut came_back) = (JoinSet::new(), [0; 3]);
    for round in 0..rounds + ROUNDS_AT_ONCE {
        if round < rounds {
            running.spawn(there_and_back(round));
        }
        if round >= ROUNDS_AT_ONCE
            && let Some(ended) = running.join_next().await
        {
            let counts = ended.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()));
            came_back.iter_mut().zip(counts).for_each(|(all, one)| *all += one);
        }
    }
    let [revisions, leases, users] = came_back;
    println!("backup: {rounds} rounds, {revisions} revisions, {leases} leases and {users} users came back");
}

/// One random history; returns how many revisions, leases and users came back.
async fn there_and_back(round: u64) -> [usize; 3] {
    let mut rng = Rng::new(round);
    let (mut known, files) = (Known { revision: 1, compacted: 0 }, tempfile::tempdir().expect("a folder"));
    // A round goes from one of the versions to the other, if both are there.
    let (from, to) = if round.is_multiple_of(2) { ("3.5", "3.7") } else { ("3.7", "3.5") };
    let first = match oracle::etcd_3_7("etcd").filter(|_| from == "3.7") {
        None => Server::start(Kind::Etcd, &["--unsafe-no-fsync"]).expect("etcd starts"),
        Some(program) => {
            let mut server = Server::at(Kind::Etcd, files.path(), &["--unsafe-no-fsync"]);
            server.program = Some(program);
            server.spawn().expect("etcd 3.7 starts");
            server
        }
    };
    let mut client = connect(&first).await;
    apply(&mut [&mut client], &mut rng, &mut known).await;
    add_users(&mut client, &mut rng).await;
    let path = files.path().join("etcd.db");
    ran(&oracle::etcdctl_3_5(), &["--endpoints", &first.endpoint(), "snapshot", "save", path.to_str().expect("text")]);

    let (_home, mechi) = restored(Kind::Mechi, &path, &[]);
    let (_home, etcd) = restored(Kind::Etcd, &path, &[from]);
    let (mut ours, mut theirs) = (connect(&mechi).await, connect(&etcd).await);
    assert_eq!(Facts::of(&mut ours).await, Facts::of(&mut theirs).await, "round {round}: from etcd {from}");
    apply(&mut [&mut ours, &mut theirs], &mut rng, &mut known).await;
    let path = files.path().join("mechi.db");
    let text = path.to_str().expect("text");
    let etcdctl_3_7 = oracle::etcd_3_7("etcdctl").unwrap_or_else(oracle::mechictl);
    let savers = [oracle::mechictl(), oracle::etcdctl_3_5(), etcdctl_3_7];
    ran(&savers[round as usize % 3], &["--endpoints", &mechi.endpoint(), "snapshot", "save", text]);
    // A restart ends the hash of the last compaction, as a restore does.
    mechi.stop().expect("it runs");
    mechi.spawn().expect("it starts again");
    let wanted = Facts::of(&mut connect(&mechi).await).await;
    let (_home, back) = restored(Kind::Etcd, &path, &[to]);
    assert_eq!(Facts::of(&mut connect(&back).await).await, wanted, "round {round}: to etcd {to}");
    if let Some(etcdutl) = oracle::etcd_3_7("etcdutl") {
        let status = |program: &Path| ran(program, &["-w", "json", "snapshot", "status", text]);
        assert_eq!(status(&oracle::mechictl()), status(&etcdutl), "round {round}");
    }
    [known.revision as usize, wanted.leases.len(), wanted.users.len()]
}

/// A killed etcd has acknowledged writes that are only in its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_a_killed_etcd_is_imported_with_every_acknowledged_write() {
    let mut behind = 0;
    for round in 0..3 {
        let home = tempfile::tempdir().expect("a folder");
        let etcd = Server::at(Kind::Etcd, home.path(), &[]);
        etcd.spawn().expect("etcd starts");
        let refused = Command::new(oracle::mechi()).arg("import").arg(etcd.data_dir()).output().expect("it starts");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("an etcd runs on"), "{refused:?}");
        let done = Arc::new(AtomicU64::new(0));
        let (count, endpoint) = (done.clone(), etcd.endpoint());
        let writer = tokio::spawn(async move {
            let mut client = Client::connect(&endpoint).await.expect("it answers");
            while client.put("counter", (count.load(Relaxed) + 1).to_string()).await.is_ok() {
                count.fetch_add(1, Relaxed);
            }
        });
        tokio::time::sleep(Duration::from_millis(700 + round * 130)).await;
        etcd.kill().expect("it runs");
        writer.await.expect("no panic");
        let done = done.load(Relaxed);
        let (_home, mechi) = restored(Kind::Mechi, &etcd.data_dir(), &[]);
        let found = connect(&mechi).await.get("counter").await.expect("reads").kvs.remove(0);
        let found: u64 = String::from_utf8_lossy(&found.value).parse().expect("a number");
        assert!(found == done || found == done + 1, "{done} writes were acknowledged, {found} are there");
        let (_home, without) = restored(Kind::Mechi, &etcd.data_dir(), &["--without-log"]);
        let kept = connect(&without).await.get("counter").await.expect("reads").kvs;
        let kept = kept.first().map_or(0, |kv| String::from_utf8_lossy(&kv.value).parse().expect("a number"));
        assert!(kept <= found);
        behind += found - kept;
    }
    println!("backup: {behind} writes of three killed etcds were only in their logs");
    assert!(behind > 0, "no log was needed");
}

/// `MECHI_SAVE_MIB=1024` saves a GiB, and also shows what a real etcd needs for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saving_a_snapshot_needs_little_memory() {
    let mib = from_env("MECHI_SAVE_MIB", 96);
    let files = tempfile::tempdir().expect("a folder");
    let etcd = oracle::etcd_3_7("etcd").filter(|_| mib > 96);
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
        let saver =
            if kind == Kind::Etcd { oracle::etcd_3_7("etcdctl") } else { None }.unwrap_or_else(oracle::mechictl);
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

/// Clients that know later revisions than a backup must not take old data for new.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_is_another_one_with_a_higher_revision() {
    let first = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    let mut client = connect(&first).await;
    client.put("a", "1").await.expect("puts");
    let files = tempfile::tempdir().expect("a folder");
    let path = files.path().join("backup.db");
    let text = path.to_str().expect("text");
    let said = ran(&oracle::mechictl(), &["--endpoints", &first.endpoint(), "snapshot", "save", text]);
    assert!(said.contains("Snapshot saved at") && said.contains("is whole"), "{said}");
    let later = client.put("a", "2").await.expect("puts");
    let old = client.get("a").await.expect("reads").header.expect("a header");

    let home = tempfile::tempdir().expect("a folder");
    let second = Server::at(Kind::Mechi, home.path(), &[]);
    let peer = format!("http://127.0.0.1:{}", second.peer_port);
    let data = format!("--data-dir={}", second.data_dir().display());
    let flags = [&format!("--initial-cluster=m1={peer}"), &format!("--initial-advertise-peer-urls={peer}"), &data];
    let words: Vec<&str> =
        ["snapshot", "restore", text, "--name=m1"].into_iter().chain(flags.map(String::as_str)).collect();
    ran(&oracle::mechictl(), &words);
    second.spawn().expect("it starts");
    let mut client = connect(&second).await;
    let now = client.get("a").await.expect("reads");
    let header = now.header.expect("a header");
    assert_eq!(now.kvs[0].value, "1");
    assert!(header.revision > later && header.revision >= 1_000_000_000, "{header:?}");
    assert_ne!(header.cluster_id, old.cluster_id);
    let request = pb::RangeRequest { key: "a".into(), revision: later, ..Default::default() };
    let refused = client.kv.range(request).await.expect_err("it is compacted");
    assert!(refused.message().contains("has been compacted"), "{refused}");
    let config = mechi_client::Config::new([second.endpoint()]);
    let informer = mechi_client::Client::connect(config).await.expect("it answers");
    let mut watch =
        informer.watch(mechi_client::WatchOptions::prefix("").from_revision(later + 1)).await.expect("a watch");
    let ended = watch.next().await.expect("it says why it ends").expect_err("it cannot go on");
    assert!(matches!(ended, mechi_client::Error::WatchCompacted { .. }), "{ended}");
    // The same again has no place.
    let again = Command::new(oracle::mechictl()).args(&words).output().expect("it starts");
    assert!(String::from_utf8_lossy(&again.stderr).contains("is not empty"), "{again:?}");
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
fn files_that_are_no_whole_snapshot_are_refused_with_the_reason() {
    let files = tempfile::tempdir().expect("a folder");
    let refused = |name: &str, content: &[u8], reason: &str| {
        let path = files.path().join(name);
        fs::write(&path, content).expect("written");
        let data = files.path().join("data");
        let done = Command::new(oracle::mechi()).arg("import").arg(&path).arg("--data-dir").arg(&data).output();
        let done = done.expect("it starts");
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        assert!(!done.status.success() && said.contains(reason) && said.contains(name), "{name}: {said}");
        assert!(!data.exists(), "{name} left a data directory");
    };
    refused("empty", b"", "no database of etcd");
    refused("text.db", b"hello", "no database of etcd");
    refused("zeros.db", &[0; 8 << 10], "no database of etcd");
    refused("sum.db", &[7; (8 << 10) + 32], "its checksum is not that of its content");
}

/// The stamps outlive a restart from snapshot and log, and the user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_a_key_names_its_authors_and_times() {
    let server = Server::start(Kind::Mechi, &["--snapshot-log-bytes=1MiB"]).expect("mechi starts");
    let endpoint = server.endpoint();
    let run = |words: &[&str]| ran(&oracle::mechictl(), &[&["--endpoints", &endpoint], words].concat());
    server.log_with("all members support this feature level");
    run(&["put", "k", "1"]);
    run(&["user", "add", "root:secret"]);
    run(&["user", "grant-role", "root", "root"]);
    run(&["user", "add", "alice:secret"]);
    run(&["role", "add", "writer"]);
    run(&["role", "grant-permission", "writer", "readwrite", "k"]);
    run(&["user", "grant-role", "alice", "writer"]);
    run(&["auth", "enable"]);
    run(&["--user=alice:secret", "put", "k", "2"]);
    run(&["--user=root:secret", "del", "k"]);
    run(&["--user=root:secret", "user", "delete", "alice"]);
    run(&["--user=root:secret", "auth", "disable"]);
    let shown = run(&["history", "k"]);
    let rows: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
    let authors: Vec<_> = rows.iter().map(|row| row[2]).collect();
    assert_eq!(authors, ["AUTHOR", "unknown", "alice", "root"], "{shown}");
    assert!(rows[1..].iter().all(|row| row[1].starts_with("20")), "{shown}");
    assert!(rows[3].ends_with(&["deleted"]), "{shown}");
    fill(&endpoint, 1, 40, 64 << 10, |n| format!("more/{n}")).await;
    server.log_with("saved snapshot");
    server.kill().expect("it runs");
    server.spawn().expect("it starts again");
    assert_eq!(run(&["history", "k"]), shown);
}
