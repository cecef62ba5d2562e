//! Full disks, slow fsyncs, and fsyncs that fail.

use super::context::Context;
use anyhow::{Context as _, Result};
use mechi_harness::cluster::{Cluster, LATE};
use mechi_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use std::io::{ErrorKind, Write};
use std::time::Duration;

/// The file that fills the disk.
const FILLER: &str = "filler";

/// How long a member may run on after a failed fsync; it writes several times a second.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// What a member logs when it discards its database: while it opens it, and later.
const DISCARDED: [&str; 2] = ["the database is rebuilt", "the sled database is lost"];

/// How long disarming the alarms may take.
const DISARM_MAX: Duration = Duration::from_secs(10);

/// Fills the disks of some members for a while.
pub(super) async fn fill(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, targets, leader) = (ctx.cluster, ctx.targets().await, ctx.cluster.leader_now().await);
    ctx.begin("disk-full", ctx.each(&targets, "full"));
    for n in &targets {
        cluster.allow_end(*n, true);
        let path = cluster.disk(*n).context("the cluster was started without small disks")?.join(FILLER);
        let is_full = tokio::task::spawn_blocking(move || {
            let mut file = std::fs::File::create(&path)?;
            for piece in [vec![1; 1 << 20], vec![1; 4096], vec![1; 1]] {
                loop {
                    match file.write(&piece) {
                        Ok(_) => {}
                        Err(error) if error.kind() == ErrorKind::StorageFull => break,
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(())
        });
        is_full.await?.context("fill a disk")?;
        ctx.effect(format!("the disk of {} was full", cluster.name(*n)));
    }
    ctx.hold(500..4_000).await;
    ctx.others_serve(&targets).await;
    ctx.note_leader(leader).await;
    targets.iter().try_for_each(|n| free(cluster, *n))?;
    ctx.healed("disk-full");
    for n in &targets {
        restart(ctx, *n)?;
        disarm(cluster, *n).await;
    }
    ctx.hold(200..1_500).await;
    Ok(())
}

/// Starts a member again that has ended because its disk was full. It may end while it writes its database, since sled
/// does not survive a full disk; any other reason is a violation.
fn restart(ctx: &mut Context<'_>, n: usize) -> Result<()> {
    let cluster = ctx.cluster;
    if !cluster.is_running(n) {
        let log = cluster.members[n].log();
        let why = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
        if why.contains("engine lost") && why.contains("StorageFull") {
            ctx.effect(format!("{} ended, since sled met the full disk", cluster.name(n)));
        } else {
            cluster.violation(n, &format!("ended on a full disk: {why}"));
        }
        cluster.spawn_only(n)?;
    }
    cluster.allow_end(n, false);
    Ok(())
}

/// Frees the disk again.
pub(super) fn free(cluster: &Cluster, n: usize) -> Result<()> {
    let Some(disk) = cluster.disk(n) else { return Ok(()) };
    match std::fs::remove_file(disk.join(FILLER)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).context("free the disk"),
        _ => Ok(()),
    }
}

/// Disarms all alarms through one member. If that fails, the next fault or the end of the run tries again.
pub(super) async fn disarm(cluster: &Cluster, n: usize) {
    let asked = async {
        let mut client = cluster.connect(n).await?;
        let get = pb::AlarmRequest { action: AlarmAction::Get as i32, ..Default::default() };
        for alarm in client.maintenance.alarm(get).await?.into_inner().alarms {
            let (member_id, alarm) = (alarm.member_id, alarm.alarm);
            let disarm = pb::AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
            client.maintenance.alarm(disarm).await?;
        }
        anyhow::Ok(())
    };
    // An alarm that is still there at the end refuses the last writes, which fails the run.
    let _ = tokio::time::timeout(DISARM_MAX, asked).await;
}

/// Delays each fsync of some members for a while.
pub(super) async fn slow(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, targets, leader) = (ctx.cluster, ctx.targets().await, ctx.cluster.leader_now().await);
    let delay = match ctx.rng.below(3) {
        0 => 50 + ctx.rng.below(100),
        1 => 150 + ctx.rng.below(500),
        _ => 650 + ctx.rng.below(1_350),
    };
    let slowed = || targets.iter().map(|n| Ok(cluster.shim(*n)?.counts()?[0])).sum::<Result<i64>>();
    let before = slowed()?;
    ctx.begin("disk-slow", ctx.each(&targets, &format!("fsync-{delay}-ms")));
    for n in &targets {
        cluster.shim(*n)?.slow_fsyncs(Duration::from_millis(delay))?;
    }
    ctx.hold(500..4_000).await;
    ctx.note_leader(leader).await;
    for n in &targets {
        cluster.shim(*n)?.slow_fsyncs(Duration::ZERO)?;
    }
    ctx.healed("disk-slow");
    if slowed()? > before {
        ctx.effect("an fsync was slow");
    }
    ctx.hold(200..1_500).await;
    Ok(())
}

/// Lets the next fsync of one member fail. Its process must end, so that the next start reads the disk again. If it was
/// sled's fsync at an open, the member may discard its database instead.
pub(super) async fn fail(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, n) = (ctx.cluster, ctx.victim());
    ctx.begin("fsync-error", ctx.each(&[n], "eio"));
    cluster.allow_end(n, true);
    let shim = cluster.shim(n)?;
    let failures = || anyhow::Ok(shim.counts()?[1]);
    let before = failures()?;
    let is_discarded =
        |line: &&str| [DISCARDED, super::FSYNC_FAILED].iter().all(|texts| texts.iter().any(|text| line.contains(text)));
    let discarded = || cluster.members[n].log().lines().filter(is_discarded).count();
    let discarded_before = discarded();
    shim.fail_fsyncs(1)?;
    while failures()? == before && !ctx.is_over() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    shim.fail_fsyncs(0)?;
    if failures()? > before {
        if cluster.ends_within(n, ENDS_WITHIN).await {
            ctx.effect(format!("{} ended after a failed fsync", cluster.name(n)));
        } else if discarded() > discarded_before {
            ctx.effect(format!("{} discarded its store after a failed fsync", cluster.name(n)));
        } else {
            // After a failed fsync the content of the disk is unknown (Rebello et al., ATC '20).
            cluster.violation(n, &format!("{LATE} ran on for {ENDS_WITHIN:?} after a failed fsync"));
        }
    }
    ctx.hold(50..1_000).await;
    cluster.allow_end(n, false);
    cluster.spawn_only(n)?;
    ctx.healed("fsync-error");
    ctx.hold(300..2_000).await;
    Ok(())
}
