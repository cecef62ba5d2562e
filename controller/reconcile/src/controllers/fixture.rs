//! Runs all controllers on a store in memory, without faults: for tests.

use super::Now;
use super::manager::{Manager, PlanResult};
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
    let (mut cache, mut staged) = (Cache::default(), Default::default());
    let end = keys::prefix_end(keys::ROOT).into();
    let page = store.range(&Range { key: keys::ROOT.into(), end, limit: 0, revision: 0 }).expect("now");
    cache.stage(&mut staged, page.cluster_id, page.items);
    cache.replace(staged, page.cluster_id, page.revision);
    cache
}

/// Runs all controllers on all objects until nothing is written any more. Returns the final state.
pub(crate) fn settle(kv: &Local) -> Cache {
    for _ in 0..100 {
        let (seen, before) = kv.with(|store| (cache_of(store), store.revision()));
        let mut all = Changes::default();
        for kind in Kind::ALL {
            let is_new =
                |(key, object): (&_, &_)| Change { key: Clone::clone(key), old: None, new: Some(Clone::clone(object)) };
            all.objects.extend(seen.keys(kind).map(is_new));
        }
        let mut manager = Manager::default();
        manager.changed(&seen, &all, Priority::Change);
        while let Some((work, plan)) = manager.next(&seen, NOW) {
            for txn in &plan.txns {
                kv.with(|store| store.txn(txn)).expect("the store takes it");
            }
            manager.ended(&work, &PlanResult::Written(None), NOW);
        }
        if kv.with(|store| store.revision()) == before {
            return seen;
        }
    }
    panic!("the controllers do not come to rest");
}

/// The name and the uid of every pod.
pub(crate) fn pods(cache: &Cache) -> Vec<(String, String)> {
    cache.all::<Pod>().map(|pod| (pod.metadata.name.clone(), pod.metadata.uid.clone())).collect()
}
