//! The log of a run: faults with their effects, and findings.

use crate::limits::CONTROL_FINDINGS_MAX;
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

/// The file, in the run's folder.
pub(crate) const TRACE: &str = "trace.log";

/// How many times a kind of fault was injected, and how many times it had an effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) rounds: u64,
    pub(crate) effects: u64,
}

/// The log of one run.
pub(crate) struct Trace {
    start: Instant,
    inner: Mutex<Inner>,
}

struct Inner {
    file: File,
    faults: BTreeMap<&'static str, Tally>,
    findings: Vec<String>,
    /// The number of findings beyond [`CONTROL_FINDINGS_MAX`]. They are written to the file, but not kept in memory.
    omitted_findings: usize,
    /// The reasons why the run is inconclusive.
    gaps: Vec<String>,
}

impl Trace {
    /// Creates the file.
    pub(crate) fn create(dir: &Path) -> Result<Self> {
        let path = dir.join(TRACE);
        let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        let inner =
            Inner { file, faults: BTreeMap::new(), findings: Vec::new(), omitted_findings: 0, gaps: Vec::new() };
        Ok(Self { start: Instant::now(), inner: Mutex::new(inner) })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no panic while locked")
    }

    /// Seconds since the run began.
    pub(crate) fn seconds(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    fn write(&self, inner: &mut Inner, text: &str) {
        // Ignore the error: if the folder is not writable, the run fails later, when it writes its result.
        let _ = writeln!(inner.file, "{:9.3} {text}", self.seconds());
    }

    /// Adds a line.
    pub(crate) fn log(&self, text: &str) {
        self.write(&mut self.lock(), text);
    }

    /// Adds the start of a fault.
    pub(crate) fn fault(&self, kind: &'static str, about: &str) {
        let mut inner = self.lock();
        inner.faults.entry(kind).or_default().rounds += 1;
        self.write(&mut inner, &format!("{kind}: {about}"));
    }

    /// Adds an effect of a fault.
    pub(crate) fn effect(&self, kind: &'static str, what: &str) {
        let mut inner = self.lock();
        inner.faults.entry(kind).or_default().effects += 1;
        self.write(&mut inner, &format!("{kind}: {what}"));
    }

    /// Adds a finding.
    pub(crate) fn finding(&self, text: String) {
        let mut inner = self.lock();
        self.write(&mut inner, &format!("FINDING {text}"));
        if inner.findings.len() < CONTROL_FINDINGS_MAX {
            inner.findings.push(text);
        } else {
            inner.omitted_findings += 1;
        }
    }

    /// Adds a reason why the run is inconclusive.
    pub(crate) fn gap(&self, text: String) {
        let mut inner = self.lock();
        self.write(&mut inner, &format!("inconclusive: {text}"));
        inner.gaps.push(text);
    }

    /// The reasons why the run is inconclusive.
    pub(crate) fn gaps(&self) -> Vec<String> {
        self.lock().gaps.clone()
    }

    /// Faults by kind.
    pub(crate) fn faults(&self) -> BTreeMap<&'static str, Tally> {
        self.lock().faults.clone()
    }

    /// The findings, up to [`CONTROL_FINDINGS_MAX`].
    pub(crate) fn findings(&self) -> Vec<String> {
        self.lock().findings.clone()
    }

    /// The number of findings beyond [`CONTROL_FINDINGS_MAX`].
    pub(crate) fn omitted_findings(&self) -> usize {
        self.lock().omitted_findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_counted_by_kind_and_findings_are_bounded() {
        let home = tempfile::tempdir().expect("a folder");
        let trace = Trace::create(home.path()).expect("begins");
        trace.fault("kill-store", "n1");
        trace.fault("kill-store", "n2");
        trace.effect("kill-store", "n2 was down");
        assert_eq!(trace.faults(), BTreeMap::from([("kill-store", Tally { rounds: 2, effects: 1 })]));
        for number in 0..CONTROL_FINDINGS_MAX + 3 {
            trace.finding(number.to_string());
        }
        assert_eq!((trace.findings().len(), trace.omitted_findings()), (CONTROL_FINDINGS_MAX, 3));
        let text = std::fs::read_to_string(home.path().join(TRACE)).expect("is there");
        assert_eq!(text.lines().count(), 3 + CONTROL_FINDINGS_MAX + 3);
        assert!(text.contains("kill-store: n2 was down"), "{text}");
    }
}
