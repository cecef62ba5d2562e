//! Partitions in the shapes that have broken clusters, in one direction or both, and slow links.

use super::context::{Context, sample};
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::proxy::Link;
use mechi_harness::rng::Rng;
use std::collections::BTreeSet;
use std::time::Duration;

/// A partition: directed links that are cut, and members that clients do not reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) shape: &'static str,
    pub(crate) links: BTreeSet<(usize, usize)>,
    pub(crate) clients: Vec<usize>,
    /// The members outside a majority that stays fully connected; `None` if there may be no such majority.
    minority: Option<Vec<usize>>,
}

impl Cut {
    /// Cuts both directions between the members for which `apart` returns true.
    fn between(shape: &'static str, count: usize, apart: impl Fn(usize, usize) -> bool) -> Self {
        let all = (0..count).flat_map(|one| (0..count).map(move |other| (one, other)));
        let links = all.filter(|(one, other)| one != other && (apart(*one, *other) || apart(*other, *one)));
        Self { shape, links: links.collect(), ..Self::default() }
    }
}

/// Draws a partition of `count` members.
pub(crate) fn draw(rng: &mut Rng, count: usize, leader: Option<usize>) -> Cut {
    let order = sample(rng, count, count);
    let alone = match leader {
        Some(leader) if rng.chance(60) => leader,
        _ => order[0],
    };
    let place = |n: usize| order.iter().position(|other| *other == n).unwrap_or(0);
    match rng.below(8) {
        0 | 1 => Cut { minority: Some(vec![alone]), ..Cut::between("alone", count, |one, _| one == alone) },
        2 => {
            // The leader more often than not in the minority.
            let mut minority = order[..count / 2].to_vec();
            if !minority.is_empty() && !minority.contains(&alone) {
                minority[0] = alone;
            }
            let cut = Cut::between("halves", count, |one, other| minority.contains(&one) != minority.contains(&other));
            Cut { minority: Some(minority), ..cut }
        }
        3 => {
            // Each member reaches a majority, and no two reach the same one, as far as the number of members allows.
            let reach = (count / 2).div_ceil(2);
            Cut::between("ring", count, |one, other| {
                let apart = place(one).abs_diff(place(other));
                let is_far = apart.min(count - apart) > reach;
                is_far || count <= 3 && apart == count - 1
            })
        }
        4 => {
            // Only one member reaches both halves.
            let bridge = count / 2;
            let side = |n: usize| place(n).cmp(&bridge) as i8;
            Cut::between("bridge", count, |one, other| side(one) * side(other) < 0)
        }
        5 => {
            // One member receives and cannot send, or the other way round.
            let is_mute = rng.chance(50);
            let others = (0..count).filter(|other| *other != alone);
            let links = others.map(|other| if is_mute { (alone, other) } else { (other, alone) }).collect();
            let shape = if is_mute { "mute" } else { "deaf" };
            Cut { shape, links, minority: Some(vec![alone]), ..Cut::default() }
        }
        6 => {
            let clients = if rng.chance(50) { vec![alone] } else { order[..count.div_ceil(2)].to_vec() };
            Cut { shape: "clients", clients, ..Cut::default() }
        }
        _ => {
            let links = (0..count).flat_map(|one| (0..count).map(move |other| (one, other)));
            let links = links.filter(|(one, other)| one != other);
            Cut { shape: "random", links: links.filter(|_| rng.chance(40)).collect(), ..Cut::default() }
        }
    }
}

/// Cuts links for a while; one time of five, one link after the other, healed in another order.
pub(super) async fn partition(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, leader) = (ctx.cluster, ctx.cluster.leader_now().await);
    let before = cluster.held_up();
    let cut = draw(&mut ctx.rng, cluster.len(), leader);
    let (is_slow, mut links) = (ctx.rng.chance(20), cut.links.iter().copied().collect::<Vec<_>>());
    let links_edn =
        links.iter().map(|(from, to)| Edn::Vector(vec![Edn::text(cluster.name(*from)), Edn::text(cluster.name(*to))]));
    let clients = cut.clients.iter().map(|n| Edn::text(cluster.name(*n))).collect();
    let about = [
        ("shape", Edn::keyword(cut.shape)),
        ("links", Edn::Vector(links_edn.collect())),
        ("clients", Edn::Vector(clients)),
    ];
    ctx.begin("partition", Edn::map(about));
    for n in &cut.clients {
        cluster.client_link(*n, |link| link.is_cut = true);
    }
    let resets = ctx.rng.chance(20);
    for (from, to) in &links {
        cluster.cut(*from, *to);
        if resets {
            cluster.reset(*from, *to);
        }
        if is_slow {
            ctx.hold(50..300).await;
        }
    }
    match ctx.rng.below(3) {
        0 => ctx.hold(200..1_000).await,
        1 => ctx.hold(1_000..3_000).await,
        _ => ctx.hold(3_000..6_000).await,
    }
    if let Some(minority) = &cut.minority {
        ctx.others_serve(minority).await;
    }
    ctx.note_leader(leader).await;
    if is_slow {
        let order = sample(&mut ctx.rng, links.len(), links.len());
        links = order.into_iter().map(|place| links[place]).collect();
        for (from, to) in links {
            cluster.link(from, to, |link| link.is_cut = false);
            ctx.hold(50..300).await;
        }
    }
    cluster.heal();
    ctx.healed("partition");
    if cluster.held_up() > before {
        ctx.effect("the partition held data up");
    }
    ctx.hold(200..1_500).await;
    Ok(())
}

/// Delays, losses and resets on some links.
pub(super) async fn slow(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, count) = (ctx.cluster, ctx.cluster.len());
    let leader = cluster.leader_now().await;
    let before = cluster.held_up();
    let delay = match ctx.rng.below(4) {
        0 => 0,
        1 => 5 + ctx.rng.below(20),
        2 => 20 + ctx.rng.below(80),
        _ => 100 + ctx.rng.below(400),
    };
    let loss_percent = if delay == 0 || ctx.rng.chance(40) { 1 + ctx.rng.below(30) } else { 0 };
    let slow = Link { is_cut: false, delay: Duration::from_millis(delay), loss_percent };
    let alone = match leader {
        Some(leader) if ctx.rng.chance(60) => leader,
        _ => ctx.rng.below(count as u64) as usize,
    };
    let (shape, links): (_, Vec<(usize, usize)>) = match ctx.rng.below(4) {
        0 => ("clients", vec![]),
        1 => ("all", (0..count).flat_map(|one| (0..count).map(move |other| (one, other))).collect()),
        2 => ("from", (0..count).map(|other| (alone, other)).collect()),
        _ => ("to", (0..count).map(|other| (other, alone)).collect()),
    };
    let resets = ctx.rng.chance(40);
    let about = [
        ("shape", Edn::keyword(shape)),
        ("member", Edn::text(cluster.name(alone))),
        ("delay-ms", delay.into()),
        ("loss-percent", loss_percent.into()),
        ("resets", Edn::Bool(resets)),
    ];
    ctx.begin("slow", Edn::map(about));
    let links: Vec<_> = links.into_iter().filter(|(one, other)| one != other).collect();
    links.iter().for_each(|(from, to)| cluster.link(*from, *to, |link| *link = slow));
    if shape == "clients" {
        (0..count).for_each(|n| cluster.client_link(n, |link| *link = slow));
    }
    for _ in 0..1 + ctx.rng.below(6) {
        ctx.hold(100..1_000).await;
        match links.is_empty() {
            true if resets => cluster.reset_clients(ctx.rng.below(count as u64) as usize),
            false if resets => {
                let (from, to) = *ctx.rng.pick(&links);
                cluster.reset(from, to);
            }
            _ => {}
        }
    }
    ctx.note_leader(leader).await;
    cluster.heal();
    ctx.healed("slow");
    if cluster.held_up() > before {
        ctx.effect("data arrived late");
    }
    ctx.hold(100..1_000).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// For each member, the number of members that it reaches in both directions, itself included.
    fn reached(cut: &Cut, count: usize) -> Vec<usize> {
        let both = |one, other| !cut.links.contains(&(one, other)) && !cut.links.contains(&(other, one));
        (0..count).map(|one| (0..count).filter(|other| *other == one || both(one, *other)).count()).collect()
    }

    #[test]
    fn each_shape_cuts_the_links_of_its_name() {
        let mut shapes = BTreeMap::new();
        for (count, seed) in [3, 5].into_iter().flat_map(|count| (0..200).map(move |seed| (count, seed))) {
            let cut = draw(&mut Rng::new(seed), count, Some(1));
            let mut reached = reached(&cut, count);
            reached.sort_unstable();
            let majority = count / 2 + 1;
            match cut.shape {
                "alone" => assert_eq!((reached[0], reached[1]), (1, count - 1), "{cut:?}"),
                "halves" => assert_eq!((reached[0], reached[count - 1]), (count / 2, majority), "{cut:?}"),
                "ring" => {
                    assert!(!cut.links.is_empty() && reached.iter().all(|reached| *reached >= majority), "{cut:?}");
                }
                "bridge" => assert_eq!((reached[0], reached[count - 1]), (majority, count), "{cut:?}"),
                "mute" | "deaf" => {
                    assert_eq!(cut.links.len(), count - 1);
                    assert!(cut.links.iter().all(|(one, other)| !cut.links.contains(&(*other, *one))));
                }
                "clients" => assert!(cut.links.is_empty() && !cut.clients.is_empty()),
                other => assert_eq!(other, "random"),
            }
            *shapes.entry(cut.shape).or_insert(0) += 1;
        }
        assert_eq!(shapes.len(), 8, "{shapes:?}");
    }
}
