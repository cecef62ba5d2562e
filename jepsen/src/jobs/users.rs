//! Users who create, grow and delete batches, and take workers away.
//!
//! A request without a response may take effect much later. So the users keep no state: they choose among the batches
//! that the recorder has seen, and use no name twice.

use super::Run;
use super::programs::VISITOR;
use super::state::FAILING_PROGRAM;
use crate::limits::{BATCH_GROWTH_MAX, BATCH_JOBS_MAX, BATCHES_MAX, JOB_CPUS_MAX};
use crate::nemesis::random_duration;
use crate::plane::outcome::RequestCounts;
use crate::plane::processes::Process;
use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use mechi_controller::{Error, Object, Objects, kv};
use mechi_harness::rng::Rng;
use mechi_jobs::{Batch, Job, PREFIX, Worker};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

/// The batch that is created after healing.
pub(super) const LAST_BATCH: &str = "last";

const USERS: u64 = 3;

pub(super) struct Users<'a> {
    run: &'a Run,
    objects: Objects,
    counts: Cell<RequestCounts>,
}

/// What a user sees of a batch.
struct SeenBatch {
    name: String,
    is_finished: bool,
}

impl<'a> Users<'a> {
    pub(super) fn new(run: &'a Run) -> Self {
        Self { run, objects: Objects::new(run.operator.clone(), PREFIX), counts: Cell::default() }
    }

    pub(super) fn counts(&self) -> RequestCounts {
        self.counts.get()
    }

    /// Acts until `stop` is set. All workers run afterwards.
    pub(super) async fn run(&self, stop: &AtomicBool) -> Result<()> {
        let rng = |number: u64| Rng::new(self.run.options.seed ^ ((number + 1) << 24));
        let users = (0..USERS).map(|number| self.manage_batches(number, rng(number), stop));
        let visitors = self.run.plane.named(VISITOR).into_iter().zip(USERS..);
        let visitors = visitors.map(|(worker, number)| self.come_and_go(worker, rng(number), stop));

        tokio::join!(join_all(users), try_join_all(visitors)).1?;
        Ok(())
    }

    async fn manage_batches(&self, number: u64, mut rng: Rng, stop: &AtomicBool) {
        let mut serial = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            serial += 1;
            self.change_a_batch(format!("batch-{number}-{serial}"), &mut rng).await;
            tokio::time::sleep(random_duration(&mut rng, 100..600)).await;
        }
    }

    async fn change_a_batch(&self, new_name: String, rng: &mut Rng) {
        let batches = self.batches();
        if batches.len() < BATCHES_MAX {
            return self.count(self.objects.create(&Object::new(new_name, random_batch(rng))).await);
        }

        let SeenBatch { name, is_finished } = rng.pick(&batches);
        if rng.chance(if *is_finished { 70 } else { 10 }) {
            return self.count(self.objects.delete::<Batch>(name).await);
        }

        let growth = 1 + rng.below(BATCH_GROWTH_MAX) as usize;
        let grow = |batch: &mut Object<Batch>| batch.spec.count = BATCH_JOBS_MAX.min(batch.spec.count + growth);
        self.count(self.objects.update(name, grow).await);
    }

    /// Kills a worker and deletes its key, so that its jobs are placed again. Later, starts it again.
    async fn come_and_go(&self, worker: &Process, mut rng: Rng, stop: &AtomicBool) -> Result<()> {
        loop {
            tokio::time::sleep(random_duration(&mut rng, 500..4_000)).await;
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }

            self.run.check_processes();
            worker.kill()?;
            self.count(self.objects.delete::<Worker>(worker.name()).await);

            tokio::time::sleep(random_duration(&mut rng, 0..1_500)).await;
            worker.spawn()?;
        }
    }

    /// Creates [`LAST_BATCH`], unless it exists.
    pub(super) async fn create_last_batch(&self) {
        if !self.run.recorder.audit().state.batches.contains_key(LAST_BATCH) {
            let batch = random_batch(&mut Rng::new(self.run.options.seed));
            self.count(self.objects.create(&Object::new(LAST_BATCH, batch)).await);
        }
    }

    pub(super) async fn delete_all_batches(&self) {
        for batch in self.batches() {
            self.count(self.objects.delete::<Batch>(&batch.name).await);
        }
    }

    /// All batches, including the deleted ones that wait for a leader.
    fn batches(&self) -> Vec<SeenBatch> {
        let state = &self.run.recorder.audit().state;
        let seen = state.batches.iter().map(|(name, batch)| SeenBatch {
            name: name.clone(),
            is_finished: batch.status.succeeded + batch.status.failed == batch.spec.count,
        });
        seen.collect()
    }

    fn count(&self, result: Result<(), Error>) {
        let mut counts = self.counts.get();
        match result {
            Ok(()) => counts.done += 1,
            Err(Error::Store(kv::Error::Unknown(_))) => counts.unknown += 1,
            Err(_) => counts.refused += 1,
        }
        self.counts.set(counts);
    }
}

fn random_batch(rng: &mut Rng) -> Batch {
    let command = match rng.below(10) {
        0 => vec![FAILING_PROGRAM.to_owned()],
        _ => vec!["sleep".to_owned(), format!("0.{:03}", rng.below(80))],
    };
    let job = Job { cpus: 1 + rng.below(JOB_CPUS_MAX) as u32, command };
    let count = if rng.chance(10) { BATCH_JOBS_MAX } else { 1 + rng.below(BATCH_GROWTH_MAX) as usize };
    Batch { count, job }
}
