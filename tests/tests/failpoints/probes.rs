//! The health checks of a member whose start is held up.

use super::start;
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::port::Port;
use mechi_harness::process::http_get;
use mechi_harness::wait::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_quorum_is_not_ready_before_it_serves_clients() {
    let mut cluster = start(3, &NO_ELECTIONS);
    let leader = cluster.leader().await.expect("a leader");
    let follower = &mut cluster.members[(leader + 1) % 3];
    let metrics = format!("127.0.0.1:{}", Port::keep());

    // The leader refuses the entry with which the member publishes its URLs, but confirms the member's reads.
    follower.must_kill();
    follower.flags.push(format!("--listen-metrics-urls=http://{metrics}"));
    follower.spawn_with(&[("FAILPOINTS", "forward_before_send=return")]).expect("it starts");
    follower.log_with("the cluster's first entries are not applied yet");

    for path in ["/readyz", "/health"] {
        until("only the start keeps the check from passing", async || {
            let (code, body) = http_get(&metrics, path).expect("it responds");
            assert_eq!(code, 503, "{path}: {body}");
            body.contains("the member is starting")
        })
        .await;
    }
    assert_eq!(http_get(&metrics, "/livez").expect("it responds").0, 200);

    follower.must_kill();
    follower.spawn_only().expect("it starts");
    until("it is ready", async || matches!(http_get(&metrics, "/readyz"), Ok((200, _)))).await;
}
