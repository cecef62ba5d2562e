//! What every kind of fault uses: the cluster, the recorder, random numbers, the time left.

use crate::limits::CONVERGE_MAX;
use crate::recorder::Recorder;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::{Cluster, LATE, Outcome};
use mechi_harness::rng::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a majority without faults may take to serve again.
const FAILOVER_MAX: Duration = Duration::from_secs(30);

/// How long the fault goes on whose effect completes a run's evidence.
const LAST_FAULT: Duration = Duration::from_secs(1);

/// When the faults end.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The planned end.
    pub end: Instant,
    /// Faults go on after it until they have had so many effects, at most for [`CONVERGE_MAX`].
    pub effects: u64,
}

/// Injects one fault after the other.
pub(super) struct Context<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) recorder: &'a Arc<Recorder>,
    pub(super) rng: Rng,
    schedule: Schedule,
    /// Whether another context injects faults at the same time.
    pub(super) is_shared: bool,
    /// A minority that stays the same during the whole run. Only its files are damaged, so that a majority of disks is
    /// always intact.
    victims: Vec<usize>,
}

impl<'a> Context<'a> {
    pub(super) fn new(cluster: &'a Cluster, recorder: &'a Arc<Recorder>, seed: u64, schedule: Schedule) -> Self {
        // Drawn from the seed alone, so that two contexts have the same victims.
        let mut rng = Rng::new(seed ^ 0x6e65_6d65_7369);
        let victims = sample(&mut rng, cluster.len(), minority(cluster.len()));
        Self { cluster, recorder, rng, schedule, is_shared: false, victims }
    }

    /// When the faults end, by their effects so far.
    pub(super) fn end(&self) -> Instant {
        let Schedule { end, effects } = self.schedule;
        self.recorder.time_of_effects(effects).map_or(end + CONVERGE_MAX, |enough| end.max(enough + LAST_FAULT))
    }

    /// Whether there is no time for another fault.
    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.end()
    }

    /// Waits so many milliseconds, but not beyond the end.
    pub(super) async fn hold(&mut self, milliseconds: Range<u64>) {
        let wait = milliseconds.start + self.rng.below(milliseconds.end.saturating_sub(milliseconds.start));
        let until = (Instant::now() + Duration::from_millis(wait)).min(self.end());
        tokio::time::sleep_until(until.into()).await;
    }

    /// Records the start of a fault.
    pub(super) fn begin(&self, f: &str, value: Edn) {
        self.recorder.nemesis(f, value);
    }

    /// Records the end of a fault.
    pub(super) fn healed(&self, f: &str) {
        self.recorder.nemesis(&format!("heal-{f}"), Edn::Nil);
    }

    /// Records that a fault had an effect.
    pub(super) fn effect(&self, what: impl AsRef<str>) {
        self.recorder.effect(what.as_ref());
    }

    /// One member, the leader, a minority, or all.
    pub(super) async fn targets(&mut self) -> Vec<usize> {
        let count = self.cluster.len();
        match self.rng.below(10) {
            0..3 => vec![self.rng.below(count as u64) as usize],
            3..7 => match self.cluster.leader_now().await {
                Some(leader) => vec![leader],
                None => vec![self.rng.below(count as u64) as usize],
            },
            7..9 => sample(&mut self.rng, count, minority(count)),
            _ => (0..count).collect(),
        }
    }

    /// One of the members whose files may be damaged.
    pub(super) fn victim(&mut self) -> usize {
        *self.rng.pick(&self.victims)
    }

    /// `{"m1" :what, …}`.
    pub(super) fn each(&self, members: &[usize], what: &str) -> Edn {
        let named = members.iter().map(|n| (Edn::text(self.cluster.name(*n)), Edn::keyword(what)));
        Edn::Map(named.collect())
    }

    /// `{"m1" "text"}`.
    pub(super) fn one(&self, member: usize, text: impl Into<String>) -> Edn {
        Edn::Map([(Edn::text(self.cluster.name(member)), Edn::text(text))].into())
    }

    /// Records a change of the leader since `before`.
    pub(super) async fn note_leader(&self, before: Option<usize>) {
        let now = self.cluster.leader_now().await;
        if now.is_some() && before.is_some() && now != before {
            self.effect("the leader changed");
        }
    }

    /// Every second time, waits until all members but `faulty` serve; it is a violation if they do not. Only a majority
    /// must serve, and only without other faults.
    pub(super) async fn others_serve(&mut self, faulty: &[usize]) {
        let others: Vec<usize> = (0..self.cluster.len()).filter(|n| !faulty.contains(n)).collect();
        if others.len() <= self.cluster.len() / 2 || self.is_shared || self.rng.chance(50) {
            return;
        }
        for n in others {
            // One that has ended is a violation already.
            if self.cluster.serves_within(n, FAILOVER_MAX).await == Outcome::Late {
                self.cluster.violation(n, &format!("{LATE} did not serve within {FAILOVER_MAX:?}, with a majority"));
            }
        }
    }
}

/// The largest number of members that is no majority; 1 for a single member, so that it has faults, too.
fn minority(count: usize) -> usize {
    (count.saturating_sub(1) / 2).max(1)
}

/// `size` different numbers below `count`, in random order.
pub(crate) fn sample(rng: &mut Rng, count: usize, size: usize) -> Vec<usize> {
    let mut all: Vec<usize> = (0..count).collect();
    for place in 0..size.min(count) {
        let other = place + rng.below((count - place) as u64) as usize;
        all.swap(place, other);
    }
    all.truncate(size);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_distinct_and_evenly_drawn_numbers() {
        let mut seen = [0; 5];
        for seed in 0..100 {
            let mut drawn = sample(&mut Rng::new(seed), 5, 2);
            drawn.iter().for_each(|n| seen[*n] += 1);
            drawn.sort_unstable();
            drawn.dedup();
            assert_eq!(drawn.len(), 2);
        }
        assert!(seen.iter().all(|times| *times > 20), "{seen:?}");
        assert_eq!(sample(&mut Rng::new(1), 1, 1), [0]);
    }
}
