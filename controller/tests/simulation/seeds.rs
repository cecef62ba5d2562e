//! Runs a simulation with many seeds in parallel, and reports the first violations.

use super::Ablation;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// The default number of seeds.
const SEEDS: u64 = 250;

/// Interval of the progress reports.
const PROGRESS_SECONDS: u64 = 10;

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

pub(crate) fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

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

/// Runs the number of seeds that the environment sets, or the one that it names, with a log.
///
/// - Shape: `MECHI_CONTROL_SEEDS` from `MECHI_CONTROL_FROM` on, on `MECHI_CONTROL_THREADS` threads, or
///   `MECHI_CONTROL_SEED`.
/// - Panics: if a seed violates a rule, with the seed; if too little happened for a meaningful result.
pub(crate) fn run_seeds(run: Run) {
    run_seeds_or(run, SEEDS);
}

/// Like [`run_seeds`], with another default number.
pub(crate) fn run_seeds_or(run: Run, seeds: u64) {
    let setting = |seed, is_verbose| Setting { seed, is_verbose, without: None };
    if let Some(seed) = variable("MECHI_CONTROL_SEED") {
        run(setting(seed, true)).unwrap_or_else(|violation| panic!("{}: {}", violation.rule, violation.text));
        return;
    }
    let (from, seeds) = (variable("MECHI_CONTROL_FROM").unwrap_or(0), variable("MECHI_CONTROL_SEEDS").unwrap_or(seeds));
    let threads = variable("MECHI_CONTROL_THREADS")
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |threads| threads.get() as u64));
    let (next, revisions, objects, reported) =
        (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let failed: Mutex<Vec<String>> = Mutex::default();
    let begun = Instant::now();
    let work = || {
        loop {
            let n = next.fetch_add(1, Relaxed);
            if n >= seeds || failed.lock().expect("no thread panics while it has the lock").len() >= FAILURES_MAX {
                return;
            }
            match try_run(run, setting(from + n, false)) {
                Ok(seen) => {
                    revisions.fetch_add(seen.0, Relaxed);
                    objects.fetch_add(seen.1, Relaxed);
                }
                Err(violation) => {
                    let line = format!("MECHI_CONTROL_SEED={} fails: {}: {}", from + n, violation.rule, violation.text);
                    eprintln!("{line}");
                    failed.lock().expect("no thread panics while it has the lock").push(line);
                }
            }
            let turn = begun.elapsed().as_secs() / PROGRESS_SECONDS;
            if reported.fetch_max(turn, Relaxed) < turn {
                let a_second = (n + 1) as f64 / begun.elapsed().as_secs_f64();
                let left = (seeds - n - 1) as f64 / a_second;
                eprintln!("{} of {seeds} seeds, {a_second:.0} a second, {left:.0} s left", n + 1);
            }
        }
    };
    std::thread::scope(|scope| (0..threads.max(1)).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().expect("no thread panicked while it had the lock");
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let (revisions, objects, seconds) = (revisions.into_inner(), objects.into_inner(), begun.elapsed().as_secs_f64());
    println!(
        "{seeds} seeds in {seconds:.1} s, {:.0} a second: {revisions} revisions and {objects} changes of objects were audited, no violation",
        seeds as f64 / seconds
    );
    assert!(revisions > 50 * seeds, "too few revisions for a meaningful result");
}
