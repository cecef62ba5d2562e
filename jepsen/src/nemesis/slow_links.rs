//! Links that delay data, lose packets, and close their connections.

use super::context::Context;
use super::partition::{Link, all_links};
use super::random::random_within;
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::proxy;
use std::time::Duration;

/// The links that are slow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The links between the clients and all members.
    Clients,
    /// The links between all members.
    All,
    /// The links from one member to the others.
    FromTarget,
    /// The links to one member from the others.
    ToTarget,
}

impl Scope {
    fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::All => "all",
            Self::FromTarget => "from",
            Self::ToTarget => "to",
        }
    }

    /// Whether a link between members is in the scope.
    fn contains(self, (from, to): Link, target: usize) -> bool {
        match self {
            Self::Clients => false,
            Self::All => true,
            Self::FromTarget => from == target,
            Self::ToTarget => to == target,
        }
    }
}

/// The random choices of one fault.
struct Plan {
    delay_ms: u64,
    loss_percent: u64,
    target: usize,
    scope: Scope,
    resets_connections: bool,
}

impl Plan {
    fn draw(ctx: &mut Context<'_>, leader: Option<usize>) -> Self {
        let range_ms = ctx.rng.pick(&[0..0, 5..25, 20..100, 100..500]).clone();
        let delay_ms = random_within(&mut ctx.rng, range_ms);
        // Without a delay, the fault needs losses to do anything.
        let loss_percent = if delay_ms == 0 || ctx.rng.chance(40) { 1 + ctx.rng.below(30) } else { 0 };

        let target = match leader {
            Some(leader) if ctx.rng.chance(60) => leader,
            _ => ctx.random_member(),
        };
        let scope = *ctx.rng.pick(&[Scope::Clients, Scope::All, Scope::FromTarget, Scope::ToTarget]);
        Self { delay_ms, loss_percent, target, scope, resets_connections: ctx.rng.chance(40) }
    }

    fn describe(&self, ctx: &Context<'_>) -> Edn {
        Edn::map([
            ("shape", Edn::keyword(self.scope.name())),
            ("member", ctx.name(self.target)),
            ("delay-ms", self.delay_ms.into()),
            ("loss-percent", self.loss_percent.into()),
            ("resets", Edn::Bool(self.resets_connections)),
        ])
    }
}

/// Slows some links down for a while.
pub(super) async fn inject(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let leader = cluster.leader_now().await;
    let held_up_before = cluster.held_up();
    let plan = Plan::draw(ctx, leader);
    ctx.record("slow", plan.describe(ctx));

    let delay = Duration::from_millis(plan.delay_ms);
    let slow = proxy::Link { is_cut: false, delay, loss_percent: plan.loss_percent };
    let links: Vec<Link> = all_links(cluster.len()).filter(|link| plan.scope.contains(*link, plan.target)).collect();
    for &(from, to) in &links {
        cluster.link(from, to, |link| *link = slow);
    }
    if plan.scope == Scope::Clients {
        for member in 0..cluster.len() {
            cluster.client_link(member, |link| *link = slow);
        }
    }

    for _ in 0..1 + ctx.rng.below(6) {
        ctx.sleep(100..1_000).await;
        if plan.resets_connections {
            reset_some_connections(ctx, &links);
        }
    }
    ctx.record_leader_change(leader).await;

    cluster.heal();
    ctx.record_healed("slow");
    if cluster.held_up() > held_up_before {
        ctx.record_effect("data arrived late");
    }

    ctx.sleep(100..1_000).await;
    Ok(())
}

/// Closes the connections of a random link. If `links` is empty, closes a random member's client connections instead.
fn reset_some_connections(ctx: &mut Context<'_>, links: &[Link]) {
    let cluster = ctx.cluster;
    if links.is_empty() {
        cluster.reset_clients(ctx.random_member());
    } else {
        let (from, to) = *ctx.rng.pick(links);
        cluster.reset(from, to);
    }
}
