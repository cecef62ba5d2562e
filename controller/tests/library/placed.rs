//! The scheduler's shortcuts do not change its choices.

use crate::shop::{Job, PREFIX, Worker};
use mechi_controller::kv::Local;
use mechi_controller::{ControlPlane, Object, Objects, Result, Scheduler};
use mechi_harness::rng::Rng;
use mechi_harness::wait;
use std::cmp::Reverse;

fn free_cpus(worker: &Object<Worker>, placed: &[Job]) -> i64 {
    i64::from(worker.spec.cpus) - placed.iter().map(|job| i64::from(job.cpus)).sum::<i64>()
}

#[tokio::test]
async fn each_job_goes_where_a_look_at_all_workers_would_put_it() -> Result {
    for seed in 0..20 {
        let (store, mut rng, prefers_room) = (Local::new(1), Rng::new(seed), seed % 2 == 1);
        let objects = Objects::on(store.clone(), PREFIX);
        let mut free: Vec<u32> = (0..8).map(|_| rng.below(40) as u32).collect();
        for (number, &cpus) in free.iter().enumerate() {
            objects.create(&Object::new(format!("w{number}"), Worker { cpus })).await?;
        }

        // Runs of equal jobs, and more of them than fit on the workers or into a transaction.
        let (mut cpus, mut expected) = (1, Vec::new());
        for number in 0..200 {
            if rng.chance(20) {
                cpus = *rng.pick(&[1, 1, 1, 2, 5]);
            }
            objects.create(&Object::new(format!("j{number:03}"), Job { cpus })).await?;

            let fitting = (0..free.len()).filter(|worker| free[*worker] >= cpus);
            let best = fitting.min_by_key(|worker| Reverse(if prefers_room { free[*worker] } else { 0 }));
            if let Some(worker) = best {
                free[worker] -= cpus;
            }
            expected.push(best.map(|worker| format!("w{worker}")));
        }

        let first = Scheduler::new("worker", |job: &Job, worker, placed| free_cpus(worker, placed) >= job.cpus.into());
        let scheduler = if prefers_room { first.prefer(|_, worker, placed| free_cpus(worker, placed)) } else { first };
        let is_as_expected = wait::until("the expected placements", async || {
            let jobs = objects.list::<Job>().await.expect("the store is in memory");
            let placed: Vec<_> = jobs.iter().map(|job| job.labels.get("worker").cloned()).collect();
            if placed == expected { Ok(()) } else { Err(format!("seed {seed}: {placed:?} is not {expected:?}")) }
        });
        ControlPlane::new(PREFIX).scheduler(scheduler).run_until(store, is_as_expected).await?;
    }
    Ok(())
}
