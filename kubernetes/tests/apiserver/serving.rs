//! Writes, lists, events, and several servers on one store.

use crate::fixture::{CRDS, Client, MAPS, named};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mechi_apiserver::{ApiServer, Credentials, Options};
use mechi_controller::api::change::UpdateScope;
use mechi_controller::api::{Api, read};
use mechi_controller::cache::{Cache, ReflectorCache as _};
use mechi_controller::controllers::Now;
use mechi_controller::controllers::dispatch::{Dispatcher, PlanResult};
use mechi_controller::controllers::reconciler::Reconciler;
use mechi_controller::keys::{ROOT, prefix_end};
use mechi_controller::kv::{Kv as _, Local, Range, Txn};
use mechi_controller::queue::Priority;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::time::Time;
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const NAMESPACES: &str = "/api/v1/namespaces";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

/// Runs the controllers of `mechi-control run` until they write nothing more.
fn settle(kv: &Local) {
    let now = Now { ms: 0, time: Time(1_800_000_000) };
    kv.with(|store| {
        for _ in 0..50 {
            let page =
                store.range(&Range { key: ROOT.into(), end: prefix_end(ROOT).into(), ..Range::default() }).unwrap();
            let (mut cache, mut staged) = (Cache::default(), Default::default());
            let mut dispatcher = Dispatcher::new([
                Reconciler::ReplicaSet,
                Reconciler::Deployment,
                Reconciler::Namespace,
                Reconciler::Collector,
                Reconciler::Node,
            ]);
            cache.stage(&mut staged, 1, page.items);
            let changes = cache.replace(staged, 1, page.revision);
            dispatcher.changed(&cache, &changes, Priority::Review);
            while let Some((work, plan)) = dispatcher.next(&cache, now) {
                plan.txns.iter().for_each(|txn| drop(store.txn(txn).unwrap()));
                dispatcher.ended(&work, &PlanResult::Written(None), now);
            }
            if store.revision() == page.revision {
                return;
            }
        }
        panic!("the controllers do not come to rest");
    });
}

fn owned(name: &str, owner: &Value) -> Value {
    let reference = json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"],
        "uid": owner["metadata"]["uid"],
    });
    json!({"metadata": {"name": name, "ownerReferences": [reference]}})
}

fn crd(kind: &str) -> Value {
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": kind}, "versions": [version],
    }})
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn names(list: &Value) -> Vec<String> {
    let name = |item: &Value| ["namespace", "name"].map(|field| item["metadata"][field].as_str().unwrap()).join("/");
    list["items"].as_array().unwrap().iter().map(name).collect()
}

#[tokio::test]
async fn a_namespace_that_is_deleted_and_created_again_is_empty() {
    let client = Client::with_controllers().await;
    client.create(CRDS, crd("Widget")).await;
    for name in ["shop", "shop-2"] {
        client.create(NAMESPACES, named(name)).await;
        client.create(&format!("{NAMESPACES}/{name}/secrets"), named("password")).await;
    }
    let paths = ["/apis/example.com/v1/namespaces/shop/widgets", "/api/v1/namespaces/shop/events"];
    client.create(paths[0], named("one")).await;
    client.create(paths[1], json!({"metadata": {"name": "one"}, "involvedObject": {"namespace": "shop"}})).await;
    assert_eq!(client.delete(&format!("{NAMESPACES}/shop")).await.0, 200);
    settle(&client.kv);
    client.create(NAMESPACES, named("shop")).await;
    assert_eq!(names(&client.get("/api/v1/secrets").await.1), ["shop-2/password"]);
    for path in paths {
        assert_eq!(client.get(path).await.1["items"], json!([]), "{path}");
    }
}

#[tokio::test]
async fn a_deleted_crd_takes_the_dependents_of_its_resources_along() {
    let client = Client::with_controllers().await;
    client.create(CRDS, crd("Widget")).await;
    let widget = client.create(WIDGETS, named("one")).await;
    client.create(MAPS, owned("dependent", &widget)).await;
    client.delete(&format!("{CRDS}/widgets.example.com")).await;
    settle(&client.kv);
    assert_eq!((client.get(WIDGETS).await.0, client.get(&format!("{MAPS}/dependent")).await.0), (404, 404));
}

#[tokio::test]
async fn an_owner_of_a_custom_kind_with_a_built_in_name_keeps_its_dependents() {
    let client = Client::with_controllers().await;
    client.create(CRDS, crd("Deployment")).await;
    let owner = client.create(WIDGETS, named("one")).await;
    client.create(MAPS, owned("dependent", &owner)).await;
    settle(&client.kv);
    assert_eq!(client.get(&format!("{MAPS}/dependent")).await.0, 200);
}

#[tokio::test]
async fn a_mounted_claim_is_removed_only_after_its_pod() {
    let (client, claims) = (Client::with_controllers().await, "/api/v1/namespaces/default/persistentvolumeclaims");
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    client.create(claims, json!({"metadata": {"name": "data"}, "spec": spec})).await;
    client.create("/api/v1/nodes", named("node-0")).await;
    let mut user = pod("user");
    user["spec"]["nodeName"] = "node-0".into();
    user["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    client.create("/api/v1/namespaces/default/pods", user).await;
    client.delete(&format!("{claims}/data")).await;
    settle(&client.kv);
    assert_eq!(client.get(&format!("{claims}/data")).await.0, 200);
    client.delete("/api/v1/namespaces/default/pods/user?gracePeriodSeconds=0").await;
    settle(&client.kv);
    assert_eq!(client.get(&format!("{claims}/data")).await.0, 404);
}

#[tokio::test]
async fn the_typed_api_and_the_server_store_the_same_defaults_and_refuse_the_same_mistake() {
    let (client, pods) = (Client::start().await, "/api/v1/namespaces/default/pods");
    let api = Api::new(client.kv.clone());
    let typed = |pod: Value| api.create(read::<Pod>(pod.to_string().as_bytes(), true).unwrap(), Time(0));
    typed(pod("typed")).await.unwrap();
    client.create(pods, pod("served")).await;
    let spec = async |name| api.get::<Pod>("default", name).await.unwrap().spec.clone();
    assert_eq!(spec("typed").await, spec("served").await);
    let mut wrong = pod("wrong");
    wrong["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "none", "mountPath": "/a"}]);
    assert_eq!(client.post(pods, wrong.clone()).await.1["message"], typed(wrong).await.unwrap_err().message);
}

#[tokio::test]
async fn a_label_on_a_deployment_with_an_earlier_versions_defaults_starts_no_rollout() {
    let client = Client::with_controllers().await;
    let container = json!({"name": "c", "image": "i", "resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}});
    let stored = json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "u", "generation": 1},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"a": "b"}}, "template": {
            "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]},
        }},
    });
    client.kv.txn(&Txn::new().put(format!("{ROOT}deployments/default/web"), stored.to_string())).await.unwrap();
    settle(&client.kv);
    let label = json!({"metadata": {"labels": {"by": "kubectl"}}});
    assert_eq!(client.patch("/apis/apps/v1/namespaces/default/deployments/web", label).await.0, 200);
    let api = Api::new(client.kv.clone());
    let labelled = api.modify("default", "web", UpdateScope::Spec, |web: &mut Deployment| {
        web.metadata.labels.clear();
        Ok(())
    });
    assert_eq!(labelled.await.unwrap().metadata.generation, 1);
    settle(&client.kv);
    assert_eq!(api.list::<ReplicaSet>("default").await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_status_patch_stores_a_label_of_a_built_in_kind_and_no_spec() {
    let client = Client::start().await;
    client.create("/api/v1/nodes", named("one")).await;
    let patch = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"unschedulable": true}});
    let (_, node) = client.patch("/api/v1/nodes/one/status", patch).await;
    assert_eq!((&node["metadata"]["labels"], &node["spec"]), (&json!({"a": "b"}), &json!({})));
}

#[tokio::test]
async fn selectors_find_objects_in_pages_and_decode_no_others() {
    let client = Client::start().await;
    for namespace in ["a", "a-b", "a0", "b"] {
        client.create(NAMESPACES, named(namespace)).await;
        for name in ["w", "x", "xx"].into_iter().filter(|name| (namespace, *name) != ("a0", "x")) {
            let map = json!({"metadata": {"name": name, "labels": {"name": name}}});
            client.create(&format!("{NAMESPACES}/{namespace}/configmaps"), map).await;
        }
    }
    // Decoding it would fail the list.
    let deep = format!(r#"{{"metadata": {{}}, "data": {}{}}}"#, "[".repeat(200), "]".repeat(200));
    client.kv.txn(&Txn::new().put(format!("{ROOT}configmaps/a/deep"), deep)).await.unwrap();
    assert_eq!(client.get("/api/v1/configmaps").await.0, 500);
    for selector in ["fieldSelector=metadata.name=x", "labelSelector=name=x"] {
        let (mut found, mut token) = (Vec::new(), Some(String::new()));
        while let Some(from) = token {
            let (_, page) = client.get(&format!("/api/v1/configmaps?{selector}&limit=1&continue={from}")).await;
            found.extend(names(&page));
            token = page["metadata"]["continue"].as_str().map(str::to_owned);
        }
        assert_eq!(found, ["a-b/x", "a/x", "b/x"], "{selector}");
        assert_eq!(names(&client.get(&format!("{NAMESPACES}/a/configmaps?{selector}")).await.1), ["a/x"]);
    }
    let both = client.get("/api/v1/configmaps?fieldSelector=metadata.namespace=b,metadata.name!=x").await.1;
    assert_eq!(names(&both), ["b/w", "b/xx"]);
    let other = client.get(&format!("{NAMESPACES}/a0/configmaps?fieldSelector=metadata.namespace=b")).await.1;
    assert_eq!(other["items"], json!([]));
}

#[tokio::test]
async fn an_event_of_a_client_expires_after_an_hour() {
    let (client, events) = (Client::start().await, "/api/v1/namespaces/default/events");
    client.create(events, json!({"metadata": {"name": "one"}, "involvedObject": {"namespace": "default"}})).await;
    for (minutes, code) in [(59, 200), (120, 404)] {
        client.kv.with(|store| store.expire(minutes * 60_000));
        assert_eq!(client.get(&format!("{events}/one")).await.0, code);
    }
}

fn authority(credentials: &Credentials) -> String {
    let config: Value = serde_json::from_str(&credentials.kubeconfig(([127, 0, 0, 1], 1).into(), "", "")).unwrap();
    let encoded = config["clusters"][0]["cluster"]["certificate-authority-data"].as_str().unwrap();
    String::from_utf8(BASE64_STANDARD.decode(encoded).unwrap()).unwrap()
}

#[tokio::test]
async fn servers_of_one_store_share_tokens_and_ca_and_those_of_another_do_not() {
    let first = Client::start().await;
    let ca = |api: &ApiServer| authority(&api.credentials(([127, 0, 0, 1], 1).into()).unwrap());
    for (kv, is_shared) in [(first.kv.clone(), true), (Local::new(2), false)] {
        let second = Client { token: first.token.clone(), ..Client::start_on(kv, Options::default()).await };
        assert_eq!((second.get(MAPS).await.0 == 200, ca(&second.api) == ca(&first.api)), (is_shared, is_shared));
    }
}

#[test]
fn a_file_with_certificate_and_key_gives_the_kubeconfig_only_the_certificate() {
    let (pair, file) =
        (rcgen::generate_simple_self_signed(["localhost".into()]).unwrap(), tempfile::NamedTempFile::new());
    let file = file.unwrap();
    std::fs::write(&file, pair.signing_key.serialize_pem() + &pair.cert.pem()).unwrap();
    assert_eq!(authority(&Credentials::read(file.path(), file.path(), None).unwrap()), pair.cert.pem());
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_one_with_a_watch_is_not() {
    use tokio_rustls::rustls::{RootCertStore, pki_types::CertificateDer, pki_types::pem::PemObject as _};
    let mut options = Options::default();
    options.idle_timeout = Duration::from_secs(1);
    let client = Client::start_on(Local::new(1), options).await;
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let (credentials, mut roots) = (client.api.credentials(address).unwrap(), RootCertStore::empty());
    roots.add(CertificateDer::from_pem_slice(authority(&credentials).as_bytes()).unwrap()).unwrap();
    let config = mechi_pki::client_builder().with_root_certificates(roots).with_no_client_auth();
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
    tokio::spawn(client.api.clone().serve(socket, credentials));
    let open = async |query: &str| {
        let stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let mut stream = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap();
        let request = format!("GET {MAPS}{query} HTTP/1.1\r\nauthorization: Bearer {}\r\n\r\n", client.token);
        stream.write_all(request.as_bytes()).await.unwrap();
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        stream
    };
    let (mut watching, mut idle) = (open("?watch=1").await, open("").await);
    tokio::time::timeout(Duration::from_secs(180), idle.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    client.create(MAPS, named("late")).await;
    let mut event = [0; 4096];
    let length = watching.read(&mut event).await.unwrap();
    assert!(String::from_utf8_lossy(&event[..length]).contains("ADDED"));
}
