//! Faults of the store's members, of the control plane's processes, and of the links between them.
//!
//! Two series of faults run side by side, as with the nemesis `all`. One kills and pauses processes. The other cuts
//! links and performs an operator's actions: compactions and transfers of leadership. The series act on different
//! things, so neither undoes a fault of the other.

use super::Run;
use super::processes::{Plane, Process};
use super::recorder::{Audit, Recorder};
use crate::nemesis::{self, Partition, random_duration, sample};
use anyhow::Result;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The time between two compactions of one fault.
const COMPACTION_PAUSE: Duration = Duration::from_millis(200);

const KILL_STORE: &str = "kill-store";
const KILL_CONTROL: &str = "kill-control";
const PAUSE_STORE: &str = "pause-store";
const PAUSE_CONTROL: &str = "pause-control";
const PARTITION: &str = "partition";
const CUT_CONTROL: &str = "cut-control";
const COMPACT: &str = "compact";
const MOVE_LEADER: &str = "move-leader";

/// The kinds of faults, in the order of a report.
pub(crate) const KINDS: [&str; 8] =
    [KILL_STORE, KILL_CONTROL, PAUSE_STORE, PAUSE_CONTROL, PARTITION, CUT_CONTROL, COMPACT, MOVE_LEADER];

/// Chooses the processes of the control plane that a fault hits.
pub(crate) type ChooseVictims<A> = for<'a> fn(&'a Plane, &Recorder<A>, &mut Rng) -> Vec<&'a Process>;

/// Injects faults until `end`.
///
/// # Errors
///
/// Fails if a process cannot be signalled or started. A fault may then still be in place.
pub(super) async fn run<A: Audit>(run: &Run<A>, choose_victims: ChooseVictims<A>, end: Instant) -> Result<()> {
    let series = |number: u64| {
        let rng = Rng::new(run.options.seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Series { run, choose_victims, rng, end }
    };
    tokio::try_join!(series(1).disturb_processes(), series(2).disturb_environment())?;
    Ok(())
}

/// Heals all faults, and waits until the store serves.
///
/// # Errors
///
/// Fails if a process cannot be signalled or started, or if a member does not serve again.
pub(super) async fn heal(cluster: &Cluster, plane: &Plane) -> Result<()> {
    cluster.heal();
    for member in 0..cluster.len() {
        nemesis::revive(cluster, member)?;
    }
    plane.heal()?;
    cluster.wait_until_all_serve().await
}

/// A process that a fault kills or pauses.
#[derive(Clone, Copy)]
enum Victim<'a> {
    Member(&'a Cluster, usize),
    Control(&'a Process),
}

#[derive(Clone, Copy)]
enum Stop {
    Kill,
    Pause,
}

impl Victim<'_> {
    fn name(&self) -> &str {
        match *self {
            Self::Member(cluster, member) => cluster.name(member),
            Self::Control(process) => process.name(),
        }
    }

    /// Returns whether the process was running.
    fn stop(self, how: Stop) -> Result<bool> {
        match (self, how) {
            (Self::Member(cluster, member), Stop::Kill) => cluster.kill(member),
            (Self::Member(cluster, member), Stop::Pause) => cluster.freeze(member),
            (Self::Control(process), Stop::Kill) => process.kill(),
            (Self::Control(process), Stop::Pause) => process.freeze(),
        }
    }

    fn resume(self, how: Stop) -> Result<()> {
        match (self, how) {
            (Self::Member(cluster, member), Stop::Kill) => cluster.spawn_only(member),
            (Self::Member(cluster, member), Stop::Pause) => cluster.thaw(member),
            (Self::Control(process), Stop::Kill) => process.spawn(),
            (Self::Control(process), Stop::Pause) => process.thaw(),
        }
    }
}

/// Faults that follow each other.
struct Series<'a, A> {
    run: &'a Run<A>,
    choose_victims: ChooseVictims<A>,
    rng: Rng,
    end: Instant,
}

impl<'a, A: Audit> Series<'a, A> {
    async fn disturb_processes(mut self) -> Result<()> {
        while !self.is_over() {
            match self.rng.below(4) {
                0 => self.stop_members(KILL_STORE, Stop::Kill, 100..3_000).await?,
                1 => self.stop_control(KILL_CONTROL, Stop::Kill, 0..4_000).await?,
                2 => self.stop_members(PAUSE_STORE, Stop::Pause, 200..5_000).await?,
                // Most of these pauses outlast a leader's lease, so the process resumes in the false belief that it is
                // still the leader.
                _ => self.stop_control(PAUSE_CONTROL, Stop::Pause, 500..8_000).await?,
            }
            self.sleep(300..2_000).await;
        }
        Ok(())
    }

    async fn disturb_environment(mut self) -> Result<()> {
        while !self.is_over() {
            match self.rng.below(4) {
                0 => self.partition().await,
                1 => self.cut_control().await,
                2 => self.compact().await,
                _ => self.move_leader().await,
            }
            self.sleep(300..2_000).await;
        }
        Ok(())
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.end
    }

    /// Sleeps for a random time within a range of milliseconds, but not beyond the end.
    async fn sleep(&mut self, range_ms: Range<u64>) {
        let until = Instant::now() + random_duration(&mut self.rng, range_ms);
        tokio::time::sleep_until(until.min(self.end).into()).await;
    }

    /// Chooses the members for a fault: mostly the store's leader, sometimes any member, and rarely all.
    async fn random_members(&mut self) -> Vec<usize> {
        let cluster = &self.run.cluster;
        let any = self.rng.below(cluster.len() as u64) as usize;
        match self.rng.below(10) {
            0..6 => vec![cluster.leader_now().await.unwrap_or(any)],
            6..9 => vec![any],
            _ => (0..cluster.len()).collect(),
        }
    }

    fn random_processes(&mut self) -> Vec<&'a Process> {
        (self.choose_victims)(&self.run.plane, &self.run.recorder, &mut self.rng)
    }

    async fn stop_members(&mut self, kind: &'static str, how: Stop, length_ms: Range<u64>) -> Result<()> {
        let cluster = &self.run.cluster;
        let victims = self.random_members().await.into_iter().map(|member| Victim::Member(cluster, member)).collect();
        self.stop(kind, how, victims, length_ms).await
    }

    async fn stop_control(&mut self, kind: &'static str, how: Stop, length_ms: Range<u64>) -> Result<()> {
        let victims = self.random_processes().into_iter().map(Victim::Control).collect();
        self.stop(kind, how, victims, length_ms).await
    }

    /// Kills or pauses some processes for a while.
    async fn stop(
        &mut self,
        kind: &'static str,
        how: Stop,
        victims: Vec<Victim<'_>>,
        length_ms: Range<u64>,
    ) -> Result<()> {
        let trace = &self.run.trace;
        trace.fault(kind, &join_names(victims.iter().map(Victim::name)));

        let state = match how {
            Stop::Kill => "is down",
            Stop::Pause => "is paused",
        };
        for victim in &victims {
            // Check for crashes first, or a crashed process would be mistaken for one that this fault has killed.
            self.run.check_processes();
            if victim.stop(how)? {
                trace.effect(kind, &format!("{} {state}", victim.name()));
            }
        }

        self.sleep(length_ms).await;
        for victim in victims {
            victim.resume(how)?;
        }
        Ok(())
    }

    /// Cuts links between members, or between members and their clients, which include the control plane.
    async fn partition(&mut self) {
        let Run { cluster, plane, trace, .. } = self.run;
        let leader = cluster.leader_now().await;
        let Partition { shape, links, cut_off_from_clients: cut_off, .. } =
            Partition::draw(&mut self.rng, cluster.len(), leader);
        trace.fault(PARTITION, &format!("{shape}: {links:?}, clients of {cut_off:?}"));

        let held_up = || cluster.held_up() + plane.processes().iter().map(Process::held_up).sum::<u64>();
        let held_up_before = held_up();
        for &(from, to) in &links {
            cluster.cut(from, to);
        }
        for &member in &cut_off {
            cluster.client_link(member, |link| link.is_cut = true);
        }
        for process in plane.processes() {
            process.set_cut(&cut_off, true);
        }

        self.sleep(500..6_000).await;

        cluster.heal();
        for process in plane.processes() {
            process.set_cut(&cut_off, false);
        }
        if held_up() > held_up_before {
            trace.effect(PARTITION, "data was held up");
        }
    }

    /// Cuts processes of the control plane off from all members, or from some.
    async fn cut_control(&mut self) {
        let Run { cluster, trace, .. } = self.run;
        let processes = self.random_processes();
        let count = if self.rng.chance(70) { cluster.len() } else { 1 + self.rng.below(cluster.len() as u64) as usize };
        let members = sample(&mut self.rng, cluster.len(), count);

        let process_names = join_names(processes.iter().map(|process| process.name()));
        let member_names = join_names(members.iter().map(|member| cluster.name(*member)));
        trace.fault(CUT_CONTROL, &format!("{process_names} from {member_names}"));

        let held_up = || processes.iter().map(|process| process.held_up()).sum::<u64>();
        let held_up_before = held_up();
        for process in &processes {
            process.set_cut(&members, true);
        }

        self.sleep(500..8_000).await;

        for process in &processes {
            process.set_cut(&members, false);
        }
        if held_up() > held_up_before {
            trace.effect(CUT_CONTROL, "data was held up");
        }
    }

    /// Compacts repeatedly, each time at the last revision that the recorder has seen.
    async fn compact(&mut self) {
        let Run { recorder, trace, operator, .. } = self.run;
        let times = 5 + self.rng.below(20);
        trace.fault(COMPACT, &format!("{times} times"));

        let mut compact_revision = 0;
        for _ in 0..times {
            if self.is_over() {
                break;
            }
            let revision = recorder.revision();
            if revision > compact_revision && operator.compact(revision).await.is_ok() {
                compact_revision = revision;
            }
            tokio::time::sleep(COMPACTION_PAUSE).await;
        }

        if compact_revision > 0 {
            trace.effect(COMPACT, &format!("history begins at {compact_revision}"));
        }
    }

    async fn move_leader(&mut self) {
        let Run { cluster, trace, .. } = self.run;
        let times = 1 + self.rng.below(5);
        trace.fault(MOVE_LEADER, &format!("{times} times"));

        let mut moves = 0;
        for _ in 0..times {
            moves += u32::from(nemesis::move_leader(cluster, &mut self.rng).await);
            self.sleep(200..1_500).await;
        }

        if moves > 0 {
            trace.effect(MOVE_LEADER, &format!("{moves} times"));
        }
    }
}

fn join_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.collect::<Vec<_>>().join(", ")
}
