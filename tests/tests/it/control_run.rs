//! The control plane as processes, on Mechi and on etcd: two replicas, fake nodes, a Deployment, a killed leader, and
//! the auditor over the whole history.

use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::api::{Api, read};
use mechi_controller::keys;
use mechi_controller::kv::{Etcd, Kv as _, Range};
use mechi_controller::types::node::Namespace;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::time::Time;
use mechi_controller::types::workload::Deployment;
use mechi_harness::command::{self, Ran};
use mechi_harness::fixtures::client;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::wait::until;
use mechi_harness::{on_both, oracle};
use serde_json::json;
use std::time::{SystemTime, UNIX_EPOCH};

#[path = "control_data.rs"]
mod control_data;

on_both!(a_deployment_is_created_scaled_and_deleted_with_a_valid_history);

/// Starts a `mechi-control` process.
fn control(server: &Server, name: &str, words: &[&str]) -> Server {
    let process = Server::control(oracle::mechi_control(), &server.home, name, &[server.endpoint()], words);
    let process = process.expect("a folder");
    process.spawn_only().expect("it starts");
    process
}

/// Runs a command of `mechi-control` to its end.
fn run(server: &Server, line: &str) -> Ran {
    command::run(oracle::mechi_control(), format!("{line} --endpoints={}", server.endpoint()).split(' '))
}

/// Creates the namespace `default`, and in it the Deployment `web`, whose pods need one core each.
async fn deploy(api: &Api<Etcd>, replicas: i32) {
    let namespace = json!({"metadata": {"name": "default"}}).to_string();
    api.create(read::<Namespace>(namespace.as_bytes(), true).expect("a namespace"), now()).await.expect("made");
    let deployment = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}]},
            },
        },
    });
    let deployment: Deployment = read(deployment.to_string().as_bytes(), true).expect("a deployment");
    api.create(deployment, now()).await.expect("made");
}

fn now() -> Time {
    Time(SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs() as i64)
}

/// The leader, and the revision since which it leads.
async fn leader(kv: &Etcd, component: &str) -> Option<(String, i64)> {
    let key = keys::election(component);
    let range = Range { end: format!("{key}\0").into(), key: key.into(), limit: 1, revision: 0 };
    let item = kv.range(range).await.expect("the store reads").items.into_iter().next()?;
    Some((String::from_utf8_lossy(&item.value).into_owned(), item.created))
}

async fn available(api: &Api<Etcd>, namespace: &str, replicas: i32) {
    until(&format!("{replicas} pods"), async || {
        let status = api.get::<Deployment>(namespace, "web").await.ok()?.status.clone();
        let pods = api.list::<Pod>(namespace).await.ok()?;
        let ready = pods.iter().filter(|pod| pod.is_ready()).count();
        (status.available_replicas == replicas && pods.len() == ready && ready == replicas as usize).then_some(())
    })
    .await;
}

async fn scale(api: &Api<Etcd>, namespace: &str, replicas: i32) {
    let change = |new: &mut Deployment| {
        new.spec.replicas = Some(replicas);
        Ok(())
    };
    api.modify(namespace, "web", UpdateScope::Spec, change).await.expect("scaled");
}

async fn a_deployment_is_created_scaled_and_deleted_with_a_valid_history(kind: Kind) {
    let server = Server::start(kind, &[]).expect("starts");
    let kv = Etcd::new(client(&server).await);
    let api = Api::new(kv.clone());
    let replica = |name: &str| {
        let words = ["run", "--identity", name, "--leader-elect-lease-duration=3s", "--listen-metrics", "127.0.0.1:0"];
        control(&server, name, &words)
    };
    let (one, two) = (replica("one"), replica("two"));
    let words = ["nodes", "--count", "20", "--cpu", "4", "--script", "start=20ms,ready=20ms,stop=20ms"];
    let nodes = control(&server, "nodes", &words);

    deploy(&api, 50).await;
    available(&api, "default", 50).await;
    let pods = api.list::<Pod>("default").await.expect("a list");
    let crowded = pods.iter().filter(|pod| pod.spec.node_name == pods[0].spec.node_name).count();
    assert!(crowded <= 4, "{crowded} pods of one core each are on a node of four");

    // After the leader is killed, the other process continues.
    let (name, token) = until("somebody leads", async || leader(&kv, "scheduler").await).await;
    let (killed, left) = if name == "one" { (one, two) } else { (two, one) };
    killed.must_kill();
    scale(&api, "default", 70).await;
    available(&api, "default", 70).await;
    let (name, next) = until("somebody leads", async || leader(&kv, "scheduler").await).await;
    assert!(next > token, "{name} leads under {next}, after {token}");

    // Its metrics, which are updated once a second, say so too.
    let log = left.log();
    let address =
        log.split("address=").nth(1).and_then(|rest| rest.split_whitespace().next()).expect("it serves metrics");
    until("the new leader's metric", async || {
        let (code, text) = http_get(address, "/metrics").expect("it answers");
        assert_eq!(code, 200);
        text.contains("leader_election_master_status{name=\"scheduler\"} 1").then_some(())
    })
    .await;

    scale(&api, "default", 10).await;
    available(&api, "default", 10).await;
    api.delete::<Deployment>("default", "web", &Deletion::default(), now()).await.expect("deleted");
    until("the end", async || api.list::<Pod>("default").await.ok()?.is_empty().then_some(())).await;

    // A process that is stopped with SIGTERM gives up its leadership at once.
    left.must_stop();
    nodes.must_stop();
    assert_eq!(leader(&kv, "scheduler").await, None);
    assert_eq!(leader(&kv, "controllers").await, None);

    let said = run(&server, "audit").ok();
    let changes = said.split_once(", with ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
    // Each of the 70 pods was created, and later changed.
    assert!(said.trim_end().ends_with(": no violation") && changes >= Some(140), "{said}");

    // The auditor reports a violation: a pod that was moved to another node by hand.
    let pod =
        |node: &str| json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"nodeName": node}}).to_string();
    let raw = client(&server).await;
    for node in ["node-1", "node-2"] {
        raw.put("/mechi-control/pods/default/p", pod(node)).await.expect("written");
    }
    let Ran { code, said, .. } = run(&server, "audit");
    assert_eq!(code, Some(1), "{said}");
    assert!(
        said.contains("S1 at revision ") && said.contains("nodeName changes from \"node-1\" to \"node-2\""),
        "{said}"
    );
}
