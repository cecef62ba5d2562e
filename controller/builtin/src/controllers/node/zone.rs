//! A zone's *brake* limits evictions. It stops them if too many of the zone's nodes are not ready, and otherwise
//! enforces a pause between one node and the next.
//!
//! When most nodes of a zone are lost at once, the likely cause is the network or the control plane, and
//! evictions would only do harm.
//!
//! The brake is stored ([`mechi_model::keys::brake`]), and every transaction that adds a NoExecute taint compares and
//! rewrites it. So two controllers cannot both taint a node in the same interval, and a controller whose cached brake
//! is stale is refused.

use super::health::is_not_ready;
use crate::controllers::Event;
use mechi_model::cache::Cache;
use mechi_model::keys;
use mechi_model::kv::Txn;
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
    /// How disrupted the zone was when the brake was last written.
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
    let Location { region, zone } = Location::of(node);
    format!("{region}:{zone}")
}

/// Whether the stored state of a node's zone is not normal.
pub(super) fn is_disrupted(cache: &Cache, node: &Node) -> bool {
    let Some(stored) = cache.coord(&keys::brake(&zone_of(node))) else { return false };
    let brake = Brake::read(&stored.value);
    brake.stopped || brake.state != Disruption::Normal
}

/// A node's zone: its stored brake, and its actual state.
#[derive(Clone, Debug)]
pub(super) struct Zone {
    name: String,
    stored: Brake,
    census: Census,
    stops_evictions: bool,
}

impl Zone {
    /// Determines the state of a node's zone. That requires counting the nodes of all zones.
    pub(super) fn of(cache: &Cache, node: &Node) -> Self {
        let mut censuses = BTreeMap::<Location<'_>, Census>::new();
        let has_heartbeat = cache.heartbeats();
        for other in cache.all::<Node>() {
            censuses.entry(Location::of(other)).or_default().count(other, &has_heartbeat);
        }

        let census = censuses.get(&Location::of(node)).copied().unwrap_or_default();
        let stops_evictions = match census.disruption() {
            Disruption::Normal => false,
            Disruption::PartialDisruption => true,
            // If other zones still have ready nodes, this zone is really lost, and its pods should move there. If no
            // zone has a ready node, the cause may be the control plane.
            Disruption::FullDisruption => censuses.values().all(|census| census.ready == 0),
        };

        let name = zone_of(node);
        let stored = cache.coord(&keys::brake(&name));
        Self {
            name,
            stored: stored.map_or_else(Brake::default, |stored| Brake::read(&stored.value)),
            census,
            stops_evictions,
        }
    }

    /// Whether no pod may be evicted from the zone's nodes that are not ready.
    pub(super) fn stops_evictions(&self) -> bool {
        self.stops_evictions
    }

    /// When a node of the zone last got the NoExecute taint.
    pub(super) fn last_taint(&self) -> Option<Time> {
        self.stored.tainted
    }

    /// The transaction that stores the zone's actual state; `None` if the brake has it already.
    pub(super) fn state_txn(&self) -> Option<Txn> {
        let actual = Brake { state: self.census.disruption(), stopped: self.stops_evictions, ..self.stored };
        (actual != self.stored).then(|| self.write(&actual))
    }

    /// The transaction that records that a node gets the NoExecute taint now.
    pub(super) fn taint_time_txn(&self, now: Time) -> Txn {
        assert!(!self.stored.stopped, "no node is tainted while the brake of {} is on", self.name);
        self.write(&Brake { tainted: Some(now), ..self.stored })
    }

    /// The event that reports that evictions have stopped or resumed; `None` if the stored brake already says so.
    pub(super) fn transition_event(&self) -> Option<Event> {
        if self.stops_evictions == self.stored.stopped {
            return None;
        }

        let Census { ready, not_ready } = self.census;
        let message = format!(
            "Zone {:?} is now in state {:?}: {not_ready} of {} nodes are not ready",
            self.name,
            self.census.disruption(),
            ready + not_ready,
        );
        if self.stops_evictions {
            Some(Event::warning("EvictionStopped", message))
        } else {
            Some(Event::normal("EvictionResumed", message))
        }
    }

    fn write(&self, brake: &Brake) -> Txn {
        let key = keys::brake(&self.name);
        let value = serde_json::to_vec(brake).expect("a brake has no keys but its fields");
        Txn::new().put(key, value)
    }
}

/// The labels that put a node into a zone. A missing one counts as empty.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Location<'a> {
    region: &'a str,
    zone: &'a str,
}

impl<'a> Location<'a> {
    fn of(node: &'a Node) -> Self {
        let label = |name| node.metadata.labels.get(name).map_or("", String::as_str);
        Self { region: label("topology.kubernetes.io/region"), zone: label("topology.kubernetes.io/zone") }
    }
}

/// How many of a zone's nodes are ready and not ready. A node that has never reported is in neither count.
#[derive(Clone, Copy, Debug, Default)]
struct Census {
    ready: usize,
    not_ready: usize,
}

impl Census {
    /// A ready node without a heartbeat counts as not ready: many nodes may be lost at once, but the controller marks
    /// them one by one.
    fn count(&mut self, node: &Node, has_heartbeat: impl Fn(&str) -> bool) {
        let is_silent = node.is_ready() && !has_heartbeat(&node.metadata.name);
        if is_not_ready(node) || is_silent {
            self.not_ready += 1;
        } else if node.is_ready() {
            self.ready += 1;
        }
    }

    fn disruption(self) -> Disruption {
        if self.not_ready == 0 {
            Disruption::Normal
        } else if self.ready == 0 {
            Disruption::FullDisruption
        } else if self.not_ready * 100 >= (self.ready + self.not_ready) * BRAKE_PERCENT {
            Disruption::PartialDisruption
        } else {
            Disruption::Normal
        }
    }
}
