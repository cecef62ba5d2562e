//! A member that loses its whole data directory. It then starts under its old identity, or a new member replaces it.

use super::context::Context;
use super::corruption::STARTS_WITHIN;
use super::data_dir::{Backup, remove_content};
use anyhow::Result;
use mechi_harness::cluster::{LATE, Outcome};
use std::time::Duration;

/// How long a new member may take to serve, on a busy machine.
const JOINS_WITHIN: Duration = Duration::from_secs(60);

/// Starts a member with an empty directory, and then restores its files.
///
/// The member must not serve while its files are missing: it has forgotten its vote, so it could vote a second time in
/// one term.
pub(super) async fn wipe(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let member = ctx.random_victim();
    ctx.record_members("wipe", &[member], "wiped");

    cluster.kill(member)?;
    let backup = Backup::take(cluster, member)?;
    remove_content(&cluster.data_dir(member))?;

    cluster.spawn_only(member)?;
    cluster.allow_end(member, true);
    match cluster.serves_within(member, STARTS_WITHIN).await {
        Outcome::Serves => cluster.violation(member, "serves under its old identity with an empty data directory"),
        Outcome::Ended(_) => ctx.record_effect(format!("{} was refused without its data", cluster.name(member))),
        // Not a violation: the member may still be waiting for a peer to say whether the cluster knows it.
        Outcome::Late => ctx.record_members("wipe-late", &[member], "late"),
    }

    cluster.kill(member)?;
    backup.restore()?;
    cluster.spawn_only(member)?;
    ctx.record_healed("wipe");

    ctx.sleep(300..2_000).await;
    Ok(())
}

/// Kills a member, often the leader, and removes its files. A new member takes its place.
pub(super) async fn replace(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let member = match cluster.leader_now().await {
        Some(leader) if ctx.rng.chance(50) => leader,
        _ => ctx.random_member(),
    };
    ctx.record_members("replace", &[member], "replaced");

    cluster.kill(member)?;
    remove_content(&cluster.data_dir(member))?;
    cluster.replace(member).await?;
    ctx.sleep(0..500).await;

    cluster.spawn_only(member)?;
    match cluster.serves_within(member, JOINS_WITHIN).await {
        Outcome::Serves => ctx.record_effect(format!("{} was replaced", cluster.name(member))),
        Outcome::Ended(status) => cluster.violation(member, &format!("ended with {status} when it joined the cluster")),
        Outcome::Late => cluster.violation(member, &format!("{LATE} does not serve {JOINS_WITHIN:?} after it joined")),
    }
    ctx.record_healed("replace");

    ctx.sleep(200..1_500).await;
    Ok(())
}
