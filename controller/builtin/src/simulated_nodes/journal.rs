//! The journal of a fleet's containers: a line before a container starts, and one after it has stopped. The auditor
//! reads it to check that no container ever runs twice.

use crate::audit::journals::{Entry, Line, incarnation};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use std::collections::BTreeMap;

/// The running pods, and the lines that were not taken yet. The default is a closed journal, which records nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Journal {
    is_open: bool,
    running: BTreeMap<ObjectKey, RunningPod>,
    entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
struct RunningPod {
    created: Revision,
    node: String,
    /// Its namespace, name and uid.
    incarnation: String,
    containers: Vec<String>,
}

impl Journal {
    /// Begins a journal with the boot of these nodes, which says that nothing runs on them.
    pub(super) fn open<'a>(nodes: impl Iterator<Item = &'a String>) -> Self {
        let entries = nodes.map(|node| Entry { node: node.clone(), line: Line::Booted }).collect();
        Self { is_open: true, running: BTreeMap::new(), entries }
    }

    /// Records that a pod's containers start, unless they run already.
    pub(super) fn record_start(&mut self, key: &ObjectKey, pod: &Stored<Pod>) {
        let is_running = self.running.get(key).is_some_and(|running| running.created == pod.created);
        if !self.is_open || is_running {
            return;
        }
        // The deletion of an earlier pod of this name may not have been seen.
        self.record_stop(key);

        let running = RunningPod {
            created: pod.created,
            node: pod.spec.node_name.clone(),
            incarnation: incarnation(&pod.metadata),
            containers: pod.spec.containers.iter().map(|container| container.name.clone()).collect(),
        };
        for container in &running.containers {
            let line = Line::Started { pod: running.incarnation.clone(), container: container.clone() };
            self.entries.push(Entry { node: running.node.clone(), line });
        }
        self.running.insert(key.clone(), running);
    }

    /// Records that a pod's containers have stopped, if they ran.
    pub(super) fn record_stop(&mut self, key: &ObjectKey) {
        let Some(stopped) = self.running.remove(key) else { return };
        for container in stopped.containers {
            let line = Line::Stopped { pod: stopped.incarnation.clone(), container };
            self.entries.push(Entry { node: stopped.node.clone(), line });
        }
    }

    /// Takes the lines since the last call.
    pub(super) fn take(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.entries)
    }
}
