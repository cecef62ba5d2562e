//! Methods under their names of version 0.1.0, so that programs written against it still compile. The compiler's
//! warning names the new method. Renamed types have aliases beside them.

use crate::audit::Finding;
use crate::audit::watch::{History, Watcher};
use crate::controllers::{Event, Now};
use crate::events::{self, Recorder};
use crate::scheduler::cache::{CacheEvent, SchedulerCache};
use crate::scheduler::queues::Queues;
use crate::scheduler::table::{Needs, NodeIndex, Table};
use crate::scheduler::{Bind, Scheduler};
use crate::simulated_nodes::script::Fault;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::{Batch, KeyValue, Revision};
use mechi_model::renamed;

impl Recorder {
    renamed! { "next_request": fn ask(&mut self, now_ms: u64) -> Option<events::Request> = self.next_request(now_ms); }
}

impl Scheduler {
    renamed! {
        "cache_changed": fn told(&mut self, cache: &mut SchedulerCache, events: &[CacheEvent], now: Now)
            = self.cache_changed(cache, events, now);
        "preempt": fn make_room(
            &mut self,
            cache: &mut SchedulerCache,
            read: &[KeyValue],
            token: Revision,
            now: Now
        ) -> Option<Bind> = self.preempt(cache, read, token, now);
        "take_events": fn take_notes(&mut self) -> Vec<Event> = self.take_events();
        "unfinished": fn flights(&self) -> usize = self.unfinished();
    }
}

impl Queues {
    renamed! {
        "requeue": fn put_back(&mut self, key: &ObjectKey) = self.requeue(key);
        "mark_unschedulable": fn set_aside(&mut self, key: &ObjectKey, helps: u8, now_ms: u64)
            = self.mark_unschedulable(key, helps, now_ms);
        "activate_due": fn wake(&mut self, now_ms: u64) = self.activate_due(now_ms);
        "is_in_flight": fn is_in_hand(&self, key: &ObjectKey) -> bool = self.is_in_flight(key);
    }
}

impl Table {
    renamed! {
        "index_of": fn place(&self, name: &str) -> Option<NodeIndex> = self.index_of(name);
        "release": fn give_back(&mut self, index: NodeIndex, needs: &Needs) = self.release(index, needs);
    }
}

impl History {
    renamed! {
        "received": fn heard(&self, watcher: &mut Watcher, from: Revision, batch: &Batch) -> Option<Finding>
            = self.received(watcher, from, batch);
    }
}

impl Fault {
    renamed! { "affects": fn befalls(self, created: Revision) -> bool = self.affects(created); }
}
