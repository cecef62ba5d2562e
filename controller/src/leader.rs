//! The role that runs a control plane's controllers while its replica leads.

use crate::collector::{Collector, Sweeper};
use crate::controller::Controller;
use crate::error::{Error, Result};
use crate::kv::{self, KeyValue, Outcome, Revision};
use crate::layout::{self, Id, LEADER};
use crate::limits::EFFECTS_MAX;
use crate::queue::Priority;
use crate::record::Draft;
use crate::snapshot::{Change, Snapshot};
use crate::step::Step;
use bytes::Bytes;
use mechi_runtime::host::{Effect, Moment};
use mechi_runtime::limits::RECONCILES_MAX;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::reflector::ReflectorCache as _;
use mechi_runtime::role::{Next, Role, TxnRequest};
use mechi_runtime::work::{Fate, Topic, Work};
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

/// The number of a controller, and a subject of it.
type Task = (usize, Id);

pub(crate) type NewController = Arc<dyn Fn() -> Box<dyn Controller> + Send + Sync>;

/// What a simulation learns of a reconcile or an effect.
pub(crate) enum Report {
    /// It has planned writes from the cache at this revision.
    Planned(Revision),
    /// It has asked for an effect, under this fencing token.
    Acts(Revision),
    Failed(String),
    Panicked(String),
}

/// Receives the name of a controller, its subject, and a report.
pub(crate) type Observer = Arc<dyn Fn(&str, &str, Report) + Send + Sync>;

pub(crate) struct Leader {
    prefix: String,
    /// The name of the election.
    name: String,
    new_controllers: Vec<NewController>,
    metrics: Arc<Metrics>,
    observer: Observer,
    term: Option<Term>,
    /// Counts terms and effects. It keeps the ids of requests and effects from repeating.
    serial: u64,
}

/// The state of a leader from one list of the store to the next.
struct Term {
    token: Revision,
    /// Added to the ids of flights.
    first_id: u64,
    controllers: Vec<Box<dyn Controller>>,
    work: Work<Task>,
    waiting_effects: VecDeque<(Task, Effect)>,
    /// The results of effects, until their tasks have written them.
    performed: BTreeMap<Task, Bytes>,
    running_effects: BTreeMap<u64, Task>,
    /// Reconciles since the replica's loop last had control.
    run_count: usize,
}

impl Leader {
    pub(crate) fn new(
        prefix: &str,
        name: &str,
        new_controllers: Vec<NewController>,
        metrics: Arc<Metrics>,
        observer: Observer,
    ) -> Self {
        Self {
            prefix: prefix.to_owned(),
            name: name.to_owned(),
            new_controllers,
            metrics,
            observer,
            term: None,
            serial: 0,
        }
    }

    pub(crate) fn election_key(&self) -> String {
        format!("{}{LEADER}{}", self.prefix, self.name)
    }

    /// Creates the controllers, and queues all of their subjects.
    fn review(&mut self, snapshot: &Snapshot, token: Revision) {
        let mut controllers: Vec<Box<dyn Controller>> = vec![Box::new(Collector), Box::new(Sweeper)];
        controllers.extend(self.new_controllers.iter().map(|new| new()));

        let mut work = Work::default();
        for (number, controller) in controllers.iter_mut().enumerate() {
            let mut found = |subject| work.queue.add((number, subject), Priority::Review);
            for entry in snapshot.entries() {
                controller.discover(&Change { id: entry.id.clone(), old: None, new: Some(entry.clone()) }, &mut found);
            }
            controller.review(snapshot, &mut found);
        }

        // The effects of this leadership go on, and no second one may start for their tasks.
        let running_effects = self.term.take().map(|term| term.running_effects).unwrap_or_default();
        for task in running_effects.values() {
            work.queue.hold(task.clone());
        }

        self.serial += 1;
        self.term = Some(Term {
            token,
            first_id: self.serial << 40,
            controllers,
            work,
            waiting_effects: VecDeque::new(),
            performed: BTreeMap::new(),
            running_effects,
            run_count: 0,
        });
    }

    /// Reconciles a task, and puts its writes on a flight.
    fn run(&mut self, snapshot: &Snapshot, task: Task, now: Moment) {
        let term = self.term.as_mut().expect("only a leader reconciles");
        let (number, subject) = &task;
        let controller = &mut term.controllers[*number];
        let _span = tracing::debug_span!("reconcile", controller = controller.name(), %subject).entered();

        let started = Instant::now();
        let mut step = Step::new(snapshot, now);
        step.token = term.token;
        let performed = term.performed.get(&task).cloned();
        let outcome = catch_unwind(AssertUnwindSafe(|| controller.reconcile(&mut step, subject, performed)));
        let labels = [("controller", controller.name())];
        self.metrics.observe("mechi_control_reconcile_duration_seconds", &labels, started.elapsed().as_secs_f64());

        // A task whose subject is gone is discovered again if the subject returns.
        let reads = &step.record.triggers;
        let is_gone = reads.len() == 1 && snapshot.entry(subject).is_none();
        term.work.set_reads(&task, reads.iter().filter(|_| !is_gone).map(|path| Topic::of(path.as_str())).collect());

        let draft = match outcome {
            Ok(result) => finish(&mut step, result).map_err(|error| Report::Failed(error.to_string())),
            Err(panic) => Err(Report::Panicked(panic_text(&*panic))),
        };
        let draft = match draft {
            Ok(draft) => draft,
            Err(report) => return self.fail(&task, report, now),
        };

        if let Some(again_ms) = step.again_ms {
            term.work.queue.add_at(task.clone(), again_ms);
        }
        if draft.writes.is_empty() {
            term.performed.remove(&task);
            match step.effect {
                Some(effect) => {
                    (self.observer)(controller.name(), subject, Report::Acts(term.token));
                    term.waiting_effects.push_back((task, effect));
                }
                None => term.work.done(&task),
            }
        } else if term.work.board(task.clone(), draft.txn(&self.prefix)) {
            (self.observer)(controller.name(), subject, Report::Planned(snapshot.at()));
        }
    }

    /// Reports a task's failure, and runs it again after a backoff.
    fn fail(&mut self, task: &Task, report: Report, now: Moment) {
        let term = self.term.as_mut().expect("only a leader has tasks");
        let (number, subject) = task;
        let controller = term.controllers[*number].name();

        let wait_ms = term.work.queue.failed(task, now.ms);
        if let Report::Failed(error) | Report::Panicked(error) = &report {
            tracing::warn!(controller, ?subject, ?error, wait_ms, "a reconcile has failed, and will be repeated");
        }
        self.metrics.add("mechi_control_reconcile_errors_total", &[("controller", controller), ("why", "error")], 1.0);
        (self.observer)(controller, subject, report);
    }
}

/// The transaction of a reconcile that has returned. After any error but a full transaction, nothing is written.
fn finish(step: &mut Step<'_>, result: Result) -> Result<Draft> {
    if !step.record.is_cut() {
        result?;
    }
    step.record.finish().map_err(Error::into)
}

pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a text").to_owned()
}

impl Role for Leader {
    type Cache = Snapshot;

    fn new_cache(&self) -> Snapshot {
        Snapshot::new(&self.prefix, &self.name)
    }

    fn election<'a>(cache: &'a Snapshot, _: &str) -> Option<&'a KeyValue> {
        cache.election()
    }

    fn cache_updated(&mut self, snapshot: &mut Snapshot, changes: Vec<Change>, is_list: bool, _: Moment) {
        let Some(Term { token, controllers, work, .. }) = &mut self.term else { return };
        if is_list {
            let token = *token;
            return self.review(snapshot, token);
        }

        for change in &changes {
            for (number, controller) in controllers.iter_mut().enumerate() {
                controller.discover(change, &mut |subject| work.queue.add((number, subject), Priority::Change));
            }

            // The lists follow from the change, not from the stamps, which other programs do not touch.
            let [old, new] = change.documents();
            work.changed(Topic::of(&*change.id), Priority::Change);
            for stamp in layout::stamps(&change.id, old, new) {
                work.changed(Topic::of(stamp.as_str()), Priority::Change);
            }
        }
        work.reached(snapshot.at());
    }

    fn begin(&mut self, snapshot: &mut Snapshot, token: Revision) {
        self.review(snapshot, token);
    }

    fn end(&mut self, _: &mut Snapshot) {
        self.term = None;
    }

    fn plan(&mut self, snapshot: &mut Snapshot, now: Moment) -> Option<TxnRequest> {
        loop {
            let term = self.term.as_mut()?;
            let may_run = term.run_count < RECONCILES_MAX && term.work.has_room();
            if may_run && let Some(task) = term.work.queue.take(now.ms) {
                term.run_count += 1;
                self.run(snapshot, task, now);
                continue;
            }

            term.work.close();
            let Some((id, txn)) = term.work.depart() else {
                term.run_count = 0;
                return None;
            };
            return Some((term.first_id + id, txn));
        }
    }

    fn answered(
        &mut self,
        snapshot: &mut Snapshot,
        (id, _): &TxnRequest,
        result: Result<Outcome, kv::Error>,
        now: Moment,
    ) -> Next {
        let Some(term) = self.term.as_mut().filter(|term| *id >= term.first_id) else { return Next::Nothing };

        for ((number, subject), fate) in term.work.answered(id - term.first_id, &result, now.ms) {
            let why = match fate {
                Fate::Committed | Fate::Bystander => continue,
                Fate::Stale(_) => "conflict",
                Fate::Failed => "unanswered",
            };
            let controller = term.controllers[number].name();
            tracing::debug!(controller, ?subject, ?fate, "a reconcile was not committed");
            self.metrics.add("mechi_control_reconcile_errors_total", &[("controller", controller), ("why", why)], 1.0);
        }
        term.work.reached(snapshot.at());
        if result.is_err() { Next::Pause } else { Next::Nothing }
    }

    fn next_effect(&mut self) -> Option<(u64, Effect)> {
        let term = self.term.as_mut().filter(|term| term.running_effects.len() < EFFECTS_MAX)?;
        let (task, effect) = term.waiting_effects.pop_front()?;

        self.serial += 1;
        term.running_effects.insert(self.serial, task);
        Some((self.serial, effect))
    }

    fn effect_ended(&mut self, id: u64, result: Result<Bytes, String>, now: Moment) {
        let Some(term) = &mut self.term else { return };
        let Some(task) = term.running_effects.remove(&id) else { return };

        match result {
            Ok(performed) => {
                term.performed.insert(task.clone(), performed);
                term.work.queue.add(task.clone(), Priority::Change);
                term.work.queue.done(&task, None);
            }
            Err(error) => self.fail(&task, Report::Failed(error), now),
        }
    }

    fn due_ms(&self) -> Option<u64> {
        self.term.as_ref()?.work.due_ms()
    }

    fn measure(&self, metrics: &Metrics) {
        let depth = self.term.as_ref().map_or(0, |term| term.work.queue.waiting());
        metrics.set("workqueue_depth", &[("name", &self.name)], depth as f64);
    }
}
