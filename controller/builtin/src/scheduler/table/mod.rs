//! The nodes and their free resources: finds the nodes on which a pod fits, and the best of them.
//!
//! Every placement scans all nodes. To keep that fast with thousands of them, the few numbers that a scan reads are
//! copied into columns, and the checks of labels and taints are done in one *survey* of the nodes, which is reused for
//! all pods with the same constraints. The nodes' scores are kept as long as the pods ask for the same CPU and memory.
//!
//! # Invariants
//!
//! - A node's index does not change while the node exists. Afterwards it may be reused for another node.
//! - The columns agree with the rows.

mod room;
mod surveys;

pub(super) use room::Room;
pub use room::{Needs, Port};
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

impl NodeIndex {
    /// The node's position in a list that has an entry for each index.
    pub(super) fn position(self) -> usize {
        self.0 as usize
    }
}

/// All nodes.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// By index; `None` where a node has left.
    rows: Vec<Option<Row>>,
    indexes: BTreeMap<String, NodeIndex>,
    /// The indexes without a row, which are used again.
    vacant: Vec<NodeIndex>,
    columns: Columns,
    surveys: Surveys,
}

#[derive(Clone, Debug)]
struct Row {
    node: Stored<Node>,
    room: Room,
    /// The version of the node's allocation key, which every bind compares and increments; `None` while it is unknown.
    version: Option<i64>,
}

impl Row {
    /// Why a pod does not fit on the node: the first constraint that it fails, or else all lacking resources.
    fn reasons_against(&self, spec: &PodSpec, needs: &Needs) -> Vec<Reason> {
        match keeps_out(spec, &self.node) {
            Some(reason) => vec![reason],
            None => self.room.lacks(needs),
        }
    }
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
        (0..).zip(&self.rows).filter(|(_, row)| row.is_some()).map(|(number, _)| NodeIndex(number))
    }

    /// The exclusive upper bound of the node indexes.
    pub(super) fn index_end(&self) -> usize {
        self.rows.len()
    }

    /// The node with an index.
    ///
    /// # Panics
    ///
    /// If there is none.
    pub fn node(&self, index: NodeIndex) -> &Stored<Node> {
        &self.row(index).node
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

    /// Whether a pod can be placed on a node now: no transaction to it awaits its result, so its version is known.
    pub(super) fn is_idle(&self, index: NodeIndex) -> bool {
        self.columns.is_idle[index.position()]
    }

    fn row(&self, index: NodeIndex) -> &Row {
        self.rows[index.position()].as_ref().expect("an index that was given out has a node")
    }
}

/// Changing nodes.
impl Table {
    /// Adds or updates a node. Returns its index.
    pub fn enter(&mut self, node: Stored<Node>) -> NodeIndex {
        let allocatable = Amounts::of_node(&node.status.allocatable);
        self.surveys = Surveys::default();

        if let Some(index) = self.index_of(&node.metadata.name) {
            self.update_row(index, |row| {
                row.node = node;
                row.room.allocatable = allocatable;
            });
            return index;
        }

        let index = self.take_vacant_index();
        self.indexes.insert(node.metadata.name.clone(), index);
        let row = Row { node, room: Room::empty(allocatable), version: None };
        self.columns.copy_from(index, &row);
        self.rows[index.position()] = Some(row);
        index
    }

    fn take_vacant_index(&mut self) -> NodeIndex {
        if let Some(index) = self.vacant.pop() {
            assert!(self.rows[index.position()].is_none(), "a vacant index has no node");
            return index;
        }

        self.rows.push(None);
        self.columns.grow();
        NodeIndex(self.rows.len() as u32 - 1)
    }

    /// Removes a node with its used resources.
    pub fn leave(&mut self, name: &str) {
        let Some(index) = self.indexes.remove(name) else { return };
        self.rows[index.position()] = None;
        self.vacant.push(index);
        self.surveys = Surveys::default();
    }

    /// Adds a pod's requests to a node.
    pub fn take(&mut self, index: NodeIndex, needs: &Needs) {
        self.update_row(index, |row| row.room.take(needs));
    }

    /// Removes a pod's requests from a node.
    pub fn release(&mut self, index: NodeIndex, needs: &Needs) {
        self.update_row(index, |row| row.room.release(needs));
    }

    /// Sets the allocation version that the next bind to a node compares. With `None`, the node gets no pod.
    pub fn set_version(&mut self, index: NodeIndex, version: Option<i64>) {
        self.update_row(index, |row| row.version = version);
    }

    /// Changes a row, and keeps the columns in line with it.
    fn update_row(&mut self, index: NodeIndex, change: impl FnOnce(&mut Row)) {
        let row = self.rows[index.position()].as_mut().expect("an index that was given out has a node");
        change(row);
        self.columns.copy_from(index, row);
    }
}

/// Placing pods.
impl Table {
    /// The best idle node for a pod by resources alone: the one with the largest and most balanced free share. A hash
    /// of `seed` and the node decides between equals.
    pub fn best(&mut self, spec: &PodSpec, needs: &Needs, seed: u64) -> Option<NodeIndex> {
        let nodes = self.feasible(spec, needs);
        self.pick(&nodes, &[], needs, seed)
    }

    /// The nodes that no [`Reason`] rules out, including nodes that are not idle.
    pub(super) fn feasible(&mut self, spec: &PodSpec, needs: &Needs) -> Vec<NodeIndex> {
        // Each DaemonSet pod is pinned to a different node, so it could not reuse a survey. Check only its own node.
        if let Some(name) = filter::pinned_node(spec) {
            let node = self.index_of(name).filter(|&node| self.row(node).reasons_against(spec, needs).is_empty());
            return Vec::from_iter(node);
        }

        let suitability = self.suitability(spec);
        self.columns.score_for(&needs.amounts);

        let mut nodes = Vec::with_capacity(self.rows.len());
        for (number, (&is_allowed, score)) in (0..).zip(suitability.is_allowed.iter().zip(&self.columns.score)) {
            if is_allowed && score.is_some() {
                nodes.push(NodeIndex(number));
            }
        }

        // The columns have only the resources that most pods ask for.
        if needs.amounts.storage != 0 || needs.amounts.others.is_some() || !needs.ports.is_empty() {
            nodes.retain(|&node| self.row(node).room.fits(needs));
        }
        nodes
    }

    /// The best of these feasible nodes, as in [`Table::best`]. `points` is empty, or contains extra points for each
    /// node.
    ///
    /// Without points, it is the best idle node. With points, it is `None` until the best node is idle, so that the
    /// placement does not depend on response times.
    pub(super) fn pick(&mut self, nodes: &[NodeIndex], points: &[i64], needs: &Needs, seed: u64) -> Option<NodeIndex> {
        assert!(points.is_empty() || points.len() == nodes.len(), "each node has its points");
        if let [only] = *nodes {
            return self.is_idle(only).then_some(only);
        }
        self.columns.score_for(&needs.amounts);

        // The rank is one number, so that the loop has no branch that depends on a node, except for a new best one.
        // From the highest bits down it has the score, whether the node is idle, and a tie-breaker.
        let mut best = (0, *nodes.first()?);
        for (position, &node) in nodes.iter().enumerate() {
            let is_idle = u64::from(self.is_idle(node));
            let resource_score = u64::from(self.columns.score[node.position()].unwrap_or(0));
            let score = points.get(position).map_or(resource_score * is_idle, |points| resource_score + *points as u64);

            let tie_breaker = mix(seed ^ self.columns.seed[node.position()]);
            let rank = (u128::from(2 * score + is_idle) << 64) | u128::from(tie_breaker);
            if rank > best.0 {
                best = (rank, node);
            }
        }
        self.is_idle(best.1).then_some(best.1)
    }

    /// Why a pod fits on no node, with the number of nodes for each reason.
    pub fn reasons(&self, spec: &PodSpec, needs: &Needs) -> BTreeMap<Reason, usize> {
        let mut reasons = BTreeMap::new();
        for row in self.rows.iter().flatten() {
            for reason in row.reasons_against(spec, needs) {
                *reasons.entry(reason).or_default() += 1;
            }
        }
        reasons
    }
}

/// The numbers that a scan reads, each by node index.
#[derive(Clone, Debug, Default)]
struct Columns {
    free_cpu: Vec<i64>,
    free_memory: Vec<i64>,
    free_pods: Vec<i64>,
    cpu_percentage: Vec<Percentage>,
    memory_percentage: Vec<Percentage>,
    /// Whether the allocation version is known.
    is_idle: Vec<bool>,
    /// A hash of the node's creation revision, used to break ties.
    seed: Vec<u64>,
    /// The score for a pod that requests `scored`; `None` if the node has no room for it.
    score: Vec<Option<u8>>,
    scored: Amounts,
}

impl Columns {
    /// Makes room for one more index.
    fn grow(&mut self) {
        self.free_cpu.push(0);
        self.free_memory.push(0);
        self.free_pods.push(0);
        self.cpu_percentage.push(Percentage::default());
        self.memory_percentage.push(Percentage::default());
        self.is_idle.push(false);
        self.seed.push(0);
        self.score.push(None);
    }

    fn copy_from(&mut self, node: NodeIndex, row: &Row) {
        let position = node.position();
        let free = row.room.free();

        self.free_cpu[position] = free.cpu;
        self.free_memory[position] = free.memory;
        self.free_pods[position] = free.pods;
        self.cpu_percentage[position] = Percentage::of_whole(row.room.allocatable.cpu);
        self.memory_percentage[position] = Percentage::of_whole(row.room.allocatable.memory);
        self.is_idle[position] = row.version.is_some();
        self.seed[position] = mix(row.node.created as u64);
        self.rescore(node);
    }

    /// Makes the scores those for a pod with these requests.
    fn score_for(&mut self, needed: &Amounts) {
        if (self.scored.cpu, self.scored.memory) == (needed.cpu, needed.memory) {
            return;
        }

        self.scored = needed.clone();
        for number in 0..self.score.len() as u32 {
            self.rescore(NodeIndex(number));
        }
    }

    fn rescore(&mut self, node: NodeIndex) {
        let (cpu, memory) = self.scored.weight();
        self.score[node.position()] = self.has_room(node, &self.scored).then(|| self.resource_score(node, cpu, memory));
    }

    /// Whether a node has room for another pod, and for its CPU and memory. A request of 0 fits even on a node that is
    /// overcommitted.
    fn has_room(&self, node: NodeIndex, needed: &Amounts) -> bool {
        let position = node.position();
        self.free_pods[position] >= 1
            && (needed.cpu == 0 || self.free_cpu[position] >= needed.cpu)
            && (needed.memory == 0 || self.free_memory[position] >= needed.memory)
    }

    /// Scores what would stay free on a node, with up to 200 points: Kubernetes' `LeastAllocated` plus its
    /// `BalancedAllocation`.
    fn resource_score(&self, node: NodeIndex, cpu: i64, memory: i64) -> u8 {
        let position = node.position();
        let cpu_percent = self.cpu_percentage[position].of(self.free_cpu[position] - cpu);
        let memory_percent = self.memory_percentage[position].of(self.free_memory[position] - memory);

        let least_allocated = (cpu_percent + memory_percent) / 2;
        let balanced = 100 - cpu_percent.abs_diff(memory_percent).min(100) / 2;
        u8::try_from(least_allocated + balanced).unwrap_or(u8::MAX)
    }
}

/// Converts a part of a fixed whole to percent. It multiplies, since a division for each node would slow a scan down.
#[derive(Clone, Copy, Debug, Default)]
struct Percentage {
    /// 100 × 2^64 / whole.
    factor: u64,
}

impl Percentage {
    fn of_whole(whole: i64) -> Self {
        let factor = (100_u128 << 64) / u128::from(whole.max(1) as u64);
        Self { factor: u64::try_from(factor).unwrap_or(u64::MAX) }
    }

    fn of(self, part: i64) -> u64 {
        ((u128::from(part.max(0) as u64) * u128::from(self.factor)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests;
