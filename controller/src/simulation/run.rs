//! One run of a scenario: its replicas, the user's writes, and the wait for rest.

use super::store::CheckedStore;
use super::{State, fail};
use crate::error::{Error, Result};
use crate::kv::Revision;
use crate::layout;
use crate::leader::{Observer, Report};
use crate::limits::{REST_MS, SETTLE_MS_MAX, SETTLE_REVISIONS_MAX};
use crate::object::{Object, Resource};
use crate::plane::ControlPlane;
use crate::snapshot::Snapshot;
use crate::step::Step;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::reflector::ReflectorCache as _;
use mechi_runtime::simulation::{Cluster, LEASE_MS, Random, Site, Store as _, Story};
use std::sync::Arc;
use std::time::Duration;

/// The replicas of each control plane.
const REPLICAS: usize = 2;

/// A simulated store with the replicas of a control plane. Each write of the scenario is followed by a random time in
/// which the controllers work under faults.
///
/// A method that finds a violation does not return, but ends the run.
pub struct Simulation {
    pub(super) cluster: Cluster,
    store: CheckedStore,
    random: Random,
    /// When and at which revision the controllers were last found at rest.
    rested_at: Option<(u64, Revision)>,
    is_endless: bool,
}

impl Simulation {
    pub(super) fn new(seed: u64, faults: Option<&[Site]>, story: Story) -> Self {
        Self {
            cluster: Cluster::new(seed, faults, story.clone()),
            store: CheckedStore::new(story),
            random: Random::new(seed),
            rested_at: None,
            is_endless: false,
        }
    }

    /// Starts two replicas of a control plane. Further control planes need the same prefix, and names of their own.
    pub fn start(&mut self, plane: ControlPlane) {
        plane.check().unwrap_or_else(|error| fail(error.to_string()));
        if self.cluster.replica_count() == 0 {
            self.store.snapshot = Snapshot::new(&plane.prefix, "");
        } else if plane.prefix != self.store.snapshot.prefix() {
            fail(format!("a simulation has one prefix, not {} and {}", self.store.snapshot.prefix(), plane.prefix));
        }

        let plane = plane.lease(Duration::from_millis(LEASE_MS));
        for _ in 0..REPLICAS {
            let replica = self.cluster.replica_count();
            let (plane, observer) = (plane.clone(), self.observer(replica));
            self.cluster.start(move || plane.replica(&replica.to_string(), Arc::new(Metrics::off()), observer.clone()));
        }
        self.wait_randomly();
    }

    /// Checks an invariant at every revision from now on.
    pub fn always(&mut self, name: &str, holds: impl Fn(&State<'_>) -> bool + 'static) {
        self.store.invariants.push((name.to_owned(), Box::new(holds)));
    }

    /// Creates an object, like [`Objects::create`](crate::Objects::create).
    pub fn create<T: Resource>(&mut self, object: &Object<T>) -> Result<(), Error> {
        self.write(|step| step.create(object))
    }

    /// Changes an object, like [`Objects::update`](crate::Objects::update).
    pub fn update<T: Resource>(&mut self, name: &str, change: impl FnOnce(&mut Object<T>)) -> Result<(), Error> {
        self.write(|step| step.update_named(name, change))
    }

    /// Deletes an object, like [`Objects::delete`](crate::Objects::delete).
    pub fn delete<T: Resource>(&mut self, name: &str) -> Result<(), Error> {
        self.write(|step| step.delete_existing(&layout::id(T::KIND, name)))
    }

    /// The current objects.
    pub fn state(&self) -> State<'_> {
        State(&self.store.snapshot)
    }

    /// A number below `end` that the seed decides. A scenario must draw no others.
    pub fn random(&mut self, end: usize) -> usize {
        assert!(end > 0, "no number is below 0");
        self.random.below(end as u64) as usize
    }

    /// Lets simulated time pass, with faults.
    pub fn wait(&mut self, time: Duration) {
        let end_ms = self.now_ms() + time.as_millis() as u64;
        self.cluster.run_until(&mut self.store, end_ms);
    }

    /// Runs without faults until the controllers are at rest: for over a minute, nothing is written and no reconcile
    /// fails. The run fails if that takes an hour or 5,000 revisions. Every scenario ends with this.
    pub fn settle(&mut self) {
        let (begun_ms, first_revision) = (self.now_ms(), self.store.snapshot.at());
        let mut busy_ms = begun_ms;
        self.cluster.set_faults(false);

        loop {
            let CheckedStore { written_ms, failed_ms, .. } = self.store;
            let active_ms = written_ms.max(failed_ms).max(busy_ms);
            if self.store.snapshot.at() > first_revision + SETTLE_REVISIONS_MAX || active_ms > begun_ms + SETTLE_MS_MAX
            {
                let failure = self.store.troubles.lock().expect("nothing panics with the lock").last_failure.clone();
                match failure {
                    Some(error) if failed_ms >= written_ms => fail(format!("it keeps failing: {error}")),
                    _ => fail("the controllers never stop writing".to_owned()),
                }
            }

            // The last faults may still be at work. An effect that hangs fails at its time limit.
            let was_busy = self.cluster.is_busy();
            let has_more = self.cluster.advance(&mut self.store, active_ms + REST_MS);
            if was_busy {
                busy_ms = self.now_ms();
            } else if !has_more {
                break;
            }
        }

        self.rested_at = Some((self.now_ms(), self.store.snapshot.at()));
        self.cluster.set_faults(true);
    }

    /// Leaves out the [`settle`](Self::settle) at the end, for controllers that are meant to write for ever.
    pub fn endless(&mut self) {
        self.is_endless = true;
    }

    /// Makes the store ignore the guards of lists, to show what they prevent.
    #[doc(hidden)]
    pub fn ignore_stamps(&mut self) {
        self.store.ignores_stamps = true;
    }

    pub(super) fn finish(&mut self) {
        if self.cluster.replica_count() == 0 {
            fail("the scenario has started no control plane".to_owned());
        }
        if !self.is_endless && self.rested_at != Some((self.now_ms(), self.store.snapshot.at())) {
            self.settle();
        }
    }

    fn now_ms(&self) -> u64 {
        self.cluster.now().ms
    }

    fn wait_randomly(&mut self) {
        let time = Duration::from_millis(self.random.time_ms());
        self.wait(time);
    }

    fn write(&mut self, act: impl FnOnce(&mut Step<'_>) -> Result<(), Error>) -> Result<(), Error> {
        if self.cluster.replica_count() == 0 {
            fail("call Simulation::start before the first write".to_owned());
        }
        let mut step = Step::new(&self.store.snapshot, self.cluster.now());
        act(&mut step)?;
        let txn = step.record.finish()?.txn(self.store.snapshot.prefix());

        self.store.write_as_user(&txn)?;
        self.store.check(self.now_ms());
        self.wait_randomly();
        Ok(())
    }

    fn observer(&self, replica: usize) -> Observer {
        let (story, troubles) = (self.store.story.clone(), self.store.troubles.clone());
        Arc::new(move |controller, subject, report| {
            let mut troubles = troubles.lock().expect("nothing panics with the lock");
            match report {
                Report::Planned(_) if controller == "sweeper" => {}
                Report::Planned(at) => {
                    story.tell(|| format!("replica {replica} runs {controller} for {subject}, and sees revision {at}"));
                }
                Report::Acts(token) => {
                    story.tell(|| format!("replica {replica} starts {controller} for {subject}, with token {token}"));
                }
                Report::Failed(error) => {
                    let text = format!("{controller} fails for {subject}: {error}");
                    if troubles.last_failure.as_ref() != Some(&text) {
                        story.tell(|| format!("replica {replica}: {text}"));
                    }
                    troubles.last_failure = Some(text);
                    troubles.has_new_failure = true;
                }
                Report::Panicked(text) => troubles.panic = Some(format!("{controller} panics for {subject}: {text}")),
            }
        })
    }
}
