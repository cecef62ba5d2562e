//! Processes that are killed, stopped and paused.

use super::context::Context;
use anyhow::Result;

/// Ends some members with SIGKILL or SIGTERM, and starts them again some time later.
pub(super) async fn kill(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let targets = ctx.random_targets().await;
    let leader = cluster.leader_now().await;
    let is_clean_stop = ctx.rng.chance(30);
    ctx.record_members("kill", &targets, if is_clean_stop { "stopped" } else { "killed" });

    for &member in &targets {
        end_process(ctx, member, is_clean_stop)?;
    }

    ctx.sleep(50..1_500).await;
    ctx.check_majority_serves(&targets).await;
    ctx.record_leader_change(leader).await;

    for &member in &targets {
        cluster.spawn_only(member)?;
    }
    ctx.record_healed("kill");

    ctx.sleep(200..1_500).await;
    Ok(())
}

fn end_process(ctx: &Context<'_>, member: usize, is_clean_stop: bool) -> Result<()> {
    let cluster = ctx.cluster;
    let was_running = cluster.is_running(member);

    if was_running && is_clean_stop {
        let status = tokio::task::block_in_place(|| cluster.stop(member))?;
        if !status.success() {
            cluster.violation(member, &format!("ended with {status} after SIGTERM"));
        }
    }
    cluster.kill(member)?;

    if was_running {
        ctx.record_effect(format!("{} was down", cluster.name(member)));
    }
    Ok(())
}

/// Pauses some members with SIGSTOP, sometimes for longer than an election takes or a short lease lives.
pub(super) async fn pause(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let targets = ctx.random_targets().await;
    let leader = cluster.leader_now().await;
    ctx.record_members("pause", &targets, "paused");

    for &member in &targets {
        if cluster.freeze(member)? {
            ctx.record_effect(format!("{} was paused", cluster.name(member)));
        }
    }

    let length_ms = ctx.rng.pick(&[100..600, 600..2_500, 2_500..6_000]).clone();
    ctx.sleep(length_ms).await;
    ctx.check_majority_serves(&targets).await;
    ctx.record_leader_change(leader).await;

    for &member in &targets {
        cluster.thaw(member)?;
    }
    ctx.record_healed("pause");

    ctx.sleep(200..1_500).await;
    Ok(())
}

/// Kills all members, at once or one after the other, and starts them again without waiting for any to serve.
pub(super) async fn restart_storm(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let members: Vec<usize> = (0..cluster.len()).collect();
    ctx.record_members("restart-storm", &members, "killed");

    let is_staggered = ctx.rng.chance(50);
    for &member in &members {
        if cluster.kill(member)? {
            ctx.record_effect(format!("{} was down", cluster.name(member)));
        }
        if is_staggered {
            cluster.spawn_only(member)?;
            ctx.sleep(0..300).await;
        }
    }

    for &member in &members {
        cluster.spawn_only(member)?;
    }
    ctx.record_healed("restart-storm");

    ctx.sleep(1_000..2_000).await;
    Ok(())
}
