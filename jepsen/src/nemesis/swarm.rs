//! The nemesis `all`: a random half of all kinds of faults, two at a time.
//!
//! Two series of faults run side by side. One injects the faults of processes and disks. These never overlap, since one
//! of them could undo another. The other series injects the faults of links, clocks and operators.

use super::context::{Context, Schedule};
use super::{Nemesis, has_failpoints, inject};
use crate::recorder::Recorder;
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use std::sync::Arc;

/// All kinds but `none` and `all`.
pub(super) fn kinds() -> impl Iterator<Item = Nemesis> {
    Nemesis::ALL.into_iter().filter(|nemesis| !matches!(nemesis, Nemesis::None | Nemesis::All))
}

pub(super) async fn run(cluster: &Cluster, recorder: &Arc<Recorder>, seed: u64, schedule: Schedule) -> Result<()> {
    let possible = kinds().filter(|nemesis| is_possible(*nemesis, cluster));
    let (environment_faults, process_faults): (Vec<Nemesis>, Vec<Nemesis>) =
        possible.partition(affects_only_environment);

    let mut rng = Rng::new(seed ^ 0x73_7761_726d);
    let process_faults = random_half(&mut rng, &process_faults);
    let environment_faults = random_half(&mut rng, &environment_faults);
    recorder.nemesis("swarm", Edn::Vector(vec![names(&process_faults), names(&environment_faults)]));

    // Create both contexts from one seed, so that they agree on the members whose files may be damaged. Then give each
    // series its own random numbers.
    let context = |series: u64| {
        let mut ctx = Context::new(cluster, recorder, seed, schedule);
        ctx.has_concurrent_faults = true;
        ctx.rng = Rng::new(seed ^ series.wrapping_mul(0x9e37_79b9));
        ctx
    };
    tokio::try_join!(run_series(context(1), &process_faults), run_series(context(2), &environment_faults))?;
    Ok(())
}

fn is_possible(nemesis: Nemesis, cluster: &Cluster) -> bool {
    if nemesis.why_impossible(cluster.members[0].kind).is_some() {
        return false;
    }
    nemesis != Nemesis::Failpoint || has_failpoints(cluster, 0)
}

/// Whether a fault leaves the members' processes and files alone.
fn affects_only_environment(nemesis: &Nemesis) -> bool {
    matches!(nemesis, Nemesis::Partition | Nemesis::Slow | Nemesis::Clock | Nemesis::Admin)
}

/// About half of the kinds, and at least one.
fn random_half(rng: &mut Rng, kinds: &[Nemesis]) -> Vec<Nemesis> {
    let chosen: Vec<Nemesis> = kinds.iter().copied().filter(|_| rng.chance(50)).collect();
    if chosen.is_empty() { vec![*rng.pick(kinds)] } else { chosen }
}

fn names(kinds: &[Nemesis]) -> Edn {
    Edn::Vector(kinds.iter().map(|nemesis| Edn::keyword(nemesis.name())).collect())
}

async fn run_series(mut ctx: Context<'_>, kinds: &[Nemesis]) -> Result<()> {
    while !ctx.is_over() {
        let nemesis = *ctx.rng.pick(kinds);
        inject(nemesis, &mut ctx).await?;
    }
    Ok(())
}
