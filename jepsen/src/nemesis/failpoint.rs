//! Failpoints: the server ends or waits at a named place in its code. Needs a server that was built with them.

use super::context::Context;
use anyhow::Result;
use mechi_harness::cluster::{Cluster, Outcome};
use mechi_harness::process::{http, http_get};
use std::time::{Duration, Instant};

/// How long a member may take to reach a failpoint under load.
const REACHED_WITHIN: Duration = Duration::from_secs(2);

/// How long a member may take to serve again.
const SERVES_WITHIN: Duration = Duration::from_secs(10);

/// Sets one failpoint of one member, waits until the member has reached it or not, and clears it. A failpoint that the load
/// does not reach may be one of an orderly stop.
pub(super) async fn hit(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let n = ctx.rng.below(cluster.len() as u64) as usize;
    let sites = sites(cluster, n);
    if sites.is_empty() {
        // The member does not answer at the moment.
        ctx.hold(50..500).await;
        return Ok(());
    }
    let (site, ends) = (ctx.rng.pick(&sites).clone(), ctx.rng.chance(60));
    let actions = if ends { "panic".to_owned() } else { format!("5*sleep({})", 20 + ctx.rng.below(400)) };
    ctx.begin("failpoint", ctx.one(n, format!("{site}={actions}")));
    cluster.allow_end(n, true);
    if send(cluster, n, "PUT", &site, &actions) == Some(200) {
        if ends {
            let deadline = (Instant::now() + REACHED_WITHIN).min(ctx.end());
            if !cluster.ends_within(n, deadline.saturating_duration_since(Instant::now())).await {
                // It may end at the failpoint instead.
                let _ = tokio::task::block_in_place(|| cluster.stop(n));
            }
            if cluster.members[n].log().contains(&format!("failpoint {site} panic")) {
                ctx.effect(format!("{} ended at {site}", cluster.name(n)));
            }
        } else {
            ctx.hold(500..2_000).await;
        }
    }
    send(cluster, n, "DELETE", &site, "");
    ctx.hold(50..500).await;
    cluster.ended(n);
    cluster.spawn_only(n)?;
    ctx.healed("failpoint");
    if let Outcome::Ended(status) = cluster.serves_within(n, SERVES_WITHIN).await {
        cluster.violation(n, &format!("did not start after it had ended at {site}: {status}"));
    }
    ctx.hold(100..500).await;
    Ok(())
}

/// Clears all failpoints of a member.
pub(super) fn clear(cluster: &Cluster, n: usize) {
    for site in sites(cluster, n) {
        send(cluster, n, "DELETE", &site, "");
    }
}

/// The failpoints of a running member; none if it was built without.
pub(super) fn sites(cluster: &Cluster, n: usize) -> Vec<String> {
    let listed = http_get(&cluster.members[n].endpoint(), "/failpoints").ok().filter(|(code, _)| *code == 200);
    let text = listed.map_or_else(String::new, |(_, text)| text);
    text.lines().filter_map(|line| line.split('=').next()).map(str::to_owned).collect()
}

/// Sends a request to a member's control of failpoints; returns the status code.
fn send(cluster: &Cluster, n: usize, method: &str, site: &str, body: &str) -> Option<u16> {
    let endpoint = cluster.members[n].endpoint();
    let length = body.len();
    let request = format!(
        "{method} /failpoints/{site} HTTP/1.1\r\nHost: {endpoint}\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n{body}"
    );
    http(&endpoint, &request).ok().map(|(code, _)| code)
}
