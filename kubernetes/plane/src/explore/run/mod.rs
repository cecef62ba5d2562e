//! One run of the tested command: what to run, and how it went.
//!
//! `scene` executes the steps of a run against the API server that `bed` (the test bed) provides. `operator` keeps the
//! operator running, and `settle` waits until the objects stop changing. `worker` executes a run in a separate process.

mod process;
pub(crate) mod in_cluster;
mod bed;
mod operator;
mod settle;
mod scene;
pub(crate) mod worker;

pub(crate) use operator::{EXIT_NOTICE, Exit};
pub(crate) use scene::once;

use super::compare::{Difference, Expected, State};
use mechi_apiserver::faults::{ExemptWrites, Fault, Injected, Plan, RealCluster, Step};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The variable that makes this program a worker. It names the worker's folder.
const WORKER_VARIABLE: &str = "MECHI_TEST_WORKER";

/// Where a run happens, and what it prints.
#[derive(Clone, Copy)]
pub(crate) enum Mode<'a> {
    /// It prints the command's output, and a summary.
    Plain,
    /// Like `Plain`, but after a failure it also lists the objects that are not in their desired state.
    Explained,
    /// Like `Explained`, but stdout carries only the command's stdout and stderr.
    Worker {
        /// The run creates this file once it has nothing left to do but wait out [`Comparison::patience`].
        waiting_mark: &'a Path,
    },
    /// Like `Plain`, on a real cluster.
    Real(&'a Arc<RealCluster>),
}

/// What to run.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Job {
    pub(crate) plan: Option<Plan>,
    /// If set, the run waits until the objects stop changing, and compares them with the expected ones.
    pub(crate) comparison: Option<Comparison>,
    /// The command is stopped if it runs for this long.
    pub(crate) timeout: Option<Duration>,
}

/// The objects that a run should end with, and how long it waits for them.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Comparison {
    pub(crate) expected: Expected,
    /// The objects are final when they have not changed for this long.
    pub(crate) settle: Duration,
    /// If the final objects differ from the expected ones, the operator gets this much more time to repair them.
    pub(crate) patience: Duration,
    /// The locations of differences that the operator did not repair in earlier runs, one entry for each run. If this
    /// run differs in exactly the same locations, it does not wait for a repair.
    pub(crate) lasting: BTreeSet<String>,
    /// Whether the run also waits after a failure of the command, to see if the operator retries.
    pub(crate) awaits_retry: bool,
}

/// How a run went.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Run {
    /// The command's exit code, or 1 for a `problem`.
    pub(crate) code: u8,
    /// What has failed, if not the command.
    pub(crate) problem: Option<String>,
    /// Whether the job's timeout has ended it.
    pub(crate) is_overdue: bool,
    /// The operator's exits after a fault, other than injected crashes.
    pub(crate) exits: Vec<Exit>,

    pub(crate) faults: Vec<Injected>,
    pub(crate) trace: Vec<Step>,
    pub(crate) exempt_writes: ExemptWrites,

    /// The final objects, if the run has waited for them and the command has passed.
    pub(crate) state: Option<State>,
    /// The longest interval between two changes to the objects, after the command ended.
    pub(crate) pause: Duration,
    /// How long the operator took to repair the objects, if they differed at first.
    pub(crate) recovery: Option<Duration>,
    /// If the operator resumed its work after the command had failed: the time since the fault.
    pub(crate) retry: Option<Duration>,
    pub(crate) duration: Duration,

    /// The end of the command's output, if it ran in a worker.
    pub(crate) output: String,
    /// The last lines logged by the operator, the set-up and the control plane. Empty unless the run was in a worker.
    pub(crate) log: String,
}

/// The result of a run or a search, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Passed,
    /// No run went wrong, but not everything was tried and compared. A single run never has this verdict.
    Incomplete,
    /// The test has passed, but something has happened that a person should look at.
    Suspicious,
    Failed,
}

impl Verdict {
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Passed => 0,
            Self::Failed => 1,
            // 2 means a wrong command line.
            Self::Suspicious => 3,
            Self::Incomplete => 4,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Passed => "passed",
            Self::Incomplete => "incomplete",
            Self::Suspicious => "suspicious",
            Self::Failed => "failed",
        })
    }
}

impl Run {
    fn with_problem(problem: String) -> Self {
        Self { problem: Some(problem), ..Self::default() }
    }

    /// Judges this run alone, without asking for the cause.
    pub(crate) fn verdict(&self, differences: &[Difference]) -> Verdict {
        let has_crashed = self.exits.iter().any(Exit::is_crash);
        let has_wrong_objects = differences.iter().any(|difference| !difference.is_debatable());

        if self.code != 0 || has_crashed || has_wrong_objects {
            Verdict::Failed
        } else if self.exits.is_empty() && differences.is_empty() {
            Verdict::Passed
        } else {
            Verdict::Suspicious
        }
    }

    /// The injected faults, as a plan lists them.
    pub(crate) fn plan(&self) -> Vec<Fault> {
        self.faults.iter().map(|injected| injected.fault.clone()).collect()
    }

    pub(crate) fn has_injected(&self, fault: &Fault) -> bool {
        self.faults.iter().any(|injected| injected.fault == *fault)
    }
}
