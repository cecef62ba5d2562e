//! Checks the example's safety rules, J1 to J6, at every revision.
//!
//! The rules rely on the load: batches only grow, and a worker always has the same number of CPUs.

use super::state::{State, StoredBatch, StoredJob};
use crate::plane::recorder::Audit;
use mechi_controller::kv::{Revision, WatchEvent};
use mechi_jobs::PREFIX;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Auditor {
    pub(super) state: State,
    pub(super) coverage: Coverage,
}

/// How often the audit has seen each kind of event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Coverage {
    pub(super) revisions: u64,
    pub(super) leaders: u64,
    pub(super) grown_batches: u64,
    pub(super) removed_batches: u64,
    pub(super) created_jobs: u64,
    pub(super) finished_jobs: u64,
    /// Placements after which the worker had no free CPU.
    pub(super) filling_placements: u64,
    /// Unfinished jobs that were taken off a removed worker.
    pub(super) displaced_jobs: u64,
}

impl Coverage {
    pub(super) fn since(&self, earlier: &Self) -> Self {
        Self {
            revisions: self.revisions - earlier.revisions,
            leaders: self.leaders - earlier.leaders,
            grown_batches: self.grown_batches - earlier.grown_batches,
            removed_batches: self.removed_batches - earlier.removed_batches,
            created_jobs: self.created_jobs - earlier.created_jobs,
            finished_jobs: self.finished_jobs - earlier.finished_jobs,
            filling_placements: self.filling_placements - earlier.filling_placements,
            displaced_jobs: self.displaced_jobs - earlier.displaced_jobs,
        }
    }
}

impl Audit for Auditor {
    fn see(&mut self, events: &[WatchEvent], _: Revision) -> Vec<(Revision, String)> {
        let mut findings = Vec::new();
        for events in events.chunk_by(|one, other| one.revision() == other.revision()) {
            let revision = events[0].revision();
            for (rule, text) in self.see_revision(events) {
                findings.push((revision, format!("{rule} at revision {revision}: {text}")));
            }
        }
        findings
    }
}

/// A broken rule, and how it is broken.
type Finding = (&'static str, String);

/// The objects that one revision has changed, with their former values.
#[derive(Default)]
struct Changes {
    batches: BTreeMap<String, Option<StoredBatch>>,
    jobs: BTreeMap<String, Option<StoredJob>>,
    workers: BTreeSet<String>,
}

impl Auditor {
    fn see_revision(&mut self, events: &[WatchEvent]) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut changes = Changes::default();
        for event in events {
            if let Err(error) = self.apply(event, &mut changes) {
                findings.push(("J6", format!("{} cannot be read: {error}", event.key().escape_ascii())));
            }
        }
        self.coverage.revisions += 1;

        let mut check = Check { state: &self.state, coverage: &mut self.coverage, findings };
        check.changes(&changes);
        check.findings
    }

    fn apply(&mut self, event: &WatchEvent, changes: &mut Changes) -> serde_json::Result<()> {
        let key = String::from_utf8_lossy(event.key());
        let Some((kind, name)) = key.strip_prefix(PREFIX).and_then(|path| path.split_once('/')) else { return Ok(()) };

        match (kind, event) {
            ("batches", _) => {
                changes.batches.insert(name.to_owned(), replace(&mut self.state.batches, name, event)?);
            }
            ("jobs", _) => {
                changes.jobs.insert(name.to_owned(), replace(&mut self.state.jobs, name, event)?);
            }
            ("workers", _) => {
                replace(&mut self.state.workers, name, event)?;
                changes.workers.insert(name.to_owned());
            }
            ("_leader", WatchEvent::Put(item)) => {
                self.state.leader = Some(String::from_utf8_lossy(&item.value).into_owned());
                self.coverage.leaders += u64::from(item.version == 1);
            }
            ("_leader", WatchEvent::Delete { .. }) => self.state.leader = None,
            _ => {}
        }
        Ok(())
    }
}

/// Applies an event to an object, and returns its former value.
fn replace<T: DeserializeOwned>(
    objects: &mut BTreeMap<String, T>,
    name: &str,
    event: &WatchEvent,
) -> serde_json::Result<Option<T>> {
    match event {
        WatchEvent::Put(item) => Ok(objects.insert(name.to_owned(), serde_json::from_slice(&item.value)?)),
        WatchEvent::Delete { .. } => Ok(objects.remove(name)),
    }
}

/// The check of one revision.
struct Check<'a> {
    /// The state after the revision.
    state: &'a State,
    coverage: &'a mut Coverage,
    findings: Vec<Finding>,
}

impl Check<'_> {
    fn report(&mut self, rule: &'static str, text: String) {
        self.findings.push((rule, text));
    }

    /// Checks each change, and then each batch and worker that has changed or gained a job.
    fn changes(&mut self, changes: &Changes) {
        let state = self.state;
        let mut batches: BTreeSet<&str> = changes.batches.keys().map(String::as_str).collect();
        let mut workers: BTreeSet<&str> = changes.workers.iter().map(String::as_str).collect();

        for (name, old) in &changes.jobs {
            let new = state.jobs.get(name);
            self.job_change(name, old.as_ref(), new);
            if let Some(job) = new {
                batches.insert(job.batch());
                workers.extend(job.worker());
            }
        }
        for (name, old) in &changes.batches {
            match (old, state.batches.get(name)) {
                (Some(old), Some(new)) => self.batch_update(name, old, new),
                (Some(_), None) => self.coverage.removed_batches += 1,
                (None, _) => {}
            }
        }

        for batch in batches {
            self.job_count(batch);
        }
        for worker in workers {
            self.booking(worker);
        }
    }

    fn booking(&mut self, name: &str) {
        let Some(worker) = self.state.workers.get(name) else { return };
        let (booked, cpus) = (self.state.booked_cpus(name), worker.spec.cpus);
        if booked > cpus.into() {
            self.report("J1", format!("{name} has {cpus} CPUs, and jobs for {booked}"));
        }
    }

    fn job_count(&mut self, name: &str) {
        let count = self.state.jobs_of(name).count();
        match self.state.batches.get(name) {
            Some(batch) if count > batch.spec.count => {
                self.report("J2", format!("{name} asks for {} jobs, and has {count}", batch.spec.count));
            }
            None if count > 0 => self.report("J3", format!("the batch {name:?} does not exist, and has {count} jobs")),
            _ => {}
        }
    }

    fn batch_update(&mut self, name: &str, old: &StoredBatch, new: &StoredBatch) {
        self.coverage.grown_batches += u64::from(new.spec.count > old.spec.count);
        if new.spec.count < old.spec.count || (old.deleting && !new.deleting) {
            self.report("J6", format!("a user's change of {name} is undone"));
        }

        if new.status != old.status {
            self.require_leader(name);
            let actual = self.state.tally(name);
            if new.status != actual {
                self.report("J6", format!("{name} is given {:?}, and has {actual:?}", new.status));
            }
        }
    }

    fn job_change(&mut self, name: &str, old: Option<&StoredJob>, new: Option<&StoredJob>) {
        let Some(job) = new.or(old) else { return };
        let batch = self.state.batches.get(job.batch());
        if old.is_none() || new.is_none() {
            self.require_leader(name);
        }

        if new.is_none() {
            if batch.is_some_and(|batch| !batch.deleting) {
                self.report("J4", format!("{name} is removed, although its batch is not deleted"));
            }
            return;
        }

        if batch.is_some_and(|batch| batch.spec.job != job.spec) {
            self.report("J3", format!("{name} is not what its batch asks for"));
        }
        if old.is_none() {
            self.coverage.created_jobs += 1;
            if batch.is_some_and(|batch| batch.deleting) {
                self.report("J3", format!("{name} is created, although its batch is deleted"));
            }
        }

        match old.and_then(|old| old.status) {
            None => self.coverage.finished_jobs += u64::from(job.status.is_some()),
            result if result != job.status => self.report("J6", format!("the result of {name} is undone")),
            Some(_) => {}
        }

        let old_worker = old.and_then(StoredJob::worker);
        if old_worker != job.worker() {
            self.placement_change(name, old_worker, job);
        }
    }

    fn placement_change(&mut self, name: &str, old_worker: Option<&str>, job: &StoredJob) {
        self.require_leader(name);

        if let Some(worker) = old_worker
            && job.status.is_none()
        {
            self.coverage.displaced_jobs += 1;
            if self.state.workers.contains_key(worker) {
                self.report("J4", format!("{name} is taken off {worker}, where it may still run"));
            }
        }

        let Some(worker) = job.worker() else { return };
        if job.status.is_some() {
            self.report("J4", format!("{name} is placed, although it is finished"));
        }
        match self.state.workers.get(worker) {
            Some(stored) => {
                let is_full = self.state.booked_cpus(worker) == u64::from(stored.spec.cpus);
                self.coverage.filling_placements += u64::from(is_full);
            }
            None => self.report("J4", format!("{name} is placed on {worker}, which does not exist")),
        }
    }

    fn require_leader(&mut self, name: &str) {
        if self.state.leader.is_none() {
            self.report("J5", format!("a replica writes {name} while none leads"));
        }
    }
}

#[cfg(test)]
mod tests;
