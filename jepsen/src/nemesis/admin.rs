//! An operator's actions at a high rate: compaction, transfer of leadership, defragmentation.

use super::context::Context;
use crate::client::{Client, Outcome};
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_checker::history::store::Request;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

/// The thread of these requests in the histories; no workload has it. Compactions belong there, since later reads depend on
/// them.
const THREAD: u64 = 30;

/// The largest number of revisions that a compaction keeps.
const KEPT_MAX: u64 = 300;

/// How long a defragmentation may take.
const DEFRAGMENT_MAX: Duration = Duration::from_millis(800);

/// Some seconds of one of these actions, or of all.
pub(super) async fn storm(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, what) = (ctx.cluster, *ctx.rng.pick(&["compact", "move-leader", "all"]));
    let mut client = Client::new(THREAD, &cluster.addresses(), None, ctx.recorder, ctx.rng.next_u64())?;
    ctx.begin("admin", Edn::keyword(what));
    let (mut compacted, mut moved) = (0, 0);
    for _ in 0..5 + ctx.rng.below(15) {
        if ctx.is_over() {
            break;
        }
        match (what, ctx.rng.below(3)) {
            ("compact", _) | ("all", 0) => {
                let n = ctx.rng.below(cluster.len() as u64) as usize;
                let Ok(status) = cluster.status(n).await else { continue };
                let now = status.header.as_ref().map_or(0, |header| header.revision);
                let revision = now - ctx.rng.below(KEPT_MAX) as i64;
                if revision > 0 {
                    let physical = ctx.rng.chance(30);
                    let asked = client.ask(Request::Compaction(pb::CompactionRequest { revision, physical })).await;
                    compacted += u32::from(matches!(asked, Outcome::Ok(_)));
                }
            }
            ("move-leader", _) | ("all", 1) => moved += u32::from(move_leader(cluster, &mut ctx.rng).await.is_some()),
            _ => {
                let n = ctx.rng.below(cluster.len() as u64) as usize;
                if let Ok(mut client) = cluster.connect(n).await {
                    // Its answer does not matter: the members' hashes are compared at the end.
                    let asked = client.maintenance.defragment(pb::DefragmentRequest {});
                    let _ = tokio::time::timeout(DEFRAGMENT_MAX, asked).await;
                }
            }
        }
        ctx.hold(50..300).await;
    }
    ctx.healed("admin");
    (0..compacted.min(1)).for_each(|_| ctx.effect("a compaction succeeded"));
    (0..moved.min(2)).for_each(|_| ctx.effect("the leader changed"));
    ctx.hold(100..500).await;
    Ok(())
}

/// Lets the leader hand over to another member; `None` if it did not.
pub(crate) async fn move_leader(cluster: &Cluster, rng: &mut Rng) -> Option<()> {
    let leader = cluster.leader_now().await?;
    let others: Vec<usize> = (0..cluster.len()).filter(|n| *n != leader).collect();
    if others.is_empty() {
        return None;
    }
    cluster.move_leader(*rng.pick(&others)).await.ok()
}
