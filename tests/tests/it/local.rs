//! `mechi local` starts a cluster, restarts killed members, stops in order, and reuses its data.

use mechi_harness::client::Client;
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, send_signal};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// How long a cluster may take to serve or to stop on a busy machine.
const SOON: Duration = Duration::from_secs(90);

struct Local {
    child: Child,
    out: std::path::PathBuf,
}

impl Local {
    fn start(home: &Path, args: &[&str]) -> Self {
        let out = home.join("out");
        let file = std::fs::File::create(&out).expect("writable");
        let child = Command::new(oracle::mechi())
            .arg("local")
            .args(args)
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a handle"))
            .stderr(file)
            .spawn()
            .expect("mechi starts");
        Self { child, out }
    }

    fn said(&self) -> String {
        std::fs::read_to_string(&self.out).expect("readable")
    }

    /// Waits until the output contains `text`; returns the output.
    fn wait_for(&mut self, text: &str) -> String {
        let deadline = Instant::now() + SOON;
        loop {
            let said = self.said();
            if said.contains(text) {
                return said;
            }
            if let Some(status) = self.child.try_wait().expect("waits") {
                panic!("it ended with {status}:\n{}", self.said());
            }
            assert!(Instant::now() < deadline, "{text:?} was not said:\n{said}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn endpoints(&mut self) -> Vec<String> {
        let said = self.wait_for("Ctrl-C stops");
        let line = said.lines().find_map(|line| line.split_once("ETCDCTL_ENDPOINTS=")).expect("the endpoints");
        line.1.split(',').map(str::to_owned).collect()
    }

    fn end(&mut self) -> ExitStatus {
        let deadline = Instant::now() + SOON;
        loop {
            if let Some(status) = self.child.try_wait().expect("waits") {
                return status;
            }
            assert!(Instant::now() < deadline, "it goes on:\n{}", self.said());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn interrupt(&mut self) -> ExitStatus {
        send_signal(self.child.id(), 2).expect("the process is there");
        self.end()
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // Its members end with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The process with this data directory in its arguments.
fn pid_of(data_dir: &Path) -> u32 {
    let wanted = format!("--data-dir={}", data_dir.display());
    let processes = std::fs::read_dir("/proc").expect("readable").flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let mut found = pids.filter(|pid| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|arg| arg == wanted.as_bytes())
    });
    found.next().expect("the member runs")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_cluster_keeps_its_data_over_restarts() {
    let home = tempfile::tempdir().expect("a folder");
    let dir = home.path().join("data");
    let dir_flag = format!("--dir={}", dir.display());
    // Stays reserved while the cluster is down.
    let ports = Port::row(6);
    let base_port = format!("--base-port={}", ports[0]);
    let mut local = Local::start(home.path(), &["--members=3", &dir_flag, &base_port]);
    let endpoints = local.endpoints();
    assert_eq!(endpoints.len(), 3);
    Client::connect(&endpoints[0]).await.expect("answers").put("key", "value").await.expect("puts");

    // A second cluster in the same directory is refused.
    let elsewhere = tempfile::tempdir().expect("a folder");
    let mut second = Local::start(elsewhere.path(), &[&dir_flag]);
    assert!(!second.end().success());
    assert!(second.said().contains("a local cluster runs in"), "{}", second.said());

    // A killed member is restarted.
    send_signal(pid_of(&dir.join("m2")), 9).expect("the process is there");
    let said = local.wait_for("m2 serves again");
    assert!(said.contains("m2 ended (signal: 9 (SIGKILL)) and is started again"), "{said}");
    let got = Client::connect(&endpoints[1]).await.expect("answers").get("key").await.expect("gets");
    assert_eq!(got.kvs[0].value.as_ref(), b"value");

    let status = local.interrupt();
    assert!(status.success(), "{status}:\n{}", local.said());
    let said = local.said();
    assert!(said.contains("all members have stopped") && !said.contains("killed"), "{said}");
    for name in ["m1", "m2", "m3"] {
        let log = std::fs::read_to_string(dir.join(format!("{name}.log"))).expect("readable");
        assert!(log.contains("the member has stopped") && !log.contains("panicked"), "{name}:\n{log}");
    }

    let mut local = Local::start(home.path(), &[&dir_flag, "--members=5"]);
    assert!(!local.end().success());
    assert!(local.said().contains("holds a cluster of 3 members"), "{}", local.said());
    let mut local = Local::start(home.path(), &[&dir_flag]);
    assert_eq!(local.endpoints(), endpoints, "the same ports again");
    let got = Client::connect(&endpoints[2]).await.expect("answers").get("key").await.expect("gets");
    assert_eq!(got.kvs[0].value.as_ref(), b"value");

    // Members also end if it is killed.
    let m1 = pid_of(&dir.join("m1"));
    local.child.kill().expect("it runs");
    local.child.wait().expect("it ends");
    let deadline = Instant::now() + SOON;
    while Path::new(&format!("/proc/{m1}/fd")).read_dir().is_ok_and(|mut files| files.next().is_some()) {
        assert!(Instant::now() < deadline, "m1 lives on");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_outlives_a_lost_member_and_refuses_a_lost_majority_or_strangers() {
    let home = tempfile::tempdir().expect("a folder");
    let (dir, backup, ports) = (home.path().join("data"), home.path().join("backup.db"), Port::row(6));
    let mechictl = |args: &[&str]| {
        let output = Command::new(oracle::mechi().with_file_name("mechictl")).args(args).output().expect("runs");
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    let refusal = |args: &[&str]| {
        let mut local = Local::start(home.path(), args);
        assert!(!local.end().success(), "{}", local.said());
        local.said()
    };
    let value =
        async |endpoint: &str| Client::connect(endpoint).await.expect("answers").get("key").await.expect("gets");
    let source = Server::start(Kind::Mechi, &[]).expect("starts");
    Client::connect(&source.endpoint()).await.expect("answers").put("key", "value").await.expect("puts");
    let (dir_flag, file) = (format!("--dir={}", dir.display()), backup.to_str().expect("UTF-8"));
    let restore = [&dir_flag, &format!("--base-port={}", ports[0]), "--restore", file];
    assert!(refusal(&restore).contains("backup.db"));
    mechictl(&["--endpoints", &source.endpoint(), "snapshot", "save", file]);
    let mut local = Local::start(home.path(), &restore);
    let endpoints = local.endpoints();
    assert!(local.interrupt().success() && refusal(&restore).contains("leave --restore out"));

    std::fs::remove_dir_all(dir.join("m2")).expect("removes");
    let mut local = Local::start(home.path(), &[&dir_flag]);
    assert_eq!((local.endpoints(), value(&endpoints[0]).await.count), (endpoints.clone(), 1));
    let said = local.wait_for("member replace m2`");
    let advice = said.split('`').find_map(|part| part.strip_prefix("mechictl ")).expect("a command");
    mechictl(&advice.split(' ').collect::<Vec<_>>());
    local.wait_for("m2 serves again");
    assert_eq!(value(&endpoints[1]).await.count, 1);
    assert!(local.interrupt().success());

    let names = ["m1", "m2", "m3"];
    names[1..].iter().for_each(|name| std::fs::remove_dir_all(dir.join(name)).expect("removes"));
    assert!(refusal(&[&dir_flag]).contains("has lost the data of m2, m3"));
    std::fs::remove_dir_all(dir.join("m1")).expect("removes");
    for name in names {
        let data_dir = format!("--data-dir={}", dir.join(name).display());
        mechictl(&["snapshot", "restore", file, &data_dir, "--initial-advertise-peer-urls=http://127.0.0.1:9"]);
    }
    assert!(refusal(&[&dir_flag]).contains("are not members of one cluster"));
}
