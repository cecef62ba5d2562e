//! Runs one seed, and turns its end into a report.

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

/// Runs the part of a seed that `plan` leaves. A traced run can be drawn afterwards.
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
        faults: world.faults.begun,
        trace: world.trace,
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a word")
}
