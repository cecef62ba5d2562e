//! What every kind of fault uses: the cluster, the recorder, random choices, and the time that is left.

use super::random::{random_duration, sample};
use crate::limits::CONVERGE_MAX;
use crate::recorder::Recorder;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::{Cluster, LATE, Outcome};
use mechi_harness::rng::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a majority without faults may take to serve again.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Extra time after the faults have had enough visible consequences ([`Schedule::effects`]), so that the last fault can
/// finish.
const LAST_FAULT_LENGTH: Duration = Duration::from_secs(1);

/// When the faults end.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The planned end.
    pub end: Instant,
    /// The required number of effects, which are observed consequences of faults, such as a change of leader. Until it
    /// is reached, the faults continue past `end`, for at most [`CONVERGE_MAX`].
    pub effects: u64,
}

/// The state of one series of faults.
pub(super) struct Context<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) recorder: &'a Arc<Recorder>,
    pub(super) rng: Rng,
    schedule: Schedule,
    /// Whether another series injects faults at the same time. A member may then have a good reason not to serve.
    pub(super) has_concurrent_faults: bool,
    /// A minority that stays the same during the whole run. Only its files are damaged, so that a majority of the disks
    /// is always intact.
    victims: Vec<usize>,
}

impl<'a> Context<'a> {
    pub(super) fn new(cluster: &'a Cluster, recorder: &'a Arc<Recorder>, seed: u64, schedule: Schedule) -> Self {
        // The victims depend on the seed alone, so that two series of one run choose the same victims.
        let mut rng = Rng::new(seed ^ 0x6e65_6d65_7369);
        let victims = sample(&mut rng, cluster.len(), minority_size(cluster.len()));
        Self { cluster, recorder, rng, schedule, has_concurrent_faults: false, victims }
    }

    /// When the faults end, given their effects so far.
    pub(super) fn end(&self) -> Instant {
        let Schedule { end, effects } = self.schedule;
        match self.recorder.time_of_nth_effect(effects) {
            Some(enough_effects_at) => end.max(enough_effects_at + LAST_FAULT_LENGTH),
            None => end + CONVERGE_MAX,
        }
    }

    /// Whether there is no time for another fault.
    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.end()
    }

    /// Sleeps for a random time within a range of milliseconds, but not beyond the end.
    pub(super) async fn sleep(&mut self, range_ms: Range<u64>) {
        let until = Instant::now() + random_duration(&mut self.rng, range_ms);
        tokio::time::sleep_until(until.min(self.end()).into()).await;
    }

    pub(super) fn random_member(&mut self) -> usize {
        self.rng.below(self.cluster.len() as u64) as usize
    }

    /// Chooses the targets of a fault: one member, the leader, a minority, or all members.
    pub(super) async fn random_targets(&mut self) -> Vec<usize> {
        let count = self.cluster.len();
        match self.rng.below(10) {
            0..3 => vec![self.random_member()],
            3..7 => match self.cluster.leader_now().await {
                Some(leader) => vec![leader],
                None => vec![self.random_member()],
            },
            7..9 => sample(&mut self.rng, count, minority_size(count)),
            _ => (0..count).collect(),
        }
    }

    /// One of the members whose files may be damaged.
    pub(super) fn random_victim(&mut self) -> usize {
        *self.rng.pick(&self.victims)
    }

    /// Records the start of a fault, or a later step of it.
    pub(super) fn record(&self, fault: &str, value: Edn) {
        self.recorder.nemesis(fault, value);
    }

    /// Records what a fault does to some members, as in `{"m1" :killed, "m2" :killed}`.
    pub(super) fn record_members(&self, fault: &str, members: &[usize], state: &str) {
        let states = members.iter().map(|member| (self.name(*member), Edn::keyword(state)));
        self.record(fault, Edn::Map(states.collect()));
    }

    /// Records a text about one member, as in `{"m1" "text"}`.
    pub(super) fn record_text(&self, fault: &str, member: usize, text: &str) {
        self.record(fault, Edn::Map([(self.name(member), Edn::text(text))].into()));
    }

    /// A member's name, for a history.
    pub(super) fn name(&self, member: usize) -> Edn {
        Edn::text(self.cluster.name(member))
    }

    pub(super) fn record_healed(&self, fault: &str) {
        self.record(&format!("heal-{fault}"), Edn::Nil);
    }

    pub(super) fn record_effect(&self, text: impl AsRef<str>) {
        self.recorder.effect(text.as_ref());
    }

    /// Records an effect if the leader has changed since the start of the fault.
    pub(super) async fn record_leader_change(&self, leader_before: Option<usize>) {
        if let (Some(before), Some(now)) = (leader_before, self.cluster.leader_now().await)
            && now != before
        {
            self.record_effect("the leader changed");
        }
    }

    /// Checks that the members outside `faulty` serve, if they are a majority and have no other fault.
    ///
    /// The check waits for the failover, and thus prolongs the fault. It is skipped half of the time, so that some
    /// faults end before the failover does.
    pub(super) async fn check_majority_serves(&mut self, faulty: &[usize]) {
        let healthy: Vec<usize> = (0..self.cluster.len()).filter(|member| !faulty.contains(member)).collect();
        let must_serve = healthy.len() > self.cluster.len() / 2 && !self.has_concurrent_faults;
        if !must_serve || self.rng.chance(50) {
            return;
        }

        for member in healthy {
            // For a member that has ended, the harness records the violation itself.
            if self.cluster.serves_within(member, FAILOVER_TIMEOUT).await == Outcome::Late {
                let text = format!("{LATE} did not serve within {FAILOVER_TIMEOUT:?}, with a majority");
                self.cluster.violation(member, &text);
            }
        }
    }

    /// The last line that a member has logged, which gives the reason if it has ended.
    pub(super) fn last_log_line(&self, member: usize) -> String {
        let log = self.cluster.members[member].log();
        log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default().to_owned()
    }

    /// Whether a member has logged `text` since its last start.
    pub(super) fn has_logged(&self, member: usize, text: &str) -> bool {
        self.cluster.members[member].log().contains(text)
    }
}

/// The size of the largest minority, but at least 1, so that even the smallest clusters get faults.
fn minority_size(members: usize) -> usize {
    (members.saturating_sub(1) / 2).max(1)
}
