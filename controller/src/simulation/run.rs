//! One run of a scenario: its replicas, the user's writes, and the checks.

use super::faults::{LEASE_MS, Random, mix};
use super::world::{Link, Shared};
use crate::error::{Error, Result};
use crate::kv::Revision;
use crate::layout;
use crate::leader::Report;
use crate::limits::{REST_MS, SETTLE_MS_MAX, SETTLE_REVISIONS_MAX, STORY_VALUE_CHARS_MAX};
use crate::object::{Object, Resource};
use crate::plane::ControlPlane;
use crate::snapshot::{Change, Snapshot};
use crate::step::Step;
use futures_util::future::BoxFuture;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::reflector::ReflectorCache as _;
use mechi_runtime::replica;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

/// The replicas of each control plane.
const REPLICAS: usize = 2;

/// Ends a run as a failure, without a panic's message.
pub(super) struct Violation(pub(super) String);

fn fail(text: String) -> ! {
    resume_unwind(Box::new(Violation(text)))
}

type Invariant = Box<dyn Fn(&State<'_>) -> bool>;

/// A simulated store with the replicas of a control plane. Each write of the scenario is followed by a random time in
/// which the controllers work under faults.
///
/// A method that finds a violation does not return, but ends the run.
pub struct Simulation {
    world: Shared,
    random: Random,
    processes: Vec<Process>,
    /// The store at the last revision that was checked.
    snapshot: Snapshot,
    invariants: Vec<(String, Invariant)>,
    /// When an object was last written.
    written_ms: u64,
    /// When and at which revision the controllers were last found at rest.
    rested_at: Option<(u64, Revision)>,
    is_endless: bool,
}

struct Process {
    plane: ControlPlane,
    future: BoxFuture<'static, ()>,
    is_woken: Arc<Flag>,
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// All objects at one revision. Its methods end the run if an object cannot be read.
pub struct State<'a>(&'a Snapshot);

impl State<'_> {
    /// An object.
    pub fn get<T: Resource>(&self, name: &str) -> Option<Arc<Object<T>>> {
        let entry = self.0.entry(&layout::id(T::KIND, name))?;
        Some(entry.object().unwrap_or_else(|error| fail(error.to_string())))
    }

    /// All objects of a kind, ordered by name.
    pub fn list<T: Resource>(&self) -> Vec<Arc<Object<T>>> {
        Step::new(self.0, Default::default()).list().unwrap_or_else(|error| fail(error.to_string()))
    }
}

impl Simulation {
    pub(super) fn new(seed: u64, world: Shared) -> Self {
        Self {
            world,
            random: Random(mix(!seed)),
            processes: Vec::new(),
            snapshot: Snapshot::default(),
            invariants: Vec::new(),
            written_ms: 0,
            rested_at: None,
            is_endless: false,
        }
    }

    /// Starts two replicas of a control plane. Further control planes need the same prefix, and names of their own.
    pub fn start(&mut self, plane: ControlPlane) {
        plane.check().unwrap_or_else(|error| fail(error.to_string()));
        if self.processes.is_empty() {
            self.snapshot = Snapshot::new(&plane.prefix, "");
        } else if plane.prefix != self.snapshot.prefix() {
            fail(format!("a simulation has one prefix, not {} and {}", self.snapshot.prefix(), plane.prefix));
        }

        let plane = plane.lease(Duration::from_millis(LEASE_MS));
        for _ in 0..REPLICAS {
            let process = self.boot(self.processes.len(), plane.clone());
            self.processes.push(process);
        }
        self.wait_randomly();
    }

    /// Checks an invariant at every revision from now on.
    pub fn always(&mut self, name: &str, holds: impl Fn(&State<'_>) -> bool + 'static) {
        self.invariants.push((name.to_owned(), Box::new(holds)));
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
        State(&self.snapshot)
    }

    /// A number below `end` that the seed decides. A scenario must draw no others.
    pub fn random(&mut self, end: usize) -> usize {
        assert!(end > 0, "no number is below 0");
        self.random.below(end as u64) as usize
    }

    /// Lets simulated time pass, with faults.
    pub fn wait(&mut self, time: Duration) {
        let end_ms = self.now_ms() + time.as_millis() as u64;
        while self.advance(end_ms) {}
    }

    /// Runs without faults until the controllers are at rest: for over a minute, nothing is written and no reconcile
    /// fails. The run fails if that takes an hour or 5,000 revisions. Every scenario ends with this.
    pub fn settle(&mut self) {
        let (begun_ms, first_revision) = (self.now_ms(), self.snapshot.at());
        self.world.lock().faults.is_on = false;

        loop {
            let failure = self.world.lock().last_failure.clone();
            let active_ms = failure.as_ref().map_or(0, |(ms, _)| *ms).max(self.written_ms).max(begun_ms);
            if self.snapshot.at() > first_revision + SETTLE_REVISIONS_MAX || active_ms > begun_ms + SETTLE_MS_MAX {
                match failure {
                    Some((ms, error)) if ms >= self.written_ms => fail(format!("it keeps failing: {error}")),
                    _ => fail("the controllers never stop writing".to_owned()),
                }
            }

            // An effect that hangs fails at its time limit.
            let is_acting = Arc::strong_count(&self.world.lock().effects) > 1;
            let end_ms = if is_acting { self.now_ms() } else { active_ms } + REST_MS;
            if !self.advance(end_ms) && !is_acting && self.written_ms <= active_ms {
                break;
            }
        }
        self.rested_at = Some((self.now_ms(), self.snapshot.at()));
        self.world.lock().faults.is_on = true;
    }

    /// Leaves out the [`settle`](Self::settle) at the end, for controllers that are meant to write for ever.
    pub fn endless(&mut self) {
        self.is_endless = true;
    }

    /// Makes the store ignore the guards of lists, to show what they prevent.
    #[doc(hidden)]
    pub fn ignore_stamps(&mut self) {
        self.world.lock().ignores_stamps = true;
    }

    pub(super) fn finish(&mut self) {
        if self.processes.is_empty() {
            fail("the scenario has started no control plane".to_owned());
        }
        if !self.is_endless && self.rested_at != Some((self.now_ms(), self.snapshot.at())) {
            self.settle();
        }
    }

    fn now_ms(&self) -> u64 {
        self.world.lock().now_ms
    }

    fn wait_randomly(&mut self) {
        let time = Duration::from_millis(self.random.time_ms());
        self.wait(time);
    }

    fn write(&mut self, act: impl FnOnce(&mut Step<'_>) -> Result<(), Error>) -> Result<(), Error> {
        if self.processes.is_empty() {
            fail("call Simulation::start before the first write".to_owned());
        }
        let mut step = Step::new(&self.snapshot, self.world.lock().now());
        act(&mut step)?;
        let txn = step.record.finish()?.txn(self.snapshot.prefix());

        self.world.lock().write(|| "the user".to_owned(), &txn)?;
        self.check();
        self.wait_randomly();
        Ok(())
    }

    fn boot(&self, replica: usize, plane: ControlPlane) -> Process {
        let world = self.world.clone();
        let observer = move |controller: &str, subject: &str, report| {
            let mut world = world.lock();
            match report {
                Report::Planned(_) if controller == "sweeper" => {}
                Report::Planned(at) => {
                    world.tell(|| format!("replica {replica} runs {controller} for {subject}, and sees revision {at}"));
                }
                Report::Acts(token) => {
                    world.tell(|| format!("replica {replica} starts {controller} for {subject}, with token {token}"));
                }
                Report::Failed(error) => {
                    let text = format!("{controller} fails for {subject}: {error}");
                    if world.last_failure.as_ref().is_none_or(|(_, last)| *last != text) {
                        world.tell(|| format!("replica {replica}: {text}"));
                    }
                    world.last_failure = Some((world.now_ms, text));
                }
                Report::Panicked(text) => world.panic = Some(format!("{controller} panics for {subject}: {text}")),
            }
        };

        let metrics = Arc::new(Metrics::off());
        let (leader, elector) = plane.replica(&replica.to_string(), metrics.clone(), Box::new(observer));
        let link = Link { world: self.world.clone(), replica };
        let future = Box::pin(replica::run(link.clone(), link, leader, elector, metrics, std::future::pending()));
        Process { plane, future, is_woken: Arc::new(Flag(true.into())) }
    }

    /// Runs the replicas that can go on, or else moves the clock towards `end_ms`. Returns false once all is done up to
    /// that time.
    fn advance(&mut self, end_ms: u64) -> bool {
        let mut has_run = false;
        for replica in 0..self.processes.len() {
            let process = &mut self.processes[replica];
            if self.world.lock().paused_until_ms.contains_key(&replica) || !process.is_woken.0.swap(false, Relaxed) {
                continue;
            }

            has_run = true;
            let waker = Waker::from(process.is_woken.clone());
            let poll = process.future.as_mut().poll(&mut Context::from_waker(&waker));
            assert!(poll.is_pending(), "a replica runs until it is stopped");
            self.check();
        }

        let crashed = std::mem::take(&mut self.world.lock().crashed);
        for replica in crashed {
            self.processes[replica] = self.boot(replica, self.processes[replica].plane.clone());
        }
        if has_run {
            return true;
        }

        let mut world = self.world.lock();
        let next_ms = world.next_ms().filter(|ms| *ms <= end_ms);
        world.advance_to(next_ms.unwrap_or(end_ms));
        drop(world);
        self.check();
        next_ms.is_some()
    }

    /// Checks the invariants at each new revision.
    fn check(&mut self) {
        loop {
            let mut world = self.world.lock();
            if let Some(panic) = world.panic.take() {
                fail(panic);
            }
            if world.checked == world.store.revision() {
                return;
            }

            let revision = world.checked + 1;
            let (key, end) = layout::range(self.snapshot.prefix());
            let changes =
                self.snapshot.apply(world.store.events(&key, &end, revision, 1).expect("it is not compacted"));
            world.checked = revision;
            let author = world.authors.remove(&revision).unwrap_or_default();
            if changes.is_empty() {
                continue;
            }

            self.written_ms = world.now_ms;
            for change in &changes {
                world.tell(|| format!("revision {revision}: {author} {}", describe(change)));
            }
            drop(world);

            if let Some((name, _)) = self.invariants.iter().find(|(_, holds)| !holds(&self.state())) {
                fail(format!("the invariant {name:?} does not hold at revision {revision}"));
            }
        }
    }
}

fn describe(change: &Change) -> String {
    let [_, Some(new)] = change.documents() else { return format!("removes {}", change.id) };
    let verb = if change.old.is_none() { "creates" } else { "changes" };
    let json = serde_json::to_string(new).expect("a document has only texts as keys");
    format!("{verb} {} {json:.STORY_VALUE_CHARS_MAX$}", change.id)
}
