//! What the tests of the client library share: servers, clients, and `on_both`, which runs a test on Mechi and on
//! etcd.

use crate::cluster::Cluster;
use crate::process::{Kind, Server};
use mechi_client::{Client, Config};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time limit of one call with all its retries; longer than an election of etcd on a busy machine.
pub const CALL_MAX: Duration = Duration::from_secs(30);

/// How long a test waits for an expected event.
pub const COMES_MAX: Duration = Duration::from_secs(60);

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

/// Runs a doc test with a client of a new member.
///
/// - Panics: the test fails, or `mechi` is not built.
pub fn doc_test(test: impl AsyncFnOnce(Client) -> anyhow::Result<()>) {
    // Rustdoc runs its tests from a temporary folder, so `oracle::mechi` cannot find the program beside them.
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = root.join(variable("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
    let home = tempfile::tempdir().expect("a temporary folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    server.program = variable("MECHI_BIN").or_else(|| Some(target.join("debug/mechi")));
    server.spawn().expect("the member starts; `cargo build` builds it");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let result = runtime.block_on(async { tokio::time::timeout(COMES_MAX, test(client(&server).await)).await });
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
