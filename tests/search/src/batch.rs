//! Runs one test with a batch of seeds, in a process of its own, and reads its verdict.

use crate::programs::Program;
use crate::table::{Kind, SeededTest};
use anyhow::{Context, Result, ensure};
use mechi_harness::size::{SEED_VARIABLE, SEEDS_TAKEN};
use mechi_harness::wait;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

/// A batch that takes longer hangs, and fails. The limit is that of a test in `./test --full`.
const BATCH_TIME_MAX: Duration = Duration::from_secs(25 * 60);

/// A seeded test, and the program that has it.
#[derive(Clone, Debug)]
pub struct Runner {
    /// The test.
    pub test: SeededTest,
    program: Program,
}

/// Seeds with which a test has failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The command that repeats them.
    pub command: String,
    /// The file with the test's output.
    pub log: PathBuf,
}

impl Runner {
    /// Finds the test's program.
    ///
    /// # Errors
    ///
    /// If it was not built.
    pub fn new(test: SeededTest, programs: &[Program]) -> Result<Self> {
        let program = programs.iter().find(|program| program.target == test.target);
        let program = program.with_context(|| format!("{}: no test program is called {}", test.label, test.target))?;
        Ok(Self { test, program: program.clone() })
    }

    /// Runs the seeds, and returns those that fail. Keeps the output of each failure in the folder `logs`.
    ///
    /// A failed batch runs again seed by seed, which proves that the printed command repeats the failure.
    ///
    /// # Errors
    ///
    /// If the test gave no verdict on these seeds.
    pub fn run(&self, seeds: Range<u64>, logs: &Path) -> Result<Vec<Failure>> {
        let Some(batch_failure) = self.run_process(&seeds, logs)? else { return Ok(Vec::new()) };
        if seeds.end - seeds.start == 1 {
            return Ok(vec![batch_failure]);
        }

        let mut failures = Vec::new();
        for seed in seeds {
            if let Some(failure) = self.run_process(&(seed..seed + 1), logs)? {
                failures.push(failure);
            }
        }

        // Seeds that fail only together are a failure, too.
        if failures.is_empty() {
            return Ok(vec![batch_failure]);
        }
        fs::remove_file(&batch_failure.log)?;
        Ok(failures)
    }

    fn run_process(&self, seeds: &Range<u64>, logs: &Path) -> Result<Option<Failure>> {
        let chosen = if seeds.end - seeds.start == 1 { seeds.start.to_string() } else { format!("{seeds:?}") };
        let log = logs.join(format!("{}-{chosen}.log", self.test.name.replace("::", "-")));
        let output = File::create(&log).with_context(|| format!("create {}", log.display()))?;

        let mut command = Command::new(&self.program.executable);
        command.args([self.test.name, "--nocapture"]).current_dir(&self.program.folder);
        command.env(SEED_VARIABLE, &chosen).env("PROPTEST_RNG_SEED", seeds.start.to_string());
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);

        let status = run_to_end(&mut command)?;
        if !status.is_some_and(|status| status.success()) {
            return Ok(Some(Failure { command: self.test.command(&chosen), log }));
        }

        self.check_verdict(seeds, &log)?;
        fs::remove_file(&log)?;
        Ok(None)
    }

    /// Checks that a program which exited with 0 has run the test with these seeds. It also exits with 0 if the
    /// test was renamed.
    fn check_verdict(&self, seeds: &Range<u64>, log: &Path) -> Result<()> {
        let SeededTest { label, name, kind, .. } = self.test;
        let output = fs::read(log)?;
        let output = String::from_utf8_lossy(&output);

        let has_passed = output.contains("test result: ok. ") && !output.contains("test result: ok. 0 passed");
        ensure!(has_passed, "{label}: no test has {name} in its name; see {}", log.display());

        // proptest reads its seed by itself, and prints nothing.
        let has_taken_seeds = kind == Kind::Property || output.contains(&format!("{SEEDS_TAKEN} {seeds:?}"));
        ensure!(has_taken_seeds, "{label}: the test does not read {SEED_VARIABLE}; see {}", log.display());
        Ok(())
    }
}

/// Returns the exit status, or `None` if the process hung and was killed.
fn run_to_end(command: &mut Command) -> Result<Option<ExitStatus>> {
    let mut child = command.spawn().with_context(|| format!("start {command:?}"))?;
    if let Ok(ended) = wait::blocking_within(BATCH_TIME_MAX, || child.try_wait().transpose()) {
        return Ok(Some(ended?));
    }

    child.kill()?;
    child.wait()?;
    Ok(None)
}
