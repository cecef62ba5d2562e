//! The example's objects at one revision, and how they differ from the desired state.
//!
//! The values are parsed here, not by the library under test.

use mechi_jobs::{Batch, Job, Tally, WORKER, Worker};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The program of the jobs that must fail. All others must succeed.
pub(super) const FAILING_PROGRAM: &str = "false";

pub(super) type StoredBatch = Stored<Batch, Tally>;
pub(super) type StoredJob = Stored<Job, Option<bool>>;

/// The objects by their names.
#[derive(Default)]
pub(super) struct State {
    pub(super) batches: BTreeMap<String, StoredBatch>,
    pub(super) jobs: BTreeMap<String, StoredJob>,
    pub(super) workers: BTreeMap<String, Stored<Worker, ()>>,
    /// The identity of the replica that leads.
    pub(super) leader: Option<String>,
}

/// The value of an object's key.
#[derive(Deserialize)]
pub(super) struct Stored<Spec, Status> {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    owner: Option<Owner>,
    #[serde(default)]
    pub(super) deleting: bool,
    pub(super) spec: Spec,
    #[serde(default)]
    pub(super) status: Status,
}

#[derive(Deserialize)]
struct Owner {
    name: String,
}

impl StoredJob {
    pub(super) fn worker(&self) -> Option<&str> {
        self.labels.get(WORKER).map(String::as_str)
    }

    /// The name of the job's batch, or an empty text if it has no owner.
    pub(super) fn batch(&self) -> &str {
        self.owner.as_ref().map_or("", |owner| &owner.name)
    }
}

impl State {
    pub(super) fn jobs_of(&self, batch: &str) -> impl Iterator<Item = &StoredJob> {
        self.jobs.values().filter(move |job| job.batch() == batch)
    }

    /// The results of a batch's jobs.
    pub(super) fn tally(&self, batch: &str) -> Tally {
        let count = |has_succeeded| self.jobs_of(batch).filter(|job| job.status == Some(has_succeeded)).count();
        Tally { succeeded: count(true), failed: count(false) }
    }

    /// The CPUs of the jobs that are placed on a worker.
    pub(super) fn booked_cpus(&self, worker: &str) -> u64 {
        self.jobs.values().filter(|job| job.worker() == Some(worker)).map(|job| u64::from(job.spec.cpus)).sum()
    }

    /// L1: describes what keeps the batches, which must include `last_batch`, from being finished.
    pub(super) fn unfinished(&self, last_batch: &str) -> Vec<String> {
        let mut found = Vec::new();
        if self.leader.is_none() {
            found.push("no replica leads".to_owned());
        }
        if !self.batches.contains_key(last_batch) {
            found.push(format!("the batch {last_batch} is missing"));
        }

        for (name, batch) in &self.batches {
            let Batch { count, job } = &batch.spec;
            let failed = if job.command == [FAILING_PROGRAM] { *count } else { 0 };
            let desired = Tally { succeeded: count - failed, failed };
            let actual = self.tally(name);

            if batch.deleting {
                found.push(format!("{name} is still being deleted"));
            } else if actual != desired || batch.status != desired {
                found.push(format!("{name} has {actual:?} and reports {:?}, instead of {desired:?}", batch.status));
            }
        }

        for (name, job) in &self.jobs {
            if let Some(worker) = job.worker() {
                found.push(format!("{name} is still placed on {worker}"));
            }
        }
        found
    }

    /// L1: describes what is left after all batches were deleted.
    pub(super) fn uncollected(&self) -> Vec<String> {
        self.batches.keys().chain(self.jobs.keys()).map(|name| format!("{name} still exists")).collect()
    }
}
