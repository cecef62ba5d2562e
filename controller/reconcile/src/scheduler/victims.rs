//! Preemption: selects a node and the victims on it for a pod that fits nowhere.
//!
//! On each node all pods of lower priority are removed, and then returned one after the other, the highest
//! priority first, as long as the pod still fits and meets its constraints; those that cannot be returned are the
//! victims. Terminating pods are never returned and cost nothing. The best node is the one whose most important victim
//! has the lowest priority; then the smallest sum of priorities, the fewest victims, the latest start of the most
//! important ones, and a hash decide.
//!
//! - Source: Kubernetes' `pkg/scheduler/framework/preemption` and `plugins/defaultpreemption`, without disruption
//!   budgets and without sampling: all nodes are considered.

use super::cache::{Count, PodState, SchedulerCache};
use super::constraints::{Absent, Constraints};
use super::filter::{keeps_out, unhelpful};
use super::profile::Profile;
use super::table::{Needs, NodeIndex};
use mechi_model::digest::mix;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::limits::VICTIMS_MAX;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The policy of a pod that preempts no others.
const NEVER: &str = "Never";

/// Kubernetes' reason for a node that is not feasible.
pub(super) const UNHELPFUL: &str = "Preemption is not helpful for scheduling";

/// Kubernetes' reason for a node without pods of lower priority.
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// A victim and its creation.
pub(super) type Victim = (ObjectKey, Revision);

/// What preemption can do for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// Preempt these victims on this node; none if terminating pods already make enough room.
    Victims(NodeIndex, Vec<Victim>),
    /// Only nodes with a transaction in flight would help: retry after its response.
    Soon,
    /// Nothing.
    Nothing {
        /// Kubernetes' message, which is appended to the reason why the pod fits nowhere.
        message: String,
        /// Whether the pod stays nominated, since it waits for terminating pods.
        stays: bool,
    },
}

impl Choice {
    fn nothing(message: &str) -> Self {
        Self::Nothing { message: message.to_owned(), stays: false }
    }
}

/// Selects the node on which preemption costs the least.
///
/// - Shape: reservations for the pod itself and for pods of lower priority are released:
///   [`SchedulerCache::release_nominated`].
pub(super) fn select(cache: &SchedulerCache, pod: &Pod, needs: &Needs, constraints: &Constraints, seed: u64) -> Choice {
    if cache.table.is_empty() {
        return Choice::nothing("");
    }
    if pod.spec.preemption_policy == NEVER {
        return Choice::nothing(" preemption: not eligible due to preemptionPolicy=Never.");
    }
    let mut below = below(cache, pod.spec.priority.unwrap_or(0));
    let mut lacks: BTreeMap<String, usize> = BTreeMap::new();
    let mut lack = |what: String| *lacks.entry(what).or_default() += 1;
    let mut best: Option<(Cost, NodeIndex, Vec<Victim>)> = None;
    let mut is_soon = false;
    for name in cache.table.names() {
        let index = cache.table.index_of(name).expect("it was just named");
        let node = cache.table.node(index);
        let obstacle = || constraints.obstacle(cache, index, &Absent::default());
        if keeps_out(&pod.spec, node).is_some() || obstacle().is_some_and(|obstacle| !obstacle.is_preemptible()) {
            lack(UNHELPFUL.to_owned());
            continue;
        }
        let Some(candidates) = below.remove(name.as_str()) else {
            lack(NO_VICTIMS.to_owned());
            continue;
        };
        match victims(cache, index, candidates, needs, constraints) {
            Err(reasons) => reasons.into_iter().for_each(&mut lack),
            Ok(victims) if victims.len() > VICTIMS_MAX => lack(NO_VICTIMS.to_owned()),
            Ok(victims) if victims.is_empty() && *name == pod.status.nominated_node_name => {
                let message = " preemption: not eligible due to a terminating pod on the nominated node.".to_owned();
                return Choice::Nothing { message, stays: true };
            }
            Ok(_) if cache.table.version(index).is_none() => is_soon = true,
            Ok(victims) => {
                let cost = cost(&victims, mix(seed ^ node.created as u64));
                if best.as_ref().is_none_or(|(other, ..)| cost < *other) {
                    let victims = victims.iter().map(|victim| (victim.key.clone(), victim.created)).collect();
                    best = Some((cost, index, victims));
                }
            }
        }
    }
    match best {
        Some((_, index, victims)) => Choice::Victims(index, victims),
        None if is_soon => Choice::Soon,
        None => Choice::Nothing { message: unhelpful(cache.table.len(), &lacks), stays: false },
    }
}

/// A possible victim.
struct Candidate<'a> {
    key: &'a ObjectKey,
    created: Revision,
    profile: &'a Profile,
    priority: i32,
    started: Option<Time>,
    terminating: bool,
}

impl Candidate<'_> {
    /// The start in seconds since 1970; a pod that has not started counts as the latest.
    fn since(&self) -> i64 {
        self.started.map_or(i64::MAX, |time| time.0)
    }
}

/// The pods with a lower priority, by node.
fn below(cache: &SchedulerCache, priority: i32) -> BTreeMap<&str, Vec<Candidate<'_>>> {
    let mut below: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
    // Most pods have the lowest priority, and there is nothing to search.
    if cache.is_lowest(priority) {
        return below;
    }
    for (key, state) in &cache.pods {
        if let PodState::Bound { created, node, profile, priority: own, started, terminating } = state
            && *own < priority
        {
            let (created, priority, started, terminating) = (*created, *own, *started, *terminating);
            below.entry(node).or_default().push(Candidate { key, created, profile, priority, started, terminating });
        }
    }
    for (key, assumed) in cache.assumed.iter().filter(|(_, assumed)| assumed.priority < priority) {
        let (created, priority, profile) = (assumed.created, assumed.priority, &*assumed.profile);
        let candidate = Candidate { key, created, profile, priority, started: None, terminating: false };
        below.entry(&assumed.node).or_default().push(candidate);
    }
    below
}

/// Selects a node's victims, the highest priority first.
///
/// - Errors: what the pod lacks even if all candidates are preempted.
fn victims<'a>(
    cache: &SchedulerCache,
    node: NodeIndex,
    mut below: Vec<Candidate<'a>>,
    needs: &Needs,
    constraints: &Constraints,
) -> Result<Vec<Candidate<'a>>, Vec<String>> {
    let (mut room, mut absent) = (cache.table.room(node), Absent::default());
    for candidate in &below {
        room.release(&candidate.profile.needs);
        constraints.remove(cache, &mut absent, candidate.profile, Count::bound(candidate.terminating), 1);
    }
    let lacking = room.lacks(needs);
    if !lacking.is_empty() {
        return Err(lacking.iter().map(ToString::to_string).collect());
    }
    if let Some(obstacle) = constraints.obstacle(cache, node, &absent) {
        return Err(vec![obstacle.message().to_owned()]);
    }
    below.retain(|candidate| !candidate.terminating);
    below.sort_by_key(|candidate| (Reverse(candidate.priority), candidate.since(), candidate.created));
    below.retain(|candidate| {
        room.take(&candidate.profile.needs);
        constraints.remove(cache, &mut absent, candidate.profile, Count::ACTIVE, -1);
        let stays = room.fits(needs) && constraints.obstacle(cache, node, &absent).is_none();
        if !stays {
            room.release(&candidate.profile.needs);
            constraints.remove(cache, &mut absent, candidate.profile, Count::ACTIVE, 1);
        }
        !stays
    });
    Ok(below)
}

/// The cost of a preemption, compared in this order: the highest priority of a victim, the sum of priorities, the
/// number of victims, the earliest start among those of the highest priority, and a hash.
type Cost = (Option<i32>, i64, usize, Reverse<i64>, u64);

fn cost(victims: &[Candidate<'_>], tie: u64) -> Cost {
    let highest = victims.first().map(|victim| victim.priority);
    // Each victim adds a positive number: otherwise many victims with negative priorities would cost less than a few.
    let sum: i64 = victims.iter().map(|victim| i64::from(victim.priority) - i64::from(i32::MIN) + 1).sum();
    let most_urgent = victims.iter().filter(|victim| Some(victim.priority) == highest);
    let first = most_urgent.map(|victim| victim.since()).min();
    (highest, sum, victims.len(), Reverse(first.unwrap_or(i64::MAX)), tie)
}

#[cfg(test)]
mod tests;
