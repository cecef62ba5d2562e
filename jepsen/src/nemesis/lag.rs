//! A follower that was down until the log that it needs is gone: it fetches a snapshot, is killed meanwhile, or falls behind
//! again.

use super::ballast::burst;
use super::context::Context;
use crate::limits::CONVERGE_MAX;
use anyhow::Result;
use mechi_harness::cluster::{LATE, Outcome};
use std::time::{Duration, Instant};

/// Delay of each piece, so that the transfer takes long enough to be disturbed.
const SLOW: Duration = Duration::from_millis(40);

/// How long a member may take to begin or end the transfer.
const FETCH_MAX: Duration = Duration::from_secs(20);

/// What a member logs when the transfer begins.
const RECEIVING: &str = "receiving database snapshot";

/// What a member logs when it installs the snapshot.
const INSTALLED: &str = "the member is stopped and opened again";

/// Lets one follower fall behind, and disturbs its transfer two times of three.
pub(super) async fn fall_behind(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, leader) = (ctx.cluster, ctx.cluster.leader_now().await);
    let followers: Vec<usize> = (0..cluster.len()).filter(|n| Some(*n) != leader).collect();
    let n = if followers.is_empty() { 0 } else { *ctx.rng.pick(&followers) };
    ctx.begin("lag", ctx.each(&[n], "down"));
    cluster.kill(n)?;
    let addresses = cluster.addresses();
    let seed = ctx.rng.next_u64();
    burst(&addresses, ctx.recorder, seed).await?;
    let disturb = ctx.rng.below(3);
    if disturb > 0 {
        (0..cluster.len()).filter(|other| *other != n).for_each(|from| cluster.link(from, n, |link| link.delay = SLOW));
    }
    cluster.spawn_only(n)?;
    // The leader keeps the log for a member that has not caught up since its last snapshot; that member needs none.
    if logs(ctx, n, RECEIVING).await {
        match disturb {
            0 => {}
            1 => {
                cluster.kill(n)?;
                let is_whole = cluster.members[n].log().contains("received and saved database snapshot");
                ctx.effect(if is_whole { "killed after a transfer" } else { "killed in a transfer" });
                cluster.spawn_only(n)?;
            }
            _ => {
                burst(&addresses, ctx.recorder, !seed).await?;
                ctx.effect("fell behind again in a transfer");
            }
        }
        cluster.heal();
        if logs(ctx, n, INSTALLED).await {
            ctx.effect(format!("{} installed a snapshot", cluster.name(n)));
        }
    }
    cluster.heal();
    ctx.healed("lag");
    // Otherwise the leader would still keep its log in the next round.
    if !ctx.is_shared && cluster.serves_within(n, CONVERGE_MAX).await == Outcome::Late {
        cluster.violation(n, &format!("{LATE} did not catch up within {CONVERGE_MAX:?}"));
    }
    ctx.hold(200..1_000).await;
    Ok(())
}

/// Waits until member `n` logs `text`, or serves without; returns whether it logged it.
async fn logs(ctx: &Context<'_>, n: usize, text: &str) -> bool {
    let deadline = Instant::now() + FETCH_MAX;
    loop {
        if ctx.cluster.members[n].log().contains(text) {
            return true;
        }
        if Instant::now() >= deadline || ctx.cluster.serves(n).await {
            return ctx.cluster.members[n].log().contains(text);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
