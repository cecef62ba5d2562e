//! Who changed a key, and when.

use super::*;

/// The stamps outlive a restart from snapshot and log, and the user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_a_key_names_its_authors_and_times() {
    let server = Server::mechi(&["--snapshot-log-bytes=1MiB"]).started();
    let endpoint = server.endpoint();
    let run = |line: &str| server.mechictl(line).ok();
    server.log_with("all members support this feature level");
    run("put k 1");
    run("user add root:secret");
    run("user grant-role root root");
    run("user add alice:secret");
    run("role add writer");
    run("role grant-permission writer readwrite k");
    run("user grant-role alice writer");
    run("auth enable");
    run("--user=alice:secret put k 2");
    run("--user=root:secret del k");
    run("--user=root:secret user delete alice");
    run("--user=root:secret auth disable");
    let shown = run("history k");
    let rows: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
    let authors: Vec<_> = rows.iter().map(|row| row[2]).collect();
    assert_eq!(authors, ["AUTHOR", "unknown", "alice", "root"], "{shown}");
    assert!(rows[1..].iter().all(|row| row[1].starts_with("20")), "{shown}");
    assert!(rows[3].ends_with(&["deleted"]), "{shown}");
    fill(&endpoint, 1, 40, 64 << 10, |n| format!("more/{n}")).await;
    server.log_with("saved snapshot");
    server.restart();
    assert_eq!(run("history k"), shown);
}
