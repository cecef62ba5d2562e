//! Faults of the store's members, of the control plane's processes, and of the links between them; actions of an operator.
//!
//! Two faults at a time, as in [`crate::nemesis`]: one of processes, one of links and history. So no fault undoes another.

use super::plane::{API, COMPONENTS, Plane};
use super::record::Record;
use super::trace::Trace;
use crate::nemesis::{draw_cut, move_leader, sample};
use anyhow::Result;
use mechi_client::Client;
use mechi_controller::keys;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Time between two compactions.
const STORM_PAUSE: Duration = Duration::from_millis(200);

/// The kinds of faults, in the order of a report.
pub(super) const KINDS: [&str; 8] = [
    "kill-store",
    "kill-control",
    "pause-store",
    "pause-control",
    "partition",
    "cut-control",
    "compact",
    "move-leader",
];

/// What the faults need.
pub(super) struct Context<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) plane: &'a Plane,
    pub(super) record: &'a Record,
    pub(super) trace: &'a Trace,
    /// A client of the store without proxies.
    pub(super) operator: &'a Client,
}

/// Members of the store, or processes of the control plane.
#[derive(Clone, Copy, Debug)]
enum Side {
    Store,
    Control,
}

/// What happens to them.
#[derive(Clone, Copy, Debug)]
enum How {
    Kill,
    Pause,
}

impl How {
    /// One of [`KINDS`].
    fn kind(self, side: Side) -> &'static str {
        match (self, side) {
            (Self::Kill, Side::Store) => "kill-store",
            (Self::Kill, Side::Control) => "kill-control",
            (Self::Pause, Side::Store) => "pause-store",
            (Self::Pause, Side::Control) => "pause-control",
        }
    }

    /// Its effect, for the trace.
    fn outcome(self) -> &'static str {
        match self {
            Self::Kill => "is down",
            Self::Pause => "is paused",
        }
    }
}

impl Context<'_> {
    /// Returns whether there was a process.
    fn stop(&self, side: Side, how: How, n: usize) -> Result<bool> {
        // A process that has crashed must not pass for a killed one.
        self.plane.ended().into_iter().for_each(|why| self.trace.finding(why));
        match (how, side) {
            (How::Kill, Side::Store) => self.cluster.kill(n),
            (How::Kill, Side::Control) => self.plane.server(n).kill(),
            (How::Pause, Side::Store) => self.cluster.freeze(n),
            (How::Pause, Side::Control) if self.plane.server(n).pid().is_none() => Ok(false),
            (How::Pause, Side::Control) => self.plane.server(n).freeze().map(|()| true),
        }
    }

    fn resume(&self, side: Side, how: How, n: usize) -> Result<()> {
        match (how, side) {
            (How::Kill, Side::Store) => self.cluster.spawn_only(n),
            (How::Kill, Side::Control) => self.plane.spawn(n),
            (How::Pause, Side::Store) => self.cluster.thaw(n),
            (How::Pause, Side::Control) => self.plane.thaw(n),
        }
    }
}

/// Injects faults until `end`.
///
/// - Errors: a process could not be handled; a fault may still be there.
pub(super) async fn run(ctx: &Context<'_>, seed: u64, end: Instant) -> Result<()> {
    let series = |number: u64| Series { ctx, rng: Rng::new(seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15)), end };
    let (mut processes, mut links) = (series(1), series(2));
    let processes = async {
        while !processes.is_over() {
            match processes.rng.below(4) {
                0 => {
                    let targets = processes.members().await;
                    processes.stop(Side::Store, How::Kill, &targets, 100..3_000).await?;
                }
                1 => {
                    let targets = processes.processes();
                    processes.stop(Side::Control, How::Kill, &targets, 0..4_000).await?;
                }
                2 => {
                    let targets = processes.members().await;
                    processes.stop(Side::Store, How::Pause, &targets, 200..5_000).await?;
                }
                _ => {
                    let targets = processes.processes();
                    // Mostly longer than a leader's lease, so that a resumed leader still believes that it leads.
                    processes.stop(Side::Control, How::Pause, &targets, 500..8_000).await?;
                }
            }
            processes.hold(300..2_000).await;
        }
        anyhow::Ok(())
    };
    let links = async {
        while !links.is_over() {
            match links.rng.below(4) {
                0 => links.partition().await,
                1 => links.cut_control().await,
                2 => links.compact().await,
                _ => links.move_leader().await,
            }
            links.hold(300..2_000).await;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(processes, links).map(|_| ())
}

/// Faults that follow each other.
struct Series<'a> {
    ctx: &'a Context<'a>,
    rng: Rng,
    end: Instant,
}

impl Series<'_> {
    fn is_over(&self) -> bool {
        Instant::now() >= self.end
    }

    /// Waits so many milliseconds, but not beyond the end.
    async fn hold(&mut self, milliseconds: Range<u64>) {
        let wait = milliseconds.start + self.rng.below(milliseconds.end.saturating_sub(milliseconds.start));
        let until = (Instant::now() + Duration::from_millis(wait)).min(self.end);
        tokio::time::sleep_until(until.into()).await;
    }

    /// Mostly the leader, sometimes any member, rarely all.
    async fn members(&mut self) -> Vec<usize> {
        let count = self.ctx.cluster.len();
        let any = self.rng.below(count as u64) as usize;
        match self.rng.below(10) {
            0..6 => vec![self.ctx.cluster.leader_now().await.unwrap_or(any)],
            6..9 => vec![any],
            _ => (0..count).collect(),
        }
    }

    /// Mostly a leading replica, sometimes an API server or any process, rarely a whole component or the fake nodes.
    fn processes(&mut self) -> Vec<usize> {
        let plane = self.ctx.plane;
        let component = *self.rng.pick(&COMPONENTS);
        let of = |name: &str| (0..plane.len()).filter(|n| plane.name(*n).starts_with(name)).collect::<Vec<usize>>();
        let leader = self.ctx.record.with(|cache| {
            let held = cache.coord(&keys::election(component))?;
            Some(String::from_utf8_lossy(&held.value).into_owned())
        });
        let any = self.rng.below(plane.nodes() as u64) as usize;
        match self.rng.below(10) {
            0..4 => vec![leader.and_then(|name| plane.of_identity(&name)).unwrap_or(any)],
            4..7 => vec![*self.rng.pick(&of(API))],
            7 => vec![any],
            8 => of(component),
            _ => vec![plane.nodes()],
        }
    }

    fn member_names(&self, targets: &[usize]) -> String {
        targets.iter().map(|n| self.ctx.cluster.name(*n)).collect::<Vec<_>>().join(", ")
    }

    fn process_names(&self, targets: &[usize]) -> String {
        targets.iter().map(|n| self.ctx.plane.name(*n)).collect::<Vec<_>>().join(", ")
    }

    /// Kills or pauses some processes for a while.
    async fn stop(&mut self, side: Side, how: How, targets: &[usize], milliseconds: Range<u64>) -> Result<()> {
        let (kind, ctx) = (how.kind(side), self.ctx);
        let name = |n: usize| match side {
            Side::Store => ctx.cluster.name(n),
            Side::Control => ctx.plane.name(n),
        };
        ctx.trace.fault(kind, &targets.iter().map(|n| name(*n)).collect::<Vec<_>>().join(", "));
        for n in targets {
            if ctx.stop(side, how, *n)? {
                ctx.trace.effect(kind, &format!("{} {}", name(*n), how.outcome()));
            }
        }
        self.hold(milliseconds).await;
        targets.iter().try_for_each(|n| ctx.resume(side, how, *n))
    }

    /// Cuts links between members, or between members and clients.
    async fn partition(&mut self) {
        let (kind, cluster, plane) = ("partition", self.ctx.cluster, self.ctx.plane);
        let leader = cluster.leader_now().await;
        let cut = draw_cut(&mut self.rng, cluster.len(), leader);
        self.ctx.trace.fault(kind, &format!("{}: {:?}, clients of {:?}", cut.shape, cut.links, cut.clients));
        let held = || cluster.held_up() + (0..plane.len()).map(|n| plane.held_up(n)).sum::<u64>();
        let before = held();
        for (from, to) in &cut.links {
            cluster.cut(*from, *to);
        }
        cut.clients.iter().for_each(|n| cluster.client_link(*n, |link| link.is_cut = true));
        (0..plane.len()).for_each(|n| plane.cut(n, &cut.clients, true));
        self.hold(500..6_000).await;
        cluster.heal();
        (0..plane.len()).for_each(|n| plane.cut(n, &cut.clients, false));
        if held() > before {
            self.ctx.trace.effect(kind, "data was held up");
        }
    }

    /// Cuts a process of the control plane off from all members or from some.
    async fn cut_control(&mut self) {
        let (kind, plane, count) = ("cut-control", self.ctx.plane, self.ctx.cluster.len());
        let targets = self.processes();
        let size = if self.rng.chance(70) { count } else { 1 + self.rng.below(count as u64) as usize };
        let members = sample(&mut self.rng, count, size);
        let about = format!("{} from {}", self.process_names(&targets), self.member_names(&members));
        self.ctx.trace.fault(kind, &about);
        let held = || targets.iter().map(|n| plane.held_up(*n)).sum::<u64>();
        let before = held();
        targets.iter().for_each(|n| plane.cut(*n, &members, true));
        self.hold(500..8_000).await;
        targets.iter().for_each(|n| plane.cut(*n, &members, false));
        if held() > before {
            self.ctx.trace.effect(kind, "data was held up");
        }
    }

    /// Compacts repeatedly at the last revision that the recorder has seen.
    async fn compact(&mut self) {
        let kind = "compact";
        let times = 5 + self.rng.below(20);
        self.ctx.trace.fault(kind, &format!("{times} times"));
        let mut last = 0;
        for _ in 0..times {
            if self.is_over() {
                break;
            }
            let revision = self.ctx.record.through();
            if revision > last && self.ctx.operator.compact(revision).await.is_ok() {
                last = revision;
            }
            tokio::time::sleep(STORM_PAUSE).await;
        }
        if last > 0 {
            self.ctx.trace.effect(kind, &format!("history begins at {last}"));
        }
    }

    async fn move_leader(&mut self) {
        let (kind, cluster) = ("move-leader", self.ctx.cluster);
        let times = 1 + self.rng.below(5);
        self.ctx.trace.fault(kind, &format!("{times} times"));
        let mut moved = 0;
        for _ in 0..times {
            moved += u32::from(move_leader(cluster, &mut self.rng).await.is_some());
            self.hold(200..1_500).await;
        }
        if moved > 0 {
            self.ctx.trace.effect(kind, &format!("{moved} times"));
        }
    }
}
