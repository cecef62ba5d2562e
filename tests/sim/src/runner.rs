//! Runs one seed, and reports the result.

use crate::config::options::Options;
use crate::config::plan::Plan;
use crate::phases;
use crate::recording::event_log::{EventLog, Keep};
use crate::report::{Failure, Report, Stats};
use crate::world::World;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a seed.
pub fn run(seed: u64, keep: Keep) -> Report {
    run_with_plan(seed, &Plan::default(), keep, false)
}

/// Runs a seed without the faults and operations that `plan` omits. If `is_traced`, the report contains the data for a
/// picture of the run.
pub fn run_with_plan(seed: u64, plan: &Plan, keep: Keep, is_traced: bool) -> Report {
    run_with_options(Options::new(seed), plan, keep, is_traced)
}

/// Runs like [`run_with_plan`], with options that may differ from those that the seed draws.
pub fn run_with_options(options: Options, plan: &Plan, keep: Keep, is_traced: bool) -> Report {
    let mut world = World::new(options.clone(), plan, EventLog::new(keep), is_traced);

    // A panic in raft or in an assertion counts as a failure.
    let result = catch_unwind(AssertUnwindSafe(|| phases::run(&mut world)))
        .unwrap_or_else(|panic| Err(format!("panic: {}", panic_message(&*panic))));

    if let Some(trace) = &mut world.trace {
        trace.operations.clone_from(&world.operations);
    }
    Report {
        options,
        stats: Stats::collect(&world),
        failure: result.err().map(|message| Failure { at_us: world.now, message }),
        last_events: world.log.take_last(),
        members: world.nodes.iter().map(|(id, node)| format!("member {id}: {}", node.describe())).collect(),
        faults: world.faults.begun,
        trace: world.trace,
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a word")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_trace_shows_one_revision_for_each_applied_index_across_restarts() {
        // Without any weights, every fault is a kill.
        let options = Options { fault_weights: Vec::new(), ..Options::new(0) };
        let report = run_with_options(options, &Plan::default(), Keep::Nothing, true);
        let trace = report.trace.expect("the run was traced");
        assert!(trace.lives.len() as u64 > report.options.members, "no member has restarted");

        let mut revisions = BTreeMap::new();
        for applied in &trace.applied {
            let first = *revisions.entry(applied.index).or_insert(applied.revision);
            assert_eq!(applied.revision, first, "{applied:?}");
        }
    }
}
