//! S11: a pending pod is either in exactly one of the scheduler's queues, or in exactly one transaction in flight.

use super::Finding;
use crate::scheduler::Scheduler;
use crate::scheduler::cache::SchedulerCache;
use mechi_model::cache::ReflectorCache as _;
use std::collections::BTreeSet;

/// Compares a scheduler's queues with the pending pods in its cache.
pub fn waiting(cache: &SchedulerCache, scheduler: &Scheduler) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut wrong = |key: String, text: &str| {
        found.push(Finding { rule: "S11", revision: cache.at(), key, text: text.to_owned() });
    };
    let queues = scheduler.queues();
    let mut flies = BTreeSet::new();
    for (key, created) in scheduler.in_flight() {
        if !flies.insert((key, created)) {
            wrong(key.to_string(), "it is on its way twice");
        }
    }
    let mut count = 0;
    for (key, created) in cache.waits() {
        count += 1;
        let is_queued = queues.get(key).is_some_and(|waiting| waiting.created == created);
        match (is_queued, queues.is_in_flight(key), flies.contains(&(key, created))) {
            (true, false, false) | (true, true, true) => {}
            (false, ..) => wrong(key.to_string(), "it waits, and no queue has it"),
            (true, true, false) => wrong(key.to_string(), "it is in hand, and in nobody's"),
            (true, false, true) => wrong(key.to_string(), "it is on its way, and in a queue"),
        }
    }
    let queued: usize = queues.lengths().iter().sum();
    if queued != count {
        wrong(String::new(), &format!("{queued} are in queues, and {count} wait"));
    }
    found
}
