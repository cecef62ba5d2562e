//! Runs a scenario for many seeds, and shrinks the first failure to a short story.

mod store;
mod run;

pub use run::Simulation;

use crate::error::Result;
use crate::layout;
use crate::leader::panic_text;
use crate::limits::{SHRINK_RUNS_MAX, STORY_SHOWN_MAX};
use crate::object::{Object, Resource};
use crate::snapshot::Snapshot;
use crate::step::Step;
use mechi_runtime::simulation::{Site, Story};
use std::cell::RefCell;
use std::fmt;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

/// The variable that replaces a test's seeds, with `N` or `A..B`.
const SEED_VARIABLE: &str = "MECHI_TEST_SEED";

/// Runs a scenario once for each seed, on simulated time, with crashes, stale caches, lost and late requests, pauses,
/// compactions and two leaders. It needs no store and no async runtime.
///
/// The scenario runs many times, so it must create all that it uses, such as a fake of the outside world. An effect
/// must not wait for real I/O or time. `MECHI_TEST_SEED=N`, or `A..B`, replaces the seeds.
///
/// # Panics
///
/// Panics with the [`Failure`] of the first seed that fails: an invariant does not hold, the controllers do not come to
/// rest, a reconcile panics, or the scenario panics or returns an error.
#[track_caller]
pub fn simulate(seeds: Range<u64>, scenario: impl Fn(&mut Simulation) -> Result) {
    let chosen = std::env::var_os(SEED_VARIABLE);
    let is_chosen = chosen.is_some();
    let seeds = match chosen {
        None => seeds,
        Some(text) => (text.to_str().and_then(parse_seeds))
            .unwrap_or_else(|| panic!("{SEED_VARIABLE} is {text:?}, and must be a number N or a range A..B")),
    };
    assert!(!seeds.is_empty(), "{seeds:?} has no seed");

    if let Some(failure) = find_failure(seeds, scenario) {
        assert!(is_chosen, "{failure}");
        panic!("{failure:#}");
    }
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    let Some((first, end)) = text.split_once("..") else {
        let seed: u64 = text.parse().ok()?;
        return Some(seed..seed.checked_add(1)?);
    };
    Some(first.parse().ok()?..end.parse().ok()?)
}

/// Like [`simulate`], but returns the failure, and ignores `MECHI_TEST_SEED`.
#[must_use]
pub fn find_failure(seeds: Range<u64>, scenario: impl Fn(&mut Simulation) -> Result) -> Option<Failure> {
    silence_panics_of_runs();
    let (seed, first) = seeds.into_iter().find_map(|seed| Some((seed, run(seed, None, false, &scenario).err()?)))?;

    let needed = shrink(first.faults, |faults| run(seed, Some(faults), false, &scenario).err().map(|run| run.faults));
    let (cause, story) = match run(seed, Some(&needed), true, &scenario) {
        Err(failed) => (failed.cause, failed.story),
        Ok(()) => (
            first.cause,
            vec![
                "The failure does not repeat: the scenario keeps state between runs, or the \
            controllers read a clock, random numbers or the order of a HashMap."
                    .to_owned(),
            ],
        ),
    };
    Some(Failure { seed, cause, fault_count: needed.len(), story })
}

/// A run that has failed, with as few faults as were found to cause a failure. `{}` prints the end of its
/// story, and `{:#}` all of it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed that repeats it.
    pub seed: u64,
    /// What went wrong.
    pub cause: String,
    /// The faults that it needs.
    pub fault_count: usize,
    /// What happened before.
    pub story: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {} fails (faults needed: {}):", self.seed, self.fault_count)?;
        let hidden_count = if f.alternate() { 0 } else { self.story.len().saturating_sub(STORY_SHOWN_MAX) };
        if hidden_count > 0 {
            writeln!(f, "(earlier lines are shown if you set {SEED_VARIABLE})")?;
        }
        for line in &self.story[hidden_count..] {
            writeln!(f, "{line}")?;
        }
        write!(f, "{}\nTo repeat it, set {SEED_VARIABLE}={}", self.cause, self.seed)
    }
}

/// All objects at one revision. Its methods end the run if an object cannot be read.
pub struct State<'a>(&'a Snapshot);

impl State<'_> {
    /// An object.
    pub fn get<T: Resource>(&self, name: &str) -> Option<Arc<Object<T>>> {
        let entry = self.0.entry(&layout::id(T::KIND, name))?;
        Some(entry.object().unwrap_or_else(|error| fail(error.to_string())))
    }

    /// All objects of a kind, ordered by name.
    pub fn list<T: Resource>(&self) -> Vec<Arc<Object<T>>> {
        Step::new(self.0, Default::default()).list().unwrap_or_else(|error| fail(error.to_string()))
    }
}

/// Ends a run as a failure, without a panic's message.
struct Violation(String);

fn fail(text: String) -> ! {
    panic::resume_unwind(Box::new(Violation(text)))
}

struct FailedRun {
    cause: String,
    faults: Vec<Site>,
    story: Vec<String>,
}

/// Runs a seed, with all of its faults or only some.
fn run(
    seed: u64,
    faults: Option<&[Site]>,
    tells_story: bool,
    scenario: &impl Fn(&mut Simulation) -> Result,
) -> Result<(), FailedRun> {
    let story = if tells_story { Story::kept() } else { Story::default() };
    let mut simulation = Simulation::new(seed, faults, story.clone());

    PANIC_PLACE.set(Some(String::new()));
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| scenario(&mut simulation).map(|()| simulation.finish())));
    let place = PANIC_PLACE.take().unwrap_or_default();

    let cause = match outcome {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => format!("the scenario fails: {error}"),
        Err(panic) => match panic.downcast::<Violation>() {
            Ok(violation) => format!("{}{place}", violation.0),
            Err(panic) => format!("{}{place}", panic_text(&*panic)),
        },
    };

    Err(FailedRun { cause, faults: simulation.cluster.injected(), story: story.take() })
}

/// Leaves out ever smaller parts of the faults, as long as the run still fails. `fails` returns the faults that a
/// failed run has injected.
fn shrink(mut faults: Vec<Site>, fails: impl Fn(&[Site]) -> Option<Vec<Site>>) -> Vec<Site> {
    let mut part_size = faults.len();
    let mut start = 0;

    for _ in 0..SHRINK_RUNS_MAX {
        if start >= faults.len() {
            part_size /= 2;
            start = 0;
        }
        if part_size == 0 || faults.is_empty() {
            break;
        }

        let end = (start + part_size).min(faults.len());
        match fails(&[&faults[..start], &faults[end..]].concat()) {
            Some(fewer) => faults = fewer,
            None => start = end,
        }
    }
    faults
}

thread_local! {
    /// While this thread is in a run: where it has panicked, or an empty text.
    static PANIC_PLACE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Shrinking repeats a failed assertion many times. Its message is printed once, with the story.
fn silence_panics_of_runs() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if PANIC_PLACE.with_borrow(Option::is_none) {
                return previous(info);
            }
            PANIC_PLACE.set(Some(info.location().map(|place| format!("\nat {place}")).unwrap_or_default()));
        }));
    });
}
