//! The doctor judges the cluster's service: its clients and its last hour. Planned changes raise no alarm.

use super::site::{Shell, Site, commands, is};
use crate::process_limits::{idle, open_files};
use mechi_harness::cluster::Cluster;
use mechi_harness::process::{Kind, Server, initial_cluster};
use mechi_harness::{oracle, wait};
use serde_json::Value;
use std::net::TcpListener;
use tokio::net::TcpStream;

/// Runs `client` until the first finding has this cause and these words.
fn first_finding(shell: &Shell, cause: &str, words: &str, client: impl Fn()) -> Value {
    let findings = shell.wait_for(&format!("the first finding is {cause}"), |findings| {
        client();
        findings.first().is_some_and(|first| is(first, cause, words))
    });
    findings[0].clone()
}

/// Waits for a notice as the only finding. Meanwhile there is no alarm, except for the slowness of a busy machine.
fn notice(shell: &Shell, cause: &str, words: &str) {
    shell.wait_for(&format!("a notice says {words}"), |findings| {
        assert_no_alarm(findings);
        matches!(findings, [only] if is(only, cause, words))
    });
}

fn assert_no_alarm(findings: &[Value]) {
    for finding in findings {
        let is_slowness = ["slow-disk", "slow-requests", "stalled"].iter().any(|cause| finding["cause"] == *cause);
        assert!(finding["severity"] == "notice" || is_slowness, "{finding}");
    }
}

/// A shell whose doctor gives a busy machine time.
fn patient(endpoints: &str) -> Shell {
    let mut shell = Shell::at(endpoints);
    shell.0.insert("ETCDCTL_COMMAND_TIMEOUT", "30s".into());
    shell
}

fn three(kind: Kind) -> (Cluster, Shell) {
    let program = (kind == Kind::Etcd).then(|| oracle::newest(Kind::Etcd));
    let cluster = Cluster::direct(kind, program.as_deref(), 3, &[]).expect("the members start");
    let shell = patient(&Vec::from_iter(cluster.members.iter().map(Server::client_url)).join(","));
    shell.wait_until_healthy();
    (cluster, shell)
}

#[test]
fn a_certificate_is_the_author_is_named_before_it_is_locked_out_and_is_a_finding_afterwards() {
    let site = Site::start(false);
    site.certs(10, "add-client apiserver");
    let mut apiserver = site.shell.clone();
    for variable in ["ETCDCTL_CERT", "ETCDCTL_KEY"] {
        apiserver.0.insert(variable, site.shell.0[variable].replace("/clients/root/", "/clients/apiserver/"));
    }

    apiserver.must("mechictl put /registry/pods/a 1");
    assert!(site.shell.must("mechictl history /registry/pods/a").contains("apiserver"));
    let status = site.shell.run("mechictl security status --command-timeout=60s").out;
    assert!(status.contains("Fix: this locks out apiserver@127.0.0.1 (needs a user"), "{status}");

    site.shell.must("mechictl user add root --no-password && mechictl auth enable");
    let put = || drop(apiserver.run("mechictl put /registry/pods/a 2"));
    let finding = first_finding(&site.shell, "denied-client", "apiserver@127.0.0.1 is denied", put);
    let seen_by_itself = first_finding(&apiserver, "denied-client", "a client is denied", put).to_string();
    assert!(!seen_by_itself.contains("/registry/") && !seen_by_itself.contains("127.0.0.1"), "{seen_by_itself}");

    site.follow(commands(&finding)[0]);
    site.shell.must("mechictl user grant-role apiserver root");
    apiserver.must("mechictl put /registry/pods/a 3");

    // A certificate of another CA, as after a rotation that the client has missed.
    apiserver.0.insert("ETCDCTL_CERT", site.path("certs/members/m1/peer.crt").display().to_string());
    apiserver.0.insert("ETCDCTL_KEY", site.path("certs/members/m1/peer.key").display().to_string());
    let get = || drop(apiserver.run("mechictl get k --command-timeout=1s"));
    first_finding(&site.shell, "refused-client", "127.0.0.1 is refused", get);
}

#[test]
fn only_root_on_a_client_url_gets_names_in_the_report() {
    let metrics_port = mechi_harness::port::Port::keep();
    let metrics_url = format!("http://127.0.0.1:{metrics_port}");
    let server = Server::mechi(&["--bcrypt-cost=4", &format!("--listen-metrics-urls={metrics_url}")]).started();
    let shell = patient(&server.endpoint());
    let has_names = |url: &str| {
        let report = shell.must(&format!("curl -sf {url}/mechi/report"));
        assert_eq!(report.contains("/folder/"), report.contains(r#""has_names":true"#), "{report}");
        report.contains("/folder/")
    };

    shell.run("mechictl get /folder/key --rev=99").fails_with("future revision");
    assert!(has_names(&server.client_url()) && !has_names(&metrics_url));
    shell.must("mechictl user add root:secret && mechictl auth enable");
    assert!(!has_names(&server.client_url()));

    let mut root = shell.clone();
    root.0.insert("ETCDCTL_USER", "root:secret".into());
    first_finding(&root, "missing-revision", "/folder/", || drop(root.run("mechictl get /folder/key --rev=99")));
}

#[test]
fn a_sole_member_remembers_that_it_was_killed() {
    let server = Server::mechi(&[]).started();
    let shell = patient(&server.endpoint());
    let kill_and_start = || {
        server.must_kill();
        server.spawn_only().expect("it starts");
        wait::blocking("it serves", || shell.run("mechictl endpoint health").is_done);
    };

    kill_and_start();
    shell.wait_until_healthy();
    let said = shell.must("mechictl doctor");
    assert!(said.contains("Checked: ") && said.contains("after a kill or a failure"), "{said}");

    kill_and_start();
    first_finding(&shell, "restarts", "2 times after it was killed", || ());
}

#[test]
fn a_restart_and_a_replacement_are_notices_and_two_voters_are_a_warning() {
    let (mut cluster, shell) = three(Kind::Mechi);
    let wait_without_alarm = || {
        shell.wait_for("all is well", |findings| {
            assert_no_alarm(findings);
            findings.is_empty()
        })
    };

    for (n, member) in cluster.members.iter().enumerate() {
        member.must_stop();
        notice(&shell, "member-down", &format!("m{} was stopped", n + 1));
        member.spawn_only().expect("it starts");
        wait_without_alarm();
    }

    cluster.members[2].must_stop();
    shell.must("mechictl member replace m3");
    let mut others = shell.clone();
    others.0.insert("ETCDCTL_ENDPOINTS", cluster.members[0].client_url());
    notice(&others, "member-unstarted", "was added");
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("it had data");
    cluster.members[2].flags.push("--initial-cluster-state=existing".into());
    cluster.spawn(2).expect("the new member serves");
    wait_without_alarm();

    others.must("mechictl member remove m3");
    first_finding(&others, "two-voters", "Add a third", || ());
}

#[test]
fn a_member_that_waits_for_its_peers_says_so_on_its_client_url() {
    let (cluster, _) = three(Kind::Mechi);
    cluster.stop_all().expect("they stop");
    cluster.spawn_only(0).expect("it starts");

    let shell = patient(&cluster.members[0].endpoint());
    wait::blocking("it reports", || {
        let report: Value = serde_json::from_str(&shell.run("mechictl doctor -w json").out).expect("it is JSON");
        let is_waiting = report["members"].as_array().expect("members").iter().any(|it| it["state"] == "no-leader");
        is_waiting && report["findings"][0]["cause"] == "no-quorum"
    });
}

#[test]
fn a_member_without_free_connections_is_not_taken_for_dead() {
    let (mut cluster, shell) = three(Kind::Mechi);
    cluster.members[0].must_stop();
    cluster.members[0].wrapper = open_files(256, 256);
    cluster.spawn(0).expect("it serves");

    let leaked = idle(&cluster.members[0].endpoint(), 300);
    first_finding(&Shell::at(&cluster.members[1].client_url()), "stalled", "used up its connections", || ());
    drop(leaked);
    shell.wait_until_healthy();
}

#[test]
fn a_member_that_was_only_added_takes_no_spare_voter() {
    let (_cluster, shell) = three(Kind::Mechi);
    let port = mechi_harness::port::Port::keep();
    shell.must(&format!("mechictl member add m4 --peer-urls=http://127.0.0.1:{port}"));
    wait::blocking("it counts three voters", || {
        let said = shell.run("mechictl doctor").out;
        said.contains("member-unstarted") && said.contains("there are 3, and the cluster can lose 1")
    });
}

#[test]
fn a_client_url_as_peer_url_is_named() {
    let (cluster, old) = three(Kind::Mechi);
    let mut new = Server::mechi(&["--initial-cluster-state=existing"]);
    new.name = "m4".into();
    let shell = patient(&format!("{},{}", cluster.members[0].client_url(), new.client_url()));
    let start = |new: &mut Server| {
        new.initial_cluster = Some(initial_cluster(cluster.members.iter().chain([&*new])));
        new.spawn_only().expect("it starts");
    };

    new.advertised_peer_url = Some(new.client_url());
    old.must(&format!("mechictl member add m4 --peer-urls={}", new.peer_url()));
    start(&mut new);
    first_finding(&shell, "member-cut-off", "m4 is cut off, because its peer URL", || ());

    new.must_stop();
    new.advertised_peer_url = None;
    start(&mut new);
    shell.wait_until_healthy();
}

#[test]
fn a_history_that_nothing_compacts_is_a_finding_long_before_the_quota() {
    let server = Server::mechi(&["--unsafe-no-fsync"]).started();
    let shell = patient(&server.endpoint());
    shell.must("for n in $(seq 110); do head -c 1000000 /dev/zero | mechictl put key; done");

    let finding = first_finding(&shell, "compaction", "never compacted", || ());
    shell.must(commands(&finding)[0]["command"].as_str().expect("it has a command"));
    shell.wait_until_healthy();
}

/// Passes each connection to the next of these addresses, until the runtime is dropped.
fn balance(runtime: &tokio::runtime::Runtime, addresses: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let own = listener.local_addr().expect("it is bound").to_string();
    listener.set_nonblocking(true).expect("it is a socket");

    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).expect("a runtime runs");
        for address in addresses.into_iter().cycle() {
            let (mut client, _) = listener.accept().await.expect("a client connects");
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(address).await?).await
            });
        }
    });
    own
}

#[test]
fn behind_a_load_balancer_no_member_is_blamed() {
    let runtime = tokio::runtime::Runtime::new().expect("threads start");
    for kind in [Kind::Mechi, Kind::Etcd] {
        let (cluster, _) = three(kind);
        let addresses = cluster.members.iter().map(|member| member.client_url().replace("http://", ""));
        let shell = patient(&balance(&runtime, addresses.collect()));

        for _ in 0..4 {
            assert_no_alarm(&shell.findings(""));
        }
        assert!(shell.run("mechictl doctor").out.contains("a load balancer or proxy at"));
    }
}
