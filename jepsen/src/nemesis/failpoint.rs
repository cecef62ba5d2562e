//! Failpoints: the server panics or waits at a named place in its code. This needs a server that was built with them.

use super::context::Context;
use anyhow::Result;
use mechi_harness::cluster::{Cluster, Outcome};
use mechi_harness::process::{http, http_get};
use std::time::{Duration, Instant};

/// How long a member may take to reach a failpoint under load.
const REACHED_WITHIN: Duration = Duration::from_secs(2);

/// How long a member may take to serve again.
const SERVES_WITHIN: Duration = Duration::from_secs(10);

/// Sets one failpoint of one member, gives the member time to reach it, and clears it.
pub(super) async fn trigger(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let member = ctx.random_member();
    let sites = sites(cluster, member);
    if sites.is_empty() {
        // The member does not answer at the moment.
        ctx.sleep(50..500).await;
        return Ok(());
    }

    let site = ctx.rng.pick(&sites);
    let panics = ctx.rng.chance(60);
    let action = if panics { "panic".to_owned() } else { format!("5*sleep({})", 20 + ctx.rng.below(400)) };
    ctx.record_text("failpoint", member, &format!("{site}={action}"));

    cluster.allow_end(member, true);
    let is_set = send(cluster, member, "PUT", site, &action) == Some(200);
    if is_set && panics {
        wait_for_panic(ctx, member, site).await;
    } else if is_set {
        ctx.sleep(500..2_000).await;
    }

    send(cluster, member, "DELETE", site, "");
    ctx.sleep(50..500).await;
    // Notice the exit while it is still allowed, so that it is not reported as a violation.
    cluster.ended(member);
    cluster.spawn_only(member)?;
    ctx.record_healed("failpoint");

    if let Outcome::Ended(status) = cluster.serves_within(member, SERVES_WITHIN).await {
        cluster.violation(member, &format!("did not start after it had ended at {site}: {status}"));
    }
    ctx.sleep(100..500).await;
    Ok(())
}

async fn wait_for_panic(ctx: &Context<'_>, member: usize, site: &str) {
    let cluster = ctx.cluster;
    let timeout = ctx.end().saturating_duration_since(Instant::now()).min(REACHED_WITHIN);
    if !cluster.ends_within(member, timeout).await {
        // The load did not reach this failpoint, but a clean stop may. The stop then fails with the intended panic, so
        // ignore its result.
        let _ = tokio::task::block_in_place(|| cluster.stop(member));
    }

    if ctx.has_logged(member, &format!("failpoint {site} panic")) {
        ctx.record_effect(format!("{} ended at {site}", cluster.name(member)));
    }
}

pub(super) fn clear_all(cluster: &Cluster, member: usize) {
    for site in sites(cluster, member) {
        send(cluster, member, "DELETE", &site, "");
    }
}

/// The names of a member's failpoints. A member that does not answer, or that was built without them, has none.
pub(super) fn sites(cluster: &Cluster, member: usize) -> Vec<String> {
    let Ok((200, list)) = http_get(&cluster.members[member].endpoint(), "/failpoints") else { return Vec::new() };
    list.lines().filter_map(|line| line.split('=').next()).map(str::to_owned).collect()
}

/// Sends an HTTP request about one failpoint to a member, and returns the status code.
fn send(cluster: &Cluster, member: usize, method: &str, site: &str, body: &str) -> Option<u16> {
    let endpoint = cluster.members[member].endpoint();
    let length = body.len();
    let request = format!(
        "{method} /failpoints/{site} HTTP/1.1\r\nHost: {endpoint}\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n{body}"
    );
    http(&endpoint, &request).ok().map(|(code, _)| code)
}
