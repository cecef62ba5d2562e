//! Wall clocks that jump, oscillate, or run at another rate. The monotonic clock stays right.

use super::context::Context;
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;

const HOUR_NS: i64 = 3_600_000_000_000;

/// How far an oscillating clock is ahead or behind.
const STROBE_NS: i64 = 200_000_000;

#[derive(Clone, Copy)]
enum Skew {
    /// The clock jumps by up to an hour.
    Step,
    /// The clock jumps back and forth.
    Strobe,
    /// The clock runs from a tenth to ten times as fast.
    Rate,
}

impl Skew {
    fn name(self) -> &'static str {
        match self {
            Self::Step => "step",
            Self::Strobe => "strobe",
            Self::Rate => "rate",
        }
    }

    /// Draws the error of one clock. The unit depends on the kind of skew: see [`WrongClock::error`].
    fn random_error(self, rng: &mut Rng) -> i64 {
        let per_mille = rng.below(2_001) as i64 - 1_000;
        match self {
            Self::Step => HOUR_NS / 1_000 * per_mille,
            Self::Strobe => STROBE_NS,
            // Down to -900,000 ppm, which is a tenth of the normal speed.
            Self::Rate if per_mille < 0 => 900 * per_mille,
            // Up to +9,000,000 ppm, which is ten times the normal speed.
            Self::Rate => 9_000 * per_mille,
        }
    }
}

struct WrongClock {
    member: usize,
    /// For a step or a strobe, the offset in nanoseconds. For a rate, the change of speed in parts per million (ppm).
    error: i64,
}

/// Changes the wall clocks of some members for a while.
pub(super) async fn skew(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let targets = ctx.random_targets().await;
    let leader = cluster.leader_now().await;
    let reads_before = wrong_reads(cluster, &targets)?;

    // Members with the same wrong time could agree and hide a bug, so each one gets its own error.
    let skew = *ctx.rng.pick(&[Skew::Step, Skew::Strobe, Skew::Rate]);
    let clocks: Vec<WrongClock> =
        targets.iter().map(|&member| WrongClock { member, error: skew.random_error(&mut ctx.rng) }).collect();
    let errors = clocks.iter().map(|clock| (ctx.name(clock.member), Edn::from(clock.error)));
    ctx.record("clock", Edn::map([("how", Edn::keyword(skew.name())), ("members", Edn::Map(errors.collect()))]));

    match skew {
        Skew::Step => {
            for clock in &clocks {
                cluster.shim(clock.member)?.shift_clock(clock.error)?;
            }
            ctx.sleep(500..4_000).await;
        }
        Skew::Rate => {
            for clock in &clocks {
                cluster.shim(clock.member)?.speed_clock(clock.error)?;
            }
            ctx.sleep(500..4_000).await;
        }
        Skew::Strobe => strobe(ctx, &clocks).await?,
    }
    ctx.record_leader_change(leader).await;

    for &member in &targets {
        let shim = cluster.shim(member)?;
        shim.shift_clock(0)?;
        shim.speed_clock(0)?;
    }
    ctx.record_healed("clock");
    if wrong_reads(cluster, &targets)? > reads_before {
        ctx.record_effect("a member read a wrong wall clock");
    }

    ctx.sleep(100..1_000).await;
    Ok(())
}

/// Sets the clocks behind and ahead in turn, every 10 ms.
async fn strobe(ctx: &mut Context<'_>, clocks: &[WrongClock]) -> Result<()> {
    let mut sign = -1;
    for _ in 0..30 + ctx.rng.below(200) {
        if ctx.is_over() {
            break;
        }
        for clock in clocks {
            ctx.cluster.shim(clock.member)?.shift_clock(sign * clock.error)?;
        }
        sign = -sign;
        ctx.sleep(10..11).await;
    }
    Ok(())
}

/// How many times these members have read a wrong wall clock so far.
fn wrong_reads(cluster: &Cluster, members: &[usize]) -> Result<i64> {
    let mut total = 0;
    for &member in members {
        let [_, _, wrong_reads] = cluster.shim(member)?.counts()?;
        total += wrong_reads;
    }
    Ok(total)
}
