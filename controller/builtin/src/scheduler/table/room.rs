//! What a pod needs of a node, and what one node has left.

use crate::scheduler::amounts::Amounts;
use crate::scheduler::filter::Reason;
use mechi_model::types::pod::PodSpec;
use std::collections::BTreeMap;

/// A host port: protocol and number.
pub type Port = (String, i32);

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
        let ports = containers
            .flat_map(|container| &container.ports)
            .filter(|port| port.host_port != 0)
            .map(|port| (port.protocol.clone(), port.host_port))
            .collect();
        Self { amounts: Amounts::of_pod(spec), ports }
    }
}

/// A node's resources. More may be used than is allocatable, since users can place pods and shrink nodes.
#[derive(Clone, Debug)]
pub(in crate::scheduler) struct Room {
    pub(super) allocatable: Amounts,
    pub(super) used: Amounts,
    /// How many pods use each host port.
    used_ports: BTreeMap<Port, u32>,
}

impl Room {
    pub(super) fn empty(allocatable: Amounts) -> Self {
        Self { allocatable, used: Amounts::default(), used_ports: BTreeMap::new() }
    }

    pub(super) fn free(&self) -> Amounts {
        self.allocatable.minus(&self.used)
    }

    /// Adds a pod's requests.
    pub(in crate::scheduler) fn take(&mut self, needs: &Needs) {
        self.used = self.used.plus(&needs.amounts);
        for port in &needs.ports {
            *self.used_ports.entry(port.clone()).or_default() += 1;
        }
    }

    /// Removes a pod's requests.
    pub(in crate::scheduler) fn release(&mut self, needs: &Needs) {
        self.used = self.used.minus(&needs.amounts);
        for port in &needs.ports {
            let Some(count) = self.used_ports.get_mut(port) else { continue };
            *count -= 1;
            if *count == 0 {
                self.used_ports.remove(port);
            }
        }
    }

    pub(in crate::scheduler) fn fits(&self, needs: &Needs) -> bool {
        self.lacks(needs).is_empty()
    }

    /// Why a pod does not fit: a port that is taken, or else every resource that is short.
    pub(in crate::scheduler) fn lacks(&self, needs: &Needs) -> Vec<Reason> {
        if needs.ports.iter().any(|port| self.used_ports.contains_key(port)) {
            return vec![Reason::Ports];
        }

        let free = self.free();
        let mut reasons = Vec::new();
        if free.pods < 1 {
            reasons.push(Reason::TooManyPods);
        }
        reasons.extend(free.lacks(&needs.amounts).into_iter().map(Reason::Insufficient));
        reasons
    }
}
