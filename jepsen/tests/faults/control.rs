//! The control plane under faults. Any verdict but `valid` fails. `jepsen control` repeats a run.

use mechi_harness::{oracle, size, usage};
use mechi_jepsen::control::{self, ControlOptions};
use mechi_jepsen::plane::{PAGE, PlaneOptions, RESULT, Verdict};
use std::path::Path;
use std::time::Duration;

async fn converges_on(server: String) {
    let home = tempfile::tempdir().expect("a folder");
    let load = Duration::from_secs(size::scaled(20, 120));
    let options = ControlOptions {
        plane: PlaneOptions { server, load, seed: 11, dir: home.path().to_owned() },
        nodes: size::fixed(20, 100) as u32,
        users: size::fixed(2, 4) as usize,
    };
    let outcome = control::run(&options).await.unwrap_or_else(|error| panic!("{}: {error:#}", options.command()));
    assert!(home.path().join(RESULT).exists() && home.path().join(PAGE).exists());
    if outcome.verdict() != Verdict::Valid {
        println!("the files are in {}", home.keep().display());
        panic!("{}: {}", options.command(), [outcome.findings, outcome.gaps].concat().join("\n"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_control_plane_converges_after_faults_with_a_valid_history() {
    converges_on("mechi".to_owned()).await;
}

mod long {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_control_plane_converges_on_etcd() {
        super::converges_on(super::oracle::etcd_3_7("etcd").display().to_string()).await;
    }
}

#[test]
fn the_command_line_has_help_and_refuses_wrong_arguments() {
    let jepsen = Path::new(env!("CARGO_BIN_EXE_jepsen"));
    let options =
        ["--minutes", "[default: 10]", "--server", "--etcd", "--nodes", "[default: 200]", "--users", "--seed"];
    usage::helps(jepsen, &["control"], &options);
    usage::refuses(
        jepsen,
        &[
            ("control --minutes 0", "invalid value '0' for '--minutes <N>': it must be a number from 0.2 to 1440"),
            ("control --nodes 1", "invalid value '1' for '--nodes <N>': 1 is not in 20..=5000"),
            ("control --users 0", "invalid value '0' for '--users <N>': 0 is not in 1..=8"),
            ("control --etcd x --server y", "the argument '--etcd <PATH>' cannot be used with '--server <NAME>'"),
        ],
    );
}
