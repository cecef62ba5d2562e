//! A small control plane: a batch asks for jobs, and a scheduler places them on workers.

use mechi_controller::{ControlPlane, Object, Result, Scheduler, Step, resource};
use serde::{Deserialize, Serialize};

/// The prefix of all keys.
pub const PREFIX: &str = "/jobs/";

/// The label that names a job's worker.
pub const WORKER: &str = "worker";

/// Asks for a number of equal jobs.
#[derive(Clone, Serialize, Deserialize)]
pub struct Batch {
    /// How many.
    pub count: usize,
    /// Each of them.
    pub job: Job,
}

/// How many jobs of a batch have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// With the exit code 0.
    pub succeeded: usize,
    /// In any other way.
    pub failed: usize,
}

/// A process to run. Its status says whether it has succeeded, once it has ended.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The CPUs that it needs.
    pub cpus: u32,
    /// The program and its arguments.
    pub command: Vec<String>,
}

/// A machine that runs jobs.
#[derive(Clone, Serialize, Deserialize)]
pub struct Worker {
    /// The CPUs that it has.
    pub cpus: u32,
}

resource!(Batch, "batches", Tally);
resource!(Job, "jobs", Option<bool>);
resource!(Worker, "workers");

/// The controller of batches, and the scheduler.
pub fn plane() -> ControlPlane {
    let scheduler = Scheduler::new(WORKER, |job: &Job, worker, placed| free_cpus(worker, placed) >= job.cpus.into())
        .prefer(|_, worker, placed| free_cpus(worker, placed))
        .until(|job| job.status.is_some());
    ControlPlane::new(PREFIX).controller(run_batch).scheduler(scheduler)
}

fn free_cpus(worker: &Object<Worker>, placed: &[Job]) -> i64 {
    i64::from(worker.spec.cpus) - placed.iter().map(|job| i64::from(job.cpus)).sum::<i64>()
}

fn run_batch(step: &mut Step<'_>, batch: &Object<Batch>) -> Result {
    let jobs = step.owned::<Job>(batch)?;
    let count = |has_succeeded| jobs.iter().filter(|job| job.status == Some(has_succeeded)).count();
    step.update(batch, |batch| batch.status = Tally { succeeded: count(true), failed: count(false) })?;

    for _ in jobs.len()..batch.spec.count {
        step.create_owned(batch, batch.spec.job.clone())?;
        step.checkpoint()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_job_gets_its_turn_and_no_worker_is_overbooked() {
        mechi_controller::simulate(0..200, |simulation| {
            simulation.start(plane());
            simulation.always("no surplus job", |state| state.list::<Job>().len() <= 5);
            simulation.always("not overbooked", |state| {
                state.list::<Job>().iter().filter(|job| job.labels.contains_key(WORKER)).count() <= 2
            });

            simulation.create(&Object::new("small", Worker { cpus: 2 }))?;
            simulation
                .create(&Object::new("nightly", Batch { count: 5, job: Job { cpus: 1, command: Vec::new() } }))?;
            for _ in 0..5 {
                simulation.settle();
                let jobs = simulation.state().list::<Job>();
                let running = jobs.iter().find(|job| job.labels.contains_key(WORKER)).ok_or("no job runs")?;
                simulation.update::<Job>(&running.name, |job| job.status = Some(true))?;
            }

            simulation.settle();
            assert_eq!(simulation.state().list::<Batch>()[0].status.succeeded, 5);
            Ok(())
        });
    }
}
