//! Keeps a follower down until the leader has discarded the entries that the follower needs, so that it has to fetch a
//! snapshot.
//!
//! Two times out of three, the fault also disturbs the transfer: it kills the follower, or lets it fall behind again.

use super::ballast::write_burst;
use super::context::Context;
use crate::limits::CONVERGE_MAX;
use anyhow::Result;
use mechi_harness::cluster::{LATE, Outcome};
use std::time::{Duration, Instant};

/// The delay on the links to the follower, which makes the transfer long enough to be disturbed.
const TRANSFER_DELAY: Duration = Duration::from_millis(40);

/// How long a member may take to begin the transfer, and to end it.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

// What a member logs at the steps of a transfer.
const RECEIVING: &str = "receiving database snapshot";
const RECEIVED: &str = "received and saved database snapshot";
const INSTALLED: &str = "the member is stopped and opened again";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    None,
    Kill,
    FallBehindAgain,
}

pub(super) async fn fall_behind(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let leader = cluster.leader_now().await;
    let followers: Vec<usize> = (0..cluster.len()).filter(|member| Some(*member) != leader).collect();
    let member = if followers.is_empty() { 0 } else { *ctx.rng.pick(&followers) };
    ctx.record_members("lag", &[member], "down");

    cluster.kill(member)?;
    let burst_seed = ctx.rng.next_u64();
    write_burst(&cluster.addresses(), ctx.recorder, burst_seed).await?;

    let disturbance = *ctx.rng.pick(&[Disturbance::None, Disturbance::Kill, Disturbance::FallBehindAgain]);
    if disturbance != Disturbance::None {
        for sender in (0..cluster.len()).filter(|sender| *sender != member) {
            cluster.link(sender, member, |link| link.delay = TRANSFER_DELAY);
        }
    }
    cluster.spawn_only(member)?;

    // There may be no transfer: the leader keeps its log for a member that has not caught up since its last snapshot.
    if wait_for_log_line(ctx, member, RECEIVING).await {
        let second_burst_seed = burst_seed ^ u64::MAX;
        disturb_transfer(ctx, member, disturbance, second_burst_seed).await?;
        cluster.heal();
        if wait_for_log_line(ctx, member, INSTALLED).await {
            ctx.record_effect(format!("{} installed a snapshot", cluster.name(member)));
        }
    }
    cluster.heal();
    ctx.record_healed("lag");

    // Wait for the follower to catch up. Otherwise the leader would keep its log for the follower, and the next round
    // would need no snapshot.
    if !ctx.has_concurrent_faults && cluster.serves_within(member, CONVERGE_MAX).await == Outcome::Late {
        cluster.violation(member, &format!("{LATE} did not catch up within {CONVERGE_MAX:?}"));
    }
    ctx.sleep(200..1_000).await;
    Ok(())
}

async fn disturb_transfer(ctx: &Context<'_>, member: usize, disturbance: Disturbance, burst_seed: u64) -> Result<()> {
    let cluster = ctx.cluster;
    match disturbance {
        Disturbance::None => {}
        Disturbance::Kill => {
            cluster.kill(member)?;
            let was_complete = ctx.has_logged(member, RECEIVED);
            ctx.record_effect(if was_complete { "killed after a transfer" } else { "killed in a transfer" });
            cluster.spawn_only(member)?;
        }
        Disturbance::FallBehindAgain => {
            write_burst(&cluster.addresses(), ctx.recorder, burst_seed).await?;
            ctx.record_effect("fell behind again in a transfer");
        }
    }
    Ok(())
}

/// Waits until a member logs `text`, and returns whether it did. Gives up when the member serves requests, or after
/// [`TRANSFER_TIMEOUT`].
async fn wait_for_log_line(ctx: &Context<'_>, member: usize, text: &str) -> bool {
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    while !ctx.has_logged(member, text) {
        if Instant::now() >= deadline || ctx.cluster.serves(member).await {
            // The line may have appeared while the member was asked.
            return ctx.has_logged(member, text);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    true
}
