//! The search names each failing seed, and never passes without a verdict. A script stands in for the test program.

use mechi_search::batch::Runner;
use mechi_search::programs::Program;
use mechi_search::search::Search;
use mechi_search::table::{Kind, SeededTest};
use std::ops::Range;
use std::time::Duration;
use tempfile::TempDir;

/// Sets `first` and `end`, and prints what a test prints when it takes the seeds.
const TAKE_SEEDS: &str = r#"
first=${MECHI_TEST_SEED%..*}
case $MECHI_TEST_SEED in *..*) end=${MECHI_TEST_SEED#*..} ;; *) end=$((first + 1)) ;; esac
echo "the chosen seeds are $first..$end"
"#;

const PASS: &str = "echo 'test result: ok. 1 passed; 0 failed'";

/// The search passes the test's name as the first argument, which the shell takes for the name of its script.
fn runner(script: &[&str]) -> (TempDir, Runner) {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("script"), script.join("\n")).expect("the script is written");

    let program = Program { target: "fake".into(), executable: "sh".into(), folder: folder.path().into() };
    let kind = Kind::Deterministic;
    let test = SeededTest { label: "fake", target: "fake", name: "script", kind, bugs: 0, minutes: 0 };
    let runner = Runner::new(test, &[program]).expect("the program has the target");
    (folder, runner)
}

/// The commands that repeat the failures among `seeds`.
fn failures(script: &[&str], seeds: Range<u64>) -> anyhow::Result<Vec<String>> {
    let (folder, runner) = runner(script);
    let failures = runner.run(seeds, folder.path())?;

    assert!(failures.iter().all(|failure| failure.log.exists()), "{failures:?}");
    Ok(failures.into_iter().map(|failure| failure.command).collect())
}

#[test]
fn a_failed_batch_is_narrowed_to_its_failing_seed() {
    let script = [TAKE_SEEDS, "[ $first -gt 13 ] || [ $end -le 13 ] || exit 101", PASS];
    assert_eq!(failures(&script, 0..13).unwrap(), [""; 0]);
    assert_eq!(failures(&script, 10..20).unwrap(), ["MECHI_TEST_SEED=13 ./test script"]);
}

#[test]
fn seeds_that_fail_only_together_are_reported_together() {
    let script = [TAKE_SEEDS, "[ $end = $((first + 1)) ] || exit 101", PASS];
    assert_eq!(failures(&script, 10..20).unwrap(), ["MECHI_TEST_SEED=10..20 ./test script"]);
}

#[test]
fn a_test_that_a_signal_ends_has_failed() {
    assert_eq!(failures(&[TAKE_SEEDS, PASS, "kill -9 $$"], 5..6).unwrap(), ["MECHI_TEST_SEED=5 ./test script"]);
}

#[test]
fn a_renamed_test_and_one_that_ignores_the_seeds_give_no_verdict() {
    let renamed = failures(&["echo 'test result: ok. 0 passed; 0 failed'"], 0..1).unwrap_err();
    assert!(renamed.to_string().contains("no test has script in its name"), "{renamed}");

    let ignoring = failures(&[PASS], 0..1).unwrap_err();
    assert!(ignoring.to_string().contains("does not read MECHI_TEST_SEED"), "{ignoring}");
}

#[test]
fn a_search_counts_up_from_its_first_seed_and_reports_its_failures() {
    let (folder, runner) = runner(&[TAKE_SEEDS, "[ $end -le 1005 ] || exit 101", PASS]);
    let time = Duration::from_secs(600);
    let search = Search { runners: vec![runner], first_seed: 1_000, time, threads: 1, logs: folder.path().into() };

    let report = search.run().unwrap();
    assert_eq!(report.failures[0].command, "MECHI_TEST_SEED=1005 ./test script");
    assert_eq!(report.counts[0].seeds, 5 + report.failures.len() as u64);
}
