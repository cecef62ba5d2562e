//! The example `jobs` under faults. Any verdict but `valid` fails. `jepsen jobs` repeats a run.

use mechi_harness::process::Kind;
use mechi_harness::{oracle, size, usage};
use mechi_jepsen::jobs;
use mechi_jepsen::plane::{PAGE, PlaneOptions, RESULT, Verdict};
use std::path::Path;
use std::time::Duration;

/// Its first faults pause the leading replica beyond its lease, cut links, and kill a member and the next leader.
const SEED: u64 = 12876;

async fn is_valid_on(kind: Kind) {
    let home = tempfile::tempdir().expect("a folder");
    let options = PlaneOptions {
        server: oracle::newest(kind).display().to_string(),
        load: Duration::from_secs(size::scaled(12, 600)),
        seed: size::chosen_seed().unwrap_or(SEED),
        dir: home.path().to_owned(),
    };

    let command = jobs::command(&options);
    let outcome = jobs::run(&options).await.unwrap_or_else(|error| panic!("{command}: {error:#}"));
    assert!(options.dir.join(RESULT).exists() && options.dir.join(PAGE).exists());
    if outcome.verdict() != Verdict::Valid {
        println!("the files are in {}", home.keep().display());
        panic!("{command}: {}", [outcome.findings, outcome.gaps].concat().join("\n"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_revision_is_overbooked_on_mechi() {
    is_valid_on(Kind::Mechi).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_revision_is_overbooked_on_etcd() {
    is_valid_on(Kind::Etcd).await;
}

#[test]
fn the_command_line_has_help_and_refuses_wrong_arguments() {
    let jepsen = Path::new(env!("CARGO_BIN_EXE_jepsen"));
    usage::helps(jepsen, &["jobs"], &["--minutes", "[default: 10]", "--server", "--seed"]);
    usage::refuses(
        jepsen,
        &[("jobs --minutes 0", "invalid value '0' for '--minutes <N>': it must be a number from 0.2 to 1440")],
    );
}
