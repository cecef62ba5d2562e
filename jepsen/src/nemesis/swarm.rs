//! A random half of all kinds of faults, two at a time: one of processes and disks, one of links, clocks and operators.

use super::context::{Context, Schedule};
use super::{Nemesis, has_failpoints, inject};
use crate::recorder::Recorder;
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use std::sync::Arc;

use Nemesis as N;

/// All kinds but `none` and `all`.
pub(super) fn kinds() -> impl Iterator<Item = Nemesis> {
    Nemesis::ALL.into_iter().filter(|one| !matches!(one, N::None | N::All))
}

/// Whether a fault concerns links, clocks or operators. The others never run at the same time, since one of them could undo
/// another.
fn is_of_links(one: Nemesis) -> bool {
    matches!(one, N::Partition | N::Slow | N::Clock | N::Admin)
}

pub(super) async fn run(cluster: &Cluster, recorder: &Arc<Recorder>, seed: u64, schedule: Schedule) -> Result<()> {
    let mut rng = Rng::new(seed ^ 0x73_7761_726d);
    let kind = cluster.members[0].kind;
    let without = |one: &Nemesis| *one == N::Failpoint && !has_failpoints(cluster, 0);
    let (links, processes): (Vec<_>, Vec<_>) =
        kinds().filter(|one| one.impossible(kind).is_none() && !without(one)).partition(|one| is_of_links(*one));
    let mut draw = |possible: &[Nemesis]| {
        let drawn: Vec<_> = possible.iter().copied().filter(|_| rng.chance(50)).collect();
        if drawn.is_empty() { vec![*rng.pick(possible)] } else { drawn }
    };
    let drawn = [draw(&processes), draw(&links)];
    let names = |kinds: &Vec<Nemesis>| Edn::Vector(kinds.iter().map(|one| Edn::keyword(one.name())).collect());
    recorder.nemesis("swarm", Edn::Vector(drawn.iter().map(names).collect()));
    let run = |number: u64, kinds: Vec<Nemesis>| async move {
        let mut ctx = Context::new(cluster, recorder, seed, schedule);
        ctx.is_shared = true;
        // Both have the same victims, and other random numbers.
        ctx.rng = Rng::new(seed ^ number.wrapping_mul(0x9e37_79b9));
        while !ctx.is_over() {
            let one = *ctx.rng.pick(&kinds);
            inject(one, &mut ctx).await?;
        }
        anyhow::Ok(())
    };
    let [processes, links] = drawn;
    tokio::try_join!(run(1, processes), run(2, links)).map(|_| ())
}
