//! File descriptors, signals and the service manager's socket at a process's limits.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_proto::etcdserverpb as pb;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The time limit of expected events on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// A command that starts a program with these limits of open files.
fn open_files(soft: u32, hard: u32) -> Vec<String> {
    vec!["prlimit".to_owned(), format!("--nofile={soft}:{hard}")]
}

/// Opens connections that begin with HTTP/2 and are idle then. Those that say nothing would be closed for newer ones.
fn idle(endpoint: &str, count: usize) -> Vec<TcpStream> {
    let open = || {
        let mut stream = TcpStream::connect(endpoint).expect("the system accepts it");
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("the system takes it");
        stream
    };
    (0..count).map(|_| open()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_soft_limit_of_files_is_raised() {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    server.wrapper = open_files(128, 2_048);
    server.spawn().expect("mechi starts");
    let idle = idle(&server.endpoint(), 300);
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    client.put("a", "b").await.expect("puts");
    assert!(alarms(&mut client).await.is_empty());
    let (_, metrics) = http_get(&server.endpoint(), "/metrics").expect("metrics");
    assert!(metrics.contains("\nprocess_max_fds 2048\n"), "the limit is raised");
    drop(idle);
}

async fn alarms(client: &mut Client) -> Vec<pb::AlarmMember> {
    let get = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get as i32, ..Default::default() };
    client.maintenance.alarm(get).await.expect("lists").into_inner().alarms
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_beyond_the_file_limit_wait_while_the_member_serves() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &["--snapshot-log-bytes=1MiB"])).expect("described");
    cluster.members[0].wrapper = open_files(256, 256);
    (0..3).for_each(|n| cluster.spawn_only(n).expect("it starts"));
    cluster.members.iter_mut().for_each(|member| member.wait_ready().expect("it serves"));
    let endpoint = cluster.members[0].endpoint();
    let mut client = Client::connect(&endpoint).await.expect("answers");
    let idle = idle(&endpoint, 300);
    let waits = "further ones wait";
    wait_until(|| cluster.members[0].log().contains(waits), &cluster);

    // A client that was connected before is served, and the member can open files for snapshots.
    for number in 0..40 {
        client.put(format!("key {number}"), vec![7; 100 << 10]).await.expect("puts");
    }
    wait_until(|| cluster.members[0].log().contains("saved snapshot"), &cluster);
    // With one of three members stopped, a write needs the member at its limit; the stopped one can connect to it
    // again.
    cluster.kill(1).expect("runs");
    client.put("two of three", "x").await.expect("puts");
    cluster.spawn(1).expect("it serves again");
    cluster.kill(2).expect("runs");
    client.put("the other two", "x").await.expect("puts");
    assert!(alarms(&mut client).await.is_empty());
    assert_eq!(cluster.members[0].log().matches(waits).count(), 1, "it is logged once in a while");

    drop(idle);
    let mut late = Client::connect(&endpoint).await.expect("there is a place again");
    assert_eq!(late.get("the other two").await.expect("reads").count, 1);
}

fn wait_until(is_so: impl Fn() -> bool, cluster: &Cluster) {
    let deadline = Instant::now() + SOON;
    while !is_so() {
        assert!(Instant::now() < deadline, "{}", cluster.members[0].log());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_second_signal_ends_the_process_at_once() {
    let server = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    // Both signals are delivered when the process continues.
    server.freeze().expect("stands still");
    for signal in [15, 2, 18] {
        server.signal(signal).expect("is there");
    }
    let status = server.wait_exit(SOON).expect("it ends");
    assert_eq!(status.code(), Some(1), "{}", server.log());
    assert!(server.log().contains("received a second signal"));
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
    let home = tempfile::tempdir().expect("a folder");
    let (socket, path) = manager(home.path());
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    server.env.push(("NOTIFY_SOCKET".to_owned(), path));
    server.spawn_only().expect("mechi starts");
    assert_eq!(heard(&socket), "READY=1\n");
    assert_eq!(http_get(&server.endpoint(), "/health").expect("clients are served").0, 200);
    assert!(server.stop().expect("stops").success());
    assert_eq!(heard(&socket), "STOPPING=1\n");
}

#[test]
fn members_of_a_local_cluster_ignore_the_service_manager() {
    let home = tempfile::tempdir().expect("a folder");
    let (socket, path) = manager(home.path());
    let out = home.path().join("out");
    let file = std::fs::File::create(&out).expect("a file");
    let mut local = Command::new(oracle::mechi())
        .args(["local", "--members=1", "--base-port=0", "--dir"])
        .arg(home.path().join("cluster"))
        .env("NOTIFY_SOCKET", path)
        .stdin(Stdio::null())
        .stdout(file.try_clone().expect("a handle"))
        .stderr(file)
        .spawn()
        .expect("mechi starts");
    let deadline = Instant::now() + SOON;
    let said = || std::fs::read_to_string(&out).expect("readable");
    while !said().contains("Ctrl-C stops") {
        assert!(Instant::now() < deadline && local.try_wait().expect("waits").is_none(), "{}", said());
        std::thread::sleep(Duration::from_millis(20));
    }
    mechi_harness::process::send_signal(local.id(), 2).expect("runs");
    assert!(local.wait().expect("ends").success(), "{}", said());
    socket.set_nonblocking(true).expect("an option");
    assert!(socket.recv(&mut [0; 1]).is_err(), "nothing was sent");
}
