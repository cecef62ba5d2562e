//! S10: a container of a pod runs on one node only, and only once at a time, according to the journals of the nodes'
//! agents.
//!
//! An agent writes a line before it starts a container, one after the container has stopped, and one when its machine
//! boots, which means that nothing runs on it.

use super::Finding;
use mechi_model::types::meta::ObjectMeta;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A line of a journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "camelCase")]
pub enum Line {
    /// The machine booted.
    Booted,
    /// A container is being started.
    Started {
        /// Identifies the pod: namespace, name and uid.
        pod: String,
        /// The container's name.
        container: String,
    },
    /// A container has stopped.
    Stopped {
        /// Identifies the pod: namespace, name and uid.
        pod: String,
        /// The container's name.
        container: String,
    },
}

/// A line of a journal file, with the node that wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The node.
    pub node: String,
    /// What happened on it.
    #[serde(flatten)]
    pub line: Line,
}

/// Identifies a pod in a journal.
pub fn incarnation(meta: &ObjectMeta) -> String {
    format!("{}/{}/{}", meta.namespace, meta.name, meta.uid)
}

/// The journals of all nodes. The lines of one node must be read in their order, but the lines of different nodes may
/// be interleaved in any way.
#[derive(Clone, Debug, Default)]
pub struct Journals {
    /// The node on which each pod was first started.
    node_by_pod: BTreeMap<String, String>,
    running_by_node: BTreeMap<String, BTreeSet<RunningContainer>>,
    line_count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RunningContainer {
    pod: String,
    name: String,
}

impl Journals {
    /// Reads a node's next line. Returns a violation, if there is one.
    pub fn line(&mut self, node: &str, line: &Line) -> Option<Finding> {
        self.line_count += 1;
        match line {
            Line::Booted => self.running_on(node).clear(),
            Line::Started { pod, container } => return self.start(node, pod, container),
            Line::Stopped { pod, container } => {
                self.running_on(node).remove(&RunningContainer { pod: pod.clone(), name: container.clone() });
            }
        }
        None
    }

    fn start(&mut self, node: &str, pod: &str, container: &str) -> Option<Finding> {
        let started = RunningContainer { pod: pod.to_owned(), name: container.to_owned() };
        let was_running = !self.running_on(node).insert(started);
        let first_node = self.node_by_pod.entry(pod.to_owned()).or_insert_with(|| node.to_owned());

        let text = if first_node != node {
            format!("{container} is started on {node}, and the pod was on {first_node}")
        } else if was_running {
            format!("{container} is started on {node}, and runs there")
        } else {
            return None;
        };
        Some(Finding { rule: "S10", revision: 0, key: pod.to_owned(), text })
    }

    fn running_on(&mut self, node: &str) -> &mut BTreeSet<RunningContainer> {
        self.running_by_node.entry(node.to_owned()).or_default()
    }

    /// The pods with a running container on a node, once for each such container.
    pub fn runs(&self, node: &str) -> impl Iterator<Item = &str> {
        self.running_by_node.get(node).into_iter().flatten().map(|container| container.pod.as_str())
    }

    /// How many lines were read. Without any, the absence of violations proves nothing.
    pub fn lines(&self) -> u64 {
        self.line_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(uid: &str) -> Line {
        Line::Started { pod: uid.to_owned(), container: "c".to_owned() }
    }

    fn stopped(uid: &str) -> Line {
        Line::Stopped { pod: uid.to_owned(), container: "c".to_owned() }
    }

    #[test]
    fn a_restarted_container_is_valid_and_a_second_instance_is_not() {
        let mut journals = Journals::default();
        for line in [started("u"), stopped("u"), started("u"), Line::Booted, started("u"), started("v")] {
            assert_eq!(journals.line("n1", &line), None);
        }
        assert_eq!(journals.runs("n1").collect::<Vec<_>>(), ["u", "v"]);
        let twice = journals.line("n1", &started("u")).expect("it runs already");
        assert_eq!((twice.rule, twice.key.as_str()), ("S10", "u"));
        journals.line("n1", &stopped("v"));
        let elsewhere = journals.line("n2", &started("v")).expect("it was elsewhere");
        assert_eq!(elsewhere.text, "c is started on n2, and the pod was on n1");
    }

    #[test]
    fn lines_are_stored_as_json() {
        let text = r#"{"line":"started","pod":"u","container":"c"}"#;
        assert_eq!(serde_json::from_str::<Line>(text).expect("a line"), started("u"));
        assert_eq!(serde_json::to_string(&Line::Booted).expect("text"), r#"{"line":"booted"}"#);
        let entry = Entry { node: "n".to_owned(), line: started("u") };
        let text = serde_json::to_string(&entry).expect("text");
        assert_eq!(text, r#"{"node":"n","line":"started","pod":"u","container":"c"}"#);
        assert_eq!(serde_json::from_str::<Entry>(&text).expect("an entry"), entry);
    }
}
