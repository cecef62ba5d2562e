//! Full disks, slow fsyncs, and fsyncs that fail.

use super::FSYNC_FAILED;
use super::context::Context;
use super::random::random_within;
use anyhow::{Context as _, Result};
use mechi_harness::cluster::{Cluster, LATE};
use mechi_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

/// The file that fills a disk.
const FILLER: &str = "filler";

/// How long a member may keep running after a failed fsync. Under load, a member writes several times a second.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// The messages that a member logs when it discards its database: the first during its start, the second while it runs.
const DISCARD_MESSAGES: [&str; 2] = ["the database is rebuilt", "the sled database has failed"];

const DISARM_TIMEOUT: Duration = Duration::from_secs(10);

/// Fills the disks of some members for a while.
pub(super) async fn fill(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let targets = ctx.random_targets().await;
    let leader = cluster.leader_now().await;
    ctx.record_members("disk-full", &targets, "full");

    for &member in &targets {
        cluster.allow_end(member, true);
        let path = cluster.disk(member).context("the cluster was started without small disks")?.join(FILLER);
        tokio::task::spawn_blocking(move || write_until_full(&path)).await?.context("fill a disk")?;
        ctx.record_effect(format!("the disk of {} was full", cluster.name(member)));
    }

    ctx.sleep(500..4_000).await;
    ctx.check_majority_serves(&targets).await;
    ctx.record_leader_change(leader).await;

    for &member in &targets {
        free(cluster, member)?;
    }
    ctx.record_healed("disk-full");
    for &member in &targets {
        restart_if_ended(ctx, member)?;
        disarm_alarms(cluster, member).await;
    }

    ctx.sleep(200..1_500).await;
    Ok(())
}

/// Writes a file until the disk has no byte left, in ever smaller pieces.
fn write_until_full(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    for piece_bytes in [1 << 20, 4096, 1] {
        let piece = vec![1; piece_bytes];
        loop {
            match file.write(&piece) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// Restarts a member if it has exited while its disk was full.
///
/// sled does not survive a full disk, so the member may end while it writes its database. Any other reason is a
/// violation.
fn restart_if_ended(ctx: &Context<'_>, member: usize) -> Result<()> {
    let cluster = ctx.cluster;
    if !cluster.is_running(member) {
        let reason = ctx.last_log_line(member);
        if reason.contains("engine lost") && reason.contains("StorageFull") {
            ctx.record_effect(format!("{} ended, since sled met the full disk", cluster.name(member)));
        } else {
            cluster.violation(member, &format!("ended on a full disk: {reason}"));
        }
        cluster.spawn_only(member)?;
    }

    cluster.allow_end(member, false);
    Ok(())
}

/// Removes the filler from a member's disk, if it has one.
pub(super) fn free(cluster: &Cluster, member: usize) -> Result<()> {
    let Some(disk) = cluster.disk(member) else { return Ok(()) };
    match std::fs::remove_file(disk.join(FILLER)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).context("free the disk"),
        _ => Ok(()),
    }
}

/// Disarms all alarms through one member.
///
/// If that fails, the next fault or the end of the run tries again. An alarm that is still active then blocks the final
/// writes, which fails the run.
pub(super) async fn disarm_alarms(cluster: &Cluster, member: usize) {
    let _ = tokio::time::timeout(DISARM_TIMEOUT, try_disarm_alarms(cluster, member)).await;
}

async fn try_disarm_alarms(cluster: &Cluster, member: usize) -> Result<()> {
    let mut client = cluster.connect(member).await?;
    let list = pb::AlarmRequest { action: AlarmAction::Get as i32, ..Default::default() };

    for pb::AlarmMember { member_id, alarm } in client.maintenance.alarm(list).await?.into_inner().alarms {
        let disarm = pb::AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
        client.maintenance.alarm(disarm).await?;
    }
    Ok(())
}

/// Delays each fsync of some members for a while.
pub(super) async fn slow_fsyncs(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let targets = ctx.random_targets().await;
    let leader = cluster.leader_now().await;
    let range_ms = ctx.rng.pick(&[50..150, 150..650, 650..2_000]).clone();
    let delay_ms = random_within(&mut ctx.rng, range_ms);
    let delayed_before = delayed_fsyncs(cluster, &targets)?;
    ctx.record_members("disk-slow", &targets, &format!("fsync-{delay_ms}-ms"));

    for &member in &targets {
        cluster.shim(member)?.slow_fsyncs(Duration::from_millis(delay_ms))?;
    }
    ctx.sleep(500..4_000).await;
    ctx.record_leader_change(leader).await;

    for &member in &targets {
        cluster.shim(member)?.slow_fsyncs(Duration::ZERO)?;
    }
    ctx.record_healed("disk-slow");
    if delayed_fsyncs(cluster, &targets)? > delayed_before {
        ctx.record_effect("an fsync was slow");
    }

    ctx.sleep(200..1_500).await;
    Ok(())
}

/// How many fsyncs of these members have been delayed so far.
fn delayed_fsyncs(cluster: &Cluster, members: &[usize]) -> Result<i64> {
    let mut total = 0;
    for &member in members {
        let [delayed, _, _] = cluster.shim(member)?.counts()?;
        total += delayed;
    }
    Ok(total)
}

/// Makes the next fsync of one member fail.
///
/// After a failed fsync, the content of the disk is unknown (Rebello et al., ATC '20). So the member's process must
/// end, and its next start must read the disk again. If sled made the call while it opened its database, the member
/// may discard that database instead.
pub(super) async fn fail_fsync(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let member = ctx.random_victim();
    let name = cluster.name(member);
    ctx.record_members("fsync-error", &[member], "eio");

    cluster.allow_end(member, true);
    let discards_before = count_discarded_stores(cluster, member);
    if fail_next_fsync(ctx, member).await? {
        if cluster.ends_within(member, ENDS_WITHIN).await {
            ctx.record_effect(format!("{name} ended after a failed fsync"));
        } else if count_discarded_stores(cluster, member) > discards_before {
            ctx.record_effect(format!("{name} discarded its store after a failed fsync"));
        } else {
            cluster.violation(member, &format!("{LATE} ran on for {ENDS_WITHIN:?} after a failed fsync"));
        }
    }
    ctx.sleep(50..1_000).await;

    cluster.allow_end(member, false);
    cluster.spawn_only(member)?;
    ctx.record_healed("fsync-error");

    ctx.sleep(300..2_000).await;
    Ok(())
}

/// Makes one fsync of a member fail. Returns false if the member did not call fsync before the end of the faults.
async fn fail_next_fsync(ctx: &Context<'_>, member: usize) -> Result<bool> {
    let shim = ctx.cluster.shim(member)?;
    let failed_fsyncs = || shim.counts().map(|[_, failed, _]| failed);
    let failed_before = failed_fsyncs()?;

    shim.fail_fsyncs(1)?;
    while failed_fsyncs()? == failed_before && !ctx.is_over() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    shim.fail_fsyncs(0)?;

    Ok(failed_fsyncs()? > failed_before)
}

/// How many times a member has logged that it discards its database because of a failed fsync.
fn count_discarded_stores(cluster: &Cluster, member: usize) -> usize {
    let contains_any = |line: &str, texts: &[&str]| texts.iter().any(|text| line.contains(text));
    let log = cluster.members[member].log();
    log.lines().filter(|line| contains_any(line, &DISCARD_MESSAGES) && contains_any(line, &FSYNC_FAILED)).count()
}
