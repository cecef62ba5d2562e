//! The role `controllers`: all controllers, under one election.
//!
//! The dispatcher turns changes of the cache into *tasks*: a controller and a key. Reconciling a task yields a *plan*,
//! which is a list of transactions. The transactions of a plan are sent in order, and up to `PLANS_MAX` plans run
//! concurrently.
//!
//! A plan ends at its first transaction that is not committed, and its key is then reconciled again from the cache. So
//! a conflict, a lost response and a change of the leader all have the same remedy.

use crate::events::Events;
use crate::limits::{KEYS_MAX, PANIC_PAUSE, PLANS_MAX, UNREADABLE_NAMED_MAX};
use crate::metrics::Metrics;
use crate::panics;
use crate::replica::Component;
use crate::selection::Selection;
use mechi_builtin::controllers::dispatch::{Dispatcher, PlanResult, Task};
use mechi_builtin::controllers::reconciler::Reconciler;
use mechi_builtin::controllers::{Event, Now, Plan};
use mechi_model::cache::{Cache, Change, Changes, Object};
use mechi_model::keys::{self, Kind};
use mechi_model::kv::{Error, KeyValue, Outcome, Revision, Txn};
use mechi_model::queue::Priority;
use mechi_runtime::host::Moment;
use mechi_runtime::role::{Next, Role, TxnRequest};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

/// The name of the election.
const COMPONENT: &str = "controllers";

/// Runs the controllers' reconcilers and sends their plans.
pub struct Controllers {
    dispatcher: Dispatcher,
    enabled: Vec<Reconciler>,
    /// The fencing token, while this replica leads.
    token: Option<Revision>,
    /// The plans that have a transaction in flight, by the id of their requests.
    in_flight: BTreeMap<u64, PlanInFlight>,
    next_id: u64,
    /// Whether the last call of `plan` stopped after [`KEYS_MAX`] keys that needed no write. More keys may be due at
    /// once.
    has_yielded: bool,
    events: Events,
    metrics: Arc<Metrics>,
}

/// A plan whose transactions are being written.
struct PlanInFlight {
    task: Task,
    /// The transactions after the one in flight.
    remaining: VecDeque<Txn>,
    /// The events to report once all transactions are committed.
    events: Vec<Event>,
}

impl Controllers {
    /// Starts with empty queues.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            dispatcher: Dispatcher::new(Reconciler::ALL.to_vec()),
            enabled: Reconciler::ALL.to_vec(),
            token: None,
            in_flight: BTreeMap::new(),
            next_id: 0,
            has_yielded: false,
            events: Events::default(),
            metrics,
        }
    }

    /// Runs only the selected controllers.
    pub fn only(self, selection: &Selection) -> Self {
        let mut enabled = Reconciler::ALL.to_vec();
        enabled.retain(|reconciler| selection.has(reconciler.name()));
        Self { dispatcher: Dispatcher::new(enabled.clone()), enabled, ..self }
    }

    /// Reports the controllers' events to `events`. Without this call they are dropped.
    pub fn reporting(self, events: Events) -> Self {
        Self { events, ..self }
    }

    /// Reconciles the next task that is due. A task that panics gets an empty plan, and is repeated after a pause.
    fn reconcile_next(&mut self, cache: &Cache, now: Now) -> Option<(Task, Plan)> {
        let started = Instant::now();
        let mut has_panicked = false;
        let (task, plan) = self.dispatcher.next_with(cache, now, |reconcile| {
            // A reconciler mutates no state, so its panic corrupts nothing, and the other objects can still be
            // reconciled.
            let plan = panics::caught(COMPONENT, reconcile);
            has_panicked = plan.is_none();
            plan.unwrap_or(Plan { again_ms: Some(now.ms + PANIC_PAUSE.as_millis() as u64), ..Plan::default() })
        })?;

        let (reconciler, key) = &task;
        if has_panicked {
            tracing::error!(controller = reconciler.name(), object = %key, "this reconcile has panicked");
        }
        let labels = [("controller", reconciler.name())];
        self.metrics.observe("mechi_control_reconcile_duration_seconds", &labels, started.elapsed().as_secs_f64());
        for event in &plan.notes {
            tracing::debug!(object = %key, reason = event.reason, text = event.message, "planned");
        }

        Some((task, plan))
    }

    /// Ends a task: reports the events of a written plan or counts a failure, and tells the dispatcher.
    fn finish(&mut self, task: &Task, events: Vec<Event>, result: &PlanResult, now: Now) {
        let (reconciler, _) = task;
        match result {
            PlanResult::Written(_) => self.events.report(reconciler.component(), events),
            PlanResult::Refused(_) => self.count_error(reconciler.name(), "conflict"),
            PlanResult::Failed => self.count_error(reconciler.name(), "unanswered"),
        }

        // After a lost response the key is reconciled again: the guards tell whether the plan was written.
        self.dispatcher.ended(task, result, now);
    }

    fn count_error(&self, controller: &str, why: &str) {
        self.metrics.add("mechi_control_reconcile_errors_total", &[("controller", controller), ("why", why)], 1.0);
    }
}

impl Component for Controllers {
    const NAME: &'static str = COMPONENT;
}

impl Role for Controllers {
    type Cache = Cache;

    fn new_cache(&self) -> Cache {
        Cache::default()
    }

    fn election(cache: &Cache) -> Option<&KeyValue> {
        cache.coord(&keys::election(COMPONENT))
    }

    fn cache_updated(&mut self, cache: &mut Cache, changes: Changes, is_list: bool, _: Moment) {
        // A standby replica queues nothing. When it becomes the leader, it reviews every object.
        if self.token.is_none() {
            return;
        }

        log_unreadable(&changes);
        let priority = if is_list { Priority::Review } else { Priority::Change };
        self.dispatcher.changed(cache, &changes, priority);
    }

    fn begin(&mut self, cache: &mut Cache, token: Revision) {
        self.token = Some(token);

        let mut all = Changes::default();
        for kind in Kind::ALL {
            for (key, object) in cache.keys(kind) {
                all.objects.push(Change { key: key.clone(), old: None, new: Some(object.clone()) });
            }
        }

        log_unreadable(&all);
        self.dispatcher.changed(cache, &all, Priority::Review);
    }

    fn end(&mut self, _: &mut Cache) {
        self.token = None;
        self.dispatcher = Dispatcher::new(self.enabled.clone());
        self.in_flight.clear();
    }

    fn plan(&mut self, cache: &mut Cache, now: Moment) -> Option<TxnRequest> {
        let now = Now::from(now);
        let token = self.token?;
        self.has_yielded = false;
        if self.in_flight.len() >= PLANS_MAX {
            return None;
        }

        for _ in 0..KEYS_MAX {
            let (task, plan) = self.reconcile_next(cache, now)?;
            let mut txns: VecDeque<Txn> = plan.txns.into_iter().map(|txn| txn.fenced(COMPONENT, token)).collect();
            let Some(first) = txns.pop_front() else {
                self.finish(&task, plan.notes, &PlanResult::Written(None), now);
                continue;
            };

            let id = self.next_id;
            self.next_id += 1;
            self.in_flight.insert(id, PlanInFlight { task, remaining: txns, events: plan.notes });
            return Some((id, first));
        }

        // Return control to the replica's loop, which may have to renew its lease.
        self.has_yielded = true;
        None
    }

    fn answered(&mut self, _: &mut Cache, request: &TxnRequest, result: Result<Outcome, Error>, now: Moment) -> Next {
        let now = Now::from(now);
        let (id, _) = request;
        let Some(plan) = self.in_flight.get_mut(id) else { return Next::Nothing };

        let result = PlanResult::of(&result);
        if matches!(result, PlanResult::Written(_))
            && let Some(next_txn) = plan.remaining.pop_front()
        {
            return Next::Send(next_txn);
        }

        let plan = self.in_flight.remove(id).expect("the plan was found above");
        self.finish(&plan.task, plan.events, &result, now);
        if result == PlanResult::Failed { Next::Pause } else { Next::Nothing }
    }

    fn due_ms(&self) -> Option<u64> {
        if self.in_flight.len() >= PLANS_MAX {
            return None;
        }
        if self.has_yielded { Some(0) } else { self.dispatcher.next_due_ms() }
    }

    fn measure(&self, metrics: &Metrics) {
        metrics.set("workqueue_depth", &[("name", COMPONENT)], self.dispatcher.waiting() as f64);
    }
}

/// Logs the objects that cannot be parsed: no controller acts on them, and they can only be deleted.
fn log_unreadable(changes: &Changes) {
    let mut count = 0;
    for change in &changes.objects {
        let Some(Object::Broken { why, .. }) = &change.new else { continue };
        count += 1;
        if count <= UNREADABLE_NAMED_MAX {
            tracing::warn!(object = %change.key, why, "skipped an object that cannot be parsed");
        }
    }

    if count > UNREADABLE_NAMED_MAX {
        tracing::warn!(more = count - UNREADABLE_NAMED_MAX, "skipped more objects that cannot be parsed");
    }
}
