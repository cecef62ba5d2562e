//! The role `scheduler`.

use crate::events::Events;
use crate::limits::MEASURE_MS;
use crate::metrics::Metrics;
use crate::role::{Next, Role, TxnRequest};
use mechi_model::api::defaults::SCHEDULER;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Error, KeyValue, Outcome, Revision};
use mechi_reconcile::audit::queues;
use mechi_reconcile::control::Now;
use mechi_reconcile::sched::cache::{CacheEvent, SchedulerCache};
use mechi_reconcile::sched::{COMPONENT, Scheduler as Core};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// Runs the scheduler and measures it.
pub struct Scheduler {
    core: Core,
    token: Option<Revision>,
    /// The creation of each pending pod, and since when it is known.
    waits: BTreeMap<ObjectKey, (Revision, u64)>,
    /// Whether it audits its own queues, and when it last did.
    audits: bool,
    audited_ms: Option<u64>,
    events: Events,
    metrics: Arc<Metrics>,
}

impl Scheduler {
    /// Starts with empty queues.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        let (core, waits) = (Core::default(), BTreeMap::new());
        Self { core, token: None, waits, audits: false, audited_ms: None, events: Events::default(), metrics }
    }

    /// Reports its events.
    pub fn reporting(self, events: Events) -> Self {
        Self { events, ..self }
    }

    /// Audits its own queues every `MEASURE_MS`.
    pub fn auditing(mut self, audits: bool) -> Self {
        self.audits = audits;
        self
    }

    /// Checks S11, which is about this process's memory and so cannot be checked from the store.
    fn audit(&mut self, cache: &SchedulerCache, now: Now) {
        if !self.audits || self.audited_ms.is_some_and(|last| now.ms < last + MEASURE_MS) {
            return;
        }
        self.audited_ms = Some(now.ms);
        self.metrics.add("mechi_control_queue_audits_total", &[], 1.0);
        for finding in queues::waiting(cache, &self.core) {
            self.metrics.add("mechi_control_queue_findings_total", &[], 1.0);
            tracing::error!(%finding, "a queue violates its invariant");
        }
    }
}

impl Role for Scheduler {
    type Cache = SchedulerCache;

    const COMPONENT: &'static str = COMPONENT;

    fn election(cache: &SchedulerCache) -> Option<&KeyValue> {
        cache.election(COMPONENT)
    }

    fn cache_updated(&mut self, cache: &mut SchedulerCache, events: Vec<CacheEvent>, _: bool, now: Now) {
        for event in &events {
            match event {
                CacheEvent::Waits { key, created, .. } => {
                    let waits = self.waits.entry(key.clone()).or_insert((*created, now.ms));
                    if waits.0 != *created {
                        *waits = (*created, now.ms);
                    }
                }
                CacheEvent::Waited(key) => {
                    self.waits.remove(key);
                }
                _ => {}
            }
        }
        self.core.cache_changed(cache, &events, now);
        self.audit(cache, now);
    }

    fn begin(&mut self, _: &mut SchedulerCache, token: Revision) {
        self.token = Some(token);
    }

    fn end(&mut self, cache: &mut SchedulerCache) {
        self.token = None;
        self.core.reset(cache);
    }

    fn plan(&mut self, cache: &mut SchedulerCache, now: Now) -> Option<TxnRequest> {
        let begun = Instant::now();
        let bind = self.core.plan(cache, self.token?, now);
        self.events.report(SCHEDULER, self.core.take_events());
        let bind = bind?;
        self.metrics.observe("scheduler_scheduling_algorithm_duration_seconds", &[], begun.elapsed().as_secs_f64());
        Some(bind)
    }

    fn wants(&self) -> Option<Vec<ObjectKey>> {
        self.core.victims()
    }

    fn read(&mut self, cache: &mut SchedulerCache, items: Vec<KeyValue>, now: Now) -> Option<TxnRequest> {
        self.core.preempt(cache, &items, self.token?, now)
    }

    fn answered(
        &mut self,
        cache: &mut SchedulerCache,
        ask: &TxnRequest,
        answer: Result<Outcome, Error>,
        now: Now,
    ) -> Next {
        let is_done = !matches!(answer, Err(Error::Unknown(_)));
        let is_failed = answer.is_err();
        if matches!(answer, Ok(Outcome::Committed(_))) {
            for key in self.core.binds(ask.0) {
                if let Some((_, since_ms)) = self.waits.get(key) {
                    let seconds = now.ms.saturating_sub(*since_ms) as f64 / 1_000.0;
                    self.metrics.observe("scheduler_pod_scheduling_sli_duration_seconds", &[], seconds);
                }
            }
        }
        let before = self.core.counters();
        let again = self.core.answered(cache, ask.0, answer, now);
        let after = self.core.counters();
        if after.preempting > before.preempting {
            let victims = after.preempted - before.preempted;
            self.metrics.observe("scheduler_preemption_victims", &[], victims as f64);
        }
        match again {
            Some(_) => Next::Again,
            None if is_done && is_failed => Next::Rest,
            None => Next::Nothing,
        }
    }

    fn due_ms(&self) -> Option<u64> {
        self.core.queues().next_due_ms()
    }

    fn measure(&self, metrics: &Metrics) {
        let counters = self.core.counters();
        for (result, count) in
            [("scheduled", counters.bound), ("unschedulable", counters.unschedulable), ("error", counters.failed)]
        {
            metrics.set("scheduler_schedule_attempts_total", &[("result", result)], count as f64);
        }
        metrics.set("scheduler_preemption_attempts_total", &[], counters.preempting as f64);
        let queues = ["active", "backoff", "unschedulable", "in_flight"];
        for (queue, count) in queues.into_iter().zip(self.core.queues().lengths()) {
            metrics.set("scheduler_pending_pods", &[("queue", queue)], count as f64);
        }
    }
}
