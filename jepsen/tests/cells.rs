//! Short runs of real processes under faults: some cells that always run, and some that the commit's hash chooses.
//!
//! `MECHI_CELLS=txn/all,watch/kill` chooses other cells, `MECHI_CELL_SECONDS` their length, `MECHI_CELL_SEED` their seed.

use mechi_checker::verdict::Verdict;
use mechi_harness::process::Kind;
use mechi_harness::usage;
use mechi_jepsen::cell::{self, CellOptions};
use mechi_jepsen::matrix::{self, Cell};
use mechi_jepsen::nemesis::Nemesis;
use mechi_jepsen::workload::{PAUSE_MS, Workload};
use std::path::Path;

/// How often a cell runs that has too little evidence, since the machine may be busy. After the last time there is a warning.
const TRIES: u64 = 2;

/// Cells of every run, with their number of members.
const ALWAYS: [(Workload, Nemesis, usize); 4] = [
    (Workload::Txn, Nemesis::Kill, 3),
    (Workload::Lease, Nemesis::Pause, 3),
    (Workload::Watch, Nemesis::Lag, 3),
    (Workload::Watch, Nemesis::CorruptStore, 1),
];

fn variable<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The cells in `MECHI_CELLS`, if it is set.
fn chosen() -> Option<Vec<(Workload, Nemesis, usize)>> {
    let list = std::env::var("MECHI_CELLS").ok()?;
    Some(list.split(',').map(|cell| with_three(matrix::parse_cell(cell).expect("WORKLOAD/NEMESIS,…"))).collect())
}

fn with_three((workload, nemesis): Cell) -> (Workload, Nemesis, usize) {
    (workload, nemesis, 3)
}

// Two tests, which run at the same time: a cell mostly waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cells_of_every_run_have_valid_histories() {
    check(chosen().unwrap_or_else(|| ALWAYS.to_vec())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cells_of_the_commit_have_valid_histories() {
    if chosen().is_none() {
        check(matrix::of_commit(&cell::commit(), Kind::Mechi).into_iter().map(with_three).collect()).await;
    }
}

async fn check(cells: Vec<(Workload, Nemesis, usize)>) {
    let home = tempfile::tempdir().expect("a folder");
    for (workload, nemesis, members) in cells {
        for attempt in 0..TRIES {
            let options = CellOptions {
                workload,
                nemesis,
                seconds: variable("MECHI_CELL_SECONDS", 20),
                server: "mechi".to_owned(),
                members,
                seed: variable("MECHI_CELL_SEED", 11) + attempt,
                pause_ms: PAUSE_MS,
                dir: home.path().join(format!("{workload}-{nemesis}-{attempt}")),
            };
            let results = match cell::run(&options).await {
                Ok(results) => results,
                Err(error) => panic!("{}: {error:#}", options.command()),
            };
            println!("{}: {}", matrix::word(&results), options.command());
            matrix::print_findings(&results);
            assert!(results.each().any(|(name, _)| name == workload.checker()), "{}", results.to_edn());
            match results.verdict() {
                Verdict::Valid => break,
                Verdict::Unknown(why) if attempt + 1 == TRIES => {
                    eprintln!("warning: {} has no verdict: {}", options.command(), why.join("; "));
                }
                Verdict::Unknown(_) => {}
                Verdict::Invalid(_) => {
                    // In CI, only the output remains.
                    println!("{}", ends_of_logs(&options.dir));
                    println!("the files are in {}", home.keep().display());
                    panic!("{}: {}", options.command(), results.to_edn());
                }
            }
        }
    }
}

/// The last lines of each member's log.
fn ends_of_logs(dir: &Path) -> String {
    let mut out = String::new();
    for entry in std::fs::read_dir(dir.join("logs")).into_iter().flatten().flatten() {
        let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let skip = text.lines().count().saturating_sub(60);
        out.extend(text.lines().skip(skip).map(|line| format!("{}: {line}\n", entry.file_name().to_string_lossy())));
    }
    out
}

#[test]
fn the_command_line_has_help_and_refuses_wrong_arguments() {
    let jepsen = Path::new(env!("CARGO_BIN_EXE_jepsen"));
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
