//! The role `scheduler`: binds pending pods to nodes.
//!
//! All decisions are made by [`super::Scheduler`], here called the *engine*. This role passes the replica's calls on to
//! it, and adds the metrics and the events.

use super::cache::{CacheEvent, SchedulerCache};
use super::{COMPONENT, Scheduler as Engine};
use crate::audit::queues;
use crate::controllers::{EventSink, Now};
use mechi_model::client::defaults::SCHEDULER;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Error, KeyValue, Outcome, Revision};
use mechi_runtime::host::Moment;
use mechi_runtime::limits::MEASURE_MS;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::role::{Next, Role, TxnRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// Runs the scheduler and measures it.
pub struct Scheduler {
    engine: Engine,
    /// The fencing token, while this replica leads.
    token: Option<Revision>,
    /// The pending pods, tracked to measure how long each waits for its bind.
    pending: BTreeMap<ObjectKey, PendingPod>,
    /// Whether the role checks the engine's queues.
    should_audit_queues: bool,
    /// When the queues were last checked.
    audited_ms: Option<u64>,
    report: EventSink,
    metrics: Arc<Metrics>,
}

#[derive(Clone, Copy)]
struct PendingPod {
    /// The revision of its creation, which distinguishes it from an earlier pod of the same name.
    created: Revision,
    /// When this replica first saw it pending.
    since_ms: u64,
}

impl Scheduler {
    /// Starts with empty queues.
    pub fn new(report: EventSink, metrics: Arc<Metrics>) -> Self {
        Self {
            engine: Engine::default(),
            token: None,
            pending: BTreeMap::new(),
            should_audit_queues: false,
            audited_ms: None,
            report,
            metrics,
        }
    }

    /// The scheduler that decides.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Sets whether the role checks the engine's queues, at most once in `MEASURE_MS`.
    pub fn auditing(self, should_audit_queues: bool) -> Self {
        Self { should_audit_queues, ..self }
    }

    /// Checks that every pending pod is in a queue, which is the auditor's rule S11. The queues are in this process's
    /// memory, so the store's history cannot show a violation.
    fn audit_queues(&mut self, cache: &SchedulerCache, now: Now) {
        let is_due = self.audited_ms.is_none_or(|last_ms| now.ms >= last_ms + MEASURE_MS);
        if !self.should_audit_queues || !is_due {
            return;
        }

        self.audited_ms = Some(now.ms);
        self.metrics.add("mechi_control_queue_audits_total", &[], 1.0);
        for finding in queues::waiting(cache, &self.engine) {
            self.metrics.add("mechi_control_queue_findings_total", &[], 1.0);
            tracing::error!(%finding, "a queue violates its invariant");
        }
    }

    /// Records when each pod was first seen pending.
    fn track_pending(&mut self, events: &[CacheEvent], now: Now) {
        for event in events {
            match event {
                CacheEvent::Waits { key, created, .. } => {
                    let new = PendingPod { created: *created, since_ms: now.ms };
                    let known = self.pending.entry(key.clone()).or_insert(new);
                    if known.created != new.created {
                        *known = new;
                    }
                }
                CacheEvent::Waited(key) => {
                    self.pending.remove(key);
                }
                _ => {}
            }
        }
    }

    /// For each pod that the committed transaction `id` has bound, records how long it was pending.
    fn observe_binds(&self, id: u64, now: Now) {
        for key in self.engine.binds(id) {
            if let Some(pod) = self.pending.get(key) {
                let seconds = now.ms.saturating_sub(pod.since_ms) as f64 / 1_000.0;
                self.metrics.observe("scheduler_pod_scheduling_sli_duration_seconds", &[], seconds);
            }
        }
    }
}

impl Role for Scheduler {
    type Cache = SchedulerCache;

    fn new_cache(&self) -> SchedulerCache {
        SchedulerCache::default()
    }

    fn election<'a>(cache: &'a SchedulerCache, _: &str) -> Option<&'a KeyValue> {
        cache.election(COMPONENT)
    }

    fn cache_updated(&mut self, cache: &mut SchedulerCache, events: Vec<CacheEvent>, _: bool, now: Moment) {
        let now = Now::from(now);
        self.track_pending(&events, now);
        self.engine.cache_changed(cache, &events, now);
        self.audit_queues(cache, now);
    }

    fn begin(&mut self, _: &mut SchedulerCache, token: Revision) {
        self.token = Some(token);
    }

    fn end(&mut self, cache: &mut SchedulerCache) {
        self.token = None;
        self.engine.reset(cache);
    }

    fn plan(&mut self, cache: &mut SchedulerCache, now: Moment) -> Option<TxnRequest> {
        let now = Now::from(now);
        let token = self.token?;
        let started = Instant::now();
        let request = self.engine.plan(cache, token, now);
        (self.report)(SCHEDULER, self.engine.take_events());

        if request.is_some() {
            let seconds = started.elapsed().as_secs_f64();
            self.metrics.observe("scheduler_scheduling_algorithm_duration_seconds", &[], seconds);
        }
        request
    }

    fn objects_to_read(&self) -> Option<Vec<String>> {
        Some(self.engine.victims()?.iter().map(ObjectKey::to_string).collect())
    }

    fn on_objects_read(&mut self, cache: &mut SchedulerCache, items: Vec<KeyValue>, now: Moment) -> Option<TxnRequest> {
        let now = Now::from(now);
        self.engine.preempt(cache, &items, self.token?, now)
    }

    fn answered(
        &mut self,
        cache: &mut SchedulerCache,
        request: &TxnRequest,
        result: Result<Outcome, Error>,
        now: Moment,
    ) -> Next {
        let now = Now::from(now);
        let (id, _) = request;
        let was_not_executed = result.as_ref().is_err_and(|error| !matches!(error, Error::Unknown(_)));
        if matches!(result, Ok(Outcome::Committed(_))) {
            self.observe_binds(*id, now);
        }

        let before = self.engine.counters();
        let retry = self.engine.answered(cache, *id, result, now);
        let after = self.engine.counters();
        if after.preempting > before.preempting {
            let victim_count = after.preempted - before.preempted;
            self.metrics.observe("scheduler_preemption_victims", &[], victim_count as f64);
        }

        match retry {
            Some(_) => Next::Resend,
            None if was_not_executed => Next::Pause,
            None => Next::Nothing,
        }
    }

    fn due_ms(&self) -> Option<u64> {
        self.engine.queues().next_due_ms()
    }

    fn measure(&self, metrics: &Metrics) {
        let counters = self.engine.counters();
        let attempts =
            [("scheduled", counters.bound), ("unschedulable", counters.unschedulable), ("error", counters.failed)];
        for (result, count) in attempts {
            metrics.set("scheduler_schedule_attempts_total", &[("result", result)], count as f64);
        }
        metrics.set("scheduler_preemption_attempts_total", &[], counters.preempting as f64);

        let queues = ["active", "backoff", "unschedulable", "in_flight"];
        for (queue, count) in queues.into_iter().zip(self.engine.queues().lengths()) {
            metrics.set("scheduler_pending_pods", &[("queue", queue)], count as f64);
        }
    }
}
