//! The flags of `mechi-control test`.

use crate::limits::{JOBS_MAX, PATIENCE, SETTLE};
use crate::local::Nodes;
use crate::local::remote::seconds;
use anyhow::{Result, ensure};
use mechi_apiserver::faults::Kind;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

// Clap drops a `requires` if the required flag conflicts with one that is given. So a flag that would then be ignored
// also names those conflicts itself.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("seeded").args(["seed", "seeds"]).multiple(true))]
#[command(group = clap::ArgGroup::new("search").args(["seed", "seeds", "explore"]).multiple(true))]
pub struct Test {
    /// Learns the program's requests and watch events from runs without faults, and tries each with each fault that
    /// fits: one at a time, and then in pairs
    #[arg(long, conflicts_with = "seeded")]
    pub(super) explore: bool,
    /// --explore starts no further fault after this time [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "explore")]
    #[arg(conflicts_with_all = ["seeded", "replay"])]
    pub(super) time: Option<Duration>,
    /// --explore tries at most so many faults and pairs
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), requires = "explore")]
    #[arg(conflicts_with_all = ["seeded", "replay"])]
    pub(super) runs: Option<u32>,
    /// --explore stops at the first bug
    #[arg(long, requires = "explore", conflicts_with_all = ["seeded", "replay"])]
    pub(super) fail_fast: bool,
    /// --explore tries only single faults
    #[arg(long, requires = "explore", conflicts_with_all = ["seeded", "replay"])]
    pub(super) no_pairs: bool,
    /// Where --explore writes its findings [default: mechi-report]
    #[arg(long, value_name = "FOLDER", requires = "explore", conflicts_with_all = ["seeded", "replay"])]
    pub(super) report: Option<PathBuf>,
    /// Writes the verdict as JUnit XML [default with --explore: junit.xml in --report]
    #[arg(long, value_name = "FILE", requires = "search", conflicts_with = "replay")]
    pub(super) junit: Option<PathBuf>,
    /// Runs at a time [default: twice the processors with --explore, otherwise 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=JOBS_MAX), requires = "search")]
    #[arg(conflicts_with = "replay")]
    pub(super) jobs: Option<u32>,
    /// Injects the faults of this seed
    #[arg(long)]
    pub(super) seed: Option<u32>,
    /// Runs the command without faults, and then with this many seeds, from --seed or 1 on, until a run fails
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) seeds: Option<u32>,
    /// The kinds of faults that --explore and seeds inject
    #[arg(long, value_enum, value_delimiter = ',', requires = "search", conflicts_with = "replay")]
    pub(super) faults: Vec<Kind>,
    /// Injects the faults in this file, which a failed run wrote
    #[arg(long, value_name = "FILE", conflicts_with = "search")]
    pub(super) replay: Option<PathBuf>,
    /// Does the --replay on the real cluster of this kubeconfig, through a proxy. It writes there, so it asks first
    #[arg(long, value_name = "KUBECONFIG", requires = "replay", conflicts_with_all = ["search", "envtest", "exec"])]
    pub(super) confirm_on: Option<PathBuf>,
    /// Lets --confirm-on write to its cluster without asking
    #[arg(long, requires = "confirm_on", conflicts_with_all = ["search", "envtest", "exec"])]
    pub(super) yes: bool,
    /// Where a failed seed writes its faults [default: mechi-faults-SEED.jsonl]
    #[arg(long, value_name = "FILE", requires = "seeded", conflicts_with_all = ["explore", "replay"])]
    pub(super) faults_to: Option<PathBuf>,
    /// Keeps all faults of a failed seed, instead of running the command again to find those that matter
    #[arg(long, requires = "seeded", conflicts_with_all = ["explore", "replay"])]
    pub(super) no_shrink: bool,
    /// A shell command that runs first in each run, without faults; it installs CRDs, for example
    #[arg(long, value_name = "SCRIPT")]
    pub(super) setup: Option<OsString>,
    /// A shell command that runs the operator. Only it gets faults, it is crashed and restarted, and the final
    /// objects are compared with those of runs without faults
    #[arg(long, value_name = "SCRIPT")]
    pub(super) operator: Option<OsString>,
    /// Gives the --operator a pod's variables and service account files, in a mount namespace; Linux only
    #[arg(long, requires = "operator", conflicts_with = "envtest")]
    pub(super) in_cluster: bool,
    /// Compares the final objects without --operator. The command must then wait until its operator is done
    #[arg(long, conflicts_with = "no_compare")]
    pub(super) compare: bool,
    /// Does not compare the final objects
    #[arg(long)]
    pub(super) no_compare: bool,
    /// Leaves objects or fields out of the comparison: 'pods/default/job-*' or 'secrets/*/token data.*'; repeatable
    #[arg(long, value_name = "PATTERN")]
    pub(super) ignore: Vec<String>,
    /// The objects count as final when they have not changed for so long [default: 3s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    settle: Option<Duration>,
    /// A run whose objects differ waits this much longer for the operator to repair them [default: 65s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    patience: Option<Duration>,
    /// The time limit of the command in each run [default, for a run whose output is not shown: ten times the first
    /// run or 60s, and with --operator --patience more]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) timeout: Option<Duration>,
    /// A shell command that answers `exec` in pods. Its arguments are the pod's command; it gets POD_NAMESPACE,
    /// POD_NAME and CONTAINER_NAME
    #[arg(long, value_name = "SCRIPT")]
    pub(super) exec: Option<OsString>,
    /// The command is an envtest suite: the API servers that it starts inject the faults
    #[arg(long, conflicts_with_all = ["setup", "operator", "compare", "exec", "count", "NodeShape", "Selection"])]
    pub(super) envtest: bool,
    #[command(flatten)]
    pub(super) nodes: Nodes,
    /// The command; it gets KUBECONFIG, and MECHI_OBSERVER_KUBECONFIG for requests without faults
    #[arg(last = true, required = true)]
    pub(super) command: Vec<OsString>,
}

impl Test {
    /// Whether a run waits for its final objects.
    pub(super) fn settles(&self) -> bool {
        self.compare || self.operator.is_some()
    }

    pub(super) fn compares(&self) -> bool {
        self.settles() && !self.no_compare
    }

    pub(super) fn is_seeded(&self) -> bool {
        self.seed.is_some() || self.seeds.is_some()
    }

    /// Whether any run gets faults.
    pub(super) fn injects(&self) -> bool {
        self.explore || self.is_seeded() || self.replay.is_some()
    }

    pub(super) fn settle(&self) -> Duration {
        self.settle.unwrap_or(SETTLE)
    }

    pub(super) fn patience(&self) -> Duration {
        self.patience.unwrap_or(PATIENCE)
    }

    pub(super) fn report_folder(&self) -> PathBuf {
        self.report.clone().unwrap_or_else(|| "mechi-report".into())
    }

    pub(super) fn junit_path(&self) -> Option<PathBuf> {
        self.junit.clone().or_else(|| self.explore.then(|| self.report_folder().join("junit.xml")))
    }

    /// Refuses the flags about final objects where they would have no effect.
    pub(super) fn check_effects(&self) -> Result<()> {
        for (flag, is_given, has_effect) in [
            ("--compare", self.compare, true),
            ("--ignore", !self.ignore.is_empty(), self.compares()),
            ("--settle", self.settle.is_some(), self.settles()),
            ("--patience", self.patience.is_some(), self.settles()),
        ] {
            ensure!(!is_given || has_effect, "{flag} needs a comparison: --operator or --compare");
            ensure!(!is_given || self.injects(), "{flag} needs faults: --explore, --seed, --seeds or --replay");
        }
        Ok(())
    }

    /// Checks that faults of these kinds can be injected.
    pub(super) fn check_kinds(&self, kinds: impl Iterator<Item = Kind>) -> Result<()> {
        for kind in kinds {
            ensure!(self.operator.is_some() || !kind.is_crash(), "a crash as a fault needs --operator");
            ensure!(
                self.confirm_on.is_none() || !kind.kills_node(),
                "--confirm-on cannot inject {kind}: it kills no real node"
            );
        }
        Ok(())
    }
}

/// Parses a duration, and caps it so that no sum overflows.
fn duration(text: &str) -> Result<Duration, String> {
    seconds(text).map(|seconds| Duration::from_secs(seconds.min(u32::MAX.into())))
}
