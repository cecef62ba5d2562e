//! Three members under load while the log output, the disk or the process of one of them fails: no acknowledged write
//! is lost, the other two serve, and SIGTERM ends every process.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::process::{Kind, http_get};
use mechi_harness::small_disk::{DISK_MIB, SmallDisk};
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The affected member.
const SICK: usize = 2;

/// Writes that must be acknowledged during each fault.
const WRITES_UNDER_FAULT: usize = 200;

/// How long that many writes, or a recovery, may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(90);

/// SIGTERM must end a process within this time, since containers are killed after ten seconds.
const GRACE: Duration = Duration::from_secs(10);

/// Writers through each member, and the acknowledged keys.
struct Load {
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(cluster: &Cluster) -> Self {
        let (acknowledged, stop) = (Arc::<Mutex<BTreeSet<String>>>::default(), Arc::<AtomicBool>::default());
        let writer = |(n, endpoint)| tokio::spawn(write(n, endpoint, acknowledged.clone(), stop.clone()));
        let endpoints = cluster.members.iter().map(|member| member.endpoint());
        let writers = endpoints.enumerate().map(writer).collect();
        Self { acknowledged, stop, writers }
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().expect("no writer panics").len()
    }

    /// Waits until the other members have acknowledged many more writes.
    async fn goes_on(&self, fault: &str) {
        let (before, deadline) = (self.count(), Instant::now() + PATIENCE);
        while self.count() < before + WRITES_UNDER_FAULT {
            assert!(Instant::now() < deadline, "{fault}: only {} writes were acknowledged", self.count() - before);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        println!("{fault}: {} writes acknowledged meanwhile", self.count() - before);
    }

    async fn finish(self) -> BTreeSet<String> {
        self.stop.store(true, Relaxed);
        for writer in self.writers {
            writer.await.expect("a writer ends");
        }
        self.acknowledged.lock().expect("no writer panics").clone()
    }
}

/// Puts successive keys through one member; reconnects after an error.
async fn write(n: usize, endpoint: String, acknowledged: Arc<Mutex<BTreeSet<String>>>, stop: Arc<AtomicBool>) {
    let mut client = None;
    for number in 0_u64.. {
        if stop.load(Relaxed) {
            return;
        }
        let key = format!("load/{n}/{number:06}");
        if client.is_none() {
            client = Client::connect(&endpoint).await.ok();
        }
        let Some(connected) = client.as_mut() else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        match tokio::time::timeout(Duration::from_secs(2), connected.put(key.clone(), vec![b'x'; 100])).await {
            Ok(Ok(_)) => drop(acknowledged.lock().expect("no writer panics").insert(key)),
            Ok(Err(_)) | Err(_) => client = None,
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Stops the affected member with SIGTERM, within the grace period of a container.
fn terminate(cluster: &mut Cluster, fault: &str) {
    cluster.members[SICK].signal(15).expect("it runs");
    let ended = cluster.members[SICK].wait_exit(GRACE);
    assert!(ended.is_ok(), "{fault}: SIGTERM did not end the process within {GRACE:?}");
    assert!(cluster.ended(SICK).is_some() || cluster.members[SICK].pid().is_none());
}

/// Makes a directory on a small disk for the affected member's data.
fn on_small_disk(cluster: &mut Cluster) -> SmallDisk {
    let home = cluster.members[SICK].home.clone();
    let disk = SmallDisk::mount(&home.join("disk"), DISK_MIB);
    std::os::unix::fs::symlink(home.join("disk"), home.join("data")).expect("a link");
    cluster.members[SICK].wrapper = disk.enter();
    disk
}

/// Standard error is a pipe that is never read.
async fn unread_log(cluster: &mut Cluster, load: &Load, enter: &[String]) {
    let fifo = cluster.members[SICK].home.join("log.pipe");
    assert!(Command::new("mkfifo").arg(&fifo).status().expect("mkfifo runs").success());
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
    load.goes_on("a log that is not read").await;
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
    load.goes_on("few descriptors").await;
    let mut client = Client::connect(&cluster.members[0].endpoint()).await.expect("answers");
    let get = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get as i32, ..Default::default() };
    let listed = client.maintenance.alarm(get).await.expect("lists").into_inner().alarms;
    assert!(listed.is_empty(), "a lack of descriptors is no lack of space: {listed:?}");
    terminate(cluster, "few descriptors");
    drop(idle);
    cluster.members[SICK].wrapper = enter.to_vec();
    cluster.spawn(SICK).expect("it serves again");
}

/// Another program fills the disk of the leader.
async fn full_disk(cluster: &mut Cluster, load: &Load, disk: &SmallDisk) {
    let deadline = Instant::now() + PATIENCE;
    while cluster.leader_now().await != Some(SICK) {
        assert!(Instant::now() < deadline, "it does not become the leader:\n{}", cluster.logs());
        // A member that has just started may have to catch up first.
        let _ = cluster.move_leader(SICK).await;
    }
    let filler = disk.path().join("filler");
    fill(&filler);
    load.goes_on("a full disk").await;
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
async fn read_only_disk(cluster: &mut Cluster, load: &Load, disk: &SmallDisk) {
    terminate(cluster, "a read-only disk");
    let mount = cluster.members[SICK].home.join("disk");
    let remount = |how: &str| {
        let [program, args @ ..] = &disk.enter()[..] else { panic!("a command") };
        let remount = format!("remount,{how}");
        // Without root, the present options name a uid that the namespace does not have.
        let command = ["mount", "--options-mode", "ignore", "-o", &remount];
        let status = Command::new(program).args(args).args(command).arg(&mount).status();
        assert!(status.expect("mount runs").success(), "{remount}");
    };
    remount("ro");
    cluster.spawn_only(SICK).expect("the program starts");
    let status = cluster.members[SICK].wait_exit(PATIENCE).expect("it refuses to run");
    let log = cluster.members[SICK].log();
    assert!(!status.success() && log.contains("Read-only file system") && log.contains("data"), "{log}");
    load.goes_on("a read-only disk").await;
    remount("rw");
    cluster.spawn(SICK).expect("it serves again");
}

/// The process is paused with SIGSTOP.
async fn stopped_process(cluster: &mut Cluster, load: &Load) {
    cluster.freeze(SICK).expect("it runs");
    load.goes_on("a stopped process").await;
    cluster.thaw(SICK).expect("it runs");
    terminate(cluster, "a stopped process");
    cluster.spawn(SICK).expect("it serves again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_logs_files_or_disk_space_loses_nothing_and_stops_in_time() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("ports");
    let disk = on_small_disk(&mut cluster);
    (0..3).for_each(|n| cluster.spawn_only(n).expect("starts"));
    cluster.members.iter_mut().for_each(|member| member.wait_ready().expect("serves"));
    let load = Load::start(&cluster);

    let enter = disk.enter();
    terminate(&mut cluster, "a healthy member");
    unread_log(&mut cluster, &load, &enter).await;
    few_descriptors(&mut cluster, &load, &enter).await;
    full_disk(&mut cluster, &load, &disk).await;
    read_only_disk(&mut cluster, &load, &disk).await;
    stopped_process(&mut cluster, &load).await;

    let acknowledged = load.finish().await;
    cluster.wait_until_equal().await.expect("the members agree");
    for n in 0..3 {
        let found = Client::connect(&cluster.members[n].endpoint()).await.expect("answers").all().await.expect("reads");
        let keys: BTreeSet<_> = found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect();
        let lost: Vec<_> = acknowledged.difference(&keys).collect();
        assert!(lost.is_empty(), "member {n} lost {} of {}: {lost:?}", lost.len(), acknowledged.len());
    }
    (0..3).for_each(|n| assert!(cluster.stop(n).expect("ends").success()));
}
