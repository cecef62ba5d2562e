//! Runs the real roles in the library's simulation, on the fixture's store.
//!
//! A *probe* wraps a role. It notes who has planned each transaction, for the ablations, and what the role reports.

use super::Fixture;
use mechi_controller::audit::Finding;
use mechi_controller::controllers::{Event, EventSink};
use mechi_controller::kv::memory::Memory;
use mechi_controller::kv::{Error, KeyValue, Outcome, Revision, Txn};
use mechi_runtime::host::Moment;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::reflector::ReflectorCache;
use mechi_runtime::role::{Next, Role, TxnRequest};
use mechi_runtime::simulation::Store;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

/// Planned transactions that are remembered. One may be lost, late or sent twice, so none is removed on its arrival.
const PLANNED_MAX: usize = 400;

/// A transaction as its role has planned it.
#[derive(Clone)]
pub(crate) struct Planned {
    /// The name of a controller, or `scheduler`.
    pub(crate) by: &'static str,
    pub(crate) txn: Txn,
    /// The revision of the cache, if the role had nothing else in flight.
    pub(crate) alone_at: Option<Revision>,
    pub(crate) has_arrived: bool,
}

/// What the probes have seen.
#[derive(Clone, Default)]
pub(crate) struct Probes(Arc<Mutex<Seen>>);

#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) planned: VecDeque<Planned>,
    pub(crate) plan_count: u64,
    pub(crate) events: Vec<(&'static str, Vec<Event>)>,
    pub(crate) findings: Vec<Finding>,
}

impl Probes {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().expect("no run goes on after a panic")
    }

    pub(crate) fn sink(&self) -> EventSink {
        let probes = self.clone();
        Box::new(move |component, events| probes.lock().events.push((component, events)))
    }

    /// The author of the newest transaction, if that has not reached the store.
    pub(crate) fn last_author(&self) -> Option<&'static str> {
        self.lock().planned.back().filter(|planned| !planned.has_arrived).map(|planned| planned.by)
    }

    /// The transactions that have not reached the store.
    pub(crate) fn on_their_way(&self) -> Vec<Planned> {
        self.lock().planned.iter().filter(|planned| !planned.has_arrived).cloned().collect()
    }
}

/// What a simulation wants to know of a role.
pub(crate) trait Inspector<R: Role>: Send + 'static {
    /// The author of the transaction with this id.
    fn author(&self, role: &R, id: u64) -> &'static str;

    fn is_idle(&self, _: &R) -> bool {
        false
    }

    /// Sees an update before the role does.
    fn filter(&self, _: &mut <R::Cache as ReflectorCache>::Changes) {}

    /// Checks the role after each of its steps.
    fn check(&self, _: &R, _: &R::Cache) -> Vec<Finding> {
        Vec::new()
    }
}

pub(crate) struct Probe<R, I> {
    pub(crate) role: R,
    pub(crate) inspector: I,
    pub(crate) probes: Probes,
}

impl<R: Role, I: Inspector<R>> Probe<R, I> {
    fn after_step(&self, cache: &R::Cache, request: Option<&TxnRequest>, was_idle: bool) {
        let findings = self.inspector.check(&self.role, cache);
        let mut seen = self.probes.lock();
        seen.findings.extend(findings);

        let Some((id, txn)) = request else { return };
        seen.plan_count += 1;
        if seen.planned.len() == PLANNED_MAX {
            seen.planned.pop_front();
        }
        let (by, alone_at) = (self.inspector.author(&self.role, *id), was_idle.then(|| cache.at()));
        seen.planned.push_back(Planned { by, txn: txn.clone(), alone_at, has_arrived: false });
    }
}

impl<R: Role, I: Inspector<R>> Role for Probe<R, I> {
    type Cache = R::Cache;

    fn new_cache(&self) -> R::Cache {
        self.role.new_cache()
    }

    fn election<'a>(cache: &'a R::Cache, key: &str) -> Option<&'a KeyValue> {
        R::election(cache, key)
    }

    fn cache_updated(
        &mut self,
        cache: &mut R::Cache,
        mut changes: <R::Cache as ReflectorCache>::Changes,
        is_list: bool,
        now: Moment,
    ) {
        self.inspector.filter(&mut changes);
        self.role.cache_updated(cache, changes, is_list, now);
        self.after_step(cache, None, false);
    }

    fn begin(&mut self, cache: &mut R::Cache, token: Revision) {
        self.role.begin(cache, token);
    }

    fn end(&mut self, cache: &mut R::Cache) {
        self.role.end(cache);
    }

    fn plan(&mut self, cache: &mut R::Cache, now: Moment) -> Option<TxnRequest> {
        let was_idle = self.inspector.is_idle(&self.role);
        let request = self.role.plan(cache, now);
        self.after_step(cache, request.as_ref(), was_idle);
        request
    }

    fn objects_to_read(&self) -> Option<Vec<String>> {
        self.role.objects_to_read()
    }

    fn on_objects_read(&mut self, cache: &mut R::Cache, items: Vec<KeyValue>, now: Moment) -> Option<TxnRequest> {
        let request = self.role.on_objects_read(cache, items, now);
        self.after_step(cache, request.as_ref(), false);
        request
    }

    fn answered(
        &mut self,
        cache: &mut R::Cache,
        sent: &TxnRequest,
        result: Result<Outcome, Error>,
        now: Moment,
    ) -> Next {
        let next = self.role.answered(cache, sent, result, now);
        self.after_step(cache, None, false);
        next
    }

    fn due_ms(&self) -> Option<u64> {
        self.role.due_ms()
    }

    fn measure(&self, _: &Metrics) {}
}

impl Store for Fixture {
    fn memory(&mut self) -> &mut Memory {
        &mut self.store
    }

    fn write(&mut self, replica: usize, txn: &Txn) -> Result<Outcome, Error> {
        let mut seen = self.probes.lock();
        let planned = seen.planned.iter_mut().rev().find(|planned| planned.txn.writes() == txn.writes());
        let planned = planned.map(|planned| {
            planned.has_arrived = true;
            Planned { txn: txn.clone(), ..planned.clone() }
        });
        drop(seen);

        let by = planned.as_ref().map_or("elector", |planned| planned.by);
        let outcome = match &planned {
            Some(planned) => (self.on_arrival)(self, planned),
            None => Fixture::write(self, by, txn),
        };
        self.log(|| {
            let keys: Vec<_> = txn.writes().iter().map(|write| write.key()).collect();
            format!("replica {replica}, {by} writes {keys:?}: {outcome:?}")
        });
        outcome
    }

    fn check(&mut self, now_ms: u64) {
        self.ms = self.ms.max(now_ms);
        self.audit();
        let findings = std::mem::take(&mut self.probes.lock().findings);
        self.found.extend(findings);
    }
}
