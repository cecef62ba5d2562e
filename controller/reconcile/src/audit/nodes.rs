//! S12: a pod is evicted only when its toleration of a taint has expired; a zone's nodes get the NoExecute taint one at
//! a time; and a node with a heartbeat does not become Unknown.

use super::rules::{Before, Found};
use crate::controllers::node::{BY_TAINT, Brake, Stay, allowed_stay, has_heartbeat, no_execute_taint, zone_of};
use mechi_model::cache::{Cache, Cached as _, Changes, Object};
use mechi_model::keys::{self, Coord};
use mechi_model::limits::EVICTION_SECONDS_MIN;
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;

/// Checks the nodes that a revision changed, and the pods that it evicted.
pub(super) fn check(cache: &Cache, before: &Before, changes: &Changes, found: &mut Vec<Found>) {
    for change in &changes.objects {
        let old =
            change.old.as_ref().filter(|old| change.new.as_ref().is_some_and(|new| new.created() == old.created()));
        let key = change.key.to_string();
        match &change.new {
            Some(Object::Node(new)) => {
                let old = old.and_then(Node::of).map(|old| &**old);
                if is_unknown(new) && !old.is_some_and(is_unknown) && has_heartbeat(cache, &new.metadata.name) {
                    found.push((
                        "S12",
                        key.clone(),
                        "it is said not to be heard of, and its heartbeat is there".to_owned(),
                    ));
                }
                if let Some(taint) =
                    no_execute_taint(new).filter(|_| old.is_some_and(|old| no_execute_taint(old).is_none()))
                {
                    let text = turn(cache, before, changes, &zone_of(new), taint.time_added);
                    found.extend(text.map(|text| ("S12", key, text)));
                }
            }
            Some(Object::Pod(new)) => {
                let was_terminating = old.and_then(Pod::of).is_some_and(|old| old.metadata.is_terminating());
                if !was_terminating && is_evicted(new) {
                    found.extend(eviction(cache, new).map(|text| ("S12", key, text)));
                }
            }
            _ => {}
        }
    }
}

fn is_unknown(node: &Node) -> bool {
    node.status.conditions.iter().any(|condition| condition.r#type == "Ready" && condition.status == "Unknown")
}

/// Whether a node got the NoExecute taint out of turn; why.
fn turn(cache: &Cache, before: &Before, changes: &Changes, zone: &str, since: Option<Time>) -> Option<String> {
    if !changes.coords.contains(&Coord::Brake(zone.to_owned())) {
        return Some(format!("it makes pods leave, and zone {zone:?} was not asked"));
    }
    let brake = cache.coord(&keys::brake(zone)).map(|held| Brake::read(&held.value)).unwrap_or_default();
    if brake.stopped || brake.tainted != since {
        return Some(format!("it makes pods leave since {since:?}, and its zone says {brake:?}"));
    }
    let last = before.brakes.get(zone).and_then(|brake| brake.tainted)?;
    let early = since.is_none_or(|since| since.0 < last.0 + EVICTION_SECONDS_MIN);
    early.then(|| format!("it makes pods leave since {since:?}, and another one of its zone did at {last:?}"))
}

fn is_evicted(pod: &Pod) -> bool {
    let is_why = |condition: &mechi_model::types::meta::Condition| {
        condition.r#type == "DisruptionTarget" && condition.status == "True" && condition.reason == BY_TAINT
    };
    pod.metadata.is_terminating() && pod.status.conditions.iter().any(is_why)
}

/// Whether a pod was evicted too early; why.
fn eviction(cache: &Cache, pod: &Pod) -> Option<String> {
    let name = &pod.spec.node_name;
    let Some(node) = cache.get::<Node>("", name) else {
        return Some(format!("it has to leave {name}, which is not there"));
    };
    let until = pod.metadata.deletion_timestamp.unwrap_or_default();
    let deleted_at = Time(until.0 - pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
    match allowed_stay(pod, node) {
        Stay::Until(time) if time <= deleted_at => None,
        stay => Some(format!("it has to leave {name} at {deleted_at}, and may stay: {stay:?}")),
    }
}
