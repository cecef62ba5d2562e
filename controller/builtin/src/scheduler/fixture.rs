//! A store, the scheduler's cache and the scheduler, for tests.

use super::cache::SchedulerCache;
use super::{Bind, COMPONENT, Scheduler};
use crate::controllers::Now;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::json::Json;
use mechi_model::keys::{self, Kind, ObjectKey};
use mechi_model::kv::memory::Memory;
use mechi_model::kv::{KeyValue, Outcome, Range, Revision, Txn};
use mechi_model::rules::resources::BUILTIN;
use mechi_model::types::fields;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;
use serde_json::{Value, json};

pub(super) const CLUSTER: u64 = 7;

pub(super) struct Bench {
    pub(super) store: Memory,
    pub(super) cache: SchedulerCache,
    pub(super) scheduler: Scheduler,
    /// The fencing token of the scheduler, which is the leader.
    pub(super) token: Revision,
}

impl Bench {
    /// Creates objects in a store, and a scheduler that has listed them.
    pub(super) fn new(objects: &[Value]) -> Self {
        let mut store = Memory::new(CLUSTER);
        store.txn(&Txn::new().put(keys::election(COMPONENT), "it leads")).expect("written");
        let token = store.revision();
        let mut bench = Self { store, cache: SchedulerCache::default(), scheduler: Scheduler::default(), token };
        for object in objects {
            bench.put(object);
        }

        let key = keys::ROOT.into();
        let end = keys::prefix_end(keys::ROOT).into();
        let page = bench.store.range(&Range { key, end, limit: 0, revision: 0 }).expect("nothing is compacted");

        let mut staged = Default::default();
        bench.cache.stage(&mut staged, CLUSTER, page.items);
        let events = bench.cache.replace(staged, CLUSTER, page.revision);
        bench.scheduler.cache_changed(&mut bench.cache, &events, at(0));
        bench
    }

    pub(super) fn put(&mut self, object: &Value) {
        let resource = BUILTIN.iter().find(|resource| resource.kind == object.text("kind")).expect("a kind");
        let namespace = Some(object.namespace()).filter(|name| !name.is_empty()).unwrap_or("a");
        let key = resource.key(if resource.is_namespaced { namespace } else { "" }, object.name());
        self.store.txn(&Txn::new().put(key, object.to_string())).expect("written");
    }

    pub(super) fn delete(&mut self, pod: &str) {
        self.store.txn(&Txn::new().delete(key(pod).to_string())).expect("written");
    }

    /// Updates the scheduler's cache.
    pub(super) fn update_cache(&mut self, now: Now) {
        let key = keys::ROOT.into();
        let end = keys::prefix_end(keys::ROOT).into();
        let batch = self.store.events(&key, &end, self.cache.at() + 1, usize::MAX).expect("nothing is compacted");
        let events = self.cache.apply(batch);
        self.scheduler.cache_changed(&mut self.cache, &events, now);
    }

    /// Updates the scheduler's cache and returns the next transaction.
    pub(super) fn plan(&mut self, now: Now) -> Option<Bind> {
        self.update_cache(now);
        let bind = self.scheduler.plan(&mut self.cache, self.token, now);
        if bind.is_some() {
            return bind;
        }

        let victims = self.scheduler.victims()?;
        let read: Vec<KeyValue> = victims.iter().filter_map(|key| self.item(key)).collect();
        self.scheduler.preempt(&mut self.cache, &read, self.token, now)
    }

    /// Runs the scheduler until it has nothing to do at this time.
    pub(super) fn work(&mut self, ms: u64) {
        while let Some((id, txn)) = self.plan(at(ms)) {
            let answer = self.store.txn(&txn);
            assert!(matches!(answer, Ok(Outcome::Committed(_))), "{answer:?}");
            assert!(self.scheduler.answered(&mut self.cache, id, answer, at(ms)).is_none());
        }
    }

    pub(super) fn item(&self, key: &ObjectKey) -> Option<KeyValue> {
        self.store.get(key.to_string().as_bytes()).cloned()
    }

    pub(super) fn pod(&self, name: &str) -> Pod {
        let item = self.item(&key(name)).expect("it is there");
        fields::read(&item.value).expect("a pod")
    }

    /// The node of a pod; empty if it is pending.
    pub(super) fn node_of(&self, name: &str) -> String {
        self.pod(name).spec.node_name
    }

    /// The message of a pod's condition PodScheduled.
    pub(super) fn why(&self, name: &str) -> String {
        json!(self.pod(name)).condition("PodScheduled").text("message").to_owned()
    }
}

/// An object with one more field.
pub(super) fn with(mut object: Value, path: &str, value: impl Into<Value>) -> Value {
    object.set(path, value);
    object
}

pub(super) fn at(ms: u64) -> Now {
    Now { ms, time: Time(1_800_000_000 + (ms / 1_000) as i64) }
}

pub(super) fn key(pod: &str) -> ObjectKey {
    ObjectKey::new(Kind::Pod, "a", pod)
}

pub(super) fn node(name: &str, cpu: &str) -> Value {
    let allocatable = json!({"cpu": cpu, "memory": "8Gi", "pods": "10"});
    json!({"kind": "Node", "metadata": {"name": name}, "status": {"allocatable": allocatable}})
}

/// A pod that is bound to a node, or pending if the node's name is empty.
pub(super) fn pod(name: &str, priority: i32, cpu: &str, node: &str) -> Value {
    json!({
        "kind": "Pod", "metadata": {"name": name, "namespace": "a"},
        "spec": {
            "priority": priority, "nodeName": node, "terminationGracePeriodSeconds": 30,
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}],
        },
    })
}
