//! `mechi-control` with invalid command lines, and without a store.

use std::process::{Command, Output, Stdio};

fn run(words: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mechi-control"));
    command.args(words).stdin(Stdio::null()).output().expect("the program starts")
}

/// Asserts the exit code and a part of standard error.
fn rejects(words: &[&str], code: i32, expected: &str) {
    let output = run(words);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{words:?}: {stderr}");
    assert!(stderr.contains(expected), "{words:?}: {expected:?} is not in {stderr}");
    assert!(output.stdout.is_empty(), "{words:?}: it also has an output");
}

#[test]
fn invalid_arguments_are_refused_with_a_reason() {
    rejects(&[], 2, "Usage: mechi-control");
    rejects(&["walk"], 2, "unrecognized subcommand 'walk'");
    rejects(&["run", "--roles", "scheduler,cook"], 2, "invalid value 'cook' for '--roles");
    rejects(&["run", "--listen-metrics", "here"], 2, "invalid value 'here' for '--listen-metrics");
    rejects(&["run", "--cert", "x.pem"], 2, "--key");
    rejects(&["run", "--user", "somebody"], 2, "--password-file");
    rejects(&["run", "--endpoint", "x"], 2, "unexpected argument '--endpoint'");
    rejects(&["run", "--leader-elect-lease-duration=1s"], 2, "is 1s, and must be from 2s to 3600s");
    rejects(&["run", "--leader-elect-renew-deadline=15s"], 2, "shorter than the lease of 15000 ms");
    rejects(&["run", "--leader-elect-retry-period=10s"], 2, "shorter than the renew deadline of 10000 ms");
    rejects(&["nodes", "--count", "0"], 2, "0 is not in 1..=100000");
    rejects(&["nodes", "--count", "many"], 2, "invalid value 'many' for '--count");
    rejects(&["nodes", "--cpu", "4 cores"], 2, "invalid value '4 cores' for '--cpu");
    rejects(&["nodes", "--memory=-1Gi"], 2, "it is negative");
    rejects(&["nodes", "--script", "ready=soon"], 2, "\"ready=soon\" is no stage of a script");
    rejects(&["nodes", "--journal"], 2, "a value is required for '--journal <FILE>'");
    rejects(&["demo", "--pods", "50001"], 2, "50001 is not in 0..=50000");
    rejects(&["migrate", "--dry-run", "--start-empty"], 2, "'--dry-run' cannot be used with '--start-empty'");
}

#[test]
fn metrics_are_refused_on_other_than_loopback_addresses() {
    rejects(&["run", "--listen-metrics", "0.0.0.0:0"], 1, "only loopback addresses can be served");
    rejects(&["nodes", "--listen-metrics", "[::]:0"], 1, "only loopback addresses can be served");
}

#[test]
fn missing_files_are_named_in_the_error() {
    rejects(&["nodes", "--journal", "/nonexistent/journal"], 1, "open the journal /nonexistent/journal");
    rejects(&["audit", "--cacert", "/nonexistent/ca.pem"], 1, "read /nonexistent/ca.pem");
    rejects(&["run", "--user", "u", "--password-file", "/nonexistent/password"], 1, "read /nonexistent/password");
}

#[test]
fn an_audit_and_a_migration_fail_without_a_store() {
    // The listener is closed again, so nothing listens on its port.
    let port =
        std::net::TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("an address").port();
    let endpoints = format!("127.0.0.1:{port}");
    rejects(&["audit", "--endpoints", &endpoints], 1, "query the store's revision");
    rejects(&["migrate", "--endpoints", &endpoints], 1, "migrate the control plane's data: unavailable");
}

#[test]
fn a_demo_without_a_store_fails_with_a_reason_and_removes_its_files() {
    // The program `mechi` is neither beside this link nor in PATH.
    let alone = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let program = alone.path().join("mechi-control");
    std::fs::hard_link(env!("CARGO_BIN_EXE_mechi-control"), &program).expect("a link");

    let folder = tempfile::tempdir().expect("a folder");
    let mut command = Command::new(program);
    command.arg("demo").env("PATH", alone.path()).env("TMPDIR", folder.path()).stdin(Stdio::null());
    let output = command.output().expect("the program starts");

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("the program mechi is neither beside this one nor in PATH"), "{stderr}");
    let left: Vec<_> = std::fs::read_dir(folder.path()).expect("a folder").collect();
    assert!(left.is_empty(), "{left:?} is left behind");
}
