//! File descriptors, signals and the service manager's socket at a process's limits.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::process::{Kind, Server, http_get, start_all};
use mechi_harness::wait::{SOON, until};
use mechi_harness::{command, oracle};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

/// A command that starts a program with these limits of open files.
pub(crate) fn open_files(soft: u32, hard: u32) -> Vec<String> {
    vec!["prlimit".to_owned(), format!("--nofile={soft}:{hard}")]
}

/// Opens connections that begin with HTTP/2 and are idle then. Those that say nothing would be closed for newer ones.
pub(crate) fn idle(endpoint: &str, count: usize) -> Vec<TcpStream> {
    let open = || {
        let mut stream = TcpStream::connect(endpoint).expect("the system accepts it");
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("the system takes it");
        stream
    };
    (0..count).map(|_| open()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_soft_limit_of_files_is_raised() {
    let mut server = Server::mechi(&[]);
    server.wrapper = open_files(128, 2_048);
    server.spawn().expect("mechi starts");
    let idle = idle(&server.endpoint(), 300);
    let mut client = server.client().await;
    client.put("a", "b").await.expect("puts");
    assert!(client.alarms().await.expect("lists").is_empty());
    assert_eq!(server.metric("process_max_fds"), 2_048.0);
    drop(idle);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_beyond_the_file_limit_wait_while_the_member_serves() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &["--snapshot-log-bytes=1MiB"])).expect("described");
    cluster.members[0].wrapper = open_files(256, 256);
    start_all(&cluster.members).expect("they serve");
    let endpoint = cluster.members[0].endpoint();
    let mut client = Client::connect(&endpoint).await.expect("answers");
    let idle = idle(&endpoint, 300);
    let waits = "further ones wait";
    cluster.members[0].log_with(waits);

    // A client that was connected before is served, and the member can open files for snapshots.
    for number in 0..40 {
        client.put(format!("key {number}"), vec![7; 100 << 10]).await.expect("puts");
    }
    cluster.members[0].log_with("saved snapshot");
    // With one of three members stopped, a write needs the member at its limit; the stopped one can connect to it
    // again.
    cluster.members[1].must_kill();
    until("a put", async || client.put("two of three", "x").await).await;
    cluster.spawn(1).expect("it serves again");
    cluster.members[2].must_kill();
    until("a put", async || client.put("the other two", "x").await).await;
    assert!(client.alarms().await.expect("lists").is_empty());
    assert_eq!(cluster.members[0].log().matches(waits).count(), 1, "it is logged once in a while");

    drop(idle);
    let mut late = Client::connect(&endpoint).await.expect("there is a place again");
    assert_eq!(late.get("the other two").await.expect("reads").count, 1);
}

#[test]
fn a_second_signal_ends_the_process_at_once() {
    let server = Server::mechi(&[]).started();
    // Both signals are delivered when the process continues.
    server.freeze().expect("stands still");
    for signal in [15, 2, 18] {
        server.signal(signal).expect("is there");
    }
    assert_eq!(server.ends_with("received a second signal").code(), Some(1));
}

/// The service manager's notification socket.
fn manager(home: &Path) -> (UnixDatagram, String) {
    let path = home.join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(SOON)).expect("a timeout");
    (socket, path.display().to_string())
}

fn heard(socket: &UnixDatagram) -> String {
    let mut message = [0; 256];
    let bytes = socket.recv(&mut message).expect("a message");
    String::from_utf8_lossy(&message[..bytes]).into_owned()
}

#[test]
fn the_service_manager_is_notified_of_start_and_stop() {
    let mut server = Server::mechi(&[]);
    let (socket, path) = manager(&server.home);
    server.env.push(("NOTIFY_SOCKET".to_owned(), path));
    server.spawn_only().expect("mechi starts");
    assert_eq!(heard(&socket), "READY=1\n");
    assert_eq!(http_get(&server.endpoint(), "/health").expect("clients are served").0, 200);
    server.must_stop();
    assert_eq!(heard(&socket), "STOPPING=1\n");
}

#[test]
fn members_of_a_local_cluster_ignore_the_service_manager() {
    let home = tempfile::tempdir().expect("a folder");
    let (socket, path) = manager(home.path());
    let dir = format!("--dir={}", home.path().join("cluster").display());
    let local = crate::local::start(&["--members=1", "--base-port=0", &dir], &[("NOTIFY_SOCKET", &path)]);
    local.log_with("Ctrl-C stops");
    crate::local::interrupt(&local);
    socket.set_nonblocking(true).expect("an option");
    assert!(socket.recv(&mut [0; 1]).is_err(), "nothing was sent");
}

#[test]
fn a_service_manager_is_told_not_to_restart_a_removed_member_or_one_with_wrong_flags() {
    let server = Server::mechi(&[]).started();
    server.must_stop();
    std::fs::write(server.data_dir().join("member/removed"), "").expect("written");
    let (_socket, path) = manager(&server.home);
    let code = |env: &[(&str, &str)]| {
        server.spawn_with(env).expect("mechi starts");
        server.wait_exit(SOON).expect("it ends").code()
    };

    let service = ("NOTIFY_SOCKET", &*path);
    assert_eq!((code(&[]), code(&[service])), (Some(1), Some(78)));
    assert_eq!(code(&[service, ("ETCD_MAX_TXN_OPS", "many")]), Some(78));
    assert_eq!(code(&[service, ("ETCD_CONFIG_FILE", "/on/a/late/mount")]), Some(1));
    assert!(include_str!("../../../deploy/debian/mechi.service").contains("\nRestartPreventExitStatus=2 78\n"));
}

#[test]
fn a_refused_start_is_worth_a_restart_only_if_a_file_cannot_be_used() {
    let server = Server::mechi(&[]);
    let (_socket, path) = manager(&server.home);
    let assert_refused = |env: &[(&str, &str)], code: i32, reason: &str| {
        server.spawn_with(&[env, &[("NOTIFY_SOCKET", &*path)]].concat()).expect("mechi starts");
        assert_eq!(server.wait_exit(SOON).expect("it ends").code(), Some(code), "{env:?}");

        let log = server.log();
        assert!(log.contains(reason), "{env:?} is refused for another reason: {log}");
    };
    let certificate = ("ETCD_CERT_FILE", "/on/a/late/mount");
    let key = ("ETCD_KEY_FILE", "/on/a/late/mount");

    // These errors mention a file, but no file can mend them.
    assert_refused(&[("ETCD_AUTO_COMPACTION_MODE", "by-file")], 78, "unknown auto-compaction-mode");
    assert_refused(&[certificate], 78, "--cert-file needs --key-file");
    assert_refused(&[("ETCD_LISTEN_METRICS_URLS", "https://127.0.0.1:0")], 78, "(--cert-file, --key-file) must be");

    assert_refused(&[certificate, key], 1, "--cert-file=/on/a/late/mount: No such file");
    assert_refused(&[("ETCD_CONFIG_FILE", "/")], 1, "read /: is a directory");
}

#[test]
fn only_the_journal_gets_a_priority_before_each_line() {
    let home = tempfile::tempdir().expect("a folder");
    let logged = |stream: &str| {
        let script = format!(r#": >"$1"; JOURNAL_STREAM={stream} "$0" --log-level=loud 2>>"$1"; cat "$1""#);
        let (mechi, log) = (oracle::mechi(), home.path().join("log"));
        command::output(Command::new("sh").args(["-c", &script]).arg(mechi).arg(log)).ok()
    };
    assert!(logged(r#"$(stat -c %d:%i "$1")"#).contains(r#"<3>{"level":"error""#));
    assert!(logged("1:1").starts_with(r#"{"level":"#));
}

#[test]
fn a_process_that_was_executed_as_exe_takes_its_name_back() {
    let mut server = Server::mechi(&[]);
    let link = server.home.join("exe");
    std::os::unix::fs::symlink(oracle::mechi(), &link).expect("a link");
    server.program = Some(link);
    server.wrapper = ["bash", "-c", r#"exec -a mechi "$0" "$@""#].map(str::to_owned).into();

    let server = server.started();
    let name = std::fs::read_to_string(format!("/proc/{}/comm", server.pid().expect("it runs")));
    assert_eq!(name.expect("readable"), "mechi\n");
}
