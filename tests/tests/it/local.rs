//! `mechi local` starts a cluster, restarts killed members, stops in order, and reuses its data.

use mechi_harness::client::Client;
use mechi_harness::port::Port;
use mechi_harness::process::{Server, send_signal};
use mechi_harness::wait::until;
use mechi_harness::{command, files, oracle};
use std::path::Path;

/// Starts `mechi local`. Its members end with it.
pub(crate) fn start(args: &[&str], env: &[(&str, &str)]) -> Server {
    let mut local = Server::mechi(&[]);
    local.command_line = Some(["local"].iter().chain(args).map(ToString::to_string).collect());
    local.spawn_with(env).expect("mechi starts");
    local
}

fn endpoints_of(local: &Server) -> Vec<String> {
    let said = local.log_with("Ctrl-C stops");
    assert!(!said.contains("ETCDCTL_API"), "etcdctl 3.7 warns about that variable");
    let line = said.lines().find_map(|line| line.split_once("ETCDCTL_ENDPOINTS=")).expect("the endpoints");
    line.1.split(',').map(str::to_owned).collect()
}

/// Ctrl-C.
pub(crate) fn interrupt(local: &Server) {
    local.signal(2).expect("it runs");
    assert!(local.ends_with("all members have stopped").success());
}

async fn value(endpoint: &str) -> Option<String> {
    Client::connect(endpoint).await.expect("answers").value("key").await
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
    let local = start(&["--members=3", &dir_flag, &base_port], &[]);
    let endpoints = endpoints_of(&local);
    assert_eq!(endpoints.len(), 3);
    let mut client = Client::connect(&endpoints[0]).await.expect("answers");
    until("a put", async || client.put("key", "value").await).await;
    drop(client);

    // A second cluster in the same directory is refused.
    start(&[&dir_flag], &[]).fails_with("a local cluster runs in");

    // A killed member is restarted.
    send_signal(pid_of(&dir.join("m2")), 9).expect("the process is there");
    let said = local.log_with("m2 serves again");
    assert!(said.contains("m2 ended (signal: 9 (SIGKILL)) and is started again"), "{said}");
    assert_eq!(value(&endpoints[1]).await.as_deref(), Some("value"));

    interrupt(&local);
    local.never_logged("killed");
    for name in ["m1", "m2", "m3"] {
        let log = std::fs::read_to_string(dir.join(format!("{name}.log"))).expect("readable");
        assert!(log.contains("the member has stopped") && !log.contains("panicked"), "{name}:\n{log}");
    }

    start(&[&dir_flag, "--members=5"], &[]).fails_with("holds a cluster of 3 members");
    let local = start(&[&dir_flag], &[]);
    assert_eq!(endpoints_of(&local), endpoints, "the same ports again");
    assert_eq!(value(&endpoints[2]).await.as_deref(), Some("value"));

    // Members also end if it is killed.
    let m1 = pid_of(&dir.join("m1"));
    local.must_kill();
    until("m1 ends", async || files::named(format!("/proc/{m1}/fd").as_ref(), "").is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_outlives_a_lost_member_and_refuses_a_lost_majority_or_strangers() {
    let home = tempfile::tempdir().expect("a folder");
    let (dir, backup, ports) = (home.path().join("data"), home.path().join("backup.db"), Port::row(6));
    let mechictl = |line: &str| command::run(oracle::mechictl(), line.split(' ')).ok();
    let refusal = |args: &[&str], text| start(args, &[]).fails_with(text);
    let source = Server::mechi(&[]).started();
    source.client().await.put("key", "value").await.expect("puts");
    let (dir_flag, file) = (format!("--dir={}", dir.display()), backup.to_str().expect("UTF-8"));
    let restore = [&dir_flag, &format!("--base-port={}", ports[0]), "--restore", file];
    refusal(&restore, "backup.db");
    source.mechictl(&format!("snapshot save {file}")).ok();
    let local = start(&restore, &[]);
    let endpoints = endpoints_of(&local);
    interrupt(&local);
    refusal(&restore, "leave --restore out");

    std::fs::remove_dir_all(dir.join("m2")).expect("removes");
    let local = start(&[&dir_flag], &[]);
    assert_eq!((endpoints_of(&local), value(&endpoints[0]).await.is_some()), (endpoints.clone(), true));
    let said = local.log_with("member replace m2`");
    let advice = said.split('`').find_map(|part| part.strip_prefix("mechictl ")).expect("a command");
    mechictl(advice);
    local.log_with("m2 serves again");
    assert!(value(&endpoints[1]).await.is_some());
    interrupt(&local);

    let names = ["m1", "m2", "m3"];
    names[1..].iter().for_each(|name| std::fs::remove_dir_all(dir.join(name)).expect("removes"));
    refusal(&[&dir_flag], "has lost the data of m2, m3");
    std::fs::remove_dir_all(dir.join("m1")).expect("removes");
    for name in names {
        let url = "--initial-advertise-peer-urls=http://127.0.0.1:9";
        mechictl(&format!("snapshot restore {file} --data-dir={} {url}", dir.join(name).display()));
    }
    refusal(&[&dir_flag], "each part would take writes alone");
}

#[test]
fn a_wrong_flag_for_the_members_is_named() {
    let ports = Port::row(6);
    let base_port = format!("--base-port={}", ports[0]);

    start(&[&base_port, "--", "--nonsense"], &[]).fails_with("flag provided but not defined: -nonsense");
}
