//! The role `controllers`: all controllers, on the runtime's loop and under one election.
//!
//! Each plan has a transaction of its own, since the auditor judges a revision as the work of one controller.

use super::dispatch::{Dispatcher, Task};
use super::reconciler::Reconciler;
use super::{Event, EventSink, Now};
use crate::limits::UNREADABLE_NAMED_MAX;
use mechi_model::cache::{Cache, Changes, Object, ReflectorCache as _};
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::{Error, KeyValue, Outcome, Revision};
use mechi_model::queue::Priority;
use mechi_runtime::host::Moment;
use mechi_runtime::limits::RECONCILES_MAX;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::role::{Next, Role, TxnRequest};
use mechi_runtime::work::Fate;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The name of the election.
pub const COMPONENT: &str = "controllers";

/// Runs the controllers while its replica leads.
pub struct Controllers {
    enabled: Vec<Reconciler>,
    /// `None` while another replica leads.
    dispatcher: Option<Dispatcher>,
    /// The task of each transaction in flight, and the events to report once it is committed.
    in_flight: BTreeMap<u64, (Task, Vec<Event>)>,
    /// Reconciles since the replica's loop last had control.
    run_count: usize,
    report: EventSink,
    metrics: Arc<Metrics>,
}

impl Controllers {
    /// Runs these controllers.
    pub fn new(enabled: Vec<Reconciler>, report: EventSink, metrics: Arc<Metrics>) -> Self {
        Self { enabled, dispatcher: None, in_flight: BTreeMap::new(), run_count: 0, report, metrics }
    }

    /// The task whose transaction is in flight under an id.
    pub fn task_of(&self, id: u64) -> Option<&Task> {
        self.in_flight.get(&id).map(|(task, _)| task)
    }
}

impl Role for Controllers {
    type Cache = Cache;

    fn new_cache(&self) -> Cache {
        Cache::default()
    }

    fn election<'a>(cache: &'a Cache, key: &str) -> Option<&'a KeyValue> {
        cache.coord(key)
    }

    fn cache_updated(&mut self, cache: &mut Cache, changes: Changes, is_list: bool, _: Moment) {
        let Some(dispatcher) = &mut self.dispatcher else { return };

        log_unreadable(changes.objects.iter().filter_map(|change| Some((&change.key, change.new.as_ref()?))));
        dispatcher.changed(cache, &changes, if is_list { Priority::Review } else { Priority::Change });
    }

    fn begin(&mut self, cache: &mut Cache, _: Revision) {
        log_unreadable(Kind::ALL.into_iter().flat_map(|kind| cache.keys(kind)));

        let dispatcher = self.dispatcher.insert(Dispatcher::new(self.enabled.clone()));
        dispatcher.changed(cache, &Changes::default(), Priority::Review);
    }

    fn end(&mut self, _: &mut Cache) {
        self.dispatcher = None;
        self.in_flight.clear();
    }

    fn plan(&mut self, cache: &mut Cache, now: Moment) -> Option<TxnRequest> {
        let dispatcher = self.dispatcher.as_mut()?;

        while self.run_count < RECONCILES_MAX && dispatcher.work.has_room() {
            let started = Instant::now();
            let Some((task, mut plan)) = dispatcher.next(cache, Now::from(now)) else { break };
            self.run_count += 1;

            let (reconciler, _) = task;
            let labels = [("controller", reconciler.name())];
            self.metrics.observe("mechi_control_reconcile_duration_seconds", &labels, started.elapsed().as_secs_f64());

            let Some(txn) = plan.txns.pop() else {
                (self.report)(reconciler.component(), plan.notes);
                dispatcher.work.done(&task);
                continue;
            };
            if dispatcher.work.board(task.clone(), txn) {
                dispatcher.work.close();
                let (id, txn) = dispatcher.work.depart().expect("a flight was closed");
                self.in_flight.insert(id, (task, plan.notes));
                return Some((id, txn));
            }
        }

        self.run_count = 0;
        None
    }

    fn answered(
        &mut self,
        cache: &mut Cache,
        (id, _): &TxnRequest,
        result: Result<Outcome, Error>,
        now: Moment,
    ) -> Next {
        let Some(dispatcher) = &mut self.dispatcher else { return Next::Nothing };
        let Some(((reconciler, _), events)) = self.in_flight.remove(id) else { return Next::Nothing };

        // After a lost response the key is reconciled again: the guards tell whether the plan was written.
        let (_, fate) = dispatcher.work.answered(*id, &result, now.ms).pop().expect("a flight has a passenger");
        dispatcher.work.reached(cache.at());

        let count_error = |why| {
            let labels = [("controller", reconciler.name()), ("why", why)];
            self.metrics.add("mechi_control_reconcile_errors_total", &labels, 1.0);
        };
        match fate {
            Fate::Committed => (self.report)(reconciler.component(), events),
            Fate::Stale(_) | Fate::Bystander => count_error("conflict"),
            Fate::Failed => count_error("unanswered"),
        }
        if result.is_err() { Next::Pause } else { Next::Nothing }
    }

    fn due_ms(&self) -> Option<u64> {
        self.dispatcher.as_ref()?.work.due_ms()
    }

    fn measure(&self, metrics: &Metrics) {
        let depth = self.dispatcher.as_ref().map_or(0, Dispatcher::waiting);
        metrics.set("workqueue_depth", &[("name", COMPONENT)], depth as f64);
    }
}

/// Logs the objects that cannot be parsed: no controller acts on them, and they can only be deleted.
fn log_unreadable<'a>(objects: impl Iterator<Item = (&'a ObjectKey, &'a Object)>) {
    let mut count = 0;
    for (key, object) in objects {
        let Object::Broken { why, .. } = object else { continue };
        count += 1;
        if count <= UNREADABLE_NAMED_MAX {
            tracing::warn!(object = %key, why, "skipped an object that cannot be parsed");
        }
    }

    if count > UNREADABLE_NAMED_MAX {
        tracing::warn!(more = count - UNREADABLE_NAMED_MAX, "skipped more objects that cannot be parsed");
    }
}
