//! Clients on other machines, at a member that only passwords protect.

use super::{ANN, ROOT, add_users, config};
use mechi_client::{Client, Error, Kind as Why, Tls, WatchOptions};
use mechi_harness::certificates::Authority;
use mechi_harness::process::Server;
use mechi_harness::wait::{SOON, until};
use mechi_harness::{command, oracle};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Set in the network namespace.
const INSIDE: &str = "MECHI_TEST_IN_NAMESPACE";
const NEAR: &str = "https://127.0.0.1:2379";
const FAR: &str = "https://192.0.2.1:2379";

/// Runs the current test again in a network namespace of its own, which has the address of [`FAR`].
fn repeat_in_namespace() {
    let script = r#"ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec "$0" --exact "$1""#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--pid", "--kill-child", "sh", "-c", script]).env(INSIDE, "1");
    let ran = command::output(command.arg(std::env::current_exe().expect("a program")).arg(oracle::test_name()));
    assert!(ran.ok().contains("1 passed"), "{}", ran.said);
}

/// Tries to use a key that only root may use.
async fn intrude(client: &Client, way: usize) -> Result<(), Error> {
    match way % 3 {
        0 => client.put("secret", "changed").await.map(drop),
        1 => client.get("secret").await.map(drop),
        _ => client.user_list().await.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disabling_authentication_gives_a_remote_client_no_permission_and_ends_its_watch() {
    if std::env::var_os(INSIDE).is_none() {
        return repeat_in_namespace();
    }
    let (authority, mut server) = (Authority::new("ca"), Server::mechi(&["--bcrypt-cost=4"]));
    server.certify(&authority, &["127.0.0.1", "192.0.2.1"]);
    server.flags.push(format!("--listen-client-urls={NEAR}"));
    let at = |url: &str| config([url.to_owned()]).tls(Tls::ca(authority.pem()));
    let client = |config| Client::lazy(config).expect("a configuration");
    server.spawn().expect("starts");
    add_users(&client(at(NEAR))).await;
    server.stop().expect("stops");
    server.flags.last_mut().expect("the URLs").push_str(&format!(",{FAR}"));
    server.spawn().expect("starts");

    let (mut served, mut ann) = (0, None);
    for round in 0..10 {
        let root = Client::connect(at(NEAR).credentials("root", ROOT)).await.expect("logs in");
        let user = ann.insert(client(at(FAR).credentials("ann", ANN)));
        user.put("ann/k", "v").await.expect("her key");
        let intruder = if round % 2 == 0 { client(at(FAR)) } else { user.clone() };
        let (is_over, refused) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut intruders = tokio::task::JoinSet::new();
        for way in 0..30 {
            let (intruder, is_over, refused) = (intruder.clone(), is_over.clone(), refused.clone());
            intruders.spawn(async move {
                while !is_over.load(Relaxed) {
                    let Err(error) = intrude(&intruder, way).await else { return 1 };
                    refused.fetch_add(matches!(error.kind(), Why::UserEmpty | Why::PermissionDenied).into(), Relaxed);
                }
                0
            });
        }
        until("the intruders are refused", async || refused.load(Relaxed) > 60).await;
        root.auth_disable().await.expect("disables");
        is_over.store(true, Relaxed);
        served += intruders.join_all().await.into_iter().sum::<usize>();
        client(at(NEAR)).auth_enable().await.expect("enables");
    }
    assert_eq!(served, 0, "requests without a permission were served");

    let mut watch = ann.expect("her client").watch(WatchOptions::prefix("ann/")).await.expect("her keys");
    client(at(NEAR).credentials("root", ROOT)).auth_disable().await.expect("disables");
    client(at(NEAR)).put("ann/k", "later").await.expect("writes");
    let ended = tokio::time::timeout(SOON, watch.next()).await.expect("ends").expect("tells why");
    assert!(matches!(&ended, Err(Error::WatchCanceled { reason }) if reason.contains("its own machine")), "{ended:?}");
}
