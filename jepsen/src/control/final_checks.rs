//! The checks of the files that the stopped processes have left: the nodes' journal, and the schedulers' logs.

use super::programs::JOURNAL;
use crate::plane::processes::Plane;
use crate::plane::summarize;
use crate::plane::trace::Trace;
use crate::run_files;
use anyhow::Result;
use mechi_controller::audit::journals::{Entry, Journals, incarnation};
use mechi_controller::cache::Cache;
use mechi_controller::types::pod::Pod;
use std::collections::BTreeSet;
use std::io::BufRead;
use std::path::Path;

/// The pods that have a running container according to the store, under the names that the journal uses.
pub(super) fn running_pods(cache: &Cache) -> BTreeSet<String> {
    cache.all::<Pod>().filter(|pod| pod.is_running()).map(|pod| incarnation(&pod.metadata)).collect()
}

/// S10: each container ran in one place, once, and the nodes run exactly the pods that the store says they do.
///
/// Returns the number of lines in the journal.
pub(super) fn check_journal(dir: &Path, running_in_store: &BTreeSet<String>, trace: &Trace) -> Result<u64> {
    let mut journals = Journals::default();
    let mut nodes = BTreeSet::new();
    for text in run_files::open(&dir.join(JOURNAL))?.lines() {
        // The last line of a killed process may be incomplete.
        let Ok(Entry { node, line }) = serde_json::from_str(&text?) else { continue };
        if let Some(finding) = journals.line(&node, &line) {
            trace.finding(finding.to_string());
        }
        nodes.insert(node);
    }

    let running: BTreeSet<String> = nodes.iter().flat_map(|node| journals.runs(node)).map(str::to_owned).collect();
    let disputed: Vec<String> = running.symmetric_difference(running_in_store).cloned().collect();
    if !disputed.is_empty() {
        trace.finding(format!("S10: the journals and the store differ about running pods: {}", summarize(&disputed)));
    }
    Ok(journals.lines())
}

/// S11: searches the logs for inconsistencies that schedulers have found in their own queues.
pub(super) fn check_queues(plane: &Plane, trace: &Trace) -> Result<()> {
    for process in plane.processes() {
        let log = process.read_logs()?;
        for line in String::from_utf8_lossy(&log).lines().filter(|line| line.contains("finding=S11 ")) {
            trace.finding(format!("{}: {line}", process.name()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_controller::audit::journals::Line;

    #[test]
    fn journals_are_compared_with_each_other_and_the_store() {
        let home = tempfile::tempdir().expect("a folder");
        let trace = Trace::create(home.path()).expect("begins");
        let started = |node: &str, pod: &str| {
            let line = Line::Started { pod: pod.to_owned(), container: "c".to_owned() };
            serde_json::to_string(&Entry { node: node.to_owned(), line }).expect("text")
        };
        let lines = [started("n1", "a"), "{\"node\":".to_owned(), started("n2", "b"), started("n2", "a")];
        std::fs::write(home.path().join(JOURNAL), lines.join("\n")).expect("is written");
        let says = BTreeSet::from(["a".to_owned(), "c".to_owned()]);
        assert_eq!(check_journal(home.path(), &says, &trace).expect("is read"), 3);
        let findings = trace.findings();
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert!(findings[0].starts_with("S10 ") && findings[0].contains("is started on n2"), "{findings:?}");
        assert!(findings[1].ends_with("running pods: b; c"), "{findings:?}");
    }
}
