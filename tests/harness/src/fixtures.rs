//! Fixtures that tests share. The functions start servers and connect the client library to them, `on_both` runs a test
//! on both Mechi and etcd, and [`each_seed`] runs a test for many seeds.

use crate::cluster::Cluster;
use crate::process::{Kind, Server};
use crate::wait::SOON;
use futures_util::StreamExt;
use mechi_client::{Client, Config};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time limit of one call with all its retries; longer than an election of etcd on a busy machine.
pub const CALL_MAX: Duration = Duration::from_secs(30);

/// Makes two tests of each function: one on Mechi, one on etcd.
#[macro_export]
macro_rules! on_both {
    ($($case:ident),* $(,)?) => {
        mod mechi {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                super::$case($crate::process::Kind::Mechi).await;
            })*
        }
        mod etcd {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                super::$case($crate::process::Kind::Etcd).await;
            })*
        }
    };
}

/// A configuration that tries the endpoints in this order and leaves time for elections.
pub fn config(endpoints: impl IntoIterator<Item = String>) -> Config {
    Config::new(endpoints).seed(1).request_timeout(CALL_MAX)
}

/// A client of one server.
pub async fn client(server: &Server) -> Client {
    Client::connect(config([server.endpoint()])).await.expect("the server is reached")
}

/// A new server, and a client of it.
pub async fn served(kind: Kind) -> (Server, Client) {
    let server = Server::start(kind, &[]).expect("the server starts");
    let client = client(&server).await;
    (server, client)
}

/// Three new members with a leader, and a client that tries them in their order.
pub async fn three(kind: Kind) -> (Cluster, Client) {
    let cluster = Cluster::start(kind, 3, &[]).expect("the members start");
    cluster.leader().await.expect("a member leads");
    let client = client_of(&cluster, &[0, 1, 2]).await;
    (cluster, client)
}

/// Runs a doc test with a client of a new member.
///
/// # Panics
///
/// Panics if the test fails, or `mechi` is not built.
pub fn doc_test(test: impl AsyncFnOnce(Client) -> anyhow::Result<()>) {
    // Rustdoc runs its tests from a temporary folder, so `oracle::mechi` cannot find the program beside them.
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = root.join(variable("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));

    let mut server = Server::mechi(&[]);
    server.program = variable("MECHI_BIN").or_else(|| Some(target.join("debug/mechi")));
    server.spawn().expect("the member starts; `cargo build` builds it");

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let result = runtime.block_on(async { tokio::time::timeout(SOON, test(client(&server).await)).await });
    result.expect("the doc test ends").expect("the doc test passes");
}

/// A client that tries the members in this order.
pub async fn client_of(cluster: &Cluster, order: &[usize]) -> Client {
    let endpoints = order.iter().map(|n| cluster.members[*n].endpoint());
    Client::connect(config(endpoints)).await.expect("a member is reached")
}

/// The revision in a header.
pub fn revision(header: &Option<mechi_client::pb::ResponseHeader>) -> i64 {
    header.as_ref().expect("every answer of the store has a header").revision
}

/// Runs a round for each seed, `at_once` at a time, since each mostly waits for its servers.
///
/// # Panics
///
/// Panics if a round panics.
pub async fn each_seed<F>(seeds: Range<u64>, at_once: usize, round: impl Fn(u64) -> F) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let rounds = futures_util::stream::iter(seeds).map(|seed| tokio::spawn(round(seed))).buffer_unordered(at_once);
    rounds.map(|ended| ended.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()))).collect().await
}
