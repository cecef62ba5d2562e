//! The example's commands, as processes beside one member. `jepsen jobs` runs them under faults.

use mechi_controller::Objects;
use mechi_harness::fixtures::served;
use mechi_harness::process::{Kind, STOP_MAX, Server};
use mechi_harness::wait::until;
use mechi_jobs::{Batch, PREFIX, Worker};

const SIGINT: i32 = 2;
const SIGTERM: i32 = 15;

fn start(store: &Server, words: &str) -> Server {
    let mut process = Server::temporary(Kind::Mechi, &[]).expect("a folder");
    let words = format!("--endpoints {} {words}", store.endpoint());
    process.program = Some(env!("CARGO_BIN_EXE_jobs").into());
    process.command_line = Some(words.split(' ').map(str::to_owned).collect());
    process.spawn_only().expect("it starts");
    process
}

/// The exit code and the output.
fn ending(process: &Server) -> (Option<i32>, String) {
    (process.wait_exit(STOP_MAX).expect("it ends").code(), process.log())
}

#[tokio::test]
async fn a_batch_is_run_and_its_results_are_printed() {
    let (store, _) = served(Kind::Mechi).await;
    let replica = start(&store, "control");
    let _worker = start(&store, "worker small 2");

    assert_eq!(ending(&start(&store, "run good 5 -- true")), (Some(0), "5 succeeded, 0 failed\n".into()));
    let failure = "0 succeeded, 2 failed\nerror: not all jobs have succeeded\n";
    assert_eq!(ending(&start(&store, "run bad 2 -- false")), (Some(1), failure.into()));
    replica.log_with("INFO");
}

#[tokio::test]
async fn an_interrupted_run_deletes_its_own_batch_and_no_other() {
    let (store, client) = served(Kind::Mechi).await;
    let objects = Objects::new(client, PREFIX);
    let exists = async || objects.get::<Batch>("nightly").await.expect("it answers").is_some();

    for signal in [SIGINT, SIGTERM] {
        let user = start(&store, "run nightly 5 -- true");
        until("the batch", async || exists().await).await;

        let other_user = start(&store, "run nightly 1 -- true");
        assert_eq!(ending(&other_user), (Some(1), "error: batches/nightly exists already\n".into()));
        assert!(exists().await);

        user.signal(signal).expect("it runs");
        assert_eq!(ending(&user), (Some(1), "error: interrupted\n".into()));
        assert!(!exists().await);
    }
}

#[tokio::test]
async fn a_worker_registers_again_in_a_replaced_store() {
    let (store, client) = served(Kind::Mechi).await;
    let objects = Objects::new(client, PREFIX);
    let is_registered = async || matches!(objects.get::<Worker>("small").await, Ok(Some(_)));
    let _replica = start(&store, "control");
    let _worker = start(&store, "worker small 2");

    // The finished job shows that the worker is watching.
    assert_eq!(ending(&start(&store, "run first 1 -- true")).0, Some(0));
    store.must_kill();
    std::fs::remove_dir_all(store.data_dir()).expect("it exists");
    store.spawn().expect("it starts");

    until("the worker's return", is_registered).await;
    assert_eq!(ending(&start(&store, "run second 1 -- true")).0, Some(0));
}
