//! The test suite of the crate `etcd-client`, run on one Mechi process and on a cluster whose members its clients use
//! in turn.

use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::command::{self, Ran};
use mechi_harness::process::{Kind, Server, initial_cluster};
use mechi_harness::{oracle, wait};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The test that changes the members.
const CLUSTER_TEST: &str = "test_cluster";

/// The variable with the peer URL of its new member.
const NEW_MEMBER: &str = "MECHI_NEW_MEMBER";

/// Tests that write to one member and read from another without waiting, and so fail at random with any cluster.
const ONE_MEMBER_ONLY: [(&str, &str); 2] = [
    ("test_move_leader", "it asks whichever member comes to hand over, and only the leader can"),
    ("test_auth_refresh_token_once_for_concurrent_calls", "it counts the logins of one member"),
];

/// The suite waits 4 s for its tokens to expire.
const TOKEN_TTL: &str = "--auth-token-ttl=2";

/// It compiles a crate.
mod long {
    #[test]
    fn the_suite_of_the_rust_client_passes() {
        super::run_suite();
    }
}

fn run_suite() {
    let server = Server::mechi(&[TOKEN_TTL]).started();
    let flags = [&NO_ELECTIONS[..], &[TOKEN_TTL]].concat();
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &flags).expect("three members start");
    for endpoints in [server.endpoint(), cluster.endpoints()] {
        // The suite expects this user.
        for line in ["user add root:rootpwd", "user grant-role root root"] {
            command::ctl(oracle::etcdctl_3_5(), &endpoints, line).ok();
        }
    }
    let suite = oracle::dir().join("etcd-client-0.21.1");
    assert!(suite.exists(), "{} is missing: run tests/oracles.sh first", suite.display());
    let binaries = build(&copy_for(&suite));
    let apart = [(CLUSTER_TEST, "it has a run of its own")];
    run(&binaries, "one member", &server.endpoint(), &apart);
    run(&binaries, "three members", &cluster.endpoints(), &[&apart[..], &ONE_MEMBER_ONLY].concat());
    change_members(&binaries, &cluster);
}

/// Runs the suite's test that adds a learner, promotes and removes it. The new member is to be started as soon as it is on the
/// list.
fn change_members(binaries: &[PathBuf], cluster: &Cluster) {
    let mut new = Server::mechi(&["--initial-cluster-state=existing"]);
    new.name = "m4".into();
    let url = new.peer_url();
    new.initial_cluster = Some(initial_cluster(cluster.members.iter().chain([&new])));
    let listed = |binary: &&PathBuf| command::run(binary, ["--list"]).ok().contains(&format!("{CLUSTER_TEST}: "));
    let binary = binaries.iter().find(listed).expect("the suite has the test");
    let mut running = Command::new(binary);
    // One endpoint: the test lists the members right after each change, and another member may not have applied it yet.
    running.env(ENDPOINTS, cluster.members[1].endpoint()).env(NEW_MEMBER, &url);
    running.args(["--exact", CLUSTER_TEST, "--include-ignored"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let running = running.spawn().expect("the suite runs");
    wait::blocking("the new member is listed", || new.spawn().inspect_err(|_| _ = new.ends_with("expects no member")));
    let ended = running.wait_with_output().expect("it ends");
    let text = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success() && text.contains("1 passed"), "{text}\n{}", new.log());
    assert!(new.ends_with("was removed from its cluster").success());
}

fn run(binaries: &[PathBuf], servers: &str, endpoints: &str, left_out: &[(&str, &str)]) {
    let mut results = BTreeMap::new();
    for binary in binaries {
        let listed = command::run(binary, ["--list", "--format=terse"]).ok();
        let names: Vec<&str> = listed.lines().filter_map(|line| line.strip_suffix(": test")).collect();
        // Each test runs alone, since some enable authentication.
        for name in names {
            if let Some((name, reason)) = left_out.iter().find(|(left_out, _)| *left_out == name) {
                println!("etcd-client, {servers}: {name} left out: {reason}");
                continue;
            }
            let mut test = Command::new(binary);
            test.env(ENDPOINTS, endpoints).args(["--exact", name, "--include-ignored", "--test-threads=1"]);
            let Ran { is_done, said, .. } = command::output(&mut test);
            results.insert(name.to_owned(), (is_done && said.contains("1 passed"), said));
        }
    }
    let failed = results.iter().filter(|(_, (passed, _))| !passed);
    let wrong: String = failed.map(|(name, (_, text))| format!("{name} failed:\n{text}\n")).collect();
    let passes = results.values().filter(|(passed, _)| *passed).count();
    println!("etcd-client 0.21.1, {servers}: {passes} passed");
    assert!(passes >= 18 - left_out.len(), "only {passes} tests ran");
    assert!(wrong.is_empty(), "{servers}: {wrong}");
}

/// The variable with the endpoint for the changed suite.
const ENDPOINTS: &str = "MECHI_TEST_ENDPOINTS";

/// Replaces the suite's fixed endpoint.
const FROM_VARIABLE: &str = r#"pub fn endpoints() -> Vec<&'static str> {
    std::env::var("MECHI_TEST_ENDPOINTS").unwrap().leak().split(',').collect()
}

pub fn default_test_endpoint() -> &'static str {
    endpoints()[0]
}"#;

/// A copy of the suite that reads its endpoint from a variable.
fn copy_for(suite: &Path) -> PathBuf {
    let copy = suite.with_file_name("etcd-client-run");
    command::output(Command::new("cp").args(["-a", "--update", "--no-target-directory"]).arg(suite).arg(&copy)).ok();
    let change = |name: &str, changes: &[(&str, &str)]| {
        let path = copy.join(name);
        let mut text = std::fs::read_to_string(suite.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        for (from, to) in changes {
            assert!(text.contains(from), "{name}: the suite's endpoint is where it was: {from}");
            text = text.replace(from, to);
        }
        // Cargo builds a file again if its time changes.
        if !std::fs::read_to_string(&path).is_ok_and(|old| old == text) {
            std::fs::write(&path, text).expect("the copy is writable");
        }
    };
    let fixed = r#"pub const DEFAULT_TEST_ENDPOINT: &str = "localhost:2379";"#;
    change("tests/testing.rs", &[(fixed, FROM_VARIABLE), ("[DEFAULT_TEST_ENDPOINT]", "endpoints()")]);
    let (named, used) = ("DEFAULT_TEST_ENDPOINT}", "(DEFAULT_TEST_ENDPOINT)");
    let url = format!("&*String::leak(std::env::var({NEW_MEMBER:?}).unwrap())");
    let new_member = (r#""http://node4:2380""#, &url[..]);
    change("tests/client.rs", &[(named, "default_test_endpoint}"), (used, "(default_test_endpoint())"), new_member]);
    copy
}

fn build(suite: &Path) -> Vec<PathBuf> {
    let built = command::output(
        Command::new("cargo")
            .args(["test", "--no-run", "--tests", "--message-format=json", "--quiet"])
            .arg("--target-dir")
            .arg(suite.with_file_name("etcd-client-target"))
            .current_dir(suite)
            .env("PROTOC", oracle::dir().join("protoc/bin/protoc"))
            .env_remove("CARGO_TARGET_DIR"),
    );
    let built = built.ok();
    let messages = built.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    messages
        .filter(|message| message["profile"]["test"] == true)
        .filter_map(|message| message["executable"].as_str().map(PathBuf::from))
        .collect()
}
