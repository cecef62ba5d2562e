//! What real nodes need: accounts of pods, heartbeats, networks, and the API's endpoints.

mod mock;
mod identity;
mod kubelet;
mod proxy;
mod services;
mod failing;
mod columns;

use crate::fixture::{ACCOUNTS, Client, NODES, PODS, assert_refused, named, with};
use mechi_apiserver::Options;
use mechi_controller::cache::{Cache, ReflectorCache as _};
use mechi_controller::controllers::{Now, node};
use mechi_controller::keys::{self, Kind, ObjectKey, ROOT, prefix_end};
use mechi_controller::kv::{Range, Txn};
use mechi_controller::types::time::Time;
use mechi_harness::wait::until;
use mock::Served;
use serde_json::{Value, json};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const EVENTS: &str = "/api/v1/namespaces/default/events";

fn kubelet_of(admin: &Client, node: &str) -> Client {
    let user = format!("system:node:{node}");
    Client { headers: vec![("impersonate-user", user), ("impersonate-group", "system:nodes".into())], ..admin.clone() }
}

/// A ready node whose kubelet listens on loopback.
fn real_node(name: &str, port: u16) -> Value {
    json!({"metadata": {"name": name}, "status": {
        "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"}],
        "addresses": [{"type": "Hostname", "address": "localhost"}, {"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}, "nodeInfo": {"kubeletVersion": "v1.34.3"},
    }})
}

fn simulated_node(name: &str, port: u16) -> Value {
    with(real_node(name, port), json!({"status": {"nodeInfo": {"kubeletVersion": "mechi-fake-0.1.0"}}}))
}

/// A pod on a node, or with an empty name on none.
fn pod(name: &str, node: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}})
}

#[tokio::test]
async fn a_new_pod_gets_the_default_account_and_its_token_before_the_account_exists() {
    let admin = Client::with_controllers().await;
    let own = json!([{"name": "own", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]);
    let more =
        json!({"initContainers": [{"name": "init", "image": "i", "volumeMounts": own}], "volumes": [{"name": "own"}]});
    let spec = admin.create(PODS, with(pod("a", ""), json!({"spec": more}))).await["spec"].take();
    let (volume, mounts) = (&spec["volumes"][1], &spec["containers"][0]["volumeMounts"]);
    assert_eq!((&spec["serviceAccountName"], &spec["initContainers"][0]["volumeMounts"]), (&json!("default"), &own));
    assert!(volume["name"].as_str().unwrap().starts_with("kube-api-access-") && spec["volumes"][2].is_null(), "{spec}");
    assert_eq!(*mounts, json!([{"name": volume["name"], "readOnly": true, "mountPath": own[0]["mountPath"]}]));
    let sources = &volume["projected"]["sources"];
    assert_eq!(sources[0], json!({"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}}));
    assert_eq!(sources[1]["configMap"]["name"], "kube-root-ca.crt");
    assert_eq!(sources[2]["downwardAPI"]["items"][0]["path"], "namespace");
}

#[tokio::test]
async fn a_pod_needs_its_account_and_overrides_its_settings() {
    let admin = Client::with_controllers().await;
    let of_robot = |name| with(pod(name, ""), json!({"spec": {"serviceAccountName": "robot"}}));
    assert_refused(admin.post(PODS, of_robot("a")).await, 403, "serviceaccount \"robot\" not found");
    assert_refused(admin.post("/api/v1/namespaces/none/pods", of_robot("a")).await, 404, "namespaces \"none\"");
    let settings = json!({"automountServiceAccountToken": false, "imagePullSecrets": [{"name": "registry"}]});
    admin.create(ACCOUNTS, with(named("robot"), settings)).await;
    let spec = admin.create(PODS, of_robot("a")).await["spec"].take();
    assert_eq!((&spec["volumes"], &spec["imagePullSecrets"]), (&Value::Null, &json!([{"name": "registry"}])));
    let own = json!({"automountServiceAccountToken": true, "imagePullSecrets": [{"name": "own"}]});
    let spec = admin.create(PODS, with(of_robot("b"), json!({"spec": own}))).await["spec"].take();
    assert_eq!((spec["volumes"].as_array().unwrap().len(), &spec["imagePullSecrets"]), (1, &own["imagePullSecrets"]));
    let spec = Client::start().await.create(PODS, of_robot("a")).await["spec"].take();
    assert!(spec["volumes"].is_null(), "as under envtest, a server without controllers admits no accounts: {spec}");
}

#[tokio::test]
async fn kubelets_that_register_at_once_get_different_networks() {
    let admin = Client::with_controllers().await;
    admin.create(NODES, with(named("by-hand"), json!({"spec": {"podCIDR": "10.244.2.0/23"}}))).await;
    let register = async |name: &str| {
        let wish = json!({"spec": {"podCIDR": "10.244.2.0/24"}});
        kubelet_of(&admin, name).create(NODES, with(named(name), wish)).await["spec"]["podCIDRs"][0].to_string()
    };
    let mut networks = futures_util::future::join_all(["a", "b", "c"].map(register)).await;
    networks.sort();
    assert_eq!(networks, ["\"10.244.1.0/24\"", "\"10.244.4.0/24\"", "\"10.244.5.0/24\""]);
    assert!(admin.create(NODES, named("plain")).await["spec"]["podCIDR"].is_null());
    let (_, taken_over) = kubelet_of(&admin, "plain").patch("/api/v1/nodes/plain/status", real_node("plain", 1)).await;
    assert_eq!(taken_over["spec"]["podCIDR"], "10.244.6.0/24");
}

#[tokio::test]
async fn only_a_simulated_node_can_be_killed() {
    let admin = Client::with_controllers().await;
    admin.create(NODES, simulated_node("simulated", 0)).await;
    admin.create(NODES, real_node("real", 1)).await;
    admin.create(NODES, named("by-hand")).await;

    assert_eq!(admin.post("/mechi/dead-nodes/simulated", json!({})).await.0, 200);
    for path in ["/mechi/dead-nodes/real", "/mechi/dead-nodes/by-hand"] {
        assert_refused(admin.post(path, json!({})).await, 400, "kill-node needs a simulated node");
    }
}

fn has_heartbeat(admin: &Client, node: &str) -> bool {
    admin.kv.with(|store| store.get(keys::heartbeat(node).as_bytes()).is_some())
}

/// Runs the node controller for a node, so many seconds after the test's beginning.
fn reconcile(admin: &Client, name: &str, seconds: i64) {
    let now = Now { ms: 1, time: Time(1_900_000_000 + seconds) };
    for _ in 0..10 {
        admin.kv.with(|store| {
            let page =
                store.range(&Range { key: ROOT.into(), end: prefix_end(ROOT).into(), ..Range::default() }).unwrap();
            let (mut cache, mut staged) = (Cache::default(), Default::default());
            cache.stage(&mut staged, 1, page.items);
            cache.replace(staged, 1, page.revision);
            let plan = node::reconcile(&cache, &ObjectKey::new(Kind::Node, "", name), now, 0);
            plan.txns.iter().for_each(|txn| drop(store.txn(txn).unwrap()));
        });
    }
}

fn lease(name: &str, seconds: i64, renewal: u8) -> Value {
    let time = format!("2026-01-01T00:00:{renewal:02}.000000Z");
    json!({"metadata": {"name": name}, "spec": {"leaseDurationSeconds": seconds, "renewTime": time}})
}

#[tokio::test]
async fn a_node_whose_lease_stops_becomes_unknown_and_loses_its_pods_and_a_renewal_brings_it_back() {
    let admin = Client::with_controllers().await;
    let _served = Served::start(&admin, None).await;
    for (name, seconds) in [("lost", 1), ("well", 3_600)] {
        kubelet_of(&admin, name).create(NODES, real_node(name, 1)).await;
        reconcile(&admin, name, 0);
        assert_eq!(admin.get(&format!("{NODES}/{name}")).await.1["status"]["conditions"][0]["status"], "True");
        kubelet_of(&admin, name).create(LEASES, lease(name, seconds, 0)).await;
    }
    admin.create(PODS, pod("a", "lost")).await;
    until("the heartbeat has ended", async || !has_heartbeat(&admin, "lost")).await;
    assert!(has_heartbeat(&admin, "well"));
    [0, 301].into_iter().for_each(|seconds| reconcile(&admin, "lost", seconds));
    let node = admin.get("/api/v1/nodes/lost").await.1;
    assert_eq!(node["status"]["conditions"][0]["status"], "Unknown");
    assert_eq!(node["spec"]["taints"][1]["effect"], "NoExecute");
    assert!(admin.get(&format!("{PODS}/a")).await.1["metadata"]["deletionTimestamp"].is_string());

    let path = format!("{LEASES}/lost");
    admin.patch(&path, json!({"metadata": {"labels": {"a": "b"}}})).await;
    admin.patch(&format!("{path}?dryRun=All"), lease("lost", 40, 1)).await;
    assert!(!has_heartbeat(&admin, "lost"), "neither a label nor a dry run is a renewal");
    kubelet_of(&admin, "lost").patch(&path, lease("lost", 3_600, 1)).await;
    assert!(has_heartbeat(&admin, "lost"));
}

#[tokio::test]
async fn a_kubelet_that_takes_over_a_simulated_node_also_takes_over_its_heartbeat() {
    let admin = Client::with_controllers().await;
    let _served = Served::start(&admin, None).await;
    admin.create(NODES, simulated_node("n", 0)).await;
    admin.kv.with(|store| store.txn(&Txn::new().put(keys::heartbeat("n"), "")).unwrap());
    kubelet_of(&admin, "n").patch("/api/v1/nodes/n/status", real_node("n", 1)).await;
    kubelet_of(&admin, "n").create(LEASES, lease("n", 1, 0)).await;
    until("the heartbeat has ended with the kubelet", async || !has_heartbeat(&admin, "n")).await;
}

#[tokio::test]
async fn the_lease_of_a_simulated_or_missing_node_is_no_heartbeat() {
    let admin = Client::with_controllers().await;
    admin.create(NODES, simulated_node("simulated", 1)).await;
    for name in ["simulated", "missing"] {
        admin.create(LEASES, lease(name, 40, 0)).await;
        assert!(!has_heartbeat(&admin, name), "{name}");
    }
}

#[tokio::test]
async fn the_service_kubernetes_points_to_the_relay_until_a_server_has_an_address_for_pods() {
    let admin = Client::with_controllers().await;
    let points_to = async |addresses: &[&str], port: u16| {
        let slice = admin.get(&format!("{SLICES}/kubernetes")).await.1;
        let subset = admin.get("/api/v1/namespaces/default/endpoints/kubernetes").await.1["subsets"][0].take();
        let endpoint = |address| json!({"addresses": [address], "conditions": {"ready": true}});
        slice["endpoints"] == addresses.iter().map(endpoint).collect::<Value>()
            && subset["addresses"] == addresses.iter().map(|ip| json!({"ip": ip})).collect::<Value>()
            && [&slice, &subset]
                .iter()
                .all(|one| one["ports"] == json!([{"name": "https", "port": port, "protocol": "TCP"}]))
    };
    let on_loopback = Served::start(&admin, None).await;
    until("it points to the relay", async || points_to(&["10.244.0.1"], 10_443).await).await;
    for name in ["10.0.0.1", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
        assert!(on_loopback.connect(name, None).await.is_ok(), "{name}");
    }
    assert!(on_loopback.connect("other.default.svc", None).await.is_err());
    let mut others = Vec::new();
    // These addresses are only published. The servers listen on loopback.
    for address in ["192.0.2.1:6443", "192.0.2.2:6443"] {
        let other = Client::start_on(admin.kv.clone(), Options::default()).await;
        others.push(Served::start(&other, Some(address.parse().unwrap())).await);
    }
    until("it points to both", async || points_to(&["192.0.2.1", "192.0.2.2"], 6_443).await).await;
}
