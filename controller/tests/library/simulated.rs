//! Correct controllers under the simulation's faults.

use crate::shop::{self, Job, Outside, PREFIX, Pool, Worker, job_count, keep_size};
use mechi_controller::{ControlPlane, Object, Result, Step, find_failure, simulate};
use std::time::{Duration, UNIX_EPOCH};

#[test]
fn own_types_stay_safe_and_converge() {
    simulate(mechi_harness::size::seeds(300, 20_000), shop::scenario);
}

/// In this seed a cache thaws after the longest backoff, and has to list again.
#[test]
fn rest_begins_only_after_the_last_fault() {
    assert_eq!(find_failure(307..308, shop::scenario), None);
}

#[test]
fn without_stamps_the_simulation_finds_wrong_writes() {
    let failure = find_failure(0..300, |simulation| {
        simulation.ignore_stamps();
        shop::scenario(simulation)
    });
    let failure = failure.expect("a wrong write");
    assert!(failure.cause.starts_with("the invariant"), "{failure}");
}

#[test]
fn a_pool_that_needs_many_transactions_is_filled_placed_and_collected() {
    simulate(0..3, |simulation| {
        simulation.start(shop::plane(&Outside::default()));
        simulation.always("no surplus", |state| job_count(state, "web") <= 400);
        for number in 0..100 {
            simulation.create(&Object::new(format!("w{number}"), Worker { cpus: 3 }))?;
        }
        simulation.create(&Object::new("web", Pool { size: 400 }))?;
        simulation.settle();
        let jobs = simulation.state().list::<Job>();
        assert_eq!((jobs.len(), jobs.iter().filter(|job| job.labels.contains_key("worker")).count()), (400, 300));

        simulation.delete::<Pool>("web")?;
        simulation.settle();
        assert!(simulation.state().list::<Job>().is_empty() && simulation.state().list::<Pool>().is_empty());
        Ok(())
    });
}

#[test]
fn a_loop_gets_past_the_objects_that_need_no_write() {
    fn pass_on(step: &mut Step, pool: &Object<Pool>) -> Result {
        for job in step.desired::<Job>(mechi_controller::Select::Owner("pools", &pool.name))? {
            step.update(&job, |job| job.spec.cpus = 2)?;
            step.checkpoint()?;
        }
        Ok(())
    }
    fn hold(step: &mut Step, job: &Object<Job>) -> Result {
        Ok(step.update(job, |job| job.finalizers.extend(["hold".to_owned()]))?)
    }

    simulate(0..2, |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(keep_size).controller(pass_on).controller(hold));
        simulation.create(&Object::new("web", Pool { size: 300 }))?;
        simulation.settle();
        simulation.update::<Pool>("web", |pool| pool.spec.size = 0)?;
        simulation.settle();

        let jobs = simulation.state().list::<Job>();
        assert_eq!(jobs.iter().filter(|job| job.spec.cpus == 2 && job.is_deleting).count(), 300);
        Ok(())
    });
}

#[test]
fn two_programs_with_elections_of_their_own_never_exceed_a_size() {
    simulate(0..50, |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(keep_size));
        simulation.start(ControlPlane::new(PREFIX).named("other").controller(keep_size));
        simulation.always("no surplus", |state| job_count(state, "web") <= 3);
        Ok(simulation.create(&Object::new("web", Pool { size: 3 }))?)
    });
}

#[test]
fn a_timer_runs_a_reconcile_again() {
    const DEADLINE: Duration = Duration::from_secs(1_800_000_050);
    fn expire(step: &mut Step, pool: &Object<Pool>) -> Result {
        match (UNIX_EPOCH + DEADLINE).duration_since(step.now()) {
            Ok(time) => step.again_after(time),
            Err(_) => step.delete(pool)?,
        }
        Ok(())
    }

    simulate(0..20, |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(expire));
        simulation.create(&Object::new("web", Pool { size: 0 }))?;
        simulation.wait(Duration::from_secs(30));
        assert!(simulation.state().get::<Pool>("web").is_some());
        simulation.settle();
        assert!(simulation.state().get::<Pool>("web").is_none());
        Ok(())
    });
}
