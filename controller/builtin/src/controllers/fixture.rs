//! Runs all controllers on a store in memory, without faults: for tests.

use super::Now;
use super::dispatch::{Dispatcher, PlanResult};
use super::reconciler::Reconciler;
use mechi_model::cache::{Cache, Change, Changes, ReflectorCache as _};
use mechi_model::keys::{self, Kind};
use mechi_model::kv::memory::Memory;
use mechi_model::kv::{Local, Range};
use mechi_model::queue::Priority;
use mechi_model::types::pod::Pod;
use mechi_model::types::time::Time;

pub(crate) const NOW: Now = Now { ms: 1_000_000, time: Time(1_800_000_000) };

/// A cache of the store's current state.
pub(crate) fn cache_of(store: &Memory) -> Cache {
    let end = keys::prefix_end(keys::ROOT).into();
    let page =
        store.range(&Range { key: keys::ROOT.into(), end, limit: 0, revision: 0 }).expect("nothing is compacted");

    let mut cache = Cache::default();
    let mut staged = Default::default();
    cache.stage(&mut staged, page.cluster_id, page.items);
    cache.replace(staged, page.cluster_id, page.revision);
    cache
}

/// The controllers that these tests run.
pub(crate) fn dispatcher() -> Dispatcher {
    Dispatcher::new([
        Reconciler::ReplicaSet,
        Reconciler::Deployment,
        Reconciler::Namespace,
        Reconciler::Collector,
        Reconciler::Node,
    ])
}

/// Runs these controllers on all objects until nothing is written any more. Returns the final state.
pub(crate) fn settle(kv: &Local) -> Cache {
    for _ in 0..100 {
        let cache = kv.with(|store| cache_of(store));
        let revision_before = kv.with(|store| store.revision());

        let mut dispatcher = dispatcher();
        dispatcher.changed(&cache, &all_as_new(&cache), Priority::Change);
        while let Some((work, plan)) = dispatcher.next(&cache, NOW) {
            for txn in &plan.txns {
                kv.with(|store| store.txn(txn)).expect("the store takes it");
            }
            dispatcher.ended(&work, &PlanResult::Written(None), NOW);
        }

        if kv.with(|store| store.revision()) == revision_before {
            return cache;
        }
    }
    panic!("the controllers do not come to rest");
}

/// Reports every object of the cache as created, as a first list does.
fn all_as_new(cache: &Cache) -> Changes {
    let mut changes = Changes::default();
    for kind in Kind::ALL {
        for (key, object) in cache.keys(kind) {
            changes.objects.push(Change { key: key.clone(), old: None, new: Some(object.clone()) });
        }
    }
    changes
}

/// The name and the uid of every pod.
pub(crate) fn pods(cache: &Cache) -> Vec<(String, String)> {
    cache.all::<Pod>().map(|pod| (pod.metadata.name.clone(), pod.metadata.uid.clone())).collect()
}
