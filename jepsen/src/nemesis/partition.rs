//! Network partitions, in the shapes that have broken real clusters.

use super::context::Context;
use super::random::sample;
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::rng::Rng;
use std::collections::BTreeSet;

/// One direction between two members: the sender, and the receiver.
pub(super) type Link = (usize, usize);

/// Every link between `count` members.
pub(super) fn all_links(count: usize) -> impl Iterator<Item = Link> {
    let pairs = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Partition {
    /// The name of its shape.
    pub(crate) shape: &'static str,
    /// The links that are cut.
    pub(crate) links: BTreeSet<Link>,
    /// The members that clients do not reach.
    pub(crate) cut_off_from_clients: Vec<usize>,
    /// The members outside a majority that stays fully connected, or `None` if there may be no such majority.
    minority: Option<Vec<usize>>,
}

impl Partition {
    /// Draws a partition of `count` members. Shapes that target a single member prefer the leader.
    pub(crate) fn draw(rng: &mut Rng, count: usize, leader: Option<usize>) -> Self {
        let order = sample(rng, count, count);
        let target = match leader {
            Some(leader) if rng.chance(60) => leader,
            _ => order[0],
        };

        match rng.below(8) {
            0 | 1 => Self::split("alone", count, vec![target]),
            2 => Self::halves(&order, target),
            3 => Self::ring(&order),
            4 => Self::bridge(&order),
            5 => Self::one_way(count, target, rng.chance(50)),
            6 => {
                let cut_off = if rng.chance(50) { vec![target] } else { order[..count.div_ceil(2)].to_vec() };
                Self { shape: "clients", cut_off_from_clients: cut_off, ..Self::default() }
            }
            _ => Self::cutting("random", all_links(count).filter(|_| rng.chance(40))),
        }
    }

    fn cutting(shape: &'static str, links: impl Iterator<Item = Link>) -> Self {
        Self { shape, links: links.collect(), ..Self::default() }
    }

    /// Separates a minority from the other members.
    fn split(shape: &'static str, count: usize, minority: Vec<usize>) -> Self {
        let crossing = all_links(count).filter(|(from, to)| minority.contains(from) != minority.contains(to));
        let partition = Self::cutting(shape, crossing);
        Self { minority: Some(minority), ..partition }
    }

    /// Two halves, with `target` in the smaller one.
    fn halves(order: &[usize], target: usize) -> Self {
        let mut minority = order[..order.len() / 2].to_vec();
        if !minority.is_empty() && !minority.contains(&target) {
            minority[0] = target;
        }
        Self::split("halves", order.len(), minority)
    }

    /// Arranges the members in a ring, in which they reach only their near neighbours. Each member then reaches a
    /// majority, but a different majority than every other member. In a ring of three, all members would be neighbours,
    /// so one pair is disconnected.
    fn ring(order: &[usize]) -> Self {
        let count = order.len();
        // How many neighbours a member reaches on each side.
        let reach = (count / 2).div_ceil(2);

        let is_cut = |&(from, to): &Link| {
            let distance = from.abs_diff(to);
            let is_far = distance.min(count - distance) > reach;
            let closes_small_ring = count <= 3 && distance == count - 1;
            is_far || closes_small_ring
        };
        Self::cutting("ring", all_links(count).filter(is_cut).map(|(from, to)| (order[from], order[to])))
    }

    /// Two halves, and one member between them that reaches both.
    fn bridge(order: &[usize]) -> Self {
        let bridge = order.len() / 2;
        let crossing = all_links(order.len()).filter(|&(from, to)| from.min(to) < bridge && bridge < from.max(to));
        Self::cutting("bridge", crossing.map(|(from, to)| (order[from], order[to])))
    }

    /// Cuts one direction of `target`'s links: it cannot send if `is_mute`, and cannot receive otherwise.
    fn one_way(count: usize, target: usize, is_mute: bool) -> Self {
        let partition = if is_mute {
            Self::cutting("mute", all_links(count).filter(|(from, _)| *from == target))
        } else {
            Self::cutting("deaf", all_links(count).filter(|(_, to)| *to == target))
        };
        Self { minority: Some(vec![target]), ..partition }
    }
}

/// Partitions the network for a while. One time in five, it cuts one link after the other, and heals them in another
/// order.
pub(super) async fn inject(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let leader = cluster.leader_now().await;
    let held_up_before = cluster.held_up();
    let partition = Partition::draw(&mut ctx.rng, cluster.len(), leader);
    let is_gradual = ctx.rng.chance(20);
    ctx.record("partition", describe(ctx, &partition));

    cut(ctx, &partition, is_gradual).await;

    let length_ms = ctx.rng.pick(&[200..1_000, 1_000..3_000, 3_000..6_000]).clone();
    ctx.sleep(length_ms).await;
    if let Some(minority) = &partition.minority {
        ctx.check_majority_serves(minority).await;
    }
    ctx.record_leader_change(leader).await;

    if is_gradual {
        heal_gradually(ctx, &partition).await;
    }
    cluster.heal();
    ctx.record_healed("partition");
    if cluster.held_up() > held_up_before {
        ctx.record_effect("the partition held data up");
    }

    ctx.sleep(200..1_500).await;
    Ok(())
}

fn describe(ctx: &Context<'_>, partition: &Partition) -> Edn {
    let links = partition.links.iter().map(|&(from, to)| Edn::Vector(vec![ctx.name(from), ctx.name(to)]));
    let cut_off = partition.cut_off_from_clients.iter().map(|member| ctx.name(*member));
    Edn::map([
        ("shape", Edn::keyword(partition.shape)),
        ("links", Edn::Vector(links.collect())),
        ("clients", Edn::Vector(cut_off.collect())),
    ])
}

async fn cut(ctx: &mut Context<'_>, partition: &Partition, is_gradual: bool) {
    let cluster = ctx.cluster;
    for &member in &partition.cut_off_from_clients {
        cluster.client_link(member, |link| link.is_cut = true);
    }

    let resets_connections = ctx.rng.chance(20);
    for &(from, to) in &partition.links {
        cluster.cut(from, to);
        if resets_connections {
            cluster.reset(from, to);
        }
        if is_gradual {
            ctx.sleep(50..300).await;
        }
    }
}

async fn heal_gradually(ctx: &mut Context<'_>, partition: &Partition) {
    let links: Vec<Link> = partition.links.iter().copied().collect();
    for position in sample(&mut ctx.rng, links.len(), links.len()) {
        let (from, to) = links[position];
        ctx.cluster.link(from, to, |link| link.is_cut = false);
        ctx.sleep(50..300).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// For each member, the number of members that it reaches in both directions, itself included.
    fn reached(cut: &Partition, count: usize) -> Vec<usize> {
        let both = |one, other| !cut.links.contains(&(one, other)) && !cut.links.contains(&(other, one));
        (0..count).map(|one| (0..count).filter(|other| *other == one || both(one, *other)).count()).collect()
    }

    #[test]
    fn each_shape_cuts_the_links_of_its_name() {
        let mut shapes = BTreeMap::new();
        for (count, seed) in [3, 5].into_iter().flat_map(|count| (0..200).map(move |seed| (count, seed))) {
            let cut = Partition::draw(&mut Rng::new(seed), count, Some(1));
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
                "clients" => assert!(cut.links.is_empty() && !cut.cut_off_from_clients.is_empty()),
                other => assert_eq!(other, "random"),
            }
            *shapes.entry(cut.shape).or_insert(0) += 1;
        }
        assert_eq!(shapes.len(), 8, "{shapes:?}");
    }
}
