//! Runs a simulation with many seeds, and reports the first violations.

use super::Ablation;
use mechi_harness::size;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Failed seeds after which no more begin. A long run that stopped at the first would show only one bug.
const FAILURES_MAX: usize = 10;

/// The parameters of a run.
#[derive(Clone, Copy)]
pub(crate) struct Setting {
    pub(crate) seed: u64,
    pub(crate) is_verbose: bool,
    pub(crate) without: Option<&'static Ablation>,
}

/// A violated rule.
#[derive(Debug)]
pub(crate) struct Violation {
    /// The rule.
    pub(crate) rule: String,
    pub(crate) text: String,
    /// The simulated time; none if the final state is wrong.
    pub(crate) ms: Option<u64>,
}

/// Runs a simulation. Returns the numbers of audited revisions and changes of objects.
pub(crate) type Run = fn(Setting) -> Result<(u64, u64), Violation>;

thread_local! {
    /// Whether panics of this thread are not printed, since the caller reports them.
    static IS_SILENT: Cell<bool> = const { Cell::new(false) };
}

/// Runs a simulation, and converts a panic: its message begins with the violated rule, or it is a bug.
pub(crate) fn try_run(run: Run, setting: Setting) -> Result<(u64, u64), Violation> {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !IS_SILENT.get() {
                usual(info);
            }
        }));
    });
    // Panics are expected only in ablations. Any other must be printed with its place.
    IS_SILENT.set(setting.without.is_some());
    let done = catch_unwind(AssertUnwindSafe(|| run(setting)));
    IS_SILENT.set(false);
    done.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
        let rule =
            text.split_once(": ").map(|(rule, _)| rule).filter(|rule| matches!(*rule, "L1" | "L2" | "L3" | "L4"));
        Err(Violation { rule: rule.unwrap_or("panic").to_owned(), text, ms: None })
    })
}

/// Runs so many seeds in `./test`, and `long` in the long tier. A single chosen seed runs with a log.
///
/// - Panics: if a seed violates a rule, with the seed; if too little happened for a meaningful result.
pub(crate) fn run_seeds(run: Run, short: u64, long: u64) {
    let (seeds, is_verbose) = (size::seeds(short, long), size::chosen_seed().is_some());
    let (count, mut revisions, mut failed) = (seeds.end - seeds.start, 0, Vec::new());
    for seed in seeds {
        match try_run(run, Setting { seed, is_verbose, without: None }) {
            Ok((audited, _)) => revisions += audited,
            Err(Violation { rule, text, .. }) => failed.push(format!("MECHI_TEST_SEED={seed} fails: {rule}: {text}")),
        }
        if failed.len() == FAILURES_MAX {
            break;
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let revisions_min = if size::has_usual_seeds() { 50 * count } else { count };
    assert!(revisions > revisions_min, "only {revisions} revisions were audited");
}
