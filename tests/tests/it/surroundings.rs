//! Three members under load while the log output, the disk or the process of one of them fails: no acknowledged write
//! is lost, the other two serve, and SIGTERM ends every process.

use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::command;
use mechi_harness::counter::Counter;
use mechi_harness::process::{Kind, Server, http_get, start_all};
use mechi_harness::small_disk::{DISK_MIB, SmallDisk};
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The affected member.
const SICK: usize = 2;

/// Writes that each other member must acknowledge during each fault.
const WRITES_UNDER_FAULT: u64 = 100;

/// SIGTERM must end a process within this time, since containers are killed after ten seconds.
const GRACE: Duration = Duration::from_secs(10);

/// A writer through each member.
struct Load(Vec<Counter>);

impl Load {
    /// Waits until the other members have acknowledged many more writes.
    async fn goes_on(&self) {
        futures_util::future::join_all(self.0[..SICK].iter().map(|counter| counter.goes_on(WRITES_UNDER_FAULT))).await;
    }
}

/// Stops the affected member with SIGTERM, within the grace period of a container.
fn terminate(cluster: &Cluster, fault: &str) {
    let sick = &cluster.members[SICK];
    sick.signal(15).expect(fault);
    let ended = sick.wait_exit(GRACE).expect(fault);
    // A stop that is cut off, or cannot write its last records, ends with 1.
    assert!(matches!(ended.code(), Some(0 | 1)), "{fault}: {ended}");
}

/// Standard error is a pipe that is never read.
async fn unread_log(cluster: &mut Cluster, load: &Load, enter: &[String]) {
    let fifo = cluster.members[SICK].home.join("log.pipe");
    command::run("mkfifo", [&fifo]).ok();
    // Opened for both directions, so that neither side waits for the other.
    let reader = OpenOptions::new().read(true).write(true).open(&fifo).expect("opens");
    let script = format!("exec \"$0\" \"$@\" 2>'{}'", fifo.display());
    cluster.members[SICK].wrapper = [enter, &["sh".into(), "-c".into(), script]].concat();
    cluster.spawn(SICK).expect("it serves although its log is not read");
    // Each of these requests logs a warning; together they fill the pipe.
    let endpoint = cluster.members[SICK].endpoint();
    for n in 0..900 {
        let (code, _) = http_get(&endpoint, &format!("/livez?exclude=x{n}")).expect("it answers");
        assert_eq!(code, 200);
    }
    load.goes_on().await;
    terminate(cluster, "a log that is not read");
    drop(reader);
    cluster.members[SICK].wrapper = enter.to_vec();
    cluster.spawn(SICK).expect("it serves again");
}

/// Opens more connections than the member may have file descriptors.
async fn few_descriptors(cluster: &mut Cluster, load: &Load, enter: &[String]) {
    let pid = cluster.members[SICK].pid().expect("it runs");
    let open = fs::read_dir(format!("/proc/{pid}/fd")).expect("its descriptors").count();
    terminate(cluster, "few descriptors");
    let script = format!("ulimit -n {}; exec \"$0\" \"$@\"", open + 64);
    cluster.members[SICK].wrapper = [enter, &["sh".into(), "-c".into(), script]].concat();
    cluster.spawn(SICK).expect("it serves with few descriptors");
    let endpoint = cluster.members[SICK].endpoint();
    let idle: Vec<TcpStream> = (0..200).filter_map(|_| TcpStream::connect(&endpoint).ok()).collect();
    load.goes_on().await;
    let mut client = cluster.members[0].client().await;
    let listed = client.alarms().await.expect("lists");
    assert!(listed.is_empty(), "a lack of descriptors is no lack of space: {listed:?}");
    terminate(cluster, "few descriptors");
    drop(idle);
    cluster.members[SICK].wrapper = enter.to_vec();
    cluster.spawn(SICK).expect("it serves again");
}

/// Another program fills the disk of the leader.
async fn full_disk(cluster: &Cluster, load: &Load, disk: &SmallDisk) {
    cluster.make_leader(SICK).await.expect("it leads");
    let filler = disk.path().join("filler");
    fill(&filler);
    load.goes_on().await;
    terminate(cluster, "a full disk");
    fs::remove_file(&filler).expect("goes");
    cluster.spawn(SICK).expect("it serves again");
}

fn fill(path: &Path) {
    let mut file = File::create(path).expect("a file");
    let piece = vec![1_u8; 1 << 16];
    // Until the disk is full.
    while file.write_all(&piece).is_ok() {}
}

/// The disk is read-only when the member starts.
async fn read_only_disk(cluster: &Cluster, load: &Load, disk: &SmallDisk) {
    terminate(cluster, "a read-only disk");
    let mount = cluster.members[SICK].home.join("disk");
    let remount = |how: &str| {
        let [program, args @ ..] = &disk.enter()[..] else { panic!("a command") };
        let remount = format!("remount,{how}");
        // Without root, the present options name a uid that the namespace does not have.
        let command = ["mount", "--options-mode", "ignore", "-o", &remount];
        command::output(Command::new(program).args(args).args(command).arg(&mount)).ok();
    };
    remount("ro");
    assert!(cluster.members[SICK].refuses("Read-only file system").contains("data"));
    load.goes_on().await;
    remount("rw");
    cluster.spawn(SICK).expect("it serves again");
}

/// The process is paused with SIGSTOP.
async fn stopped_process(cluster: &Cluster, load: &Load) {
    cluster.freeze(SICK).expect("it runs");
    load.goes_on().await;
    cluster.thaw(SICK).expect("it runs");
    terminate(cluster, "a stopped process");
    cluster.spawn(SICK).expect("it serves again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_logs_files_or_disk_space_loses_nothing_and_stops_in_time() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("ports");
    let disk = cluster.members[SICK].on_small_disk(DISK_MIB);
    start_all(&cluster.members).expect("they serve");
    let load = Load(cluster.members.chunks(1).map(|one| Counter::start(&one[0].name, one)).collect());

    let enter = disk.enter();
    terminate(&cluster, "a healthy member");
    unread_log(&mut cluster, &load, &enter).await;
    few_descriptors(&mut cluster, &load, &enter).await;
    full_disk(&cluster, &load, &disk).await;
    read_only_disk(&cluster, &load, &disk).await;
    stopped_process(&cluster, &load).await;

    for counter in load.0 {
        counter.finish(&cluster.members).await;
    }
    cluster.wait_until_equal().await.expect("the members agree");
    cluster.members.iter().for_each(Server::must_stop);
}
