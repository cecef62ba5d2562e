//! A replica of all controllers and the scheduler.

use super::TURNS_MAX;
use super::simulation::Fixture;
use mechi_controller::cache::{Cache, Reflector, Request};
use mechi_controller::controllers::Now;
use mechi_controller::controllers::dispatch::{Dispatcher, PlanResult};
use mechi_controller::controllers::reconciler::Reconciler;
use mechi_controller::keys;
use mechi_controller::kv::memory::Memory;
use mechi_controller::kv::{Outcome, Revision, WatchEvent};
use mechi_controller::queue::Priority;
use mechi_controller::scheduler::Scheduler;
use mechi_controller::scheduler::cache::SchedulerCache;

/// The controllers and the scheduler, each with a cache.
pub(super) struct Replica {
    pub(super) reflector: Reflector<Cache>,
    pub(super) cache: Cache,
    pub(super) dispatcher: Dispatcher,
    pub(super) scheduler_reflector: Reflector<SchedulerCache>,
    pub(super) scheduler_cache: SchedulerCache,
    pub(super) scheduler: Scheduler,
}

impl Default for Replica {
    fn default() -> Self {
        Self {
            reflector: Reflector::default(),
            cache: Cache::default(),
            dispatcher: Dispatcher::new([
                Reconciler::ReplicaSet,
                Reconciler::Deployment,
                Reconciler::Namespace,
                Reconciler::Collector,
                Reconciler::Node,
            ]),
            scheduler_reflector: Reflector::default(),
            scheduler_cache: SchedulerCache::default(),
            scheduler: Scheduler::default(),
        }
    }
}

impl Replica {
    /// Updates the caches by one revision, or by a list.
    pub(super) fn update_cache(&mut self, store: &Memory, now: Now) {
        let (key, end) = (keys::ROOT.into(), keys::prefix_end(keys::ROOT).into());
        let changes = match self.reflector.next_request(&self.cache) {
            Request::List(range) => {
                let listed = self.reflector.listed(&mut self.cache, store.range(&range));
                listed.ok().flatten().map(|changes| (changes, Priority::Review))
            }
            Request::Watch(from) => {
                let heard = self.reflector.watched(&mut self.cache, store.events(&key, &end, from, 1));
                heard.ok().map(|changes| (changes, Priority::Change))
            }
        };
        if let Some((changes, priority)) = changes {
            self.dispatcher.changed(&self.cache, &changes, priority);
        }
        let events = match self.scheduler_reflector.next_request(&self.scheduler_cache) {
            Request::List(range) => {
                self.scheduler_reflector.listed(&mut self.scheduler_cache, store.range(&range)).ok().flatten()
            }
            Request::Watch(from) => {
                self.scheduler_reflector.watched(&mut self.scheduler_cache, store.events(&key, &end, from, 1)).ok()
            }
        };
        if let Some(events) = events {
            self.scheduler.cache_changed(&mut self.scheduler_cache, &events, now);
        }
    }

    pub(super) fn is_watching(&self) -> bool {
        self.reflector.is_watching() && self.scheduler_reflector.is_watching()
    }

    /// The next revision that the cache receives.
    pub(super) fn next(&self, store: &Memory) -> Option<Revision> {
        let Request::Watch(from) = self.reflector.next_request(&self.cache) else { return None };
        let (key, end) = (keys::ROOT.into(), keys::prefix_end(keys::ROOT).into());
        let batch = store.events(&key, &end, from, 1).expect("nothing is compacted");
        batch.events.first().map(WatchEvent::revision)
    }

    pub(super) fn relist(&mut self) {
        self.reflector.relist();
        self.scheduler_reflector.relist();
    }

    /// Executes all plans. Returns false if the replica crashes, which it does after so many transactions.
    pub(super) fn act(
        &mut self,
        fixture: &mut Fixture,
        token: Revision,
        written: &mut usize,
        crashes_after: usize,
    ) -> bool {
        let now = fixture.now();
        for _ in 0..TURNS_MAX {
            let Some((work, plan)) = self.dispatcher.next(&self.cache, now) else { break };
            let mut ended = PlanResult::Written(None);
            for txn in &plan.txns {
                ended = PlanResult::of(&fixture.write(work.0.name(), txn));
                if !matches!(ended, PlanResult::Written(_)) {
                    break;
                }
                *written += 1;
                if *written == crashes_after {
                    return false;
                }
            }
            self.dispatcher.ended(&work, &ended, now);
        }
        for _ in 0..TURNS_MAX {
            let Some((id, txn)) = self.scheduler.plan(&mut self.scheduler_cache, token, now) else { break };
            let answer = fixture.write("scheduler", &txn);
            *written += usize::from(matches!(answer, Ok(Outcome::Committed(_))));
            if *written == crashes_after {
                return false;
            }
            let again = self.scheduler.answered(&mut self.scheduler_cache, id, answer, now);
            assert!(again.is_none(), "the outcome was known");
        }
        true
    }
}
