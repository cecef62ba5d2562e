//! One run of the tested command: what to run, and how it went.
//!
//! `scene` has the steps of a run, on the API that `bed` provides. `operator` keeps the operator running, and `settle`
//! waits for the final objects. `worker` does all that in a process of its own.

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
    /// After a failure, it also prints the table of `failing`.
    Explained,
    /// Like `Explained`, but standard output has both outputs of the command, and nothing else.
    Worker {
        /// The run creates this file when it only waits for its patience.
        waiting_mark: &'a Path,
    },
    /// Like `Plain`, on a real cluster.
    Real(&'a Arc<RealCluster>),
}

/// What to run.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Job {
    pub(crate) plan: Option<Plan>,
    /// With it, the run waits for its final objects.
    pub(crate) comparison: Option<Comparison>,
    /// When the command is stopped.
    pub(crate) timeout: Option<Duration>,
}

/// The objects that a run should end with, and how long it waits for them.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Comparison {
    pub(crate) expected: Expected,
    /// The objects are final when they have not changed for so long.
    pub(crate) settle: Duration,
    /// If they then differ, the operator gets this much more time to repair them.
    pub(crate) patience: Duration,
    /// Differences at these places have outlasted the patience of an earlier run, so this one does not wait.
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
    /// The longest time for which they stood still before a change.
    pub(crate) pause: Duration,
    /// If they differed at first, and were then repaired: how long that took.
    pub(crate) recovery: Option<Duration>,
    /// If the operator resumed its work after the command had failed: the time since the fault.
    pub(crate) retry: Option<Duration>,
    pub(crate) duration: Duration,

    /// The end of the command's output, if it ran in a worker.
    pub(crate) output: String,
    /// The end of the output of the operator, the set-up and the control plane, likewise.
    pub(crate) log: String,
}

/// The result of a run or a search, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Passed,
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
        }
    }
}

impl Run {
    fn with_problem(problem: String) -> Self {
        Self { problem: Some(problem), ..Self::default() }
    }

    /// Judges this run alone, without asking for the cause.
    pub(crate) fn verdict(&self, differences: &[Difference]) -> Verdict {
        let has_crashed = self.exits.iter().any(Exit::is_crash);
        let has_wrong_objects = !differences.iter().all(Difference::is_message);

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
