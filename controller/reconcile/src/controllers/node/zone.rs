//! A zone's brake: decides from the share of nodes that are not ready whether pods may be evicted, and how soon from
//! the next node.
//!
//! When most nodes of a zone are lost at once, the cause is rarely the nodes, but the network or the control plane
//! itself. The brake is stored ([`mechi_model::keys::brake`]), and every transaction that adds a NoExecute taint
//! compares and rewrites it. So two controllers cannot both taint a node in the same interval, and one whose cache has
//! an old brake is refused.

use super::health::{has_heartbeat, is_not_ready};
use crate::controllers::Plan;
use mechi_model::cache::Cache;
use mechi_model::keys;
use mechi_model::kv::{Guard, Revision, Txn};
use mechi_model::limits::BRAKE_PERCENT;
use mechi_model::types::node::Node;
use mechi_model::types::time::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How many nodes of a zone are not ready.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disruption {
    /// Few enough that the nodes themselves are the likely cause.
    #[default]
    Normal,
    /// [`BRAKE_PERCENT`] or more.
    PartialDisruption,
    /// All nodes.
    FullDisruption,
}

/// The stored state of a zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Brake {
    /// The last state.
    pub state: Disruption,
    /// Whether evictions from nodes that are not ready are stopped.
    pub stopped: bool,
    /// When a node last got the NoExecute taint.
    pub tainted: Option<Time>,
}

impl Brake {
    /// Parses the stored value; an invalid one counts as the default.
    pub fn read(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }
}

/// The name of a node's zone, `region:zone`. Neither label can contain a colon.
pub fn zone_of(node: &Node) -> String {
    let (region, zone) = labels(node);
    format!("{region}:{zone}")
}

/// Whether the stored state of a node's zone is not normal.
pub(super) fn is_disrupted(cache: &Cache, node: &Node) -> bool {
    let held = cache.coord(&keys::brake(&zone_of(node)));
    held.is_some_and(|held| {
        let brake = Brake::read(&held.value);
        brake.stopped || brake.state != Disruption::Normal
    })
}

fn labels(node: &Node) -> (&str, &str) {
    let label = |name| node.metadata.labels.get(name).map_or("", String::as_str);
    (label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    ready: usize,
    not_ready: usize,
}

impl Count {
    fn state(self) -> Disruption {
        let all = self.ready + self.not_ready;
        if self.ready == 0 && self.not_ready > 0 {
            Disruption::FullDisruption
        } else if self.not_ready > 0 && self.not_ready * 100 >= all * BRAKE_PERCENT {
            Disruption::PartialDisruption
        } else {
            Disruption::Normal
        }
    }
}

/// A node's zone: its stored and its actual state.
#[derive(Clone, Debug)]
pub(super) struct Zone {
    name: String,
    /// The revision of the stored state; 0 if there is none.
    modified: Revision,
    pub(super) brake: Brake,
    state: Disruption,
    stopped: bool,
    count: Count,
}

impl Zone {
    pub(super) fn of(cache: &Cache, node: &Node) -> Self {
        let name = zone_of(node);
        let held = cache.coord(&keys::brake(&name));
        let brake = held.map_or_else(Brake::default, |held| Brake::read(&held.value));
        let modified = held.map_or(0, |held| held.modified);
        let mut counts: BTreeMap<(&str, &str), Count> = BTreeMap::new();
        for other in cache.all::<Node>() {
            let count = counts.entry(labels(other)).or_default();
            // A ready node without a heartbeat counts as lost: many nodes may be lost at once, and they are marked one
            // by one.
            if is_not_ready(other) || other.is_ready() && !has_heartbeat(cache, &other.metadata.name) {
                count.not_ready += 1;
            } else if other.is_ready() {
                count.ready += 1;
            }
        }
        let count = counts.get(&labels(node)).copied().unwrap_or_default();
        let state = count.state();
        let is_full = |count: &Count| count.state() == Disruption::FullDisruption;
        let is_known = |count: &&Count| count.ready + count.not_ready > 0;
        // If only this zone is lost completely, the cause is the zone; if all are, it may be the control plane.
        let all_full = counts.values().filter(is_known).all(is_full);
        let stopped = state == Disruption::PartialDisruption || state == Disruption::FullDisruption && all_full;
        Self { name, modified, brake, state, stopped, count }
    }

    /// Whether evictions are stopped.
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Stores the zone's state if it changed. Returns whether it did.
    pub(super) fn note(&self, cache: &Cache, node: &Node, plan: &mut Plan) -> bool {
        if (self.state, self.stopped) == (self.brake.state, self.brake.stopped) {
            return false;
        }
        let brake = Brake { state: self.state, stopped: self.stopped, ..self.brake };
        plan.txns.push(self.write(&brake));
        let Count { ready, not_ready } = self.count;
        let (all, what) = (ready + not_ready, if self.stopped { "EvictionStopped" } else { "EvictionResumed" });
        if self.stopped != self.brake.stopped {
            let state = self.state;
            let message =
                format!("Zone {:?} is now in state {state:?}: {not_ready} of {all} nodes are not ready", self.name);
            let key = mechi_model::types::resource::Resource::key(node);
            plan.event_about(cache, &key, self.stopped, what, message);
        }
        true
    }

    /// Records that a node gets the NoExecute taint now.
    pub(super) fn tainted(&self, now: Time) -> Txn {
        self.write(&Brake { tainted: Some(now), ..self.brake })
    }

    fn write(&self, brake: &Brake) -> Txn {
        let key = keys::brake(&self.name);
        let value = serde_json::to_vec(brake).expect("a brake has no keys but its fields");
        // A missing key has modification revision 0.
        Txn::new().guard(Guard::Seen { key: key.clone().into(), modified: self.modified }).put(key, value)
    }
}
