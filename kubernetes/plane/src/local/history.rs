//! Audits every revision of the store in memory, and compacts the old ones afterwards.
//!
//! One type does both, so that compaction never overtakes the auditor. If the auditor panics, a new one starts from
//! the current state, and the violations found so far still count.

use crate::limits::REVISIONS_KEPT;
use anyhow::Result;
use mechi_builtin::audit::Auditor;
use mechi_client::FROM_KEY as ALL;
use mechi_model::kv::{Local, Range, Revision};

pub(super) struct History {
    kv: Local,
    auditor: Auditor,
    /// The auditor has seen all revisions up to this one.
    audited: Revision,
    /// The number of violations that earlier auditors found before they panicked.
    earlier_violations: usize,
}

impl History {
    pub(super) fn new(kv: Local) -> Self {
        Self { kv, auditor: Auditor::begin(1, Vec::new(), 1), audited: 1, earlier_violations: 0 }
    }

    /// Checks the new revisions, and logs each violation.
    pub(super) fn audit(&mut self) -> Result<()> {
        let batch = self.kv.with(|store| store.events(&ALL, &ALL, self.audited + 1, usize::MAX))?;
        let logged_count = self.auditor.findings().len();
        let through = batch.through;
        if crate::panics::caught("auditor", || self.auditor.see(batch)).is_none() {
            return self.restart_auditor();
        }

        for finding in &self.auditor.findings()[logged_count..] {
            tracing::error!(%finding, "the auditor found a violation");
        }
        self.audited = through;

        // A compaction visits every key, so the compacted revision advances only in large steps.
        let compacted = (self.audited / REVISIONS_KEPT - 1) * REVISIONS_KEPT;
        self.kv.with(|store| store.compact(compacted));
        Ok(())
    }

    /// Replaces the auditor with one that accepts the current state as correct.
    fn restart_auditor(&mut self) -> Result<()> {
        let page = self.kv.with(|store| store.range(&Range { key: ALL, end: ALL, ..Range::default() }))?;
        self.earlier_violations = self.violations();
        self.audited = page.revision;

        let auditor = crate::panics::caught("auditor", || Auditor::begin(1, page.items, page.revision));
        self.auditor = auditor.unwrap_or_default();
        Ok(())
    }

    pub(super) fn violations(&self) -> usize {
        self.earlier_violations + self.auditor.findings().len() + self.auditor.more()
    }

    pub(super) fn summary(&self) -> String {
        let revision_count = self.auditor.looked_at().0;
        format!("the auditor checked {revision_count} revisions; violations: {}", self.violations())
    }
}
