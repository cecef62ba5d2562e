//! Cells of the matrix: some that always run, some that the commit's hash chooses, and in the long tier all kinds of
//! workloads and faults. Any verdict but `valid` fails. `jepsen run` repeats a cell.

use mechi_checker::edn::{Edn, parse_all};
use mechi_checker::verdict::Verdict;
use mechi_harness::process::Kind;
use mechi_harness::{size, usage};
use mechi_jepsen::cell::{self, CellOptions};
use mechi_jepsen::matrix::{self, Cell};
use mechi_jepsen::nemesis::Nemesis;
use mechi_jepsen::workload::{PAUSE_MS, Workload};
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const JEPSEN: &str = env!("CARGO_BIN_EXE_jepsen");

const SEED: u64 = 11;

/// Runs a cell, which must be valid; returns its folder.
fn valid(Cell { workload, nemesis }: Cell, members: usize, seed: u64, server: &str) -> TempDir {
    let home = tempfile::tempdir().expect("a folder");
    let (server, dir) = (server.to_owned(), home.path().to_owned());
    let options = CellOptions { workload, nemesis, seconds: 20, server, members, seed, pause_ms: PAUSE_MS, dir };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let results = runtime.expect("a runtime").block_on(cell::run(&options));
    let results = results.unwrap_or_else(|error| panic!("{}: {error:#}", options.command()));
    println!("{}: {}", matrix::verdict_word(&results), options.command());
    if results.verdict() != Verdict::Valid {
        // In CI, only the output remains.
        println!("{}the files are in {}", ends_of_logs(&options.dir), home.keep().display());
        panic!("{}: {}", options.command(), results.to_edn());
    }
    home
}

#[test]
fn transactions_are_strictly_serializable_under_kills() {
    valid(Cell { workload: Workload::Txn, nemesis: Nemesis::Kill }, 3, SEED, "mechi");
}

#[test]
fn leases_keep_their_guarantees_under_pauses() {
    valid(Cell { workload: Workload::Lease, nemesis: Nemesis::Pause }, 3, SEED, "mechi");
}

#[test]
fn watches_keep_their_guarantees_while_a_member_lags() {
    valid(Cell { workload: Workload::Watch, nemesis: Nemesis::Lag }, 3, SEED, "mechi");
}

#[test]
fn the_cells_of_the_commit_are_valid() {
    for cell in matrix::of_commit(&cell::commit(), Kind::Mechi) {
        valid(cell, 3, SEED, "mechi");
    }
}

#[test]
fn watches_survive_a_corrupt_store_and_the_same_run_fails_without_any_one_part_of_its_evidence() {
    let run = valid(Cell { workload: Workload::Watch, nemesis: Nemesis::CorruptStore }, 1, SEED, "mechi");
    let check = || {
        let ran = Command::new(JEPSEN).arg("check").arg(run.path()).output().expect("it starts");
        (ran.status.code(), fs::read_to_string(run.path().join("results.edn")).expect("a verdict"))
    };
    let without_effects = |text: &str| {
        let Some(Edn::Map(mut facts)) = parse_all(text).expect("EDN").pop() else { panic!("no map: {text}") };
        facts.insert(Edn::keyword("effects"), Edn::Vector(Vec::new()));
        Edn::Map(facts).to_string()
    };
    let with_last_read_timed_out = |text: &str| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.pop();
        let invoked = lines.last().expect("the last request").clone();
        let Some(Edn::Map(mut op)) = parse_all(&invoked).expect("EDN").pop() else { panic!("no map: {invoked}") };
        op.insert(Edn::keyword("type"), Edn::keyword("fail"));
        op.insert(Edn::keyword("index"), (lines.len() as u64).into());
        format!("{}\n{}\n", lines.join("\n"), Edn::Map(op))
    };
    type Edit = fn(&str) -> String;
    let breaks: [(&str, Edit, &str); 5] = [
        ("watch.edn", |_| String::new(), "nothing for the checker watch"),
        ("watch.edn", only_requests, "no watcher got an event"),
        ("run.edn", without_effects, "0 faults had an effect"),
        ("history.edn", with_last_read_timed_out, "did not succeed"),
        ("hashes.edn", |_| String::new(), ":hash {:findings"),
    ];
    for (name, broken, why) in breaks {
        let (path, intact) = (run.path().join(name), fs::read_to_string(run.path().join(name)).expect("a file"));
        fs::write(&path, broken(&intact)).expect("written");
        let (code, results) = check();
        assert!(code == Some(1) && results.contains(why), "{name}: {code:?}, {results}");
        fs::write(&path, intact).expect("written");
    }
    assert_eq!(check().0, Some(0));
    fs::remove_dir_all(run.path().join("logs")).expect("removed");
    let (code, results) = check();
    assert!(code == Some(1) && results.contains("nothing for the checker logs"), "{code:?}, {results}");
}

/// The lines of `watch.edn` if every watcher had lost its connection before its first response.
fn only_requests(text: &str) -> String {
    let requests = text.lines().filter(|line| line.contains(":type :request"));
    requests.map(|line| format!("{line}\n{}\n", line.replace(":type :request", ":type :closed"))).collect()
}

#[test]
fn a_run_against_a_missing_oracle_fails() {
    let empty = tempfile::tempdir().expect("a folder");
    let mut run = Command::new(JEPSEN);
    run.args(["run", "--server=etcd", "--out"]).arg(empty.path().join("run")).env("MECHI_ORACLES", empty.path());
    let ran = run.output().expect("it starts");
    assert!(!ran.status.success() && String::from_utf8_lossy(&ran.stderr).contains("is missing"), "{ran:?}");
}

mod long {
    use super::*;

    /// Tests that share the matrix, so that the pool runs them side by side.
    const PARTS: usize = 3;

    /// The first cells have every workload and every nemesis. With a larger scale, the matrix repeats with new seeds.
    fn part(number: usize) {
        let cells = matrix::all(Kind::Mechi).into_iter().cycle().zip(SEED..).take(size::scaled(3, 19) as usize);
        for (cell, seed) in cells.skip(number).step_by(PARTS) {
            valid(cell, 3, seed, "mechi");
        }
    }

    #[test]
    fn the_first_part_of_the_matrix_is_valid() {
        part(0);
    }

    #[test]
    fn the_second_part_of_the_matrix_is_valid() {
        part(1);
    }

    #[test]
    fn the_third_part_of_the_matrix_is_valid() {
        part(2);
    }

    #[test]
    fn workloads_are_valid_under_failpoints() {
        let server = Path::new(JEPSEN).with_file_name("mechi-failpoints");
        for (workload, seed) in Workload::ALL.into_iter().cycle().zip(SEED..).take(size::scaled(1, 5) as usize) {
            valid(Cell { workload, nemesis: Nemesis::Failpoint }, 3, seed, server.to_str().expect("text"));
        }
    }
}

/// The last lines of each member's log.
fn ends_of_logs(dir: &Path) -> String {
    let mut out = String::new();
    for entry in fs::read_dir(dir.join("logs")).into_iter().flatten().flatten() {
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        let skip = text.lines().count().saturating_sub(60);
        out.extend(text.lines().skip(skip).map(|line| format!("{}: {line}\n", entry.file_name().to_string_lossy())));
    }
    out
}

#[test]
fn the_command_line_has_help_and_refuses_wrong_arguments() {
    let jepsen = Path::new(JEPSEN);
    usage::helps(jepsen, &["run"], &["--workload", "--nemesis", "--seconds", "[default: 30]", "--server", "--seed"]);
    usage::helps(jepsen, &["matrix"], &["--resume", "--cells", "--of-commit"]);
    usage::refuses(
        jepsen,
        &[
            ("run --workload nothing", "invalid value 'nothing' for '--workload <NAME>': it must be one of register,"),
            ("run --nemesis kil", "invalid value 'kil' for '--nemesis <NAME>': it must be one of none, kill,"),
            ("run --seconds 1", "invalid value '1' for '--seconds <N>'"),
            (
                "matrix --cells register",
                "invalid value 'register' for '--cells <W/N,...>': it must be WORKLOAD/NEMESIS",
            ),
            ("matrix --of-commit", "a value is required for '--of-commit <HASH>'"),
        ],
    );
}
