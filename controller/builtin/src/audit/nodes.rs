//! S12, the rule for lost nodes. It has three parts:
//!
//! - A node with a heartbeat does not become Unknown.
//! - The nodes of a zone get the NoExecute taint one at a time, and not while the zone's *brake*, a stored record
//!   that limits evictions, has stopped them.
//! - A pod is evicted only when its toleration of a taint has expired.

use super::overwritten::Overwritten;
use super::violations::{Violations, disrupted_pod, earlier_state};
use crate::controllers::node::{BY_TAINT, Brake, Stay, allowed_stay, has_heartbeat, no_execute_taint, zone_of};
use mechi_model::cache::{Cache, Cached as _, Changes, Object};
use mechi_model::keys::{self, Coord};
use mechi_model::limits::EVICTION_SECONDS_MIN;
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;

/// Checks the nodes that a revision has changed, and the pods that it has evicted.
pub(super) fn check(cache: &Cache, overwritten: &Overwritten, changes: &Changes, violations: &mut Violations) {
    for change in &changes.objects {
        if let Some(Object::Node(node)) = &change.new {
            let old = earlier_state(change).and_then(Node::of);

            let becomes_unknown = is_unknown(node) && !old.is_some_and(|old| is_unknown(old));
            if becomes_unknown && has_heartbeat(cache, &node.metadata.name) {
                violations.report("S12", &change.key, "it is said not to be heard of, and its heartbeat is there");
            }

            if let Some(taint) = no_execute_taint(node)
                && old.is_some_and(|old| no_execute_taint(old).is_none())
                && let Err(text) =
                    check_brake_allowed_taint(cache, overwritten, changes, &zone_of(node), taint.time_added)
            {
                violations.report("S12", &change.key, text);
            }
        }

        if let Some(pod) = disrupted_pod(change, BY_TAINT)
            && let Err(text) = check_eviction(cache, pod)
        {
            violations.report("S12", &change.key, text);
        }
    }
}

fn is_unknown(node: &Node) -> bool {
    node.status.conditions.iter().any(|condition| condition.r#type == "Ready" && condition.status == "Unknown")
}

/// Checks that the zone's brake allowed a new NoExecute taint: the same revision recorded the taint in the brake,
/// evictions were not stopped, and enough time had passed since the zone's previous taint.
fn check_brake_allowed_taint(
    cache: &Cache,
    overwritten: &Overwritten,
    changes: &Changes,
    zone: &str,
    tainted_at: Option<Time>,
) -> Result<(), String> {
    if !changes.coords.contains(&Coord::Brake(zone.to_owned())) {
        return Err(format!("it makes pods leave, and zone {zone:?} was not asked"));
    }

    let brake = cache.coord(&keys::brake(zone)).map(|stored| Brake::read(&stored.value)).unwrap_or_default();
    if brake.stopped || brake.tainted != tainted_at {
        return Err(format!("it makes pods leave since {tainted_at:?}, and its zone says {brake:?}"));
    }

    if let Some(previous) = overwritten.brakes.get(zone).and_then(|brake| brake.tainted)
        && tainted_at.is_none_or(|time| time.0 < previous.0 + EVICTION_SECONDS_MIN)
    {
        return Err(format!(
            "it makes pods leave since {tainted_at:?}, and another one of its zone did at {previous:?}"
        ));
    }
    Ok(())
}

/// Checks that an evicted pod's tolerations had expired.
fn check_eviction(cache: &Cache, pod: &Pod) -> Result<(), String> {
    let node_name = &pod.spec.node_name;
    let Some(node) = cache.get::<Node>("", node_name) else {
        return Err(format!("it has to leave {node_name}, which is not there"));
    };

    // The deletion timestamp is the end of the grace period.
    let grace_end = pod.metadata.deletion_timestamp.unwrap_or_default();
    let evicted_at = Time(grace_end.0 - pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
    match allowed_stay(pod, node) {
        Stay::Until(deadline) if deadline <= evicted_at => Ok(()),
        stay => Err(format!("it has to leave {node_name} at {evicted_at}, and may stay: {stay:?}")),
    }
}
