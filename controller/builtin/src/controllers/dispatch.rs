//! The work queue of all controllers: queues the keys that have read what a change affects, and reconciles them.
//!
//! A key is never reconciled while its last plan is still in flight. After a write or a refusal, the key also waits
//! until the cache has reached that revision: a plan from an older cache would only be refused.

use super::reconciler::Reconciler;
use super::{InvolvedObject, Now, Plan, subjects};
use mechi_model::cache::{Cache, Changes, ReflectorCache as _};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Outcome, Revision};
use mechi_model::limits::HEARTBEAT_MS;
use mechi_model::queue::Priority;
use mechi_runtime::work::Work;
use std::collections::BTreeSet;

/// A controller and the key that it reconciles.
pub type Task = (Reconciler, ObjectKey);

/// The outcome of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanResult {
    /// All transactions were committed, the last one at this revision; `None` if there was nothing to write.
    Written(Option<Revision>),
    /// A guard failed, since the cache was out of date. A retry should wait until the cache has reached this revision.
    Refused(Revision),
    /// The store did not answer, or returned an error.
    Failed,
}

impl PlanResult {
    /// The outcome of a plan that ends with this response.
    pub fn of(response: &Result<Outcome, mechi_model::kv::Error>) -> Self {
        match response {
            Ok(Outcome::Committed(revision)) => Self::Written(Some(*revision)),
            Ok(Outcome::Refused { revision, .. }) => Self::Refused(*revision),
            Err(_) => Self::Failed,
        }
    }
}

/// The controllers' work queue.
///
/// ```
/// # mod mechi_controller { pub use {mechi_model::*, mechi_builtin::*}; }
/// use mechi_controller::cache::{Cache, Reflector, Request};
/// use mechi_controller::controllers::dispatch::{Dispatcher, PlanResult};
/// use mechi_controller::controllers::{Now, reconciler::Reconciler};
/// use mechi_controller::kv::{Kv, Local, Watch};
/// use mechi_controller::types::{node::Namespace, pod::Pod, time::Time, workload::Deployment};
/// use mechi_controller::{api, keys, queue::Priority};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let store = Local::new(1);
/// let now = Now { ms: 0, time: Time(1_800_000_000) };
/// let objects = api::Api::new(store.clone());
/// objects.create(api::read::<Namespace>(br#"{"metadata": {"name": "shop"}}"#, true)?, now.time).await?;
/// let web = br#"{
///     "metadata": {"namespace": "shop", "name": "web"},
///     "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}}, "template": {
///         "metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "web", "image": "web:1"}]}
///     }}
/// }"#;
/// objects.create(api::read::<Deployment>(web, true)?, now.time).await?;
///
/// // The control loop: update the cache, reconcile what has changed, and execute the plans.
/// let mut cache = Cache::default();
/// let mut reflector = Reflector::default();
/// let mut dispatcher = Dispatcher::new([Reconciler::Deployment, Reconciler::ReplicaSet]);
/// while cache.all::<Pod>().count() < 3 {
///     let changes = match reflector.next_request(&cache) {
///         Request::List(range) => reflector.listed(&mut cache, store.range(range).await)?.unwrap_or_default(),
///         Request::Watch(from) => {
///             let mut watch = store.watch(keys::ROOT.into(), keys::prefix_end(keys::ROOT).into(), from).await?;
///             reflector.watched(&mut cache, watch.next().await)?
///         }
///     };
///     dispatcher.changed(&cache, &changes, Priority::Change);
///     while let Some((task, plan)) = dispatcher.next(&cache, now) {
///         let mut result = PlanResult::Written(None);
///         for txn in &plan.txns {
///             if let PlanResult::Written(_) = result {
///                 result = PlanResult::of(&store.txn(txn).await);
///             }
///         }
///         dispatcher.ended(&task, &result, now);
///     }
/// }
/// assert_eq!(objects.list::<Pod>("shop").await?.len(), 3);
/// # anyhow::Ok(()) })?;
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct Dispatcher {
    pub(super) work: Work<Task>,
    enabled: BTreeSet<Reconciler>,
    /// When the replica became the leader: at [`Dispatcher::leads`], or else at the first reconcile.
    leader_since_ms: Option<u64>,
}

impl Dispatcher {
    /// A dispatcher for these controllers.
    pub fn new(enabled: impl IntoIterator<Item = Reconciler>) -> Self {
        Self { work: Work::default(), enabled: enabled.into_iter().collect(), leader_since_ms: None }
    }

    /// Queues everything that the cache's last update affects. With `Priority::Review`, it queues all objects.
    pub fn changed(&mut self, cache: &Cache, changes: &Changes, priority: Priority) {
        cache.changed_topics(changes, |topic| self.work.changed(topic, priority));

        let mut found = |reconciler, key: &ObjectKey| {
            if self.enabled.contains(&reconciler) {
                self.work.queue.add((reconciler, key.clone()), priority);
            }
        };
        if priority == Priority::Review {
            subjects::all(cache, &mut found);
        } else {
            subjects::of_update(cache, changes, &mut found);
        }
        self.work.reached(cache.at());
    }

    /// Reconciles the next key. Returns it with its plan, whose transaction guards what the controller has read.
    pub fn next(&mut self, cache: &Cache, now: Now) -> Option<(Task, Plan)> {
        let task = self.work.queue.take(now.ms)?;
        let (reconciler, key) = &task;

        // Nodes may have lost their connection together with the former leader. Give them time to send a heartbeat
        // before any pod is evicted.
        let leader_since_ms = *self.leader_since_ms.get_or_insert(now.ms);
        let evictions_from_ms = leader_since_ms + HEARTBEAT_MS;
        let (mut plan, mut topics) = reconciler.plan(cache, key, now, evictions_from_ms);

        // A subject that returns is found again.
        if plan.is_empty() && plan.again_ms.is_none() && cache.any(key).is_none() {
            topics.clear();
        }
        self.work.set_reads(&task, topics);

        for event in &mut plan.notes {
            event.about.get_or_insert_with(|| InvolvedObject::of(cache, key));
        }
        if let Some(again_ms) = plan.again_ms {
            // A key that is due at once would keep the caller's loop from ending.
            self.work.queue.add_at(task.clone(), again_ms.max(now.ms + 1));
        }
        Some((task, plan))
    }

    /// Takes the outcome of a plan.
    pub fn ended(&mut self, task: &Task, result: &PlanResult, now: Now) {
        match *result {
            PlanResult::Written(None) => self.work.queue.done(task, None),
            // A committed plan may have been only one step of several, so the key is reconciled again in both cases.
            PlanResult::Written(Some(revision)) | PlanResult::Refused(revision) => {
                self.work.queue.add(task.clone(), Priority::Change);
                self.work.queue.done(task, Some(revision));
            }
            PlanResult::Failed => {
                self.work.queue.failed(task, now.ms);
            }
        }
    }

    /// Notes that the replica has become the leader. No pod is evicted until the nodes have had time for a heartbeat.
    pub fn leads(&mut self, now: Now) {
        self.leader_since_ms = Some(now.ms);
    }

    /// When the next delayed key is due.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.work.queue.next_due_ms()
    }

    /// The number of queued keys.
    pub fn waiting(&self) -> usize {
        self.work.queue.waiting()
    }
}
