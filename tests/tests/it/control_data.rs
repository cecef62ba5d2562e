//! The control plane's data after an upgrade and a restore: the same pods with the same uids, and no writes.

use super::{available, control, deploy, leader, run, scale};
use mechi_controller::api::Api;
use mechi_controller::keys::{self, prefix_end};
use mechi_controller::kv::{Etcd, KeyValue, Kv as _, Range};
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use mechi_harness::fixtures::client;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::until;
use mechi_harness::{command, oracle};
use mechi_tests::released::{DIRECTORIES, PEER_URL};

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
    until("a heartbeat of every node", async || {
        let (_, _, beats) = under(kv, &keys::heartbeat("")).await;
        let is_new = |beat: &KeyValue| old.iter().all(|old| old.lease != beat.lease);
        beats.len().to_string() == count && beats.iter().all(is_new)
    })
    .await;
    nodes
}

async fn leads(kv: &Etcd) {
    until("a leader", async || leader(kv, "scheduler").await.and(leader(kv, "controllers").await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_survive_the_migration_from_the_released_version() {
    for released in DIRECTORIES {
        let mut server = released.member(&[]);
        "default".clone_into(&mut server.name);
        server.advertised_peer_url = Some(PEER_URL.to_owned());
        server.spawn().expect("it opens the data");
        let kv = Etcd::new(client(&server).await);
        let api = Api::new(kv.clone());
        let (cluster_id, revision, old) = under(&kv, "/registry/pods/").await;
        // Uids that the released version printed.
        let uid = |item: &KeyValue| mechi_controller::identity::computed(cluster_id, &item.key, item.created);
        let wanted: Vec<String> = old.iter().map(uid).collect();
        assert_eq!(wanted.len(), 3);

        for word in ["run", "nodes", "audit"] {
            let refused = run(&server, word);
            refused.fails_with("`mechi-control migrate --dry-run` shows");
            assert_eq!(refused.code, Some(1), "{word}");
        }
        let dry = run(&server, "migrate --dry-run");
        assert!(dry.is_done && dry.said.contains("9 objects would be moved, 0 would be left"), "{dry:?}");
        let (_, now_at, _) = under(&kv, "/registry/pods/").await;
        assert!(now_at <= revision + 1, "nothing was written but the end of a lease");

        let done = run(&server, "migrate");
        assert!(done.is_done && done.said.contains("9 objects moved, 0 left"), "{done:?}");
        let before = pods(&api, "shop").await;
        assert_eq!(before.iter().map(|(_, uid, _)| uid.clone()).collect::<Vec<_>>(), wanted);

        let _nodes = start_nodes(&server, &kv, 3).await;
        let _replica = control(&server, "replica", &["run", "--identity", "new"]);
        leads(&kv).await;
        // The Deployment was stored without defaults, which this change adds.
        scale(&api, "shop", 4).await;
        available(&api, "shop", 4).await;
        let after = pods(&api, "shop").await;
        assert!(before.iter().all(|pod| after.contains(pod)), "{before:?} became {after:?}");

        run(&server, "audit").ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_survive_the_restore_of_an_etcd_snapshot() {
    let first = Server::start(Kind::Etcd, &[]).expect("starts");
    let kv = Etcd::new(client(&first).await);
    let api = Api::new(kv.clone());
    deploy(&api, 5).await;
    {
        let _nodes = start_nodes(&first, &kv, 2).await;
        let replica = control(&first, "replica", &["run"]);
        available(&api, "default", 5).await;
        replica.must_stop();
    }
    let (old_id, _, _) = under(&kv, keys::ROOT).await;
    let before = pods(&api, "default").await;

    let (second, snapshot) = (Server::temporary(Kind::Etcd, &[]).expect("a folder"), first.home.join("snapshot.db"));
    command::ctl(oracle::etcdctl_3_5(), &first.endpoint(), &format!("snapshot save {}", snapshot.display())).ok();
    let restore = format!("snapshot restore {} {}", snapshot.display(), second.identity_flags().join(" "));
    command::run(oracle::etcdctl_3_5(), restore.split(' ').chain(["--initial-cluster-token=restored"])).ok();
    second.spawn().expect("it starts");
    let kv = Etcd::new(client(&second).await);
    let api = Api::new(kv.clone());
    assert_ne!(under(&kv, keys::ROOT).await.0, old_id, "a restore makes another cluster");
    let _nodes = start_nodes(&second, &kv, 2).await;
    let _replica = control(&second, "replica", &["run"]);
    leads(&kv).await;
    // The sixth pod shows that the controllers have processed everything.
    scale(&api, "default", 6).await;
    available(&api, "default", 6).await;
    let after = pods(&api, "default").await;
    assert!(before.iter().all(|pod| after.contains(pod)), "{before:?} became {after:?}");
    assert!(api.list::<Node>("").await.expect("a list").iter().all(|node| node.is_ready()));
}
