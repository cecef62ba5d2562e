//! The journal of a fleet's containers: a line before a container starts, and one after it has stopped.

use crate::audit::journals::{Entry, Line, incarnation};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use std::collections::BTreeMap;

/// A pod with running containers.
#[derive(Clone, Debug)]
struct Running {
    created: Revision,
    node: String,
    /// Identifies the pod: namespace, name and uid.
    pod: String,
    containers: Vec<String>,
}

/// The running pods, and the lines that were not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Journal {
    runs: BTreeMap<ObjectKey, Running>,
    entries: Vec<Entry>,
}

impl Journal {
    /// Writes that these nodes booted, so nothing runs on them.
    pub(super) fn booted<'a>(&mut self, nodes: impl Iterator<Item = &'a String>) {
        self.entries.extend(nodes.map(|node| Entry { node: node.clone(), line: Line::Booted }));
    }

    /// Writes that a pod's containers start, unless they run already.
    pub(super) fn starts(&mut self, key: &ObjectKey, pod: &Stored<Pod>) {
        match self.runs.get(key) {
            Some(running) if running.created == pod.created => return,
            // Another pod of the same name, whose deletion was not seen.
            Some(_) => self.stopped(key),
            None => {}
        }
        let running = Running {
            created: pod.created,
            node: pod.spec.node_name.clone(),
            pod: incarnation(&pod.metadata),
            containers: pod.spec.containers.iter().map(|container| container.name.clone()).collect(),
        };
        let started = |container: &String| Entry {
            node: running.node.clone(),
            line: Line::Started { pod: running.pod.clone(), container: container.clone() },
        };
        self.entries.extend(running.containers.iter().map(started));
        self.runs.insert(key.clone(), running);
    }

    /// Writes that a pod's containers have stopped, if they ran.
    pub(super) fn stopped(&mut self, key: &ObjectKey) {
        let Some(Running { node, pod, containers, .. }) = self.runs.remove(key) else { return };
        let stopped = |container| Entry { node: node.clone(), line: Line::Stopped { pod: pod.clone(), container } };
        self.entries.extend(containers.into_iter().map(stopped));
    }

    /// Takes the lines since the last call.
    pub(super) fn take(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.entries)
    }
}
