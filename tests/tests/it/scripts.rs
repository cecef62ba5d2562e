//! What start scripts, templates and tools for etcd rely on: log lines, lists, spellings of addresses, and probes.

use mechi_harness::command::{self, Ran};
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::{Server, http_get};
use mechi_harness::wait::SOON;
use mechi_tests::careless::site::{EXISTING, Site};
use std::io::Write;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

const REMOVED: &str = "the member has been permanently removed from the cluster";

#[test]
fn a_member_logs_etcds_lines_when_it_is_back_and_at_each_start_after_its_removal() {
    let mut site = Site::founded(3, 3, false).expect("the cluster starts");
    site.stop(2).expect("it stops");
    site.start(2).expect("it starts");
    site.machines[2].server.log_with("established TCP streaming connection with remote peer");
    site.stop(2).expect("it stops");
    let id = format!("{:x}", site.members(0).expect("it serves")[2].1);
    site.mechictl(0, &["member", "remove", &id]).ok();
    for _ in 0..2 {
        site.start(2).expect("it starts");
        let log = site.must_end(2).expect("it ends");
        // A script deletes the data directory after a fatal line.
        assert!(log.contains(REMOVED) && !log.contains(r#""level":"fatal""#), "{log}");
    }
}

#[test]
fn a_member_whose_peers_are_of_another_cluster_logs_etcds_mismatch() {
    let mut site = Site::founded(2, 2, false).expect("the cluster starts");
    (0..2).for_each(|n| site.kill(n).expect("it ends"));
    site.wipe(1).expect("ours");
    site.found(&[1]).expect("another cluster starts");
    site.start(0).expect("it starts");
    site.machines[0].server.log_with(r#""error":"cluster ID mismatch""#);
}

#[test]
fn compactions_and_refused_connections_are_logged_in_etcds_words_and_no_field_shadows_a_key() {
    let site = Site::founded(1, 1, true).expect("the member starts");
    let server = &site.machines[0].server;
    for words in [&["put", "a", "1"][..], &["put", "a", "2"], &["compaction", "3"]] {
        site.mechictl(0, words).ok();
    }
    server.log_with(r#""msg":"finished scheduled compaction","compact-revision":3"#);
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", server.peer_port.number())).expect("it listens");
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("sends");
    server.log_with("rejected connection on peer endpoint");
    for line in server.log_with("all members support this feature level").lines() {
        assert!(
            ["level", "ts", "caller", "msg"].iter().all(|key| line.matches(&format!("\"{key}\":")).count() == 1),
            "{line}"
        );
    }
}

#[test]
fn an_initial_cluster_may_end_in_a_comma_and_spell_an_address_differently() {
    let mut site = Site::new(3, false, &oracle::mechi()).expect("machines");
    let cluster = site.initial_cluster(&[0, 1]).replace("http://127.0.0.1", "HTTP://localhost") + ",";
    for n in [0, 1] {
        site.machines[n].cluster.clone_from(&cluster);
        site.start(n).expect("it starts");
    }
    (0..2).for_each(|n| site.must_serve(n).expect("it serves"));
    let url = site.peer_url(2).replace("127.0.0.1", "localhost");
    site.mechictl(0, &["member", "add", "m2", &format!("--peer-urls={url}")]).ok();
    (site.machines[2].cluster, site.machines[2].flags) = (site.initial_cluster(&[0, 1, 2]), vec![EXISTING.into()]);
    site.start(2).expect("it starts");
    site.must_serve(2).expect("it joins");
    let list = site.mechictl(0, &["member", "list"]).said;
    assert!(list.contains(&site.peer_url(0).replace("127.0.0.1", "localhost")), "{list}");
}

#[test]
fn mechictl_takes_the_endpoints_that_etcdctl_takes() {
    let server = Server::mechi(&[]).started();
    let etcdctl = oracle::etcd_3_7("etcdctl");
    for form in ["@,", ",@", "@, @", "HTTP://@", "http://@/v3", ":PORT"] {
        let endpoints = form.replace('@', &server.endpoint()).replace("PORT", &server.client_port.to_string());
        for program in [&etcdctl, &oracle::mechictl()] {
            command::run(program, [&format!("--endpoints={endpoints}"), "put", "a", "1"]).ok();
        }
    }
}

#[test]
fn a_service_manager_at_an_abstract_socket_is_notified() {
    let server = Server::mechi(&[]);
    let name = server.home.display().to_string();
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).expect("a name")).expect("a socket");
    socket.set_read_timeout(Some(SOON)).expect("a timeout");
    server.spawn_with(&[("NOTIFY_SOCKET", &format!("@{name}"))]).expect("it starts");
    let mut message = [0; 64];
    let bytes = socket.recv(&mut message).expect("a message");
    assert_eq!(&message[..bytes], b"READY=1\n");
}

#[test]
fn a_member_that_waits_for_its_founders_tells_probes_that_it_is_starting() {
    let (mut site, metrics) = (Site::new(3, false, &oracle::mechi()).expect("machines"), Port::keep());
    site.machines[0].cluster = site.initial_cluster(&[0, 1, 2]);
    site.machines[0].flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"));
    site.start(0).expect("it starts");
    site.machines[0].server.log_with("serving metrics");
    let (code, body) = http_get(&format!("127.0.0.1:{metrics}"), "/readyz").expect("it responds");
    assert!(code == 503 && body.contains("the member is starting"), "{code} {body}");
    assert_eq!(http_get(&format!("127.0.0.1:{metrics}"), "/livez").expect("it responds").0, 200);
}

#[test]
fn help_is_a_command_and_the_flags_for_etcds_gateway_cause_no_warning() {
    for (word, flag) in [("help", "--help"), ("help recover", "recover --help")] {
        assert_eq!(command::mechi(word).ok(), command::mechi(flag).said);
    }
    let Ran { is_done, said, .. } = command::mechi("config --client-cert-file=a --client-key-file=b");
    assert!(is_done && !said.contains("do not act"), "{said}");
}

#[test]
fn a_dump_calls_a_learner_a_learner() {
    let site = Site::founded(2, 1, false).expect("the member starts");
    site.machines[0].server.log_with("all members support this feature level");
    site.mechictl(0, &["member", "add", "m1", "--learner", &format!("--peer-urls={}", site.peer_url(1))]).ok();
    site.stop(0).expect("it stops");
    let dump = site.mechi(&["dump", "--wal", &format!("--data-dir={}", site.data_dir(0).display())], &[]).said;
    assert!(dump.contains(&format!("{} learner", site.peer_url(1))) || dump.contains("\" learner"), "{dump}");
}

#[test]
fn etcdutl_finds_a_version_in_a_snapshot() {
    let site = Site::founded(1, 1, false).expect("the member starts");
    let backup = site.path("backup.db").display().to_string();
    site.mechictl(0, &["snapshot", "save", &backup]).ok();
    let status = command::run(oracle::etcd_3_7("etcdutl"), ["snapshot", "status", "--write-out=json", &backup]).ok();
    assert!(status.contains(r#""version":"3.6.0""#), "{status}");
}

#[test]
fn values_from_templates_are_read_by_a_member_as_by_etcd() {
    for flags in [
        &["--log-format=", "--metrics="][..],
        &["--listen-client-urls=http://127.0.0.1:1\r", "--advertise-client-urls=http://127.0.0.1:1,"],
        &[
            "--initial-advertise-peer-urls=http://[::ffff:127.0.0.1]:2",
            "--initial-cluster=default=http://127.0.0.1:2\r",
        ],
    ] {
        command::run(oracle::mechi(), [&["config"], flags].concat()).ok();
    }
    let folder = tempfile::tempdir().expect("a folder");
    for line in [&["init"][..], &["add-member", "m", "--hosts", "10.0.0.1, a.example.,"]] {
        let dir = format!("--dir={}", folder.path().join("certs").display());
        command::run(oracle::mechi(), [&["certs"], line, &[&dir]].concat()).ok();
    }
}

#[test]
fn mechi_control_takes_the_lists_booleans_and_addresses_that_etcdctl_takes() {
    let server = Server::mechi(&[]).started();
    let endpoints = format!("--endpoints=\"{0}\", http://{0}\r,", server.endpoint());
    command::run(oracle::mechi_control(), ["audit", &endpoints, "--insecure-transport=True", "--user="]).ok();
    // The last flag is refused only if those before it are valid.
    let words = ["run", "--roles", "scheduler,", "--listen-metrics=localhost:0", "--cert=a"];
    command::run(oracle::mechi_control(), words).fails_with("--cert needs --key");
}

#[test]
fn a_whitelisted_ipv6_address_may_stand_in_brackets() {
    let server = Server::mechi(&["--host-whitelist=[::1],127.0.0.1"]).started();
    let request = "GET /health HTTP/1.1\r\nHost: [::1]\r\nConnection: close\r\n\r\n";
    assert_eq!(mechi_harness::process::http(&server.endpoint(), request).expect("responds").0, 200);
}
