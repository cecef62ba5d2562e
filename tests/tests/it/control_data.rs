//! The control plane's data after an upgrade and a restore: the same pods with the same uids, and no writes.

use super::{available, comes, control, leader, now, scale};
use mechi_controller::api::{Api, read};
use mechi_controller::keys::{self, prefix_end};
use mechi_controller::kv::{Etcd, KeyValue, Kv as _, Range};
use mechi_controller::types::node::{Namespace, Node};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::workload::Deployment;
use mechi_harness::fixtures::client;
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server};
use mechi_tests::released::{DIRECTORIES, PEER_URL};
use serde_json::json;
use std::process::{Command, Output};

/// Runs a command of `mechi-control` to its end.
fn run(server: &Server, words: &[&str]) -> Output {
    let endpoints = format!("--endpoints={}", server.endpoint());
    Command::new(oracle::mechi_control()).args(words).arg(endpoints).output().expect("it starts")
}

fn said(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

async fn under(kv: &Etcd, prefix: &str) -> (u64, i64, Vec<KeyValue>) {
    let range = Range { key: prefix.to_owned().into(), end: prefix_end(prefix).into(), limit: 0, revision: 0 };
    let page = kv.range(range).await.expect("a page");
    (page.cluster_id, page.revision, page.items)
}

/// Name, uid and last change of each pod.
async fn pods(api: &Api<Etcd>, namespace: &str) -> Vec<(String, String, i64)> {
    let pods = api.list::<Pod>(namespace).await.expect("a list");
    pods.iter().map(|pod| (pod.metadata.name.clone(), pod.metadata.uid.clone(), pod.modified)).collect()
}

/// Starts fake nodes and waits for their heartbeats; otherwise the controllers would consider them lost.
async fn start_nodes(server: &Server, kv: &Etcd, count: usize) -> Server {
    let (_, _, old) = under(kv, &keys::heartbeat("")).await;
    let count = count.to_string();
    let nodes = control(server, "nodes", &["nodes", "--count", &count, "--script", "start=20ms,ready=20ms"]);
    comes("a heartbeat of every node", &[&nodes], async || {
        let (_, _, beats) = under(kv, &keys::heartbeat("")).await;
        let is_new = |beat: &KeyValue| old.iter().all(|old| old.lease != beat.lease);
        (beats.len().to_string() == count && beats.iter().all(is_new)).then_some(())
    })
    .await;
    nodes
}

async fn leads(kv: &Etcd, replica: &Server) {
    comes("a leader", &[replica], async || {
        let both = leader(kv, "scheduler").await.and(leader(kv, "controllers").await);
        both.map(|_| ())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_survive_the_migration_from_the_released_version() {
    for released in DIRECTORIES {
        let home = tempfile::tempdir().expect("a folder");
        released.unpack(&home.path().join("data")).expect("unpacks");
        let mut server = Server::at(Kind::Mechi, home.path(), &[]);
        "default".clone_into(&mut server.name);
        server.advertised_peer_url = Some(PEER_URL.to_owned());
        server.spawn().expect("it opens the data");
        let kv = Etcd::new(client(&server).await);
        let api = Api::new(kv.clone());
        let (cluster_id, revision, old) = under(&kv, "/registry/pods/").await;
        // Uids that the released version printed.
        #[allow(deprecated, reason = "it is the released version's function")]
        let uid = |item: &KeyValue| keys::uid(cluster_id, &item.key, item.created);
        let wanted: Vec<String> = old.iter().map(uid).collect();
        assert_eq!(wanted.len(), 3);

        for words in [&["run"][..], &["nodes"], &["audit"]] {
            let refused = run(&server, words);
            assert_eq!(refused.status.code(), Some(1), "{words:?}");
            assert!(
                said(&refused).contains("`mechi-control migrate --dry-run` shows"),
                "{words:?}: {}",
                said(&refused)
            );
        }
        let dry = run(&server, &["migrate", "--dry-run"]);
        assert!(
            dry.status.success() && said(&dry).contains("9 objects would be moved, 0 would be left"),
            "{}",
            said(&dry)
        );
        let (_, now_at, _) = under(&kv, "/registry/pods/").await;
        assert!(now_at <= revision + 1, "nothing was written but the end of a lease");

        let done = run(&server, &["migrate"]);
        assert!(done.status.success() && said(&done).contains("9 objects moved, 0 left"), "{}", said(&done));
        let before = pods(&api, "shop").await;
        assert_eq!(before.iter().map(|(_, uid, _)| uid.clone()).collect::<Vec<_>>(), wanted);

        let nodes = start_nodes(&server, &kv, 3).await;
        let replica = control(&server, "replica", &["run", "--identity", "new"]);
        leads(&kv, &replica).await;
        // The Deployment was stored without defaults, which this change adds.
        scale(&api, "shop", 4).await;
        available(&api, "shop", 4, &[&replica, &nodes]).await;
        let after = pods(&api, "shop").await;
        assert!(before.iter().all(|pod| after.contains(pod)), "{before:?} became {after:?}");

        let audit = run(&server, &["audit"]);
        assert!(audit.status.success(), "{}", said(&audit));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_survive_the_restore_of_an_etcd_snapshot() {
    let first = Server::start(Kind::Etcd, &[]).expect("starts");
    let kv = Etcd::new(client(&first).await);
    let api = Api::new(kv.clone());
    let namespace = json!({"metadata": {"name": "default"}}).to_string();
    api.create(read::<Namespace>(namespace.as_bytes(), true).expect("a namespace"), now()).await.expect("made");
    let deployment = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": 5, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
        },
    });
    let deployment: Deployment = read(deployment.to_string().as_bytes(), true).expect("a deployment");
    api.create(deployment, now()).await.expect("made");
    {
        let nodes = start_nodes(&first, &kv, 2).await;
        let replica = control(&first, "replica", &["run"]);
        available(&api, "default", 5, &[&replica, &nodes]).await;
        assert!(replica.stop().expect("it ends").success());
    }
    let (old_id, _, _) = under(&kv, keys::ROOT).await;
    let before = pods(&api, "default").await;

    let home = tempfile::tempdir().expect("a folder");
    let second = Server::at(Kind::Etcd, home.path(), &[]);
    let snapshot = home.path().join("snapshot.db");
    let etcdctl = |words: &[&str]| {
        let done = Command::new(oracle::etcdctl_3_5()).args(words).env("ETCDCTL_API", "3").output().expect("it starts");
        assert!(done.status.success(), "{}", said(&done));
    };
    let path = snapshot.to_str().expect("text");
    etcdctl(&["--endpoints", &first.endpoint(), "snapshot", "save", path]);
    let (peer, data) = (format!("http://127.0.0.1:{}", second.peer_port), second.data_dir());
    etcdctl(&[
        "snapshot",
        "restore",
        path,
        "--name=m1",
        "--initial-cluster-token=restored",
        &format!("--initial-cluster=m1={peer}"),
        &format!("--initial-advertise-peer-urls={peer}"),
        &format!("--data-dir={}", data.display()),
    ]);
    second.spawn().expect("it starts");
    let kv = Etcd::new(client(&second).await);
    let api = Api::new(kv.clone());
    assert_ne!(under(&kv, keys::ROOT).await.0, old_id, "a restore makes another cluster");
    let nodes = start_nodes(&second, &kv, 2).await;
    let replica = control(&second, "replica", &["run"]);
    leads(&kv, &replica).await;
    // The sixth pod shows that the controllers have processed everything.
    scale(&api, "default", 6).await;
    available(&api, "default", 6, &[&replica, &nodes]).await;
    let after = pods(&api, "default").await;
    assert!(before.iter().all(|pod| after.contains(pod)), "{before:?} became {after:?}");
    assert!(api.list::<Node>("").await.expect("a list").iter().all(|node| node.is_ready()));
}
