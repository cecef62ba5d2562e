//! S11: a pending pod is either in exactly one of the scheduler's queues, or in exactly one transaction in flight.

use super::Finding;
use crate::scheduler::Scheduler;
use crate::scheduler::cache::SchedulerCache;
use mechi_model::cache::ReflectorCache as _;
use std::collections::BTreeSet;

/// Compares a scheduler's queues with the pending pods in its cache.
pub fn waiting(cache: &SchedulerCache, scheduler: &Scheduler) -> Vec<Finding> {
    let queues = scheduler.queues();
    let mut findings = Vec::new();
    let mut report = |key: String, text: &str| {
        findings.push(Finding { rule: "S11", revision: cache.at(), key, text: text.to_owned() });
    };

    let mut in_transactions = BTreeSet::new();
    for (key, created) in scheduler.in_flight() {
        if !in_transactions.insert((key, created)) {
            report(key.to_string(), "it is on its way twice");
        }
    }

    for (key, created) in cache.waits() {
        let is_known = queues.get(key).is_some_and(|waiting| waiting.created == created);
        let is_taken = queues.is_in_flight(key);
        let is_in_transaction = in_transactions.contains(&(key, created));

        if !is_known {
            report(key.to_string(), "it waits, and no queue has it");
        } else if is_taken && !is_in_transaction {
            report(key.to_string(), "it is in hand, and in nobody's");
        } else if !is_taken && is_in_transaction {
            report(key.to_string(), "it is on its way, and in a queue");
        }
    }

    // The loop has checked that the queues know every pending pod. A higher count means that they also hold a pod which
    // is not pending.
    let known_count: usize = queues.lengths().iter().sum();
    let pending_count = cache.waits().count();
    if known_count != pending_count {
        report(String::new(), &format!("{known_count} are in queues, and {pending_count} wait"));
    }
    findings
}
