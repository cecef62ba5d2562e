//! The nodes and their free resources, in columns, so that a scan over thousands of nodes is fast.
//!
//! Invariants: a node's index does not change while the node exists; its used resources are the sum of the requests of
//! the pods that are bound to it, assumed to be bound, or nominated for it.

mod surveys;

pub(super) use surveys::Domains;

use super::amounts::Amounts;
use super::filter::{self, Reason, keeps_out};
use mechi_model::digest::mix;
use mechi_model::types::node::Node;
use mechi_model::types::pod::PodSpec;
use mechi_model::types::resource::Stored;
use std::collections::BTreeMap;
use surveys::Surveys;

/// A node's index in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeIndex(pub u32);

#[doc(hidden)]
pub use self::NodeIndex as Place;

/// A host port: protocol and number.
pub type Port = (String, i32);

/// A node's resources.
#[derive(Clone, Debug)]
pub(super) struct Room {
    has: Amounts,
    used: Amounts,
    ports: BTreeMap<Port, u32>,
}

impl Room {
    /// Adds a pod's requests.
    pub(super) fn take(&mut self, needs: &Needs) {
        self.used = self.used.plus(&needs.amounts);
        needs.ports.iter().for_each(|port| *self.ports.entry(port.clone()).or_default() += 1);
    }

    /// Removes a pod's requests.
    pub(super) fn release(&mut self, needs: &Needs) {
        self.used = self.used.minus(&needs.amounts);
        for port in &needs.ports {
            if let Some(count) = self.ports.get_mut(port) {
                *count -= 1;
                if *count == 0 {
                    self.ports.remove(port);
                }
            }
        }
    }

    /// Whether a pod fits.
    pub(super) fn fits(&self, needs: &Needs) -> bool {
        self.lacks(needs).is_empty()
    }

    /// All reasons why a pod does not fit.
    pub(super) fn lacks(&self, needs: &Needs) -> Vec<Reason> {
        if needs.ports.iter().any(|port| self.ports.contains_key(port)) {
            return vec![Reason::Ports];
        }
        let left = self.has.minus(&self.used);
        let too_many = (left.pods < 1).then_some(Reason::TooManyPods);
        let lacks = left.lacks(&needs.amounts).into_iter().map(Reason::Insufficient);
        too_many.into_iter().chain(lacks).collect()
    }
}

#[derive(Clone, Debug)]
struct Row {
    node: Stored<Node>,
    room: Room,
    /// The allocation version that the next bind compares; `None` while it is unknown.
    version: Option<i64>,
}

/// All nodes.
#[derive(Clone, Debug, Default)]
pub struct Table {
    rows: Vec<Option<Row>>,
    indexes: BTreeMap<String, NodeIndex>,
    free: Vec<u32>,
    /// What a scan reads.
    columns: Columns,
    surveys: Surveys,
}

#[derive(Clone, Debug, Default)]
struct Columns {
    cpu: Vec<i64>,
    memory: Vec<i64>,
    pods: Vec<i64>,
    /// Whether the allocation version is known.
    is_idle: Vec<bool>,
    /// 100 × 2^64 / capacity: multiplies free CPU to a percentage.
    cpu_scale: Vec<u64>,
    memory_scale: Vec<u64>,
    seed: Vec<u64>,
}

/// A pod's requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Needs {
    /// Resources.
    pub amounts: Amounts,
    /// Host ports.
    pub ports: Vec<Port>,
}

impl Needs {
    /// The requests of a pod.
    pub fn of(spec: &PodSpec) -> Self {
        let containers = spec.containers.iter().chain(&spec.init_containers);
        let ports = containers.flat_map(|container| &container.ports).filter(|port| port.host_port != 0);
        let ports = ports.map(|port| (port.protocol.clone(), port.host_port)).collect();
        Self { amounts: Amounts::of_pod(spec), ports }
    }
}

fn scale(whole: i64) -> u64 {
    u64::try_from((100_u128 << 64) / u128::from(whole.max(1) as u64)).unwrap_or(u64::MAX)
}

/// The free share in percent.
fn share(left: i64, scale: u64) -> u64 {
    ((u128::from(left.max(0) as u64) * u128::from(scale)) >> 64) as u64
}

impl Table {
    /// The number of nodes.
    pub fn len(&self) -> usize {
        self.indexes.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }

    /// The nodes' names in order.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.indexes.keys()
    }

    /// A node's index.
    pub fn index_of(&self, name: &str) -> Option<NodeIndex> {
        self.indexes.get(name).copied()
    }

    /// The indexes of all nodes.
    pub(super) fn indexes(&self) -> impl Iterator<Item = NodeIndex> {
        self.rows.iter().zip(0..).filter(|(row, _)| row.is_some()).map(|(_, at)| NodeIndex(at))
    }

    /// A number above every index.
    pub(super) fn index_end(&self) -> usize {
        self.rows.len()
    }

    /// The node with an index.
    ///
    /// - Panics: if there is none.
    pub fn node(&self, index: NodeIndex) -> &Stored<Node> {
        &self.row(index).node
    }

    fn row(&self, index: NodeIndex) -> &Row {
        self.rows[index.0 as usize].as_ref().expect("an index that was given out has a node")
    }

    fn row_mut(&mut self, index: NodeIndex) -> &mut Row {
        self.rows[index.0 as usize].as_mut().expect("an index that was given out has a node")
    }

    /// Adds or updates a node. Returns its index.
    pub fn enter(&mut self, node: Stored<Node>) -> NodeIndex {
        let name = node.metadata.name.clone();
        let has = Amounts::of_node(&node.status.allocatable);
        self.surveys = Surveys::default();
        let index = match self.indexes.get(&name) {
            Some(&index) => {
                let row = self.row_mut(index);
                (row.node, row.room.has) = (node, has);
                index
            }
            None => {
                let index = NodeIndex(self.free.pop().unwrap_or(self.rows.len() as u32));
                if index.0 as usize == self.rows.len() {
                    self.rows.push(None);
                    self.columns.push();
                }
                let room = Room { has, used: Amounts::default(), ports: BTreeMap::new() };
                self.rows[index.0 as usize] = Some(Row { node, room, version: None });
                self.indexes.insert(name, index);
                index
            }
        };
        self.renew(index);
        index
    }

    /// Removes a node with its used resources.
    pub fn leave(&mut self, name: &str) {
        if let Some(index) = self.indexes.remove(name) {
            self.rows[index.0 as usize] = None;
            self.free.push(index.0);
            self.surveys = Surveys::default();
            self.columns.close(index);
        }
    }

    /// Adds a pod's requests to a node.
    pub fn take(&mut self, index: NodeIndex, needs: &Needs) {
        self.row_mut(index).room.take(needs);
        self.renew(index);
    }

    /// Removes a pod's requests from a node.
    pub fn release(&mut self, index: NodeIndex, needs: &Needs) {
        self.row_mut(index).room.release(needs);
        self.renew(index);
    }

    /// A node's used resources.
    pub fn used(&self, index: NodeIndex) -> &Amounts {
        &self.row(index).room.used
    }

    /// A copy of a node's resources, for what-if calculations.
    pub(super) fn room(&self, index: NodeIndex) -> Room {
        self.row(index).room.clone()
    }

    /// The allocation version that the next bind to a node compares; `None` while it is unknown.
    pub fn version(&self, index: NodeIndex) -> Option<i64> {
        self.row(index).version
    }

    /// Sets this version.
    pub fn set_version(&mut self, index: NodeIndex, version: Option<i64>) {
        self.row_mut(index).version = version;
        self.renew(index);
    }

    /// Updates a node's columns.
    fn renew(&mut self, index: NodeIndex) {
        let row = self.rows[index.0 as usize].as_ref().expect("it was just changed");
        let left = row.room.has.minus(&row.room.used);
        let at = index.0 as usize;
        let columns = &mut self.columns;
        (columns.pods[at], columns.is_idle[at]) = (left.pods, row.version.is_some());
        (columns.cpu[at], columns.memory[at]) = (left.cpu, left.memory);
        (columns.cpu_scale[at], columns.memory_scale[at]) = (scale(row.room.has.cpu), scale(row.room.has.memory));
        columns.seed[at] = mix(row.node.created as u64);
    }

    /// Whether a pod can be placed on a node now: no transaction for it is in flight, so its version is known.
    pub(super) fn is_idle(&self, index: NodeIndex) -> bool {
        self.columns.is_idle[index.0 as usize]
    }

    /// The best node for a pod by resources alone: the one with the largest and most balanced free share. A hash of pod
    /// and node decides between equals.
    ///
    /// - Source: Kubernetes' `LeastAllocated` and `BalancedAllocation`, each with the same weight.
    pub fn best(&mut self, spec: &PodSpec, needs: &Needs, seed: u64) -> Option<NodeIndex> {
        let mut nodes = self.feasible(spec, needs);
        nodes.retain(|node| self.is_idle(*node));
        self.pick(&nodes, &[], needs, seed)
    }

    /// The nodes against which there is no [`Reason`], including those with a transaction in flight.
    pub(super) fn feasible(&mut self, spec: &PodSpec, needs: &Needs) -> Vec<NodeIndex> {
        if let Some(name) = filter::pinned_node(spec) {
            return self
                .index_of(name)
                .filter(|index| against(self.row(*index), spec, needs).is_empty())
                .into_iter()
                .collect();
        }
        let (suitability, columns) = (self.suitability(spec), &self.columns);
        let (cpu, memory) = (needs.amounts.cpu, needs.amounts.memory);
        let is_usual = needs.amounts.storage == 0 && needs.amounts.others.is_none() && needs.ports.is_empty();
        let mut nodes = Vec::with_capacity(self.rows.len());
        for (at, is_open) in suitability.is_open.iter().enumerate() {
            let fits = *is_open
                && columns.pods[at] >= 1
                && (cpu == 0 || columns.cpu[at] >= cpu)
                && (memory == 0 || columns.memory[at] >= memory);
            if fits && (is_usual || self.row(NodeIndex(at as u32)).room.fits(needs)) {
                nodes.push(NodeIndex(at as u32));
            }
        }
        nodes
    }

    /// The best of these nodes, as in [`Table::best`]. Between equals an idle one is preferred.
    ///
    /// - Shape: `points` is added to the score of each node, or is empty.
    pub(super) fn pick(&self, nodes: &[NodeIndex], points: &[i64], needs: &Needs, seed: u64) -> Option<NodeIndex> {
        let (columns, (cpu_weight, memory_weight)) = (&self.columns, needs.amounts.weight());
        let mut best: Option<((i64, bool, u64), NodeIndex)> = None;
        for (n, node) in nodes.iter().enumerate() {
            let at = node.0 as usize;
            let cpu_left = share(columns.cpu[at] - cpu_weight, columns.cpu_scale[at]);
            let memory_left = share(columns.memory[at] - memory_weight, columns.memory_scale[at]);
            let score = (cpu_left + memory_left) / 2 + (100 - cpu_left.abs_diff(memory_left).min(100) / 2);
            let score = score as i64 + points.get(n).copied().unwrap_or(0);
            if best.is_some_and(|((other, ..), _)| score < other) {
                continue;
            }
            let rank = (score, columns.is_idle[at], mix(seed ^ columns.seed[at]));
            if best.is_none_or(|(other, _)| rank > other) {
                best = Some((rank, *node));
            }
        }
        best.map(|(_, node)| node)
    }

    /// Why a pod fits on no node, with the number of nodes for each reason.
    pub fn reasons(&self, spec: &PodSpec, needs: &Needs) -> BTreeMap<Reason, usize> {
        let mut reasons = BTreeMap::new();
        for row in self.rows.iter().flatten() {
            for reason in against(row, spec, needs) {
                *reasons.entry(reason).or_default() += 1;
            }
        }
        reasons
    }
}

/// Why a pod does not fit on a node: the first constraint, or all lacking resources.
fn against(row: &Row, spec: &PodSpec, needs: &Needs) -> Vec<Reason> {
    if let Some(reason) = keeps_out(spec, &row.node) {
        return vec![reason];
    }
    row.room.lacks(needs)
}

impl Columns {
    fn push(&mut self) {
        self.is_idle.push(false);
        for column in [&mut self.cpu, &mut self.memory, &mut self.pods] {
            column.push(0);
        }
        for column in [&mut self.cpu_scale, &mut self.memory_scale, &mut self.seed] {
            column.push(0);
        }
    }

    fn close(&mut self, index: NodeIndex) {
        self.pods[index.0 as usize] = 0;
    }
}

#[cfg(test)]
mod tests;
