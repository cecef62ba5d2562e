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

/// The journals of all nodes. Lines of one node are read in order, nodes in any.
#[derive(Clone, Debug, Default)]
pub struct Journals {
    /// The node on which each pod was first started.
    nodes: BTreeMap<String, String>,
    /// The running containers of each node, with their pods.
    runs: BTreeMap<String, BTreeSet<(String, String)>>,
    lines: u64,
}

impl Journals {
    /// Reads a node's next line. Returns a violation, if there is one.
    pub fn line(&mut self, node: &str, line: &Line) -> Option<Finding> {
        self.lines += 1;
        let runs = self.runs.entry(node.to_owned()).or_default();
        match line {
            Line::Booted => {
                runs.clear();
                None
            }
            Line::Stopped { pod, container } => {
                runs.remove(&(pod.clone(), container.clone()));
                None
            }
            Line::Started { pod, container } => {
                let is_new = runs.insert((pod.clone(), container.clone()));
                let first = self.nodes.entry(pod.clone()).or_insert_with(|| node.to_owned());
                let wrong = if *first != node {
                    Some(format!("{container} is started on {node}, and the pod was on {first}"))
                } else {
                    (!is_new).then(|| format!("{container} is started on {node}, and runs there"))
                };
                wrong.map(|text| Finding { rule: "S10", revision: 0, key: pod.clone(), text })
            }
        }
    }

    /// The pods with a running container, one entry for each container.
    pub fn runs(&self, node: &str) -> impl Iterator<Item = &str> {
        self.runs.get(node).into_iter().flatten().map(|(pod, _)| pod.as_str())
    }

    /// How many lines were read: no violation in no lines proves nothing.
    pub fn lines(&self) -> u64 {
        self.lines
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
