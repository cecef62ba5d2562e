//! An operator's actions at a high rate: compactions, transfers of leadership, and defragmentations.

use super::context::Context;
use crate::client::{Client, threads};
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_checker::history::store::revision;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

/// Each compaction keeps a random number of revisions, below this bound.
const KEPT_REVISIONS: u64 = 300;

const DEFRAGMENT_TIMEOUT: Duration = Duration::from_millis(800);

#[derive(Clone, Copy)]
enum Action {
    Compact,
    MoveLeader,
    Defragment,
}

/// The actions that make up a storm, which is a rapid series of actions.
#[derive(Clone, Copy)]
enum Storm {
    Compactions,
    LeaderMoves,
    Mixed,
}

impl Storm {
    fn name(self) -> &'static str {
        match self {
            Self::Compactions => "compact",
            Self::LeaderMoves => "move-leader",
            Self::Mixed => "all",
        }
    }

    fn next_action(self, rng: &mut Rng) -> Action {
        let any = *rng.pick(&[Action::Compact, Action::MoveLeader, Action::Defragment]);
        match self {
            Self::Compactions => Action::Compact,
            Self::LeaderMoves => Action::MoveLeader,
            Self::Mixed => any,
        }
    }
}

/// Repeats one of the actions, or all of them, for a few seconds.
pub(super) async fn storm(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let storm = *ctx.rng.pick(&[Storm::Compactions, Storm::LeaderMoves, Storm::Mixed]);
    // The checkers need the compactions to explain later reads, so send them through a client that records its
    // requests.
    let mut client = Client::new(threads::ADMIN, &cluster.addresses(), None, ctx.recorder, ctx.rng.next_u64())?;
    ctx.record("admin", Edn::keyword(storm.name()));

    let mut has_compacted = false;
    let mut leader_moves = 0;
    for _ in 0..5 + ctx.rng.below(15) {
        if ctx.is_over() {
            break;
        }
        match storm.next_action(&mut ctx.rng) {
            Action::Compact => {
                let Ok(status) = cluster.status(ctx.random_member()).await else { continue };
                has_compacted |= compact(&mut client, revision(&status.header), &mut ctx.rng).await;
            }
            Action::MoveLeader => leader_moves += u32::from(move_leader(cluster, &mut ctx.rng).await),
            Action::Defragment => defragment(cluster, ctx.random_member()).await,
        }
        ctx.sleep(50..300).await;
    }
    ctx.record_healed("admin");

    // One storm counts for at most three effects, so that a run needs several storms.
    if has_compacted {
        ctx.record_effect("a compaction succeeded");
    }
    for _ in 0..leader_moves.min(2) {
        ctx.record_effect("the leader changed");
    }

    ctx.sleep(100..500).await;
    Ok(())
}

/// Compacts shortly before the newest revision, and returns whether that succeeded.
async fn compact(client: &mut Client, newest_revision: i64, rng: &mut Rng) -> bool {
    let revision = newest_revision - rng.below(KEPT_REVISIONS) as i64;
    if revision <= 0 {
        return false;
    }
    let physical = rng.chance(30);
    client.compact(revision, physical).await.is_ok()
}

/// Asks the leader to hand over to a random other member, and returns whether it did.
pub(crate) async fn move_leader(cluster: &Cluster, rng: &mut Rng) -> bool {
    let Some(leader) = cluster.leader_now().await else { return false };
    let followers: Vec<usize> = (0..cluster.len()).filter(|member| *member != leader).collect();
    if followers.is_empty() {
        return false;
    }
    cluster.move_leader(*rng.pick(&followers)).await.is_ok()
}

/// Defragments a member. The response does not matter, since the members' hashes are compared at the end.
async fn defragment(cluster: &Cluster, member: usize) {
    let Ok(mut client) = cluster.connect(member).await else { return };
    let _ = tokio::time::timeout(DEFRAGMENT_TIMEOUT, client.maintenance.defragment(pb::DefragmentRequest {})).await;
}
