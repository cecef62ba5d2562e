//! What a member accepts at its start: flags, ports, a separate disk for its log, and the command lines of test suites
//! that start an etcd.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::{command, files};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::HistoryRequest;
use mechi_proto::mechi::v1::audit_client::AuditClient;
use mechi_tests::released::{
    DIRECTORIES, DOWNGRADED, GENERATIONS, JOINS, MEMBERS, PEER_URL, QUOTAS, RECOVERED, Released, SECOND, STAMPS, USERS,
};
use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::Path;

async fn value(server: &Server, key: &'static str) -> String {
    server.client().await.value(key).await.expect("it is there")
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
    let mut server = Server::mechi(&[]);
    // envtest creates the directory first.
    fs::create_dir(server.data_dir()).expect("ours");
    server.command_line = Some(envtests(&server, &server.peer_url()));
    server.spawn().expect("it starts");
    server.client().await.put("key", "value").await.expect("puts");
    assert_eq!(
        listens_on(server.pid().expect("runs")),
        BTreeSet::from([server.client_port.number(), server.peer_port.number()])
    );
    server.log_with("this member does not wait for the disk");

    // Without fsync, a killed process loses nothing, and a normal start syncs again.
    server.must_kill();
    server.command_line = None;
    server.spawn().expect("it starts");
    assert_eq!(value(&server, "key").await, "value");
    server.stop().expect("it stops");
    assert!(!server.log().contains("--unsafe-no-fsync"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_wildcard_peer_url_starts() {
    let mut server = Server::mechi(&[]);
    server.command_line = Some(envtests(&server, "http://localhost:0"));
    server.spawn().expect("it starts");
    server.client().await.put("key", "value").await.expect("puts");
    let ports = listens_on(server.pid().expect("runs"));
    assert!(ports.len() == 2 && !ports.contains(&2380), "{ports:?}");
    server.must_stop();
    server.spawn().expect("with another port it starts again");
    assert_eq!(value(&server, "key").await, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_members_can_start_at_once() {
    let servers = [(); 10].map(|()| {
        let mut server = Server::mechi(&[]);
        server.command_line = Some(envtests(&server, &server.peer_url()));
        server
    });
    start_all(&servers).expect("they serve");
    for (n, server) in servers.iter().enumerate() {
        server.client().await.put("key", n.to_string()).await.expect("puts");
    }
    for (n, server) in servers.iter().enumerate() {
        assert_eq!(value(server, "key").await, n.to_string());
    }
}

#[test]
fn a_used_port_ends_the_start_with_its_url() {
    let server = Server::mechi(&[]);
    for taken in [server.endpoint(), format!("127.0.0.1:{}", server.peer_port)] {
        let _listener = TcpListener::bind(&taken).expect("the port is kept for this test");
        server.refuses(&format!("listen on http://{taken}: Address already in use"));
        assert!(!server.data_dir().exists(), "nothing was begun");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_flags_are_ignored_with_existing_data() {
    let mut server = Server::mechi(&[]).started();
    server.client().await.put("key", "value").await.expect("puts");
    let first = members(&server).await;
    for (flags, env) in [
        (&[][..], &[("ETCD_INITIAL_CLUSTER_STATE", "existing")][..]),
        (&["--initial-cluster-token=another"], &[]),
        (&["--initial-cluster=x=http://127.0.0.1:1,y=http://127.0.0.1:2"], &[]),
        (&["--initial-cluster=nonsense", "--initial-cluster-state=existing"], &[]),
    ] {
        server.must_stop();
        server.flags = flags.iter().map(ToString::to_string).collect();
        server.env = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        server.spawn().unwrap_or_else(|error| panic!("{flags:?} {env:?}: {error}"));
        assert_eq!(value(&server, "key").await, "value");
        assert_eq!(members(&server).await, first, "{flags:?} {env:?}");
        assert_eq!(server.log_with("ready to serve").matches("--initial-cluster-token are ignored").count(), 1);
    }
}

async fn members(server: &Server) -> (u64, Vec<pb::Member>) {
    let listed = server.client().await.cluster.member_list(pb::MemberListRequest::default()).await.expect("lists");
    let listed = listed.into_inner();
    (listed.header.expect("a header").cluster_id, listed.members)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_name_and_a_new_peer_url_are_published() {
    let mut server = Server::mechi(&[]).started();
    let (cluster, before) = members(&server).await;
    server.must_stop();
    server.name = "renamed".into();
    server.peer_port = Port::keep();
    server.spawn().expect("it starts");
    let peer_ur_ls = vec![server.peer_url()];
    let renamed = vec![pb::Member { name: "renamed".into(), peer_ur_ls, ..before[0].clone() }];
    assert_eq!(members(&server).await, (cluster, renamed));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_bootstrap_can_be_repeated_with_other_flags() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("described");
    cluster.spawn_only(0).expect("it starts");
    cluster.members[0].log_with("an answer of every member");
    cluster.members[0].must_kill();
    // Operators' tools start any member with data in this way.
    cluster.members[0].initial_cluster = None;
    cluster.members[0].flags = vec!["--initial-cluster-state=existing".into()];
    start_all(&cluster.members).expect("they serve");
    cluster.members[0].client().await.put("key", "value").await.expect("puts");
    cluster.wait_until_equal().await.expect("equal members");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_separate_log_directory_is_used_and_its_absence_noticed() {
    let mut server = Server::mechi(&[]);
    let (wal, moved) = (server.home.join("wal"), server.home.join("moved"));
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
    server.client().await.put("key", "value").await.expect("puts");
    server.must_kill();
    assert!(!files::named(&wal, ".wal").is_empty());
    assert!(!server.data_dir().join("member/wal").exists());
    server.spawn().expect("it starts again");
    assert_eq!(value(&server, "key").await, "value");
    server.must_stop();

    // Without the flag, both the start and a dump say where the log is.
    server.command_line = None;
    let last = wal.canonicalize().expect("there");
    server.refuses(&format!("start with --wal-dir={}", last.display()));
    let dump = |flag: &str| command::mechi(&format!("dump --values --data-dir={} {flag}", server.data_dir().display()));
    dump("").fails_with(&format!("add --wal-dir={}", last.display()));
    let text = dump(&format!("--wal-dir {}", wal.display())).ok();
    assert!(text.contains(r#"does put "key" = "value""#), "{text}");

    // The log may be moved by hand, if the flag names its new place.
    fs::rename(&wal, &moved).expect("moves");
    server.command_line = Some(with_wal);
    server.refuses("is missing in");
    assert!(!wal.exists(), "nothing is begun anew");
    server.command_line = Some(with_moved);
    server.spawn().expect("it starts");
    assert_eq!(value(&server, "key").await, "value");
}

/// Starts a member on a released directory, and checks its hash. With `keeps_url`, it advertises its old peer URL.
async fn open(data: Released, keeps_url: bool, flags: &[&str]) -> (Server, Client) {
    let mut server = data.member(flags);
    server.advertised_peer_url = keeps_url.then(|| PEER_URL.into());
    let (server, mut client) = server.connected().await;
    assert_eq!(client.hash_kv(data.revision).await.expect("answers").hash, data.hash, "{} {flags:?}", data.name);
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_released_versions_opens_with_any_flags() {
    for released in DIRECTORIES {
        for flags in [&[][..], &["--initial-cluster=a=http://127.0.0.1:1", "--initial-cluster-state=existing"]] {
            let (_server, mut client) = open(released, true, flags).await;
            assert_eq!(client.hash_kv(0).await.expect("answers").hash_revision, released.revision);
            let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("lists").into_inner().leases;
            let mut of_a_day = Vec::new();
            for lease in leases {
                let asked = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
                let told = client.lease.lease_time_to_live(asked).await.expect("answers").into_inner();
                if told.granted_ttl == 24 * 3600 {
                    of_a_day.extend(told.keys);
                }
            }
            let [key] = &of_a_day[..] else { panic!("{}: {of_a_day:?}", released.name) };
            assert_eq!(client.get(key.clone()).await.expect("reads").kvs.len(), 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_authors_and_times_opens_whole() {
    let (_server, client) = open(STAMPS, true, &[]).await;
    let mut audit = AuditClient::new(client.channel.clone());
    let changes = audit.history(HistoryRequest { key: "k".into() }).await.expect("answers").into_inner().changes;
    let found: Vec<_> =
        changes.iter().map(|change| (change.revision, change.version, change.author.as_str())).collect();
    assert_eq!(found, [(2, 1, ""), (3, 2, "alice"), (4, 0, "root"), (9, 1, "")]);
    assert!(changes.iter().all(|change| change.wall_ms > 1_766_000_000_000), "{changes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_changed_members_opens_whole() {
    let (server, mut client) = open(MEMBERS, true, &[]).await;
    let (_, listed) = members(&server).await;
    let found: Vec<_> =
        listed.iter().map(|member| (member.id, member.peer_ur_ls[0].as_str(), member.is_learner)).collect();
    let learner = (0x456b_defe_eb97_a6ae, "http://127.0.0.1:23803", true);
    assert_eq!(found, [learner, (0xc840_9cb9_40bf_de5a, PEER_URL, false)]);
    client.put("c", "4").await.expect("the learner does not count");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_users_opens_whole() {
    let (_server, client) = open(USERS, true, &[]).await;
    let mut auth = client.auth;
    let users = auth.user_list(pb::AuthUserListRequest {}).await.expect("lists").into_inner().users;
    assert_eq!(users, ["ann", "root"]);
    let role = pb::AuthRoleGetRequest { role: "reader".into() };
    assert_eq!(auth.role_get(role).await.expect("answers").into_inner().perm.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_feature_levels_4_to_6_and_of_database_format_3_opens_whole() {
    for data in [JOINS, DOWNGRADED, RECOVERED, GENERATIONS] {
        open(data, false, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_quota_rules_opens_whole() {
    let (server, _) = open(QUOTAS, false, &[]).await;
    assert!(server.mechictl("quota list").ok().contains("/jobs/  (only reports)"));
    server.mechictl("put /r/a/3 v").fails_with("has 2 of 2 keys");
}

#[test]
fn data_of_the_second_release_opens_whole() {
    let said = SECOND
        .member(&[])
        .started()
        .mechictl(&format!("--user=root:root endpoint hashkv --rev={}", SECOND.revision))
        .ok();
    assert!(said.contains(&SECOND.hash.to_string()), "{said}");
}
