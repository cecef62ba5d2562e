//! Selects a node, and the victims on it, for a pod that fits nowhere.
//!
//! On each node, all pods of lower priority are first taken away. Then they are put back one by one, the highest
//! priority first, as long as the pending pod still fits and meets its constraints. Those that cannot be put back are
//! the victims. Terminating pods are never put back, and cost nothing. The node with the lowest [`Cost`] wins.
//!
//! This follows Kubernetes' `pkg/scheduler/framework/preemption` and `plugins/defaultpreemption`, but without
//! disruption budgets and without sampling: all nodes are considered.

use super::cache::{Count, PodState, SchedulerCache};
use super::constraints::{Absent, Constraints};
use super::filter::{keeps_out, preemption_sentence};
use super::pending_pod::{Nomination, PodId};
use super::profile::Profile;
use super::table::{Needs, NodeIndex, Room};
use mechi_model::digest::mix;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::limits::VICTIMS_MAX;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Kubernetes' message for a node that the pod cannot use, whichever pods are there.
pub(super) const UNHELPFUL: &str = "Preemption is not helpful for scheduling";

/// Kubernetes' message for a node without pods of lower priority.
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// What preemption can do for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// These victims on this node make room. There are none if terminating pods already make enough.
    Victims(NodeIndex, Vec<PodId>),
    /// Preemption would help only on nodes with a transaction in flight, so the pod must wait for the response.
    AfterResponse,
    Nothing {
        /// Kubernetes' message, which is appended to the reason why the pod fits nowhere.
        message: String,
        nomination: Nomination,
    },
}

impl Choice {
    fn nothing(message: impl Into<String>) -> Self {
        Self::Nothing { message: message.into(), nomination: Nomination::Remove }
    }
}

/// Selects the node on which preemption costs the least. `seed` decides between equal nodes.
///
/// The caller has released the reservations that the pod may use: see [`SchedulerCache::release_nominated`].
pub(super) fn select(cache: &SchedulerCache, pod: &Pod, needs: &Needs, constraints: &Constraints, seed: u64) -> Choice {
    if cache.table.is_empty() {
        return Choice::nothing("");
    }
    if pod.spec.preemption_policy == "Never" {
        return Choice::nothing(" preemption: not eligible due to preemptionPolicy=Never.");
    }

    let preemptor = Preemptor { cache, pod, needs, constraints };
    let mut candidates_by_node = candidates_by_node(cache, pod.spec.priority.unwrap_or(0));
    let mut nodes_by_cause = BTreeMap::<String, usize>::new();
    let mut best: Option<Proposal<'_>> = None;
    let mut has_busy_node = false;

    for name in cache.table.names() {
        let node = cache.table.index_of(name).expect("it was just named");
        let candidates = candidates_by_node.remove(name.as_str()).unwrap_or_default();
        let victims = match preemptor.victims_on(node, candidates) {
            Ok(victims) => victims,
            Err(causes) => {
                for cause in causes {
                    *nodes_by_cause.entry(cause).or_default() += 1;
                }
                continue;
            }
        };

        // An earlier preemption has made enough room, and its victims are still stopping.
        if victims.is_empty() && *name == pod.status.nominated_node_name {
            let message = " preemption: not eligible due to a terminating pod on the nominated node.".to_owned();
            return Choice::Nothing { message, nomination: Nomination::Keep };
        }
        if !cache.table.is_idle(node) {
            has_busy_node = true;
            continue;
        }

        let cost = Cost::of(&victims, mix(seed ^ cache.table.node(node).created as u64));
        if best.as_ref().is_none_or(|best| cost < best.cost) {
            best = Some(Proposal { node, victims, cost });
        }
    }

    match best {
        Some(best) => Choice::Victims(best.node, best.victims.iter().map(Candidate::id).collect()),
        None if has_busy_node => Choice::AfterResponse,
        None => Choice::nothing(preemption_sentence(cache.table.len(), &nodes_by_cause)),
    }
}

/// A possible preemption on one node.
struct Proposal<'a> {
    node: NodeIndex,
    victims: Vec<Candidate<'a>>,
    cost: Cost,
}

/// The harm of a preemption. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    highest_priority: Option<i32>,
    priority_sum: i64,
    victim_count: usize,
    /// The earliest start among the victims of the highest priority. A later start loses less work.
    earliest_start: Reverse<i64>,
    tie_breaker: u64,
}

impl Cost {
    fn of(victims: &[Candidate<'_>], tie_breaker: u64) -> Self {
        let highest_priority = victims.iter().map(|victim| victim.priority).max();
        let most_important = victims.iter().filter(|victim| Some(victim.priority) == highest_priority);
        let earliest_start = most_important.map(Candidate::start_seconds).min().unwrap_or(i64::MAX);

        // Shift the priorities to be positive. Otherwise each extra victim with a negative priority would lower the
        // cost.
        let priority_sum = victims.iter().map(|victim| i64::from(victim.priority) - i64::from(i32::MIN) + 1).sum();

        Self {
            highest_priority,
            priority_sum,
            victim_count: victims.len(),
            earliest_start: Reverse(earliest_start),
            tie_breaker,
        }
    }
}

/// A pod of lower priority, which may become a victim.
struct Candidate<'a> {
    key: &'a ObjectKey,
    created: Revision,
    profile: &'a Profile,
    priority: i32,
    started: Option<Time>,
    is_terminating: bool,
}

impl Candidate<'_> {
    fn id(&self) -> PodId {
        PodId { key: self.key.clone(), created: self.created }
    }

    /// The start in seconds since 1970. A pod that has not started counts as the latest.
    fn start_seconds(&self) -> i64 {
        self.started.map_or(i64::MAX, |time| time.0)
    }
}

/// The pods below a priority, by node. That includes assumed pods, whose binds the cache does not show yet.
fn candidates_by_node(cache: &SchedulerCache, priority: i32) -> BTreeMap<&str, Vec<Candidate<'_>>> {
    let mut by_node = BTreeMap::<&str, Vec<Candidate<'_>>>::new();
    // Most pending pods have the lowest priority in the cluster, so avoid scanning all pods for them.
    if !cache.has_pods_below(priority) {
        return by_node;
    }

    for (key, state) in &cache.pods {
        if let PodState::Bound(pod) = state
            && pod.priority < priority
        {
            by_node.entry(&pod.node).or_default().push(Candidate {
                key,
                created: pod.created,
                profile: &pod.profile,
                priority: pod.priority,
                started: pod.started,
                is_terminating: pod.is_terminating,
            });
        }
    }

    for (key, pod) in cache.assumed.iter().filter(|(_, pod)| pod.reservation.priority < priority) {
        by_node.entry(&pod.reservation.node).or_default().push(Candidate {
            key,
            created: pod.created,
            profile: &pod.reservation.profile,
            priority: pod.reservation.priority,
            started: None,
            is_terminating: false,
        });
    }
    by_node
}

/// The pod that needs room.
struct Preemptor<'a> {
    cache: &'a SchedulerCache,
    pod: &'a Pod,
    needs: &'a Needs,
    constraints: &'a Constraints,
}

/// A node as it would be without some of its pods.
struct WhatIf {
    node: NodeIndex,
    room: Room,
    absent: Absent,
}

impl Preemptor<'_> {
    /// Selects the victims among a node's candidates. Fails with Kubernetes' messages if no choice of them helps.
    fn victims_on<'c>(
        &self,
        node: NodeIndex,
        mut candidates: Vec<Candidate<'c>>,
    ) -> Result<Vec<Candidate<'c>>, Vec<String>> {
        if !self.could_ever_run_on(node) {
            return Err(vec![UNHELPFUL.to_owned()]);
        }
        if candidates.is_empty() {
            return Err(vec![NO_VICTIMS.to_owned()]);
        }

        let mut what_if = WhatIf { node, room: self.cache.table.room(node), absent: Absent::default() };
        for candidate in &candidates {
            self.take_away(&mut what_if, candidate);
        }
        let hindrances = self.hindrances(&what_if);
        if !hindrances.is_empty() {
            return Err(hindrances);
        }

        candidates.retain(|candidate| !candidate.is_terminating);
        candidates.sort_by_key(|candidate| (Reverse(candidate.priority), candidate.start_seconds(), candidate.created));
        let mut victims = Vec::new();
        for candidate in candidates {
            self.put_back(&mut what_if, &candidate);
            if !self.fits(&what_if) {
                self.take_away(&mut what_if, &candidate);
                victims.push(candidate);
            }
        }
        debug_assert!(self.fits(&what_if), "the pod fits once the victims are gone");

        if victims.len() > VICTIMS_MAX {
            return Err(vec![NO_VICTIMS.to_owned()]);
        }
        Ok(victims)
    }

    /// Whether removing other pods could make the node feasible. It cannot if a taint rules the node out, for example.
    fn could_ever_run_on(&self, node: NodeIndex) -> bool {
        if keeps_out(&self.pod.spec, self.cache.table.node(node)).is_some() {
            return false;
        }
        let obstacle = self.constraints.obstacle(self.cache, node, &Absent::default());
        obstacle.is_none_or(|obstacle| obstacle.is_preemptible())
    }

    fn take_away(&self, what_if: &mut WhatIf, pod: &Candidate<'_>) {
        what_if.room.release(&pod.profile.needs);
        self.constraints.add_absent(self.cache, &mut what_if.absent, pod.profile, Count::bound(pod.is_terminating));
    }

    fn put_back(&self, what_if: &mut WhatIf, pod: &Candidate<'_>) {
        what_if.room.take(&pod.profile.needs);
        self.constraints.add_absent(self.cache, &mut what_if.absent, pod.profile, -Count::bound(pod.is_terminating));
    }

    fn fits(&self, what_if: &WhatIf) -> bool {
        what_if.room.fits(self.needs) && self.constraints.obstacle(self.cache, what_if.node, &what_if.absent).is_none()
    }

    /// Kubernetes' messages for what keeps the pod off the node: all lacking resources, or else the first obstacle.
    fn hindrances(&self, what_if: &WhatIf) -> Vec<String> {
        let lacking = what_if.room.lacks(self.needs);
        if !lacking.is_empty() {
            return lacking.iter().map(ToString::to_string).collect();
        }
        let obstacle = self.constraints.obstacle(self.cache, what_if.node, &what_if.absent);
        obstacle.iter().map(|obstacle| obstacle.message().to_owned()).collect()
    }
}

#[cfg(test)]
mod tests;
