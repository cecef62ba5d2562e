//! Maps changes in the cache to the keys that each controller has to reconcile, and queues them.

use super::reconciler::Reconciler;
use super::{InvolvedObject, Now, Plan, node, triggers};
use mechi_model::cache::{Any, AnyChange, Cache, Cached as _, Change, Changes, Object};
use mechi_model::keys::{Coord, Kind, ObjectKey};
use mechi_model::kv::{Outcome, Revision};
use mechi_model::limits::HEARTBEAT_MS;
use mechi_model::objects::delete::FOREGROUND;
use mechi_model::objects::resources::DEFINITIONS;
use mechi_model::queue::{Priority, Queue};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::workload::ReplicaSet;
use std::collections::BTreeSet;

/// A controller and the key that it reconciles.
pub type Task = (Reconciler, ObjectKey);

/// The outcome of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanResult {
    /// All transactions were committed, the last one at this revision; `None` if there was nothing to write.
    Written(Option<Revision>),
    /// A guard failed, since the cache was out of date; the revision from which on a retry makes sense.
    Refused(Revision),
    /// The store did not answer, or returned an error.
    Failed,
}

impl PlanResult {
    /// The outcome of a plan that ends with this response.
    pub fn of(answer: &Result<Outcome, mechi_model::kv::Error>) -> Self {
        match answer {
            Ok(Outcome::Committed(revision)) => Self::Written(Some(*revision)),
            Ok(Outcome::Refused { revision, .. }) => Self::Refused(*revision),
            Err(_) => Self::Failed,
        }
    }
}

/// The controllers' work queue.
///
/// ```
/// # mod mechi_controller { pub use {mechi_model::*, mechi_reconcile::*}; }
/// use mechi_controller::cache::{Cache, Reflector, Request};
/// use mechi_controller::control::dispatch::{Dispatcher, PlanResult};
/// use mechi_controller::control::{Now, reconciler::Reconciler};
/// use mechi_controller::kv::{Kv, Local, Watch};
/// use mechi_controller::types::{node::Namespace, pod::Pod, time::Time, workload::Deployment};
/// use mechi_controller::{api, keys, queue::Priority};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let (store, now) = (Local::new(1), Now { ms: 0, time: Time(1_800_000_000) });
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
/// let (mut cache, mut reflector) = (Cache::default(), Reflector::default());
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
    queue: Queue<Task>,
    enabled: BTreeSet<Reconciler>,
    /// When the replica became the leader: at its first call of [`Dispatcher::next`].
    since_ms: Option<u64>,
}

impl Dispatcher {
    /// A dispatcher for these controllers.
    pub fn new(enabled: impl IntoIterator<Item = Reconciler>) -> Self {
        Self { queue: Queue::default(), enabled: enabled.into_iter().collect(), since_ms: None }
    }

    fn add(&mut self, task: Task, priority: Priority) {
        if self.enabled.contains(&task.0) {
            self.queue.add(task, priority);
        }
    }

    /// Queues everything that the cache's last update affects. A review also queues the objects of the kinds that
    /// `changes` cannot name.
    pub fn changed(&mut self, cache: &Cache, changes: &Changes, priority: Priority) {
        for change in &changes.objects {
            self.object(cache, change, priority);
        }
        for change in cache.any_changes(changes) {
            self.garbage(cache, change, priority);
            triggers::of(cache, change, &mut |reconciler, key| self.add((reconciler, key.clone()), priority));
        }
        if priority == Priority::Review {
            triggers::review(cache, &mut |reconciler, key| self.add((reconciler, key.clone()), priority));
            for (key, _) in cache.everything().filter(|(_, object)| may_be_garbage(*object)) {
                self.add((Reconciler::Collector, key.clone()), priority);
            }
        }
        for coord in &changes.coords {
            match coord {
                Coord::Heartbeat(name) => self.node(name, priority),
                // The evictions of nodes that are not ready may be stopped or resumed.
                Coord::Brake(zone) => {
                    self.nodes(cache, |node| !node.is_ready());
                    // A replica with an old cache may have written it after all nodes of the zone became ready.
                    if let Some(node) = cache.all::<Node>().find(|node| node::zone_of(node) == *zone) {
                        self.node(&node.metadata.name, Priority::Review);
                    }
                }
                Coord::Election(_) | Coord::Alloc(_) => {}
            }
        }
        self.queue.reached(mechi_model::cache::ReflectorCache::at(cache));
    }

    fn node(&mut self, name: &str, priority: Priority) {
        self.add((Reconciler::Node, ObjectKey::new(Kind::Node, "", name)), priority);
    }

    fn nodes(&mut self, cache: &Cache, which: impl Fn(&Node) -> bool) {
        for node in cache.all::<Node>().filter(|node| which(node)) {
            self.node(&node.metadata.name, Priority::Review);
        }
    }

    /// Queues a pod's node if the node controller may have to act on the pod: the node is gone, not ready, or has a
    /// NoExecute taint.
    fn guest(&mut self, cache: &Cache, pod: &Pod, priority: Priority) {
        let repels =
            |node: &Stored<Node>| !node.is_ready() || node.spec.taints.iter().any(|taint| taint.effect == "NoExecute");
        let name = &pod.spec.node_name;
        if !name.is_empty() && cache.get::<Node>("", name).is_none_or(repels) {
            self.node(name, priority);
        }
    }

    /// Queues the Deployment of a pod that does not run any more. The strategy Recreate waits for the last old pod,
    /// which the ReplicaSet's status does not count while the pod is terminating.
    fn pod_ended(&mut self, cache: &Cache, change: &Change, priority: Priority) {
        let Some(old) = change.old.as_ref().and_then(Pod::of).filter(|pod| !pod.has_ended()) else { return };
        let new = change.new.as_ref().and_then(Pod::of).filter(|pod| pod.created == old.created);
        if new.is_some_and(|pod| !pod.has_ended()) {
            return;
        }
        let Some(owner) = old.metadata.controller().filter(|owner| owner.known_kind() == Some(Kind::ReplicaSet)) else {
            return;
        };
        let set = cache.get::<ReplicaSet>(change.key.namespace(), &owner.name);
        let deployment = set.and_then(|set| set.metadata.controller());
        if let Some(owner) = deployment.filter(|owner| owner.known_kind() == Some(Kind::Deployment)) {
            let key = ObjectKey::new(Kind::Deployment, change.key.namespace(), &owner.name);
            self.add((Reconciler::Deployment, key), priority);
        }
    }

    fn object(&mut self, cache: &Cache, change: &Change, priority: Priority) {
        let key = &change.key;
        match key.kind {
            Kind::ReplicaSet => self.add((Reconciler::ReplicaSet, key.clone()), priority),
            Kind::Deployment => self.add((Reconciler::Deployment, key.clone()), priority),
            Kind::Namespace => self.namespace(cache, key, priority),
            Kind::Node => {
                self.node(key.name(), priority);
                let zone = |object: Option<&Object>| object.and_then(Node::of).map(|node| node::zone_of(node));
                // The share of ready nodes in its former zone changed.
                if change.old.is_some() && zone(change.old.as_ref()) != zone(change.new.as_ref()) {
                    self.nodes(cache, |_| true);
                }
            }
            Kind::Pod => {
                if let Some(pod) = change.new.as_ref().and_then(Pod::of) {
                    self.guest(cache, pod, priority);
                }
                self.pod_ended(cache, change, priority);
            }
        }
        for object in change.old.iter().chain(&change.new) {
            let Some(meta) = object.meta() else { continue };
            self.owners(key, meta, priority);
            if key.kind == Kind::Pod && meta.controller().is_none() {
                self.adopters(cache, key, meta, priority);
            }
        }
    }

    /// Queues the work of the garbage collector and the namespace controller.
    fn garbage(&mut self, cache: &Cache, change: AnyChange<'_>, priority: Priority) {
        let AnyChange { key, old, new } = change;
        if !key.namespace().is_empty() {
            self.add((Reconciler::Namespace, ObjectKey::new(Kind::Namespace, "", key.namespace())), priority);
        }
        let mut collect = |key: &ObjectKey| self.add((Reconciler::Collector, key.clone()), priority);
        if new.is_some_and(may_be_garbage) {
            collect(key);
        }
        // A terminating owner or CRD may have waited for this change.
        let named = old.into_iter().chain(new).filter_map(Any::meta).flat_map(|meta| &meta.owner_references);
        let owners = named.filter_map(|owner| cache.owner_key(owner, key.namespace()));
        let crd = key.is_other().then(|| ObjectKey::of_resource(DEFINITIONS, "", key.resource()));
        let is_terminating =
            |key: &ObjectKey| cache.any(key).and_then(Any::meta).is_some_and(ObjectMeta::is_terminating);
        owners.chain(crd).filter(is_terminating).for_each(|key| collect(&key));
        let awaits = new.and_then(Any::meta).filter(|meta| mechi_model::finalize::waits_for(meta, FOREGROUND));
        for owner in change.removed().and_then(Any::meta).into_iter().chain(awaits) {
            cache.any_dependents(&owner.uid).for_each(&mut collect);
        }
        // The uid of an owner that could not be parsed is unknown, and a CRD makes owners of its versions known.
        let is_crd = key.resource() == DEFINITIONS && new.is_some();
        if is_crd || old.is_some_and(|old| old.meta().is_none()) {
            for (dependent, object) in cache.everything() {
                let named = object.meta().into_iter().flat_map(|meta| &meta.owner_references);
                let mut owners = named.filter_map(|owner| cache.owner_key(owner, dependent.namespace()));
                if owners.any(|owner| owner == *key || is_crd && owner.resource() == key.name()) {
                    collect(dependent);
                }
            }
        }
    }

    /// Queues a namespace and its workloads: what could not be created before can be now, or must be deleted.
    fn namespace(&mut self, cache: &Cache, key: &ObjectKey, priority: Priority) {
        self.add((Reconciler::Namespace, key.clone()), priority);
        for kind in [Kind::ReplicaSet, Kind::Deployment] {
            let within = cache.keys(kind).filter(|(other, _)| other.namespace() == key.name());
            let controller = if kind == Kind::ReplicaSet { Reconciler::ReplicaSet } else { Reconciler::Deployment };
            for (other, _) in within {
                self.add((controller, other.clone()), Priority::Review);
            }
        }
    }

    fn owners(&mut self, key: &ObjectKey, meta: &ObjectMeta, priority: Priority) {
        for owner in &meta.owner_references {
            let Some(kind) = owner.known_kind() else { continue };
            let controller = match kind {
                Kind::ReplicaSet => Reconciler::ReplicaSet,
                Kind::Deployment => Reconciler::Deployment,
                _ => continue,
            };
            self.add((controller, ObjectKey::new(kind, key.namespace(), &owner.name)), priority);
        }
    }

    /// Queues the ReplicaSets that may adopt a pod without a controller.
    fn adopters(&mut self, cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, priority: Priority) {
        for set in cache.in_namespace::<ReplicaSet>(key.namespace()) {
            if set.spec.selector.as_ref().is_some_and(|selector| selector.matches(&meta.labels)) {
                self.add((Reconciler::ReplicaSet, mechi_model::types::resource::Resource::key(&**set)), priority);
            }
        }
    }

    /// Reconciles the next key. Returns it with its plan.
    pub fn next(&mut self, cache: &Cache, now: Now) -> Option<(Task, Plan)> {
        self.next_with(cache, now, |reconcile| reconcile())
    }

    /// Like [`Dispatcher::next`], but `run` calls the reconciler, and may catch its panic.
    #[doc(hidden)]
    pub fn next_with(
        &mut self,
        cache: &Cache,
        now: Now,
        run: impl FnOnce(&dyn Fn() -> Plan) -> Plan,
    ) -> Option<(Task, Plan)> {
        let task = self.queue.take(now.ms)?;
        // The new leader's first reconcile of a node may be too early for its heartbeat.
        let rests_until_ms = *self.since_ms.get_or_insert(now.ms) + HEARTBEAT_MS;
        let mut plan = run(&|| task.0.reconcile(cache, &task.1, now, rests_until_ms));
        for note in &mut plan.notes {
            note.about.get_or_insert_with(|| InvolvedObject::of(cache, &task.1));
        }
        if let Some(again_ms) = plan.again_ms {
            self.queue.add_at(task.clone(), again_ms.max(now.ms + 1));
        }
        Some((task, plan))
    }

    /// Takes the outcome of a plan.
    pub fn ended(&mut self, task: &Task, ended: &PlanResult, now: Now) {
        match ended {
            PlanResult::Written(wrote) => {
                // One plan may not do everything.
                if wrote.is_some() {
                    self.queue.add(task.clone(), Priority::Change);
                }
                self.queue.done(task, *wrote);
            }
            PlanResult::Refused(at) => {
                self.queue.add(task.clone(), Priority::Change);
                self.queue.done(task, Some(*at));
            }
            PlanResult::Failed => {
                self.queue.failed(task, now.ms);
            }
        }
    }

    /// The replica became the leader: no pod is evicted until nodes had time for a heartbeat.
    pub fn leads(&mut self, now: Now) {
        self.since_ms = Some(now.ms);
    }

    /// When the next delayed key is due.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.queue.next_due_ms()
    }

    /// The number of queued keys.
    pub fn waiting(&self) -> usize {
        self.queue.waiting()
    }
}

fn may_be_garbage(object: Any<'_>) -> bool {
    object.meta().is_some_and(|meta| !meta.owner_references.is_empty() || meta.is_terminating())
}
