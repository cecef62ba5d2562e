//! The controllers on data that was restored, stored without defaults, cannot be parsed, or belongs to another program.

use super::dispatch::Dispatcher;
use super::fixture::{NOW, cache_of, pods, settle};
use super::reconciler::Reconciler;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::client::change::{Deletion, UpdateScope};
use mechi_model::client::{Api, read};
use mechi_model::keys::{self, Kind, ObjectKey};
use mechi_model::kv::{Kv as _, Local, Txn};
use mechi_model::queue::Priority;
use mechi_model::rules::resources::{DAEMON_SETS, JOBS, REVISIONS, STATEFUL_SETS};
use mechi_model::types::node::Namespace;
use mechi_model::types::workload::{Deployment, ReplicaSet};
use serde_json::{Value, json};

const CLUSTER: u64 = 0xfeed_beef_0123_4567;

async fn put(kv: &Local, key: &str, value: Value) {
    kv.txn(&Txn::new().put(key.to_owned(), value.to_string())).await.expect("written");
}

fn deployment(replicas: i32) -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "a"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [
                {"name": "c", "image": "i", "ports": [{"containerPort": 80}], "readinessProbe": {"tcpSocket": {"port": 80}}},
            ]}},
        },
    })
}

/// A store with a namespace.
async fn store() -> (Local, Api<Local>) {
    let kv = Local::new(CLUSTER);
    let api = Api::new(kv.clone());
    let namespace = read::<Namespace>(br#"{"metadata": {"name": "a"}}"#, true).expect("a namespace");
    api.create(namespace, NOW.time).await.expect("made");
    (kv, api)
}

async fn scale(api: &Api<Local>, replicas: i32) {
    let scaled = api.modify("a", "web", UpdateScope::Spec, |web: &mut Deployment| {
        web.spec.replicas = Some(replicas);
        Ok(())
    });
    scaled.await.expect("changed");
}

#[tokio::test]
async fn a_store_restored_as_another_cluster_keeps_its_pods() {
    let (kv, api) = store().await;
    let web: Deployment = read(deployment(5).to_string().as_bytes(), true).expect("a Deployment");
    api.create(web, NOW.time).await.expect("made");
    let before = settle(&kv);
    assert_eq!(pods(&before).len(), 5);
    kv.with(|store| *store = store.clone().restored(CLUSTER + 1));
    let after = settle(&kv);
    assert_eq!((pods(&after), after.at()), (pods(&before), before.at()), "nothing is written");
}

#[tokio::test]
async fn scaling_a_deployment_stored_without_defaults_keeps_its_pods() {
    let (kv, api) = store().await;
    put(&kv, &ObjectKey::new(Kind::Deployment, "a", "web").to_string(), deployment(2)).await;
    let before = pods(&settle(&kv));
    assert_eq!(before.len(), 2);
    // The update also fills in the template's defaults.
    scale(&api, 3).await;
    let after = settle(&kv);
    let now = pods(&after);
    assert!(now.len() == 3 && before.iter().all(|pod| now.contains(pod)), "{before:?} became {now:?}");
    assert_eq!(after.all::<ReplicaSet>().count(), 1);
}

#[tokio::test]
async fn kubernetes_objects_in_the_same_store_are_ignored() {
    let (kv, _) = store().await;
    settle(&kv);
    let on = |node: &str| {
        json!({
            "kind": "Pod", "metadata": {"name": "p", "namespace": "real", "uid": "1"}, "spec": {"nodeName": node},
            "status": {"phase": "Running"},
        })
    };
    // Kubernetes stores nodes under `minions`, so these pods would seem to be on deleted nodes.
    put(&kv, "/registry/pods/real/p", on("real-1")).await;
    put(&kv, "/registry/pods/real/q", on("real-2")).await;
    let revision = kv.with(|store| store.revision());
    assert_eq!(settle(&kv).at(), revision, "nothing is written");
}

#[tokio::test]
async fn an_unparsable_owner_keeps_its_dependents_until_it_is_deleted() {
    let (kv, api) = store().await;
    let web: Deployment = read(deployment(2).to_string().as_bytes(), true).expect("a Deployment");
    api.create(web, NOW.time).await.expect("made");
    let before = settle(&kv);
    let set = before.all::<ReplicaSet>().next().expect("it was made");
    let key = ObjectKey::new(Kind::ReplicaSet, "a", &set.metadata.name);
    put(&kv, &key.to_string(), json!({"spec": {"replicas": "two"}})).await;
    let broken = kv.with(|store| cache_of(store));
    for pod in broken.keys(Kind::Pod).map(|(key, _)| key) {
        assert!(Reconciler::Collector.reconcile(&broken, pod, NOW, 0).is_empty(), "{pod} stays");
    }

    // When the owner is deleted, its pods are queued, although its uid is unknown.
    assert_eq!(api.delete::<ReplicaSet>("a", key.name(), &Deletion::default(), NOW.time).await, Ok(true));
    let (mut cache, mut dispatcher) = (broken, super::fixture::dispatcher());
    review(&mut dispatcher, &cache);
    let (from, end) = (cache.at() + 1, keys::prefix_end(keys::ROOT).into());
    let batch = kv.with(|store| store.events(&keys::ROOT.into(), &end, from, usize::MAX)).expect("not compacted");
    let changes = cache.apply(batch);
    dispatcher.changed(&cache, &changes, Priority::Change);
    let mut garbage = 0;
    while let Some((work, plan)) = dispatcher.next(&cache, NOW) {
        garbage += usize::from(work.0 == Reconciler::Collector && work.1.kind == Kind::Pod && !plan.is_empty());
    }
    assert_eq!(garbage, 2);
}

#[tokio::test]
async fn deleting_a_namespace_deletes_its_unparsable_objects() {
    let (kv, api) = store().await;
    put(&kv, &ObjectKey::new(Kind::Pod, "a", "bad").to_string(), json!({"spec": []})).await;
    assert_eq!(api.delete::<Namespace>("", "a", &Deletion::default(), NOW.time).await, Ok(false));
    let left = settle(&kv);
    assert_eq!((left.keys(Kind::Pod).count(), left.keys(Kind::Namespace).count()), (0, 0));
}

/// Each controller that adopts objects, with its own resource and theirs.
const ADOPTERS: [(Reconciler, &str, &str); 7] = [
    (Reconciler::Deployment, "deployments", "replicasets"),
    (Reconciler::ReplicaSet, "replicasets", "pods"),
    (Reconciler::StatefulSet, STATEFUL_SETS, "pods"),
    (Reconciler::DaemonSet, DAEMON_SETS, "pods"),
    (Reconciler::Job, JOBS, "pods"),
    (Reconciler::StatefulSet, STATEFUL_SETS, REVISIONS),
    (Reconciler::DaemonSet, DAEMON_SETS, REVISIONS),
];

/// Reconciles everything without writing, so that the dispatcher knows what each reconcile reads.
fn review(dispatcher: &mut Dispatcher, cache: &mechi_model::cache::Cache) {
    dispatcher.changed(cache, &Default::default(), Priority::Review);
    while let Some((task, _)) = dispatcher.next(cache, NOW) {
        dispatcher.ended(&task, &super::dispatch::PlanResult::Written(None), NOW);
    }
}

/// The keys whose reconcile a write causes, and which then write the same object.
async fn adopters(kv: &Local, reconciler: Reconciler, key: &ObjectKey, object: Value) -> Vec<String> {
    let mut cache = kv.with(|store| cache_of(store));
    let mut dispatcher = Dispatcher::new([reconciler]);
    review(&mut dispatcher, &cache);

    put(kv, &key.to_string(), object).await;
    let end = keys::prefix_end(keys::ROOT).into();
    let batch = kv.with(|store| store.events(&keys::ROOT.into(), &end, cache.at() + 1, usize::MAX));
    let changes = cache.apply(batch.expect("not compacted"));
    dispatcher.changed(&cache, &changes, Priority::Change);

    let plans = std::iter::from_fn(|| dispatcher.next(&cache, NOW));
    let adopting =
        plans.filter(|(_, plan)| plan.txns.iter().any(|txn| txn.write_of(key.to_string().as_bytes()).is_some()));
    adopting.map(|((_, key), _)| key.name().to_owned()).collect()
}

#[tokio::test]
async fn an_object_without_a_controller_queues_the_owners_that_select_it() {
    for (reconciler, owners, dependents) in ADOPTERS {
        let (kv, _) = store().await;
        put(&kv, &ObjectKey::of_resource(owners, "a", "web").to_string(), deployment(0)).await;

        for (app, expected) in [("web", &["web"][..]), ("other", &[])] {
            // A StatefulSet adopts only pods with such a name.
            let name = format!("{app}-0");
            let key = ObjectKey::of_resource(dependents, "a", &name);
            let orphan = json!({"metadata": {"name": name, "namespace": "a", "labels": {"app": app}}});
            assert_eq!(adopters(&kv, reconciler, &key, orphan).await, expected, "{owners} and {dependents}");
        }
    }
}
