//! What a member accepts at its start: flags, ports, a separate disk for its log, and the command lines of test suites
//! that start an etcd.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wire::until;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::HistoryRequest;
use mechi_proto::mechi::v1::audit_client::AuditClient;
use mechi_tests::released::{
    DIRECTORIES, DOWNGRADED, GENERATIONS, JOINS, MEMBERS, PEER_URL, RECOVERED, SECOND, STAMPS, USERS,
};
use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// How long a refused start may take on a busy machine.
const REFUSED_MAX: Duration = Duration::from_secs(30);

async fn connect(server: &Server) -> Client {
    Client::connect(&server.endpoint()).await.expect("answers")
}

async fn value(server: &Server, key: &'static str) -> String {
    let found = connect(server).await.get(key).await.expect("reads");
    String::from_utf8_lossy(&found.kvs[0].value).into_owned()
}

/// Starts a member that must refuse; returns its log.
fn refusal(server: &mut Server) -> String {
    server.spawn_only().expect("the program starts");
    let status = server.wait_exit(REFUSED_MAX).unwrap_or_else(|error| panic!("{error}:\n{}", server.log()));
    let log = server.log();
    assert!(!status.success() && !log.contains("panicked"), "{log}");
    log
}

/// The TCP ports that a process listens on.
fn listens_on(pid: u32) -> BTreeSet<u16> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").flatten();
    let sockets: BTreeSet<String> = files
        .filter_map(|file| fs::read_link(file.path()).ok())
        .filter_map(|link| Some(link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned()))
        .collect();
    let tables =
        ["tcp", "tcp6"].map(|table| fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default());
    let lines = tables.iter().flat_map(|table| table.lines().skip(1));
    let port = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // State 0A listens; the tenth field is the socket's inode.
        let ours = fields[3] == "0A" && sockets.contains(fields[9]);
        let (_, port) = fields[1].rsplit_once(':')?;
        ours.then(|| u16::from_str_radix(port, 16).expect("digits"))
    };
    lines.filter_map(port).collect()
}

/// The command line of Kubernetes' envtest.
fn envtests(server: &Server, listen_peer_url: &str) -> Vec<String> {
    let client = format!("http://{}", server.endpoint());
    vec![
        format!("--advertise-client-urls={client}"),
        format!("--data-dir={}", server.data_dir().display()),
        format!("--listen-client-urls={client}"),
        format!("--listen-peer-urls={listen_peer_url}"),
        "--unsafe-no-fsync=true".to_owned(),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn envtests_command_line_starts_a_member_on_its_ports_only() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    // envtest creates the directory first.
    fs::create_dir(server.data_dir()).expect("ours");
    server.command_line = Some(envtests(&server, &format!("http://127.0.0.1:{}", server.peer_port)));
    server.spawn().expect("it starts");
    connect(&server).await.put("key", "value").await.expect("puts");
    let client_port: u16 = server.endpoint().rsplit_once(':').expect("a port").1.parse().expect("a number");
    assert_eq!(listens_on(server.pid().expect("runs")), BTreeSet::from([client_port, server.peer_port.number()]));
    assert!(server.log().contains("this member does not wait for the disk"), "{}", server.log());

    // Without fsync, a killed process loses nothing, and a normal start syncs again.
    server.kill().expect("runs");
    server.command_line = None;
    server.spawn().expect("it starts");
    assert_eq!(value(&server, "key").await, "value");
    assert!(!server.log().contains("--unsafe-no-fsync"), "{}", server.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_wildcard_peer_url_starts() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    server.command_line = Some(envtests(&server, "http://localhost:0"));
    server.spawn().expect("it starts");
    connect(&server).await.put("key", "value").await.expect("puts");
    let ports = listens_on(server.pid().expect("runs"));
    assert!(ports.len() == 2 && !ports.contains(&2380), "{ports:?}");
    assert!(server.stop().expect("stops").success());
    server.spawn().expect("with another port it starts again");
    assert_eq!(value(&server, "key").await, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_members_can_start_at_once() {
    let home = tempfile::tempdir().expect("a folder");
    let mut servers: Vec<Server> = (0..10)
        .map(|n| {
            let home = home.path().join(n.to_string());
            fs::create_dir(&home).expect("ours");
            let mut server = Server::at(Kind::Mechi, &home, &[]);
            server.command_line = Some(envtests(&server, &format!("http://127.0.0.1:{}", server.peer_port)));
            server
        })
        .collect();
    servers.iter_mut().for_each(|server| server.spawn_only().expect("the program starts"));
    for (n, server) in servers.iter_mut().enumerate() {
        server.wait_ready().expect("it serves");
        connect(server).await.put("key", n.to_string()).await.expect("puts");
    }
    for (n, server) in servers.iter().enumerate() {
        assert_eq!(value(server, "key").await, n.to_string());
    }
}

#[test]
fn a_used_port_ends_the_start_with_its_url() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    for taken in [server.endpoint(), format!("127.0.0.1:{}", server.peer_port)] {
        let _listener = TcpListener::bind(&taken).expect("the port is kept for this test");
        let log = refusal(&mut server);
        assert!(log.contains(&format!("listen on http://{taken}: Address already in use")), "{log}");
        assert!(!server.data_dir().exists(), "nothing was begun");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_flags_are_ignored_with_existing_data() {
    let mut server = Server::start(Kind::Mechi, &[]).expect("it starts");
    connect(&server).await.put("key", "value").await.expect("puts");
    let first = members(&server).await;
    for (flags, env) in [
        (&[][..], &[("ETCD_INITIAL_CLUSTER_STATE", "existing")][..]),
        (&["--initial-cluster-token=another"], &[]),
        (&["--initial-cluster=x=http://127.0.0.1:1,y=http://127.0.0.1:2"], &[]),
        (&["--initial-cluster=nonsense", "--initial-cluster-state=existing"], &[]),
    ] {
        assert!(server.stop().expect("stops").success(), "{}", server.log());
        server.flags = flags.iter().map(ToString::to_string).collect();
        server.env = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        server.spawn().unwrap_or_else(|error| panic!("{flags:?} {env:?}: {error}"));
        assert_eq!(value(&server, "key").await, "value");
        assert_eq!(members(&server).await, first, "{flags:?} {env:?}");
        assert_eq!(server.log().matches("--initial-cluster-token are ignored").count(), 1, "{}", server.log());
    }
}

async fn members(server: &Server) -> (u64, Vec<pb::Member>) {
    let listed = connect(server).await.cluster.member_list(pb::MemberListRequest::default()).await.expect("lists");
    let listed = listed.into_inner();
    (listed.header.expect("a header").cluster_id, listed.members)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_name_and_a_new_peer_url_are_published() {
    let mut server = Server::start(Kind::Mechi, &[]).expect("it starts");
    let (cluster, before) = members(&server).await;
    assert!(server.stop().expect("stops").success());
    server.name = "renamed".into();
    server.peer_port = Port::keep();
    server.spawn().expect("it starts");
    let peer_ur_ls = vec![format!("http://127.0.0.1:{}", server.peer_port)];
    let renamed = vec![pb::Member { name: "renamed".into(), peer_ur_ls, ..before[0].clone() }];
    assert_eq!(members(&server).await, (cluster, renamed));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_bootstrap_can_be_repeated_with_other_flags() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("described");
    cluster.spawn_only(0).expect("it starts");
    until("the first member waits for the others", async || {
        cluster.members[0].log().contains("a quorum to elect a leader").then_some(())
    })
    .await;
    cluster.kill(0).expect("it runs");
    // Operators' tools start any member with data in this way.
    let url = cluster.members[0].advertised_peer_url.clone().expect("it has a proxy");
    cluster.members[0].initial_cluster = Some(format!("m1={url}"));
    cluster.members[0].flags = vec!["--initial-cluster-state=existing".into()];
    (0..3).for_each(|n| cluster.spawn_only(n).expect("it starts"));
    for member in &mut cluster.members {
        member.wait_ready().expect("it serves");
    }
    connect(&cluster.members[0]).await.put("key", "value").await.expect("puts");
    cluster.wait_until_equal().await.expect("equal members");
}

fn files(folder: &Path) -> Vec<String> {
    let names = fs::read_dir(folder).into_iter().flatten().flatten();
    names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_separate_log_directory_is_used_and_its_absence_noticed() {
    let home = tempfile::tempdir().expect("a folder");
    let (wal, moved) = (home.path().join("wal"), home.path().join("moved"));
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    // As the Java tests of Kubernetes' clients start etcd: both directories exist and are empty.
    fs::create_dir(server.data_dir()).expect("ours");
    fs::create_dir(&wal).expect("ours");
    let (client, peer) = (format!("http://{}", server.endpoint()), format!("http://localhost:{}", server.peer_port));
    let line = |wal: &Path| {
        let data = server.data_dir().display().to_string();
        let cluster = format!("default={peer}");
        let both = ["-data-dir", &data, "-wal-dir", wal.to_str().expect("text"), "--listen-client-urls", &client];
        let rest = ["--advertise-client-urls", &client, "--initial-cluster", &cluster];
        let peers = ["--initial-advertise-peer-urls", &peer, "--listen-peer-urls", &peer];
        both.into_iter().chain(rest).chain(peers).map(str::to_owned).collect::<Vec<_>>()
    };
    let (with_wal, with_moved) = (line(&wal), line(&moved));
    server.command_line = Some(with_wal.clone());
    server.spawn().expect("it starts");
    connect(&server).await.put("key", "value").await.expect("puts");
    server.kill().expect("runs");
    assert!(files(&wal).iter().any(|name| name.ends_with(".wal")), "{:?}", files(&wal));
    assert!(!server.data_dir().join("member/wal").exists());
    server.spawn().expect("it starts again");
    assert_eq!(value(&server, "key").await, "value");
    assert!(server.stop().expect("stops").success());

    // Without the flag, both the start and a dump say where the log is.
    server.command_line = None;
    let last = wal.canonicalize().expect("there");
    let log = refusal(&mut server);
    assert!(log.contains(&format!("start with --wal-dir={}", last.display())), "{log}");
    let dump = |args: &[&str]| {
        let data_dir = format!("--data-dir={}", server.data_dir().display());
        let ran = Command::new(oracle::mechi()).args(["dump", &data_dir]).args(args).output().expect("runs");
        let text = String::from_utf8_lossy(&ran.stdout).into_owned() + &String::from_utf8_lossy(&ran.stderr);
        (ran.status.success(), text)
    };
    let (whole, text) = dump(&[]);
    assert!(!whole && text.contains(&format!("add --wal-dir={}", last.display())), "{text}");
    let (whole, text) = dump(&["--wal-dir", wal.to_str().expect("text")]);
    assert!(whole && text.contains(r#"does put "key" = "value""#), "{text}");

    // The log may be moved by hand, if the flag names its new place.
    fs::rename(&wal, &moved).expect("moves");
    server.command_line = Some(with_wal);
    let log = refusal(&mut server);
    assert!(log.contains("is missing in"), "{log}");
    assert!(!wal.exists(), "nothing is begun anew");
    server.command_line = Some(with_moved);
    server.spawn().expect("it starts");
    assert_eq!(value(&server, "key").await, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_released_versions_opens_with_any_flags() {
    for released in DIRECTORIES {
        for flags in [&[][..], &["--initial-cluster=a=http://127.0.0.1:1", "--initial-cluster-state=existing"]] {
            let home = tempfile::tempdir().expect("a folder");
            let mut server = Server::at(Kind::Mechi, home.path(), flags);
            released.unpack(&server.data_dir()).expect("unpacks");
            server.advertised_peer_url = Some(PEER_URL.into());
            server.spawn().unwrap_or_else(|error| panic!("{} {flags:?}: {error}", released.name));
            let mut client = connect(&server).await;
            let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: released.revision }).await;
            let hash = hash.expect("answers").into_inner();
            let revision = hash.header.expect("a header").revision;
            assert_eq!((revision, hash.hash), (released.revision, released.hash), "{} {flags:?}", released.name);
            let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("lists").into_inner().leases;
            let mut of_a_day = Vec::new();
            for lease in leases {
                let asked = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
                let told = client.lease.lease_time_to_live(asked).await.expect("answers").into_inner();
                if told.granted_ttl == 24 * 3600 {
                    of_a_day.extend(told.keys);
                }
            }
            println!("{} {of_a_day:?}", released.name);
            let [key] = &of_a_day[..] else { panic!("{}: {of_a_day:?}", released.name) };
            assert_eq!(client.get(key.clone()).await.expect("reads").kvs.len(), 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_authors_and_times_opens_whole() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    STAMPS.unpack(&server.data_dir()).expect("unpacks");
    server.advertised_peer_url = Some(PEER_URL.into());
    server.spawn().expect("it opens the data");
    let mut client = connect(&server).await;
    let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: STAMPS.revision }).await;
    assert_eq!(hash.expect("answers").into_inner().hash, STAMPS.hash);
    let mut audit = AuditClient::new(client.channel.clone());
    let changes = audit.history(HistoryRequest { key: "k".into() }).await.expect("answers").into_inner().changes;
    let found: Vec<_> =
        changes.iter().map(|change| (change.revision, change.version, change.author.as_str())).collect();
    assert_eq!(found, [(2, 1, ""), (3, 2, "alice"), (4, 0, "root"), (9, 1, "")]);
    assert!(changes.iter().all(|change| change.wall_ms > 1_766_000_000_000), "{changes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_changed_members_opens_whole() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    MEMBERS.unpack(&server.data_dir()).expect("unpacks");
    server.advertised_peer_url = Some(PEER_URL.into());
    server.spawn().expect("it opens the data");
    let mut client = connect(&server).await;
    let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: MEMBERS.revision }).await;
    assert_eq!(hash.expect("answers").into_inner().hash, MEMBERS.hash);
    let (_, listed) = members(&server).await;
    let found: Vec<_> =
        listed.iter().map(|member| (member.id, member.peer_ur_ls[0].as_str(), member.is_learner)).collect();
    let learner = (0x456b_defe_eb97_a6ae, "http://127.0.0.1:23803", true);
    assert_eq!(found, [learner, (0xc840_9cb9_40bf_de5a, PEER_URL, false)]);
    client.put("c", "4").await.expect("the learner does not count");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_users_opens_whole() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    USERS.unpack(&server.data_dir()).expect("unpacks");
    server.advertised_peer_url = Some(PEER_URL.into());
    server.spawn().expect("it opens the data");
    let mut client = connect(&server).await;
    let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: USERS.revision }).await;
    assert_eq!(hash.expect("answers").into_inner().hash, USERS.hash);
    let mut auth = pb::auth_client::AuthClient::new(client.channel.clone());
    let users = auth.user_list(pb::AuthUserListRequest {}).await.expect("lists").into_inner().users;
    assert_eq!(users, ["ann", "root"]);
    let role = pb::AuthRoleGetRequest { role: "reader".into() };
    assert_eq!(auth.role_get(role).await.expect("answers").into_inner().perm.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_feature_levels_4_to_6_and_of_database_format_3_opens_whole() {
    for data in [JOINS, DOWNGRADED, RECOVERED, GENERATIONS] {
        let home = tempfile::tempdir().expect("a folder");
        let server = Server::at(Kind::Mechi, home.path(), &[]);
        data.unpack(&server.data_dir()).expect("unpacks");
        server.spawn().expect("it opens the data");
        let hash = connect(&server).await.maintenance.hash_kv(pb::HashKvRequest { revision: data.revision }).await;
        assert_eq!(hash.expect("answers").into_inner().hash, data.hash);
    }
}

#[test]
fn data_of_the_second_release_opens_whole() {
    let home = tempfile::tempdir().expect("a folder");
    let server = Server::at(Kind::Mechi, home.path(), &[]);
    SECOND.unpack(&server.data_dir()).expect("unpacks");
    server.spawn().expect("it opens the data");
    let flags = [format!("--endpoints={}", server.endpoint()), format!("--rev={}", SECOND.revision)];
    let mut mechictl = std::process::Command::new(mechi_harness::oracle::mechictl());
    mechictl
        .args(["--user=root:root", "--command-timeout=60s", "--dial-timeout=60s", "endpoint", "hashkv"])
        .args(flags);
    let ran = mechictl.output().expect("it runs");
    assert!(String::from_utf8_lossy(&ran.stdout).contains(&SECOND.hash.to_string()), "{ran:?}");
}
