//! A control plane that uses every part of the library: pools own jobs, jobs are placed on workers, and a record has
//! its counterpart in the outside world.

use mechi_controller::{ControlPlane, Object, Result, Scheduler, Simulation, State, Step, resource};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

pub(crate) const PREFIX: &str = "/shop/";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pool {
    pub(crate) size: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) cpus: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) beats: u32,
    pub(crate) is_done: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Worker {
    pub(crate) cpus: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) address: usize,
}

resource!(Pool, "pools", usize);
resource!(Job, "jobs", Progress);
resource!(Worker, "workers");
resource!(Record, "records", Option<usize>);

pub(crate) fn keep_size(step: &mut Step, pool: &Object<Pool>) -> Result {
    let jobs = step.owned::<Job>(pool)?;
    step.update(pool, |pool| pool.status = jobs.len())?;
    for _ in jobs.len()..pool.spec.size {
        step.create_owned(pool, Job { cpus: 1 })?;
        step.checkpoint()?;
    }
    for surplus in jobs.iter().skip(pool.spec.size) {
        step.delete(surplus)?;
        step.checkpoint()?;
    }
    Ok(())
}

pub(crate) fn scheduler() -> Scheduler<Job, Worker> {
    let used = |placed: &[Job]| placed.iter().map(|job| job.cpus).sum::<u32>();
    Scheduler::new("worker", move |job: &Job, worker: &Object<Worker>, placed| {
        used(placed) + job.cpus <= worker.spec.cpus
    })
    .prefer(move |_, _, placed| -i64::from(used(placed)))
    .until(|job| job.status.is_done)
}

/// A name server that honours fencing tokens, and knows which key has carried which address.
#[derive(Clone, Default)]
pub(crate) struct Outside(Arc<Mutex<Names>>);

#[derive(Default)]
pub(crate) struct Names {
    pub(crate) addresses: BTreeMap<String, usize>,
    keys: BTreeMap<String, Option<usize>>,
    token: i64,
}

impl Outside {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Names> {
        self.0.lock().expect("no test goes on after a panic")
    }

    /// Executes each key only once.
    fn set(&self, name: &str, address: Option<usize>, attempt: mechi_controller::Attempt) -> Result {
        let mut names = self.lock();
        if attempt.token < names.token {
            return Err("a former leader".into());
        }
        names.token = attempt.token;

        match (names.keys.insert(attempt.key, address), address) {
            (Some(earlier), _) => assert_eq!(earlier, address, "one key has named different work"),
            (None, Some(address)) => drop(names.addresses.insert(name.to_owned(), address)),
            (None, None) => drop(names.addresses.remove(name)),
        }
        Ok(())
    }
}

pub(crate) fn plane(outside: &Outside) -> ControlPlane {
    let (for_apply, for_clean_up) = (outside.clone(), outside.clone());
    ControlPlane::new(PREFIX).controller(keep_size).scheduler(scheduler()).effect(
        "dns",
        move |record: Arc<Object<Record>>, attempt| {
            let address = Some(record.spec.address);
            std::future::ready(for_apply.set(&record.name, address, attempt).map(|()| address))
        },
        move |record, attempt| std::future::ready(for_clean_up.set(&record.name, None, attempt)),
    )
}

pub(crate) fn used_cpus(state: &State, worker: &str) -> u32 {
    let jobs = state.list::<Job>();
    jobs.iter().filter(|job| job.labels.get("worker").is_some_and(|name| name == worker)).map(|job| job.spec.cpus).sum()
}

pub(crate) fn job_count(state: &State, pool: &str) -> usize {
    state.list::<Job>().iter().filter(|job| job.owner.as_ref().is_some_and(|owner| owner.name == pool)).count()
}

/// Users grow and delete pools, finish jobs, and change records. No pool shrinks, so every surplus is a wrong write.
pub(crate) fn scenario(simulation: &mut Simulation) -> Result {
    let outside = Outside::default();
    simulation.start(plane(&outside));
    simulation.always("no worker is overbooked", |state| {
        state.list::<Worker>().iter().all(|worker| used_cpus(state, &worker.name) <= worker.spec.cpus)
    });
    simulation.always("no pool has a surplus", |state| {
        state.list::<Pool>().iter().all(|pool| job_count(state, &pool.name) <= pool.spec.size)
    });

    for _ in 0..12 {
        act(simulation)?;
    }
    simulation.settle();

    let state = simulation.state();
    let pools = state.list::<Pool>();
    for pool in &pools {
        assert_eq!((job_count(&state, &pool.name), pool.status), (pool.spec.size, pool.spec.size));
    }
    assert_eq!(state.list::<Job>().len(), pools.iter().map(|pool| pool.spec.size).sum::<usize>());

    let has_room = state.list::<Worker>().iter().any(|worker| used_cpus(&state, &worker.name) < worker.spec.cpus);
    for job in state.list::<Job>() {
        match job.labels.get("worker") {
            Some(worker) => assert!(!job.status.is_done && state.get::<Worker>(worker).is_some()),
            None => assert!(job.status.is_done || !has_room, "{} waits beside free room", job.name),
        }
    }

    let records = state.list::<Record>();
    assert!(records.iter().all(|record| !record.is_deleting && record.status == Some(record.spec.address)));
    assert_eq!(
        outside.lock().addresses,
        records.iter().map(|record| (record.name.clone(), record.spec.address)).collect()
    );
    Ok(())
}

fn act(simulation: &mut Simulation) -> Result {
    let name = ["a", "b"][simulation.random(2)];
    let number = simulation.random(3);
    let choice = simulation.random(12);

    let state = simulation.state();
    let jobs = state.list::<Job>();
    let short_pool =
        state.get::<Pool>(name).filter(|pool| !pool.is_deleting && job_count(&state, name) < pool.spec.size);
    if let Some(pool) = short_pool
        && choice >= 10
    {
        // The user is quicker than the controller.
        let job = Object::new(format!("by-hand-{}", simulation.random(1 << 30)), Job { cpus: 1 });
        return Ok(simulation.create(&job.with_owner(&*pool))?);
    }

    match choice {
        0..3 if state.get::<Pool>(name).is_none() => {
            simulation.create(&Object::new(name, Pool { size: 1 + number }))?
        }
        0 | 1 => simulation.update::<Pool>(name, |pool| pool.spec.size += 1)?,
        2 => simulation.delete::<Pool>(name)?,
        3 | 4 if state.get::<Worker>(name).is_none() => simulation.create(&Object::new(name, Worker { cpus: 2 }))?,
        3 => simulation.delete::<Worker>(name)?,
        4..=6 if !jobs.is_empty() => simulation.update::<Job>(&jobs[number % jobs.len()].name, |job| {
            job.status.beats += 1;
            job.status.is_done |= choice == 4;
        })?,
        _ if state.get::<Record>(name).is_none() => {
            simulation.create(&Object::new(name, Record { address: number }))?
        }
        7 => simulation.delete::<Record>(name)?,
        _ => simulation.update::<Record>(name, |record| record.spec.address = number)?,
    }
    Ok(())
}
