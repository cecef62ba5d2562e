//! A [`Dispatcher`] for only the five controllers of version 0.1.0. It is kept for compatibility: adding variants to
//! the released enum [`Controller`] would break its users.

pub use super::dispatch::PlanResult;

use super::dispatch::Dispatcher;
use super::reconciler::Reconciler;
use super::{Now, Plan};
use mechi_model::cache::{Cache, Changes};
use mechi_model::keys::ObjectKey;
use mechi_model::queue::Priority;

/// A controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)]
pub enum Controller {
    ReplicaSet,
    Deployment,
    Namespace,
    Collector,
    Node,
}

impl Controller {
    const ALL: [Self; 5] = [Self::ReplicaSet, Self::Deployment, Self::Namespace, Self::Collector, Self::Node];

    fn reconciler(self) -> Reconciler {
        match self {
            Self::ReplicaSet => Reconciler::ReplicaSet,
            Self::Deployment => Reconciler::Deployment,
            Self::Namespace => Reconciler::Namespace,
            Self::Collector => Reconciler::Collector,
            Self::Node => Reconciler::Node,
        }
    }

    /// See [`Reconciler::name`].
    pub fn name(self) -> &'static str {
        self.reconciler().name()
    }

    /// See [`Reconciler::component`].
    pub fn component(self) -> &'static str {
        self.reconciler().component()
    }

    /// See [`Reconciler::reconcile`].
    pub fn reconcile(self, cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> Plan {
        self.reconciler().reconcile(cache, key, now, evictions_from_ms)
    }
}

/// A controller and the key that it reconciles.
pub type Work = (Controller, ObjectKey);

/// The name of [`PlanResult`] in version 0.1.0.
#[deprecated(note = "renamed to `PlanResult`")]
pub type Ended = PlanResult;

/// The work queue of the [`Controller`]s. Its methods are those of [`Dispatcher`].
#[derive(Clone, Debug)]
pub struct Manager(Dispatcher);

impl Default for Manager {
    fn default() -> Self {
        Self(Dispatcher::new(Controller::ALL.map(Controller::reconciler)))
    }
}

#[allow(missing_docs)]
impl Manager {
    pub fn changed(&mut self, cache: &Cache, changes: &Changes, priority: Priority) {
        self.0.changed(cache, changes, priority);
    }

    pub fn next(&mut self, cache: &Cache, now: Now) -> Option<(Work, Plan)> {
        let ((reconciler, key), plan) = self.0.next(cache, now)?;
        let controller = Controller::ALL.into_iter().find(|controller| controller.reconciler() == reconciler);
        Some(((controller.expect("no other is enabled"), key), plan))
    }

    pub fn ended(&mut self, work: &Work, ended: &PlanResult, now: Now) {
        self.0.ended(&(work.0.reconciler(), work.1.clone()), ended, now);
    }

    pub fn leads(&mut self, now: Now) {
        self.0.leads(now);
    }

    pub fn next_due_ms(&self) -> Option<u64> {
        self.0.next_due_ms()
    }

    pub fn waiting(&self) -> usize {
        self.0.waiting()
    }
}
