//! Bugs that authors of controllers make. The simulation must find each, and tell a short story that a seed repeats.

use crate::shop::{Job, PREFIX, Pool, Record, job_count, keep_size};
use mechi_controller::{ControlPlane, Failure, Object, Result, Select, Simulation, Step, find_failure};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

fn found(cause: &str, scenario: impl Fn(&mut Simulation) -> Result) -> Failure {
    let failure = find_failure(0..300, &scenario).expect("the bug is found");
    println!("{failure}");
    assert!(failure.cause.contains(cause) && failure.fault_count <= 5, "{failure}");
    assert_eq!(find_failure(failure.seed..failure.seed + 1, &scenario).as_ref(), Some(&failure));
    failure
}

#[test]
fn an_unguarded_read() {
    fn grow(step: &mut Step, pool: &Object<Pool>) -> Result {
        for _ in step.advice::<Job>(Select::Owner("pools", &pool.name))?.len()..pool.spec.size {
            step.create_owned(pool, Job { cpus: 1 })?;
        }
        Ok(())
    }

    let failure = found("\"no surplus\" does not hold", |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(grow));
        simulation.always("no surplus", |state| job_count(state, "web") <= 1);
        simulation.create(&Object::new("other", Pool { size: 1 }))?;
        Ok(simulation.create(&Object::new("web", Pool { size: 1 }))?)
    });
    assert!(failure.fault_count > 0 && failure.story.len() < 20, "{failure}");
}

#[test]
fn a_missing_finalizer() {
    fn publish(step: &mut Step, pool: &Object<Pool>, has_finalizer: bool) -> Result {
        match step.get::<Record>(&pool.name)? {
            Some(record) if pool.is_deleting => step.delete(&record)?,
            None if pool.is_deleting => step.update(pool, |pool| pool.finalizers.clear())?,
            None => {
                step.create(&Object::new(&pool.name, Record { address: 1 }))?;
                step.update(pool, |pool| pool.finalizers.extend(has_finalizer.then(|| "record".to_owned())))?;
            }
            Some(_) => {}
        }
        Ok(())
    }
    let scenario = |has_finalizer| {
        move |simulation: &mut Simulation| {
            simulation
                .start(ControlPlane::new(PREFIX).controller(move |step, pool| publish(step, pool, has_finalizer)));
            simulation.create(&Object::new("web", Pool { size: 1 }))?;
            simulation.delete::<Pool>("web")?;
            simulation.settle();
            assert!(simulation.state().list::<Record>().is_empty(), "a record is left");
            Ok(())
        }
    };

    found("a record is left\nat controller/tests/library/planted.rs", scenario(false));
    assert_eq!(find_failure(0..100, scenario(true)), None);
}

#[test]
fn two_controllers_that_fight() {
    fn evict(step: &mut Step, job: &Object<Job>) -> Result {
        Ok(step.delete(job)?)
    }

    let failure = found("never stop writing", |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(keep_size).controller(evict));
        Ok(simulation.create(&Object::new("web", Pool { size: 1 }))?)
    });
    let story = failure.story.join("\n");
    assert!(story.contains("runs keep_size for pools/web") && story.contains("runs evict for jobs/web-"), "{failure}");
}

#[test]
fn an_effect_that_ignores_its_key() {
    found("charged twice", |simulation| {
        let charges = Arc::new(AtomicUsize::new(0));
        let counter = charges.clone();
        let charge = move |_: Arc<Object<Record>>, _| std::future::ready(Ok(Some(counter.fetch_add(1, Relaxed))));
        simulation.start(ControlPlane::new(PREFIX).effect("charge", charge, async |_, _| Ok(())));

        simulation.create(&Object::new("order", Record { address: 1 }))?;
        simulation.settle();
        assert!(charges.load(Relaxed) == 1, "charged twice");
        Ok(())
    });
}

#[test]
fn an_effect_that_hangs() {
    found("keeps failing: dns fails for records/a: it did not end within", |simulation| {
        let hang = |_: Arc<Object<Record>>, _| std::future::pending();
        simulation.start(ControlPlane::new(PREFIX).effect("dns", hang, async |_, _| Ok(())));
        Ok(simulation.create(&Object::new("a", Record { address: 1 }))?)
    });
}

#[test]
fn two_types_of_one_kind() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Pond {}
    mechi_controller::resource!(Pond, "pools");

    found("are both of the kind pools", |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(keep_size).controller(|_, _: &Object<Pond>| Ok(())));
        Ok(())
    });
}

#[test]
fn state_in_the_controllers_memory() {
    found("no job", |simulation| {
        let calls = AtomicUsize::new(0);
        simulation.start(ControlPlane::new(PREFIX).controller(move |step, pool: &Object<Pool>| {
            if calls.fetch_add(1, Relaxed) == 0 {
                step.create_owned(pool, Job { cpus: 1 })?;
            }
            Ok(())
        }));

        simulation.create(&Object::new("web", Pool { size: 1 }))?;
        simulation.settle();
        assert!(job_count(&simulation.state(), "web") == 1, "no job");
        Ok(())
    });
}

#[test]
fn a_loop_without_a_checkpoint() {
    fn grow(step: &mut Step, pool: &Object<Pool>) -> Result {
        for _ in step.owned::<Job>(pool)?.len()..pool.spec.size {
            step.create_owned(pool, Job { cpus: 1 })?;
        }
        Ok(())
    }

    found("call Step::checkpoint", |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(grow));
        Ok(simulation.create(&Object::new("web", Pool { size: 200 }))?)
    });
}

#[test]
fn a_reconcile_that_panics() {
    fn first_job(step: &mut Step, pool: &Object<Pool>) -> Result {
        let jobs = step.owned::<Job>(pool)?;
        Ok(step.delete(&jobs[0])?)
    }

    found("first_job panics for pools/web: index out of bounds", |simulation| {
        simulation.start(ControlPlane::new(PREFIX).controller(first_job));
        Ok(simulation.create(&Object::new("web", Pool { size: 1 }))?)
    });
}
